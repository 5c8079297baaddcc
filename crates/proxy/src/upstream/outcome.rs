//! The ways in which an attempt can end, and what each means for retries, health, rollouts and billing.
//!
//! A request ends like its last attempt, unless the gateway or the cache responds instead. docs/reference/outcomes.md has the same
//! table for operators.

use gogate_http::{head::grpc, worker::error::ProxyError};
use gogate_telemetry::outcomes::{ErrorClass, Evidence};
use http::StatusCode;

use crate::upstream::retry::RetryReason;

/// The result that a response reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Http(StatusCode),
    Grpc(u8),
}

/// The end of one attempt at a service or an extension, or of a whole request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The gateway has ended the attempt with this status, for example because no endpoint had capacity.
    NotSent(StatusCode),
    /// No connection to the endpoint could be established.
    Unreachable,
    /// The gateway's timeout for the response has expired.
    Unanswered,
    /// The client has left or has stopped sending its body, or its own gRPC deadline has passed.
    Abandoned,
    /// The connection has ended before a response, or the response was invalid.
    FailedBeforeOutput,
    /// The response has broken off.
    FailedAfterOutput,
    /// The response reports a failure of the server.
    ServerError(Status),
    /// The provider of a language model has failed, is overloaded or refuses the gateway's account, and has sent no output.
    Declined(StatusCode),
    /// The response reports a fault of the client.
    Refused(Status),
    Completed(Status),
}

/// The meaning of an outcome for outlier detection and the circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthEffect {
    Success,
    Failure,
    Neutral,
}

/// The condition under which a request stays in its consumer's usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Billing {
    Always,
    /// The service has received the request.
    IfSent,
    /// The service has received the request, and the plan has `count_server_errors`.
    IfSentAndErrorsCount,
}

/// One row of the table of outcomes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Consequences {
    /// The condition in a route's `retries.on` that allows another attempt.
    pub(crate) retry: Option<RetryReason>,
    pub(crate) health: HealthEffect,
    pub(crate) rollouts: Evidence,
    pub(crate) billing: Billing,
}

impl Status {
    #[inline]
    fn error_class(self) -> Option<ErrorClass> {
        match self {
            Self::Http(status) => ErrorClass::of_status(status.as_u16()),
            Self::Grpc(status) => ErrorClass::of_grpc_status(status),
        }
    }

    /// Returns a description if the status reports that the endpoint cannot serve any request. Other errors, such as 500, can be
    /// caused by one client's input.
    #[inline]
    pub(super) fn unavailability(self) -> Option<&'static str> {
        match self {
            Self::Http(StatusCode::BAD_GATEWAY) => Some("it responded with 502"),
            Self::Http(StatusCode::SERVICE_UNAVAILABLE) => Some("it responded with 503"),
            Self::Http(StatusCode::GATEWAY_TIMEOUT) => Some("it responded with 504"),
            Self::Grpc(grpc::UNAVAILABLE) => Some("it responded with grpc-status 14"),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn retry_reason(self) -> RetryReason {
        match self {
            Self::Http(status) => RetryReason::Status(status),
            Self::Grpc(status) => RetryReason::Grpc(status),
        }
    }
}

impl Outcome {
    #[inline]
    pub(crate) fn of_status(status: Status) -> Self {
        match status.error_class() {
            None => Self::Completed(status),
            Some(ErrorClass::Server) => Self::ServerError(status),
            Some(_) => Self::Refused(status),
        }
    }

    #[inline]
    pub(crate) fn of_http_status(status: StatusCode) -> Self {
        Self::of_status(Status::Http(status))
    }

    pub(crate) fn of_error(error: &ProxyError) -> Self {
        match error {
            ProxyError::DnsError
            | ProxyError::ConnectFailed
            | ProxyError::SocketFailed(_)
            | ProxyError::ConnectTimeout
            | ProxyError::TlsCertificate
            | ProxyError::TlsFailed => Self::Unreachable,
            ProxyError::UpstreamReset
            | ProxyError::UpstreamMalformed
            | ProxyError::UpstreamUnparsable(_)
            | ProxyError::UpstreamHeadTooLarge
            | ProxyError::UpstreamProtocol(_) => Self::FailedBeforeOutput,
            ProxyError::UpstreamTimeout => Self::Unanswered,
            ProxyError::RequestTimeout => Self::Abandoned,
            _ if *error == ProxyError::BROKEN_REQUEST_BODY => Self::Abandoned,
            _ => Self::NotSent(error.report_info().status),
        }
    }

    /// Returns whether a request to a language model goes on to another target.
    pub(crate) fn needs_fallback(self) -> bool {
        match self {
            Self::NotSent(status) => status.is_server_error(),
            Self::FailedAfterOutput => false,
            _ => self.consequences().health == HealthEffect::Failure,
        }
    }

    #[inline]
    pub(crate) fn consequences(self) -> Consequences {
        use Billing::{Always, IfSent, IfSentAndErrorsCount};
        use HealthEffect::{Failure, Neutral, Success};
        let server_error = Evidence::Response(Some(ErrorClass::Server));
        let by_status = |status: Status| Evidence::Response(status.error_class());
        let (retry, health, rollouts, billing) = match self {
            Self::NotSent(status) if status.is_server_error() => {
                (None, Neutral, server_error, IfSentAndErrorsCount)
            }
            Self::NotSent(status) => (None, Neutral, by_status(Status::Http(status)), Always),
            Self::Unreachable => (Some(RetryReason::Connect), Failure, server_error, IfSentAndErrorsCount),
            Self::Unanswered => (Some(RetryReason::Timeout), Failure, server_error, IfSentAndErrorsCount),
            Self::Abandoned => (None, Neutral, Evidence::Abandonment, IfSent),
            Self::FailedBeforeOutput => {
                (Some(RetryReason::Reset), Failure, server_error, IfSentAndErrorsCount)
            }
            Self::FailedAfterOutput => (None, Failure, server_error, IfSentAndErrorsCount),
            Self::ServerError(status) => {
                let health = if status.unavailability().is_some() { Failure } else { Success };
                // `count_server_errors` is defined by the HTTP status, which is 200 for a failed gRPC call.
                let billing = if matches!(status, Status::Grpc(_)) { Always } else { IfSentAndErrorsCount };
                (Some(status.retry_reason()), health, server_error, billing)
            }
            Self::Declined(status) => {
                let billing = if status.is_server_error() { IfSentAndErrorsCount } else { Always };
                (Some(RetryReason::Status(status)), Failure, by_status(Status::Http(status)), billing)
            }
            Self::Refused(status) | Self::Completed(status) => {
                (Some(status.retry_reason()), Success, by_status(status), Always)
            }
        };
        Consequences { retry, health, rollouts, billing }
    }
}
