//! The client of gogate's admin API.
#![doc = include_str!("../README.md")]
//!
//! # Retries
//!
//! A call goes first to the node that responded most recently. The client tries the next node if the first
//! did not receive the call or reported that nothing was written. A write that may have taken effect is sent
//! again only if it is [idempotent](Call::repeatable()). If a broken connection or a 504 response leaves the
//! outcome of a write unknown, the call fails with [`Error::Unknown`].
//!
//! A node that hangs delays a call by a second or two. The client checks `/livez` before its first write, and while a read
//! waits. It turns to the next node if that check gets no response, while another node responds.
//!
//! The client deliberately has no connection pool, no built-in root certificates, and no dependency on the
//! internals of a node.

#![forbid(unsafe_code)]

mod connection;
mod hangs;
mod registration;
mod tls;
mod transfer;
mod watch;
mod wrong_port;

use std::{
    collections::{BTreeMap, hash_map::RandomState},
    fmt,
    hash::{BuildHasher, Hasher},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use ::bytes::Bytes;
use ::http::{HeaderName, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use self::{connection::Connection, tls::Tls};

pub use registration::{Instance, Registration};
pub use transfer::Download;
pub use watch::{Event, Watch};

// Re-export the runtime and the crates whose types appear in this API, so that users need no other
// dependency.
pub use ::{bytes, http, serde_json, tokio};
#[cfg(feature = "tls")]
pub use tokio_rustls::rustls;

/// Default response timeout. It exceeds the admin API's default timeout, so that the node's own error
/// response arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response body, large enough for a very long list of instances.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The problem type for a gateway document that is stored but not yet active on every node.
const ACTIVATION_PENDING_KIND: &str = "not-yet";

/// An admin API client that fails over between nodes. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Client {
    nodes: Arc<[String]>,
    token: Option<Token>,
    /// The TLS connector, or `None` for plain HTTP.
    tls: Option<Tls>,
    response_timeout: Duration,
    /// Index of the node that responded most recently. The next call tries this node first.
    preferred_node: Arc<AtomicUsize>,
    /// Whether any node has responded to this client.
    has_response: Arc<AtomicBool>,
    allows_stale_reads: bool,
    expects_no_content: bool,
    on_unreached_nodes: fn(&str),
    on_warning: fn(&str),
}

/// A bearer token that is redacted in `Debug` output.
#[derive(Clone)]
struct Token(String);

/// A request to the admin API.
#[derive(Debug, Clone)]
pub struct Call {
    /// The HTTP method.
    pub method: Method,
    /// The request path, including the query string.
    pub path: String,
    /// Request headers in addition to `Host` and `Authorization`, which the client sets.
    pub headers: Vec<(HeaderName, String)>,
    /// The request body, usually JSON.
    pub body: Bytes,
    /// Whether the call is idempotent, and can therefore be retried after a node may have received it.
    pub repeatable: bool,
}

/// A response from a node, successful or not.
#[derive(Debug)]
pub struct Reply {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The response body, usually JSON.
    pub body: Bytes,
}

/// The error of a failed call. The variant shows whether the call may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A node address is invalid, or no address was given.
    #[error("{0}")]
    Address(String),
    /// A node rejected the call, and nothing was changed. The exception is the kind `not-yet`, which means
    /// that the gateway document was stored but is not yet active on every node.
    #[error("{detail}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The last segment of the RFC 9457 problem type, such as `not-found`. Empty if the response has no
        /// type.
        kind: String,
        /// The error message from the node.
        detail: String,
    },
    /// The outcome is unknown. The call may have taken effect, or may still take effect later.
    #[error("{0}")]
    Unknown(String),
    /// No node could be reached, and nothing was changed.
    #[error("{0}")]
    Unreachable(String),
    /// The response does not have the format of an admin API response.
    #[error("{0}: is this the admin API?")]
    InvalidResponse(String),
}

/// The result of sending a call to one node.
enum AttemptOutcome {
    Responded(Reply),
    /// The node did not receive the call.
    NotSent(String),
    /// The connection failed or timed out after the node may have received the call.
    Interrupted(String),
}

/// The problem details (RFC 9457) in the body of an error response.
#[derive(Deserialize)]
struct Problem {
    #[serde(default)]
    r#type: String,
    #[serde(default)]
    detail: String,
    #[serde(default)]
    problems: Vec<KeyValidationError>,
    #[serde(default)]
    nodes: BTreeMap<String, String>,
}

/// A validation error for one key of the submitted document.
#[derive(Deserialize)]
struct KeyValidationError {
    /// The line number in the submitted document, or 0 if unknown.
    #[serde(default)]
    line: usize,
    path: String,
    problem: String,
    suggestion: Option<String>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

impl Client {
    /// Creates a client for the nodes at `addresses`, each `http://HOST:PORT` or `HOST:PORT`. The client
    /// sends `token` as a bearer token with every call.
    ///
    /// # Errors
    /// Returns [`Error::Address`] if an address is invalid or the list is empty.
    pub fn new(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
    ) -> Result<Self, Error> {
        Self::from_addresses(addresses, token, None)
    }

    /// Creates a client for the nodes at `addresses`, each `https://HOST:PORT`. `tls` specifies the trusted
    /// CAs, and may contain a client certificate to use instead of a token.
    ///
    /// ```no_run
    /// use gogate_client::{
    ///     Client,
    ///     rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::{CertificateDer, pem::PemObject}},
    /// };
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mut roots = RootCertStore::empty();
    /// for certificate in CertificateDer::pem_file_iter("ca.pem")? {
    ///     roots.add(certificate?)?;
    /// }
    /// let tls = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
    ///     .with_safe_default_protocol_versions()?
    ///     .with_root_certificates(roots)
    ///     .with_no_client_auth();
    /// let client = Client::with_tls(["https://10.0.0.1:7070"], None, tls.into())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Address`] if an address is invalid or the list is empty.
    #[cfg(feature = "tls")]
    pub fn with_tls(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
        tls: Arc<rustls::ClientConfig>,
    ) -> Result<Self, Error> {
        Self::from_addresses(addresses, token, Some(Tls(tls.into())))
    }

    fn from_addresses(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
        tls: Option<Tls>,
    ) -> Result<Self, Error> {
        let mut nodes = Vec::new();
        for address in addresses {
            let address = address.as_ref().trim();
            if address.is_empty() {
                continue;
            }
            let (authority, is_secure) = match address.strip_prefix("https://") {
                Some(authority) => (authority, true),
                None => (address.strip_prefix("http://").unwrap_or(address), false),
            };
            let authority = authority.trim_end_matches('/');
            if !is_host_and_port(authority) {
                return Err(Error::Address(format!(
                    "`{address}` is not the address of an admin API: use http://HOST:PORT"
                )));
            }
            if is_secure && tls.is_none() {
                return Err(Error::Address(format!(
                    "{address}: https:// requires the CA that signed the nodes' certificates: use --ca FILE or GOGATE_CA; in a program, Client::with_tls"
                )));
            }
            if !is_secure && tls.is_some() {
                return Err(Error::Address(format!(
                    "{address}: with a CA, every address must begin with https://"
                )));
            }
            nodes.push(authority.to_owned());
        }
        if nodes.is_empty() {
            return Err(Error::Address("no node address was given: use http://HOST:PORT".into()));
        }
        let token = token.map(Token);
        Ok(Self {
            nodes: nodes.into(),
            token,
            tls,
            response_timeout: RESPONSE_TIMEOUT,
            preferred_node: Arc::default(),
            has_response: Arc::default(),
            allows_stale_reads: false,
            expects_no_content: false,
            on_unreached_nodes: |_| {},
            on_warning: |_| {},
        })
    }

    /// Returns the addresses of the client's nodes, each as `HOST:PORT`.
    #[must_use]
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// Returns one client for each node, which never fails over to another node.
    pub fn per_node(&self) -> impl Iterator<Item = Self> {
        self.nodes.iter().map(|node| Self {
            nodes: [node.clone()].into(),
            preferred_node: Arc::default(),
            ..self.clone()
        })
    }

    /// Returns a copy of the client that waits at most `response_timeout` for each node's response.
    #[must_use]
    pub fn with_timeout(&self, response_timeout: Duration) -> Self {
        Self { response_timeout, ..self.clone() }
    }

    /// Returns a copy of the client whose reads accept a node's own, possibly stale state, so that they work without a quorum.
    #[must_use]
    pub fn with_stale_reads(&self) -> Self {
        Self { allows_stale_reads: true, ..self.clone() }
    }

    /// Returns a copy of the client for calls that a node confirms without content. It attributes content to another server.
    #[doc(hidden)]
    #[must_use]
    pub fn expecting_no_content(&self) -> Self {
        Self { expects_no_content: true, ..self.clone() }
    }

    /// Sets a callback for changes that succeeded although some nodes did not confirm them. The callback
    /// receives the names of those nodes, separated by commas.
    #[must_use]
    pub fn on_unreached_nodes(self, on_unreached_nodes: fn(&str)) -> Self {
        Self { on_unreached_nodes, ..self }
    }

    /// Sets a callback that receives each warning of a node about a change that has succeeded.
    #[must_use]
    pub fn on_warning(self, on_warning: fn(&str)) -> Self {
        Self { on_warning, ..self }
    }

    /// Sends a call, failing over between nodes, and returns the successful response.
    ///
    /// # Errors
    /// Returns an error if the status is not 2xx, no node responds, or the outcome is unknown.
    pub async fn call(&self, call: &Call) -> Result<Reply, Error> {
        let reply = self.send(call).await?;
        if reply.status.is_success() { Ok(reply) } else { Err(reply.into_error()) }
    }

    /// Sends a call, failing over between nodes, and returns the response even if its status is an error.
    ///
    /// # Errors
    /// Returns an error if no node responds, or if the connection failed after a write was sent.
    pub async fn send(&self, call: &Call) -> Result<Reply, Error> {
        let query = call.path.split_once('?').map(|(_, query)| query);
        let has_parameter =
            query.is_some_and(|query| query.split('&').any(|pair| pair.split('=').next() == Some("stale")));
        if self.allows_stale_reads && call.method == Method::GET && !has_parameter {
            let path = format!("{}{}stale", call.path, if query.is_some() { '&' } else { '?' });
            let reply = self.send_to_any_node(&Call { path, ..call.clone() }).await?;
            // A call that needs no quorum rejects the parameter.
            if reply.status != StatusCode::BAD_REQUEST {
                return Ok(reply);
            }
        }
        self.send_to_any_node(call).await
    }

    async fn send_to_any_node(&self, call: &Call) -> Result<Reply, Error> {
        let mut failures = Vec::new();
        let (mut refusal, mut unknown_outcome) = (None, None);
        let nodes: Vec<_> = self.nodes_by_preference().collect();
        for (position, &(index, node)) in nodes.iter().enumerate() {
            match self.send_unless_hanging(node, &nodes[position + 1..], call).await {
                // After a 503 nothing was written, so try another node, which may have a quorum. After a 504
                // the outcome is unknown, so retry only an idempotent call.
                AttemptOutcome::Responded(reply)
                    if reply.status == StatusCode::SERVICE_UNAVAILABLE
                        || call.repeatable && reply.is_outcome_unknown() =>
                {
                    let leaves_open = |refusal: &Reply| refusal.status == StatusCode::GATEWAY_TIMEOUT;
                    if !refusal.as_ref().is_some_and(leaves_open) {
                        refusal = Some(reply);
                    }
                }
                AttemptOutcome::Responded(reply) => {
                    self.preferred_node.store(index, Ordering::Relaxed);
                    return Ok(reply);
                }
                AttemptOutcome::Interrupted(problem) if !call.method.is_safe() => {
                    let unknown = format!("{}://{node} received the call, but {problem}", self.scheme());
                    let unknown = Error::Unknown(unknown);
                    if !call.repeatable {
                        return Err(unknown);
                    }
                    // Remember that the outcome is unknown, and report that unless another node gives a
                    // definite response. A 503 from another node does not show whether this node executed the
                    // call.
                    unknown_outcome.get_or_insert(unknown);
                }
                AttemptOutcome::NotSent(problem) | AttemptOutcome::Interrupted(problem) => {
                    failures.push((node, problem));
                }
            }
        }
        match (unknown_outcome, refusal) {
            (Some(unknown_outcome), _) => Err(unknown_outcome),
            (None, Some(refusal)) => Ok(refusal),
            (None, None) => Err(self.unreachable_error(&failures)),
        }
    }

    /// Registers `instance` and sends heartbeats until the returned guard is closed or dropped.
    ///
    /// # Errors
    /// Returns an error if no node accepts the registration. Retrying is safe, because the instance has an
    /// id.
    pub async fn register(&self, instance: Instance) -> Result<Registration, Error> {
        Registration::register(&self.with_shuffled_nodes(), instance).await
    }

    /// Registers `instance` in the background and keeps it registered. Unlike [`Client::register`], this
    /// returns immediately and retries until a node accepts. [`Registration::status`] reports the latest
    /// error.
    pub fn keep_registered(&self, instance: Instance) -> Registration {
        Registration::register_in_background(&self.with_shuffled_nodes(), instance)
    }

    /// Subscribes to changes of the instances of `service`. With `None`, subscribes to all services and to
    /// the gateway document.
    ///
    /// # Errors
    /// Returns an error if no node accepts the subscription.
    pub async fn watch(&self, service: Option<&str>) -> Result<Watch, Error> {
        Watch::subscribe(&self.with_shuffled_nodes(), service).await
    }

    /// Returns a copy of the client with its nodes in random order, for long-lived registrations and watches.
    /// Otherwise thousands of clients with the same list would all use the first node, and all fail over to
    /// the second.
    fn with_shuffled_nodes(&self) -> Self {
        let (mut nodes, order) = (self.nodes.to_vec(), RandomState::new());
        nodes.sort_by_key(|node| order.hash_one(node));
        Self {
            nodes: nodes.into(),
            preferred_node: Arc::default(),
            has_response: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the nodes with their indexes, starting with the node that responded most recently.
    fn nodes_by_preference(&self) -> impl Iterator<Item = (usize, &String)> {
        let (before, after) = self.nodes.split_at(self.preferred_node.load(Ordering::Relaxed));
        (before.len()..).zip(after).chain((0..).zip(before))
    }

    async fn send_to_node(&self, node: &str, call: &Call) -> AttemptOutcome {
        let connected =
            tokio::time::timeout(self.response_timeout, Connection::open(node, self.tls.as_ref())).await;
        let mut connection = match connected {
            Ok(Ok(connection)) => connection,
            Ok(Err(problem)) => return AttemptOutcome::NotSent(problem),
            Err(_) => return AttemptOutcome::NotSent("connection timed out".into()),
        };
        let request = match self.build_request(node, call) {
            Ok(request) => request,
            Err(error) => return AttemptOutcome::NotSent(error.to_string()),
        };
        let response = async {
            let (head, body) = connection.send(request).await?.into_parts();
            if let Some(Ok(names)) = head.headers.get("x-gogate-unreached").map(|names| names.to_str()) {
                (self.on_unreached_nodes)(names);
            }
            for warning in head.headers.get_all("x-gogate-warning") {
                (self.on_warning)(&String::from_utf8_lossy(warning.as_bytes()));
            }
            let body = connection.drive_until(Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
            let reply =
                Reply { status: head.status, body: body.map_err(|error| error.to_string())?.to_bytes() };
            let is_foreign = wrong_port::is_from_other_server(call, &head.headers, &reply)
                || self.expects_no_content && wrong_port::is_success_with_content(&head.headers, &reply);
            Ok::<_, String>((!is_foreign).then_some(reply))
        };
        match tokio::time::timeout(self.response_timeout, response).await {
            Ok(Ok(Some(reply))) => AttemptOutcome::Responded(reply),
            Ok(Ok(None)) => AttemptOutcome::NotSent(wrong_port::MESSAGE.into()),
            // hyper reports this error when a TLS port or a peer port responds to a plaintext request.
            Ok(Err(error)) if self.tls.is_none() && error.contains("invalid HTTP version") => {
                AttemptOutcome::NotSent(
                    "it requires TLS: use https:// and --ca; if that fails too, check that this is not the peer port"
                        .into(),
                )
            }
            Ok(Err(error)) => AttemptOutcome::Interrupted(format!("the connection was interrupted: {error}")),
            Err(_) => {
                AttemptOutcome::Interrupted(format!("it did not respond within {:?}", self.response_timeout))
            }
        }
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn unreachable_error(&self, failures: &[(&String, String)]) -> Error {
        let scheme = self.scheme();
        let messages = failures
            .iter()
            .map(|(node, problem)| format!("no gogate node responds at {scheme}://{node}: {problem}"));
        Error::Unreachable(messages.collect::<Vec<_>>().join("\n"))
    }

    fn build_request(&self, node: &str, call: &Call) -> http::Result<Request<Full<Bytes>>> {
        let mut request = Request::builder().method(&call.method).uri(&call.path).header(header::HOST, node);
        for (name, value) in &call.headers {
            request = request.header(name, value.as_bytes());
        }
        if let Some(Token(token)) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}").into_bytes());
        }
        request.body(Full::new(call.body.clone()))
    }
}

fn is_host_and_port(text: &str) -> bool {
    let Ok(authority) = text.parse::<http::uri::Authority>() else { return false };
    !authority.host().is_empty() && authority.port_u16().is_some_and(|port| port > 0) && !text.contains('@')
}

/// Percent-encodes a path segment or query value. Only unreserved characters (RFC 3986, section 2.3) are left
/// unchanged.
#[must_use]
pub fn encode(text: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ENCODED).to_string()
}

/// Returns the admin API path of the instance with this id.
#[must_use]
pub fn instance_path(id: &str) -> String {
    format!("/v1/services/{}", encode(id))
}

impl Call {
    /// Creates a call without a body. Calls with a safe method, such as GET, are repeatable.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        let repeatable = method.is_safe();
        Self { method, path: path.into(), headers: Vec::new(), body: Bytes::new(), repeatable }
    }

    /// Creates a GET call.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// Marks the call as idempotent, so that the client may send it more than once.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Self { repeatable: true, ..self }
    }

    /// Adds a random `Idempotency-Key`, so that the call takes effect at most once however often it is
    /// retried. The cluster remembers the key for an hour.
    #[must_use]
    pub fn once(mut self) -> Self {
        // `RandomState` provides random numbers without a dependency on `rand`.
        let random = || RandomState::new().build_hasher().finish();
        let key = format!("{:016x}{:016x}", random(), random());
        self.headers.push((HeaderName::from_static("idempotency-key"), key));
        self.repeatable()
    }

    /// Adds `If-Match`, so that the call succeeds only if `version` is the current version of the gateway
    /// document. Use 0 to require that no document exists. This prevents a suspended node from applying the
    /// call long after a retry has succeeded at another node.
    #[must_use]
    pub fn if_version(mut self, version: u64) -> Self {
        self.headers.push((header::IF_MATCH, format!("\"{version}\"")));
        self
    }

    /// Sets a JSON body and its `Content-Type`.
    #[must_use]
    pub fn json(mut self, body: &serde_json::Value) -> Self {
        self.body = body.to_string().into();
        self.headers.push((header::CONTENT_TYPE, "application/json".into()));
        self
    }
}

impl Reply {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// Returns [`Error::InvalidResponse`] if the body is not valid JSON.
    pub fn json(&self) -> Result<serde_json::Value, Error> {
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::InvalidResponse(format!("the response is not JSON: {error}")))
    }

    /// Returns true for a 504 response, unless its problem type is `not-yet`, which confirms that the
    /// document was stored.
    fn is_outcome_unknown(&self) -> bool {
        let is_known = || {
            let problem = serde_json::from_slice::<Problem>(&self.body);
            problem.is_ok_and(|problem| problem.kind() == ACTIVATION_PENDING_KIND)
        };
        self.status == StatusCode::GATEWAY_TIMEOUT && !is_known()
    }

    fn into_error(self) -> Error {
        let problem: Problem = match serde_json::from_slice(&self.body) {
            Ok(problem) => problem,
            Err(_) => {
                let body = String::from_utf8_lossy(&self.body[..self.body.len().min(200)]).trim().to_owned();
                return Error::InvalidResponse(format!("{}: {body}", self.status));
            }
        };
        let (kind, detail) = (problem.kind().to_owned(), problem.to_string());
        if self.status == StatusCode::GATEWAY_TIMEOUT && kind != ACTIVATION_PENDING_KIND {
            Error::Unknown(detail)
        } else {
            Error::Refused { status: self.status.as_u16(), kind, detail }
        }
    }
}

impl Problem {
    /// Returns the last segment of the problem type, such as `not-found`.
    fn kind(&self) -> &str {
        self.r#type.rsplit(':').next().unwrap_or_default()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        for problem in &self.problems {
            write!(f, "\n  {problem}")?;
        }
        for (node, running) in &self.nodes {
            write!(f, "\n  {node}: {running}")?;
        }
        Ok(())
    }
}

impl fmt::Display for KeyValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, path, problem, suggestion } = self;
        if *line > 0 {
            write!(f, "line {line}: ")?;
        }
        if !path.is_empty() {
            write!(f, "{path}: ")?;
        }
        f.write_str(problem)?;
        suggestion.as_ref().map_or(Ok(()), |suggestion| write!(f, " ({suggestion})"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Starts two mock nodes. The first accepts connections but never responds, and the second responds with
    /// 200.
    async fn start_hung_and_healthy_nodes() -> (TcpListener, [String; 2]) {
        let (hung, healthy) =
            (TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await);
        let (hung, healthy) = (hung.unwrap(), healthy.unwrap());
        let addresses = [&hung, &healthy].map(|listener| listener.local_addr().unwrap().to_string());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = healthy.accept().await {
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").await;
            }
        });
        (hung, addresses)
    }

    #[tokio::test]
    async fn heartbeat_fails_over_from_a_hung_node_and_then_prefers_the_healthy_node() {
        let (hung, addresses) = start_hung_and_healthy_nodes().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_secs(2));
        let heartbeat = Call::new(Method::PUT, "/v1/services/a/heartbeat").repeatable();
        assert!(client.call(&heartbeat).await.is_ok());
        assert_eq!(
            client.preferred_node.load(Ordering::Relaxed),
            1,
            "the node that responded should be tried first"
        );
        drop(hung);
        assert!(client.call(&heartbeat).await.is_ok());
    }

    #[tokio::test]
    async fn non_idempotent_call_is_not_retried_after_a_timeout() {
        let (_hung, addresses) = start_hung_and_healthy_nodes().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_millis(100));
        let removed = client.call(&Call::new(Method::DELETE, "/v1/services/a")).await;
        assert!(matches!(removed, Err(Error::Unknown(_))), "{removed:?}");
    }

    #[tokio::test]
    async fn call_with_an_idempotency_key_is_retried_at_the_next_node() {
        let (_hung, addresses) = start_hung_and_healthy_nodes().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_secs(2));
        let change = Call::new(Method::POST, "/v1/config/rollback").once().if_version(7);
        let names: Vec<_> = change.headers.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["idempotency-key", "if-match"]);
        assert!(client.call(&change).await.is_ok());
        let other = Call::new(Method::POST, "/v1/config/rollback").once();
        assert_ne!(other.headers[0], change.headers[0], "each change has its own key");
    }

    #[tokio::test]
    async fn timed_out_write_stays_unknown_when_other_nodes_are_unreachable() {
        let (_hung, [hung, _]) = start_hung_and_healthy_nodes().await;
        let gone = "127.0.0.1:1".to_owned();
        let client = Client::new([hung, gone], None).unwrap().with_timeout(Duration::from_millis(100));
        let registration = Call::new(Method::POST, "/v1/services").repeatable();
        let registered = client.call(&registration).await;
        assert!(matches!(registered, Err(Error::Unknown(_))), "{registered:?}");
        let read = client.call(&Call::get("/v1/services")).await;
        assert!(matches!(read, Err(Error::Unreachable(_))), "{read:?}");
    }

    #[test]
    fn readme_has_no_relative_links_that_would_break_in_rustdoc() {
        let mut targets = include_str!("../README.md").split("](").skip(1);
        assert_eq!(targets.find(|target| !target.starts_with("https://")), None);
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for addresses in [vec![], vec![" "], vec!["https://a:7070"], vec!["http://a:7070", "nonsense"]] {
            let refused = Client::new(&addresses, None);
            assert!(matches!(refused, Err(Error::Address(_))), "{addresses:?}");
        }
        assert!(Client::new(["a:1", "http://b:2/"], None).is_ok());
    }

    #[test]
    fn shuffled_client_can_produce_every_node_order() {
        let client = Client::new(["a:1", "b:1", "c:1"], None).unwrap();
        let orders: std::collections::BTreeSet<_> =
            (0..1000).map(|_| client.with_shuffled_nodes().nodes).collect();
        assert_eq!(orders.len(), 6);
    }
}
