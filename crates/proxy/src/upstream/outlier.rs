//! Outlier detection, which ejects an endpoint after consecutive errors.
//!
//! As in Envoy, the n-th ejection lasts n times `eject_for`, up to [`EJECTION_DURATION_MAX`], and each `eject_for`
//! without an ejection decrements n. All workers share the state without locks, and do not write it while
//! there are no errors.

use std::{
    sync::atomic::{
        AtomicBool, AtomicU32, AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
    time::Duration,
};

use gogate_config::document::Outlier as Settings;

/// The longest ejection, unless `eject_for` itself is longer.
const EJECTION_DURATION_MAX: Duration = Duration::from_secs(300);

/// The consecutive-error count given to an endpoint whose ejection ends early. It exceeds any threshold, so
/// one more error ejects the endpoint again.
const PROBATION_ERROR_COUNT: u32 = u32::MAX / 2;

/// The outlier detection state of an endpoint.
#[derive(Debug, Default)]
pub(crate) struct OutlierState {
    in_a_row: AtomicU32,
    ejections: AtomicU32,
    until_ms: AtomicU64,
    is_ejection_overdue: AtomicBool,
}

impl OutlierState {
    /// Returns the end of the current ejection in milliseconds, or `None` if the endpoint is not ejected.
    pub(crate) fn ejected_until(&self, now_ms: u64) -> Option<u64> {
        Some(self.until_ms.load(Acquire)).filter(|until| *until > now_ms)
    }

    /// Returns whether the endpoint keeps failing, and would be ejected if other ejections had not used up `max_ejected_percent`.
    pub(super) fn is_ejection_overdue(&self) -> bool {
        self.is_ejection_overdue.load(Relaxed)
    }

    /// Records that `max_ejected_percent` has prevented an ejection, and returns whether that is new.
    pub(super) fn mark_ejection_overdue(&self) -> bool {
        !self.is_ejection_overdue.swap(true, Relaxed)
    }

    /// Counts a success, and returns whether an ejection was overdue until now.
    pub(crate) fn record_success(&self) -> bool {
        if self.in_a_row.load(Relaxed) != 0 {
            self.in_a_row.store(0, Relaxed);
        }
        self.is_ejection_overdue() && self.is_ejection_overdue.swap(false, Relaxed)
    }

    /// Counts an error, and returns whether the ejection threshold is reached.
    pub(crate) fn record_failure(&self, settings: &Settings) -> bool {
        self.in_a_row.fetch_add(1, Relaxed).saturating_add(1) >= settings.consecutive_errors
    }

    /// Ends an ejection early, and returns whether there was one. The endpoint is ejected again if its next
    /// request fails.
    pub(crate) fn end_ejection(&self, now_ms: u64) -> bool {
        let was_out = self.until_ms.fetch_min(now_ms, Release) > now_ms;
        if was_out {
            self.in_a_row.store(PROBATION_ERROR_COUNT, Relaxed);
        }
        was_out
    }

    /// Continues an ejection that the previous process has begun.
    pub(super) fn resume_ejection(&self, until_ms: u64) {
        self.ejections.store(1, Relaxed);
        self.until_ms.store(until_ms, Release);
    }

    /// Ejects the endpoint and returns the duration. The caller must prevent concurrent calls.
    pub(crate) fn eject(&self, now_ms: u64, settings: &Settings) -> Duration {
        let eject_for_ms = settings.eject_for.as_millis().max(1) as u64;
        let since_return = now_ms.saturating_sub(self.until_ms.load(Relaxed));
        let forgiven = u32::try_from(since_return / eject_for_ms).unwrap_or(u32::MAX);
        let ejections = self.ejections.load(Relaxed).saturating_sub(forgiven).saturating_add(1);
        let longest = EJECTION_DURATION_MAX.max(settings.eject_for);
        let time = settings.eject_for.saturating_mul(ejections).min(longest);
        self.ejections.store(ejections, Relaxed);
        self.is_ejection_overdue.store(false, Relaxed);
        self.in_a_row.store(0, Relaxed);
        self.until_ms.store(now_ms + time.as_millis() as u64, Release);
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_errors_eject_for_increasing_durations() {
        let settings =
            Settings { consecutive_errors: 3, eject_for: Duration::from_secs(30), max_ejected_percent: 50 };
        let outlier = OutlierState::default();
        assert!(!outlier.record_failure(&settings) && !outlier.record_failure(&settings));
        outlier.record_success();
        assert!(
            !outlier.record_failure(&settings)
                && !outlier.record_failure(&settings)
                && outlier.record_failure(&settings)
        );
        let mut now = 1_000;
        for seconds in [30, 60, 90] {
            assert_eq!(outlier.eject(now, &settings), Duration::from_secs(seconds));
            assert_eq!(outlier.ejected_until(now + seconds * 1_000 - 1), Some(now + seconds * 1_000));
            now += seconds * 1_000;
            assert_eq!(outlier.ejected_until(now), None);
        }
        // After 60 s without an ejection, two of the three earlier ejections are forgotten, so the next lasts
        // 2 * 30 s.
        assert_eq!(outlier.eject(now + 60_000, &settings), Duration::from_secs(60));
        for _ in 0..20 {
            outlier.eject(now + 60_000, &settings);
        }
        assert_eq!(outlier.eject(now + 60_000, &settings), EJECTION_DURATION_MAX);
    }
}
