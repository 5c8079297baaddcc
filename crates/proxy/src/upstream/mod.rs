//! Endpoint selection and connections to services.
//!
//! Each worker has a [`LocalUpstream`] per service. [`LocalUpstream::choose`] returns a [`SelectedEndpoint`],
//! which counts the request as in flight and receives its outcome.
//!
//! The load and health of an endpoint ([`endpoint`]), and the balancer's position, retry budget and queue of a service
//! ([`traffic`]), belong to the whole node. A worker owns only its connections and counters.
//!
//! Endpoints that a reload does not change keep their pools and counters. A request references only its own
//! endpoint, so that a long-lived stream does not keep old deployments in memory.

mod abandoned_series;
mod admission;
pub(super) mod backends;
pub(super) mod balance;
pub(super) mod body;
mod breaker;
mod candidates;
pub(super) mod clock;
mod coalescing_writer;
pub(super) mod connection;
pub(super) mod endpoint;
pub(super) mod fastcgi;
pub(super) mod forbidden;
pub(super) mod health;
pub(super) mod http1;
pub(super) mod http2;
mod http2_bodies;
mod idle_time;
mod load;
pub(super) mod local_endpoint;
pub(super) mod names;
mod origins;
mod outage;
pub(super) mod outcome;
pub(super) mod outgoing;
mod outlier;
pub(super) mod plan;
pub(super) mod pool;
mod query;
pub(super) mod queue;
mod response_error;
pub(super) mod retry;
#[cfg(test)]
mod reuse_tests;
mod selected;
mod selector;
mod service_state;
mod stall;
pub(super) mod sticky;
pub(super) mod target;
pub(super) mod traffic;
pub(super) mod transport;
mod window;

use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    sync::Arc,
    time::Instant,
};

use gogate_config::document::Balance;
use gogate_http::worker::{
    Worker,
    metrics::{ServiceMetrics, WorkerMetrics},
};
use tokio::sync::Semaphore;

pub(crate) use self::{
    query::{EndpointQuery, Refusal},
    selected::SelectedEndpoint,
};
use crate::upstream::{
    clock::instant_to_ms,
    local_endpoint::{LocalEndpoint, SessionStanding},
    plan::Upstream,
    queue::Grant,
    selector::{AdmittedRequest, EndpointSelector},
    traffic::ServiceFamilies,
};

/// One worker's state for a service.
#[derive(Debug)]
pub(crate) struct LocalUpstream {
    pub(crate) plan: Arc<Upstream>,
    /// The load-balancing state, which survives reloads.
    selector: Rc<RefCell<EndpointSelector>>,
    pub(crate) metrics: Rc<ServiceMetrics>,
}

impl LocalUpstream {
    /// Creates a worker's state for a service whose configuration `plan` became active at `since`. Unchanged
    /// connection pools and counters are taken from `previous`. `zone` is this node's zone.
    pub(crate) fn new(
        plan: Arc<Upstream>,
        previous: Option<&LocalUpstream>,
        worker: &Worker,
        since: Instant,
        zone: Option<&Arc<str>>,
        families: &Arc<ServiceFamilies>,
    ) -> Self {
        // Reuse the previous connection pools only if the HTTP version and TLS settings are unchanged,
        // because requests in flight are encoded for the old protocol.
        let continued = previous.filter(|previous| previous.plan.transport == plan.transport);
        let selector = match continued {
            Some(previous) => Rc::clone(&previous.selector),
            None => {
                previous.inspect(|previous| {
                    previous.selector.borrow_mut().retire_all_endpoints(&worker.metrics, since);
                });
                Rc::new(RefCell::new(EndpointSelector::new(&plan, zone.cloned(), Arc::clone(families))))
            }
        };
        selector.borrow_mut().apply_service_config(&plan, &worker.metrics, since);
        let metrics = match previous {
            Some(previous) => Rc::clone(&previous.metrics),
            None => worker.metrics.take_retained_service_metrics(&plan.name),
        };
        Self { plan, selector, metrics }
    }

    /// Returns the endpoints in configuration order. The list is empty until this worker uses the service.
    pub(crate) fn endpoints(&self) -> Rc<[Rc<LocalEndpoint>]> {
        Rc::clone(&self.selector.borrow().endpoints)
    }

    /// Returns the number of requests and streams that are open to `address`, even if the endpoint was removed. For a host name,
    /// the number includes all of its IP addresses.
    pub(crate) fn in_flight_to(&self, address: &str) -> u64 {
        let selector = self.selector.borrow();
        let removed = selector.draining.iter().filter_map(Weak::upgrade);
        removed
            .chain(selector.endpoints.iter().cloned())
            .filter(|endpoint| {
                *endpoint.address == *address
                    || endpoint.pool().is_some_and(|pool| pool.target.belongs_to(address))
            })
            .map(|endpoint| u64::from(endpoint.in_flight()))
            .sum()
    }

    /// Returns whether any of the service's endpoints has ever responded on this node.
    pub(crate) fn has_ever_responded(&self) -> bool {
        self.plan.endpoints.iter().any(|endpoint| endpoint.state.stall.has_responded_since(0))
    }

    /// Returns the current state of an open session's endpoint, or `None` if the endpoint was removed.
    pub(crate) fn session_standing(
        &self,
        selected: &SelectedEndpoint,
        now: Instant,
    ) -> Option<SessionStanding> {
        self.selector.borrow_mut().session_standing(selected.endpoint(), instant_to_ms(now))
    }

    /// Retires a service that was removed from the routing table at `since`.
    pub(crate) fn retire_service(&self, metrics: &WorkerMetrics, since: Instant) {
        self.selector.borrow_mut().retire_all_endpoints(metrics, since);
        metrics.retain_removed_service(&self.plan.name, &self.metrics, since);
    }

    /// Selects an available endpoint for a request.
    pub(crate) fn choose(&self, query: &EndpointQuery<'_>) -> Result<SelectedEndpoint, Refusal> {
        let (mut selector, now_ms) = (self.selector.borrow_mut(), instant_to_ms(query.now));
        let is_behind_queue = selector.has_queue() && !query.is_exempt_from_limit;
        let admitted = selector.choose(query, is_behind_queue, now_ms)?;
        Ok(self.start_request(&selector, admitted, query.now, now_ms))
    }

    /// Selects the endpoint of a sticky session that begins with a cached response, and returns its id.
    pub(crate) fn choose_for_session(&self, hash: Option<u64>, now: Instant) -> Option<u64> {
        self.selector.borrow_mut().choose_for_session(hash, instant_to_ms(now))
    }

    /// Selects an endpoint other than `working` that is due for a trial.
    pub(crate) fn choose_for_trial(
        &self,
        working: &SelectedEndpoint,
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let mut selector = self.selector.borrow_mut();
        let admitted = selector.choose_for_trial(working.id(), now)?;
        Some(self.start_request(&selector, admitted, now, instant_to_ms(now)))
    }

    /// Selects the first available endpoint that an extension has picked. Returns `None` if none of them is left.
    #[cold]
    pub(crate) fn choose_among(
        &self,
        addresses: &[impl AsRef<str>],
        query: &EndpointQuery<'_>,
    ) -> Option<Result<SelectedEndpoint, Refusal>> {
        let (mut selector, now_ms) = (self.selector.borrow_mut(), instant_to_ms(query.now));
        let result = selector.choose_among(addresses, query, now_ms)?;
        Some(result.map(|admitted| self.start_request(&selector, admitted, query.now, now_ms)))
    }

    /// Selects `endpoint` regardless of its health, because the client must reuse a connection that it
    /// authenticated there, for example with NTLM.
    #[cold]
    pub(crate) fn select(
        &self,
        endpoint: &Rc<LocalEndpoint>,
        now: Instant,
    ) -> Result<SelectedEndpoint, Refusal> {
        self.choose_among(&[&*endpoint.address], &EndpointQuery::any(now)).unwrap_or_else(|| {
            endpoint.try_reserve(None);
            let admitted = AdmittedRequest { endpoint: Rc::clone(endpoint), is_probe: false };
            Ok(self.start_request(&self.selector.borrow(), admitted, now, instant_to_ms(now)))
        })
    }

    /// Like [`Self::select`], for the endpoint at `address`. Returns `None` if the service has no such endpoint.
    #[cold]
    pub(crate) fn select_address(
        &self,
        address: &str,
        now: Instant,
    ) -> Option<Result<SelectedEndpoint, Refusal>> {
        self.choose_among(&[address], &EndpointQuery::any(now))
            .or_else(|| Some(self.select(self.endpoints().iter().find(|own| *own.address == *address)?, now)))
    }

    /// Starts a request that has waited in the queue. Returns `None` if the granted endpoint has since been removed or excluded.
    pub(crate) fn accept(&self, grant: Grant) -> Option<SelectedEndpoint> {
        let (mut selector, now) = (self.selector.borrow_mut(), Instant::now());
        let admitted = selector.accept(grant, instant_to_ms(now))?;
        Some(self.start_request(&selector, admitted, now, instant_to_ms(now)))
    }

    #[inline]
    fn start_request(
        &self,
        selector: &EndpointSelector,
        admitted: AdmittedRequest,
        now: Instant,
        now_ms: u64,
    ) -> SelectedEndpoint {
        selector.start_request(&admitted.endpoint, now_ms);
        if admitted.endpoint.is_in_other_zone.get() {
            self.metrics.count_cross_zone_request();
        }
        SelectedEndpoint::new(
            &self.selector,
            admitted,
            (now, now_ms),
            matches!(self.plan.service.balance, Balance::PeakEwma),
        )
    }

    /// Wakes the service's waiting requests that can continue, on all workers.
    pub(crate) fn dispatch(&self) {
        self.selector.borrow_mut().dispatch();
    }

    /// Returns whether the service was removed, or its protocol or TLS settings have changed.
    pub(crate) fn is_removed(&self) -> bool {
        self.selector.borrow().is_removed
    }

    /// Returns the semaphore whose permit makes a waiting request watch the service for all waiting requests of this worker.
    pub(crate) fn watcher_permit(&self) -> Rc<Semaphore> {
        Rc::clone(self.selector.borrow_mut().watcher.get_or_insert_with(|| Rc::new(Semaphore::new(1))))
    }
}
