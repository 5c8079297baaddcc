//! The table of one worker's sessions of a listener.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    rc::{Rc, Weak},
    time::Instant,
};

use gogate_http::worker::{descriptors::Descriptors, error::ProxyError};

use super::{
    drop_reason,
    link::Link,
    overflows::Overflows,
    rules::Rules,
    socket::{ClientPath, ListenerSocket, ReceiveBuffers},
    trial::Trials,
};
use crate::{
    downstream::permit::Listener,
    exchange::server::Server,
    routing::{
        listener::{CompiledListener, Destination},
        view::View,
    },
    upstream::{LocalUpstream, SelectedEndpoint, local_endpoint::LocalEndpoint},
};

/// One worker's sessions of a listener, and what they share.
pub(super) struct SessionTable<S> {
    pub(super) server: Rc<Server>,
    pub(super) listener: Listener,
    pub(super) buffers: Rc<ReceiveBuffers>,
    trials: Trials,
    pub(super) socket: Weak<ListenerSocket>,
    /// The permits of the sessions bound this map. The task of a session removes its entry.
    by_path: RefCell<HashMap<ClientPath, Rc<S>>>,
    /// The sessions that take no more datagrams from their clients, oldest first. The slots of the sessions bound this map.
    detached: RefCell<BTreeMap<u64, Rc<S>>>,
    /// The keys in `by_path` of the sessions that have waited too long for a response. Some may have received it since.
    unanswered: RefCell<BTreeSet<ClientPath>>,
    /// With `responses: 0`, the link to each endpoint on which all sessions send. A socket must stay open to receive a refusal,
    /// and a socket for each datagram would use up the open files.
    shared_links: RefCell<HashMap<*const LocalEndpoint, Weak<Link>>>,
}

/// The operations that the table needs from a session.
pub(super) trait TableEntry {
    fn path(&self) -> ClientPath;

    /// Returns the session's key among the detached sessions, which is `None` while the session takes its client's datagrams.
    fn detached_key(&self) -> &Cell<Option<u64>>;

    /// Returns the link to the endpoint, or `None` while the session selects an endpoint.
    fn link(&self) -> Option<Rc<Link>>;

    /// Releases the permit and the link of a detached session, whose task then ends. Returns `false` if the session has no link of
    /// its own, for example because its datagrams are still queued.
    fn evict(&self) -> bool;
}

impl<S: TableEntry> SessionTable<S> {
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

    pub(super) fn get(&self, path: ClientPath) -> Option<Rc<S>> {
        self.by_path.borrow().get(&path).cloned()
    }

    pub(super) fn insert(&self, session: &Rc<S>) {
        self.by_path.borrow_mut().insert(session.path(), Rc::clone(session));
    }

    /// Makes the client's next datagram start a new session.
    pub(super) fn detach(&self, session: &S) {
        let mut detached = self.detached.borrow_mut();
        if session.detached_key().get().is_none()
            && let Some(session) = self.by_path.borrow_mut().remove(&session.path())
        {
            let key = detached.last_key_value().map_or(0, |(last, _)| last + 1);
            session.detached_key().set(Some(key));
            self.unanswered.borrow_mut().remove(&session.path());
            detached.insert(key, session);
        }
    }

    pub(super) fn remove(&self, session: &S) {
        if let Some(key) = session.detached_key().get() {
            self.detached.borrow_mut().remove(&key);
        } else {
            self.by_path.borrow_mut().remove(&session.path());
            self.unanswered.borrow_mut().remove(&session.path());
        }
    }

    /// Allows the eviction of a session that has waited too long for a response.
    pub(super) fn mark_unanswered(&self, session: &S) {
        if session.detached_key().get().is_none() {
            self.unanswered.borrow_mut().insert(session.path());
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
