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
pub(super) mod retry;
#[cfg(test)]
mod reuse_tests;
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

use crate::upstream::{
    balance::{Balancer, FastRng},
    breaker::BreakerDecision,
    endpoint::{Availability, instant_from_ms, instant_to_ms},
    local_endpoint::{CandidateEndpoint, LocalEndpoint, SlowStart},
    plan::{PlannedEndpoint, Upstream},
    pool::Pool,
    retry::{Budget, RetryReason},
};

/// Maximum number of unresponsive endpoints that a request skips, which bounds the search when all are slow.
const UNRESPONSIVE_ENDPOINT_SKIPS_MAX: u32 = 3;

/// One worker's state for a service.
#[derive(Debug)]
pub(crate) struct LocalUpstream {
    pub(crate) plan: Arc<Upstream>,
    /// The load-balancing state, which survives reloads.
    selector: Rc<RefCell<EndpointSelector>>,
    pub(crate) budget: Rc<Budget>,
    pub(crate) metrics: Rc<ServiceMetrics>,
}

/// The properties of a request that affect endpoint selection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointQuery<'a> {
    /// The hash of the request's key, for `consistent_hash`.
    pub(crate) hash: Option<u64>,
    /// The sticky session cookie's value for this service, which identifies the client's previous endpoint.
    pub(crate) pinned: Option<u64>,
    /// The ids of endpoints that this request has already tried.
    pub(crate) tried: &'a [u64],
    pub(crate) now: Instant,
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

/// Tracks a service's available endpoints and selects among them.
#[derive(Debug)]
struct EndpointSelector {
    plan: Arc<Upstream>,
    /// This worker's state for each endpoint, in the order of `plan.endpoints`. It is empty until the service
    /// is first used.
    endpoints: Rc<[Rc<LocalEndpoint>]>,
    /// The removed endpoints that still had requests in flight.
    draining: Vec<Weak<LocalEndpoint>>,
    candidates: Vec<CandidateEndpoint>,
    balancer: Balancer,
    rng: FastRng,
    /// The worker's number, so that workers begin at different endpoints.
    start: usize,
    /// The indexes of the backup endpoints in the next priority level, used when no preferred endpoint can
    /// take a request.
    spares: Vec<usize>,
    /// The value of `ServiceState::version` when the list of available endpoints was last computed.
    version: u64,
    /// When the list of available endpoints must be recomputed, because an ejection, back-off or open circuit
    /// breaker expires.
    until: Option<Instant>,
    /// Whether any endpoint's circuit breaker is open or half-open.
    has_tripped_breaker: bool,
    ramping: bool,
    /// Whether `endpoints` is initialized. This is lazy, because most services of a large registry get no
    /// requests on most workers.
    is_used: bool,
    /// Whether the service was removed or its transport has changed.
    is_removed: bool,
    /// The start time of the newest request that received a response.
    served: Instant,
}

impl LocalUpstream {
    /// Creates a worker's state for a service whose configuration `plan` became active at `since`. Unchanged
    /// connection pools and counters are taken from `previous`.
    pub(crate) fn new(
        plan: Arc<Upstream>,
        previous: Option<&LocalUpstream>,
        worker: &Worker,
        since: Instant,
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
                Rc::new(RefCell::new(EndpointSelector::new(&plan, worker.number)))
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

    /// Selects an available endpoint for a request.
    pub(crate) fn choose(&self, query: &EndpointQuery<'_>) -> Result<SelectedEndpoint, ProxyError> {
        let (endpoint, probe) = self.selector.borrow_mut().choose(query)?;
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
        let detail = error.report_info().detail;
        match RetryReason::from_error(error) {
            Some(RetryReason::Connect) => self.record_connect_failure(detail),
            _ => self.record_failed_attempt(detail),
        }
        self.count(error.report_info().status);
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

impl EndpointSelector {
    fn new(plan: &Arc<Upstream>, start: usize) -> Self {
        Self {
            plan: Arc::clone(plan),
            endpoints: Rc::default(),
            draining: Vec::new(),
            candidates: Vec::new(),
            spares: Vec::new(),
            balancer: Balancer::new(&plan.service.balance, &[], 0),
            rng: FastRng::new(rand::random()),
            start,
            version: 0,
            until: None,
            has_tripped_breaker: false,
            ramping: false,
            is_used: false,
            is_removed: false,
            served: Instant::now(),
        }
    }

    /// Switches to a new service configuration, which became active at `since`.
    fn apply_service_config(&mut self, plan: &Arc<Upstream>, metrics: &WorkerMetrics, since: Instant) {
        let before = std::mem::replace(&mut self.plan, Arc::clone(plan));
        if !self.is_used {
            // Create the per-endpoint state now instead of on first use, in two cases. Slow start needs to
            // know which endpoints existed from the start, and a re-added endpoint needs to resume its old
            // metrics.
            if plan.service.slow_start.is_some() || metrics.has_retained_endpoints_of(&plan.name) {
                self.init_local_endpoints(Some(metrics));
            }
            return;
        }
        let mut reused = vec![None; plan.endpoints.len()];
        for (endpoint, was) in self.endpoints.iter().zip(&before.endpoints) {
            endpoint.load.set_candidate_index(None);
            let is_same = |index: &usize| {
                let PlannedEndpoint { target, state, .. } = &plan.endpoints[*index];
                *target == was.target && Arc::ptr_eq(state, &endpoint.state)
            };
            match plan.index_of_address(&endpoint.address).filter(is_same) {
                Some(index) => reused[index] = Some(Rc::clone(endpoint)),
                None => {
                    endpoint.retire(&plan.name, metrics, since);
                    self.draining.push(Rc::downgrade(endpoint));
                }
            }
        }
        self.draining
            .retain(|endpoint| endpoint.upgrade().is_some_and(|endpoint| endpoint.load.in_flight.get() > 0));
        let all = reused.into_iter().zip(&plan.endpoints);
        self.endpoints = all
            .map(|(reused, planned)| {
                reused.unwrap_or_else(|| self.new_local_endpoint(planned, Some(metrics)))
            })
            .collect();
        self.refresh_available_endpoints(Instant::now());
    }

    #[cold]
    fn init_local_endpoints(&mut self, metrics: Option<&WorkerMetrics>) {
        self.endpoints =
            self.plan.endpoints.iter().map(|planned| self.new_local_endpoint(planned, metrics)).collect();
        for endpoint in &*self.endpoints {
            // Mark the initial endpoints as already up, so that they skip slow start.
            endpoint.was_up.set(true);
            // If a reload has removed the service, keep no idle connections. Requests that predate the reload
            // can still get here.
            if self.is_removed {
                endpoint.close();
            }
        }
        self.is_used = true;
        self.refresh_available_endpoints(Instant::now());
    }

    fn new_local_endpoint(
        &self,
        planned: &PlannedEndpoint,
        metrics: Option<&WorkerMetrics>,
    ) -> Rc<LocalEndpoint> {
        let counted = metrics.and_then(|metrics| {
            metrics.take_retained_endpoint_metrics(&self.plan.name, &planned.target.address)
        });
        Rc::new(LocalEndpoint::new(&planned.target, Arc::clone(&planned.state), counted))
    }

    fn retire_all_endpoints(&mut self, metrics: &WorkerMetrics, since: Instant) {
        self.is_removed = true;
        self.endpoints.iter().for_each(|endpoint| endpoint.retire(&self.plan.name, metrics, since));
    }

    /// Recomputes which endpoints may receive requests.
    fn refresh_available_endpoints(&mut self, now: Instant) {
        let settings = &*self.plan.service;
        self.plan.limit_ejections(instant_to_ms(now));
        // Read the change counter before the endpoint states, so that a concurrent health change triggers
        // another refresh.
        self.version = self.plan.state.version();
        let before = std::mem::take(&mut self.candidates);
        self.spares.clear();
        let last = self.last_active_priority_level(now);
        let mut spare_priority = u16::MAX;
        (self.has_tripped_breaker, self.ramping) = (false, false);
        let mut until: Option<u64> = None;
        let mut wait = |time: u64| until = Some(until.map_or(time, |until| until.min(time)));
        for (index, (endpoint, planned)) in self.endpoints.iter().zip(&self.plan.endpoints).enumerate() {
            let availability = endpoint.state.availability(settings, instant_to_ms(now));
            match availability {
                Availability::Up | Availability::Unhealthy | Availability::Unproven => {}
                Availability::HalfOpen => self.has_tripped_breaker = true,
                Availability::Ejected(time) | Availability::Refusing(time) => wait(time),
                Availability::Open(time) => {
                    self.has_tripped_breaker = true;
                    wait(time);
                }
            }
            let is_up = availability == Availability::Up;
            if is_up && !endpoint.was_up.get() && settings.slow_start.is_some() {
                endpoint.ramp.set(Some(SlowStart { since: now, earned: 0.0 }));
            } else if !is_up || settings.slow_start.is_none() {
                endpoint.ramp.set(None);
            }
            endpoint.was_up.set(is_up);
            self.ramping |= endpoint.ramp.get().is_some();
            endpoint.needs_admission_check.set(!is_up || endpoint.ramp.get().is_some());
            if planned.priority > last {
                endpoint.load.set_candidate_index(None);
                if is_up && planned.priority <= spare_priority {
                    if planned.priority < spare_priority {
                        self.spares.clear();
                    }
                    spare_priority = planned.priority;
                    self.spares.push(index);
                }
            } else if is_up || availability == Availability::HalfOpen {
                endpoint.load.set_candidate_index(Some(self.candidates.len()));
                self.candidates
                    .push(CandidateEndpoint { endpoint: Rc::clone(endpoint), weight: planned.weight });
            } else {
                endpoint.load.set_candidate_index(None);
            }
        }
        if self.candidates.is_empty() {
            self.add_last_resort_candidates(now);
        }
        self.until = until.map(instant_from_ms);
        self.balancer.update_candidates(&self.plan.service.balance, &before, &self.candidates, self.start);
    }

    /// As a last resort, adds the endpoints that are in connect back-off or await their first health check.
    fn add_last_resort_candidates(&mut self, now: Instant) {
        for (endpoint, planned) in self.endpoints.iter().zip(&self.plan.endpoints) {
            let availability = endpoint.state.availability(&self.plan.service, instant_to_ms(now));
            if matches!(availability, Availability::Unproven | Availability::Refusing(_)) {
                endpoint.load.set_candidate_index(Some(self.candidates.len()));
                self.candidates
                    .push(CandidateEndpoint { endpoint: Rc::clone(endpoint), weight: planned.weight });
            }
        }
    }

    /// Returns the highest `priority` value whose endpoints get traffic. Backup levels are added until
    /// `min_healthy_percent` of the included endpoints are healthy.
    fn last_active_priority_level(&self, now: Instant) -> u16 {
        let settings = &*self.plan.service;
        if self.plan.priorities.len() < 2 {
            return u16::MAX;
        }
        let (mut all, mut up) = (0, 0);
        for priority in &self.plan.priorities {
            for planned in self.plan.endpoints.iter().filter(|planned| planned.priority == *priority) {
                all += 1;
                up += u64::from(planned.state.availability(settings, instant_to_ms(now)) == Availability::Up);
            }
            if up > 0 && up * 100 >= all * u64::from(settings.min_healthy_percent) {
                return *priority;
            }
        }
        u16::MAX
    }

    /// Selects an endpoint. The boolean is true if the request is the trial request of that endpoint's
    /// half-open circuit breaker.
    fn choose(&mut self, query: &EndpointQuery<'_>) -> Result<(Rc<LocalEndpoint>, bool), ProxyError> {
        if !self.is_used {
            self.init_local_endpoints(None);
        } else if self.plan.state.version() != self.version
            || self.until.is_some_and(|until| query.now >= until)
        {
            self.refresh_available_endpoints(query.now);
        }
        let mut probe = false;
        let mut selected =
            self.pick_endpoint(query, self.ramping, UNRESPONSIVE_ENDPOINT_SKIPS_MAX, &mut probe);
        if selected.is_none() {
            // Try again, ignoring slow start and unresponsiveness, rather than fail the request.
            selected = self.pick_endpoint(query, false, 0, &mut probe);
        }
        let endpoint = match selected.or_else(|| self.pick_fallback_endpoint(query.tried)) {
            Some(endpoint) => endpoint,
            None if self.endpoints.is_empty() => return Err(ProxyError::NoEndpoint),
            None if self.has_tripped_breaker => return Err(ProxyError::BreakerOpen),
            None => return Err(ProxyError::NoHealthyEndpoint),
        };
        self.request_started(&endpoint, query.now);
        Ok((endpoint, probe))
    }

    fn request_started(&mut self, endpoint: &LocalEndpoint, now: Instant) {
        let plan = &self.plan;
        endpoint.ensure_pool(|| {
            let index = plan
                .index_of_address(&endpoint.address)
                .expect("an endpoint is first selected from its plan");
            Pool::new(plan.endpoints[index].target.clone(), plan.transport.clone())
        });
        endpoint.load.add_request(now);
        if let Some(index) = endpoint.load.candidate_index() {
            self.balancer.request_started(index, &self.candidates);
        }
    }

    /// Returns a random backup endpoint that this request has not tried yet.
    fn pick_fallback_endpoint(&mut self, tried: &[u64]) -> Option<Rc<LocalEndpoint>> {
        let start = self.rng.random_below(self.spares.len());
        let (before, after) = self.spares.split_at(start);
        let mut spares = after.iter().chain(before).map(|index| &self.endpoints[*index]);
        spares.find(|endpoint| !tried.contains(&endpoint.id)).cloned()
    }

    /// Picks by sticky cookie, hash or balancer, skipping at most `skips_max` unresponsive endpoints.
    fn pick_endpoint(
        &mut self,
        query: &EndpointQuery<'_>,
        ramping: bool,
        skips_max: u32,
        probe: &mut bool,
    ) -> Option<Rc<LocalEndpoint>> {
        // The number of unresponsive endpoints that may still be skipped. It stays 0 for sticky sessions and
        // consistent hashing, because their endpoint may merely be serving long polls.
        let skips_left = Cell::new(0);
        let slow_start = self.plan.service.slow_start.filter(|_| ramping);
        let mut admit = |endpoint: &LocalEndpoint, slow_start: Option<Duration>| {
            if query.tried.contains(&endpoint.id) {
                return false;
            }
            if skips_left.get() > 0 && endpoint.load.is_unresponsive(self.served) {
                skips_left.set(skips_left.get() - 1);
                return false;
            }
            if !endpoint.needs_admission_check.get() {
                return true;
            }
            if slow_start.is_some_and(|slow_start| !endpoint.passes_slow_start(query.now, slow_start)) {
                return false;
            }
            if self.plan.service.circuit_breaker.is_none() {
                return true;
            }
            let entry = endpoint.state.breaker.try_admit_request(instant_to_ms(query.now));
            *probe = entry == BreakerDecision::Probe;
            entry != BreakerDecision::Refused
        };
        let usable = |index: usize| self.endpoints[index].load.candidate_index().is_some();
        if let Some(index) = query.pinned.and_then(|pin| self.plan.endpoint_index_for_sticky_value(pin))
            && usable(index)
            && admit(&self.endpoints[index], None)
        {
            return Some(Rc::clone(&self.endpoints[index]));
        }
        let endpoint = match (&self.plan.ring, query.hash) {
            (Some(ring), Some(hash)) => {
                let index =
                    ring.endpoint_for_key(hash, usable, |index| admit(&self.endpoints[index], None))?;
                &self.endpoints[index]
            }
            _ => {
                skips_left.set(skips_max);
                let admit = |candidate: &CandidateEndpoint| admit(&candidate.endpoint, slow_start);
                let is_retry = !query.tried.is_empty();
                let index =
                    self.balancer.pick(&self.candidates, &mut self.rng, query.now, is_retry, admit)?;
                &self.candidates[index].endpoint
            }
        };
        Some(Rc::clone(endpoint))
    }

    fn record_answered_request(&mut self, came: Instant) {
        self.served = self.served.max(came);
    }

    fn request_ended(&mut self, endpoint: &LocalEndpoint) {
        if let Some(index) = endpoint.load.candidate_index() {
            self.balancer.request_ended(index, &self.candidates);
        }
    }
}
