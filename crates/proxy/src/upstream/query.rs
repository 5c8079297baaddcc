//! A request for an endpoint, and the reasons why there may be none.

use std::time::Instant;

use gogate_http::worker::error::ProxyError;

use crate::upstream::queue::Wanted;

/// The properties of a request that affect endpoint selection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointQuery<'a> {
    /// The hash of the request's key, for `consistent_hash`.
    pub(crate) hash: Option<u64>,
    /// The sticky session cookie's value for this service, which identifies the client's previous endpoint.
    pub(crate) pinned: Option<u64>,
    /// The ids of endpoints that this request has already tried.
    pub(crate) tried: &'a [u64],
    /// Whether the endpoint is for a TCP stream or a UDP session, which `pool.max_connections` counts separately.
    pub(crate) is_stream: bool,
    /// Whether the request may exceed `pool.max_requests`.
    pub(crate) is_exempt_from_limit: bool,
    /// Whether the request has waited because no endpoint was available.
    pub(crate) is_held: bool,
    pub(crate) now: Instant,
}

/// The reason why no endpoint takes a request now.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The suitable endpoints have reached `pool.max_requests`. The request may wait for them.
    Full(Wanted),
    /// No endpoint is available.
    Unavailable(ProxyError),
}

impl EndpointQuery<'_> {
    /// Returns the query for the first attempt of a request that may go to any endpoint.
    pub(crate) fn any(now: Instant) -> Self {
        Self {
            hash: None,
            pinned: None,
            tried: &[],
            is_stream: false,
            is_exempt_from_limit: false,
            is_held: false,
            now,
        }
    }
}

/// Converts a refusal to the error of a request that does not wait.
impl From<Refusal> for ProxyError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Full(_) => Self::QueueFull,
            Refusal::Unavailable(error) => error,
        }
    }
}
