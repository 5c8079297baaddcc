//! Lets a request that no endpoint has received wait until an endpoint accepts it (`timeouts.hold`).
//!
//! On each worker, only the oldest held request of a service watches for changes and makes attempts. When it has connected,
//! all others follow.

use std::{
    pin::pin,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use gogate_http::{
    memory::{Kind, Reservation, pressure},
    worker::error::ProxyError,
};
use tokio::{sync::OwnedSemaphorePermit, time::timeout_at};

use crate::{
    exchange::client::Client,
    upstream::{HoldQueue, LocalUpstream, Prospect, endpoint::ServiceState},
};

/// Maximum number of held requests of one service on one node.
const HELD_REQUESTS_MAX: usize = 10_000;

/// The estimated memory that waiting adds to a request.
const HELD_REQUEST_BYTES: usize = 1 << 10;

/// The time between attempts to connect. No event reveals that a port has been opened again.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);

/// The time before an attempt on an endpoint that seems to be available, which prevents a busy loop if it is not.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(1);

const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request's position among the held requests. Dropping it lets the next request make attempts.
pub(super) struct HeldRequest<'a> {
    client: &'a Client,
    service: Arc<ServiceState>,
    queue: Rc<HoldQueue>,
    first: Option<OwnedSemaphorePermit>,
    until: Instant,
    _memory: Reservation,
}

/// Returns whether an endpoint that is starting can cause this error. A wrong certificate does not go away by waiting.
pub(super) fn is_temporary(error: &ProxyError) -> bool {
    matches!(
        error,
        ProxyError::DnsError
            | ProxyError::ConnectFailed
            | ProxyError::SocketFailed(_)
            | ProxyError::ConnectTimeout
            | ProxyError::TlsFailed
    )
}

impl<'a> HeldRequest<'a> {
    /// Holds a request until the given time. Returns `None` if too many requests are held, or memory is scarce.
    pub(super) fn begin(client: &'a Client, upstream: &LocalUpstream, until: Instant) -> Option<Self> {
        let service = Arc::clone(&upstream.plan.state);
        let others = service.held_requests.fetch_add(1, Ordering::Relaxed);
        let _memory = Reservation::new(Kind::Requests, HELD_REQUEST_BYTES);
        client.is_held.set(true);
        let held = Self { client, service, queue: upstream.hold_queue(), first: None, until, _memory };
        (others < HELD_REQUESTS_MAX && !pressure::is_scarce()).then_some(held)
    }

    /// Waits until the next attempt is due. Returns `false` if the time is over, or the service was removed.
    ///
    /// The connection checks for a disconnect whenever this future is pending. If the request `has_body`, the disconnect
    /// does not wake the task, so the future wakes it regularly and before each attempt.
    pub(super) async fn wait(&mut self, upstream: &LocalUpstream, has_body: bool) -> bool {
        let until = self.until;
        let mut attempt = pin!(self.next_attempt(upstream));
        while Instant::now() < until {
            let wake_at =
                if has_body { until.min(Instant::now() + DISCONNECT_CHECK_INTERVAL) } else { until };
            if let Ok(is_due) = timeout_at(wake_at.into(), &mut attempt).await {
                tokio::task::yield_now().await;
                return is_due;
            }
        }
        false
    }

    async fn next_attempt(&mut self, upstream: &LocalUpstream) -> bool {
        let server = &self.client.server;
        if self.first.is_none() {
            tokio::select! {
                biased;
                () = self.queue.released.notified() => return true,
                permit = Arc::clone(&self.queue.first).acquire_owned() => self.first = permit.ok(),
            }
        }
        let earliest = Instant::now() + ATTEMPT_INTERVAL;
        loop {
            // Subscribe before reading the state, so that no change is missed.
            let mut replaced = pin!(server.node.table_replaced.notified());
            let mut changed = pin!(self.service.changed.notified());
            replaced.as_mut().enable();
            changed.as_mut().enable();
            // A new view passes the service's new endpoints on to `upstream`.
            server.view();
            let (is_attempt, time) = match upstream.prospect(Instant::now()) {
                Prospect::Removed => return false,
                Prospect::Available => {
                    tokio::time::sleep(ATTEMPT_INTERVAL_MIN).await;
                    return true;
                }
                Prospect::Uncertain => (true, earliest),
                Prospect::Unavailable(until) => (false, until.unwrap_or(self.until)),
            };
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(time.into()) => if is_attempt || time == self.until { return is_attempt },
                () = replaced => {}
                () = changed => {}
            }
        }
    }

    /// Ends the wait of all requests on this worker, because this request has reached an endpoint.
    pub(super) fn release_all(&self) {
        self.queue.released.notify_waiters();
    }
}

impl Drop for HeldRequest<'_> {
    fn drop(&mut self) {
        self.client.is_held.set(false);
        self.service.held_requests.fetch_sub(1, Ordering::Relaxed);
    }
}
