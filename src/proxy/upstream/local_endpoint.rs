//! One endpoint as one worker knows it.
//!
//! Job: [`LocalEndpoint`] has the worker's connections to it, its metrics, and what balancers go by ([`Load`]).
//! Neighbours: `upstream` keeps one for each endpoint of a service, `balance` picks among the [`Candidate`]s.

use std::{
    cell::{Cell, OnceCell},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    proxy::{
        upstream::{breaker::Successes, endpoint::EndpointState, pool::Pool, target::Target},
        worker::metrics::{EndpointMetrics, WorkerMetrics},
    },
    telemetry::traffic::{RequestTotals, UpstreamConnections},
};

/// What a new or recovered endpoint gets at least of its share (Envoy's default).
const RAMP_MIN: f64 = 0.1;
/// After so long, a latency counts for a third (Finagle's default for its peak EWMA).
const LATENCY_DECAY: Duration = Duration::from_secs(10);
/// What an endpoint costs that has requests under way and has not responded to any yet.
const UNKNOWN_NS: f64 = 1e15;

/// An endpoint is silent if it has responded to nothing during so many requests, and others have responded to requests that came so
/// much later than the first of these. One alone may be a long poll; the more there are, the sooner it is known.
const SILENCE: [(u32, Duration); 2] = [(2, Duration::from_millis(750)), (8, Duration::from_millis(50))];

/// One worker's part of an endpoint.
#[derive(Debug)]
pub(crate) struct LocalEndpoint {
    /// As [`Target::id`].
    pub(crate) id: u64,
    pub(crate) address: Arc<str>,
    /// Made when it is first selected: a registry may have many endpoints that get no request.
    pool: OnceCell<Rc<Pool>>,
    has_left: Cell<bool>,
    pub(crate) load: Load,
    /// Made at the first request.
    metrics: OnceCell<Rc<EndpointMetrics>>,
    /// The same, where there is a circuit breaker.
    successes: OnceCell<Arc<Successes>>,
    pub(crate) state: Arc<EndpointState>,
    /// Whether it is more to a request than a candidate: half-open, or on its way to its full share.
    pub(crate) special: Cell<bool>,
    pub(crate) was_up: Cell<bool>,
    pub(crate) ramp: Cell<Option<Ramp>>,
}

/// On its way to its full share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ramp {
    pub(crate) since: Instant,
    /// How much of the next turn it has earned.
    pub(crate) earned: f64,
}

/// An endpoint that may take requests now.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) endpoint: Rc<LocalEndpoint>,
    pub(crate) weight: u32,
}

/// What balancers know of an endpoint.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) in_flight: Cell<u32>,
    /// Its place among the candidates; none while it may not take requests.
    pub(crate) candidate: Cell<Option<usize>>,
    /// When it would have its next turn, in `least_connections`' own time.
    pub(crate) turn: Cell<u64>,
    /// How many requests `weighted_round_robin` owed it when the candidates last changed.
    pub(crate) owed: Cell<f64>,
    latency_ns: Cell<f64>,
    measured: Cell<Instant>,
    /// Requests that wait for the head of a response.
    waiting: Cell<u32>,
    /// Requests since its last response, also those that were given up, and when the first of them came.
    since_response: Cell<(u32, Instant)>,
}

// === impl LocalEndpoint ===

impl LocalEndpoint {
    /// `metrics`: what was counted for its address before.
    pub(crate) fn new(
        target: &Target,
        state: Arc<EndpointState>,
        metrics: Option<Rc<EndpointMetrics>>,
    ) -> Self {
        Self {
            id: target.id,
            address: Arc::clone(&target.address),
            pool: OnceCell::new(),
            has_left: Cell::new(false),
            load: Load::default(),
            metrics: metrics.map_or_else(OnceCell::new, OnceCell::from),
            successes: OnceCell::new(),
            state,
            special: Cell::new(false),
            was_up: Cell::new(false),
            ramp: Cell::new(None),
        }
    }

    /// Its connections; none: it was never selected.
    pub(crate) fn pool(&self) -> Option<&Rc<Pool>> {
        self.pool.get()
    }

    /// Gives it a pool unless it has one.
    pub(crate) fn make_pool(&self, new: impl FnOnce() -> Rc<Pool>) {
        self.pool.get_or_init(|| {
            let pool = new();
            // A request may select from the plan that it began with.
            if self.has_left.get() {
                pool.close();
            }
            pool
        });
    }

    /// What this worker counts for it.
    pub(crate) fn metrics(&self) -> &Rc<EndpointMetrics> {
        self.metrics.get_or_init(Rc::default)
    }

    /// What this worker counts for its circuit breaker.
    pub(crate) fn successes(&self) -> &Successes {
        self.successes.get_or_init(|| self.state.breaker.add_worker())
    }

    /// From now on it keeps no connection.
    pub(crate) fn close(&self) {
        self.has_left.set(true);
        if let Some(pool) = self.pool() {
            pool.close();
        }
    }

    /// Its service has it no longer, since then. What is under way goes on, and is counted.
    pub(crate) fn leave(&self, service: &Arc<str>, metrics: &WorkerMetrics, since: Instant) {
        self.close();
        if self.metrics.get().is_some() || self.load.in_flight.get() > 0 {
            metrics.keep_endpoint(service, &self.address, self.metrics(), since);
        }
    }

    /// Its metrics for a scrape; none: it has had nothing to do here.
    pub(crate) fn traffic(&self) -> Option<RequestTotals> {
        let (active, idle) = self.pool().map_or((0, 0), |pool| pool.counts());
        let connections = UpstreamConnections { active: active as u64, idle: idle as u64 };
        let counted = self.metrics.get().map(|metrics| metrics.traffic());
        (counted.is_some() || connections != UpstreamConnections::default())
            .then(|| RequestTotals { connections, ..counted.unwrap_or_default() })
    }

    /// Whether a turn that came is taken: so many of them as the endpoint's present share is of its full one.
    pub(crate) fn takes_turn(&self, now: Instant, slow_start: Duration) -> bool {
        let Some(ramp) = self.ramp.get() else { return true };
        let share = now.saturating_duration_since(ramp.since).as_secs_f64() / slow_start.as_secs_f64();
        let earned = ramp.earned + share.max(RAMP_MIN);
        let taken = earned >= 1.0;
        let earned = if taken { earned - 1.0 } else { earned };
        self.ramp.set((share < 1.0).then_some(Ramp { earned, ..ramp }));
        taken
    }
}

// === impl Load ===

impl Default for Load {
    fn default() -> Self {
        Self {
            in_flight: Cell::new(0),
            candidate: Cell::new(None),
            turn: Cell::new(0),
            owed: Cell::new(0.0),
            latency_ns: Cell::new(0.0),
            measured: Cell::new(Instant::now()),
            waiting: Cell::new(0),
            since_response: Cell::new((0, Instant::now())),
        }
    }
}

impl Load {
    pub(crate) fn candidate(&self) -> Option<usize> {
        self.candidate.get()
    }

    pub(crate) fn set_candidate(&self, place: Option<usize>) {
        self.candidate.set(place);
    }

    pub(crate) fn add_request(&self, now: Instant) {
        self.in_flight.set(self.in_flight.get() + 1);
        self.waiting.set(self.waiting.get() + 1);
        let (requests, first) = self.since_response.get();
        self.since_response.set((requests.saturating_add(1), if requests == 0 { now } else { first }));
    }

    /// A request waits no longer for the head of a response.
    pub(crate) fn settle_request(&self, has_response: bool) {
        self.waiting.set(self.waiting.get().saturating_sub(1));
        if has_response {
            self.since_response.update(|(_, first)| (0, first));
        }
    }

    /// Whether it hangs, or is paused; `served`: when the latest request came that any endpoint has responded to. Once nobody waits
    /// for it any more, it gets one request to show that it is back.
    pub(crate) fn is_silent(&self, served: Instant) -> bool {
        let (requests, first) = self.since_response.get();
        self.waiting.get() > 0
            && SILENCE.iter().any(|(least, time)| requests >= *least && served > first + *time)
    }

    pub(crate) fn remove_request(&self) {
        self.in_flight.set(self.in_flight.get() - 1);
    }

    /// Takes a latency into account: a higher one at once, a lower one by and by.
    pub(crate) fn measure(&self, latency: Duration, now: Instant) {
        let latency = latency.as_nanos() as f64;
        let kept = self.decay(now);
        let before = self.latency_ns.get();
        let mean = if latency > before { latency } else { before * kept + latency * (1.0 - kept) };
        self.latency_ns.set(mean);
        self.measured.set(now);
    }

    /// The peak-sensitive mean of latencies times the requests that would be under way. What was measured long
    /// ago counts little, so that an endpoint that was slow once is tried again.
    pub(crate) fn cost(&self, now: Instant) -> f64 {
        let requests = f64::from(self.in_flight.get());
        let latency = self.latency_ns.get();
        if latency == 0.0 && requests > 0.0 {
            return UNKNOWN_NS * requests;
        }
        latency * self.decay(now) * (requests + 1.0)
    }

    fn decay(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.measured.get());
        (-elapsed.as_secs_f64() / LATENCY_DECAY.as_secs_f64()).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_more_requests_have_no_response_the_sooner_an_endpoint_is_silent() {
        for (requests, ms, expected) in
            [(1, 60_000, false), (2, 700, false), (2, 800, true), (8, 60, true), (500, 40, false)]
        {
            let (load, now) = (Load::default(), Instant::now());
            (0..requests).for_each(|_| load.add_request(now));
            assert_eq!(load.is_silent(now + Duration::from_millis(ms)), expected, "{requests} in {ms} ms");
        }
    }

    #[test]
    fn a_silent_endpoint_whose_clients_gave_up_gets_one_request_at_a_time_until_it_responds() {
        let (load, now) = (Load::default(), Instant::now());
        let later = now + Duration::from_secs(5);
        load.add_request(now);
        for _ in 0..3 {
            load.settle_request(false);
            assert!(!load.is_silent(later));
            load.add_request(later);
            assert!(load.is_silent(later));
        }
        load.settle_request(true);
        (0..10).for_each(|_| load.add_request(later));
        assert!(!load.is_silent(later));
    }

    #[test]
    fn a_low_latency_pulls_the_mean_down_by_and_by_and_a_high_one_up_at_once() {
        let (load, now) = (Load::default(), Instant::now());
        load.measure(Duration::from_millis(100), now);
        load.measure(Duration::from_millis(1), now + LATENCY_DECAY);
        let mean = load.latency_ns.get();
        assert!((30e6..40e6).contains(&mean), "{mean}");
        load.measure(Duration::from_millis(50), now + LATENCY_DECAY);
        assert_eq!(load.latency_ns.get(), 50e6);
    }
}
