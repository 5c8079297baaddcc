//! The errors of the data plane. `error_response` renders the responses that report them.
//!
//! [`ProxyError::report_info`] is the only place that maps an error to its status, metric label, RFC 9209 token and
//! responsible party, and decides whether the connection closes. Keep that match exhaustive, without a `_`
//! arm.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode};

/// The reason why a request or connection failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyError {
    /// The request is invalid or ambiguous.
    Malformed(&'static str),
    /// No route matches the request.
    NoRoute,
    /// The requested file does not exist or must not be served.
    NoFile,
    /// The request has passed through gogate so often that a route must lead back to the gateway.
    LoopDetected,
    /// The files of a route cannot be read, for the given reason.
    FilesUnavailable(&'static str),
    /// A site's own rules protect the path in a way that gogate does not support.
    UnsupportedProtection,
    /// An internal redirect cannot be followed, for the given reason.
    InternalRedirect(&'static str),
    /// The request body can be stored neither on disk nor in memory.
    SpoolFull,
    /// The request has no valid credentials.
    Unauthorized(Box<AuthChallenges>),
    /// The request's token is valid, but lacks a required scope. The value is the challenge for `WWW-Authenticate`.
    InsufficientScope(Box<HeaderValue>),
    /// The forward-auth service denied the request and supplied a response.
    AuthDenied(Box<Denial>),
    /// A dependency of authentication, such as a key set or the forward-auth service, is unavailable.
    AuthUnavailable(&'static str),
    /// The extension of the named policy has failed.
    Extension(Arc<str>, ExtensionFault),
    /// The `oidc` policy redirects the client to a login, or cannot log it in.
    Login(Box<LoginResponse>),
    /// Too many password verifications are in progress.
    AuthOverload,
    /// An IP filter rejects the client's address.
    IpDenied,
    /// The client's address, consumer or token is banned.
    Banned,
    /// The credential is valid, but its consumer may not use the route.
    ConsumerDenied(&'static str),
    /// The route's CORS policy does not allow the request's origin, even if another route approved the
    /// preflight.
    OriginDenied,
    /// A rate limit is exceeded. The values are the limit's name and the seconds until the client may retry.
    RateLimited(Arc<str>, u64),
    /// A consumer has used up the quota with this name. The number is the delay for `Retry-After` in seconds.
    QuotaExceeded(Arc<str>, u64),
    /// The body of a request to a language model is invalid or ambiguous, for the given reason.
    InvalidModelRequest(&'static str),
    /// The route has no language model with this name.
    UnknownModel(Box<str>),
    /// The consumer's plan does not include the language model with this name.
    ModelNotAllowed(Arc<str>),
    /// A request names a stored response of a language model that its consumer has not received on this route.
    UnknownResponse,
    /// This node lacks the key that seals the ids of stored responses.
    NoResponseKey,
    /// The node follows too many background responses of language models, or too many of this consumer.
    TooManyBackgroundResponses,
    /// A request to a language model exceeds a token limit of its consumer's plan.
    TokensExceeded(Box<TokenExcess>),
    /// A limit on concurrent requests is reached.
    TooManyInFlight,
    /// The gateway panicked while handling the request.
    Panicked,
    /// A route matches the path, but allows only these methods.
    MethodNotAllowed(Vec<Method>),
    /// The client sent its request too slowly.
    RequestTimeout,
    /// The request body exceeds the configured limit.
    BodyTooLarge,
    /// The request target exceeds `limits.uri_bytes`.
    UriTooLong,
    /// The request headers exceed the configured size or count.
    HeadTooLarge,
    /// The Expect header has an unsupported value.
    ExpectationFailed,
    /// The transfer coding or method is not supported.
    NotImplemented(&'static str),
    /// The endpoint's host name could not be resolved.
    DnsError,
    /// No endpoint accepted the connection.
    ConnectFailed,
    /// The endpoint's Unix socket did not accept the connection. The string is the [cause](Self::cause).
    SocketFailed(&'static str),
    /// The endpoint closed the connection before it responded.
    UpstreamReset,
    /// The endpoint's response does not fit the request, such as a protocol switch that was not requested.
    UpstreamMalformed,
    /// The endpoint's response violates its protocol. The string is the [cause](Self::cause).
    UpstreamUnparsable(&'static str),
    /// The endpoint's response head exceeds the size limit.
    UpstreamHeadTooLarge,
    /// The endpoint does not use the configured protocol. The string is a hint on how to fix the
    /// configuration.
    UpstreamProtocol(&'static str),
    /// Connecting to the endpoint timed out.
    ConnectTimeout,
    /// The endpoint's certificate cannot be verified.
    TlsCertificate,
    /// The TLS handshake with the endpoint failed.
    TlsFailed,
    /// The endpoint did not respond in time.
    UpstreamTimeout,
    /// The route depends on configuration that could not be activated on this node.
    PartUnavailable,
    /// The request arrived on a connection of a listener that has since been closed.
    ListenerClosed,
    /// The service has no endpoint.
    NoEndpoint,
    /// All endpoints of the service are unhealthy or ejected.
    NoHealthyEndpoint,
    /// All remaining endpoints have an open circuit breaker.
    BreakerOpen,
    /// All connections to the endpoint are in use, and the wait queue is full or the wait timed out.
    PoolOverload,
    /// The endpoints have reached `pool.max_requests`, and the request cannot wait.
    QueueFull,
    /// The endpoints stayed at `pool.max_requests` for as long as the request could wait.
    QueueTimeout,
    /// This node has reached its connection limit.
    TooManyConnections,
    /// This node has no memory for another request.
    OutOfMemory,
    /// This node has no free port for another connection to the endpoint.
    NoLocalPort,
    /// The listener has reached its connection limit.
    ListenerFull,
    /// The listener's per-client or total connection rate is exceeded.
    ConnectionRate,
    /// A connection from a trusted proxy did not start with a valid PROXY protocol header.
    ProxyHeader,
    /// An HTTPS listener received plain HTTP.
    ClearText,
    /// The requested host is served only on a different listener (421).
    Misdirected,
    /// The host needs other TLS settings than the connection's SNI selected.
    WrongConnection,
    /// A TLS listener received something other than a ClientHello.
    NotTls,
    /// A TLS listener has no service for the client's SNI name.
    NoServerName,
    /// A relayed connection reached its idle timeout.
    StreamIdle,
}

/// The way in which the service of an `ext_authz` or `ext_proc` policy has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtensionFault {
    /// The extension cannot be reached, or has ended its call with an error.
    Unavailable,
    /// The extension did not respond in time.
    Timeout,
    /// The extension has violated its protocol.
    Invalid,
    /// The extension has refused a response that had already begun.
    Aborted,
    /// A response body is too large to be buffered for the extension.
    ResponseTooLarge,
    /// The request body has an encoding that would hide its content from the extension.
    EncodedRequest,
    /// The response body has an encoding that would hide its content from the extension.
    EncodedResponse,
}

/// The authentication challenges of a 401 response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthChallenges {
    /// One WWW-Authenticate value per scheme.
    pub(super) challenges: Vec<HeaderValue>,
    reason: &'static str,
}

/// The token limit that a request exceeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenExcess {
    /// The name of the limit, such as `token_quota:team`.
    pub limit: Arc<str>,
    /// Whether the limit is the quota, rather than the rate.
    pub is_quota: bool,
    /// Whether the request is larger than the whole limit, so that no retry can succeed.
    pub is_permanent: bool,
    /// The delay for `Retry-After` in seconds.
    pub retry_after_s: u64,
    /// The explanation that the client receives.
    pub detail: &'static str,
}

/// The denial of an authorization service, to be sent to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    /// The status of the authorization service's response.
    pub status: StatusCode,
    /// The headers of that response which the client receives.
    pub headers: HeaderMap,
    /// The body, if it is not relayed from the service's connection.
    pub body: Bytes,
}

/// The response of the `oidc` policy to a request that it does not admit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginResponse {
    status: LoginStatus,
    detail: &'static str,
    pub(super) headers: HeaderMap,
    /// The label and the URL of each link that leads the user on from the error page.
    pub links: Vec<(&'static str, String)>,
    /// The reason why a user with a session is not admitted. It is logged, and never shown to the user.
    pub cause: Option<String>,
}

impl LoginResponse {
    /// Creates a response without links.
    pub fn new(status: LoginStatus, detail: &'static str, headers: HeaderMap) -> Self {
        Self { status, detail, headers, links: Vec::new(), cause: None }
    }
}

/// The reason why the `oidc` policy does not admit a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginStatus {
    /// The browser is redirected to the provider.
    Required,
    /// The callback belongs to no pending login of this browser.
    Invalid,
    /// The provider or the route does not admit the user.
    Denied,
    /// A setting or a response of the provider is wrong.
    Failed,
    /// The provider or the session key is not available.
    Unavailable,
}

/// The party that caused an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorOrigin {
    /// The request is invalid or not allowed.
    Client,
    /// The gateway cannot process the request.
    Gateway,
    /// The service failed, or cannot be reached.
    Upstream,
}

/// Describes how an error is reported to the client and in metrics.
#[derive(Debug)]
pub struct ErrorInfo {
    /// The status of the error response.
    pub status: StatusCode,
    /// The `reason` label of the `gogate_rejections_total` metric.
    pub reason: &'static str,
    /// The `error` parameter of the `Proxy-Status` response header (RFC 9209, section 2.3).
    pub(super) token: &'static str,
    /// The party that caused the error.
    pub blame: ErrorOrigin,
    /// The explanation that the client receives.
    pub detail: &'static str,
    pub(super) retry_after: bool,
    /// Whether the connection must be closed after the response.
    pub(super) close: bool,
}

impl ProxyError {
    /// The error for a request body that cannot be read to its end.
    pub const BROKEN_REQUEST_BODY: Self = Self::Malformed("the request body is broken or ended early");

    /// Returns whether the error has a body that an error page must not replace.
    pub fn has_own_body(&self) -> bool {
        matches!(self, Self::AuthDenied(denial) if !denial.body.is_empty())
    }

    /// Creates a 401 error with `challenge` as its WWW-Authenticate value.
    pub fn unauthorized(challenge: HeaderValue, reason: &'static str) -> ProxyError {
        Self::Unauthorized(Box::new(AuthChallenges { challenges: vec![challenge], reason }))
    }

    /// Creates the error with which the `oidc` policy responds.
    pub fn login(status: LoginStatus, detail: &'static str, headers: HeaderMap) -> ProxyError {
        Self::Login(Box::new(LoginResponse::new(status, detail, headers)))
    }

    /// Adds the authentication schemes of `other`, if both errors are `Unauthorized`.
    pub fn merge_auth_challenges(&mut self, other: &ProxyError) {
        let (Self::Unauthorized(own), Self::Unauthorized(other)) = (self, other) else { return };
        let scheme =
            |challenge: &HeaderValue| challenge.as_bytes().split(|byte| *byte == b' ').next().map(Vec::from);
        for challenge in &other.challenges {
            if !own.challenges.iter().any(|existing| scheme(existing) == scheme(challenge)) {
                own.challenges.push(challenge.clone());
            }
        }
    }

    /// Returns what an operator must know in addition to [`ErrorInfo::detail`]. Clients never receive this text.
    pub fn cause(&self) -> Option<&'static str> {
        match self {
            Self::SocketFailed(cause) | Self::UpstreamUnparsable(cause) => Some(cause),
            _ => None,
        }
    }

    /// Returns the most precise explanation, for logs and for the state of an endpoint.
    pub fn operator_detail(&self) -> &'static str {
        self.cause().unwrap_or_else(|| self.report_info().detail)
    }

    /// Returns the status, labels and message of this error.
    pub fn report_info(&self) -> ErrorInfo {
        use ErrorOrigin::{Client, Gateway, Upstream};
        let row = |status: u16, reason, token, blame, detail| ErrorInfo {
            status: StatusCode::from_u16(status).expect("the table holds valid codes"),
            reason,
            token,
            blame,
            detail,
            retry_after: status == 503,
            close: false,
        };
        let closing = |row: ErrorInfo| ErrorInfo { close: true, ..row };
        match self {
            Self::Malformed(why) => closing(row(400, "malformed", "http_request_error", Client, why)),
            Self::NoRoute => {
                row(404, "no_route", "destination_not_found", Client, "no route matches this request")
            }
            Self::NoFile => row(404, "no_file", "destination_not_found", Client, "there is no such file"),
            Self::LoopDetected => row(
                508,
                "loop_detected",
                "proxy_loop_detected",
                Gateway,
                "the route leads back to the gateway",
            ),
            Self::UnsupportedProtection => row(
                403,
                "unsupported_protection",
                "http_request_denied",
                Client,
                "the site protects this path with a rule that the gateway does not support",
            ),
            Self::InternalRedirect(why) => {
                row(502, "internal_redirect_failed", "proxy_configuration_error", Gateway, why)
            }
            Self::SpoolFull => closing(row(
                503,
                "spool_full",
                "http_request_denied",
                Gateway,
                "this node has no disk space for the request body",
            )),
            Self::FilesUnavailable(why) => {
                row(503, "files_unavailable", "destination_unavailable", Gateway, why)
            }
            Self::Unauthorized(challenge) => {
                row(401, "unauthorized", "http_request_denied", Client, challenge.reason)
            }
            Self::InsufficientScope(_) => row(
                403,
                "insufficient_scope",
                "http_request_denied",
                Client,
                "the token lacks a required scope",
            ),
            Self::AuthDenied(response) => ErrorInfo {
                status: response.status,
                retry_after: false,
                ..row(403, "auth_denied", "http_request_denied", Client, "this request is not allowed")
            },
            Self::AuthUnavailable(why) => {
                row(503, "auth_unavailable", "destination_unavailable", Gateway, why)
            }
            Self::Extension(_, ExtensionFault::Unavailable) => row(
                503,
                "extension_unavailable",
                "proxy_internal_error",
                Gateway,
                "an extension of this route is not available",
            ),
            Self::Extension(_, ExtensionFault::Timeout) => row(
                503,
                "extension_timeout",
                "proxy_internal_error",
                Gateway,
                "an extension of this route did not respond in time",
            ),
            Self::Extension(_, ExtensionFault::Invalid) => row(
                503,
                "extension_invalid",
                "proxy_internal_error",
                Gateway,
                "an extension of this route sent an invalid response",
            ),
            Self::Extension(_, ExtensionFault::Aborted) => row(
                503,
                "extension_aborted",
                "proxy_internal_error",
                Gateway,
                "an extension of this route ended the response",
            ),
            Self::Extension(_, ExtensionFault::ResponseTooLarge) => row(
                502,
                "response_too_large",
                "proxy_internal_error",
                Gateway,
                "the response body is larger than the max_body of an extension",
            ),
            Self::Extension(_, ExtensionFault::EncodedRequest) => row(
                415,
                "request_encoded",
                "http_request_denied",
                Client,
                "the request body must be sent without compression, and text in UTF-8",
            ),
            Self::Extension(_, ExtensionFault::EncodedResponse) => row(
                502,
                "response_encoded",
                "proxy_internal_error",
                Gateway,
                "the response body has an encoding that an extension cannot read",
            ),
            Self::Login(login) => match login.status {
                LoginStatus::Required => {
                    row(302, "login_required", "http_request_denied", Client, login.detail)
                }
                LoginStatus::Invalid => row(400, "login_failed", "http_request_error", Client, login.detail),
                LoginStatus::Denied => row(403, "auth_denied", "http_request_denied", Client, login.detail),
                LoginStatus::Failed => {
                    row(502, "login_failed", "proxy_configuration_error", Gateway, login.detail)
                }
                LoginStatus::Unavailable => {
                    row(503, "auth_unavailable", "destination_unavailable", Gateway, login.detail)
                }
            },
            Self::AuthOverload => row(
                503,
                "auth_overload",
                "http_request_denied",
                Gateway,
                "too many passwords are being verified",
            ),
            Self::IpDenied => {
                row(403, "ip_denied", "http_request_denied", Client, "this client address is not allowed")
            }
            Self::Banned => row(403, "banned", "http_request_denied", Client, "this client is banned"),
            Self::ConsumerDenied(why) => row(403, "consumer_denied", "http_request_denied", Client, why),
            Self::OriginDenied => row(
                403,
                "origin_denied",
                "http_request_denied",
                Client,
                "pages of this origin may not send this request",
            ),
            Self::RateLimited(..) => row(
                429,
                "rate_limited",
                "http_request_denied",
                Client,
                "the rate limit is exceeded; see Retry-After",
            ),
            Self::QuotaExceeded(..) => row(
                429,
                "rate_limited",
                "http_request_denied",
                Client,
                "the quota of this period is used up; see Retry-After",
            ),
            Self::InvalidModelRequest(why) => {
                row(400, "invalid_model_request", "http_request_error", Client, why)
            }
            Self::UnknownModel(_) => {
                row(404, "unknown_model", "destination_not_found", Client, "there is no such model")
            }
            Self::UnknownResponse => row(
                404,
                "unknown_response",
                "destination_not_found",
                Client,
                "this consumer has no stored response with this id",
            ),
            Self::TooManyBackgroundResponses => row(
                429,
                "too_many_background_responses",
                "http_request_denied",
                Client,
                "too many background responses are unfinished; wait until some have ended, or cancel them",
            ),
            Self::NoResponseKey => row(
                503,
                "no_response_key",
                "proxy_internal_error",
                Gateway,
                "this node cannot read the key for the ids of stored responses; try another node, or send `store: false`",
            ),
            Self::ModelNotAllowed(_) => row(
                403,
                "model_not_allowed",
                "http_request_denied",
                Client,
                "the plan of this consumer does not include this model",
            ),
            Self::TokensExceeded(excess) if excess.is_quota => {
                row(429, "token_quota_exceeded", "http_request_denied", Client, excess.detail)
            }
            Self::TokensExceeded(excess) => {
                row(429, "token_rate_limited", "http_request_denied", Client, excess.detail)
            }
            Self::TooManyInFlight => row(
                503,
                "max_in_flight",
                "http_request_denied",
                Gateway,
                "the maximum number of concurrent requests is reached",
            ),
            Self::Panicked => closing(row(
                500,
                "panic",
                "proxy_internal_error",
                Gateway,
                "the gateway had an internal error",
            )),
            Self::MethodNotAllowed(_) => row(
                405,
                "method_not_allowed",
                "http_request_denied",
                Client,
                "this path does not allow this method; see the Allow header",
            ),
            Self::RequestTimeout => closing(row(
                408,
                "request_timeout",
                "http_request_error",
                Client,
                "the request did not arrive in time",
            )),
            Self::BodyTooLarge => closing(row(
                413,
                "body_too_large",
                "http_request_denied",
                Client,
                "the request body is larger than allowed",
            )),
            Self::UriTooLong => closing(row(
                414,
                "uri_too_long",
                "http_request_denied",
                Client,
                "the request target is longer than limits.uri_bytes",
            )),
            Self::ClearText => closing(row(
                400,
                "clear_text",
                "http_request_error",
                Client,
                "this port speaks HTTPS: use https:// in the URL",
            )),
            Self::Misdirected => {
                row(421, "misdirected", "http_request_denied", Client, "this host is served on another port")
            }
            Self::WrongConnection => closing(row(
                421,
                "misdirected",
                "http_request_denied",
                Client,
                "this host requires a new connection with its name as the TLS server name",
            )),
            Self::ExpectationFailed => closing(row(
                417,
                "expectation_failed",
                "http_request_error",
                Client,
                "the only supported expectation is 100-continue",
            )),
            Self::HeadTooLarge => closing(row(
                431,
                "head_too_large",
                "http_request_denied",
                Client,
                "the request head is longer than limits.header_bytes or has more fields than limits.headers",
            )),
            Self::NotImplemented(why) => {
                closing(row(501, "not_implemented", "http_request_error", Client, why))
            }
            Self::DnsError => row(
                502,
                "dns_error",
                "dns_error",
                Upstream,
                "the name of the service's endpoint does not resolve",
            ),
            Self::ConnectFailed | Self::SocketFailed(_) => row(
                502,
                "connect_failed",
                "connection_refused",
                Upstream,
                "no endpoint accepted the connection",
            ),
            Self::TlsCertificate => row(
                502,
                "tls_certificate",
                "tls_certificate_error",
                Upstream,
                "the endpoint's certificate cannot be verified",
            ),
            Self::TlsFailed => row(
                502,
                "tls_failed",
                "tls_protocol_error",
                Upstream,
                "no TLS connection to the endpoint could be made",
            ),
            Self::UpstreamReset => row(
                502,
                "upstream_reset",
                "connection_terminated",
                Upstream,
                "the endpoint closed the connection before it responded",
            ),
            Self::UpstreamMalformed | Self::UpstreamUnparsable(_) => row(
                502,
                "upstream_malformed",
                "http_protocol_error",
                Upstream,
                "the endpoint's response is not valid HTTP",
            ),
            Self::UpstreamHeadTooLarge => row(
                502,
                "upstream_head_too_large",
                "http_protocol_error",
                Upstream,
                "the head of the endpoint's response is longer than 64 KiB",
            ),
            Self::UpstreamProtocol(hint) => {
                row(502, "upstream_protocol", "http_protocol_error", Upstream, hint)
            }
            Self::ConnectTimeout => row(
                504,
                "connect_timeout",
                "connection_timeout",
                Upstream,
                "connecting to an endpoint timed out",
            ),
            Self::UpstreamTimeout => row(
                504,
                "upstream_timeout",
                "http_response_timeout",
                Upstream,
                "the endpoint did not respond in time",
            ),
            Self::PartUnavailable => row(
                503,
                "part_unavailable",
                "proxy_configuration_error",
                Gateway,
                "this route is not available on this gateway",
            ),
            Self::ListenerClosed => closing(row(
                503,
                "listener_closed",
                "proxy_configuration_error",
                Gateway,
                "this gateway no longer serves this connection: connect again",
            )),
            Self::NoEndpoint => {
                row(503, "no_endpoint", "destination_unavailable", Upstream, "the service has no endpoint")
            }
            Self::NoHealthyEndpoint => row(
                503,
                "no_healthy_endpoint",
                "destination_unavailable",
                Upstream,
                "no endpoint of the service is healthy",
            ),
            Self::BreakerOpen => row(
                503,
                "breaker_open",
                "destination_unavailable",
                Upstream,
                "the circuit breakers of the service's endpoints are open",
            ),
            Self::PoolOverload => row(
                503,
                "pool_overload",
                "connection_limit_reached",
                Gateway,
                "every connection to the endpoint is in use",
            ),
            Self::QueueFull => row(
                503,
                "queue_full",
                "connection_limit_reached",
                Gateway,
                "the service is at its limit of concurrent requests, and no more requests can wait",
            ),
            Self::QueueTimeout => row(
                503,
                "queue_timeout",
                "connection_limit_reached",
                Gateway,
                "the service stayed at its limit of concurrent requests for as long as the request could wait",
            ),
            Self::TooManyConnections => closing(row(
                503,
                "too_many_connections",
                "connection_limit_reached",
                Gateway,
                "this node has reached limits.connections or its limit of open files or memory",
            )),
            Self::OutOfMemory => closing(row(
                503,
                "out_of_memory",
                "http_request_denied",
                Gateway,
                "this node has no memory for another request",
            )),
            Self::NoLocalPort => row(
                503,
                "no_local_port",
                "connection_limit_reached",
                Gateway,
                "this node has no free local port for a connection to the endpoint: widen net.ipv4.ip_local_port_range",
            ),
            Self::ListenerFull => closing(row(
                503,
                "listener_full",
                "connection_limit_reached",
                Gateway,
                "this listener has reached its maximum number of connections",
            )),
            Self::ConnectionRate => closing(ErrorInfo {
                retry_after: true,
                ..row(
                    429,
                    "connection_rate",
                    "connection_limit_reached",
                    Client,
                    "connections are opened faster than allowed",
                )
            }),
            Self::ProxyHeader => closing(row(
                400,
                "proxy_header",
                "http_request_error",
                Client,
                "the connection does not begin with a PROXY header",
            )),
            Self::NotTls => closing(row(
                400,
                "not_tls",
                "tls_protocol_error",
                Client,
                "the connection does not begin with a TLS ClientHello",
            )),
            Self::NoServerName => closing(row(
                421,
                "no_server_name",
                "destination_not_found",
                Client,
                "no service matches the requested TLS server name",
            )),
            Self::StreamIdle => closing(row(
                408,
                "stream_idle",
                "connection_timeout",
                Client,
                "the connection was idle for too long",
            )),
        }
    }
}
