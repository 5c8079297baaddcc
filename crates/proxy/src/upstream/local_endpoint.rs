//! The per-worker state of an endpoint: its connection pool, its metrics, and a copy of its availability.

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Instant,
};

use gogate_config::document::Pool as Bounds;
use gogate_http::worker::metrics::{EndpointMetrics, WorkerMetrics};
use gogate_telemetry::traffic::{RequestTotals, UpstreamConnections};

use crate::upstream::{
    breaker::SuccessCounter,
    endpoint::{Availability, EndpointState},
    outage::Outage,
    pool::Pool,
    target::Target,
};

/// One worker's state for an endpoint.
#[derive(Debug)]
pub(crate) struct LocalEndpoint {
    /// A hash of the endpoint's address, copied from [`Target::id`].
    pub(crate) id: u64,
    pub(crate) address: Arc<str>,
    /// The pool is created on first use, because many endpoints of a large registry get no requests.
    pool: OnceCell<Rc<Pool>>,
    is_removed: Cell<bool>,
    /// The number of this worker's requests and streams.
    in_flight: Cell<u32>,
    /// Whether `in_flight` is included in the endpoint's node-wide load.
    is_counted: Cell<bool>,
    /// The metrics are allocated on the first request.
    metrics: OnceCell<Rc<EndpointMetrics>>,
    /// This worker's success counter for the circuit breaker, allocated on first use.
    successes: OnceCell<Arc<SuccessCounter>>,
    pub(crate) state: Arc<EndpointState>,
    pub(super) standing: Cell<Standing>,
    /// Whether the balancer picks among this endpoint and others.
    pub(super) is_candidate: Cell<bool>,
    /// Whether the endpoint and this node are known to be in different zones.
    pub(super) is_in_other_zone: Cell<bool>,
    /// The addresses that have refused datagrams, if the endpoint is a name that is looked up for each session.
    pub(crate) refused_addresses: RefCell<Vec<SocketAddr>>,
}

/// What an endpoint's [`Availability`] means for its selection. Workers update it whenever the service's version changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Up,
    HalfOpen,
    /// The endpoint receives requests only if no other endpoint is available.
    LastResort(Option<Outage>),
    Down(Outage),
    /// The endpoint receives no requests, not even as a last resort.
    Excluded,
}

/// What the health of a service's endpoints means for an open UDP session at one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionStanding {
    /// The endpoint receives new sessions.
    Preferred,
    /// The endpoint is a backup or in another zone, and the preferred endpoints are available.
    Spare,
    /// The endpoint's instance is disabled.
    Draining,
    /// No other endpoint would be better.
    LastResort,
    /// The endpoint refuses clients, and another endpoint is up.
    Refusing,
    /// The endpoint does not respond, and another endpoint is up.
    Unresponsive,
    /// The endpoint is unhealthy or ejected, or its circuit breaker is open.
    Excluded,
}

/// An endpoint that may take requests now.
#[derive(Debug)]
pub(crate) struct CandidateEndpoint {
    pub(crate) endpoint: Rc<LocalEndpoint>,
    pub(crate) weight: u32,
}

impl Standing {
    /// Returns whether the endpoint may receive requests even if other endpoints work.
    pub(super) fn is_available(self) -> bool {
        matches!(self, Self::Up | Self::HalfOpen)
    }

    pub(super) fn of(availability: Availability) -> Self {
        match availability {
            Availability::Up => Self::Up,
            Availability::HalfOpen => Self::HalfOpen,
            Availability::Unproven(outage) => Self::LastResort(outage.map(|outage| outage.kind)),
            Availability::Down(outage) => Self::Down(outage.kind),
            Availability::Unhealthy | Availability::Ejected(_) | Availability::Open(_) => Self::Excluded,
        }
    }

    pub(super) fn outage(self) -> Option<Outage> {
        match self {
            Self::Down(outage) | Self::LastResort(Some(outage)) => Some(outage),
            _ => None,
        }
    }

    /// Returns whether the endpoint may receive any requests. `is_last_resort` is true if no endpoint is available.
    pub(super) fn is_candidate(self, is_last_resort: bool) -> bool {
        match self {
            Self::Up | Self::HalfOpen | Self::Down(_) => true,
            Self::LastResort(_) => is_last_resort,
            Self::Excluded => false,
        }
    }
}

impl LocalEndpoint {
    /// Creates the state. `metrics` continues the counters of an earlier endpoint with the same address.
    pub(crate) fn new(
        target: &Target,
        state: Arc<EndpointState>,
        metrics: Option<Rc<EndpointMetrics>>,
    ) -> Self {
        Self {
            id: target.id,
            address: Arc::clone(&target.address),
            pool: OnceCell::new(),
            is_removed: Cell::new(false),
            in_flight: Cell::new(0),
            is_counted: Cell::new(false),
            metrics: metrics.map_or_else(OnceCell::new, OnceCell::from),
            successes: OnceCell::new(),
            state,
            standing: Cell::new(Standing::Up),
            is_candidate: Cell::new(false),
            is_in_other_zone: Cell::new(false),
            refused_addresses: RefCell::default(),
        }
    }

    /// Returns the connection pool, or `None` if the endpoint was never selected.
    pub(crate) fn pool(&self) -> Option<&Rc<Pool>> {
        self.pool.get()
    }

    /// Creates the connection pool if it does not exist yet.
    pub(crate) fn ensure_pool(&self, new: impl FnOnce() -> Rc<Pool>) {
        self.pool.get_or_init(|| {
            let pool = new();
            // If a reload has removed the endpoint, close the new pool so that it keeps no idle connections.
            // Requests that predate the reload can still get here.
            if self.is_removed.get() {
                pool.close();
            }
            pool
        });
    }

    pub(crate) fn metrics(&self) -> &Rc<EndpointMetrics> {
        self.metrics.get_or_init(Rc::default)
    }

    /// Returns this worker's success counter for the circuit breaker.
    pub(crate) fn breaker_success_counter(&self) -> &SuccessCounter {
        self.successes.get_or_init(|| self.state.breaker.register_success_counter())
    }

    /// Returns whether the endpoint has left its service.
    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.get()
    }

    /// Closes the idle connections and stops pooling new ones.
    pub(crate) fn close(&self) {
        self.is_removed.set(true);
        if let Some(pool) = self.pool() {
            pool.close();
        }
    }

    /// Retires an endpoint that was removed at `since`. Requests in flight finish and are still counted.
    pub(crate) fn retire(&self, service: &Arc<str>, metrics: &WorkerMetrics, since: Instant) {
        self.close();
        if self.metrics.get().is_some() || self.in_flight() > 0 {
            metrics.retain_removed_endpoint(service, &self.address, self.metrics(), since);
        }
    }

    /// Returns the endpoint's metrics, or `None` if this worker has not used it.
    pub(crate) fn request_totals(&self) -> Option<RequestTotals> {
        let (active, idle) = self.pool().map_or((0, 0), |pool| pool.active_and_idle_counts());
        let connections = UpstreamConnections { active: active as u64, idle: idle as u64 };
        let counted = self.metrics.get().map(|metrics| metrics.request_totals());
        (counted.is_some() || connections != UpstreamConnections::default())
            .then(|| RequestTotals { connections, ..counted.unwrap_or_default() })
    }

    /// Returns the number of this worker's requests and streams.
    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight.get()
    }

    /// Returns whether this worker's requests count in the endpoint's node-wide load.
    pub(super) fn is_counted(&self) -> bool {
        self.is_counted.get()
    }

    /// Starts or stops counting this worker's requests in the node-wide load, including those that are in flight.
    pub(super) fn set_counted(&self, is_counted: bool) {
        match (self.is_counted.replace(is_counted), is_counted) {
            (false, true) => self.state.load.add_requests(self.in_flight()),
            (true, false) => self.state.load.remove_requests(self.in_flight()),
            _ => {}
        }
    }

    /// Adds a request to the node-wide load. Returns `false` if `limit` requests are in flight.
    #[inline]
    pub(super) fn try_reserve(&self, limit: Option<u32>) -> bool {
        !self.is_counted() || self.state.load.try_add_request(limit.unwrap_or(u32::MAX))
    }

    pub(super) fn cancel_reservation(&self) {
        if self.is_counted() {
            self.state.load.remove_requests(1);
        }
    }

    /// Assigns a request to this worker, after [`Self::try_reserve`] on any worker.
    pub(super) fn start_request(&self) {
        self.in_flight.set(self.in_flight() + 1);
    }

    pub(super) fn finish_request(&self) {
        self.in_flight.set(self.in_flight() - 1);
        self.cancel_reservation();
    }

    /// Returns whether `pool.max_connections` lets this worker send another request, or open another stream, without waiting.
    #[inline]
    pub(super) fn has_free_connection(&self, bounds: &Bounds, is_stream: bool) -> bool {
        (self.in_flight() as usize) < bounds.max_connections
            || self.pool().is_none_or(|pool| pool.has_free_connection(bounds, is_stream))
    }
}
