//! Durations counted into fixed buckets, without allocation.

use std::time::Duration;

use prometheus::proto::{Bucket, Histogram as HistogramProto};
use serde::{Deserialize, Serialize};

/// Upper bounds of the duration histograms, in seconds.
pub const DURATION_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// [`DURATION_BUCKETS`] in microseconds, for counting without floats.
const DURATION_BUCKETS_US: [u64; 14] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Upper bounds of [`StreamDurations`], in seconds.
const STREAM_BUCKETS: [f64; 7] = [1.0, 10.0, 60.0, 600.0, 3600.0, 21_600.0, 86_400.0];

/// Durations counted into [`DURATION_BUCKETS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The non-cumulative count of each bucket. The last bucket has no upper bound.
    buckets: [u64; DURATION_BUCKETS.len() + 1],
    sum_us: u64,
}

/// A histogram of the durations of long-lived streams.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamDurations {
    /// The non-cumulative count of each bucket. The last bucket has no upper bound.
    buckets: [u64; STREAM_BUCKETS.len() + 1],
    sum_seconds: f64,
}

impl Histogram {
    /// Counts one duration.
    pub fn observe(&mut self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = DURATION_BUCKETS_US.iter().position(|bound| us <= *bound);
        self.buckets[bucket.unwrap_or(DURATION_BUCKETS.len())] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    /// Returns the number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Estimates a quantile in seconds like Prometheus' `histogram_quantile`, by linear interpolation and
    /// capped at the last bound. Returns `None` if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let wanted = share * self.count() as f64;
        let (mut below, mut lower) = (0.0, 0.0);
        for (bound, count) in DURATION_BUCKETS.into_iter().zip(self.buckets) {
            let count = count as f64;
            if count > 0.0 && below + count >= wanted {
                return Some(lower + (bound - lower) * (wanted - below) / count);
            }
            (below, lower) = (below + count, bound);
        }
        (self.count() > 0).then_some(lower)
    }

    /// Returns the mean in seconds, or 0 if the histogram is empty.
    pub fn mean(&self) -> f64 {
        self.sum_us as f64 / 1e6 / self.count().max(1) as f64
    }

    /// Estimates the standard error of the mean in seconds. Each duration is assumed to be at the bound of its
    /// bucket that is farther from the mean, so that the estimate errs on the high side.
    pub fn standard_error(&self) -> f64 {
        let (mean, mut lower, mut squares) = (self.mean(), 0.0, 0.0);
        // The last bucket has no bound, but its mean cannot exceed the sum of all durations divided by its count.
        let longest = self.sum_us as f64 / 1e6 / self.buckets[DURATION_BUCKETS.len()].max(1) as f64;
        for (upper, count) in DURATION_BUCKETS.into_iter().chain([longest]).zip(self.buckets) {
            squares += count as f64 * f64::max(mean - lower, upper - mean).powi(2);
            lower = upper;
        }
        f64::sqrt(squares) / self.count().max(1) as f64
    }

    /// Adds the observations of another histogram.
    pub fn add(&mut self, other: &Histogram) {
        for (sum, more) in self.buckets.iter_mut().zip(other.buckets) {
            *sum += more;
        }
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    /// Returns the observations made since the earlier snapshot `before`.
    #[must_use]
    pub fn since(&self, before: &Histogram) -> Histogram {
        let mut since = *self;
        for (count, old) in since.buckets.iter_mut().zip(before.buckets) {
            *count = count.saturating_sub(old);
        }
        since.sum_us = since.sum_us.saturating_sub(before.sum_us);
        since
    }

    pub(super) fn prometheus_histogram(&self) -> HistogramProto {
        prometheus_histogram(&DURATION_BUCKETS, &self.buckets, self.sum_us as f64 / 1e6)
    }
}

impl StreamDurations {
    /// Records the duration of one finished stream.
    pub fn observe(&mut self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        self.buckets[STREAM_BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
        self.sum_seconds += seconds;
    }

    pub(super) fn prometheus_histogram(&self) -> HistogramProto {
        prometheus_histogram(&STREAM_BUCKETS, &self.buckets, self.sum_seconds)
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(sum, more)| *sum += more);
        self.sum_seconds += other.sum_seconds;
    }
}

/// Builds a Prometheus histogram from non-cumulative `counts`, whose last element is the overflow bucket.
fn prometheus_histogram(bounds: &[f64], counts: &[u64], sum: f64) -> HistogramProto {
    let mut cumulative = 0;
    let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(cumulative);
        bucket
    });
    let mut histogram = HistogramProto::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(sum);
    histogram
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let mut histogram = Histogram::default();
        for us in [500, 501, 10_000_000, 10_000_001] {
            histogram.observe(Duration::from_micros(us));
        }
        let proto = histogram.prometheus_histogram();
        let cumulative: Vec<u64> = proto.get_bucket().iter().map(Bucket::cumulative_count).collect();
        assert_eq!(cumulative, [1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 3]);
        assert_eq!(proto.get_sample_count(), 4);
    }

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        for ms in [3, 4, 7, 200] {
            histogram.observe(Duration::from_millis(ms));
        }
        // Two of the four durations are at most 5 ms, three at most 10 ms, and all at most 250 ms.
        for (share, seconds) in [(0.25, 0.00375), (0.5, 0.005), (0.75, 0.01), (1.0, 0.25)] {
            let estimate = histogram.quantile(share).unwrap();
            assert!((estimate - seconds).abs() < 1e-9, "{share}: {estimate}");
        }
        histogram.observe(Duration::from_secs(60));
        assert_eq!(histogram.quantile(1.0), Some(10.0), "the estimate is capped at the last bound");
    }
}
