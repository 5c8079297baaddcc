//! The state of an endpoint on this node: its load, and its health with the reason for it.
//!
//! Health checks, outages, outlier detection and the circuit breaker each contribute evidence. Only
//! [`EndpointState::availability`] combines it, and the balancer, the admin API, metrics and the log all read that result.
//!
//! All workers and the health checker share an [`EndpointState`] through atomics. The state survives reloads
//! while the service has the address, and for a while afterwards.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use gogate_config::document::{Outlier as OutlierSettings, Service};
use gogate_http::worker::warnings::WarningLimiter;
use gogate_telemetry::clock::wall_clock_ms;
use parking_lot::Mutex;
use tokio::{sync::Notify, task::AbortHandle};

use crate::upstream::{
    abandoned_series::AbandonedSeries,
    breaker::{Breaker, BreakerState},
    clock::instant_to_ms,
    idle_time::ObservedIdleTime,
    load::{Load, SlowStart},
    outage::{CurrentOutage, Outage, OutageState},
    outlier::OutlierState,
    service_state::ServiceState,
    stall::StallDetector,
};

/// Minimum time between two log lines about the cause of failed requests to one endpoint.
const CAUSE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Requests that time out early show a hang only after this time without any response. Otherwise, a few slow
/// requests on a route with a short timeout would suffice.
const HANG_SILENCE_MIN_MS: u64 = 3_000;
/// Hash keys leave an endpoint whose clients keep giving up after this long without any response. Long polls are usually shorter.
const KEY_SILENCE_MIN_MS: u64 = 35_000;

const SILENCE_ERROR: &str = "it has not responded to any of its last requests";
const FULL_ERROR: &str = "it is at pool.max_requests, and does not respond to health checks";
const HANG_ERROR: &str = "it leaves requests unanswered while other endpoints respond";

/// The state of an endpoint, shared by all workers.
#[derive(Debug)]
pub(crate) struct EndpointState {
    pub(super) load: Load,
    pub(super) slow_start: SlowStart,
    pub(super) stall: StallDetector,
    abandoned: AbandonedSeries,
    pub(super) outage: OutageState,
    pub(super) outlier: OutlierState,
    pub(super) breaker: Breaker,
    pub(super) idle_time: ObservedIdleTime,
    /// Whether a restart has made the breaker half-open since its last successful trial. That happens only once, because a probe may
    /// succeed where requests cannot connect.
    has_restart_trial: AtomicBool,
    /// Whether the health check would have failed by now if the endpoint were not at `pool.max_requests`.
    has_unanswered_probes: AtomicBool,
    health: AtomicU8,
    /// Whether the endpoint must pass a health check before it receives requests.
    require_health_check: AtomicBool,
    /// The index in [`CONDITIONS`] of the condition that was reported last.
    reported: AtomicU8,
    /// The Unix time in milliseconds of that report, or 0 if there was none.
    reported_at_ms: AtomicU64,
    /// The latest error of a health check or request.
    last_error: ArcSwapOption<String>,
    /// The Unix time in milliseconds of `last_error`.
    last_error_ms: AtomicU64,
    cause_warnings: WarningLimiter,
    /// The service registry's sequence number for the latest registration of this address, or 0 if it was
    /// never registered.
    epoch: AtomicU64,
    /// Wakes the health checker when an unhealthy endpoint registers again.
    pub(crate) registered_again: Notify,
    /// The health check that UDP sessions run while the instance is disabled.
    pub(super) draining_check: Mutex<Weak<DrainingCheck>>,
    pub(super) service: Arc<ServiceState>,
}

/// The result of active health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// There is no health check, or no result yet.
    Unknown,
    Healthy,
    Unhealthy,
}

/// Whether an endpoint may receive requests, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    Up,
    /// The circuit breaker admits one request at a time.
    HalfOpen,
    Unhealthy,
    /// The endpoint is new and awaits its first health check result. It can have an outage, because it receives requests if no
    /// other endpoint is available.
    Unproven(Option<CurrentOutage>),
    /// Requests have shown that the endpoint is down.
    Down(CurrentOutage),
    /// Outlier detection has ejected the endpoint until this time, in milliseconds.
    Ejected(u64),
    /// The circuit breaker is open until this time, in milliseconds.
    Open(u64),
}

/// An endpoint's [`Availability`] as operators see it, without the times and intermediate steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The endpoint has no known fault, and no result of a health check.
    Unchecked,
    Healthy,
    Unhealthy,
    Down(Outage),
    Ejected,
    /// The circuit breaker is open or half-open.
    BreakerOpen,
}

const CONDITIONS: [Condition; 8] = [
    Condition::Unchecked,
    Condition::Healthy,
    Condition::Unhealthy,
    Condition::Down(Outage::Refusing),
    Condition::Down(Outage::Dropping),
    Condition::Down(Outage::Hanging),
    Condition::Ejected,
    Condition::BreakerOpen,
];

/// Returns how many of a service's endpoints may be ejected at once.
pub(crate) fn ejected_endpoints_max(settings: &OutlierSettings, endpoints: usize) -> usize {
    endpoints * settings.max_ejected_percent as usize / 100
}

impl Availability {
    /// Returns the time at which the availability changes unless something else happens first.
    pub(super) fn expires_at_ms(self) -> Option<u64> {
        match self {
            Self::Up | Self::HalfOpen | Self::Unhealthy | Self::Unproven(None) => None,
            Self::Down(outage) | Self::Unproven(Some(outage)) => Some(outage.expires_at_ms()),
            Self::Ejected(until_ms) | Self::Open(until_ms) => Some(until_ms),
        }
    }
}

impl Condition {
    /// Returns why the endpoint is avoided, or `None` if it is not.
    pub(super) fn problem(self) -> Option<&'static str> {
        Some(match self {
            Self::Unchecked | Self::Healthy => return None,
            Self::Unhealthy => "the health check fails",
            Self::Down(Outage::Refusing) => "connections fail",
            Self::Down(Outage::Dropping) => "requests end without a response",
            Self::Down(Outage::Hanging) => "the endpoint hangs",
            Self::Ejected => "the endpoint is ejected after errors",
            Self::BreakerOpen => "the circuit breaker is open",
        })
    }
}

/// The health check of one disabled instance, which the sessions of all workers share. It stops when it is dropped.
#[derive(Debug)]
pub(crate) struct DrainingCheck {
    /// The results are separate from the endpoint's state, because the regular check resumes if the instance is enabled.
    pub(super) results: Arc<EndpointState>,
    pub(super) task: AbortHandle,
}

impl DrainingCheck {
    pub(crate) fn has_failed(&self) -> bool {
        self.results.health() == Health::Unhealthy
    }
}

impl Drop for DrainingCheck {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl EndpointState {
    pub(crate) fn new(service: Arc<ServiceState>) -> Self {
        Self {
            load: Load::default(),
            slow_start: SlowStart::default(),
            stall: StallDetector::default(),
            abandoned: AbandonedSeries::default(),
            outage: OutageState::default(),
            outlier: OutlierState::default(),
            breaker: Breaker::default(),
            idle_time: ObservedIdleTime::default(),
            has_restart_trial: AtomicBool::new(false),
            has_unanswered_probes: AtomicBool::new(false),
            health: AtomicU8::new(Health::Unknown as u8),
            require_health_check: AtomicBool::new(false),
            reported: AtomicU8::new(0),
            reported_at_ms: AtomicU64::new(0),
            last_error: ArcSwapOption::empty(),
            last_error_ms: AtomicU64::new(0),
            cause_warnings: WarningLimiter::new(),
            epoch: AtomicU64::new(0),
            registered_again: Notify::new(),
            draining_check: Mutex::default(),
            service,
        }
    }

    /// Returns whether the endpoint may receive requests, based on health checks, outlier detection, the
    /// circuit breaker and outages.
    pub(crate) fn availability(&self, settings: &Service, now_ms: u64) -> Availability {
        if settings.health_check.is_some() {
            match self.health() {
                Health::Unhealthy => return Availability::Unhealthy,
                Health::Unknown if self.require_health_check.load(Ordering::Relaxed) => {
                    return Availability::Unproven(self.outage.current(now_ms));
                }
                Health::Unknown | Health::Healthy => {}
            }
        }
        if settings.outlier.is_some()
            && let Some(until) = self.outlier.ejected_until(now_ms)
        {
            return Availability::Ejected(until);
        }
        self.availability_unless_ejected(settings, now_ms)
    }

    /// Returns the availability that the circuit breaker and outages leave to a healthy endpoint.
    pub(super) fn availability_unless_ejected(&self, settings: &Service, now_ms: u64) -> Availability {
        match settings.circuit_breaker.as_ref().map(|_| self.breaker.phase(now_ms)) {
            None | Some(BreakerState::Closed) => {
                self.outage.current(now_ms).map_or(Availability::Up, Availability::Down)
            }
            Some(BreakerState::Open(until)) => Availability::Open(until),
            // With `timeouts.hold`, failed connections do not open the breaker again, so the outage must keep requests away.
            Some(BreakerState::HalfOpen { .. }) => (self.outage.current(now_ms))
                .filter(|outage| outage.kind == Outage::Refusing && settings.timeouts.hold.is_some())
                .map_or(Availability::HalfOpen, Availability::Down),
        }
    }

    /// Returns the condition for this endpoint's `availability`, or `None` while the endpoint only awaits its first health check.
    pub(super) fn condition(&self, settings: &Service, availability: Availability) -> Option<Condition> {
        Some(match availability {
            Availability::Unproven(None) => return None,
            Availability::Up if settings.health_check.is_some() && self.health() == Health::Healthy => {
                Condition::Healthy
            }
            Availability::Up => Condition::Unchecked,
            Availability::Unhealthy => Condition::Unhealthy,
            Availability::Down(outage) | Availability::Unproven(Some(outage)) => Condition::Down(outage.kind),
            Availability::Ejected(_) => Condition::Ejected,
            Availability::HalfOpen | Availability::Open(_) => Condition::BreakerOpen,
        })
    }

    /// Returns why the endpoint is avoided in this condition, with its last error. Returns `None` if it is not avoided.
    pub(super) fn describe_problem(&self, condition: Condition) -> Option<String> {
        condition.problem().map(|problem| self.with_last_error(problem))
    }

    fn with_last_error(&self, problem: &str) -> String {
        self.last_error().map_or_else(|| problem.to_owned(), |error| format!("{problem} ({error})"))
    }

    /// Checks that the endpoint gets requests and has passed its health check, if the service has one.
    pub(crate) fn readiness(&self, settings: &Service) -> Result<(), String> {
        let condition = self.condition(settings, self.availability(settings, instant_to_ms(Instant::now())));
        match condition.unwrap_or(Condition::Unchecked) {
            Condition::Unchecked if settings.health_check.is_some() => {
                Err(self.with_last_error("the health check has not passed yet"))
            }
            condition => self.describe_problem(condition).map_or(Ok(()), Err),
        }
    }

    /// Stores the condition that is being reported. Returns the previous condition, or `None` if it is the same.
    pub(super) fn mark_reported(&self, condition: Condition, at_ms: u64) -> Option<Condition> {
        let before = Some(self.reported_condition()).filter(|before| *before != condition)?;
        let index = CONDITIONS.iter().position(|known| *known == condition)?;
        self.reported_at_ms.store(at_ms, Ordering::Relaxed);
        self.reported.store(index as u8, Ordering::Release);
        Some(before)
    }

    fn reported_condition(&self) -> Condition {
        CONDITIONS[usize::from(self.reported.load(Ordering::Acquire))]
    }

    /// Returns the Unix time in milliseconds at which the endpoint entered its current `condition`, or `None` if the condition
    /// never changed.
    pub(super) fn since_ms(&self, condition: Condition) -> Option<u64> {
        if self.reported_condition() != condition {
            // The change is so recent that it has not been reported yet.
            return Some(wall_clock_ms());
        }
        Some(self.reported_at_ms.load(Ordering::Relaxed)).filter(|at_ms| *at_ms > 0)
    }

    /// Returns whether the cause of a failure should be logged, which is the case once a minute.
    pub(super) fn may_log_cause(&self) -> bool {
        self.cause_warnings.admit(CAUSE_WARNING_INTERVAL)
    }

    /// Withholds requests from the endpoint until a health check succeeds.
    pub(crate) fn require_health_check(&self) {
        self.require_health_check.store(true, Ordering::Relaxed);
        self.set_health(Health::Unknown);
    }

    pub(crate) fn registration_epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Handles a registration of this address in the service registry. A higher `epoch` suggests that the
    /// backend has restarted, so any ejection or outage ends immediately. In case it is still broken, one
    /// more failure takes it out of rotation again.
    pub(crate) fn note_registration(&self, epoch: u64, now_ms: u64) {
        if self.epoch.fetch_max(epoch, Ordering::Relaxed) >= epoch {
            return;
        }
        self.stall.record_response(0);
        let has_recovered = self.outage.end();
        if has_recovered {
            self.stall.record_recovery(now_ms);
        }
        if has_recovered | self.outlier.end_ejection(now_ms) | self.breaker.force_half_open() {
            self.service.bump_version();
        }
        if self.health() == Health::Unhealthy {
            self.registered_again.notify_one();
        }
    }

    /// Records the result of health checks. An endpoint that recovers has probably restarted, so its open circuit breaker admits a
    /// trial. An ejection continues, because it keeps requests away from an endpoint that flaps, and cannot cause an outage.
    pub(super) fn record_health_check_result(&self, health: Health) {
        if health == Health::Healthy && self.health() == Health::Unhealthy {
            self.breaker.force_half_open();
        }
        self.set_health(health);
    }

    /// Records a successful probe. If the endpoint refused connections until now, it has restarted, so its open circuit breaker admits a trial.
    pub(super) fn record_successful_probe(&self) {
        if self.outage.record_connection() {
            if !self.has_restart_trial.load(Ordering::Relaxed) && self.breaker.force_half_open() {
                self.has_restart_trial.store(true, Ordering::Relaxed);
            }
            self.service.bump_version();
        }
    }

    /// Ends the endpoint's ejection early.
    pub(crate) fn end_ejection(&self, now_ms: u64) {
        if self.outlier.end_ejection(now_ms) {
            self.service.bump_version();
        }
    }

    /// Records a connect failure. See [`OutageState::record`] for `is_harmless`.
    pub(super) fn record_connect_failure(&self, error: &str, is_harmless: bool, now_ms: u64) {
        self.record_outage(Outage::Refusing, error, is_harmless, now_ms);
    }

    /// Records a request that failed on an open connection, before any response. The failure concerns only that request if the
    /// endpoint has responded to others since `sent_ms`.
    pub(super) fn record_failure_without_response(&self, error: &str, sent_ms: u64, now_ms: u64) {
        if self.stall.has_responded_since(sent_ms) {
            return;
        }
        // The endpoint is not merely busy. It must be unhealthy before this request's capacity goes to the next one in the queue.
        if self.has_unanswered_probes.load(Ordering::Relaxed) {
            self.set_health(Health::Unhealthy);
        }
        if self.outage.count_failure_without_response() {
            self.record_outage(Outage::Dropping, error, false, now_ms);
        }
    }

    /// Records a request that timed out without a response, long before `timeouts.request`. That shows only a hang, which sessions do not
    /// leave. They do so if `is_failed_trial`, which means that the request timed out although it was sent during an outage.
    pub(super) fn record_unanswered_request(&self, is_failed_trial: bool, sent_ms: u64, now_ms: u64) {
        if self.stall.has_responded_since(sent_ms) {
            return;
        }
        let is_repeated = self.outage.count_failure_without_response();
        match self.outage.current(now_ms) {
            Some(_) if is_failed_trial => self.record_outage(Outage::Dropping, SILENCE_ERROR, false, now_ms),
            None if is_repeated && self.stall.silence_ms(now_ms) >= HANG_SILENCE_MIN_MS => {
                self.record_outage(Outage::Hanging, SILENCE_ERROR, false, now_ms);
            }
            _ => {}
        }
    }

    /// Records a request whose client has given up while it waited for the response. Long polls can look the same, so only hash keys
    /// ever leave the endpoint for this reason, and only if `may_move_keys` and no health check contradicts.
    pub(super) fn record_abandoned_request(&self, may_move_keys: bool, sent_ms: u64, now_ms: u64) {
        let Some(silence_ms) = self.abandoned.record(&self.stall, sent_ms, now_ms) else { return };
        if silence_ms >= KEY_SILENCE_MIN_MS && may_move_keys && self.health() != Health::Healthy {
            self.record_outage(Outage::Dropping, SILENCE_ERROR, false, now_ms);
        } else if silence_ms >= HANG_SILENCE_MIN_MS && self.outage.current(now_ms).is_none() {
            self.record_outage(Outage::Hanging, SILENCE_ERROR, false, now_ms);
        }
    }

    /// Records a request whose client has given up before the connection was established.
    pub(super) fn record_abandoned_connect(&self, error: &str, sent_ms: u64, now_ms: u64) {
        if self
            .abandoned
            .record(&self.stall, sent_ms, now_ms)
            .is_some_and(|silence_ms| silence_ms >= HANG_SILENCE_MIN_MS)
        {
            self.record_connect_failure(error, false, now_ms);
        }
    }

    /// Records that the endpoint has left its trial requests unanswered while other endpoints responded.
    pub(super) fn record_hang(&self, now_ms: u64) {
        self.record_outage(Outage::Hanging, HANG_ERROR, false, now_ms);
    }

    /// Records that health probes keep timing out while the endpoint is at `pool.max_requests`. That is more than a suspected hang, so
    /// sessions leave the endpoint too.
    pub(super) fn record_unanswered_probes(&self, now_ms: u64) {
        self.has_unanswered_probes.store(true, Ordering::Relaxed);
        let kind =
            self.outage.current(now_ms).map(|outage| outage.kind).filter(|kind| *kind == Outage::Refusing);
        self.record_outage(kind.unwrap_or(Outage::Dropping), FULL_ERROR, false, now_ms);
    }

    /// Ends the outage that [`Self::record_unanswered_probes`] has begun, if any.
    pub(super) fn record_answered_probe(&self, now_ms: u64) {
        if self.has_unanswered_probes.swap(false, Ordering::Relaxed) {
            self.record_response(false, now_ms);
        }
    }

    #[cold]
    fn record_outage(&self, kind: Outage, error: &str, is_harmless: bool, now_ms: u64) {
        self.record_last_error(error);
        if self.outage.record(kind, is_harmless, now_ms) {
            self.service.bump_version();
        }
    }

    /// Records that a connection was established, including its TLS handshake.
    pub(super) fn record_connection(&self) {
        if self.outage.record_connection() {
            self.service.bump_version();
        }
    }

    /// Records a response of any status. `is_trial` is true if the endpoint had an outage when the request was sent.
    #[inline]
    pub(super) fn record_response(&self, is_trial: bool, now_ms: u64) {
        self.stall.record_response(now_ms);
        if self.outage.record_response(is_trial) {
            self.stall.record_recovery(now_ms);
            self.service.bump_version();
        }
    }

    pub(crate) fn health(&self) -> Health {
        match self.health.load(Ordering::Acquire) {
            1 => Health::Healthy,
            2 => Health::Unhealthy,
            _ => Health::Unknown,
        }
    }

    pub(crate) fn set_health(&self, health: Health) {
        if health == Health::Unknown {
            self.has_unanswered_probes.store(false, Ordering::Relaxed);
        }
        if self.health.swap(health as u8, Ordering::AcqRel) != health as u8 {
            self.service.bump_version();
        }
    }

    /// Stores the latest error for status reports. Repeating the same error does not allocate.
    pub(crate) fn record_last_error(&self, error: &str) {
        self.last_error_ms.store(wall_clock_ms(), Ordering::Relaxed);
        if self.last_error.load().as_ref().is_none_or(|last| **last != error) {
            self.last_error.store(Some(Arc::new(error.to_owned())));
        }
    }

    pub(crate) fn last_error_ms(&self) -> Option<u64> {
        Some(self.last_error_ms.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }

    pub(crate) fn last_error(&self) -> Option<Arc<String>> {
        self.last_error.load_full()
    }

    /// Ends the endpoint's series of consecutive errors.
    #[inline]
    pub(super) fn record_success(&self) {
        if self.outlier.record_success() {
            self.service.bump_version();
        }
    }

    /// Records that the endpoint has responded to the trial request of its half-open circuit breaker.
    pub(super) fn record_successful_trial(&self, settings: &Service) {
        self.has_restart_trial.store(false, Ordering::Relaxed);
        match &settings.circuit_breaker {
            Some(breaker) if self.breaker.probe_succeeded(breaker) => self.service.bump_version(),
            Some(_) => {}
            None => self.breaker.release_probe_slot(),
        }
    }

    /// Counts a failed request for the circuit breaker.
    pub(crate) fn record_breaker_failure(&self, settings: &Service, probe: bool, now_ms: u64) {
        match &settings.circuit_breaker {
            Some(breaker) if self.breaker.record_failure(probe, now_ms, breaker) => {
                self.service.bump_version();
            }
            Some(_) => {}
            None if probe => self.breaker.release_probe_slot(),
            None => {}
        }
    }

    /// Counts a failed request for outlier detection. Returns true if the caller should try to [`eject`](Self::eject) the endpoint.
    pub(crate) fn record_outlier_failure(&self, settings: &OutlierSettings) -> bool {
        self.outlier.record_failure(settings)
    }

    /// Ejects the endpoint, unless that would exceed `max_ejected_percent` of `all`. Returns whether it was ejected.
    pub(crate) fn eject<'a>(
        &self,
        settings: &OutlierSettings,
        all: impl ExactSizeIterator<Item = &'a Arc<EndpointState>>,
        now_ms: u64,
    ) -> bool {
        // Skip the ejection if another worker is ejecting an endpoint, because both together could exceed
        // `max_ejected_percent`. This endpoint's next error triggers another attempt.
        if self.service.ejecting.swap(true, Ordering::Acquire) {
            return false;
        }
        let allowed = ejected_endpoints_max(settings, all.len());
        let ejected: Vec<_> = all.filter(|state| state.outlier.ejected_until(now_ms).is_some()).collect();
        let is_eligible = allowed > 0 && self.outlier.ejected_until(now_ms).is_none();
        // An endpoint that is down is avoided anyway, so it leaves its share of the ejections to one that responds with errors.
        let is_down = |state: &Self| state.outage.current(now_ms).is_some();
        let replaces_down_endpoint = || {
            !is_down(self) && ejected.iter().any(|state| is_down(state) && state.outlier.end_ejection(now_ms))
        };
        let ejects = is_eligible && (ejected.len() < allowed || replaces_down_endpoint());
        if ejects {
            self.outlier.eject(now_ms, settings);
        }
        if ejects || (is_eligible && self.outlier.mark_ejection_overdue()) {
            self.service.bump_version();
        }
        self.service.ejecting.store(false, Ordering::Release);
        ejects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_gives_an_open_breaker_only_one_trial_until_a_trial_succeeds() {
        let state = EndpointState::new(Arc::default());
        let gets_trial = || {
            state.record_connect_failure("refused", true, 0);
            state.breaker.open_until(30_000);
            state.record_successful_probe();
            state.breaker.phase(0) != BreakerState::Open(30_000)
        };
        assert_eq!([gets_trial(), gets_trial()], [true, false]);
        state.record_successful_trial(&Service::default());
        assert!(gets_trial());
    }

    #[test]
    fn ejections_respect_max_ejected_percent() {
        let settings = OutlierSettings {
            consecutive_errors: 1,
            eject_for: Duration::from_secs(1),
            max_ejected_percent: 50,
        };
        for (count, allowed) in [(1, 0), (2, 1), (3, 1), (4, 2), (10, 5)] {
            let service = Arc::new(ServiceState::default());
            let all: Vec<_> =
                (0..count).map(|_| Arc::new(EndpointState::new(Arc::clone(&service)))).collect();
            let eject = |now| all.iter().filter(|state| state.eject(&settings, all.iter(), now)).count();
            assert_eq!(eject(10), allowed, "of {count}");
            let overdue = all.iter().filter(|state| state.outlier.is_ejection_overdue()).count();
            assert_eq!(overdue, if allowed == 0 { 0 } else { count - allowed });
            assert_eq!(service.version(), (allowed + overdue) as u64);
            assert_eq!(eject(1_009), 0, "they are still out");
            assert_eq!(eject(1_010), allowed, "they have returned");
        }
    }
}
