//! How many connections clients may have.
//!
//! Job: a [`Permit`] is the right to one of them, counted for the node and for its listener. Invariants: nobody is
//! beyond the bounds of the document and of the process's descriptors and memory; when there is no more room, a client that waits
//! for a request is evicted for a new one. Neighbours: `listener` asks, `http1` and `tcp` hold it to the connection's
//! end, `http2_stream` asks for one more for each tunnel.

use std::{
    net::SocketAddr,
    rc::Rc,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::proxy::{
    exchange::server::Server,
    limiter::client_rates::ClientRates,
    worker::{
        descriptors::{Descriptors, Used},
        error::ProxyError,
        listener_state::ListenerState,
        memory::{self, UsedMemory},
    },
};

/// What a client's connection takes, with little to do.
const CLIENT_BYTES: usize = 4 << 10;

/// The reason in `gogate_rejections_total` of a connection that was closed for a new one.
const EVICTED: &str = "gave_way";

/// A listener as all workers share it.
#[derive(Debug)]
pub(crate) struct NodeListener {
    /// Where it is really bound to.
    pub(crate) address: SocketAddr,
    open: AtomicUsize,
    /// Made for the first connection under a rate.
    pub(crate) rates: OnceLock<ClientRates>,
}

/// A listener on one worker: its own part, and the one that all workers share.
#[derive(Debug, Clone)]
pub(crate) struct Listener {
    pub(crate) state: Rc<ListenerState>,
    pub(crate) node: Arc<NodeListener>,
}

/// The right to one of the node's client connections.
#[derive(Debug)]
pub(crate) struct Permit {
    listener: Rc<ListenerState>,
    node: Arc<NodeListener>,
    connections: Arc<AtomicUsize>,
    _used: Used,
    _memory: UsedMemory,
}

// === impl NodeListener ===

impl NodeListener {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { address, open: AtomicUsize::new(0), rates: OnceLock::new() }
    }
}

// === impl Permit ===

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
        state.opened();
        let _memory = UsedMemory::new(CLIENT_BYTES);
        let permit = Self { listener: state, node, connections, _used: Used::new(1), _memory };
        if of_listener >= listener_max {
            return Err(ProxyError::ListenerFull);
        }
        let is_short = Descriptors::are_scarce() || memory::is_scarce();
        if is_short {
            worker.is_short.set(true);
        }
        if is_short || of_node >= node_max.min(Descriptors::get().clients) {
            if !worker.deadlines.evict_longest_idle() {
                return Err(ProxyError::TooManyConnections);
            }
            worker.is_evicting.set(true);
            worker.metrics.reject(EVICTED);
            if Descriptors::are_spent() || memory::is_spent() {
                return Err(ProxyError::TooManyConnections);
            }
        }
        Ok(permit)
    }

    /// The right to one more, for a tunnel on a connection that carries several.
    pub(crate) fn another(&self, server: &Server) -> Result<Self, ProxyError> {
        let view = server.view();
        let listener = Listener { state: Rc::clone(&self.listener), node: Arc::clone(&self.node) };
        let listener_max =
            view.table.listener(self.listener.id).map_or(usize::MAX, |settings| settings.connections_max);
        Self::new(server, &listener, view.table.routing.limits.connections, listener_max)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        self.node.open.fetch_sub(1, Ordering::Relaxed);
        self.listener.closed();
    }
}
