//! The session of one client address, and the forwarding of its datagrams.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use super::{
    backlog::Backlog,
    drop_reason,
    link::{Link, NextHop},
    rules::Rules,
    sessions::{SessionTable, TableEntry},
    socket::{ClientPath, local_drop_reason},
    trial,
};
use crate::{
    downstream::permit::Permit,
    exchange::record::stream::StreamLogRecord,
    upstream::{LocalUpstream, local_endpoint::SessionStanding},
};

/// How often a busy session checks whether another endpoint is due for a trial.
const TRIAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) type Sessions = SessionTable<Session>;

/// The state that the listener's task and the session's task share.
pub(super) struct Session {
    pub(super) sessions: Rc<Sessions>,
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
        sessions: &Rc<Sessions>,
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
}

impl TableEntry for Session {
    fn path(&self) -> ClientPath {
        self.path
    }

    fn detached_key(&self) -> &Cell<Option<u64>> {
        &self.detached_key
    }

    fn link(&self) -> Option<Rc<Link>> {
        self.link.borrow().clone()
    }

    fn evict(&self) -> bool {
        let Some(link) = self.link.borrow_mut().take_if(|link| !link.is_shared.get()) else { return false };
        link.changed.notify_one();
        self.permit.take();
        true
    }
}
