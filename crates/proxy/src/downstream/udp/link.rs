//! The socket that connects a session to one endpoint.

use std::{
    cell::{Cell, RefCell},
    io,
    sync::Arc,
    time::Instant,
};

use gogate_http::{memory::ReservedVec, worker::error::ProxyError};
use socket2::SockRef;
use tokio::net::UdpSocket;

use super::backlog::copy_datagram;
use crate::{
    routing::{listener::StreamSplit, view::View},
    upstream::{
        LocalUpstream, SelectedEndpoint, clock::instant_to_ms, endpoint::Availability,
        forbidden::ForbiddenAddresses, outcome::Outcome, pool::StreamPermit,
    },
};

/// The size of the largest first datagram that is kept for another endpoint.
const RETRIED_BYTES_MAX: usize = 2048;

/// A connected socket, so that the kernel discards datagrams from anyone but the endpoint.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) socket: UdpSocket,
    pub(super) endpoint: SelectedEndpoint,
    service: Arc<str>,
    /// Whether a send has reported that the endpoint refuses datagrams.
    pub(super) is_refused: Cell<bool>,
    has_sent: Cell<bool>,
    /// Whether the endpoint is known to accept datagrams.
    pub(super) is_confirmed: Cell<bool>,
    /// The only datagram so far, until the endpoint responds. A refusal must then be about this datagram, so another endpoint can
    /// receive it without a duplicate.
    pub(super) only_datagram: RefCell<Option<ReservedVec>>,
    _slot: StreamPermit,
}

impl Link {
    /// Opens a socket to `endpoint`. A failure that is the endpoint's fault counts against the endpoint.
    pub(super) async fn open(
        upstream: &LocalUpstream,
        endpoint: SelectedEndpoint,
        forbidden: &ForbiddenAddresses,
    ) -> Result<Self, ProxyError> {
        let pool = endpoint.pool();
        let slot =
            pool.try_acquire_relay_permit(&upstream.plan.service.pool).ok_or(ProxyError::PoolOverload)?;
        let socket = pool.target.open_datagram_socket(forbidden).await.inspect_err(|error| {
            if matches!(error, ProxyError::DnsError | ProxyError::ConnectFailed) {
                endpoint.settle(Outcome::Unreachable, error.report_info().detail);
            }
        })?;
        Ok(Self {
            socket: UdpSocket::from_std(socket).map_err(|_| ProxyError::TooManyConnections)?,
            endpoint,
            service: Arc::clone(&upstream.plan.name),
            is_refused: Cell::new(false),
            has_sent: Cell::new(false),
            is_confirmed: Cell::new(false),
            only_datagram: RefCell::default(),
            _slot: slot,
        })
    }

    /// Returns whether the listener still uses the service, and the endpoint is still a healthy part of that service.
    pub(super) fn is_usable(&self, view: &View, split: &StreamSplit, now: Instant) -> bool {
        let mut plans = split.upstreams.iter().flatten().map(|index| &view.upstreams[*index].plan);
        let Some(plan) = plans.find(|plan| plan.name == self.service) else { return false };
        let endpoint = self.endpoint.endpoint();
        !endpoint.is_removed()
            && !matches!(
                endpoint.state.availability(&plan.service, instant_to_ms(now)),
                Availability::Unhealthy | Availability::Ejected(_) | Availability::Open(_)
            )
    }

    pub(super) fn send(&self, datagram: &[u8]) -> io::Result<()> {
        // tokio would refuse to send until it has seen that the new socket is writable.
        SockRef::from(&self.socket).send(datagram)?;
        let is_kept = !self.has_sent.replace(true) && datagram.len() <= RETRIED_BYTES_MAX;
        *self.only_datagram.borrow_mut() = is_kept.then(|| copy_datagram(datagram)).flatten();
        Ok(())
    }

    /// Records once that the endpoint accepts datagrams, for outlier detection and the circuit breaker.
    pub(super) fn confirm(&self, now: Instant) {
        if !self.is_confirmed.replace(true) {
            self.only_datagram.take();
            self.endpoint.record_accepted_stream(now);
        }
    }
}
