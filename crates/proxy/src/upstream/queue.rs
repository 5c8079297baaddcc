//! The requests on this node that wait for an endpoint of one service, because all endpoints are full (`pool.max_requests`) or
//! none is available (`timeouts.hold`).
//!
//! The worker on which capacity becomes free selects an endpoint for the next waiting request, and sends it a [`Grant`]. The queue
//! therefore advances without waiting for other workers. Its lock is taken only while requests wait.

mod fair;

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    sync::{
        Arc,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use gogate_http::memory::pressure::Relief;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::fair::{FairQueue, LaneId};
use crate::upstream::endpoint::EndpointState;

/// Maximum number of waiting requests of one service on one node.
const WAITING_REQUESTS_MAX: usize = 10_000;

/// The time between the attempts of held requests to connect. No event reveals that a port has been opened again.
pub(crate) const ATTEMPT_INTERVAL_MS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct WaitQueue {
    requests: Mutex<FairQueue<Wanted, oneshot::Sender<Wakeup>>>,
    /// The number of requests that wait for capacity.
    queued: AtomicUsize,
    /// The number of requests that wait for an available endpoint, including those that are attempting to connect.
    pub(crate) held: AtomicUsize,
    arrivals: AtomicU64,
    next_attempt_ms: AtomicU64,
}

/// What a request waits for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wanted {
    /// Capacity at any endpoint.
    Any,
    /// Capacity at any endpoint but the one with this id, at which the request has just failed.
    Except(u64),
    /// Capacity at the endpoint with this address, which has the client's session or key.
    Only(Arc<str>),
    /// An endpoint that is available.
    Recovery,
}

/// A request's entry in the queue.
#[derive(Debug)]
pub(crate) struct Ticket {
    lane: LaneId<Wanted>,
    number: u64,
}

/// The end of a request's wait.
#[derive(Debug)]
pub(crate) enum Wakeup {
    Granted(Grant),
    /// The endpoints have changed, so the request must select one again.
    Reconsider,
    /// The queue is full, and a client with fewer waiting requests has taken the place.
    Displaced,
}

/// The right to send one request to an endpoint. Dropping the value gives up that right.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(super) address: Arc<str>,
    pub(super) state: Arc<EndpointState>,
    /// Whether the grant counts as a request in flight in the endpoint's load.
    pub(super) is_counted: bool,
    /// Whether the request is the trial request of a half-open circuit breaker.
    pub(super) is_probe: bool,
}

impl Ticket {
    /// Creates a ticket. `client` identifies the party that takes turns, and `number` is from [`WaitQueue::next_number`].
    pub(crate) fn new(wanted: Wanted, client: u64, number: u64) -> Self {
        Self { lane: LaneId { group: wanted, client }, number }
    }
}

impl WaitQueue {
    /// Returns the number of requests that wait for capacity.
    pub(crate) fn queued(&self) -> usize {
        self.queued.load(SeqCst)
    }

    /// Returns the number that orders a new request among those of its client.
    pub(crate) fn next_number(&self) -> u64 {
        self.arrivals.fetch_add(1, Relaxed)
    }

    /// Adds a request. Returns `None` if the queue is full or memory is scarce, and no other client has more requests in it.
    pub(crate) fn enter(&self, ticket: &Ticket) -> Option<oneshot::Receiver<Wakeup>> {
        let mut requests = self.requests.lock();
        if requests.len() >= WAITING_REQUESTS_MAX || Relief::Degrade.is_needed() {
            let (wanted, displaced) = requests.displace_for(&ticket.lane)?;
            self.wake(&wanted, displaced, Wakeup::Displaced);
        }
        let (sender, receiver) = oneshot::channel();
        requests.push(&ticket.lane, ticket.number, sender);
        self.queued.fetch_add(usize::from(ticket.lane.group != Wanted::Recovery), SeqCst);
        Some(receiver)
    }

    /// Removes a request. Returns `false` if it has already received its wakeup.
    pub(crate) fn leave(&self, ticket: &Ticket) -> bool {
        let was_waiting = self.requests.lock().remove(&ticket.lane, ticket.number).is_some();
        if was_waiting {
            self.count_departure(&ticket.lane.group);
        }
        was_waiting
    }

    /// Wakes requests in the order of their turns. `decide` returns `None` if requests that want the same must keep waiting.
    pub(super) fn dispatch(&self, mut decide: impl FnMut(&Wanted) -> Option<Wakeup>) {
        let mut requests = self.requests.lock();
        let mut groups: BinaryHeap<_> =
            requests.groups().map(|(wanted, turn)| (Reverse(*turn), wanted.clone())).collect();
        while let Some((_, wanted)) = groups.pop() {
            if let Some(wakeup) = decide(&wanted)
                && let Some(request) = requests.pop(&wanted)
            {
                self.wake(&wanted, request, wakeup);
                groups.extend(requests.next_turn(&wanted).map(|turn| (Reverse(turn), wanted)));
            }
        }
    }

    /// Returns whether a held request may attempt to connect now, which is the case once per [`ATTEMPT_INTERVAL_MS`].
    pub(super) fn claim_attempt(&self, now_ms: u64) -> bool {
        let next = |due_ms| (due_ms <= now_ms).then_some(now_ms + ATTEMPT_INTERVAL_MS);
        self.next_attempt_ms.try_update(Relaxed, Relaxed, next).is_ok()
    }

    fn wake(&self, wanted: &Wanted, request: oneshot::Sender<Wakeup>, wakeup: Wakeup) {
        self.count_departure(wanted);
        // The receiver exists, because a request leaves the queue before it drops its receiver.
        let _ = request.send(wakeup);
    }

    fn count_departure(&self, wanted: &Wanted) {
        self.queued.fetch_sub(usize::from(*wanted != Wanted::Recovery), SeqCst);
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if self.is_probe {
            self.state.breaker.release_probe_slot();
        }
        if self.is_counted {
            self.state.load.remove_requests(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_refuses_the_client_that_fills_it_and_admits_another() {
        let queue = WaitQueue::default();
        let enter = |client| queue.enter(&Ticket::new(Wanted::Any, client, queue.next_number()));
        let mut flood: Vec<_> = std::iter::from_fn(|| enter(1)).take(2 * WAITING_REQUESTS_MAX).collect();
        assert_eq!(flood.len(), WAITING_REQUESTS_MAX);
        assert!(enter(2).is_some());
        assert!(matches!(flood.pop().unwrap().try_recv(), Ok(Wakeup::Displaced)));
        assert_eq!(queue.queued(), WAITING_REQUESTS_MAX);
    }

    #[test]
    fn a_request_for_a_full_endpoint_does_not_block_the_others() {
        let queue = WaitQueue::default();
        let tickets = [Wanted::Only("full:80".into()), Wanted::Any]
            .map(|wanted| Ticket::new(wanted, 1, queue.next_number()));
        let mut receivers = tickets.each_ref().map(|ticket| queue.enter(ticket).unwrap());
        queue.dispatch(|wanted| (*wanted == Wanted::Any).then_some(Wakeup::Reconsider));
        assert_eq!(receivers.each_mut().map(|receiver| receiver.try_recv().is_ok()), [false, true]);
        assert_eq!(tickets.each_ref().map(|ticket| queue.leave(ticket)), [true, false]);
        assert_eq!(queue.queued(), 0);
    }
}
