//! Endpoint selection and connections to services.
//!
//! Each worker has a [`LocalUpstream`] per service. [`LocalUpstream::choose`] returns a [`SelectedEndpoint`],
//! which counts the request as in flight and receives its outcome.
//!
//! Endpoints that a reload does not change keep their pools and counters. A request references only its own
//! endpoint, so that a long-lived stream does not keep old deployments in memory.

pub(super) mod backends;
pub(super) mod balance;
pub(super) mod body;
pub(super) mod breaker;
mod coalescing_writer;
pub(super) mod connection;
pub(super) mod endpoint;
pub(super) mod fastcgi;
pub(super) mod forbidden;
pub(super) mod health;
pub(super) mod http1;
pub(super) mod http2;
pub(super) mod local_endpoint;
pub(super) mod names;
mod origins;
pub(super) mod outgoing;
pub(super) mod outlier;
pub(super) mod plan;
pub(super) mod pool;
mod response_error;
pub(super) mod retry;
#[cfg(test)]
mod reuse_tests;
mod selector;
pub(super) mod sticky;
pub(super) mod target;
pub(super) mod transport;

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_config::document::Balance;
use gogate_http::worker::{
    Worker,
    error::ProxyError,
    metrics::{ServiceMetrics, WorkerMetrics},
};
use http::StatusCode;

pub(crate) use self::selector::{EndpointQuery, HoldQueue, Prospect};
use crate::upstream::{
    endpoint::instant_to_ms,
    local_endpoint::LocalEndpoint,
    plan::Upstream,
    pool::Pool,
    retry::{Budget, RetryReason},
    selector::EndpointSelector,
};

/// Minimum time between two log lines about the cause of failed requests to one endpoint.
const CAUSE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// One worker's state for a service.
#[derive(Debug)]
pub(crate) struct LocalUpstream {
    pub(crate) plan: Arc<Upstream>,
    /// The load-balancing state, which survives reloads.
    selector: Rc<RefCell<EndpointSelector>>,
    pub(crate) budget: Rc<Budget>,
    pub(crate) metrics: Rc<ServiceMetrics>,
}

/// The endpoint chosen for a request, which counts as in flight until this value is dropped.
///
/// Report the outcome with [`SelectedEndpoint::record_success`] or [`SelectedEndpoint::record_failed_attempt`]. Dropping the
/// value without either, as when the client disconnects, does not affect the endpoint's health.
#[derive(Debug)]
pub(crate) struct SelectedEndpoint {
    /// The service's load-balancing state, which receives the request's outcome. The reference is weak, so
    /// that a removed service can be freed.
    selector: Weak<RefCell<EndpointSelector>>,
    endpoint: Rc<LocalEndpoint>,
    since: Instant,
    /// Whether this is the one trial request that a half-open circuit breaker admits.
    probe: Cell<bool>,
    /// Whether the request is still waiting for its response head.
    waits: Cell<bool>,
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
                Rc::new(RefCell::new(EndpointSelector::new(&plan, worker.number, zone.cloned())))
            }
        };
        selector.borrow_mut().apply_service_config(&plan, &worker.metrics, since);
        let (budget, metrics) = match previous {
            Some(previous) => (Rc::clone(&previous.budget), Rc::clone(&previous.metrics)),
            None => (Rc::default(), worker.metrics.take_retained_service_metrics(&plan.name)),
        };
        Self { plan, selector, budget, metrics }
    }

    /// Returns the endpoints in configuration order. The list is empty until this worker uses the service.
    pub(crate) fn endpoints(&self) -> Rc<[Rc<LocalEndpoint>]> {
        Rc::clone(&self.selector.borrow().endpoints)
    }

    /// Returns the number of requests and streams that are open to `address`, even if the endpoint was removed.
    pub(crate) fn in_flight_to(&self, address: &str) -> u64 {
        let selector = self.selector.borrow();
        let current = selector.plan.index_of_address(address).and_then(|index| selector.endpoints.get(index));
        let removed = selector
            .draining
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|endpoint| *endpoint.address == *address);
        removed.chain(current.cloned()).map(|endpoint| u64::from(endpoint.load.in_flight.get())).sum()
    }

    /// Retires a service that was removed from the routing table at `since`.
    pub(crate) fn retire_service(&self, metrics: &WorkerMetrics, since: Instant) {
        self.selector.borrow_mut().retire_all_endpoints(metrics, since);
        metrics.retain_removed_service(&self.plan.name, &self.metrics, since);
    }

    /// Selects `endpoint` regardless of its health, because the client must reuse a connection that it
    /// authenticated there, for example with NTLM.
    pub(crate) fn select(&self, endpoint: Rc<LocalEndpoint>, now: Instant) -> SelectedEndpoint {
        self.selector.borrow_mut().request_started(&endpoint, now);
        let (probe, waits) = (Cell::new(false), Cell::new(true));
        SelectedEndpoint { selector: Rc::downgrade(&self.selector), endpoint, since: now, probe, waits }
    }

    /// Selects the first available endpoint that an extension has picked. Returns `None` if none of them is left.
    #[cold]
    pub(crate) fn choose_among(
        &self,
        addresses: &[Box<str>],
        query: &EndpointQuery<'_>,
    ) -> Option<SelectedEndpoint> {
        let endpoint = self.selector.borrow_mut().choose_among(addresses, query)?;
        if endpoint.is_in_other_zone.get() {
            self.metrics.count_cross_zone_request();
        }
        Some(self.select(endpoint, query.now))
    }

    /// Returns the queue of the requests that wait for an endpoint of this service.
    pub(crate) fn hold_queue(&self) -> Rc<HoldQueue> {
        Rc::clone(self.selector.borrow_mut().hold_queue.get_or_insert_default())
    }

    /// Returns whether an attempt to reach an endpoint could succeed.
    pub(crate) fn prospect(&self, now: Instant) -> Prospect {
        self.selector.borrow_mut().prospect(now)
    }

    /// Selects an available endpoint for a request.
    pub(crate) fn choose(&self, query: &EndpointQuery<'_>) -> Result<SelectedEndpoint, ProxyError> {
        let (endpoint, probe) = self.selector.borrow_mut().choose(query)?;
        if endpoint.is_in_other_zone.get() {
            self.metrics.count_cross_zone_request();
        }
        Ok(SelectedEndpoint {
            selector: Rc::downgrade(&self.selector),
            endpoint,
            since: query.now,
            probe: Cell::new(probe),
            waits: Cell::new(true),
        })
    }
}

impl SelectedEndpoint {
    pub(crate) fn pool(&self) -> &Rc<Pool> {
        self.endpoint.pool().expect("the pool is created when the endpoint is selected")
    }

    pub(crate) fn endpoint(&self) -> &Rc<LocalEndpoint> {
        &self.endpoint
    }

    /// Returns when the endpoint was selected.
    pub(crate) fn selected_at(&self) -> Instant {
        self.since
    }

    /// Records in the endpoint's metrics an attempt whose response is not sent to the client, for example
    /// because it is retried.
    pub(crate) fn count(&self, status: StatusCode) {
        self.endpoint.metrics().count(status.as_u16(), self.since.elapsed());
    }

    /// Records a failure before the response head, counted under the status that the client would receive.
    pub(crate) fn failed_before_response(&self, error: &ProxyError) {
        let detail = error.operator_detail();
        match RetryReason::from_error(error) {
            Some(RetryReason::Connect) => self.record_connect_failure(detail),
            _ => self.record_failed_attempt(detail),
        }
        self.count(error.report_info().status);
    }

    /// Logs why the request for `path` has failed, if the error has a cause that its response does not reveal.
    #[cold]
    pub(crate) fn log_cause(&self, error: &ProxyError, path: &str) {
        if let Some(cause) = error.cause()
            && let Some(selector) = self.selector.upgrade()
            && self.endpoint.state.cause_warnings.admit(CAUSE_WARNING_INTERVAL)
        {
            let (service, endpoint) = (&selector.borrow().plan.name, &*self.endpoint.address);
            tracing::warn!(%service, endpoint, path, cause, "a request to an endpoint failed");
        }
    }

    /// Records a connect failure of a service with `timeouts.hold`. It does not count towards ejections and circuit breakers,
    /// because these would outlast a restart.
    pub(crate) fn record_outage(&self, error: &ProxyError) {
        self.endpoint.state.record_last_error(error.operator_detail());
        self.endpoint.state.record_connect_failure(instant_to_ms(Instant::now()));
    }

    /// Records a connect failure.
    pub(crate) fn record_connect_failure(&self, error: &str) {
        self.endpoint.state.record_connect_failure(instant_to_ms(Instant::now()));
        self.record_failed_attempt(error);
    }

    fn stop_waiting_for_response(&self, has_response: bool) {
        if self.waits.take() {
            self.endpoint.load.finish_waiting_for_response(has_response);
        }
    }

    /// Returns the id that identifies the endpoint within its service.
    pub(crate) fn id(&self) -> u64 {
        self.endpoint.id
    }

    /// Records that the endpoint accepted the connection (TCP) or sent a response head (HTTP). `last_tick_time` is
    /// the worker's cached time.
    pub(crate) fn record_success(&self, last_tick_time: Instant) {
        self.stop_waiting_for_response(true);
        let Some(selector) = self.selector.upgrade() else { return };
        let mut selector = selector.borrow_mut();
        selector.record_answered_request(self.since);
        let service = &*selector.plan.service;
        if let Some(breaker) = &service.circuit_breaker {
            self.endpoint.breaker_success_counter().record_success(instant_to_ms(last_tick_time), breaker);
        }
        self.endpoint.state.record_success(service, self.probe.take());
        if service.balance == Balance::PeakEwma {
            let now = Instant::now();
            self.endpoint.load.record_latency(now.saturating_duration_since(self.since), now);
        }
    }

    /// Records a connect error, reset, timeout, malformed response, or a 502, 503 or 504.
    pub(crate) fn record_failed_attempt(&self, error: &str) {
        let had_response = !self.waits.get();
        self.stop_waiting_for_response(false);
        let Some(selector) = self.selector.upgrade() else { return };
        let plan = &selector.borrow().plan;
        let (service, state) = (&*plan.service, &self.endpoint.state);
        if had_response && service.circuit_breaker.is_some() {
            self.endpoint.breaker_success_counter().retract_success();
        }
        state.record_last_error(error);
        let now = Instant::now();
        if state.record_failure(service, self.probe.take(), instant_to_ms(now))
            && let Some(outlier) = &service.outlier
        {
            let all = plan.endpoints.iter().map(|endpoint| &endpoint.state);
            if let Some(time) = state.eject(outlier, all, instant_to_ms(now)) {
                let endpoint = &*self.endpoint.address;
                tracing::warn!(service = %plan.name, endpoint, ejected_for = ?time, "an endpoint is ejected after consecutive errors: it is temporarily removed from load balancing");
            }
        }
        if service.balance == Balance::PeakEwma {
            // Record a latency of at least the connect timeout, so that the balancer does not favour an
            // endpoint that fails quickly.
            let latency = now.saturating_duration_since(self.since);
            self.endpoint.load.record_latency(latency.max(service.timeouts.connect), now);
        }
    }
}

impl Drop for SelectedEndpoint {
    fn drop(&mut self) {
        if self.probe.get() {
            self.endpoint.state.breaker.release_probe_slot();
        }
        self.stop_waiting_for_response(false);
        self.endpoint.load.remove_request();
        if let Some(selector) = self.selector.upgrade() {
            selector.borrow_mut().request_ended(&self.endpoint);
        }
    }
}
