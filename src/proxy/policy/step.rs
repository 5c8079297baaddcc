//! The interface of a policy: steps that process a request or the headers of its response.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use http::{HeaderMap, HeaderValue, Uri, request::Parts};

use crate::proxy::{
    framing::local_body::LocalResponse,
    head::path::Readings,
    limiter::{Decision, Limiter},
    policy::jwt::Claims,
    worker::{error::ProxyError, metrics::WorkerMetrics},
};

/// Checks or modifies a request.
pub(super) type RequestStep = Box<dyn Fn(&mut PolicyInput<'_>, &mut PolicyState) -> StepResult + Send + Sync>;
/// Modifies the headers of every response of a route, even if the request was rejected by an earlier policy.
pub(super) type ResponseStep = Box<dyn Fn(&PolicyState, &mut HeaderMap) + Send + Sync>;
/// `Ok(None)` lets the request continue. A response or an error skips the remaining request steps and the route's action.
pub(crate) type StepResult = Result<Option<LocalResponse>, ProxyError>;

/// A request on its way through the policies of its route.
#[derive(Debug)]
pub(crate) struct PolicyInput<'a> {
    /// As the endpoint will see it.
    pub(crate) parts: &'a mut Parts,
    /// The target that the endpoint will see.
    pub(crate) uri: &'a mut Uri,
    /// Of its path, until it is rewritten.
    pub(crate) readings: &'a Readings,
    /// Whose request it is.
    pub(crate) client: IpAddr,
    /// When it came.
    pub(crate) at: Instant,
    /// A browser asks what it may ask.
    pub(crate) is_preflight: bool,
    /// Whether the browser may cache the response to this preflight.
    pub(crate) may_cache_preflight: bool,
    /// It asks for a WebSocket, or another protocol.
    pub(crate) is_upgrade: bool,
    /// The least that its body is long.
    pub(crate) body_bytes_min: u64,
    pub(crate) metrics: &'a WorkerMetrics,
    pub(crate) request_id: &'a HeaderValue,
    /// What its token says, once that was verified.
    pub(crate) claims: Option<Box<Claims>>,
    /// Those of its verified credentials that a budget counts by: the endpoint may not get them.
    pub(crate) credentials: Option<Box<HeaderMap>>,
    /// It could have said who it is, and did not: no budget goes by what it says of itself.
    pub(crate) is_anonymous: bool,
    /// The name of its API key or of its user, once that was verified.
    pub(crate) consumer: Option<Vec<u8>>,
}

/// Data that policies retain for one request until its response has been sent.
#[derive(Debug, Default)]
pub(super) struct PolicyState {
    /// The request's `Origin` header, if the route has `cors`.
    pub(super) origin: Option<HeaderValue>,
    /// The id to return to the client, if the route has `request_id`.
    pub(super) request_id: Option<HeaderValue>,
    /// The rate limit decisions to report to the client, each with the index of its limit on the route.
    pub(super) decisions: Vec<(usize, Decision)>,
    pub(super) in_flight: Vec<InFlight>,
}

impl PolicyState {
    pub(super) fn run(&mut self, steps: &[RequestStep], request: &mut PolicyInput<'_>) -> StepResult {
        for step in steps {
            if let Some(response) = step(request, self)? {
                return Ok(Some(response));
            }
        }
        Ok(None)
    }
}

/// One request being counted.
#[derive(Debug)]
pub(super) enum InFlight {
    Own(Arc<AtomicUsize>),
    Budget(Arc<Limiter>),
}

impl Drop for InFlight {
    fn drop(&mut self) {
        match self {
            Self::Own(now) => {
                now.fetch_sub(1, Ordering::Relaxed);
            }
            Self::Budget(limiter) => limiter.leave(),
        }
    }
}
