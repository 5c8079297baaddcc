//! Connections to one endpoint, as one worker keeps them.
//!
//! Job: lend a connection, an idle one first (the latest used, so that the rest may age), else a new one, else a
//! place in a queue. More than `max_idle` may be idle for a moment: a busy worker gives back and takes out in
//! bursts, and closing at once what the next burst needs would open and close connections all the time.
//! Invariants: at most `max_connections` exist; a connection that the endpoint closed is not lent; none is idle
//! once the endpoint has left its service, whoever still holds the pool; everything
//! here belongs to one thread. Neighbours: `upstream` owns one per endpoint, `connection` is
//! what is lent, `forward` borrows.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::{Rc, Weak},
    task::{Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use crate::{
    config::document::Pool as Bounds,
    proxy::{
        net::{io::Io, socket},
        upstream::{
            connection::Connection,
            forbidden::Forbidden,
            http1::Http1,
            http2::Session,
            target::Target,
            transport::{Refused, Transport},
        },
        worker::{
            Worker,
            descriptors::{Descriptors, Used},
            error::ProxyError,
        },
    },
};

/// Requests that may wait for a connection to one endpoint; one more is told 503.
const WAITERS_MAX: usize = 1024;
/// How long idle connections beyond `max_idle` are kept: those that no burst of the last second needed are
/// closed.
const SURPLUS_KEPT: Duration = Duration::from_secs(1);
/// How long a connection may have been idle that gets a request which cannot be sent twice. Few endpoints close one so soon.
const JUST_USED: Duration = Duration::from_millis(500);

/// One endpoint's connections.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) target: Target,
    pub(crate) transport: Transport,
    #[expect(
        clippy::vec_box,
        reason = "a connection moves between pool, request and waiter; its box does not"
    )]
    idle: RefCell<Vec<Box<Connection>>>,
    /// Idle or lent.
    open: Used,
    waiters: RefCell<VecDeque<Rc<Waiter>>>,
    /// Connections that are not HTTP's.
    streams: Used,
    /// Connections of HTTP/2, each with a place of its own.
    sessions: RefCell<Vec<Rc<Session>>>,
    /// One of them is being opened, or its endpoint has not said how many streams it takes: who comes meanwhile waits.
    is_opening: Cell<bool>,
    /// How many connections there may be, as the last request said.
    open_max: Cell<usize>,
    /// The last TLS handshake failed, and that was logged.
    is_refused: Cell<bool>,
    /// The same of a connection that this node had no port for.
    lacks_ports: Cell<bool>,
    is_closed: Cell<bool>,
}

/// The right to one stream to the endpoint.
#[derive(Debug)]
pub(crate) struct StreamPlace(Rc<Pool>);

/// The right to one connection, and the connection once there is one. Dropped with it, the connection is closed.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    connection: Option<Box<Connection>>,
    pool: Rc<Pool>,
    /// Whether the service wants connections to carry more than one request.
    reusable: bool,
    /// The place has gone on with its connection.
    passed_on: bool,
}

/// A connection of HTTP/2 on which nobody knows yet how many have room.
struct Settling(Weak<Pool>);

#[derive(Debug)]
struct Waiter {
    pooled: RefCell<Option<PooledConnection>>,
    waker: RefCell<Waker>,
}

/// Takes a waiter out of the queue when its request goes away.
struct Waiting {
    pool: Rc<Pool>,
    waiter: Rc<Waiter>,
}

// === impl Pool ===

impl Pool {
    pub(crate) fn new(target: Target, transport: Transport) -> Rc<Self> {
        Rc::new(Self {
            target,
            transport,
            idle: RefCell::default(),
            open: Used::default(),
            waiters: RefCell::default(),
            streams: Used::default(),
            sessions: RefCell::default(),
            is_opening: Cell::new(false),
            open_max: Cell::new(0),
            is_refused: Cell::new(false),
            lacks_ports: Cell::new(false),
            is_closed: Cell::new(false),
        })
    }

    /// Opens a connection that begins with `header`, if there is one; the caller minds the time.
    pub(crate) async fn dial(
        &self,
        header: Option<&[u8]>,
        worker: &Worker,
        forbidden: &Forbidden,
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
        match &self.transport.tls {
            None => Ok(Io::Tcp(tcp)),
            Some(tls) => {
                let connected = Box::pin(tls.connect(&self.target.host, tcp, &worker.handshakes.turns)).await;
                let was_refused = self.is_refused.replace(connected.is_err());
                connected.map_err(|Refused { error, reason }| {
                    if !was_refused {
                        tracing::warn!(endpoint = %self.target.address, %reason, "no TLS connection to an endpoint");
                    }
                    error
                })
            }
        }
    }

    /// An idle connection, if there is a live one. `is_repeatable`: whether the request can be sent again if the endpoint closes
    /// the connection in that moment.
    pub(crate) fn take_idle(
        self: &Rc<Self>,
        bounds: &Bounds,
        now: Instant,
        is_repeatable: bool,
    ) -> Option<PooledConnection> {
        if self.transport.is_http2 {
            return Some(PooledConnection::new(self, Some(self.stream_of_session()?), true));
        }
        loop {
            let connection = self.idle.borrow_mut().pop()?;
            let idle_for = now.saturating_duration_since(connection.idle_since());
            if !is_repeatable && idle_for > JUST_USED {
                // The others were idle for longer.
                self.idle.borrow_mut().push(connection);
                return None;
            }
            if idle_for < connection.kept_for() && connection.is_usable() {
                return Some(PooledConnection::new(self, Some(connection), bounds.max_idle > 0));
            }
            drop(PooledConnection::new(self, None, bounds.max_idle > 0));
        }
    }

    /// A place to open a connection in, or a connection that another request gave back. Where as many connections
    /// exist as may, an idle one makes room, or the request waits; the caller minds the time.
    pub(crate) async fn take(self: &Rc<Self>, bounds: &Bounds) -> Result<PooledConnection, ProxyError> {
        if self.transport.is_http2 {
            if let Some(pooled) = self.take_idle(bounds, Instant::now(), true) {
                return Ok(pooled);
            }
            self.open_max.set(bounds.max_connections);
            if self.is_opening.get() || self.open.get() >= bounds.max_connections {
                return self.wait().await;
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
        self.wait().await
    }

    /// A place on a connection of HTTP/2, if there is room on one.
    fn stream_of_session(&self) -> Option<Box<Connection>> {
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| !session.is_over());
        self.open.remove(before - sessions.len());
        let session = sessions.iter().find(|session| session.has_room())?;
        Some(Box::new(Connection::Http2(session.stream())))
    }

    /// Whether a connection of HTTP/2 is being opened, for which others wait.
    pub(crate) fn is_opening(&self) -> bool {
        self.is_opening.get()
    }

    /// Gives whoever waits the room that there is; where there is none, the first may open another connection.
    fn share_sessions(self: &Rc<Self>) {
        while !self.waiters.borrow().is_empty() {
            let stream = self.stream_of_session();
            let is_full = stream.is_none();
            if is_full {
                if self.is_opening.get() || self.open.get() >= self.open_max.get() {
                    return;
                }
                self.is_opening.set(true);
                self.open.add(1);
            }
            // Somebody waits.
            let _ = self.hand_over(stream, true);
            if is_full {
                return;
            }
        }
    }

    /// The first place that another request gives back, with its connection if that is still of use.
    async fn wait(self: &Rc<Self>) -> Result<PooledConnection, ProxyError> {
        if self.waiters.borrow().len() >= WAITERS_MAX {
            return Err(ProxyError::PoolOverload);
        }
        let waiter =
            Rc::new(Waiter { pooled: RefCell::new(None), waker: RefCell::new(Waker::noop().clone()) });
        self.waiters.borrow_mut().push_back(Rc::clone(&waiter));
        let waiting = Waiting { pool: Rc::clone(self), waiter };
        std::future::poll_fn(|cx| match waiting.waiter.pooled.borrow_mut().take() {
            Some(pooled) => Poll::Ready(Ok(pooled)),
            None => {
                waiting.waiter.waker.borrow_mut().clone_from(cx.waker());
                Poll::Pending
            }
        })
        .await
    }

    /// The right to one more stream, if there may be one more.
    pub(crate) fn stream(self: &Rc<Self>, bounds: &Bounds) -> Option<StreamPlace> {
        if self.streams.get() >= bounds.max_streams {
            return None;
        }
        self.streams.add(1);
        Some(StreamPlace(Rc::clone(self)))
    }

    /// Closes idle connections that the endpoint closed, that nobody used for `idle_timeout`, or that are
    /// beyond `max_idle` and of no use lately; all idle ones where descriptors are short.
    pub(crate) fn sweep(&self, bounds: &Bounds, now: Instant, is_short: bool) {
        let mut idle = self.idle.borrow_mut();
        let before = idle.len();
        // The longest idle come first.
        let mut surplus = before.saturating_sub(bounds.max_idle);
        idle.retain(|connection| {
            let kept = match surplus {
                _ if is_short => Duration::ZERO,
                0 => bounds.idle_timeout,
                _ => SURPLUS_KEPT.min(bounds.idle_timeout),
            };
            surplus = surplus.saturating_sub(1);
            let idle_for = now.saturating_duration_since(connection.idle_since());
            idle_for < kept.min(connection.kept_for()) && connection.is_usable()
        });
        self.open.remove(before - idle.len());
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| {
            let kept = if is_short { Duration::ZERO } else { bounds.idle_timeout };
            let rested = session.idle_since().map(|since| now.saturating_duration_since(since));
            !session.is_over() && rested.is_none_or(|rested| rested < kept)
        });
        self.open.remove(before - sessions.len());
    }

    /// Closes the idle connections, and from now on each that becomes idle: the endpoint may wait for that before it stops.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        let idle = self.idle.take();
        let mut sessions = self.sessions.borrow_mut();
        let before = sessions.len();
        sessions.retain(|session| session.idle_since().is_none());
        self.open.remove(idle.len() + before - sessions.len());
    }

    /// Connections in use and idle ones.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let sessions = self.sessions.borrow();
        let idle_sessions = sessions.iter().filter(|session| session.idle_since().is_some()).count();
        let idle = self.idle.borrow().len() + idle_sessions;
        (self.open.get() - idle + self.streams.get(), idle)
    }

    /// Gives a place that came free to the first that waits; whether anyone did.
    fn hand_over(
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

// === impl PooledConnection ===

impl PooledConnection {
    fn new(pool: &Rc<Pool>, connection: Option<Box<Connection>>, reusable: bool) -> Self {
        // A stream's place is its session's.
        let passed_on = matches!(connection.as_deref(), Some(Connection::Http2(_)));
        Self { connection, pool: Rc::clone(pool), reusable, passed_on }
    }

    /// The connection, if there is one already.
    pub(crate) fn connection(&mut self) -> Option<&mut Connection> {
        self.connection.as_deref_mut()
    }

    /// Opens the connection, which begins with `header`; the caller minds the time.
    pub(crate) async fn connect(
        &mut self,
        header: Option<&[u8]>,
        worker: &Worker,
        forbidden: &Forbidden,
    ) -> Result<(), ProxyError> {
        let io = self.pool.dial(header, worker, forbidden).await?;
        socket::keep_alive(io.tcp());
        if !self.pool.transport.is_http2 {
            self.connection = Some(Box::new(Connection::Http1(Http1::new(io, &worker.buffers))));
            return Ok(());
        }
        let settling = || Settling(Rc::downgrade(&self.pool));
        let session = Box::pin(Session::open(io, settling)).await.map_err(|_| ProxyError::UpstreamReset)?;
        self.connection = Some(Box::new(Connection::Http2(session.stream())));
        self.passed_on = true;
        self.pool.sessions.borrow_mut().push(session);
        Ok(())
    }

    /// Another place, where this node can open no connection: one that another request gives back. It may be without a
    /// connection, for one was closed then, and another can be opened.
    pub(crate) async fn replaced(mut self, bounds: &Bounds, error: ProxyError) -> Result<Self, ProxyError> {
        // Closes those that cannot be used any more.
        let idle = self.pool.take_idle(bounds, Instant::now(), true);
        if idle.is_none() && self.pool.open.get() == 1 {
            // Nobody has a connection to give back.
            return Err(error);
        }
        // Its place is nobody's meanwhile: the next in the queue could open no connection either.
        self.passed_on = true;
        self.pool.is_opening.set(false);
        self.pool.open.remove(1);
        match idle {
            Some(pooled) => Ok(pooled),
            None => self.pool.wait().await,
        }
    }

    /// How many bytes of the response under way are still to come, where that is known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        self.connection.as_ref().map_or(Some(0), |connection| connection.data_left())
    }

    /// Ends an exchange: a connection that the client has logged in on stays with it, every other one is given back.
    pub(crate) fn keep_private(mut self) -> Option<Self> {
        let is_kept = |connection: &&mut Box<Connection>| {
            connection.is_private() && connection.is_usable() && !self.pool.is_closed.get()
        };
        let Some(connection) = self.connection.as_mut().filter(is_kept) else {
            self.give_back();
            return None;
        };
        connection.rest();
        Some(self)
    }

    /// Whether the connection can carry another request.
    pub(crate) fn is_usable(&self) -> bool {
        !self.pool.is_closed.get()
            && self.connection.as_ref().is_some_and(|connection| connection.is_usable())
    }

    /// Gives the connection back for the next request, or closes it if it cannot carry one or belongs to a client.
    pub(crate) fn give_back(mut self) {
        let is_wanted = !self.pool.waiters.borrow().is_empty();
        let is_usable = |connection: &mut Box<Connection>| {
            self.reusable
                && !connection.is_private()
                && connection.is_usable()
                && (is_wanted || !(Descriptors::are_scarce() || self.pool.is_closed.get()))
        };
        let Some(mut connection) = self.connection.take_if(is_usable) else { return };
        connection.rest();
        if let Err(Some(connection)) = self.pool.hand_over(Some(connection), self.reusable) {
            self.pool.idle.borrow_mut().push(connection);
        }
        self.passed_on = true;
    }

    /// Makes a stream of it after a response of 101: the connection carries no more requests, and its place is
    /// another one's.
    pub(crate) fn into_stream(mut self) -> Option<(Io, Bytes, StreamPlace)> {
        let (io, early) = self.connection.take()?.into_tunnel()?;
        self.pool.streams.add(1);
        Some((io, early, StreamPlace(Rc::clone(&self.pool))))
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.connection = None;
        if self.passed_on {
            if self.pool.transport.is_http2 {
                self.pool.share_sessions();
                if self.pool.is_closed.get() {
                    self.pool.close();
                }
            }
            return;
        }
        if self.pool.hand_over(None, self.reusable).is_err() {
            self.pool.open.remove(1);
            self.pool.is_opening.set(false);
        }
    }
}

// === impl Settling ===

impl Drop for Settling {
    fn drop(&mut self) {
        if let Some(pool) = self.0.upgrade() {
            pool.is_opening.set(false);
            pool.share_sessions();
        }
    }
}

// === impl StreamPlace ===

impl Drop for StreamPlace {
    fn drop(&mut self) {
        self.0.streams.remove(1);
    }
}

// === impl Waiting ===

impl Drop for Waiting {
    fn drop(&mut self) {
        // A place that came too late goes to the next one, or back.
        let late = self.waiter.pooled.borrow_mut().take();
        self.pool.waiters.borrow_mut().retain(|waiter| !Rc::ptr_eq(waiter, &self.waiter));
        if let Some(pooled) = late {
            if pooled.connection.is_some() { pooled.give_back() } else { drop(pooled) }
        }
    }
}
