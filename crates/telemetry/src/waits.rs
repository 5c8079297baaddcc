//! Counts how long clients wait, to distinguish a hanging release from impatient clients.
//!
//! Impatient clients cause more abandoned requests, but not more slow ones. A release therefore counts as hanging only if both
//! abandoned and slow requests have become more frequent.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The waiting times that are distinguished. Each is a little shorter than a usual timeout of clients.
pub const WAIT_THRESHOLDS: [Duration; 8] = [
    Duration::from_millis(90),
    Duration::from_millis(180),
    Duration::from_millis(450),
    Duration::from_millis(900),
    Duration::from_millis(1_800),
    Duration::from_millis(4_500),
    Duration::from_secs(9),
    Duration::from_secs(27),
];

/// The number of requests below the first threshold, and from each threshold to the next.
type Buckets = [u32; WAIT_THRESHOLDS.len() + 1];

/// The waiting times of the requests of one period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitCounts {
    answered: Buckets,
    abandoned: Buckets,
    /// The change in the number of requests that wait for a response from their service.
    open: i32,
}

/// The requests of a period in relation to one threshold.
#[derive(Debug, Clone, Copy)]
pub struct LongWaits {
    /// All requests, except those whose client left before the threshold, which show nothing about the service.
    pub sample_size: u64,
    /// The requests that lasted beyond the threshold.
    pub long: u64,
    /// The long requests whose client left without a complete response.
    pub unanswered: u64,
}

#[inline]
fn bucket_of(wait: Duration) -> usize {
    WAIT_THRESHOLDS.iter().take_while(|threshold| wait >= **threshold).count()
}

fn sum(buckets: &[u32]) -> u64 {
    buckets.iter().copied().map(u64::from).sum()
}

impl WaitCounts {
    /// Counts a request that has received a response of any status.
    #[inline]
    pub fn record_answered(&mut self, duration: Duration) {
        let count = &mut self.answered[bucket_of(duration)];
        *count = count.saturating_add(1);
    }

    /// Counts a request whose client has left after waiting this long for the gateway.
    pub fn record_abandoned(&mut self, wait: Duration) {
        let count = &mut self.abandoned[bucket_of(wait)];
        *count = count.saturating_add(1);
    }

    /// Counts requests that begin to wait for their service, or that stop waiting if `change` is negative.
    #[inline]
    pub fn add_open(&mut self, change: i32) {
        self.open = self.open.saturating_add(change);
    }

    /// Returns how many more requests wait for their service at the end of the period than at its start.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        u64::try_from(self.open).unwrap_or(0)
    }

    /// Returns the requests in relation to `threshold`, which must be zero or one of [`WAIT_THRESHOLDS`].
    #[must_use]
    pub fn beyond(&self, threshold: Duration) -> LongWaits {
        let first = bucket_of(threshold);
        let unanswered = sum(&self.abandoned[first..]);
        LongWaits {
            sample_size: sum(&self.answered) + unanswered,
            long: sum(&self.answered[first..]) + unanswered,
            unanswered,
        }
    }

    pub(crate) fn plus(&self, other: &Self) -> Self {
        Self { open: self.open.saturating_add(other.open), ..self.combine(other, u32::saturating_add) }
    }

    pub(crate) fn minus(&self, other: &Self) -> Self {
        Self { open: self.open.saturating_sub(other.open), ..self.combine(other, u32::saturating_sub) }
    }

    fn combine(&self, other: &Self, operation: fn(u32, u32) -> u32) -> Self {
        let combine =
            |own: Buckets, other: Buckets| std::array::from_fn(|index| operation(own[index], other[index]));
        Self {
            answered: combine(self.answered, other.answered),
            abandoned: combine(self.abandoned, other.abandoned),
            open: 0,
        }
    }
}
