//! The session of one client address: its datagrams, its responses and its end.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use gogate_http::{
    memory::{CLOSED_FOR_MEMORY_REASON, is_closing_connection, spawn_connection},
    worker::{deadline::Deadline, descriptors::UdpSessionSlot, error::ProxyError},
};
use tokio::io::Interest;

use super::{
    backlog::Backlog,
    drop_reason,
    link::{Link, NextHop},
    selection::Attempts,
    sessions::{Rules, Sessions},
    socket::{ClientPath, local_drop_reason},
    timeouts::ResponseTimeouts,
    trial,
};
use crate::{
    downstream::{large::box_pin_in_place, permit::Permit},
    exchange::stream_record::StreamLogRecord,
    upstream::{LocalUpstream, local_endpoint::SessionStanding},
};

/// An endpoint that need not respond, such as a syslog server, counts as working if it has refused nothing for this long.
const SILENT_ACCEPTANCE_TIME: Duration = Duration::from_secs(1);
/// How often a busy session checks whether another endpoint is due for a trial.
const TRIAL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state that the listener's task and the session's task share.
pub(super) struct Session {
    pub(super) sessions: Rc<Sessions>,
    pub(super) path: ClientPath,
    /// The socket to the endpoint, or `None` while the session's task must select an endpoint.
    link: RefCell<Option<Rc<Link>>>,
    pub(super) backlog: RefCell<Backlog>,
    last_active: Cell<Instant>,
    last_trial_check: Cell<Instant>,
    /// The session's key among the listener's detached sessions, or `None` while it takes its client's datagrams.
    pub(super) detached_key: Cell<Option<u64>>,
    /// The number of datagrams that the client has sent.
    requests: Cell<u32>,
    /// The permit is released early by a session that only waits for a refusal, or is evicted.
    permit: Cell<Option<Permit>>,
    pub(super) record: Option<Rc<StreamLogRecord>>,
}

/// The reason why a session stops relaying to its current endpoint.
enum Interruption {
    /// The endpoint has refused a datagram, or is unreachable.
    Refused,
    /// The endpoint was removed, is unhealthy or does not respond.
    Unusable,
    Ended(Result<(), ProxyError>),
}

/// Removes a session from its listener, even if the task is dropped for its memory.
struct Registration {
    session: Rc<Session>,
    /// The reason under which the rest of the backlog is counted.
    drop_reason: &'static str,
    _slot: UdpSessionSlot,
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
            last_active: Cell::new(now),
            last_trial_check: Cell::new(now),
            detached_key: Cell::new(None),
            requests: Cell::new(0),
            permit: Cell::new(Some(permit)),
            record: StreamLogRecord::new(worker, &sessions.listener.state, address, "UDP"),
        });
        sessions.insert(&session);
        let drop_reason = drop_reason::LISTENER_CLOSED;
        spawn_connection(Registration { session: Rc::clone(&session), drop_reason, _slot: slot }.run());
        session
    }

    /// Returns the link to the endpoint, or `None` while the session selects an endpoint.
    pub(super) fn link(&self) -> Option<Rc<Link>> {
        self.link.borrow().clone()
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
            trial::start(&self.sessions, rules, upstream, suspect, datagram);
        }
    }

    /// Releases the permit and the link of a detached session, whose task then ends. Returns `false` if the session has no link of
    /// its own, for example because its datagrams are still queued.
    pub(super) fn evict(&self) -> bool {
        let Some(link) = self.link.borrow_mut().take_if(|link| !link.is_shared.get()) else { return false };
        link.changed.notify_one();
        self.permit.take();
        true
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

    /// Relays through one endpoint after another, until the session ends.
    async fn run(&self) -> Result<(), ProxyError> {
        let deadline = self.sessions.server.worker.deadlines.add();
        let (mut attempts, mut refused) = (Attempts::default(), None);
        loop {
            // The box keeps the state for a DNS lookup out of the task, which lives as long as the session.
            let Some(link) =
                box_pin_in_place(|| self.open_link(refused.take(), &mut attempts, &deadline)).await?
            else {
                return Ok(());
            };
            let interruption = if self.activate(&link) {
                self.relay_responses(&link, &deadline).await
            } else {
                Interruption::Refused
            };
            self.link.take();
            if link.is_confirmed.get() || matches!(interruption, Interruption::Unusable) {
                attempts = Attempts::default();
            }
            match interruption {
                Interruption::Ended(result) => return result,
                Interruption::Unusable => {
                    attempts.tried.extend(link.is_overdue.get().then(|| link.endpoint.id()));
                }
                Interruption::Refused => {
                    match link.only_datagram.take() {
                        Some(datagram) => self.backlog.borrow_mut().push_front(datagram),
                        None => self.sessions.count_drop(ProxyError::ConnectFailed.report_info().reason),
                    }
                    refused = Some(link);
                }
            }
        }
    }

    /// Sends the queued datagrams on a new link, and makes it the session's link. Returns `false` if the endpoint refuses them.
    fn activate(&self, link: &Rc<Link>) -> bool {
        let view = self.sessions.server.view();
        let responses = self.sessions.rules(&view).and_then(|rules| rules.datagrams.responses);
        if !self.send_backlog(link, responses.unwrap_or(0)) {
            return false;
        }
        *self.link.borrow_mut() = Some(Rc::clone(link));
        if responses == Some(0) {
            // The session is over for its client and for all limits. It remains only to notice a refusal.
            self.sessions.detach(self);
            self.sessions.share_link(link);
            link.is_shared.set(true);
            link.endpoint.release_capacity();
            self.permit.take();
        }
        true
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

    async fn relay_responses(&self, link: &Link, deadline: &Deadline) -> Interruption {
        loop {
            let ready = tokio::select! {
                biased;
                interruption = poll_fn(|cx| self.poll_interruption(link, deadline, cx)) => return interruption,
                // A refusal arrives as an ICMP message, which the kernel reports as an error of the socket.
                Ok(ready) = link.socket.ready(Interest::READABLE | Interest::ERROR) => ready,
                () = link.changed.notified() => continue,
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
            // A response on a shared link may be meant for another client.
            if link.is_shared.get() {
                return;
            }
            link.record_response(now);
            self.last_active.set(now);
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
            // A refusal that has not been read yet means that a datagram must be sent again or counted.
            if matches!(link.socket.take_error(), Ok(Some(_))) {
                Interruption::Refused
            } else {
                Interruption::Unusable
            }
        } else {
            return self.poll_end(link, &rules, deadline, cx).map(Interruption::Ended);
        };
        Poll::Ready(interruption)
    }

    /// Records what the passing of time shows about the endpoint, and returns the result of the session once it is over.
    fn poll_end(
        &self,
        link: &Link,
        rules: &Rules<'_>,
        deadline: &Deadline,
        cx: &Context<'_>,
    ) -> Poll<Result<(), ProxyError>> {
        let (timers, responses) = (&self.sessions.server.worker.deadlines, rules.datagrams.responses);
        if (responses.is_none() || link.is_shared.get())
            && !link.is_confirmed.get()
            && deadline.is_reached(link.endpoint.selected_at() + SILENT_ACCEPTANCE_TIME, cx)
        {
            link.confirm(timers.last_tick_time());
        }
        if link.is_shared.get() {
            return if link.is_confirmed.get() { Poll::Ready(Ok(())) } else { Poll::Pending };
        }
        if responses.is_some() && link.responses_due.get() == 0 {
            return Poll::Ready(Ok(()));
        }
        if let Some(upstream) = rules.upstream_of(link)
            && let Some(ResponseTimeouts { overdue, silence }) =
                ResponseTimeouts::new(rules.datagrams, upstream)
        {
            if link.silence.get().is_some_and(|(since, _)| deadline.is_reached(since + silence, cx)) {
                link.record_silence(silence);
                self.sessions.mark_unanswered(self);
                // A lost trial would otherwise make a half-open breaker drop all datagrams until the response is overdue.
                if silence < overdue {
                    link.endpoint.allow_another_breaker_trial();
                }
            }
            // The link stays open after a timeout, so that a late response still reaches a client that waits for it.
            if link.waiting_since.get().is_some_and(|since| deadline.is_reached(since + overdue, cx)) {
                link.record_timeout(overdue);
            }
            // A datagram can begin a wait without waking this task, so the task wakes at least once in each timeout.
            deadline.is_reached(timers.coarse_now() + silence, cx);
        }
        if deadline.is_reached(self.last_active.get() + rules.datagrams.idle_timeout, cx) {
            return Poll::Ready(Err(ProxyError::StreamIdle));
        }
        Poll::Pending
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
        let Session { sessions, backlog, .. } = &*self.session;
        sessions.remove(&self.session);
        let reason = if is_closing_connection() { CLOSED_FOR_MEMORY_REASON } else { self.drop_reason };
        while backlog.borrow_mut().pop().is_some() {
            sessions.count_drop(reason);
        }
    }
}
