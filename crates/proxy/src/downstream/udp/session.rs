//! The session of one client address: its choice of an endpoint, its responses and its end.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    future::poll_fn,
    net::IpAddr,
    rc::{Rc, Weak},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use gogate_config::document::{Balance, HashOn};
use gogate_http::{
    memory::{CLOSED_FOR_MEMORY_REASON, is_closing_connection, spawn_connection},
    worker::{deadline::Deadline, descriptors::UdpSessionSlot, error::ProxyError},
};
use tokio::{io::Interest, sync::Notify};

use super::{
    backlog::Backlog,
    drop_reason,
    link::Link,
    socket::{ClientPath, ListenerSocket, ReceiveBuffers, local_drop_reason},
};
use crate::{
    downstream::{
        large::box_pin_in_place,
        permit::{Listener, Permit},
    },
    exchange::{server::Server, stream_record::StreamLogRecord},
    routing::{
        datagram_rules::DatagramRules,
        listener::{CompiledListener, Destination, StreamSplit},
        view::View,
    },
    upstream::{EndpointQuery, balance::hash_client, outcome::Outcome},
};

/// The most endpoints that a session tries in a row without receiving a response.
const ATTEMPTS_MAX: usize = 3;
/// An endpoint that need not respond, such as a syslog server, counts as working if it has refused nothing for this long.
const SILENT_ACCEPTANCE_TIME: Duration = Duration::from_secs(1);

/// One worker's sessions of a listener, and what they share.
pub(super) struct Sessions {
    pub(super) server: Rc<Server>,
    pub(super) listener: Listener,
    pub(super) buffers: Rc<ReceiveBuffers>,
    socket: Weak<ListenerSocket>,
    /// The permits of the sessions bound this map. The task of a session removes its entry.
    by_path: RefCell<HashMap<ClientPath, Rc<Session>>>,
}

/// The settings of the listener in one routing table.
pub(super) struct Rules<'a> {
    view: &'a View,
    pub(super) listener: &'a CompiledListener,
    datagrams: &'a DatagramRules,
    split: &'a StreamSplit,
}

/// The state that the listener's task and the session's task share.
pub(super) struct Session {
    sessions: Rc<Sessions>,
    path: ClientPath,
    /// The socket to the endpoint, or `None` while the session's task must select an endpoint.
    link: RefCell<Option<Rc<Link>>>,
    backlog: RefCell<Backlog>,
    /// Wakes the session's task when `link` was cleared or the listener has closed.
    changed: Notify,
    last_active: Cell<Instant>,
    /// The responses that the listener's `responses` still expects.
    responses_due: Cell<u64>,
    record: Option<Rc<StreamLogRecord>>,
}

/// The reason why a session stops relaying to its current endpoint.
enum Interruption {
    /// The endpoint has refused a datagram, or is unreachable.
    Refused,
    /// The endpoint was removed or is unhealthy.
    Unusable,
    Ended(Result<(), ProxyError>),
}

/// Removes a session from its listener, even if the task is dropped for its memory.
struct Registration {
    session: Rc<Session>,
    /// The reason under which the rest of the backlog is counted.
    drop_reason: &'static str,
    _permit: Permit,
    _slot: UdpSessionSlot,
}

impl Sessions {
    pub(super) fn new(
        server: Rc<Server>,
        listener: Listener,
        socket: &Rc<ListenerSocket>,
        buffers: Rc<ReceiveBuffers>,
    ) -> Rc<Self> {
        Rc::new(Self {
            server,
            listener,
            buffers,
            socket: Rc::downgrade(socket),
            by_path: RefCell::default(),
        })
    }

    /// Returns the listener's settings, or `None` if the listener has left the routing table.
    pub(super) fn rules<'a>(&self, view: &'a View) -> Option<Rules<'a>> {
        let listener: &CompiledListener = view.table.listener(self.listener.state.id)?;
        let Destination::Streams(split) = &listener.destination else { return None };
        Some(Rules { view, listener, datagrams: listener.datagrams.as_ref()?, split })
    }

    /// Applies the listener's IP lists and the network bans.
    pub(super) fn check_client(
        &self,
        rules: &Rules<'_>,
        path: ClientPath,
        now: Instant,
    ) -> Result<(), ProxyError> {
        let address = path.client.ip().to_canonical();
        if self.server.node.enforcer.is_address_banned(|| address, now) {
            return Err(ProxyError::Banned);
        }
        if rules.datagrams.admits(address) { Ok(()) } else { Err(ProxyError::IpDenied) }
    }

    pub(super) fn get(&self, path: ClientPath) -> Option<Rc<Session>> {
        self.by_path.borrow().get(&path).cloned()
    }

    pub(super) fn count_drop(&self, reason: &'static str) {
        self.listener.state.count_dropped_datagram(reason);
    }

    /// Makes every session notice that the listener's socket has closed.
    pub(super) fn wake_all(&self) {
        self.by_path.borrow().values().for_each(|session| session.changed.notify_one());
    }
}

impl Session {
    /// Registers the session of a new client, and starts its task.
    pub(super) fn spawn(
        sessions: &Rc<Sessions>,
        path: ClientPath,
        permit: Permit,
        slot: UdpSessionSlot,
        now: Instant,
    ) -> Rc<Self> {
        let (worker, address) = (&sessions.server.worker, path.client.ip().to_canonical());
        let session = Rc::new(Self {
            sessions: Rc::clone(sessions),
            path,
            link: RefCell::default(),
            backlog: RefCell::default(),
            changed: Notify::new(),
            last_active: Cell::new(now),
            responses_due: Cell::new(0),
            record: StreamLogRecord::new(worker, &sessions.listener.state, address, "UDP"),
        });
        sessions.by_path.borrow_mut().insert(path, Rc::clone(&session));
        let drop_reason = drop_reason::LISTENER_CLOSED;
        spawn_connection(
            Registration { session: Rc::clone(&session), drop_reason, _permit: permit, _slot: slot }.run(),
        );
        session
    }

    /// Sends a client's datagram to the endpoint, or queues it until there is an endpoint.
    pub(super) fn forward(&self, datagram: &[u8], rules: &Rules<'_>, now: Instant) {
        self.last_active.set(now);
        let is_handled = self.link.borrow().as_ref().is_some_and(|link| {
            link.is_usable(rules.view, rules.split, now) && self.send_to_endpoint(link, datagram)
        });
        if !is_handled {
            if self.link.take().is_some() {
                self.changed.notify_one();
            }
            if !self.backlog.borrow_mut().push(datagram) {
                return self.sessions.count_drop(drop_reason::BUFFER_FULL);
            }
        }
        self.responses_due.update(|due| due.saturating_add(rules.datagrams.responses.unwrap_or(0).into()));
    }

    /// Returns `false` if the endpoint has refused an earlier datagram, in which case this datagram was not sent.
    fn send_to_endpoint(&self, link: &Link, datagram: &[u8]) -> bool {
        match link.send(datagram).map_err(|error| local_drop_reason(&error)) {
            Ok(()) => {
                self.sessions.listener.state.bytes_in.add(datagram.len() as u64);
                if let Some(record) = &self.record {
                    record.carried.up.update(|bytes| bytes + datagram.len() as u64);
                }
            }
            Err(Some(reason)) => self.sessions.count_drop(reason),
            Err(None) => link.is_refused.set(true),
        }
        !link.is_refused.get()
    }

    fn client_ip(&self) -> IpAddr {
        self.path.client.ip().to_canonical()
    }

    /// Relays through one endpoint after another, until the session ends.
    async fn run(&self) -> Result<(), ProxyError> {
        let deadline = self.sessions.server.worker.deadlines.add();
        let mut tried = Vec::new();
        loop {
            // The box keeps the state for a DNS lookup out of the task, which lives as long as the session.
            let Some(link) = box_pin_in_place(|| self.open_link(&mut tried, &deadline)).await? else {
                return Ok(());
            };
            let interruption = if self.send_backlog(&link) {
                *self.link.borrow_mut() = Some(Rc::clone(&link));
                self.relay_responses(&link, &deadline).await
            } else {
                Interruption::Refused
            };
            self.link.take();
            if link.is_confirmed.get() || matches!(interruption, Interruption::Unusable) {
                tried.clear();
            }
            match interruption {
                Interruption::Ended(result) => return result,
                Interruption::Unusable => {}
                Interruption::Refused => {
                    let error = ProxyError::ConnectFailed.report_info();
                    link.endpoint.settle(Outcome::Unreachable, error.detail);
                    tried.push(link.endpoint.id());
                    match link.only_datagram.take() {
                        Some(datagram) => self.backlog.borrow_mut().push_front(datagram),
                        None => self.sessions.count_drop(error.reason),
                    }
                }
            }
        }
    }

    /// Opens a socket to an endpoint that is not in `tried`. Returns `None` if the listener has closed.
    async fn open_link(
        &self,
        tried: &mut Vec<u64>,
        deadline: &Deadline,
    ) -> Result<Option<Rc<Link>>, ProxyError> {
        let server = &self.sessions.server;
        let view = server.view();
        let Some(rules) = self.sessions.rules(&view) else { return Ok(None) };
        let upstream = &view.upstreams[rules.split.next_upstream().ok_or(ProxyError::NoEndpoint)?];
        let service = &*upstream.plan.service;
        if let Some(record) = &self.record {
            record.set_service(&upstream.plan.name);
        }
        let hashes_client = matches!(service.balance, Balance::ConsistentHash(HashOn::ClientIp));
        let hash = hashes_client.then(|| hash_client(self.client_ip()));
        let mut failure = (!tried.is_empty()).then_some(ProxyError::ConnectFailed);
        while tried.len() < ATTEMPTS_MAX {
            let query = EndpointQuery { hash, tried, is_stream: true, ..EndpointQuery::any(Instant::now()) };
            let endpoint = match upstream.choose(&query) {
                Ok(endpoint) => endpoint,
                Err(refusal) => return Err(failure.unwrap_or_else(|| refusal.into())),
            };
            if failure.is_some() {
                upstream.metrics.count_retry("connect");
            }
            if let Some(record) = &self.record {
                record.record_attempt(&endpoint.endpoint().address);
            }
            let id = endpoint.id();
            let opening = Link::open(upstream, endpoint, &server.node.forbidden);
            match deadline.run_with_timeout(service.timeouts.connect, opening).await {
                Some(Ok(link)) => return Ok(Some(Rc::new(link))),
                Some(Err(error)) => failure = Some(error),
                None => failure = Some(ProxyError::ConnectTimeout),
            }
            tried.push(id);
        }
        Err(failure.unwrap_or(ProxyError::NoEndpoint))
    }

    /// Sends the queued datagrams in order. Returns `false` if the endpoint refuses them.
    fn send_backlog(&self, link: &Link) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        while let Some(datagram) = backlog.pop() {
            if !self.send_to_endpoint(link, &datagram) {
                backlog.push_front(datagram);
                return false;
            }
        }
        true
    }

    async fn relay_responses(&self, link: &Link, deadline: &Deadline) -> Interruption {
        loop {
            let ready = tokio::select! {
                biased;
                interruption = poll_fn(|cx| self.poll_interruption(link, deadline, cx)) => return interruption,
                // A refusal arrives as an ICMP message, which the kernel reports as an error of the socket.
                Ok(ready) = link.socket.ready(Interest::READABLE | Interest::ERROR) => ready,
                () = self.changed.notified() => continue,
            };
            match self.relay_batch(link, if ready.is_error() { Interest::ERROR } else { Interest::READABLE })
            {
                Ok(true) => tokio::task::yield_now().await,
                Ok(false) => {}
                Err(interruption) => return interruption,
            }
        }
    }

    /// Sends one batch of responses to the client. Returns whether more may be waiting.
    fn relay_batch(&self, link: &Link, event: Interest) -> Result<bool, Interruption> {
        let Sessions { server, listener, buffers, socket, .. } = &*self.sessions;
        let socket = socket.upgrade().ok_or(Interruption::Ended(Ok(())))?;
        let now = server.worker.deadlines.coarse_now();
        let relay = |_, datagram: &[u8]| {
            link.confirm(now);
            self.last_active.set(now);
            self.responses_due.update(|due| due.saturating_sub(1));
            if let Err(reason) = socket.respond(self.path, datagram) {
                return self.sessions.count_drop(reason);
            }
            listener.state.bytes_out.add(datagram.len() as u64);
            if let Some(record) = &self.record {
                record.carried.down.update(|bytes| bytes + datagram.len() as u64);
            }
        };
        match socket.receive_from(&link.socket, event, buffers, relay) {
            // The kernel reports once that a router has asked for smaller packets, and then fragments the datagrams.
            Err(error) if local_drop_reason(&error).is_some() => Ok(true),
            received => received.map_err(|_| Interruption::Refused),
        }
    }

    /// Checks the session against the active routing table, the bans and the clock.
    fn poll_interruption(&self, link: &Link, deadline: &Deadline, cx: &Context<'_>) -> Poll<Interruption> {
        let server = &self.sessions.server;
        let (view, now) = (server.view(), server.worker.deadlines.last_tick_time());
        let is_open = self.sessions.socket.strong_count() > 0;
        let Some(rules) = self.sessions.rules(&view).filter(|_| is_open) else {
            return Poll::Ready(Interruption::Ended(Ok(())));
        };
        let interruption = if let Err(error) = self.sessions.check_client(&rules, self.path, now) {
            Interruption::Ended(Err(error))
        } else if link.is_refused.get() {
            Interruption::Refused
        } else if self.link.borrow().is_none() {
            Interruption::Unusable
        } else if rules.datagrams.responses.is_some() && self.responses_due.get() == 0 {
            Interruption::Ended(Ok(()))
        } else if deadline.is_reached(self.last_active.get() + rules.datagrams.idle_timeout, cx) {
            if rules.datagrams.responses.is_some() && !link.is_confirmed.get() {
                link.endpoint
                    .settle(Outcome::FailedBeforeOutput, ProxyError::UpstreamTimeout.report_info().detail);
            }
            Interruption::Ended(Err(ProxyError::StreamIdle))
        } else {
            let may_be_silent = rules.datagrams.responses.is_none() && !link.is_confirmed.get();
            if may_be_silent && deadline.is_reached(link.endpoint.selected_at() + SILENT_ACCEPTANCE_TIME, cx)
            {
                link.confirm(now);
            }
            return Poll::Pending;
        };
        Poll::Ready(interruption)
    }
}

impl Registration {
    async fn run(mut self) {
        let result = self.session.run().await;
        if let Some(record) = &self.session.record {
            record.record_end_reason(&result);
        }
        if let Err(error) = result {
            self.drop_reason = error.report_info().reason;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Session { sessions, path, backlog, .. } = &*self.session;
        sessions.by_path.borrow_mut().remove(path);
        let reason = if is_closing_connection() { CLOSED_FOR_MEMORY_REASON } else { self.drop_reason };
        while backlog.borrow_mut().pop().is_some() {
            sessions.count_drop(reason);
        }
    }
}
