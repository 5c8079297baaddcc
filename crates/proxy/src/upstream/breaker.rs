//! The lock-free circuit breaker of one endpoint, shared by all workers.
//!
//! A closed breaker opens when both the number and the share of failures in a sliding window reach their
//! thresholds. An open breaker rejects requests for a while and then becomes half-open. A half-open breaker
//! admits one probe request at a time across all workers; it closes after enough successes and reopens on a
//! failure.
//!
//! The phase and its data share one atomic word, so they always change together. A success on a closed
//! breaker writes only the worker's own [`SuccessCounter`].

use std::sync::{
    Arc, Weak,
    atomic::{
        AtomicU64,
        Ordering::{AcqRel, Acquire, Release},
    },
};

use arc_swap::ArcSwapOption;
use gogate_config::document::CircuitBreaker;

use crate::upstream::window::{Bucket, SlidingWindowCounter};

/// An endpoint's circuit breaker. The low two bits of `word` are the phase. The other bits are the expiry
/// time when open, or the number of successful probes when half-open.
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    word: AtomicU64,
    /// The time at which the breaker last opened, in milliseconds.
    opened_ms: AtomicU64,
    /// The end of the open phase that an early trial has interrupted. If the trial fails, that phase continues instead of a new one.
    interrupted_until_ms: AtomicU64,
    failures: SlidingWindowCounter,
    /// The success counters of the workers that have used this endpoint.
    successes: ArcSwapOption<Vec<Weak<SuccessCounter>>>,
}

/// One worker's count of successful requests, aligned to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct SuccessCounter(SlidingWindowCounter);

/// The state of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BreakerState {
    Closed,
    /// Requests are rejected until this time, in milliseconds.
    Open(u64),
    /// Requests pass one at a time. `probing` is true while such a probe is in flight.
    HalfOpen {
        successes: u64,
        probing: bool,
    },
}

/// The circuit breaker's decision about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BreakerDecision {
    Allowed,
    /// The request is the half-open probe. The caller must report its outcome or release the probe slot.
    Probe,
    Refused,
}

impl BreakerState {
    fn to_bits(self) -> u64 {
        match self {
            Self::Closed => 0,
            Self::Open(until) => until << 2 | 1,
            Self::HalfOpen { successes, probing: false } => successes << 2 | 2,
            Self::HalfOpen { successes, probing: true } => successes << 2 | 3,
        }
    }

    fn from_bits(word: u64) -> Self {
        let value = word >> 2;
        match word & 3 {
            0 => Self::Closed,
            1 => Self::Open(value),
            2 => Self::HalfOpen { successes: value, probing: false },
            _ => Self::HalfOpen { successes: value, probing: true },
        }
    }
}

impl Breaker {
    /// Returns the phase at `now_ms`. An open breaker becomes half-open when its time expires.
    pub(crate) fn phase(&self, now_ms: u64) -> BreakerState {
        match BreakerState::from_bits(self.word.load(Acquire)) {
            BreakerState::Open(until) if now_ms >= until => {
                BreakerState::HalfOpen { successes: 0, probing: false }
            }
            phase => phase,
        }
    }

    /// Decides whether a request may pass, and claims the probe slot if the breaker is half-open.
    pub(crate) fn try_admit_request(&self, now_ms: u64) -> BreakerDecision {
        let word = self.word.load(Acquire);
        let successes = match BreakerState::from_bits(word) {
            BreakerState::Closed => return BreakerDecision::Allowed,
            BreakerState::Open(until) if now_ms >= until => 0,
            BreakerState::HalfOpen { successes, probing: false } => successes,
            BreakerState::Open(_) | BreakerState::HalfOpen { probing: true, .. } => {
                return BreakerDecision::Refused;
            }
        };
        let probing = BreakerState::HalfOpen { successes, probing: true }.to_bits();
        match self.word.compare_exchange(word, probing, AcqRel, Acquire) {
            Ok(_) => BreakerDecision::Probe,
            // Reject the request, because another worker has just started the half-open breaker's one trial
            // request.
            Err(_) => BreakerDecision::Refused,
        }
    }

    /// Lets a half-open breaker admit another trial request, when the current one ended without success or
    /// failure.
    pub(crate) fn release_probe_slot(&self) {
        let word = self.word.load(Acquire);
        if let BreakerState::HalfOpen { successes, probing: true } = BreakerState::from_bits(word) {
            let idle = BreakerState::HalfOpen { successes, probing: false }.to_bits();
            // Ignore the result of the compare-exchange, because it fails only if the trial has already ended.
            let _ = self.word.compare_exchange(word, idle, AcqRel, Acquire);
        }
    }

    /// Records a successful probe, and returns whether the breaker closed.
    pub(crate) fn probe_succeeded(&self, settings: &CircuitBreaker) -> bool {
        let word = self.word.load(Acquire);
        let BreakerState::HalfOpen { successes, probing: true } = BreakerState::from_bits(word) else {
            return false;
        };
        let successes = successes + 1;
        let closes = successes >= u64::from(settings.successes);
        let next =
            if closes { BreakerState::Closed } else { BreakerState::HalfOpen { successes, probing: false } };
        if closes {
            self.failures.clear();
        }
        self.word.compare_exchange(word, next.to_bits(), AcqRel, Acquire).is_ok() && closes
    }

    /// Records a failure, and returns whether the breaker opened. `probe` is true for the half-open probe.
    pub(crate) fn record_failure(&self, probe: bool, now_ms: u64, settings: &CircuitBreaker) -> bool {
        let interrupted =
            Some(self.interrupted_until_ms.load(Acquire)).filter(|until| probe && *until > now_ms);
        let open = BreakerState::Open(interrupted.unwrap_or(now_ms + as_ms(settings.open_for))).to_bits();
        if probe {
            self.opened_ms.store(now_ms, Release);
            let word = self.word.load(Acquire);
            let probing =
                matches!(BreakerState::from_bits(word), BreakerState::HalfOpen { probing: true, .. });
            return probing && self.word.compare_exchange(word, open, AcqRel, Acquire).is_ok();
        }
        // Count the failure only while the breaker is closed. In other states it comes from a request that
        // started before the breaker opened.
        let closed = BreakerState::Closed.to_bits();
        if self.word.load(Acquire) != closed || !self.count_failure(now_ms, settings) {
            return false;
        }
        self.opened_ms.store(now_ms, Release);
        self.word.compare_exchange(closed, open, AcqRel, Acquire).is_ok()
    }

    /// Returns when the breaker opened, or `None` unless it is open.
    pub(super) fn open_since_ms(&self, now_ms: u64) -> Option<u64> {
        matches!(self.phase(now_ms), BreakerState::Open(_)).then(|| self.opened_ms.load(Acquire))
    }

    /// Opens the breaker, because it was open in the previous process.
    pub(super) fn open_until(&self, until_ms: u64) {
        self.word.store(BreakerState::Open(until_ms).to_bits(), Release);
    }

    /// Makes an open breaker half-open immediately. Returns whether it was open.
    pub(crate) fn force_half_open(&self) -> bool {
        let word = self.word.load(Acquire);
        let idle = BreakerState::HalfOpen { successes: 0, probing: false }.to_bits();
        let BreakerState::Open(until_ms) = BreakerState::from_bits(word) else { return false };
        self.interrupted_until_ms.store(until_ms, Release);
        self.word.compare_exchange(word, idle, AcqRel, Acquire).is_ok()
    }

    /// Registers a worker and returns its own success counter. The breaker reads the counter until the worker
    /// drops it.
    pub(crate) fn register_success_counter(&self) -> Arc<SuccessCounter> {
        let own = Arc::<SuccessCounter>::default();
        self.successes.rcu(|all| {
            let others = all.iter().flat_map(|all| all.iter()).filter(|other| other.strong_count() > 0);
            Some(Arc::new(others.cloned().chain([Arc::downgrade(&own)]).collect::<Vec<_>>()))
        });
        own
    }

    /// Counts a failure, and returns whether the thresholds for opening are reached.
    fn count_failure(&self, now_ms: u64, settings: &CircuitBreaker) -> bool {
        let bucket = Bucket::at(now_ms, as_ms(settings.window));
        self.failures.add(bucket);
        let failures = self.failures.sum(bucket);
        if failures < u64::from(settings.failures) {
            return false;
        }
        let workers = self.successes.load();
        let workers = workers.iter().flat_map(|all| all.iter()).filter_map(Weak::upgrade);
        let successes: u64 = workers.map(|successes| successes.0.sum(bucket)).sum();
        failures * 100 >= (failures + successes) * u64::from(settings.share)
    }
}

impl SuccessCounter {
    pub(crate) fn record_success(&self, now_ms: u64, settings: &CircuitBreaker) {
        self.0.add_as_only_writer(Bucket::at(now_ms, as_ms(settings.window)));
    }

    /// Removes one counted success, because the response failed after its head had been counted as
    /// successful.
    pub(crate) fn retract_success(&self) {
        self.0.remove_latest_as_only_writer();
    }
}

fn as_ms(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX >> 2)
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, time::Duration};

    use super::*;

    const SETTINGS: CircuitBreaker = CircuitBreaker {
        failures: 3,
        share: 50,
        window: Duration::from_secs(10),
        successes: 2,
        open_for: Duration::from_secs(30),
    };

    fn record_failure(breaker: &Breaker, now_ms: u64) -> bool {
        breaker.record_failure(false, now_ms, &SETTINGS)
    }

    #[test]
    fn the_breaker_opens_on_failures_and_half_opens_after_a_delay() {
        let breaker = Breaker::default();
        assert!(!record_failure(&breaker, 1_000_000) && !record_failure(&breaker, 1_005_000));
        // The third failure does not open the breaker, because the first is now outside the 10 s window.
        assert!(!record_failure(&breaker, 1_010_500));
        assert_eq!(breaker.try_admit_request(1_010_500), BreakerDecision::Allowed);
        assert!(record_failure(&breaker, 1_011_000));
        assert_eq!(breaker.phase(1_011_000), BreakerState::Open(1_041_000));
        assert_eq!(breaker.try_admit_request(1_040_999), BreakerDecision::Refused);
        assert_eq!(breaker.phase(1_041_000), BreakerState::HalfOpen { successes: 0, probing: false });
        assert!(!record_failure(&breaker, 1_050_000), "a request from before it opened");
        assert_eq!(breaker.try_admit_request(1_050_000), BreakerDecision::Probe);
        assert!(breaker.record_failure(true, 1_050_000, &SETTINGS));
        assert_eq!(breaker.phase(1_050_000), BreakerState::Open(1_080_000));
    }

    #[test]
    fn the_failure_share_counts_recent_successes_of_all_workers() {
        let breaker = Breaker::default();
        let workers = [breaker.register_success_counter(), breaker.register_success_counter()];
        let failures_until_open = |now| (1..1_000).find(|_| record_failure(&breaker, now));
        let close = |now| {
            assert!(breaker.force_half_open());
            while breaker.try_admit_request(now) == BreakerDecision::Probe {
                breaker.probe_succeeded(&SETTINGS);
            }
        };
        for now in [100_000, 200_000] {
            (0..30).for_each(|turn| workers[turn % 2].record_success(now, &SETTINGS));
            workers[0].retract_success();
            assert_eq!(failures_until_open(now + 9_000), Some(29));
            close(now + 9_000);
            assert_eq!(failures_until_open(now + 10_000), Some(3), "the successes are forgotten");
            close(now + 10_000);
        }
    }

    #[test]
    fn a_half_open_breaker_closes_after_enough_successful_probes() {
        let breaker = Breaker::default();
        let opened = (0..3).map(|_| record_failure(&breaker, 1_000)).collect::<Vec<_>>();
        assert_eq!(opened, [false, false, true]);
        let now = 31_000;
        assert_eq!(
            [breaker.try_admit_request(now), breaker.try_admit_request(now)],
            [BreakerDecision::Probe, BreakerDecision::Refused]
        );
        breaker.release_probe_slot();
        assert_eq!(
            [breaker.try_admit_request(now), breaker.try_admit_request(now)],
            [BreakerDecision::Probe, BreakerDecision::Refused]
        );
        assert!(!breaker.probe_succeeded(&SETTINGS));
        assert_eq!(
            [breaker.try_admit_request(now), breaker.try_admit_request(now)],
            [BreakerDecision::Probe, BreakerDecision::Refused]
        );
        assert!(breaker.probe_succeeded(&SETTINGS));
        assert_eq!(
            [breaker.try_admit_request(now), breaker.try_admit_request(now)],
            [BreakerDecision::Allowed, BreakerDecision::Allowed]
        );
        assert!(!record_failure(&breaker, now), "what was counted before is forgotten");
    }

    #[test]
    fn a_failed_early_trial_does_not_extend_the_open_phase() {
        let breaker = Breaker::default();
        breaker.open_until(30_000);
        assert!(breaker.force_half_open());
        for (now, until) in [(20_000, 30_000), (30_000, 60_000)] {
            assert_eq!(breaker.try_admit_request(now), BreakerDecision::Probe);
            assert!(breaker.record_failure(true, now, &SETTINGS));
            assert_eq!(breaker.phase(now), BreakerState::Open(until));
        }
    }

    #[test]
    fn only_one_concurrent_request_becomes_the_probe() {
        const THREADS: usize = 8;
        let breaker = Breaker::default();
        for round in 1..200_u64 {
            let now = round * 100_000;
            while !record_failure(&breaker, now) {}
            let start = Barrier::new(THREADS);
            let probes: usize = std::thread::scope(|scope| {
                let enter = || {
                    start.wait();
                    usize::from(breaker.try_admit_request(now + 30_000) == BreakerDecision::Probe)
                };
                let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(enter)).collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).sum()
            });
            assert_eq!(probes, 1, "round {round}");
            breaker.probe_succeeded(&SETTINGS);
            assert_eq!(breaker.try_admit_request(now + 30_000), BreakerDecision::Probe);
            assert!(breaker.probe_succeeded(&SETTINGS));
        }
    }
}
