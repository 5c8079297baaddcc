//! One endpoint as the whole node knows it: health, ejection, circuit breaker.
//!
//! Job: [`EndpointState`] is shared by all workers and the prober, and goes on over reloads while its service has
//! its address, and for a while after that. Invariants: atomics only; a request that finds everything well reads one number of the
//! service, [`ServiceState::version`], which changes whenever an endpoint may have become usable or unusable
//! otherwise than by time. Neighbours: `plan` carries it over, `health`, `outlier` and `breaker` are its
//! parts, `upstream` asks and tells.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use arc_swap::ArcSwapOption;
use tokio::sync::Notify;

use crate::{
    config::document::{Outlier as OutlierSettings, Service},
    proxy::upstream::{
        breaker::{Breaker, Phase},
        outlier::Outlier,
    },
};

/// What endpoints of a service have in common.
#[derive(Debug, Default)]
pub(crate) struct ServiceState {
    version: AtomicU64,
    /// Somebody is ejecting an endpoint at this moment.
    ejecting: AtomicBool,
}

/// What is known of an endpoint.
#[derive(Debug)]
pub(crate) struct EndpointState {
    health: AtomicU8,
    /// When its health became what it is, in ms since 1970; 0: it has always been so.
    health_since: AtomicU64,
    /// When it was ejected last, or its breaker opened.
    out_since: AtomicU64,
    /// What went wrong last, with a health check or a request.
    last_error: ArcSwapOption<String>,
    /// When that was, in ms since 1970.
    last_error_ms: AtomicU64,
    pub(crate) outlier: Outlier,
    pub(crate) breaker: Breaker,
    /// It joined a service that has a health check: it gets no requests before its first good probe.
    must_prove: AtomicBool,
    /// Connections that it did not take, since it last took one.
    refused: AtomicU32,
    /// How long it is left alone for that, in ms.
    refuses_until_ms: AtomicU64,
    /// The latest registration with its address; 0: there was none.
    epoch: AtomicU64,
    /// It was registered again while it was unhealthy.
    pub(crate) registered_again: Notify,
    service: Arc<ServiceState>,
}

/// What the health check says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// It has not said anything yet, or there is none.
    Unknown,
    Healthy,
    Unhealthy,
}

/// Whether an endpoint may have requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    Up,
    /// One at a time: its breaker is half-open.
    HalfOpen,
    Unhealthy,
    /// It is new, and its health check has not said anything yet.
    Unproven,
    /// It takes no connection; it is tried again then, in ms.
    Refusing(u64),
    /// Until then, in ms.
    Ejected(u64),
    /// Until then, in ms.
    Open(u64),
}

/// How long an endpoint is left alone that took no connection: at first, and at most.
const LEFT_ALONE_MIN: Duration = Duration::from_secs(1);
const LEFT_ALONE_MAX: Duration = Duration::from_secs(8);

/// Milliseconds since the process began to count.
pub(crate) fn ms(now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(*START).as_millis()).unwrap_or(u64::MAX)
}

/// The moment that [`ms`] counts as `ms`.
pub(crate) fn moment(ms: u64) -> Instant {
    *START + Duration::from_millis(ms)
}

/// The time of day, in ms since 1970.
pub(crate) fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(0)
}

/// How many of so many endpoints may be ejected at once.
pub(crate) fn ejected_max(settings: &OutlierSettings, endpoints: usize) -> usize {
    endpoints * settings.max_ejected_percent as usize / 100
}

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

// === impl ServiceState ===

impl ServiceState {
    /// Changes with every piece of news.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn tell(&self) {
        self.version.fetch_add(1, Ordering::Release);
    }
}

// === impl EndpointState ===

impl EndpointState {
    pub(crate) fn new(service: Arc<ServiceState>) -> Self {
        Self {
            health: AtomicU8::new(Health::Unknown as u8),
            health_since: AtomicU64::new(0),
            out_since: AtomicU64::new(0),
            last_error: ArcSwapOption::empty(),
            last_error_ms: AtomicU64::new(0),
            outlier: Outlier::default(),
            breaker: Breaker::default(),
            must_prove: AtomicBool::new(false),
            refused: AtomicU32::new(0),
            refuses_until_ms: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            registered_again: Notify::new(),
            service,
        }
    }

    /// All that counts for a request, by the service's settings.
    pub(crate) fn availability(&self, settings: &Service, now_ms: u64) -> Availability {
        if settings.health_check.is_some() {
            match self.health() {
                Health::Unhealthy => return Availability::Unhealthy,
                Health::Unknown if self.must_prove.load(Ordering::Relaxed) => return Availability::Unproven,
                Health::Unknown | Health::Healthy => {}
            }
        }
        if settings.outlier.is_some()
            && let Some(until) = self.outlier.ejected_until(now_ms)
        {
            return Availability::Ejected(until);
        }
        match settings.circuit_breaker.as_ref().map(|_| self.breaker.phase(now_ms)) {
            None | Some(Phase::Closed) => match self.refuses_until_ms.load(Ordering::Relaxed) {
                until if until > now_ms => Availability::Refusing(until),
                _ => Availability::Up,
            },
            Some(Phase::Open(until)) => Availability::Open(until),
            Some(Phase::HalfOpen { .. }) => Availability::HalfOpen,
        }
    }

    /// It gets no requests before its health check has succeeded once.
    pub(crate) fn must_prove(&self) {
        self.must_prove.store(true, Ordering::Relaxed);
        self.set_health(Health::Unknown);
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// An instance has its address by the registration `epoch`. A later one may be another process, or the same one that
    /// registers again and again: so the endpoint waits no longer, and is out again at its first failure.
    pub(crate) fn note_registration(&self, epoch: u64, now_ms: u64) {
        if self.epoch.fetch_max(epoch, Ordering::Relaxed) >= epoch {
            return;
        }
        let was_refusing = self.refuses_until_ms.swap(0, Ordering::Relaxed) > now_ms;
        if was_refusing | self.outlier.release(now_ms) | self.breaker.half_open() {
            self.service.tell();
        }
        if self.health() == Health::Unhealthy {
            self.registered_again.notify_one();
        }
    }

    /// Ends its ejection before its time.
    pub(crate) fn release(&self, now_ms: u64) {
        if self.outlier.release(now_ms) {
            self.service.tell();
        }
    }

    /// It took no connection: others get its requests for a while, which grows as long as it takes none.
    pub(crate) fn refused(&self, now_ms: u64) {
        if self.refuses_until_ms.load(Ordering::Relaxed) > now_ms {
            return;
        }
        let times = self.refused.fetch_add(1, Ordering::Relaxed).min(10);
        let time = (LEFT_ALONE_MIN * (1 << times)).min(LEFT_ALONE_MAX);
        self.refuses_until_ms.store(now_ms + time.as_millis() as u64, Ordering::Relaxed);
        self.service.tell();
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
            self.health_since.store(unix_ms(), Ordering::Relaxed);
            self.service.tell();
        }
    }

    /// When it became what it is, in ms since 1970; none: it has always been so.
    pub(crate) fn since(&self, availability: Availability) -> Option<u64> {
        let since = match availability {
            Availability::Up | Availability::Unhealthy | Availability::Unproven => &self.health_since,
            Availability::Refusing(_) => &self.last_error_ms,
            Availability::HalfOpen | Availability::Ejected(_) | Availability::Open(_) => &self.out_since,
        };
        Some(since.load(Ordering::Relaxed)).filter(|since| *since > 0)
    }

    /// Keeps what went wrong for whoever looks at the endpoint; the same again allocates nothing.
    pub(crate) fn note_error(&self, error: &str) {
        self.last_error_ms.store(unix_ms(), Ordering::Relaxed);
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

    /// A request went well; `probe`: the one that a half-open breaker let through.
    pub(crate) fn succeeded(&self, settings: &Service, probe: bool) {
        if self.refused.load(Ordering::Relaxed) != 0 {
            self.refused.store(0, Ordering::Relaxed);
            self.refuses_until_ms.store(0, Ordering::Relaxed);
            self.service.tell();
        }
        if settings.outlier.is_some() {
            self.outlier.succeeded();
        }
        if probe {
            match &settings.circuit_breaker {
                Some(breaker) if self.breaker.probe_succeeded(breaker) => self.service.tell(),
                Some(_) => {}
                None => self.breaker.give_back(),
            }
        }
    }

    /// A request failed; true if the endpoint made too many errors in a row, see [`EndpointState::eject`].
    pub(crate) fn failed(&self, settings: &Service, probe: bool, now_ms: u64) -> bool {
        match &settings.circuit_breaker {
            Some(breaker) if self.breaker.failed(probe, now_ms, breaker) => {
                // A probe that fails only prolongs it.
                if !probe {
                    self.out_since.store(unix_ms(), Ordering::Relaxed);
                }
                self.service.tell();
            }
            Some(_) => {}
            None if probe => self.breaker.give_back(),
            None => {}
        }
        settings.outlier.as_ref().is_some_and(|outlier| self.outlier.failed(outlier))
    }

    /// Ejects the endpoint, unless `max_ejected_percent` of `all` of its service's are out already.
    pub(crate) fn eject<'a>(
        &self,
        settings: &OutlierSettings,
        all: impl ExactSizeIterator<Item = &'a Arc<EndpointState>>,
        now_ms: u64,
    ) -> Option<Duration> {
        // Two at once could both be the last one that is allowed. The next error of whoever lost tries again.
        if self.service.ejecting.swap(true, Ordering::Acquire) {
            return None;
        }
        let allowed = ejected_max(settings, all.len());
        let out = all.filter(|state| state.outlier.ejected_until(now_ms).is_some()).count();
        let ejects = out < allowed && self.outlier.ejected_until(now_ms).is_none();
        let time = ejects.then(|| self.outlier.eject(now_ms, settings));
        self.service.ejecting.store(false, Ordering::Release);
        if time.is_some() {
            self.out_since.store(unix_ms(), Ordering::Relaxed);
            self.service.tell();
        }
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_are_ejected_than_the_percentage_allows() {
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
