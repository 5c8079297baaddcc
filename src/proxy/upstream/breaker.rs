//! The circuit breaker of one endpoint, for the whole node.
//!
//! Job: closed, it counts failures in a sliding window, and opens where they are many and a large share of the requests;
//! open, it keeps requests away for a time; half-open, it lets
//! through one request at a time and closes after enough of them went well, or opens again. Invariants: exactly one
//! request is under way while it is half-open, across all workers: its place is taken and given back by
//! compare-and-swap, and a request that ends without a verdict gives it back too. State and time are one word,
//! so nobody acts on one with the other's past. No locks; closed and without failures nothing is written
//! but a worker's own [`Successes`], which others read at a failure.
//! Neighbours: `endpoint` holds it, `upstream` asks and tells; time comes from them.

use std::sync::{
    Arc, Weak,
    atomic::{
        AtomicU64,
        Ordering::{AcqRel, Acquire, Relaxed},
    },
};

use arc_swap::ArcSwapOption;

use crate::config::document::CircuitBreaker;

/// The window is counted in so many parts: failures are forgotten a part at a time.
const PARTS: u64 = 10;
/// The lower half of a part's word.
const COUNT: u64 = u32::MAX as u64;

/// An endpoint's breaker. Its word: two bits of phase; the rest is when it half-opens (open) or how many requests
/// went well (half-open).
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    word: AtomicU64,
    failures: Window,
    /// Those of the workers that have had any.
    successes: ArcSwapOption<Vec<Weak<Successes>>>,
}

/// Requests of one worker that went well, in memory that no other one writes to.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct Successes(Window);

/// Each word: the number of its part of time, and a count.
#[derive(Debug, Default)]
struct Window([AtomicU64; PARTS as usize]);

/// What a breaker says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Closed,
    /// Until then, in ms.
    Open(u64),
    /// After so many requests that went well; whether another one is under way.
    HalfOpen {
        successes: u64,
        probing: bool,
    },
}

/// Whether a request may pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Free,
    /// It is the one that decides; it has to say how it went or give its place back.
    Probe,
    Refused,
}

// === impl Phase ===

impl Phase {
    fn word(self) -> u64 {
        match self {
            Self::Closed => 0,
            Self::Open(until) => until << 2 | 1,
            Self::HalfOpen { successes, probing: false } => successes << 2 | 2,
            Self::HalfOpen { successes, probing: true } => successes << 2 | 3,
        }
    }

    fn of(word: u64) -> Self {
        let value = word >> 2;
        match word & 3 {
            0 => Self::Closed,
            1 => Self::Open(value),
            2 => Self::HalfOpen { successes: value, probing: false },
            _ => Self::HalfOpen { successes: value, probing: true },
        }
    }
}

// === impl Breaker ===

impl Breaker {
    /// The phase at a time: an open breaker whose time is over is half-open.
    pub(crate) fn phase(&self, now_ms: u64) -> Phase {
        match Phase::of(self.word.load(Acquire)) {
            Phase::Open(until) if now_ms >= until => Phase::HalfOpen { successes: 0, probing: false },
            phase => phase,
        }
    }

    /// Asks for a request.
    pub(crate) fn enter(&self, now_ms: u64) -> Entry {
        let word = self.word.load(Acquire);
        let successes = match Phase::of(word) {
            Phase::Closed => return Entry::Free,
            Phase::Open(until) if now_ms >= until => 0,
            Phase::HalfOpen { successes, probing: false } => successes,
            Phase::Open(_) | Phase::HalfOpen { probing: true, .. } => return Entry::Refused,
        };
        let probing = Phase::HalfOpen { successes, probing: true }.word();
        match self.word.compare_exchange(word, probing, AcqRel, Acquire) {
            Ok(_) => Entry::Probe,
            // Somebody else was faster.
            Err(_) => Entry::Refused,
        }
    }

    /// The probe ended without a verdict.
    pub(crate) fn give_back(&self) {
        let word = self.word.load(Acquire);
        if let Phase::HalfOpen { successes, probing: true } = Phase::of(word) {
            let idle = Phase::HalfOpen { successes, probing: false }.word();
            // Only the probe itself changes this word.
            let _ = self.word.compare_exchange(word, idle, AcqRel, Acquire);
        }
    }

    /// The probe went well; whether the breaker closed.
    pub(crate) fn probe_succeeded(&self, settings: &CircuitBreaker) -> bool {
        let word = self.word.load(Acquire);
        let Phase::HalfOpen { successes, probing: true } = Phase::of(word) else { return false };
        let successes = successes + 1;
        let closes = successes >= u64::from(settings.successes);
        let next = if closes { Phase::Closed } else { Phase::HalfOpen { successes, probing: false } };
        if closes {
            self.failures.0.iter().for_each(|part| part.store(0, Relaxed));
        }
        self.word.compare_exchange(word, next.word(), AcqRel, Acquire).is_ok() && closes
    }

    /// A request failed; `probe`: the one that decides. Whether the breaker opened.
    pub(crate) fn failed(&self, probe: bool, now_ms: u64, settings: &CircuitBreaker) -> bool {
        let open = Phase::Open(now_ms + as_ms(settings.open_for)).word();
        if probe {
            let word = self.word.load(Acquire);
            let probing = matches!(Phase::of(word), Phase::HalfOpen { probing: true, .. });
            return probing && self.word.compare_exchange(word, open, AcqRel, Acquire).is_ok();
        }
        // Requests that began before it opened say nothing new.
        let closed = Phase::Closed.word();
        if self.word.load(Acquire) != closed || !self.count_failure(now_ms, settings) {
            return false;
        }
        self.word.compare_exchange(closed, open, AcqRel, Acquire).is_ok()
    }

    /// Has an open breaker let the next request through; whether it was open.
    pub(crate) fn half_open(&self) -> bool {
        let word = self.word.load(Acquire);
        let idle = Phase::HalfOpen { successes: 0, probing: false }.word();
        matches!(Phase::of(word), Phase::Open(_))
            && self.word.compare_exchange(word, idle, AcqRel, Acquire).is_ok()
    }

    /// Where one more worker counts, for as long as it keeps it.
    pub(crate) fn add_worker(&self) -> Arc<Successes> {
        let own = Arc::<Successes>::default();
        self.successes.rcu(|all| {
            let others = all.iter().flat_map(|all| all.iter()).filter(|other| other.strong_count() > 0);
            Some(Arc::new(others.cloned().chain([Arc::downgrade(&own)]).collect::<Vec<_>>()))
        });
        own
    }

    /// Whether there are too many with this one.
    fn count_failure(&self, now_ms: u64, settings: &CircuitBreaker) -> bool {
        let number = part_number(now_ms, settings);
        let _ = self.failures.part(number).fetch_update(AcqRel, Acquire, |word| Some(one_more(word, number)));
        let failures = self.failures.sum(number);
        if failures < u64::from(settings.failures) {
            return false;
        }
        let workers = self.successes.load();
        let workers = workers.iter().flat_map(|all| all.iter()).filter_map(Weak::upgrade);
        let successes: u64 = workers.map(|successes| successes.0.sum(number)).sum();
        failures * 100 >= (failures + successes) * u64::from(settings.share)
    }
}

// === impl Successes, Window ===

impl Successes {
    pub(crate) fn count(&self, now_ms: u64, settings: &CircuitBreaker) {
        let number = part_number(now_ms, settings);
        let part = self.0.part(number);
        part.store(one_more(part.load(Relaxed), number), Relaxed);
    }

    /// One that was counted has failed after all.
    pub(crate) fn take_back(&self) {
        let counted = self.0.0.iter().filter(|part| part.load(Relaxed) & COUNT > 0);
        if let Some(latest) = counted.max_by_key(|part| part.load(Relaxed)) {
            latest.store(latest.load(Relaxed) - 1, Relaxed);
        }
    }
}

impl Window {
    fn part(&self, number: u64) -> &AtomicU64 {
        &self.0[(number % PARTS) as usize]
    }

    /// Of the window that ends with this part.
    fn sum(&self, number: u64) -> u64 {
        let parts = self.0.iter().map(|part| part.load(Acquire));
        parts.filter(|word| number.wrapping_sub(word >> 32) & COUNT < PARTS).map(|word| word & COUNT).sum()
    }
}

/// 32 bits of time: at the shortest part, 1 ms, this is seven weeks before an old count could be met again.
fn part_number(now_ms: u64, settings: &CircuitBreaker) -> u64 {
    (now_ms / (as_ms(settings.window) / PARTS).max(1)) & COUNT
}

/// A part's word with one more in the part of this number.
fn one_more(word: u64, number: u64) -> u64 {
    if word >> 32 == number { word + u64::from(word & COUNT < COUNT) } else { number << 32 | 1 }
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

    fn fails(breaker: &Breaker, now_ms: u64) -> bool {
        breaker.failed(false, now_ms, &SETTINGS)
    }

    #[test]
    fn failures_within_the_window_open_it_and_time_half_opens_it() {
        let breaker = Breaker::default();
        assert!(!fails(&breaker, 1_000_000) && !fails(&breaker, 1_005_000));
        // The first is forgotten by now.
        assert!(!fails(&breaker, 1_010_500));
        assert_eq!(breaker.enter(1_010_500), Entry::Free);
        assert!(fails(&breaker, 1_011_000));
        assert_eq!(breaker.phase(1_011_000), Phase::Open(1_041_000));
        assert_eq!(breaker.enter(1_040_999), Entry::Refused);
        assert_eq!(breaker.phase(1_041_000), Phase::HalfOpen { successes: 0, probing: false });
        assert!(!fails(&breaker, 1_050_000), "a request from before it opened");
        assert_eq!(breaker.enter(1_050_000), Entry::Probe);
        assert!(breaker.failed(true, 1_050_000, &SETTINGS));
        assert_eq!(breaker.phase(1_050_000), Phase::Open(1_080_000));
    }

    #[test]
    fn failures_open_it_only_as_a_share_of_what_all_workers_had_within_the_window() {
        let breaker = Breaker::default();
        let workers = [breaker.add_worker(), breaker.add_worker()];
        let failures_until_open = |now| (1..1_000).find(|_| fails(&breaker, now));
        let close = |now| {
            assert!(breaker.half_open());
            while breaker.enter(now) == Entry::Probe {
                breaker.probe_succeeded(&SETTINGS);
            }
        };
        for now in [100_000, 200_000] {
            (0..30).for_each(|turn| workers[turn % 2].count(now, &SETTINGS));
            workers[0].take_back();
            assert_eq!(failures_until_open(now + 9_000), Some(29));
            close(now + 9_000);
            assert_eq!(failures_until_open(now + 10_000), Some(3), "the successes are forgotten");
            close(now + 10_000);
        }
    }

    #[test]
    fn one_request_at_a_time_closes_it_after_enough_successes() {
        let breaker = Breaker::default();
        let opened = (0..3).map(|_| fails(&breaker, 1_000)).collect::<Vec<_>>();
        assert_eq!(opened, [false, false, true]);
        let now = 31_000;
        assert_eq!([breaker.enter(now), breaker.enter(now)], [Entry::Probe, Entry::Refused]);
        breaker.give_back();
        assert_eq!([breaker.enter(now), breaker.enter(now)], [Entry::Probe, Entry::Refused]);
        assert!(!breaker.probe_succeeded(&SETTINGS));
        assert_eq!([breaker.enter(now), breaker.enter(now)], [Entry::Probe, Entry::Refused]);
        assert!(breaker.probe_succeeded(&SETTINGS));
        assert_eq!([breaker.enter(now), breaker.enter(now)], [Entry::Free, Entry::Free]);
        assert!(!fails(&breaker, now), "what was counted before is forgotten");
    }

    #[test]
    fn of_many_threads_one_is_the_probe() {
        const THREADS: usize = 8;
        let breaker = Breaker::default();
        for round in 1..200_u64 {
            let now = round * 100_000;
            while !fails(&breaker, now) {}
            let start = Barrier::new(THREADS);
            let probes: usize = std::thread::scope(|scope| {
                let enter = || {
                    start.wait();
                    usize::from(breaker.enter(now + 30_000) == Entry::Probe)
                };
                let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(enter)).collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).sum()
            });
            assert_eq!(probes, 1, "round {round}");
            breaker.probe_succeeded(&SETTINGS);
            assert_eq!(breaker.enter(now + 30_000), Entry::Probe);
            assert!(breaker.probe_succeeded(&SETTINGS));
        }
    }
}
