//! Cluster metrics and latency histograms. Recording uses relaxed atomic additions, without locks or
//! allocation.

use std::{
    array,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The upper bounds of the latency histogram buckets, in seconds. The last bound is infinity.
pub const BUCKETS: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, f64::INFINITY];

/// A histogram of durations with the bounds in [`BUCKETS`].
#[derive(Debug, Default)]
pub(crate) struct DurationHistogram {
    buckets: [AtomicU64; BUCKETS.len()],
    sum_us: AtomicU64,
}

/// A snapshot of a duration histogram.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DurationTotals {
    /// The number of samples in each of [`BUCKETS`]. The counts are not cumulative.
    pub buckets: [u64; BUCKETS.len()],
    /// The sum of all samples, in seconds.
    pub sum_seconds: f64,
}

/// Metrics of this node, for `/metrics`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterMetrics {
    /// The current term.
    pub term: u64,
    /// Whether this node leads.
    pub is_leader: bool,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The time on the leader from submitting a batch until it is applied.
    pub commit: DurationTotals,
    /// The durations of the log's disk syncs.
    pub fsync: DurationTotals,
    /// The number of times that this node found its state to differ from other replicas.
    pub differences: u64,
}

impl DurationHistogram {
    pub(crate) fn record(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = BUCKETS.iter().position(|bound| seconds <= *bound).unwrap_or(BUCKETS.len() - 1);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    pub(crate) fn totals(&self) -> DurationTotals {
        #[expect(clippy::cast_precision_loss, reason = "a metric does not need full precision")]
        let sum_seconds = self.sum_us.load(Ordering::Relaxed) as f64 / 1e6;
        let buckets = array::from_fn(|bucket| self.buckets[bucket].load(Ordering::Relaxed));
        DurationTotals { buckets, sum_seconds }
    }
}
