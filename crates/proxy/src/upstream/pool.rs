//! One worker's pool of connections to one endpoint.
//!
//! A request takes the most recently used idle connection, so that the others can expire. Otherwise it opens
//! a connection, or queues once `max_connections` exist. The pool may briefly exceed `max_idle`, because
//! bursts would otherwise keep closing and reopening connections.
//!
//! Connections that the endpoint has closed are not handed out. The pool of a removed endpoint holds no idle
//! connections.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::VecDeque,
    rc::{Rc, Weak},
    sync::Arc,
    task::{Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::document::Pool as Bounds;
use gogate_http::{
    memory::pressure::Relief,
    net::{io::Io, socket},
    worker::{
        Worker,
        descriptors::{Descriptors, UsedDescriptors},
        error::ProxyError,
    },
};
use tokio::io::AsyncWriteExt;

use crate::upstream::{
    connection::Connection,
    endpoint::EndpointState,
    fastcgi::{connection::FastCgiConnection, socket::FastCgiSocket, stderr::StderrLog},
    forbidden::ForbiddenAddresses,
    http1::Http1Connection,
    http2::Http2Session,
    target::{Target, TargetResolution, open_unix_socket},
    transport::{HandshakeError, Transport},
};

/// Maximum number of requests that are queued because an endpoint has `max_connections`. Further requests get 503.
const QUEUED_REQUESTS_MAX: usize = 1024;
/// The number of requests that may be queued even while memory is scarce, so that ordinary traffic can wait for a new connection.
const QUEUED_REQUESTS_MIN: usize = 32;
/// The idle timeout of connections in excess of `max_idle`.
const SURPLUS_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A single-threaded pool of connections to one endpoint.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) target: Target,
    pub(crate) transport: Transport,
    state: Arc<EndpointState>,
    #[expect(
        clippy::vec_box,
        reason = "a connection moves between pool, request and waiter; its box does not"
    )]
    idle: RefCell<Vec<Box<Connection>>>,
    /// The number of HTTP connections, idle or in use.
    open: UsedDescriptors,
    waiters: RefCell<VecDeque<Rc<QueuedRequest>>>,
    /// The number of TCP relays and upgraded connections.
    streams: UsedDescriptors,
    /// The HTTP/2 connections. Each counts once against the connection limit.
    sessions: RefCell<Vec<Rc<Http2Session>>>,
    /// Whether an HTTP/2 connection is being opened or awaits SETTINGS. New requests queue meanwhile.
    is_opening: Cell<bool>,
    /// The service's `max_connections`, as last passed to [`Pool::take`].
    open_max: Cell<usize>,
    /// Whether the last connect found no free local port, so that the warning is logged only once.
    lacks_ports: Cell<bool>,
    /// The rate limit for the error output of a FastCGI endpoint.
    stderr: OnceCell<Rc<StderrLog>>,
    is_closed: Cell<bool>,
}

/// A permit for one TCP relay or upgraded connection to the endpoint.
#[derive(Debug)]
pub(crate) struct StreamPermit(Rc<Pool>);

/// A permit for one connection under the pool's limit, and the connection itself once it is open. Dropping
/// this value closes the connection.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    connection: Option<Box<Connection>>,
    pool: Rc<Pool>,
    /// Whether the service's configuration allows connection reuse (`max_idle` is above 0).
    reusable: bool,
    /// Whether this value no longer counts against the pool's connection limit, so that `drop` must not
    /// release a slot.
    slot_transferred: bool,
}

/// Exists while a new HTTP/2 connection waits for the backend's SETTINGS. Dropping it assigns streams to the
/// requests that queued meanwhile.
struct PendingSettingsGuard(Weak<Pool>);

#[derive(Debug)]
struct QueuedRequest {
    pooled: RefCell<Option<PooledConnection>>,
    waker: RefCell<Waker>,
}

/// Removes a waiter from the queue when its request is cancelled.
struct QueuedRequestGuard {
    pool: Rc<Pool>,
    waiter: Rc<QueuedRequest>,
}

impl Pool {
    pub(crate) fn new(target: Target, transport: Transport, state: Arc<EndpointState>) -> Rc<Self> {
        Rc::new(Self {
            target,
            transport,
            state,
            idle: RefCell::default(),
            open: UsedDescriptors::default(),
            waiters: RefCell::default(),
            streams: UsedDescriptors::default(),
            sessions: RefCell::default(),
            is_opening: Cell::new(false),
            open_max: Cell::new(0),
            lacks_ports: Cell::new(false),
            stderr: OnceCell::new(),
            is_closed: Cell::new(false),
        })
    }

    /// Connects, sends the optional PROXY `header` and performs the TLS handshake. The caller must apply a
    /// timeout.
    pub(crate) async fn dial(
        &self,
        header: Option<&[u8]>,
        worker: &Worker,
        forbidden: &ForbiddenAddresses,
    ) -> Result<Io, ProxyError> {
        let opened = self.target.open(forbidden).await;
        let lacks_ports = matches!(opened, Err(ProxyError::NoLocalPort));
        if !self.lacks_ports.replace(lacks_ports) && lacks_ports {
            let endpoint = &*self.target.address;
            tracing::warn!(
                endpoint,
                "no local port is left for connections to an endpoint: widen net.ipv4.ip_local_port_range"
            );
        }
        let mut tcp = opened?;
        if let Some(header) = header {
            tcp.write_all(header).await.map_err(|_| ProxyError::ConnectFailed)?;
        }
        let io = match &self.transport.tls {
            None => Io::Tcp(tcp),
            Some(tls) => {
                let connected = Box::pin(tls.connect(&self.target.host, tcp, &worker.handshakes.turns)).await;
                connected.map_err(|HandshakeError { error, reason }| {
                    if self.state.may_log_cause() {
                        tracing::warn!(endpoint = %self.target.address, %reason, "TLS handshake with an endpoint failed");
                    }
                    error
                })?
            }
        };
        self.state.record_connection();
        Ok(io)
    }

    /// Returns whether `max_connections` allows another request, or another relayed stream, without waiting.
    pub(super) fn has_free_connection(&self, bounds: &Bounds, is_stream: bool) -> bool {
        if is_stream {
            return self.streams.get() < bounds.max_streams;
        }
        self.open.get() < bounds.max_connections
            || !self.idle.borrow().is_empty()
            || self.sessions.borrow().iter().any(|session| session.has_stream_capacity())
    }

    /// Takes a usable idle connection. A request that cannot be retried gets only a connection that the endpoint is
    /// unlikely to be closing.
    pub(crate) fn take_idle(
        self: &Rc<Self>,
        bounds: &Bounds,
        now: Instant,
        is_repeatable: bool,
    ) -> Option<PooledConnection> {
        if self.transport.is_http2 {
            return Some(PooledConnection::new(self, Some(self.reserve_http2_stream()?), true));
        }
        loop {
            let connection = self.idle.borrow_mut().pop()?;
            let idle_for = now.saturating_duration_since(connection.idle_since());
            if !is_repeatable && !self.is_safe_to_reuse(&connection, idle_for, now) {
                // Put the connection back and stop searching, because all other connections have been idle
                // even longer.
                self.idle.borrow_mut().push(connection);
                return None;
            }
            if idle_for < connection.idle_reuse_limit() && connection.is_usable() {
                return Some(PooledConnection::new(self, Some(connection), bounds.max_idle > 0));
            }
            drop(PooledConnection::new(self, None, bounds.max_idle > 0));
        }
    }

    /// Returns whether the endpoint has announced how long it keeps `connection` open, or has kept another one open for longer.
    fn is_safe_to_reuse(&self, connection: &Connection, idle_for: Duration, now: Instant) -> bool {
        let observed = &self.state.idle_time;
        if connection.idle_reuse_limit() != Duration::MAX || idle_for <= observed.reuse_limit() {
            return true;
        }
        if let Some(oldest) = self.idle.borrow().first() {
            observed.record(now.saturating_duration_since(oldest.idle_since()), oldest.is_usable());
        }
        idle_for <= observed.reuse_limit()
    }

    /// Acquires the right to use one connection, which the caller may still have to open. At
    /// `max_connections`, this closes an idle connection or waits. The caller must apply a timeout.
    pub(crate) async fn take(self: &Rc<Self>, bounds: &Bounds) -> Result<PooledConnection, ProxyError> {
        if self.transport.is_http2 {
            if let Some(pooled) = self.take_idle(bounds, Instant::now(), true) {
                return Ok(pooled);
            }
            self.open_max.set(bounds.max_connections);
            if self.is_opening.get() || self.open.get() >= bounds.max_connections {
                return self.wait_for_slot().await;
            }
            self.is_opening.set(true);
        }
        if self.open.get() < bounds.max_connections {
            self.open.add(1);
            return Ok(PooledConnection::new(self, None, bounds.max_idle > 0));
        }
        let oldest = {
            let mut idle = self.idle.borrow_mut();
            (!idle.is_empty()).then(|| idle.remove(0))
        };
        if oldest.is_some() {
            return Ok(PooledConnection::new(self, None, bounds.max_idle > 0));
        }
        self.wait_for_slot().await
    }

    /// Reserves a stream on an HTTP/2 connection that has capacity.
    fn reserve_http2_stream(&self) -> Option<Box<Connection>> {
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| !session.is_closing());
        self.open.remove(before - sessions.len());
        let may_open = self.open.get() < self.open_max.get();
        let is_suitable = |session: &&Rc<Http2Session>| {
            session.has_stream_capacity() && !(may_open && session.may_be_out_of_window())
        };
        let session = sessions.iter().find(is_suitable)?;
        Some(Box::new(Connection::Http2(session.reserve_stream())))
    }

    /// Returns whether an HTTP/2 connection is being opened.
    pub(crate) fn is_opening(&self) -> bool {
        self.is_opening.get()
    }

    /// Returns when the newest working HTTP/2 connection was opened.
    pub(crate) fn last_established_at(&self) -> Option<Instant> {
        self.sessions.borrow().iter().rev().find_map(|session| session.established_at())
    }

    /// Assigns free HTTP/2 streams to queued requests. If none is free, the first request may open another
    /// connection.
    fn dispatch_http2_waiters(self: &Rc<Self>) {
        while !self.waiters.borrow().is_empty() {
            let stream = self.reserve_http2_stream();
            let is_full = stream.is_none();
            if is_full {
                if self.is_opening.get() || self.open.get() >= self.open_max.get() {
                    return;
                }
                self.is_opening.set(true);
                self.open.add(1);
            }
            // Ignore the result, because handing over the stream fails only if no request is queued.
            let _ = self.pass_slot_to_waiter(stream, true);
            if is_full {
                return;
            }
        }
    }

    /// Waits until another request releases its slot, together with its connection if that is reusable.
    async fn wait_for_slot(self: &Rc<Self>) -> Result<PooledConnection, ProxyError> {
        let queued = self.waiters.borrow().len();
        if queued >= QUEUED_REQUESTS_MAX && !self.is_opening.get() {
            return Err(ProxyError::PoolOverload);
        }
        if queued >= QUEUED_REQUESTS_MIN && Relief::Degrade.is_needed() {
            return Err(ProxyError::OutOfMemory);
        }
        let waiter =
            Rc::new(QueuedRequest { pooled: RefCell::new(None), waker: RefCell::new(Waker::noop().clone()) });
        self.waiters.borrow_mut().push_back(Rc::clone(&waiter));
        let waiting = QueuedRequestGuard { pool: Rc::clone(self), waiter };
        std::future::poll_fn(|cx| match waiting.waiter.pooled.borrow_mut().take() {
            Some(pooled) => Poll::Ready(Ok(pooled)),
            None => {
                waiting.waiter.waker.borrow_mut().clone_from(cx.waker());
                Poll::Pending
            }
        })
        .await
    }

    /// Returns a permit for a relayed connection, or `None` at `max_streams`.
    pub(crate) fn try_acquire_relay_permit(self: &Rc<Self>, bounds: &Bounds) -> Option<StreamPermit> {
        if self.streams.get() >= bounds.max_streams {
            return None;
        }
        self.streams.add(1);
        Some(StreamPermit(Rc::clone(self)))
    }

    /// Drops idle connections that are closed, expired or surplus. A shortage of memory or file descriptors
    /// lowers the idle timeout to `idle_time_max`.
    pub(crate) fn sweep(&self, bounds: &Bounds, now: Instant, idle_time_max: Duration) {
        let idle_timeout = bounds.idle_timeout.min(idle_time_max);
        let mut idle = self.idle.borrow_mut();
        let before = idle.len();
        // Count the idle connections above `max_idle`. The oldest come first in the list, and get the shorter
        // timeout.
        let mut surplus = before.saturating_sub(bounds.max_idle);
        idle.retain(|connection| {
            let timeout = match surplus {
                0 => idle_timeout,
                _ => SURPLUS_IDLE_TIMEOUT.min(idle_timeout),
            };
            surplus = surplus.saturating_sub(1);
            let idle_for = now.saturating_duration_since(connection.idle_since());
            let is_open = connection.is_usable();
            self.state.idle_time.record(idle_for, is_open);
            is_open && idle_for < timeout.min(connection.idle_reuse_limit())
        });
        self.open.remove(before - idle.len());
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| {
            let idle_for = session.idle_since().map(|since| now.saturating_duration_since(since));
            !session.is_closing() && idle_for.is_none_or(|idle_for| idle_for < idle_timeout)
        });
        self.open.remove(before - sessions.len());
    }

    /// Closes idle connections now, and busy connections when their requests finish. A backend that is
    /// shutting down may wait for its connections to close.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.close_idle_connections();
    }

    pub(super) fn close_idle_connections(&self) {
        let idle = self.idle.take();
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| session.idle_since().is_none());
        self.open.remove(idle.len() + before - sessions.len());
    }

    /// Returns the numbers of active and idle connections.
    pub(crate) fn active_and_idle_counts(&self) -> (usize, usize) {
        let sessions = self.sessions.borrow();
        let idle_sessions = sessions.iter().filter(|session| session.idle_since().is_some()).count();
        let idle = self.idle.borrow().len() + idle_sessions;
        (self.open.get() - idle + self.streams.get(), idle)
    }

    /// Gives a connection, or the right to open one, to the first queued request. Returns `Err(connection)`
    /// if no request is queued.
    fn pass_slot_to_waiter(
        self: &Rc<Self>,
        connection: Option<Box<Connection>>,
        reusable: bool,
    ) -> Result<(), Option<Box<Connection>>> {
        let Some(waiter) = self.waiters.borrow_mut().pop_front() else { return Err(connection) };
        *waiter.pooled.borrow_mut() = Some(PooledConnection::new(self, connection, reusable));
        waiter.waker.borrow().wake_by_ref();
        Ok(())
    }
}

impl PooledConnection {
    fn new(pool: &Rc<Pool>, connection: Option<Box<Connection>>, reusable: bool) -> Self {
        // An HTTP/2 stream does not count against the connection limit, because its shared connection already
        // does.
        let slot_transferred = matches!(connection.as_deref(), Some(Connection::Http2(_)));
        Self { connection, pool: Rc::clone(pool), reusable, slot_transferred }
    }

    /// Returns the connection, or `None` if it has not been opened yet.
    pub(crate) fn connection(&mut self) -> Option<&mut Connection> {
        self.connection.as_deref_mut()
    }

    /// Opens the connection and sends the optional PROXY `header`. The caller must apply a timeout.
    pub(crate) async fn connect(
        &mut self,
        header: Option<&[u8]>,
        worker: &Worker,
        forbidden: &ForbiddenAddresses,
    ) -> Result<(), ProxyError> {
        let Pool { target, transport, .. } = &*self.pool;
        if let TargetResolution::Socket(path) = &target.location
            && transport.fastcgi.is_some()
            && transport.tls.is_none()
            && header.is_none()
        {
            let socket = open_unix_socket(path).await?;
            self.pool.state.record_connection();
            self.use_for_fastcgi(FastCgiSocket::Unregistered(socket), worker);
            return Ok(());
        }
        let io = self.pool.dial(header, worker, forbidden).await?;
        if self.pool.transport.fastcgi.is_some() {
            self.use_for_fastcgi(FastCgiSocket::ReadWrite(io), worker);
            return Ok(());
        }
        socket::enable_tcp_keepalive(io.tcp());
        if !self.pool.transport.is_http2 {
            self.connection = Some(Box::new(Connection::Http1(Http1Connection::new(io, &worker.buffers))));
            return Ok(());
        }
        let settings_guard = || PendingSettingsGuard(Rc::downgrade(&self.pool));
        let session =
            Box::pin(Http2Session::open(io, settings_guard)).await.map_err(|_| ProxyError::UpstreamReset)?;
        self.connection = Some(Box::new(Connection::Http2(session.reserve_stream())));
        self.slot_transferred = true;
        self.pool.sessions.borrow_mut().push(session);
        Ok(())
    }

    fn use_for_fastcgi(&mut self, socket: FastCgiSocket, worker: &Worker) {
        let stderr = self.pool.stderr.get_or_init(Rc::default);
        let connection = FastCgiConnection::new(socket, &worker.buffers, &self.pool.target.address, stderr);
        self.connection = Some(Box::new(Connection::FastCgi(connection)));
    }

    /// Waits for another request's connection, after this node failed to connect for lack of descriptors or
    /// ports. If the result has no connection, one was just closed, so the caller can try connecting again.
    pub(crate) async fn wait_for_released_connection(
        mut self,
        bounds: &Bounds,
        error: ProxyError,
    ) -> Result<Self, ProxyError> {
        // Look for an idle connection first. The search also closes unusable connections, which frees their
        // descriptors.
        let idle = self.pool.take_idle(bounds, Instant::now(), true);
        if idle.is_none() && self.pool.open.get() == 1 {
            // Fail instead of waiting, because the pool has no other connection that could become free.
            return Err(error);
        }
        // Release this pool slot without waking a queued request, because that request could not open a
        // connection either.
        self.slot_transferred = true;
        self.pool.is_opening.set(false);
        self.pool.open.remove(1);
        match idle {
            Some(pooled) => Ok(pooled),
            None => self.pool.wait_for_slot().await,
        }
    }

    /// Returns the number of remaining response bytes, if known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        self.connection.as_ref().map_or(Some(0), |connection| connection.data_left())
    }

    /// Returns whether the rest of the response is known to have arrived.
    #[inline]
    pub(crate) fn has_whole_body(&self) -> bool {
        match self.connection.as_deref() {
            Some(Connection::Http1(connection)) => connection.has_whole_body(),
            _ => self.data_left() == Some(0),
        }
    }

    /// Finishes a request. Returns the connection if authentication has bound it to the client, and otherwise
    /// releases it to the pool.
    pub(crate) fn release_unless_client_bound(mut self) -> Option<Self> {
        let is_kept = |connection: &&mut Box<Connection>| {
            connection.is_bound_to_client() && connection.is_usable() && !self.pool.is_closed.get()
        };
        let Some(connection) = self.connection.as_mut().filter(is_kept) else {
            self.give_back();
            return None;
        };
        connection.mark_idle();
        Some(self)
    }

    /// Whether the connection can carry another request.
    pub(crate) fn is_usable(&self) -> bool {
        !self.pool.is_closed.get()
            && self.connection.as_ref().is_some_and(|connection| connection.is_usable())
    }

    /// Returns the connection to the pool, or closes it if it is not reusable or is bound to a client.
    pub(crate) fn give_back(mut self) {
        let is_wanted = !self.pool.waiters.borrow().is_empty();
        let is_usable = |connection: &mut Box<Connection>| {
            self.reusable
                && !connection.is_bound_to_client()
                && connection.is_usable()
                && (is_wanted || !(Descriptors::are_scarce() || self.pool.is_closed.get()))
        };
        let Some(mut connection) = self.connection.take_if(is_usable) else { return };
        connection.mark_idle();
        if let Err(Some(connection)) = self.pool.pass_slot_to_waiter(Some(connection), self.reusable) {
            self.pool.idle.borrow_mut().push(connection);
        }
        self.slot_transferred = true;
    }

    /// Moves the connection and its pool slot into a new value.
    pub(crate) fn take(&mut self) -> Self {
        let slot_transferred = std::mem::replace(&mut self.slot_transferred, true);
        Self {
            connection: self.connection.take(),
            pool: Rc::clone(&self.pool),
            reusable: false,
            slot_transferred,
        }
    }

    /// Detaches the connection for relaying after a 101 response, and releases its pool slot.
    pub(crate) fn into_stream(mut self) -> Option<(Io, Bytes, StreamPermit)> {
        let (io, early) = self.connection.take()?.into_tunnel()?;
        self.pool.streams.add(1);
        Some((io, early, StreamPermit(Rc::clone(&self.pool))))
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.connection = None;
        if self.slot_transferred {
            if self.pool.transport.is_http2 {
                self.pool.dispatch_http2_waiters();
                if self.pool.is_closed.get() {
                    self.pool.close();
                }
            }
            return;
        }
        if self.pool.pass_slot_to_waiter(None, self.reusable).is_err() {
            self.pool.open.remove(1);
            self.pool.is_opening.set(false);
        }
    }
}

impl Drop for PendingSettingsGuard {
    fn drop(&mut self) {
        if let Some(pool) = self.0.upgrade() {
            pool.is_opening.set(false);
            pool.dispatch_http2_waiters();
        }
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.streams.remove(1);
    }
}

impl Drop for QueuedRequestGuard {
    fn drop(&mut self) {
        // Release a slot that was assigned just before the request was cancelled.
        let late = self.waiter.pooled.borrow_mut().take();
        // The queue holds the only other reference, so a request that has left the queue need not search it.
        if Rc::strong_count(&self.waiter) > 1 {
            self.pool.waiters.borrow_mut().retain(|waiter| !Rc::ptr_eq(waiter, &self.waiter));
        }
        if let Some(pooled) = late {
            if pooled.connection.is_some() { pooled.give_back() } else { drop(pooled) }
        }
    }
}
