//! Tracks an endpoint that requests have shown to be down, which needs no configuration.
//!
//! An endpoint with an outage is avoided while others are available. It receives one trial request from time to time, on
//! whichever worker, and the outage ends when a request succeeds.

use std::{
    sync::atomic::{
        AtomicU32, AtomicU64,
        Ordering::{AcqRel, Acquire, Relaxed},
    },
    time::Duration,
};

use gogate_backoff::Backoff;
use serde::{Deserialize, Serialize};

/// The pause before a trial request. It doubles with each trial, up to [`TRIAL_PAUSE_DOUBLINGS_MAX`] times.
const TRIAL_BACKOFF: Backoff = Backoff::unbounded(Duration::from_secs(1));
const TRIAL_PAUSE_DOUBLINGS_MAX: u64 = 3;

/// An outage ends if a trial has been due for this long. Otherwise, an idle service would raise alerts long after its recovery.
const EXPIRY_MS: u64 = 30_000;

/// The number of consecutive failures without any response that begin an outage.
pub(super) const FAILURES_WITHOUT_RESPONSE_MAX: u32 = 5;

/// The way in which an endpoint is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outage {
    /// Connections cannot be established.
    Refusing = 1,
    /// The endpoint accepts connections, but requests end with a reset, a timeout or an invalid response.
    Dropping = 2,
    /// The endpoint leaves requests unanswered while other endpoints respond.
    Hanging = 3,
}

/// The outage of an endpoint, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct OutageState {
    /// The bits of a [`CurrentOutage`], or 0.
    word: AtomicU64,
    failures_without_response: AtomicU32,
}

/// An outage with its schedule of trial requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CurrentOutage {
    pub(crate) kind: Outage,
    doublings: u64,
    pub(crate) next_trial_ms: u64,
}

impl CurrentOutage {
    /// Returns the time at which the outage ends unless a request fails before.
    pub(crate) fn expires_at_ms(self) -> u64 {
        self.next_trial_ms + EXPIRY_MS
    }

    fn with_pause(kind: Outage, doublings: u64, now_ms: u64) -> Self {
        let doublings = doublings.min(TRIAL_PAUSE_DOUBLINGS_MAX);
        let pause = TRIAL_BACKOFF.delay(doublings as u32);
        Self { kind, doublings, next_trial_ms: now_ms + pause.as_millis() as u64 }
    }

    fn to_bits(self) -> u64 {
        self.next_trial_ms << 4 | self.doublings << 2 | self.kind as u64
    }

    fn from_bits(word: u64, now_ms: u64) -> Option<Self> {
        let kind = match word & 3 {
            0 => return None,
            1 => Outage::Refusing,
            2 => Outage::Dropping,
            _ => Outage::Hanging,
        };
        Some(Self { kind, doublings: word >> 2 & 3, next_trial_ms: word >> 4 })
            .filter(|outage| now_ms < outage.expires_at_ms())
    }
}

impl OutageState {
    pub(crate) fn current(&self, now_ms: u64) -> Option<CurrentOutage> {
        CurrentOutage::from_bits(self.word.load(Acquire), now_ms)
    }

    /// Returns the kind of the outage that no success has ended, even if that outage has expired.
    pub(super) fn latest_kind(&self) -> Option<Outage> {
        self.current(0).map(|outage| outage.kind)
    }

    /// Begins or continues an outage, and returns whether its kind is new.
    ///
    /// The pause between trials does not grow if the failure `is_harmless`, which means that the request lost no time and can
    /// go to another endpoint.
    pub(super) fn record(&self, kind: Outage, is_harmless: bool, now_ms: u64) -> bool {
        let next = |word| {
            let before = CurrentOutage::from_bits(word, now_ms).filter(|_| !is_harmless);
            Some(
                CurrentOutage::with_pause(kind, before.map_or(0, |before| before.doublings), now_ms)
                    .to_bits(),
            )
        };
        let (Ok(before) | Err(before)) = self.word.try_update(AcqRel, Acquire, next);
        CurrentOutage::from_bits(before, now_ms).is_none_or(|before| before.kind != kind)
    }

    /// Counts a request that failed on an open connection without a response. Returns whether that makes the endpoint down.
    pub(super) fn count_failure_without_response(&self) -> bool {
        self.failures_without_response.fetch_add(1, Relaxed) >= FAILURES_WITHOUT_RESPONSE_MAX - 1
    }

    /// Returns whether a request has failed without a response since the last response.
    pub(super) fn has_failure_without_response(&self) -> bool {
        self.failures_without_response.load(Relaxed) > 0
    }

    /// Returns whether a request may be sent as a trial now.
    pub(crate) fn is_trial_due(&self, now_ms: u64) -> bool {
        self.current(now_ms).is_none_or(|outage| outage.next_trial_ms <= now_ms)
    }

    /// Makes the caller's request the trial that is due. Returns `false` if another request has become that trial.
    pub(super) fn claim_trial(&self, now_ms: u64) -> bool {
        let word = self.word.load(Acquire);
        let Some(outage) = CurrentOutage::from_bits(word, now_ms) else { return true };
        let next = CurrentOutage::with_pause(outage.kind, outage.doublings + 1, now_ms).to_bits();
        outage.next_trial_ms <= now_ms && self.word.compare_exchange(word, next, AcqRel, Acquire).is_ok()
    }

    /// Records a response, and returns whether it has ended an outage.
    ///
    /// Only the response to a trial shows that connections succeed again, because a process that shuts down closes its port
    /// first and then completes its requests.
    #[inline]
    pub(super) fn record_response(&self, is_trial: bool) -> bool {
        if self.failures_without_response.load(Relaxed) != 0 {
            self.failures_without_response.store(0, Relaxed);
        }
        self.end_if(|kind| is_trial || kind != Outage::Refusing as u64)
    }

    /// Records that a connection was established, and returns whether that has ended an outage.
    pub(super) fn record_connection(&self) -> bool {
        self.end_if(|kind| kind == Outage::Refusing as u64)
    }

    /// Ends any outage, and returns whether there was one.
    pub(super) fn end(&self) -> bool {
        self.end_if(|_| true)
    }

    #[inline]
    fn end_if(&self, is_over: impl Fn(u64) -> bool) -> bool {
        self.word.try_update(AcqRel, Acquire, |word| (word != 0 && is_over(word & 3)).then_some(0)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the trials in the first 30 s of an outage, if each trial fails at once.
    fn trial_times(is_harmless: bool) -> Vec<u64> {
        let state = OutageState::default();
        assert!(state.record(Outage::Refusing, is_harmless, 0));
        let fails = |now: &u64| state.claim_trial(*now) && !state.record(Outage::Refusing, is_harmless, *now);
        (0..30_000).filter(fails).collect()
    }

    #[test]
    fn trials_become_rarer_only_if_they_hurt_a_request() {
        assert_eq!(trial_times(false), [1_000, 3_000, 7_000, 15_000, 23_000]);
        assert_eq!(trial_times(true), (1..30).map(|second| second * 1_000).collect::<Vec<_>>());
    }

    #[test]
    fn an_outage_outlasts_its_pause_and_expires_without_requests() {
        let state = OutageState::default();
        state.record(Outage::Hanging, false, 0);
        assert!(state.current(30_999).is_some() && state.is_trial_due(30_999));
        assert_eq!(state.current(31_000), None);
        assert!(state.record(Outage::Hanging, false, 31_000), "a new outage begins");
    }

    #[test]
    fn each_kind_of_outage_ends_only_with_its_own_evidence() {
        let state = OutageState::default();
        state.record(Outage::Refusing, true, 0);
        assert!(!state.record_response(false) && state.record_connection());
        state.record(Outage::Dropping, false, 0);
        assert!(!state.record_connection() && state.record_response(false));
        assert!(!state.end());
    }

    #[test]
    fn a_response_interrupts_a_series_of_failures() {
        let state = OutageState::default();
        let failures_until_down = || (1..100).find(|_| state.count_failure_without_response());
        assert!(!state.count_failure_without_response());
        state.record_response(false);
        assert_eq!([failures_until_down(), failures_until_down()], [Some(5), Some(1)]);
    }
}
