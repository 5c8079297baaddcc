//! Lets a request wait in its service's queue, until an endpoint has capacity (`timeouts.queue`) or is available (`timeouts.hold`).
//!
//! A request that ends hands its capacity to the next waiting request. For all other changes, such as a new endpoint, one waiting
//! request on each worker watches the service.

use std::{
    cell::Cell,
    convert::Infallible,
    net::IpAddr,
    pin::pin,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use futures_util::future::OptionFuture;
use gogate_http::{
    head::client_address::client_network_key,
    memory::{Kind, Reservation},
    worker::error::ProxyError,
};
use tokio::{
    sync::oneshot,
    time::{sleep, sleep_until},
};

use crate::{
    exchange::server::Server,
    upstream::{
        LocalUpstream, Refusal, SelectedEndpoint,
        balance::ring::stable_hash,
        queue::{ATTEMPT_INTERVAL_MS, Ticket, Wakeup, Wanted},
    },
};

/// The estimated memory that waiting adds to a request.
const WAITING_REQUEST_BYTES: usize = 2 << 10;

const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request that has not reached an endpoint yet. It keeps its place among its client's requests if it must wait several times.
pub(crate) struct WaitingRequest<'a> {
    server: &'a Server,
    upstream: &'a LocalUpstream,
    client: u64,
    number: u64,
    /// When the request began to wait for capacity, after any hold.
    queued_since: Option<Instant>,
    /// When the request first waited for an available endpoint.
    held_since: Option<Instant>,
    /// Set while this value exists, so that the connection checks whether the client has left.
    is_waiting: &'a Cell<bool>,
    _memory: Reservation,
}

/// A request's entry in the queue, which is removed on drop.
struct QueueEntry<'a> {
    upstream: &'a LocalUpstream,
    ticket: Ticket,
    wakeup: oneshot::Receiver<Wakeup>,
}

/// Returns whether an endpoint that is starting can cause this error. A wrong certificate does not go away by waiting.
pub(in crate::exchange) fn is_temporary(error: &ProxyError) -> bool {
    matches!(
        error,
        ProxyError::DnsError
            | ProxyError::ConnectFailed
            | ProxyError::SocketFailed(_)
            | ProxyError::ConnectTimeout
            | ProxyError::TlsFailed
    )
}

/// Returns the key under which the requests from an address take turns. The addresses of an IPv6 network share one key.
pub(crate) fn address_key(address: IpAddr) -> u64 {
    stable_hash(&client_network_key(address).to_le_bytes())
}

impl<'a> WaitingRequest<'a> {
    /// Prepares a request for waiting. Requests with different `client` keys take turns.
    pub(crate) fn new(
        server: &'a Server,
        upstream: &'a LocalUpstream,
        client: u64,
        is_waiting: &'a Cell<bool>,
    ) -> Self {
        let number = upstream.plan.traffic.queue.next_number();
        let _memory = Reservation::new(Kind::Requests, WAITING_REQUEST_BYTES);
        is_waiting.set(true);
        Self { server, upstream, client, number, queued_since: None, held_since: None, is_waiting, _memory }
    }

    /// Returns whether the request has waited because no endpoint was available.
    pub(in crate::exchange) fn is_held(&self) -> bool {
        self.held_since.is_some()
    }

    /// Waits until the reason for `refusal` may be over. Returns the endpoint that has become free, or `None` if the request must
    /// select an endpoint again. `deadline` is the request's own.
    pub(crate) async fn wait(
        &mut self,
        refusal: Refusal,
        deadline: Option<Instant>,
    ) -> Result<Option<SelectedEndpoint>, ProxyError> {
        let (upstream, queue) = (self.upstream, &self.upstream.plan.traffic.queue);
        let timeouts = &upstream.plan.service.timeouts;
        let (wanted, until, unavailable) = match refusal {
            Refusal::Full(wanted) => {
                (wanted, *self.queued_since.get_or_insert_with(Instant::now) + timeouts.queue, None)
            }
            Refusal::Unavailable(error) => {
                self.queued_since = None;
                let since = *self.held_since.get_or_insert_with(|| {
                    queue.held.fetch_add(1, Ordering::Relaxed);
                    Instant::now()
                });
                (Wanted::Recovery, since + timeouts.hold.unwrap_or_default(), Some(error))
            }
        };
        // A held request reports the lack of endpoints, however its wait ends.
        let failure = |error| Err(unavailable.clone().unwrap_or(error));
        let until = deadline.map_or(until, |deadline| deadline.min(until));
        if Instant::now() >= until {
            return failure(ProxyError::QueueTimeout);
        }
        let ticket = Ticket::new(wanted, self.client, self.number);
        let Some(wakeup) = queue.enter(&ticket) else { return failure(ProxyError::QueueFull) };
        let mut entry = QueueEntry { upstream, ticket, wakeup };
        // Capacity may have become free since the refusal.
        upstream.dispatch();
        let wakeup = tokio::select! {
            biased;
            wakeup = &mut entry.wakeup => wakeup,
            () = sleep_until(until.into()) => return failure(ProxyError::QueueTimeout),
            () = self.watch_until_removed() => return failure(ProxyError::NoEndpoint),
            never = wake_regularly() => match never {},
        };
        // A new view passes the service's new endpoints on to `upstream`.
        self.server.view();
        let selected = match wakeup {
            Ok(Wakeup::Granted(grant)) => upstream.accept(grant),
            Ok(Wakeup::Reconsider) => None,
            Ok(Wakeup::Displaced) | Err(_) => return failure(ProxyError::QueueFull),
        };
        drop(entry);
        // The connection checks for a disconnect whenever this future is pending, so a request whose client has left is not sent.
        tokio::task::yield_now().await;
        Ok(selected)
    }

    /// Becomes this worker's watcher of the service, and wakes waiting requests after each change and at regular intervals. Returns
    /// when the service is removed.
    async fn watch_until_removed(&self) {
        let semaphore = self.upstream.watcher_permit();
        let _permit = semaphore.acquire().await;
        loop {
            // Subscribe before reading the state, so that no change is missed.
            let replaced = pin!(self.server.node.table_replaced.notified());
            let changed = pin!(self.upstream.plan.state.changed.notified());
            let family = self.upstream.plan.traffic.family.get();
            let freed = OptionFuture::from(family.map(|family| family.capacity_freed.notified()));
            self.server.view();
            if self.upstream.is_removed() {
                return;
            }
            self.upstream.dispatch();
            tokio::select! {
                () = replaced => {}
                () = changed => {}
                Some(()) = freed => {}
                () = sleep(Duration::from_millis(ATTEMPT_INTERVAL_MS)) => {}
            }
        }
    }
}

/// Makes the connection check for a disconnect, which does not wake the task while a request body is unread.
async fn wake_regularly() -> Infallible {
    loop {
        sleep(DISCONNECT_CHECK_INTERVAL).await;
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.is_waiting.set(false);
        if self.is_held() {
            self.upstream.plan.traffic.queue.held.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        if self.wakeup.is_terminated() || self.upstream.plan.traffic.queue.leave(&self.ticket) {
            return;
        }
        // The request was cancelled just after it had been woken, so another request gets its grant.
        drop(self.wakeup.try_recv());
        self.upstream.dispatch();
    }
}
