//! The socket that connects a session to one endpoint, and what its traffic shows about that endpoint.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    memory::ReservedVec,
    worker::{deadline::Deadline, error::ProxyError},
};
use socket2::SockRef;
use tokio::{net::UdpSocket, sync::Notify};

use super::backlog::copy_datagram;
use crate::{
    exchange::server::Server,
    upstream::{
        LocalUpstream, SelectedEndpoint, endpoint::DrainingCheck, forbidden::ForbiddenAddresses,
        health::draining, local_endpoint::SessionStanding, outcome::Outcome, pool::StreamPermit,
        target::TargetResolution,
    },
};

/// The most addresses of one name that are tried.
pub(super) const ADDRESSES_MAX: usize = 8;
/// The size of the largest first datagram that is kept for another endpoint.
const RETRIED_BYTES_MAX: usize = 2048;
/// The default time without a response after which an endpoint is assumed to have stopped.
pub(super) const SILENCE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);

/// A connected socket, so that the kernel discards datagrams from anyone but the endpoint.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) socket: UdpSocket,
    pub(super) endpoint: SelectedEndpoint,
    pub(super) service: Arc<str>,
    /// Wakes the session's task when the link has become unusable or the listener has closed.
    pub(super) changed: Notify,
    /// Whether the endpoint was a spare from the start, because the preferred endpoints were full.
    began_as_spare: bool,
    has_response: Cell<bool>,
    /// Whether the sessions of other clients send on this link too.
    pub(super) is_shared: Cell<bool>,
    /// The responses that the listener's `responses` still expects.
    pub(super) responses_due: Cell<u64>,
    /// When the first datagram after the last response or timeout was sent.
    pub(super) waiting_since: Cell<Option<Instant>>,
    /// The number of datagrams since the last response.
    unanswered: Cell<u64>,
    /// The unanswered datagrams that do not count towards an outage yet: when the first was sent, and their number.
    pub(super) silence: Cell<Option<(Instant, u64)>>,
    /// Whether a silence has lasted for its timeout, and no response has arrived since.
    pub(super) is_unresponsive: Cell<bool>,
    draining_check: RefCell<Option<Arc<DrainingCheck>>>,
    /// Whether a response has timed out, and none has arrived since.
    pub(super) is_overdue: Cell<bool>,
    /// The kernel's drops on this socket that the metrics already include.
    pub(super) counted_overflows: Cell<u32>,
    /// Whether a send has reported that the endpoint refuses datagrams.
    pub(super) is_refused: Cell<bool>,
    has_sent: Cell<bool>,
    /// Whether the endpoint is known to accept datagrams.
    pub(super) is_confirmed: Cell<bool>,
    /// The only datagram so far, until the endpoint responds. A refusal must then be about this datagram, so another endpoint can
    /// receive it without a duplicate.
    pub(super) only_datagram: RefCell<Option<ReservedVec>>,
    /// Counts the link for `pool.max_connections` until its datagrams count as unanswered.
    stream_permit: RefCell<Option<StreamPermit>>,
}

/// Where the next datagram of a session goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextHop {
    SameEndpoint,
    OtherEndpoint,
    /// The client gets a new session, while the old session still relays responses.
    NewSession,
}

impl Link {
    /// Opens a link within the service's connect timeout, unless the link would lead back to `listener`.
    pub(super) async fn connect(
        server: &Server,
        listener: SocketAddr,
        upstream: &LocalUpstream,
        endpoint: SelectedEndpoint,
        deadline: &Deadline,
    ) -> Result<Self, ProxyError> {
        let opening = Self::open(upstream, endpoint, &server.node.forbidden);
        let opened = deadline.run_with_timeout(upstream.plan.service.timeouts.connect, opening).await;
        let link = opened.ok_or(ProxyError::ConnectTimeout)??;
        // Each forwarded datagram would start another session, until the listener is full.
        if link.leads_to(listener) { Err(ProxyError::LoopDetected) } else { Ok(link) }
    }

    /// Opens a socket to `endpoint`. A failure that is the endpoint's fault counts against the endpoint.
    async fn open(
        upstream: &LocalUpstream,
        endpoint: SelectedEndpoint,
        forbidden: &ForbiddenAddresses,
    ) -> Result<Self, ProxyError> {
        let pool = endpoint.pool();
        let slot =
            pool.try_acquire_relay_permit(&upstream.plan.service.pool).ok_or(ProxyError::PoolOverload)?;
        let refused = endpoint.endpoint().refused_addresses.borrow().clone();
        let socket = pool.target.open_datagram_socket(&refused, forbidden).await.inspect_err(|error| {
            if matches!(error, ProxyError::DnsError | ProxyError::ConnectFailed) {
                endpoint.endpoint().refused_addresses.take();
                endpoint.settle(Outcome::Unreachable, error.report_info().detail);
            }
        })?;
        let standing = upstream.session_standing(&endpoint, endpoint.selected_at());
        Ok(Self {
            socket: UdpSocket::from_std(socket).map_err(|_| ProxyError::TooManyConnections)?,
            endpoint,
            service: Arc::clone(&upstream.plan.name),
            changed: Notify::new(),
            began_as_spare: standing == Some(SessionStanding::Spare),
            has_response: Cell::new(false),
            is_shared: Cell::new(false),
            responses_due: Cell::new(0),
            waiting_since: Cell::new(None),
            unanswered: Cell::new(0),
            silence: Cell::new(None),
            is_unresponsive: Cell::new(false),
            draining_check: RefCell::default(),
            is_overdue: Cell::new(false),
            counted_overflows: Cell::new(0),
            is_refused: Cell::new(false),
            has_sent: Cell::new(false),
            is_confirmed: Cell::new(false),
            only_datagram: RefCell::default(),
            stream_permit: RefCell::new(Some(slot)),
        })
    }

    /// Returns whether the datagrams would arrive at this node's own `listener`.
    fn leads_to(&self, listener: SocketAddr) -> bool {
        let Some(peer) = self.socket.peer_addr().ok().filter(|peer| peer.port() == listener.port()) else {
            return false;
        };
        let ip = peer.ip().to_canonical();
        if !listener.ip().is_unspecified() {
            return ip == listener.ip();
        }
        // The kernel uses a local destination as the source address too.
        let is_local = ip.is_loopback() || self.socket.local_addr().is_ok_and(|own| own.ip() == peer.ip());
        is_local && (listener.is_ipv6() || ip.is_ipv4())
    }

    /// Returns the state of the endpoint, or `None` if it was removed. Keeps the health check of a disabled instance running.
    pub(super) fn standing(
        &self,
        upstream: &LocalUpstream,
        forbidden: &Arc<ForbiddenAddresses>,
        now: Instant,
    ) -> Option<SessionStanding> {
        let (standing, running) =
            (upstream.session_standing(&self.endpoint, now), self.draining_check.take());
        if standing != Some(SessionStanding::Draining) {
            return standing;
        }
        let check = running.or_else(|| draining::get_or_start(&upstream.plan, &self.endpoint, forbidden));
        let has_failed = check.as_deref().is_some_and(DrainingCheck::has_failed);
        *self.draining_check.borrow_mut() = check;
        if has_failed { Some(SessionStanding::Excluded) } else { standing }
    }

    /// Returns whether the client can change its endpoint without harm. Without `responses`, an endpoint that responds may have
    /// state for the client.
    pub(super) fn is_stateless(&self, responses: Option<u32>) -> bool {
        responses.is_some() || (self.is_confirmed.get() && !self.has_response.get())
    }

    /// Decides whether the session stays at its endpoint. `responses` is the listener's setting.
    pub(super) fn next_hop(
        &self,
        standing: SessionStanding,
        responses: Option<u32>,
        now: Instant,
    ) -> NextHop {
        let is_trial = self.endpoint.was_down() && !self.is_confirmed.get();
        let is_stateless = self.is_stateless(responses);
        match standing {
            _ if self.is_overdue.get() => NextHop::OtherEndpoint,
            SessionStanding::Excluded if self.responses_due.get() > 0 => NextHop::NewSession,
            SessionStanding::Excluded => NextHop::OtherEndpoint,
            SessionStanding::Unresponsive if responses.is_some() => NextHop::NewSession,
            SessionStanding::Draining if is_stateless => NextHop::NewSession,
            // Machines limit the rate of their ICMP errors, so this socket may never receive a refusal itself.
            SessionStanding::Refusing if !is_trial && !self.may_still_be_served(now) => {
                NextHop::OtherEndpoint
            }
            SessionStanding::Spare if is_stateless && !self.began_as_spare => NextHop::NewSession,
            _ => NextHop::SameEndpoint,
        }
    }

    /// Returns whether an endpoint that refuses other clients may still serve this session, as during a graceful shutdown. That is
    /// assumed after a response, until the session waits in vain while the endpoint responds to no other client either.
    fn may_still_be_served(&self, now: Instant) -> bool {
        let has_stopped = now.checked_sub(SILENCE_TIMEOUT_DEFAULT).is_some_and(|cutoff| {
            self.waiting_since.get().is_some_and(|since| since <= cutoff)
                && !self.endpoint.has_responded_since(cutoff)
        });
        self.has_response.get() && !has_stopped
    }

    /// Returns whether a response is probably on its way.
    pub(super) fn awaits_response(&self) -> bool {
        let is_one_way = self.is_shared.get() || (self.is_confirmed.get() && !self.has_response.get());
        self.responses_due.get() > 0 || (self.waiting_since.get().is_some() && !is_one_way)
    }

    /// Sends a datagram, to which the endpoint then owes this many `responses`.
    pub(super) fn send(&self, datagram: &[u8], responses: u32, now: Instant) -> io::Result<()> {
        // tokio would refuse to send until it has seen that the new socket is writable.
        SockRef::from(&self.socket).send(datagram)?;
        self.responses_due.update(|due| due.saturating_add(responses.into()));
        self.waiting_since.update(|since| since.or(Some(now)));
        self.unanswered.update(|count| count + 1);
        let (since, count) = self.silence.get().unwrap_or((now, 0));
        self.silence.set(Some((since, count + 1)));
        let is_kept = !self.has_sent.replace(true) && datagram.len() <= RETRIED_BYTES_MAX;
        *self.only_datagram.borrow_mut() = is_kept.then(|| copy_datagram(datagram)).flatten();
        Ok(())
    }

    pub(super) fn record_response(&self, now: Instant) {
        if self.is_confirmed.get() {
            self.endpoint.record_further_response(now);
        }
        self.confirm(now);
        self.has_response.set(true);
        self.is_overdue.set(false);
        self.is_unresponsive.set(false);
        self.unanswered.set(0);
        self.silence.set(None);
        self.waiting_since.set(None);
        self.responses_due.update(|due| due.saturating_sub(1));
    }

    /// Counts the datagrams of a silence that has lasted for `timeout` towards an outage of the endpoint.
    pub(super) fn record_silence(&self, timeout: Duration) {
        if let Some((since, count)) = self.silence.take() {
            self.is_unresponsive.set(true);
            // Like an HTTP request that has timed out, the session no longer counts for the pool's limits or delays a drain.
            self.endpoint.release_capacity();
            self.stream_permit.take();
            self.endpoint.record_unanswered_datagrams(count, second_half_of_wait(since, timeout));
        }
    }

    /// Records that no response has arrived for `timeout`.
    pub(super) fn record_timeout(&self, timeout: Duration) {
        let Some(since) = self.waiting_since.take() else { return };
        // An endpoint that works may ignore a datagram, and the network may lose one.
        let midpoint = second_half_of_wait(since, timeout);
        let has_stopped = self.unanswered.get() > 1 && !self.endpoint.has_responded_since(midpoint);
        if has_stopped || !self.has_response.get() {
            self.is_overdue.set(true);
            // The timeout can expire long after a fault has ended, even one that was too short for an outage. The datagrams that
            // were lost in that fault would then open the circuit breaker of an endpoint that works.
            if !self.endpoint.has_recovered_since(since) && !self.endpoint.has_been_reliable_since(midpoint) {
                self.endpoint.settle_error(&ProxyError::UpstreamTimeout);
            }
        }
    }

    /// Makes later links avoid the address that has refused this link. Returns `false` if the endpoint cannot have another address.
    pub(super) fn skip_address(&self) -> bool {
        let is_name = self.endpoint.pool().target.location == TargetResolution::Name;
        let Some(address) = self.socket.peer_addr().ok().filter(|_| is_name) else { return false };
        let mut refused = self.endpoint.endpoint().refused_addresses.borrow_mut();
        if !refused.contains(&address) {
            refused.insert(0, address);
            refused.truncate(ADDRESSES_MAX);
        }
        true
    }

    /// Records once that the endpoint accepts datagrams, for outlier detection and the circuit breaker.
    pub(super) fn confirm(&self, now: Instant) {
        if !self.is_confirmed.replace(true) {
            self.only_datagram.take();
            self.endpoint.record_accepted_stream(now);
        }
    }
}

/// Returns the time from which a response to another client shows that an endpoint works. The first half of a wait does not count,
/// because the last responses of a dead endpoint can arrive after the wait began.
fn second_half_of_wait(since: Instant, timeout: Duration) -> Instant {
    since + timeout / 2
}
