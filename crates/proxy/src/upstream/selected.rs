//! The endpoint of one attempt, which receives the attempt's outcome.

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use gogate_http::worker::error::ProxyError;
use http::StatusCode;

use crate::upstream::{
    clock::instant_to_ms,
    local_endpoint::{LocalEndpoint, Standing},
    outage::FAILURES_WITHOUT_RESPONSE_MAX,
    outcome::{HealthEffect, Outcome, Status},
    pool::Pool,
    selector::{AdmittedRequest, EndpointSelector},
};

/// A connect failure that takes less time than this is harmless, because the request fails over without a noticeable delay.
const HARMLESS_FAILURE_TIME: Duration = Duration::from_millis(250);

/// A request whose client gives up sooner than this is no sign that the endpoint hangs.
const ABANDONED_WAIT_MIN: Duration = Duration::from_millis(100);

/// The endpoint chosen for a request, which counts as in flight until this value is dropped.
///
/// Each attempt is [settled](Self::settle) once. If the value is dropped before that, an attempt with a response counts by the status
/// of that response, and any other attempt counts as abandoned.
#[derive(Debug)]
pub(crate) struct SelectedEndpoint {
    /// The service's load-balancing state, which receives the request's outcome. The reference is weak, so
    /// that a removed service can be freed.
    selector: Weak<RefCell<EndpointSelector>>,
    endpoint: Rc<LocalEndpoint>,
    since: Instant,
    /// The same time in the form that workers share.
    since_ms: u64,
    /// Whether this is the one trial request that a half-open circuit breaker admits.
    is_probe: Cell<bool>,
    /// The endpoint's standing when it was selected.
    standing: Standing,
    /// The outcome that the response head announces, or `None` before the response.
    announced: Cell<Option<Outcome>>,
    is_settled: Cell<bool>,
    /// Whether an earlier attempt of the same request has failed at this endpoint.
    is_repetition: Cell<bool>,
    /// When the endpoint last received a part of the request. It is `None` unless the balancer measures latency.
    latency_start: Cell<Option<Instant>>,
    /// Whether the request counts as in flight through this value, which ends with [`Self::take_over`].
    is_in_flight: Cell<bool>,
}

impl SelectedEndpoint {
    #[inline]
    pub(super) fn new(
        selector: &Rc<RefCell<EndpointSelector>>,
        AdmittedRequest { endpoint, is_probe }: AdmittedRequest,
        (since, since_ms): (Instant, u64),
        measures_latency: bool,
    ) -> Self {
        Self {
            selector: Rc::downgrade(selector),
            standing: endpoint.standing.get(),
            endpoint,
            since,
            since_ms,
            is_probe: Cell::new(is_probe),
            announced: Cell::new(None),
            is_settled: Cell::new(false),
            is_repetition: Cell::new(false),
            latency_start: Cell::new(measures_latency.then(Instant::now)),
            is_in_flight: Cell::new(true),
        }
    }

    pub(crate) fn pool(&self) -> &Rc<Pool> {
        self.endpoint.pool().expect("the pool is created when the endpoint is selected")
    }

    pub(crate) fn endpoint(&self) -> &Rc<LocalEndpoint> {
        &self.endpoint
    }

    /// Returns the id that identifies the endpoint within its service.
    pub(crate) fn id(&self) -> u64 {
        self.endpoint.id
    }

    /// Returns when the endpoint was selected.
    pub(crate) fn selected_at(&self) -> Instant {
        self.since
    }

    /// Returns whether the endpoint had an outage when it was selected, so that the attempt is a trial or a last resort.
    pub(crate) fn was_down(&self) -> bool {
        self.standing.outage().is_some()
    }

    /// Keeps a failure of this attempt from counting for the circuit breaker, which has counted the request already. Otherwise the
    /// retries of a few requests for one broken URL would open the breaker for all clients.
    pub(crate) fn mark_as_repetition(&self) {
        self.is_repetition.set(true);
    }

    /// Returns a value that counts the request as in flight instead of this one, and receives the rest of its outcome.
    pub(crate) fn take_over(&self) -> Self {
        Self {
            selector: Weak::clone(&self.selector),
            endpoint: Rc::clone(&self.endpoint),
            is_probe: Cell::new(false),
            announced: self.announced.clone(),
            is_settled: Cell::new(self.is_settled.replace(true)),
            is_repetition: self.is_repetition.clone(),
            latency_start: self.latency_start.clone(),
            is_in_flight: Cell::new(self.is_in_flight.take()),
            ..*self
        }
    }

    /// Like [`Self::take_over`], but the new value also decides the trial of a half-open circuit breaker.
    pub(crate) fn take_over_with_trial(&self) -> Self {
        let successor = self.take_over();
        successor.is_probe.set(self.is_probe.take());
        successor
    }

    /// Stops counting the attempt as in flight, although its outcome is not known yet.
    pub(crate) fn release_capacity(&self) {
        let released = self.take_over();
        self.is_settled.set(released.is_settled.replace(true));
    }

    /// Returns whether the attempt is the undecided trial of a half-open circuit breaker.
    pub(crate) fn is_breaker_trial(&self) -> bool {
        self.is_probe.get()
    }

    /// Lets a half-open circuit breaker admit another request if this attempt is its trial. Either request can then decide the trial.
    pub(crate) fn allow_another_breaker_trial(&self) {
        if self.is_probe.get() {
            self.endpoint.state.breaker.release_probe_slot();
        }
    }

    /// Returns whether the endpoint has responded to any client after `since`.
    pub(crate) fn has_responded_since(&self, since: Instant) -> bool {
        self.endpoint.state.stall.has_responded_since(instant_to_ms(since))
    }

    /// Returns whether the endpoint has responded after `since`, and no datagram has been recorded as unanswered after that time.
    pub(crate) fn has_been_reliable_since(&self, since: Instant) -> bool {
        self.has_responded_since(since)
            && !self.endpoint.state.stall.has_missed_datagram_since(instant_to_ms(since))
    }

    /// Returns whether an outage of the endpoint has ended after `since`.
    pub(crate) fn has_recovered_since(&self, since: Instant) -> bool {
        self.endpoint.state.stall.has_recovered_since(instant_to_ms(since))
    }

    /// Records a response of a UDP session that the endpoint has already accepted.
    pub(crate) fn record_further_response(&self, last_tick_time: Instant) {
        self.endpoint.state.record_response(false, instant_to_ms(last_tick_time));
    }

    /// Records that the responses to `count` datagrams are overdue. Each datagram counts towards an outage like a request, unless
    /// the endpoint has responded to any client after `since`.
    #[cold]
    pub(crate) fn record_unanswered_datagrams(&self, count: u64, since: Instant) {
        let error = ProxyError::UpstreamTimeout.report_info().detail;
        let (since_ms, now_ms) = (instant_to_ms(since), instant_to_ms(Instant::now()));
        self.record_missed_datagram();
        for _ in 0..count.min(u64::from(FAILURES_WITHOUT_RESPONSE_MAX)) {
            self.endpoint.state.record_failure_without_response(error, since_ms, now_ms);
        }
    }

    /// Records that the endpoint has refused a trial datagram. The pause between trials grows, because machines limit the rate of
    /// their ICMP errors.
    pub(crate) fn record_refused_trial(&self) {
        let error = ProxyError::ConnectFailed.report_info().detail;
        self.endpoint.state.record_connect_failure(error, false, instant_to_ms(Instant::now()));
    }

    /// Records that more of the request body has been sent, so that a slow client does not count as a slow endpoint.
    pub(crate) fn record_upload_progress(&self) {
        self.latency_start.update(|start| start.map(|_| Instant::now()));
    }

    /// Records in the endpoint's metrics an attempt whose response is not sent to the client, for example
    /// because it is retried.
    pub(crate) fn count(&self, status: StatusCode) {
        self.endpoint.metrics().count(status.as_u16(), self.since.elapsed());
    }

    /// Logs why the request for `path` has failed, if the error has a cause that its response does not reveal.
    #[cold]
    pub(crate) fn log_cause(&self, error: &ProxyError, path: &str) {
        error.cause().inspect(|cause| self.log_failure(cause, Some(path)));
    }

    #[cold]
    pub(crate) fn log_failure(&self, cause: &str, path: Option<&str>) {
        if let Some(selector) = self.selector.upgrade()
            && self.endpoint.state.may_log_cause()
        {
            let (service, endpoint) = (&selector.borrow().plan.name, &*self.endpoint.address);
            tracing::warn!(%service, endpoint, path, cause, "a request to an endpoint failed");
        }
    }

    pub(crate) fn record_missed_datagram(&self) {
        self.endpoint.state.stall.record_missed_datagram(instant_to_ms(Instant::now()));
    }

    /// Records a TCP connection, unless that would hide that the same server has stopped responding to datagrams.
    pub(crate) fn record_tcp_connection(&self, last_tick_time: Instant) {
        if !self.endpoint.state.stall.misses_datagrams(instant_to_ms(last_tick_time)) {
            self.record_accepted_stream(last_tick_time);
        }
    }

    /// Records that the endpoint has accepted a TCP stream or a UDP session. `last_tick_time` is the worker's cached time.
    pub(crate) fn record_accepted_stream(&self, last_tick_time: Instant) {
        self.record_response_head(Status::Http(StatusCode::OK), last_tick_time);
        // The attempt stays open, because an endpoint can still refuse the later datagrams of a session. Any other end is neutral.
        self.count_success(true);
        self.announced.set(Some(Outcome::Abandoned));
    }

    /// Records that the endpoint is alive, and how long it took to respond. The circuit breaker also counts the response at once,
    /// because a long stream must not keep a half-open breaker from admitting other requests.
    #[inline]
    pub(crate) fn record_response_head(&self, status: Status, last_tick_time: Instant) {
        let (state, tick_ms, outcome) =
            (&self.endpoint.state, instant_to_ms(last_tick_time), Outcome::of_status(status));
        if let Some(error) = status.unavailability() {
            return self.settle_unavailable(outcome, error);
        }
        if let Outcome::ServerError(Status::Http(status)) = outcome
            && self.settle_listed_failure(status)
        {
            return;
        }
        self.announced.set(Some(outcome));
        let Some(selector) = self.selector.upgrade() else { return };
        let plan = &selector.borrow().plan;
        if matches!(outcome, Outcome::Completed(_)) {
            plan.traffic.responses.record_success(&state.stall, self.since_ms, tick_ms);
        }
        state.record_response(self.was_down(), tick_ms);
        if let Some(breaker) = &plan.service.circuit_breaker {
            self.endpoint.breaker_success_counter().record_success(tick_ms, breaker);
        }
        if self.is_probe.take() {
            state.record_successful_trial(&plan.service);
        }
        if let Some(start) = self.latency_start.get() {
            let now = Instant::now();
            if matches!(outcome, Outcome::ServerError(_)) {
                state.load.record_error_status(instant_to_ms(now));
            } else {
                state.load.record_response_time(now.saturating_duration_since(start), instant_to_ms(now));
            }
        }
    }

    /// Ends an attempt whose response reports that the endpoint cannot serve requests.
    #[cold]
    pub(crate) fn settle_unavailable(&self, outcome: Outcome, error: &str) {
        self.record_late_response();
        self.settle(outcome, error);
    }

    /// Ends the attempt with a failure if the service's `failure_statuses` contain `status`. Returns whether they do.
    #[cold]
    fn settle_listed_failure(&self, status: StatusCode) -> bool {
        let is_listed = self.selector.upgrade().is_some_and(|selector| {
            selector
                .borrow()
                .plan
                .service
                .failure_statuses
                .iter()
                .any(|range| range.contains(&status.as_u16()))
        });
        if is_listed && !self.is_settled.replace(true) {
            self.record_late_response();
            self.count_failure(
                Outcome::of_http_status(status),
                "it responded with one of `failure_statuses`",
            );
        }
        is_listed
    }

    /// Records the response to a request that has been cancelled. The response shows only that the endpoint works.
    pub(crate) fn record_late_response(&self) {
        self.endpoint.state.record_response(self.was_down(), instant_to_ms(Instant::now()));
    }

    /// Ends the attempt, unless it has ended before. `error` is the endpoint's last error if the outcome counts against the endpoint.
    #[inline]
    pub(crate) fn settle(&self, outcome: Outcome, error: &str) {
        if self.is_settled.replace(true) {
            return;
        }
        match outcome.consequences().health {
            HealthEffect::Neutral => {}
            HealthEffect::Failure => self.count_failure(outcome, error),
            HealthEffect::Success => self.count_success(matches!(outcome, Outcome::Completed(_))),
        }
    }

    #[inline]
    fn count_success(&self, is_completed: bool) {
        self.endpoint.state.record_success();
        if is_completed && self.standing != Standing::Up {
            // A last resort that works returns, so that an endpoint that still fails can be ejected instead.
            self.endpoint.state.end_ejection(instant_to_ms(Instant::now()));
        }
    }

    /// Ends the attempt with a failure that may concern only some of the service's requests. Such a failure can eject the endpoint,
    /// because the others then serve in its place. It does not count for the circuit breaker, which could refuse all requests.
    #[cold]
    pub(crate) fn settle_partial_failure(&self, error: &str) {
        if !self.is_settled.replace(true) {
            self.count_outlier_failure(error, instant_to_ms(Instant::now()));
        }
    }

    /// Ends the attempt with the outcome of an error.
    #[cold]
    pub(crate) fn settle_error(&self, error: &ProxyError) {
        self.settle(Outcome::of_error(error), error.operator_detail());
    }

    /// Ends the attempt with the status in the trailers of its response.
    pub(crate) fn settle_status(&self, status: Status) {
        self.settle(Outcome::of_status(status), status.unavailability().unwrap_or_default());
    }

    /// Ends an attempt whose response has not failed. A tunnel does that when it opens, because either side may end it in any way.
    #[inline]
    pub(crate) fn settle_as_announced(&self) {
        self.settle(self.announced.get().unwrap_or(Outcome::Abandoned), "");
    }

    /// Records that the request has timed out without a response. `request_timeout` is the service's `timeouts.request`.
    #[cold]
    pub(crate) fn record_timeout(&self, request_timeout: Duration) {
        let (state, now_ms) = (&self.endpoint.state, instant_to_ms(Instant::now()));
        if self.since.elapsed() >= request_timeout / 2 {
            state.record_failure_without_response(
                ProxyError::UpstreamTimeout.operator_detail(),
                self.since_ms,
                now_ms,
            );
        } else {
            state.record_unanswered_request(self.was_down(), self.since_ms, now_ms);
        }
    }

    /// Records that the client has given up without a response. This counts only if the service prefers some endpoints, because the
    /// others may be idle then, and a hang cannot be detected by comparing the endpoints.
    #[cold]
    pub(crate) fn record_abandoned_wait(&self) {
        let Some(selector) = self.selector.upgrade() else { return };
        let plan = &selector.borrow().plan;
        if plan.prefers_some_endpoints() && self.since.elapsed() >= ABANDONED_WAIT_MIN {
            self.endpoint.state.record_abandoned_request(
                plan.service.sticky.is_none(),
                self.since_ms,
                instant_to_ms(Instant::now()),
            );
        }
    }

    /// Records that the client has given up while the connection was being established.
    #[cold]
    pub(crate) fn record_abandoned_connect(&self) {
        if self.since.elapsed() >= ABANDONED_WAIT_MIN {
            let error = ProxyError::ConnectTimeout.operator_detail();
            self.endpoint.state.record_abandoned_connect(error, self.since_ms, instant_to_ms(Instant::now()));
        }
    }

    /// Records a connect failure without counting it towards ejections and circuit breakers. A service with `timeouts.hold` uses
    /// this, because those would outlast a restart.
    pub(crate) fn record_outage(&self, error: &str) {
        let now = Instant::now();
        let is_harmless = now.saturating_duration_since(self.since) < HARMLESS_FAILURE_TIME;
        self.endpoint.state.record_connect_failure(error, is_harmless, instant_to_ms(now));
    }

    /// Counts a failure for outages, outlier detection, the circuit breaker and `peak_ewma`.
    #[cold]
    fn count_failure(&self, outcome: Outcome, error: &str) {
        let has_responded = self.announced.get().is_some();
        match outcome {
            Outcome::Unreachable => {
                self.record_outage(error);
                // The outage keeps requests away. A high latency would also withhold its trials, and outlast the recovery.
                self.latency_start.take();
            }
            Outcome::FailedBeforeOutput if !has_responded => {
                self.endpoint.state.record_failure_without_response(
                    error,
                    self.since_ms,
                    instant_to_ms(Instant::now()),
                );
            }
            _ => {}
        }
        let Some(selector) = self.selector.upgrade() else { return };
        let plan = &selector.borrow().plan;
        let (service, state) = (&*plan.service, &self.endpoint.state);
        if has_responded && service.circuit_breaker.is_some() {
            self.endpoint.breaker_success_counter().retract_success();
        }
        let now = Instant::now();
        if self.is_probe.get() || !self.is_repetition.get() {
            state.record_breaker_failure(service, self.is_probe.take(), instant_to_ms(now));
        }
        self.count_outlier_failure(error, instant_to_ms(now));
        if let Some(start) = self.latency_start.get() {
            if matches!(outcome, Outcome::Declined(_) | Outcome::ServerError(_)) {
                state.load.record_error_status(instant_to_ms(now));
            } else {
                // The latency is at least the connect timeout, so that the balancer does not favour an endpoint that fails quickly.
                let latency = now.saturating_duration_since(start).max(service.timeouts.connect);
                state.load.record_latency(latency, instant_to_ms(now));
            }
        }
    }

    #[cold]
    fn count_outlier_failure(&self, error: &str, now_ms: u64) {
        let Some(selector) = self.selector.upgrade() else { return };
        let (plan, state) = (&selector.borrow().plan, &self.endpoint.state);
        state.record_last_error(error);
        if let Some(outlier) = &plan.service.outlier
            && state.record_outlier_failure(outlier)
        {
            state.eject(outlier, plan.endpoints.iter().map(|endpoint| &endpoint.state), now_ms);
        }
    }
}

impl Drop for SelectedEndpoint {
    fn drop(&mut self) {
        self.settle_as_announced();
        if self.is_probe.get() {
            self.endpoint.state.breaker.release_probe_slot();
        }
        if !self.is_in_flight.get() {
            return;
        }
        self.endpoint.finish_request();
        if self.endpoint.is_counted()
            && let Some(selector) = self.selector.upgrade()
        {
            let mut selector = selector.borrow_mut();
            if selector.plan.service.pool.max_requests.is_some() && self.endpoint.state.load.is_shared() {
                // All queues that wait for the endpoint get a chance. Otherwise, a busy subset would keep the capacity for itself.
                selector.plan.traffic.family.get().inspect(|family| family.capacity_freed.notify_waiters());
            } else if selector.has_queue() {
                selector.dispatch();
            }
        }
    }
}
