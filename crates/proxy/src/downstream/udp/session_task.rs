//! The task of a session, which opens links, relays the responses, and ends the session.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use gogate_http::{
    memory::{CLOSED_FOR_MEMORY_REASON, is_closing_connection, spawn_connection},
    worker::{deadline::Deadline, descriptors::UdpSessionSlot, error::ProxyError},
};
use tokio::io::Interest;

use super::{
    drop_reason,
    link::Link,
    rules::{ResponseTimeouts, Rules},
    selection::Attempts,
    session::{Session, SessionTable},
    socket::local_drop_reason,
};
use crate::downstream::large::box_pin_in_place;

/// An endpoint that need not respond, such as a syslog server, counts as working if it has refused nothing for this long.
const SILENT_ACCEPTANCE_TIME: Duration = Duration::from_secs(1);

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

/// Starts the task of a new session, which holds `slot` until the session ends.
pub(super) fn spawn(session: &Rc<Session>, slot: UdpSessionSlot) {
    let drop_reason = drop_reason::LISTENER_CLOSED;
    spawn_connection(Registration { session: Rc::clone(session), drop_reason, _slot: slot }.run());
}

impl Session {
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
        let SessionTable { server, listener, buffers, socket, .. } = &*self.sessions;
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
            // An error about a dropped datagram does not mean that the endpoint is down. For example, if a datagram exceeds
            // the path MTU, the kernel reports one error on the socket, and then fragments later datagrams.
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
