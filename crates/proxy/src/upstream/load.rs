//! The load of an endpoint on the whole node: its requests in flight, its latency and its slow start.
//!
//! Workers write each of these only if a setting of the service reads it.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use gogate_config::document::{Balance, Service};

/// The time constant with which latency samples decay (Finagle's default for peak EWMA).
const LATENCY_DECAY_MS: f64 = 10_000.0;
/// The latency assumed for an endpoint that has requests in flight but has never responded.
const UNKNOWN_LATENCY_NS: f64 = 1e15;
/// How long `peak_ewma` avoids an endpoint after several error responses in a row.
const AVOIDANCE_PER_ERROR_MS: u64 = 1_000;
const AVOIDANCE_MAX_MS: u64 = 10_000;

/// The minimum fraction of its traffic that an endpoint gets during slow start (Envoy's default).
const SLOW_START_FRACTION_MIN: f64 = 0.1;
/// The values of [`SlowStart::up_since_ms`] for an endpoint that needs no slow start, and for one that is unavailable.
const WARM: u64 = 0;
const UNAVAILABLE: u64 = u64::MAX;

/// The statistics of an endpoint that load balancers and `pool.max_requests` read.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// The accesses are sequentially consistent, so that a request that ends and a request that begins to wait cannot both
    /// miss each other.
    in_flight: OnceLock<Arc<AtomicU32>>,
    /// The tie-breaker of `least_connections`: among equally loaded endpoints, the lowest value wins.
    pub(super) turn: AtomicU64,
    /// The bits of an `f64`. Concurrent samples may overwrite each other, which a moving average tolerates.
    latency_ns: AtomicU64,
    measured_ms: AtomicU64,
    previous_response_ns: AtomicU64,
    consecutive_errors: AtomicU32,
    failing_until_ms: AtomicU64,
}

/// The progress of an endpoint's slow start.
#[derive(Debug, Default)]
pub(crate) struct SlowStart {
    up_since_ms: AtomicU64,
    /// A fixed-point fraction that grows by the endpoint's current share whenever the balancer picks the endpoint. The endpoint
    /// takes the request when the fraction overflows.
    earned: AtomicU32,
}

/// Returns whether a setting of the service needs the node-wide number of requests in flight.
pub(super) fn counts_requests_in_flight(service: &Service) -> bool {
    service.pool.max_requests.is_some()
        || matches!(service.balance, Balance::LeastConnections | Balance::PeakEwma)
}

impl Load {
    /// Sets the counter of requests in flight, unless the endpoint already has one.
    pub(super) fn share_counter(&self, counter: impl FnOnce() -> Arc<AtomicU32>) {
        self.in_flight.get_or_init(counter);
    }

    /// Returns whether another subset of the service counts its requests to this endpoint too.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(self.counter()) > 1
    }

    fn counter(&self) -> &Arc<AtomicU32> {
        self.in_flight.get_or_init(Arc::default)
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight.get().map_or(0, |count| count.load(SeqCst))
    }

    pub(super) fn add_requests(&self, count: u32) {
        self.counter().fetch_add(count, SeqCst);
    }

    /// Adds a request, unless `limit` requests are in flight.
    pub(super) fn try_add_request(&self, limit: u32) -> bool {
        self.counter().try_update(SeqCst, SeqCst, |count| (count < limit).then(|| count + 1)).is_ok()
    }

    pub(super) fn remove_requests(&self, count: u32) {
        self.counter().fetch_sub(count, SeqCst);
    }

    /// Records the shorter of the last two response times as a latency sample. One slow request, such as a report, would otherwise
    /// keep all requests away from a fast endpoint for a minute.
    pub(super) fn record_response_time(&self, time: Duration, now_ms: u64) {
        self.consecutive_errors.store(0, Relaxed);
        let previous_ns = self.previous_response_ns.swap(time.as_nanos() as u64, Relaxed);
        let sample = if previous_ns == 0 { time } else { time.min(Duration::from_nanos(previous_ns)) };
        self.record_latency(sample, now_ms);
    }

    /// Records a latency sample. The average jumps up to a higher sample, and decays towards a lower one.
    pub(super) fn record_latency(&self, latency: Duration, now_ms: u64) {
        let (latency, before) = (latency.as_nanos() as f64, self.latency_ns());
        let old_weight = self.latency_decay_factor(now_ms);
        let mean =
            if latency > before { latency } else { before * old_weight + latency * (1.0 - old_weight) };
        self.latency_ns.store(mean.to_bits(), Relaxed);
        self.measured_ms.store(now_ms, Relaxed);
    }

    /// Returns the peak EWMA latency times the requests in flight, including a new one. The latency decays,
    /// so that a formerly slow endpoint is tried again.
    pub(super) fn peak_ewma_cost(&self, now_ms: u64) -> f64 {
        let (requests, latency) = (f64::from(self.in_flight()), self.latency_ns());
        if latency == 0.0 && requests > 0.0 {
            return UNKNOWN_LATENCY_NS * requests;
        }
        latency * self.latency_decay_factor(now_ms) * (requests + 1.0)
    }

    /// Records a response such as 500. Its latency is not recorded, because an endpoint that fails quickly would look fast.
    #[cold]
    pub(super) fn record_error_status(&self, now_ms: u64) {
        let errors = self.consecutive_errors.fetch_add(1, Relaxed).saturating_add(1);
        if errors > 1 {
            self.failing_until_ms
                .store(now_ms + (AVOIDANCE_PER_ERROR_MS * u64::from(errors)).min(AVOIDANCE_MAX_MS), Relaxed);
        }
    }

    /// Returns whether the endpoint's latest responses were errors, and recent ones.
    pub(super) fn is_failing(&self, now_ms: u64) -> bool {
        self.consecutive_errors.load(Relaxed) > 1 && now_ms < self.failing_until_ms.load(Relaxed)
    }

    fn latency_ns(&self) -> f64 {
        f64::from_bits(self.latency_ns.load(Relaxed))
    }

    fn latency_decay_factor(&self, now_ms: u64) -> f64 {
        (-(now_ms.saturating_sub(self.measured_ms.load(Relaxed)) as f64) / LATENCY_DECAY_MS).exp()
    }
}

impl SlowStart {
    /// Records whether the endpoint is available. The slow start begins with the first call that finds it available again.
    pub(super) fn note_availability(&self, is_up: bool, service: &Service, now_ms: u64) {
        let next = |since| match (service.slow_start, is_up) {
            (None, _) => Some(WARM),
            (Some(_), false) => Some(UNAVAILABLE),
            (Some(_), true) => (since == UNAVAILABLE).then_some(now_ms.max(WARM + 1)),
        };
        // An error means that there is nothing to change.
        let _ =
            self.up_since_ms.try_update(Relaxed, Relaxed, |since| next(since).filter(|next| *next != since));
    }

    /// Returns whether the endpoint takes this request. The fraction of requests that it takes grows linearly over `duration`.
    pub(super) fn admits_request(&self, duration: Duration, now_ms: u64) -> bool {
        let since_ms = self.up_since_ms.load(Relaxed);
        let share = now_ms.saturating_sub(since_ms) as f64 / (duration.as_secs_f64() * 1e3);
        if since_ms == WARM || share >= 1.0 {
            return true;
        }
        let step = (share.max(SLOW_START_FRACTION_MIN) * f64::from(u32::MAX)).ceil() as u32;
        self.earned.fetch_add(step, Relaxed).checked_add(step).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_ewma_rises_immediately_and_falls_gradually() {
        let load = Load::default();
        load.record_latency(Duration::from_millis(100), 0);
        load.record_latency(Duration::from_millis(1), 10_000);
        let mean = load.latency_ns();
        assert!((30e6..40e6).contains(&mean), "{mean}");
        load.record_latency(Duration::from_millis(50), 10_000);
        assert_eq!(load.latency_ns(), 50e6);
    }

    #[test]
    fn peak_ewma_rises_only_with_the_second_slow_response_in_a_row() {
        let load = Load::default();
        let latencies = [1, 1, 5_000, 1, 5_000, 4_000].map(|ms| {
            load.record_response_time(Duration::from_millis(ms), 0);
            load.latency_ns() / 1e6
        });
        assert_eq!(latencies, [1.0, 1.0, 1.0, 1.0, 1.0, 4_000.0]);
    }

    #[test]
    fn slow_start_begins_once_and_grows_linearly() {
        let duration = Duration::from_secs(10);
        let (service, start) =
            (Service { slow_start: Some(duration), ..Service::default() }, SlowStart::default());
        let admitted = |now| (0..100).filter(|_| start.admits_request(duration, now)).count();
        assert_eq!(admitted(1_000), 100, "an initial endpoint is warm");
        start.note_availability(false, &service, 1_000);
        start.note_availability(true, &service, 2_000);
        assert_eq!(admitted(2_000), 10);
        start.note_availability(true, &service, 7_000);
        assert_eq!([admitted(7_000), admitted(12_000)], [50, 100]);
    }
}
