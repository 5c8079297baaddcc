//! Per-worker identity and counters of a listener.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
};

use crate::worker::metrics::Counter;

/// One worker's state for a listener, shared by the listener's connections.
#[derive(Debug)]
pub struct ListenerState {
    /// Identifies the listener in routing tables.
    pub id: u64,
    /// The listener's name in the active configuration, used as a metric label.
    pub name: RefCell<Arc<str>>,
    /// The bytes received from clients on relayed connections.
    pub bytes_in: Counter,
    /// The bytes sent to clients on relayed connections.
    pub bytes_out: Counter,
    /// Whether the listener also accepts HTTP/3.
    pub serves_http3: Cell<bool>,
    /// Whether the listener has left the routing table, so that its connections cannot be served again.
    pub is_closed: Cell<bool>,
    accepted: Cell<u64>,
    open: Cell<u64>,
    streams: Cell<u64>,
    filled: Counter,
    /// TLS handshake counts by version and result.
    handshakes: RefCell<BTreeMap<(&'static str, &'static str), u64>>,
    /// The counts of dropped datagrams by reason.
    dropped_datagrams: RefCell<BTreeMap<&'static str, u64>>,
}

/// Counts an HTTP/2 stream as open until it is dropped.
#[derive(Debug)]
pub struct OpenStream(Rc<ListenerState>);

impl OpenStream {
    /// Counts an open stream of `listener` until the value is dropped.
    pub fn new(listener: &Rc<ListenerState>) -> Self {
        listener.streams.set(listener.streams.get() + 1);
        Self(Rc::clone(listener))
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.set(self.0.streams.get() - 1);
    }
}

impl ListenerState {
    /// Creates the state of a listener that has just opened.
    pub fn new(id: u64, name: Arc<str>) -> Rc<Self> {
        Rc::new(Self {
            id,
            name: RefCell::new(name),
            bytes_in: Counter::default(),
            bytes_out: Counter::default(),
            serves_http3: Cell::new(false),
            is_closed: Cell::new(false),
            accepted: Cell::new(0),
            open: Cell::new(0),
            streams: Cell::new(0),
            filled: Counter::default(),
            handshakes: RefCell::default(),
            dropped_datagrams: RefCell::default(),
        })
    }

    /// Returns the numbers of accepted and currently open connections.
    pub fn connection_counts(&self) -> (u64, u64) {
        (self.accepted.get(), self.open.get())
    }

    /// Returns the number of open HTTP/2 streams.
    pub fn open_stream_count(&self) -> u64 {
        self.streams.get()
    }

    /// Records that an HTTP/2 connection reached its stream limit.
    pub fn count_stream_limit_hit(&self) {
        self.filled.add(1);
    }

    /// Returns how often an HTTP/2 connection reached its stream limit.
    pub fn stream_limit_hits(&self) -> u64 {
        self.filled.get()
    }

    /// Counts a newly accepted connection.
    pub fn record_connection_opened(&self) {
        self.accepted.set(self.accepted.get() + 1);
        self.open.set(self.open.get() + 1);
    }

    /// Counts a TLS handshake by negotiated version and result.
    pub fn count_handshake(&self, version: &'static str, result: &'static str) {
        *self.handshakes.borrow_mut().entry((version, result)).or_default() += 1;
    }

    /// TLS handshakes so far, by version and result.
    pub fn tls_handshake_counts(&self) -> BTreeMap<(&'static str, &'static str), u64> {
        self.handshakes.borrow().clone()
    }

    /// Counts datagrams that a `udp` listener did not deliver.
    pub fn count_dropped_datagrams(&self, reason: &'static str, count: u64) {
        *self.dropped_datagrams.borrow_mut().entry(reason).or_default() += count;
    }

    /// Returns the numbers of dropped datagrams by reason.
    pub fn dropped_datagram_counts(&self) -> BTreeMap<&'static str, u64> {
        self.dropped_datagrams.borrow().clone()
    }

    /// Counts a connection that ended.
    pub fn record_connection_closed(&self) {
        self.open.set(self.open.get() - 1);
    }
}
