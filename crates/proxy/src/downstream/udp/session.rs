//! The session of one client address, which forwards its datagrams, and the table of one worker's sessions of a listener.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use gogate_http::worker::{descriptors::Descriptors, error::ProxyError};

use super::{
    backlog::Backlog,
    drop_reason,
    link::{Link, NextHop},
    overflows::Overflows,
    rules::Rules,
    socket::{ClientPath, ListenerSocket, ReceiveBuffers, local_drop_reason},
    trial::{self, Trials},
};
use crate::{
    downstream::permit::{Listener, Permit},
    exchange::{record::stream::StreamLogRecord, server::Server},
    routing::{
        listener::{CompiledListener, Destination},
        view::View,
    },
    upstream::{
        LocalUpstream, SelectedEndpoint,
        local_endpoint::{LocalEndpoint, SessionStanding},
    },
};

/// How often a busy session checks whether another endpoint is due for a trial.
const TRIAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state that the listener's task and the session's task share.
pub(super) struct Session {
    pub(super) sessions: Rc<SessionTable>,
    pub(super) path: ClientPath,
    /// The socket to the endpoint, or `None` while the session's task must select an endpoint.
    pub(super) link: RefCell<Option<Rc<Link>>>,
    pub(super) backlog: RefCell<Backlog>,
    pub(super) last_active: Cell<Instant>,
    last_trial_check: Cell<Instant>,
    /// The session's key among the listener's detached sessions, or `None` while it takes its client's datagrams.
    detached_key: Cell<Option<u64>>,
    /// The number of datagrams that the client has sent.
    requests: Cell<u32>,
    /// The permit is released early by a session that only waits for a refusal, or is evicted.
    pub(super) permit: Cell<Option<Permit>>,
    pub(super) record: Option<Rc<StreamLogRecord>>,
}

impl Session {
    /// Adds the session of a new client to the table. The caller must start the session's task.
    pub(super) fn register(
        sessions: &Rc<SessionTable>,
        path: ClientPath,
        permit: Permit,
        now: Instant,
    ) -> Rc<Self> {
        let (worker, address) = (&sessions.server.worker, path.client.ip().to_canonical());
        let session = Rc::new(Self {
            sessions: Rc::clone(sessions),
            path,
            link: RefCell::default(),
            backlog: RefCell::default(),
            last_active: Cell::new(now),
            last_trial_check: Cell::new(now),
            detached_key: Cell::new(None),
            requests: Cell::new(0),
            permit: Cell::new(Some(permit)),
            record: StreamLogRecord::new(worker, &sessions.listener.state, address, "UDP"),
        });
        sessions.insert(&session);
        session
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.backlog.borrow().front().is_some()
    }

    /// Sends a client's datagram to the endpoint, or queues it until there is an endpoint. Returns `false` if a new session must
    /// take the datagram, which is never the case for a session's first datagram.
    pub(super) fn forward(&self, datagram: &[u8], rules: &Rules<'_>, now: Instant) -> bool {
        let (link, responses) = (self.link(), rules.datagrams.responses);
        let next_hop = link.as_ref().map(|link| {
            let upstream = rules.upstream_of(link);
            // A session leaves a removed endpoint in the same way as an excluded endpoint.
            let standing = upstream
                .and_then(|upstream| link.standing(upstream, &self.sessions.server.node.forbidden, now))
                .unwrap_or(SessionStanding::Excluded);
            // While all endpoints are down, the client stays where it is, and only a trial shows that another endpoint is back.
            let may_start_trial = match standing {
                SessionStanding::Preferred => link.is_stateless(responses),
                SessionStanding::LastResort => link.is_unresponsive.get(),
                _ => false,
            };
            if may_start_trial && let Some(upstream) = upstream {
                self.start_due_trial(rules, upstream, link, datagram, now);
            }
            link.next_hop(standing, responses, now)
        });
        if next_hop == Some(NextHop::NewSession)
            || rules.datagrams.requests.is_some_and(|limit| self.requests.get() >= limit.max(1))
        {
            // Without `responses`, detached sessions accumulate until their idle timeout.
            if responses.is_none() {
                self.sessions.trim_detached(rules);
            }
            self.sessions.detach(self);
            return false;
        }
        self.last_active.set(now);
        self.requests.update(|count| count.saturating_add(1));
        if let Some(link) = link {
            if next_hop == Some(NextHop::SameEndpoint)
                && self.send_to_endpoint(&link, datagram, responses.unwrap_or(0))
            {
                return true;
            }
            self.link.take();
            link.changed.notify_one();
        }
        if !self.backlog.borrow_mut().push(datagram) {
            self.sessions.count_drop(drop_reason::BUFFER_FULL);
        }
        true
    }

    /// Starts the trial of another endpoint if one is due. Otherwise, the outages of a service with only long sessions would
    /// expire untested.
    fn start_due_trial(
        &self,
        rules: &Rules<'_>,
        upstream: &Rc<LocalUpstream>,
        link: &Link,
        datagram: &[u8],
        now: Instant,
    ) {
        if now < self.last_trial_check.get() + TRIAL_CHECK_INTERVAL {
            return;
        }
        self.last_trial_check.set(now);
        if trial::may_accompany(rules, upstream)
            && let Some(suspect) = upstream.choose_for_trial(&link.endpoint, now)
        {
            self.sessions.start_trial(rules, upstream, suspect, datagram);
        }
    }

    /// Returns `false` if the endpoint has refused an earlier datagram, in which case this datagram was not sent.
    fn send_to_endpoint(&self, link: &Link, datagram: &[u8], responses: u32) -> bool {
        match link
            .send(datagram, responses, self.last_active.get())
            .map_err(|error| local_drop_reason(&error))
        {
            Ok(()) => {
                self.sessions.listener.state.bytes_in.add(datagram.len() as u64);
                if let Some(record) = &self.record {
                    record.carried.up.update(|bytes| bytes + datagram.len() as u64);
                }
            }
            Err(Some(reason)) => self.sessions.count_drop(reason),
            Err(None) => {
                link.is_refused.set(true);
                link.changed.notify_one();
            }
        }
        !link.is_refused.get()
    }

    /// Sends the queued datagrams in order. Returns `false` if the endpoint refuses them.
    pub(super) fn send_backlog(&self, link: &Link, responses: u32) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        while let Some(datagram) = backlog.pop() {
            if !self.send_to_endpoint(link, &datagram, responses) {
                backlog.push_front(datagram);
                return false;
            }
        }
        true
    }

    /// Returns the link to the endpoint, or `None` while the session selects an endpoint.
    fn link(&self) -> Option<Rc<Link>> {
        self.link.borrow().clone()
    }

    /// Releases the permit and the link of a detached session, whose task then ends. Returns `false` if the session has no link of
    /// its own, for example because its datagrams are still queued.
    fn evict(&self) -> bool {
        let Some(link) = self.link.borrow_mut().take_if(|link| !link.is_shared.get()) else { return false };
        link.changed.notify_one();
        self.permit.take();
        true
    }
}

/// One worker's sessions of a listener, and what they share.
pub(super) struct SessionTable {
    pub(super) server: Rc<Server>,
    pub(super) listener: Listener,
    pub(super) buffers: Rc<ReceiveBuffers>,
    trials: Trials,
    pub(super) socket: Weak<ListenerSocket>,
    /// The permits of the sessions bound this map. The task of a session removes its entry.
    by_path: RefCell<HashMap<ClientPath, Rc<Session>>>,
    /// The sessions that take no more datagrams from their clients, oldest first. The slots of the sessions bound this map.
    detached: RefCell<BTreeMap<u64, Rc<Session>>>,
    /// The keys in `by_path` of the sessions that have waited too long for a response. Some may have received it since.
    unanswered: RefCell<BTreeSet<ClientPath>>,
    /// With `responses: 0`, the link to each endpoint on which all sessions send. A socket must stay open to receive a refusal,
    /// and a socket for each datagram would use up the open files.
    shared_links: RefCell<HashMap<*const LocalEndpoint, Weak<Link>>>,
}

impl SessionTable {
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
            detached: RefCell::default(),
            unanswered: RefCell::default(),
            shared_links: RefCell::default(),
            trials: Trials::default(),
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

    pub(super) fn insert(&self, session: &Rc<Session>) {
        self.by_path.borrow_mut().insert(session.path, Rc::clone(session));
    }

    /// Makes the client's next datagram start a new session.
    pub(super) fn detach(&self, session: &Session) {
        let mut detached = self.detached.borrow_mut();
        if session.detached_key.get().is_none()
            && let Some(session) = self.by_path.borrow_mut().remove(&session.path)
        {
            let key = detached.last_key_value().map_or(0, |(last, _)| last + 1);
            session.detached_key.set(Some(key));
            self.unanswered.borrow_mut().remove(&session.path);
            detached.insert(key, session);
        }
    }

    pub(super) fn remove(&self, session: &Session) {
        if let Some(key) = session.detached_key.get() {
            self.detached.borrow_mut().remove(&key);
        } else {
            self.by_path.borrow_mut().remove(&session.path);
            self.unanswered.borrow_mut().remove(&session.path);
        }
    }

    /// Allows the eviction of a session that has waited too long for a response.
    pub(super) fn mark_unanswered(&self, session: &Session) {
        if session.detached_key.get().is_none() {
            self.unanswered.borrow_mut().insert(session.path);
        }
    }

    /// Ends a detached or unanswered session of this worker to admit a new client. Returns `false` if there is no such session.
    pub(super) fn evict_for_new_client(&self) -> bool {
        self.evict_detached() || self.evict_unanswered()
    }

    /// Ends a session that only waits for a late response. An outage leaves such a session for each lost request, and these
    /// sessions would otherwise keep the listener full until their idle timeout.
    fn evict_unanswered(&self) -> bool {
        let next_path = || self.unanswered.borrow_mut().pop_first();
        while let Some(path) = next_path() {
            if let Some(session) = self.get(path)
                && session.link().is_some_and(|link| link.is_unresponsive.get())
            {
                self.detach(&session);
                return session.evict();
            }
        }
        false
    }

    /// Ends this worker's oldest detached session. Returns `false` if no session can be evicted.
    fn evict_detached(&self) -> bool {
        self.detached.borrow().values().any(|session| session.evict())
    }

    /// Evicts detached sessions well before a limit is reached, because other workers and listeners cannot evict them.
    pub(super) fn trim_detached(&self, rules: &Rules<'_>) {
        let node_max = rules.view.table.routing.limits.connections.min(Descriptors::get().udp_sessions);
        let threshold = (rules.listener.connections_max / 2).min(node_max / 4);
        while self.listener.node.open_connections() > threshold && self.evict_detached() {}
    }

    /// Lets other sessions send on `link` for as long as its own session keeps it open.
    pub(super) fn share_link(&self, link: &Rc<Link>) {
        let mut links = self.shared_links.borrow_mut();
        links.retain(|_, link| link.strong_count() > 0);
        links.insert(Rc::as_ptr(link.endpoint.endpoint()), Rc::downgrade(link));
    }

    pub(super) fn shared_link(&self, endpoint: &SelectedEndpoint) -> Option<Rc<Link>> {
        let link = self.shared_links.borrow().get(&Rc::as_ptr(endpoint.endpoint()))?.upgrade();
        link.filter(|link| !link.is_refused.get())
    }

    /// Starts a trial of `suspect` in the background. `datagram` is the client's current request.
    pub(super) fn start_trial(
        &self,
        rules: &Rules<'_>,
        upstream: &Rc<LocalUpstream>,
        suspect: SelectedEndpoint,
        datagram: &[u8],
    ) {
        self.trials.start(&self.server, self.listener.node.address, rules, upstream, suspect, datagram);
    }

    pub(super) fn count_drop(&self, reason: &'static str) {
        self.listener.state.count_dropped_datagrams(reason, 1);
    }

    /// Adds the kernel's drops on the listener's socket and on the sockets of the open sessions to the metrics.
    pub(super) fn count_overflows(&self, overflows: &Overflows) {
        let Some(own) = self.socket.upgrade() else { return };
        let mut count = overflows.take_new(&own.socket, &own.counted_overflows);
        self.for_each_link(|link| count += overflows.take_new(&link.socket, &link.counted_overflows));
        if count > 0 {
            self.listener.state.count_dropped_datagrams(drop_reason::RECEIVE_BUFFER_FULL, count);
        }
    }

    /// Returns whether any session still has datagrams to send, or waits for a response.
    pub(super) fn are_busy(&self) -> bool {
        let (attached, detached) = (self.by_path.borrow(), self.detached.borrow());
        attached
            .values()
            .chain(detached.values())
            .any(|session| session.link().is_none_or(|link| link.awaits_response()))
    }

    /// Makes every session notice that the listener's socket has closed.
    pub(super) fn wake_all(&self) {
        self.for_each_link(|link| link.changed.notify_one());
    }

    fn for_each_link(&self, visit: impl FnMut(Rc<Link>)) {
        let (attached, detached) = (self.by_path.borrow(), self.detached.borrow());
        attached.values().chain(detached.values()).filter_map(|session| session.link()).for_each(visit);
    }
}
