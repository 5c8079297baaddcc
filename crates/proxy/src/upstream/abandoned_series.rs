//! Measures for how long the clients of an endpoint have kept giving up, without any response in between.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use super::{outage::FAILURES_WITHOUT_RESPONSE_MAX, stall::StallDetector};

/// A request that is sent this long after the latest cancellation begins a new series, because idle time says nothing about an endpoint.
const GAP_MAX_MS: u64 = 10_000;

/// The consecutive requests to one endpoint whose clients have given up. Workers may overwrite each other's updates, which only
/// delays a verdict.
#[derive(Debug, Default)]
pub(super) struct AbandonedSeries {
    count: AtomicU32,
    first_sent_ms: AtomicU64,
    last_ended_ms: AtomicU64,
}

impl AbandonedSeries {
    /// Adds a request. Returns the time between the first request and this one, or `None` if the series is too short to mean anything.
    /// The wait of this request does not count, because long polls that begin together may also be cancelled together.
    pub(super) fn record(&self, stall: &StallDetector, sent_ms: u64, now_ms: u64) -> Option<u64> {
        if stall.has_responded_since(sent_ms) {
            return None;
        }
        let is_late = sent_ms > self.last_ended_ms.swap(now_ms, Relaxed) + GAP_MAX_MS;
        if is_late
            || self.count.load(Relaxed) == 0
            || stall.has_responded_since(self.first_sent_ms.load(Relaxed))
        {
            self.count.store(0, Relaxed);
            self.first_sent_ms.store(sent_ms, Relaxed);
        }
        let is_long = self.count.fetch_add(1, Relaxed) >= FAILURES_WITHOUT_RESPONSE_MAX - 1;
        is_long.then(|| sent_ms.saturating_sub(self.first_sent_ms.load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_ends_with_a_response_or_a_pause() {
        let (series, stall) = (AbandonedSeries::default(), StallDetector::default());
        let five_from = |start_ms: u64| {
            let spans = (0..5)
                .map(|second| start_ms + 1000 * second)
                .map(|sent_ms| series.record(&stall, sent_ms, sent_ms + 500));
            spans.flatten().collect::<Vec<_>>()
        };
        assert_eq!(five_from(1_000), [4_000]);
        assert_eq!(five_from(6_000), [5_000, 6_000, 7_000, 8_000, 9_000]);
        assert_eq!(five_from(60_000), [4_000]);
        stall.record_response(64_800);
        assert_eq!(five_from(65_000), [4_000]);
    }
}
