//! Describes who produced a response, and what the service did.
//!
//! The client's status does not reveal either. For example, a client receives 200 from a stale cache while the service
//! responds with 503.

use http::StatusCode;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Responder {
    /// An action, a policy or an error of the gateway, including a page that the gateway has fetched for an error.
    #[default]
    Gateway,
    Service,
    Cache,
    StaleCache,
}

/// The result of forwarding a request to its route's service, after all retries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ServiceResult {
    #[default]
    NotCalled,
    /// The service did not respond. The status is that of the gateway's error.
    Failed(StatusCode),
    Responded(StatusCode),
}

impl Responder {
    /// Returns the value of the access log's field `responder`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Service => "service",
            Self::Cache => "cache",
            Self::StaleCache => "stale_cache",
        }
    }
}

impl ServiceResult {
    /// Returns the status that the service itself sent.
    pub(crate) fn own_status(self) -> Option<u16> {
        if let Self::Responded(status) = self { Some(status.as_u16()) } else { None }
    }
}
