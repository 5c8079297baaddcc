//! The node-wide state of an endpoint: health, outlier ejection and circuit breaker.
//!
//! All workers and the health checker share an [`EndpointState`] through atomics. The state survives reloads
//! while the service has the address, and for a while afterwards. Normally a request reads only
//! [`ServiceState::version`], which changes whenever an event may have changed an endpoint's availability.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use gogate_config::document::{Outlier as OutlierSettings, Service};
use gogate_http::worker::warnings::WarningLimiter;
use gogate_telemetry::clock::wall_clock_ms;
use tokio::sync::Notify;

use crate::upstream::{
    breaker::{Breaker, BreakerState},
    outlier::OutlierState,
};

/// The state shared by all endpoints of a service.
#[derive(Debug, Default)]
pub(crate) struct ServiceState {
    version: AtomicU64,
    /// A lock held while outlier detection ejects an endpoint, so that concurrent ejections cannot exceed
    /// `max_ejected_percent`.
    ejecting: AtomicBool,
    /// Wakes held requests after `version` has changed.
    pub(crate) changed: Notify,
    /// The number of requests that wait for an endpoint on all workers.
    pub(crate) held_requests: AtomicUsize,
}

/// The health and failure state of an endpoint, shared by all workers.
#[derive(Debug)]
pub(crate) struct EndpointState {
    health: AtomicU8,
    /// The Unix time in milliseconds of the last health change, or 0 if there was none.
    health_since: AtomicU64,
    /// The Unix time in milliseconds at which the endpoint was last ejected or its breaker opened.
    out_since: AtomicU64,
    /// The latest error of a health check or request.
    last_error: ArcSwapOption<String>,
    /// The Unix time in milliseconds of `last_error`.
    last_error_ms: AtomicU64,
    /// Limits the log lines about the causes of failed requests.
    pub(crate) cause_warnings: WarningLimiter,
    pub(crate) outlier: OutlierState,
    pub(crate) breaker: Breaker,
    /// Whether the endpoint must pass a health check before it receives requests.
    require_health_check: AtomicBool,
    /// The exponent of the connect back-off: how often the endpoint has entered back-off since its last
    /// success.
    refused: AtomicU32,
    /// The end of the back-off after a connect failure, in milliseconds.
    refuses_until_ms: AtomicU64,
    /// The service registry's sequence number for the latest registration of this address, or 0 if it was
    /// never registered.
    epoch: AtomicU64,
    /// Wakes the health checker when an unhealthy endpoint registers again.
    pub(crate) registered_again: Notify,
    service: Arc<ServiceState>,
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
    /// The endpoint is new and awaits its first health check result.
    Unproven,
    /// Connecting failed, so the endpoint is avoided until this time, in milliseconds.
    Refusing(u64),
    /// Outlier detection has ejected the endpoint until this time, in milliseconds.
    Ejected(u64),
    /// The circuit breaker is open until this time, in milliseconds.
    Open(u64),
}

/// How long an endpoint is avoided after its first connect failure.
const CONNECT_BACKOFF_MIN: Duration = Duration::from_secs(1);
const CONNECT_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Converts an instant to milliseconds since a process-wide origin, for storage in atomics.
pub(crate) fn instant_to_ms(now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(*CLOCK_ORIGIN).as_millis()).unwrap_or(u64::MAX)
}

/// Converts a result of [`instant_to_ms`] back to an instant.
pub(crate) fn instant_from_ms(ms: u64) -> Instant {
    *CLOCK_ORIGIN + Duration::from_millis(ms)
}

/// Returns how many of a service's endpoints may be ejected at once.
pub(crate) fn ejected_endpoints_max(settings: &OutlierSettings, endpoints: usize) -> usize {
    endpoints * settings.max_ejected_percent as usize / 100
}

static CLOCK_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

impl ServiceState {
    /// Returns a counter that increases whenever an event may have changed an endpoint's availability.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn bump_version(&self) {
        self.version.fetch_add(1, Ordering::Release);
        self.changed.notify_waiters();
    }
}

impl EndpointState {
    pub(crate) fn new(service: Arc<ServiceState>) -> Self {
        Self {
            health: AtomicU8::new(Health::Unknown as u8),
            health_since: AtomicU64::new(0),
            out_since: AtomicU64::new(0),
            last_error: ArcSwapOption::empty(),
            last_error_ms: AtomicU64::new(0),
            cause_warnings: WarningLimiter::new(),
            outlier: OutlierState::default(),
            breaker: Breaker::default(),
            require_health_check: AtomicBool::new(false),
            refused: AtomicU32::new(0),
            refuses_until_ms: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            registered_again: Notify::new(),
            service,
        }
    }

    /// Returns whether the endpoint may receive requests, based on health checks, outlier detection, the
    /// circuit breaker and connect back-off.
    pub(crate) fn availability(&self, settings: &Service, now_ms: u64) -> Availability {
        if settings.health_check.is_some() {
            match self.health() {
                Health::Unhealthy => return Availability::Unhealthy,
                Health::Unknown if self.require_health_check.load(Ordering::Relaxed) => {
                    return Availability::Unproven;
                }
                Health::Unknown | Health::Healthy => {}
            }
        }
        if settings.outlier.is_some()
            && let Some(until) = self.outlier.ejected_until(now_ms)
        {
            return Availability::Ejected(until);
        }
        match settings.circuit_breaker.as_ref().map(|_| self.breaker.phase(now_ms)) {
            None | Some(BreakerState::Closed) => match self.refuses_until_ms.load(Ordering::Relaxed) {
                until if until > now_ms => Availability::Refusing(until),
                _ => Availability::Up,
            },
            Some(BreakerState::Open(until)) => Availability::Open(until),
            Some(BreakerState::HalfOpen { .. }) => Availability::HalfOpen,
        }
    }

    /// Checks that the endpoint gets requests and has passed its health check, if the service has one.
    pub(crate) fn readiness(&self, settings: &Service) -> Result<(), String> {
        let is_unchecked = settings.health_check.is_some() && self.health() == Health::Unknown;
        let reason = match self.availability(settings, instant_to_ms(Instant::now())) {
            Availability::Up if !is_unchecked => return Ok(()),
            Availability::Up | Availability::Unproven => "the health check has not passed yet",
            Availability::Unhealthy => "the health check fails",
            Availability::Refusing(_) => "connections fail",
            Availability::Ejected(_) => "the endpoint is ejected after errors",
            Availability::HalfOpen | Availability::Open(_) => "the circuit breaker is open",
        };
        Err(self.last_error().map_or_else(|| reason.to_owned(), |error| format!("{reason} ({error})")))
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
    /// backend has restarted, so any ejection or back-off ends immediately. In case it is still broken, one
    /// more failure takes it out of rotation again.
    pub(crate) fn note_registration(&self, epoch: u64, now_ms: u64) {
        if self.epoch.fetch_max(epoch, Ordering::Relaxed) >= epoch {
            return;
        }
        let was_refusing = self.refuses_until_ms.swap(0, Ordering::Relaxed) > now_ms;
        if was_refusing | self.outlier.end_ejection(now_ms) | self.breaker.force_half_open() {
            self.service.bump_version();
        }
        if self.health() == Health::Unhealthy {
            self.registered_again.notify_one();
        }
    }

    /// Ends the endpoint's ejection early.
    pub(crate) fn end_ejection(&self, now_ms: u64) {
        if self.outlier.end_ejection(now_ms) {
            self.service.bump_version();
        }
    }

    /// Records a connect failure, and avoids the endpoint for an exponentially growing time.
    pub(crate) fn record_connect_failure(&self, now_ms: u64) {
        if self.refuses_until_ms.load(Ordering::Relaxed) > now_ms {
            return;
        }
        let times = self.refused.fetch_add(1, Ordering::Relaxed).min(10);
        let time = (CONNECT_BACKOFF_MIN * (1 << times)).min(CONNECT_BACKOFF_MAX);
        self.refuses_until_ms.store(now_ms + time.as_millis() as u64, Ordering::Relaxed);
        self.service.bump_version();
    }

    pub(crate) fn health(&self) -> Health {
        match self.health.load(Ordering::Acquire) {
            1 => Health::Healthy,
            2 => Health::Unhealthy,
            _ => Health::Unknown,
        }
    }

    pub(crate) fn set_health(&self, health: Health) {
        if self.health.swap(health as u8, Ordering::AcqRel) != health as u8 {
            self.health_since.store(wall_clock_ms(), Ordering::Relaxed);
            self.service.bump_version();
        }
    }

    /// Returns the Unix time in milliseconds at which the endpoint entered this state, or `None` if it never
    /// changed.
    pub(crate) fn availability_changed_at_ms(&self, availability: Availability) -> Option<u64> {
        let since = match availability {
            Availability::Up | Availability::Unhealthy | Availability::Unproven => &self.health_since,
            Availability::Refusing(_) => &self.last_error_ms,
            Availability::HalfOpen | Availability::Ejected(_) | Availability::Open(_) => &self.out_since,
        };
        Some(since.load(Ordering::Relaxed)).filter(|since| *since > 0)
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

    /// Records a successful request. `probe` is true for the probe of a half-open breaker.
    pub(crate) fn record_success(&self, settings: &Service, probe: bool) {
        if self.refused.load(Ordering::Relaxed) != 0 {
            self.refused.store(0, Ordering::Relaxed);
            self.refuses_until_ms.store(0, Ordering::Relaxed);
            self.service.bump_version();
        }
        if settings.outlier.is_some() {
            self.outlier.record_success();
        }
        if probe {
            match &settings.circuit_breaker {
                Some(breaker) if self.breaker.probe_succeeded(breaker) => self.service.bump_version(),
                Some(_) => {}
                None => self.breaker.release_probe_slot(),
            }
        }
    }

    /// Records a failed request. Returns true if the caller should try to [`eject`](Self::eject) the
    /// endpoint.
    pub(crate) fn record_failure(&self, settings: &Service, probe: bool, now_ms: u64) -> bool {
        match &settings.circuit_breaker {
            Some(breaker) if self.breaker.record_failure(probe, now_ms, breaker) => {
                // Record when the breaker opened. If it only reopened after a half-open trial request, keep
                // the original time.
                if !probe {
                    self.out_since.store(wall_clock_ms(), Ordering::Relaxed);
                }
                self.service.bump_version();
            }
            Some(_) => {}
            None if probe => self.breaker.release_probe_slot(),
            None => {}
        }
        settings.outlier.as_ref().is_some_and(|outlier| self.outlier.record_failure(outlier))
    }

    /// Ejects the endpoint and returns the duration, unless that would exceed `max_ejected_percent` of `all`.
    pub(crate) fn eject<'a>(
        &self,
        settings: &OutlierSettings,
        all: impl ExactSizeIterator<Item = &'a Arc<EndpointState>>,
        now_ms: u64,
    ) -> Option<Duration> {
        // Skip the ejection if another worker is ejecting an endpoint, because both together could exceed
        // `max_ejected_percent`. This endpoint's next error triggers another attempt.
        if self.service.ejecting.swap(true, Ordering::Acquire) {
            return None;
        }
        let allowed = ejected_endpoints_max(settings, all.len());
        let out = all.filter(|state| state.outlier.ejected_until(now_ms).is_some()).count();
        let ejects = out < allowed && self.outlier.ejected_until(now_ms).is_none();
        let time = ejects.then(|| self.outlier.eject(now_ms, settings));
        self.service.ejecting.store(false, Ordering::Release);
        if time.is_some() {
            self.out_since.store(wall_clock_ms(), Ordering::Relaxed);
            self.service.bump_version();
        }
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let eject =
                |now| all.iter().filter(|state| state.eject(&settings, all.iter(), now).is_some()).count();
            assert_eq!(eject(10), allowed, "of {count}");
            assert_eq!(service.version(), allowed as u64);
            assert_eq!(eject(1_009), 0, "they are still out");
            assert_eq!(eject(1_010), allowed, "they have returned");
        }
    }
}
