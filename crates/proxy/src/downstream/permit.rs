//! Limits the number of client connections.
//!
//! Each connection and each HTTP/2 tunnel holds a [`Permit`], which counts against the limits of its listener
//! and of the node. At the node's limit, or when file descriptors or memory are scarce, a new connection
//! evicts an idle connection.

use std::{
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use gogate_http::{
    head::client_address::client_network_key,
    memory::{
        Kind, Reservation, memory_max,
        pressure::{self, Relief},
    },
    worker::{
        Worker,
        descriptors::{Descriptors, UsedDescriptors},
        error::ProxyError,
        listener_state::ListenerState,
    },
};

use crate::{
    downstream::distribution::Distributor, exchange::server::Server, limiter::client_rates::ClientRates,
    routing::listener::CompiledListener,
};

/// Maximum number of clients per listener whose connection rate is tracked.
const RATE_TRACKED_CLIENTS_MAX: usize = 32_768;

/// While memory is scarce, connections are evicted if they have been idle for this long. A client that sends requests
/// more often keeps its connection.
const MEMORY_EVICTION_IDLE_TIME: Duration = Duration::from_secs(1);
/// While memory is so short that transfers are closed, connections are evicted if they have been idle for this long. A new
/// client still has time to send its request.
const URGENT_EVICTION_IDLE_TIME: Duration = Duration::from_millis(200);
/// The time for a handshake, a request head or the end of a response while memory is scarce. It allows for lost packets.
const MEMORY_EVICTION_WAITING_TIME: Duration = Duration::from_secs(5);
/// Waiting connections lose that time when less than the limit divided by this number is left until the node refuses everything.
/// Otherwise a flood of silent connections would lock out all other clients.
const LAST_MEMORY_DIVISOR: usize = 50;

/// The `reason` label in `gogate_rejections_total` for an idle connection that was evicted to admit a new
/// connection.
const EVICTION_REASON: &str = "gave_way";

/// The state of a listener that all workers share.
#[derive(Debug)]
pub(crate) struct NodeListener {
    /// The bound address, with the actual port if port 0 was requested.
    pub(crate) address: SocketAddr,
    open: AtomicUsize,
    pub(super) distributor: Distributor,
    /// Per-client connection rates, allocated when a rate limit first applies.
    rates: OnceLock<(ClientRates, Reservation)>,
}

/// A worker's handle to a listener, combining the worker's own state with the state that all workers share.
#[derive(Debug, Clone)]
pub(crate) struct Listener {
    pub(crate) state: Rc<ListenerState>,
    pub(crate) node: Arc<NodeListener>,
}

/// A slot under the connection limits, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    listener: Rc<ListenerState>,
    node: Arc<NodeListener>,
    connections: Arc<AtomicUsize>,
    descriptor: UsedDescriptors,
    worker: usize,
}

impl NodeListener {
    pub(crate) fn new(address: SocketAddr, workers: usize) -> Self {
        Self {
            address,
            open: AtomicUsize::new(0),
            distributor: Distributor::new(workers),
            rates: OnceLock::new(),
        }
    }

    /// Returns the number of the listener's connections on all workers.
    pub(super) fn open_connections(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    /// Counts a new connection against the listener's `connection_rate` and `budget`.
    #[inline]
    pub(super) fn check_connection_rate(
        &self,
        settings: &CompiledListener,
        client: IpAddr,
        worker: &Worker,
    ) -> Result<(), ProxyError> {
        if let Some(rate) = settings.rate {
            let now = Instant::now();
            let (rates, _) = self.rates.get_or_init(|| {
                let rates = ClientRates::new(RATE_TRACKED_CLIENTS_MAX, now);
                let memory = Reservation::new(Kind::RateLimits, rates.size_bytes());
                (rates, memory)
            });
            rates
                .take(client_network_key(client), rate.rate, rate.burst, now)
                .map_err(|_| ProxyError::ConnectionRate)?;
        }
        match &settings.budget {
            Some(budget) if !budget.admit_connection(client, Instant::now(), &worker.metrics) => {
                Err(ProxyError::ConnectionRate)
            }
            _ => Ok(()),
        }
    }
}

impl Permit {
    pub(crate) fn new(
        server: &Server,
        listener: &Listener,
        node_max: usize,
        listener_max: usize,
    ) -> Result<Self, ProxyError> {
        let Listener { state, node } = listener.clone();
        let (worker, connections) = (&server.worker, Arc::clone(&server.node.connections));
        let of_node = connections.fetch_add(1, Ordering::Relaxed);
        let of_listener = node.open.fetch_add(1, Ordering::Relaxed);
        state.record_connection_opened();
        node.distributor.count_opened(worker.number);
        let permit = Self {
            listener: state,
            node,
            connections,
            descriptor: UsedDescriptors::new(1),
            worker: worker.number,
        };
        if of_listener >= listener_max {
            return Err(ProxyError::ListenerFull);
        }
        if Relief::CloseIdle.is_needed() {
            worker.is_evicting.set(evict_for_memory(worker));
            if pressure::refuses_everything() {
                return Err(ProxyError::TooManyConnections);
            }
        }
        let is_short = Descriptors::are_scarce();
        if is_short {
            worker.is_short.set(true);
        }
        if is_short || of_node >= node_max || Descriptors::is_client_limit_reached(of_node) {
            if !worker.deadlines.evict_longest_idle() {
                return Err(ProxyError::TooManyConnections);
            }
            worker.is_evicting.set(true);
            worker.metrics.count_rejection(EVICTION_REASON);
            if Descriptors::are_exhausted() {
                return Err(ProxyError::TooManyConnections);
            }
        }
        Ok(permit)
    }

    /// Returns the permit of a UDP session, whose client has no socket of its own.
    pub(crate) fn without_descriptor(self) -> Self {
        self.descriptor.remove(1);
        self
    }

    /// Acquires an additional permit for a tunnel on a multiplexed connection.
    pub(crate) fn acquire_for_tunnel(&self, server: &Server) -> Result<Self, ProxyError> {
        let view = server.view();
        let listener = Listener { state: Rc::clone(&self.listener), node: Arc::clone(&self.node) };
        let listener_max =
            view.table.listener(self.listener.id).map_or(usize::MAX, |settings| settings.connections_max);
        Self::new(server, &listener, view.table.routing.limits.connections, listener_max)
    }
}

/// Closes the worker's longest idle connection to free its memory. Returns `false` if no connection has been idle for long.
pub(super) fn evict_for_memory(worker: &Worker) -> bool {
    let time =
        if Relief::CloseSlow.is_needed() { URGENT_EVICTION_IDLE_TIME } else { MEMORY_EVICTION_IDLE_TIME };
    let is_nearly_full = Relief::Refuse.bytes_until_needed() < memory_max() / LAST_MEMORY_DIVISOR;
    let waiting_time = if is_nearly_full { time } else { MEMORY_EVICTION_WAITING_TIME };
    let is_evicted = worker.deadlines.evict_idle_for(time, waiting_time);
    if is_evicted {
        worker.metrics.count_rejection(EVICTION_REASON);
    }
    is_evicted
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        self.node.open.fetch_sub(1, Ordering::Relaxed);
        self.node.distributor.count_closed(self.worker);
        self.listener.record_connection_closed();
    }
}
