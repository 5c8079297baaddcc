//! The interface of a policy: steps that process a request or the headers of its response.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use gogate_consumers::{Consumer, ConsumerId, Enforcer, Hour, QuotaDecision};
use gogate_http::{
    framing::local_body::LocalResponse,
    head::path::PathInterpretations,
    worker::{error::ProxyError, metrics::WorkerMetrics},
};
use http::{HeaderMap, HeaderValue, Uri, request::Parts};

use crate::{
    auth::jwt::Claims,
    extension::metadata::VerifiedIdentity,
    limiter::{Decision, Limiter},
    policy::consumer::Sender,
};

/// Checks or modifies a request.
pub(super) type RequestStep = Box<dyn Fn(&mut PolicyInput<'_>, &mut PolicyState) -> StepResult + Send + Sync>;
/// Modifies the headers of every response of a route, even if the request was rejected by an earlier policy.
pub(super) type ResponseStep = Box<dyn Fn(&PolicyState, &mut HeaderMap) + Send + Sync>;
/// `Ok(None)` lets the request continue. A response or an error skips the remaining request steps and the route's action.
pub(crate) type StepResult = Result<Option<LocalResponse>, ProxyError>;

/// The request as policies see it.
#[derive(Debug)]
pub(crate) struct PolicyInput<'a> {
    /// The request head that the endpoint will receive.
    pub(crate) parts: &'a mut Parts,
    /// The URI that is sent to the endpoint.
    pub(crate) uri: &'a mut Uri,
    /// The ways in which backend servers could decode and normalize the path, before any rewrite.
    pub(crate) readings: &'a PathInterpretations,
    /// The client's IP address, resolved from the forwarding headers of trusted proxies.
    pub(crate) client: IpAddr,
    /// The arrival time of the request.
    pub(crate) at: Instant,
    /// Whether the request is a CORS preflight.
    pub(crate) is_preflight: bool,
    /// Whether the browser may cache the response to this preflight.
    pub(crate) may_cache_preflight: bool,
    /// Whether the client requests a WebSocket or another protocol upgrade.
    pub(crate) is_upgrade: bool,
    /// The further headers in which the route's clients may send an API key.
    pub(crate) sdk_key_headers: &'static [&'static str],
    /// The announced length of the body, or 0 if it is unknown.
    pub(crate) body_bytes_min: u64,
    pub(crate) metrics: &'a WorkerMetrics,
    pub(crate) request_id: &'a HeaderValue,
    pub(crate) caller: &'a mut Caller,
    pub(crate) sender: Sender<'a>,
}

/// The caller's identity as authentication has verified it. Rate limits and plans read it afterwards.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    /// The claims of the verified JWT.
    pub(crate) claims: Option<Box<Claims>>,
    /// Verified credentials that are rate limit keys. They are saved here because authentication may remove
    /// them.
    pub(crate) credentials: Option<Box<HeaderMap>>,
    /// Whether the request passed authentication without a credential. Its headers are then unverified, so
    /// they are not used as rate limit keys.
    pub(crate) is_anonymous: bool,
    /// The name of the verified API key or user.
    pub(crate) name: Option<Vec<u8>>,
    /// The user whose password `basic_auth` has verified. Unlike `name`, this is never the name of an API key.
    pub(crate) basic_user: Option<HeaderValue>,
    /// The user whom a `forward_auth` or `ext_authz` service has named.
    pub(crate) named_by_service: Option<HeaderValue>,
    /// The consumer whose plan applies to the request.
    pub(crate) consumer: Option<Arc<Consumer>>,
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
    /// The number of the route's rate limits, from the first, among which every small limit has admitted the request.
    pub(super) remote_limits_passed: usize,
    pub(super) in_flight: Vec<InFlightPermit>,
    pub(super) plan: Option<PlanDecisions>,
    pub(super) earlier_charges: Option<Box<EarlierCharges>>,
}

/// The limits that have already counted a request before its internal redirect.
#[derive(Debug, Default)]
pub(super) struct EarlierCharges {
    pub(super) limiters: Vec<Arc<Limiter>>,
    pub(super) has_plan: bool,
}

/// The decisions of a consumer's plan, to report to the client.
#[derive(Debug)]
pub(super) struct PlanDecisions {
    /// The position of the plan among the document's plans.
    pub(super) index: usize,
    pub(super) rate: Option<Decision>,
    pub(super) quota: Option<QuotaStatus>,
    pub(super) billed: Option<BilledRequest>,
}

/// The state of a consumer's quota after a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct QuotaStatus {
    pub(super) decision: QuotaDecision,
    pub(super) limit: u64,
    /// The seconds until the quota is reset.
    pub(super) reset_s: u64,
}

/// A request that is counted as usage, with what a refund needs.
#[derive(Debug)]
pub(crate) struct BilledRequest {
    pub(super) consumer: ConsumerId,
    pub(super) hour: Hour,
    pub(super) revision: u64,
    pub(crate) counts_server_errors: bool,
}

impl BilledRequest {
    pub(crate) fn refund(&self, enforcer: &Enforcer) {
        enforcer.refund(self.consumer, self.hour, self.revision);
    }
}

impl Caller {
    pub(crate) fn identity(&self) -> VerifiedIdentity<'_> {
        let claims = self.claims.as_deref().map(Claims::as_map);
        VerifiedIdentity { user: self.name.as_deref(), claims, consumer: self.consumer.as_deref() }
    }
}

impl PolicyState {
    pub(super) fn was_charged(&self, limiter: &Arc<Limiter>) -> bool {
        self.earlier_charges
            .as_ref()
            .is_some_and(|earlier| earlier.limiters.iter().any(|own| Arc::ptr_eq(own, limiter)))
    }

    pub(super) fn run(&mut self, steps: &[RequestStep], request: &mut PolicyInput<'_>) -> StepResult {
        for step in steps {
            if let Some(response) = step(request, self)? {
                return Ok(Some(response));
            }
        }
        Ok(None)
    }
}

/// A `max_in_flight` permit, which is released on drop.
#[derive(Debug)]
pub(super) enum InFlightPermit {
    Node(Arc<AtomicUsize>),
    Budget(Arc<Limiter>),
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        match self {
            Self::Node(count) => {
                count.fetch_sub(1, Ordering::Relaxed);
            }
            Self::Budget(limiter) => limiter.release_concurrency_slot(),
        }
    }
}
