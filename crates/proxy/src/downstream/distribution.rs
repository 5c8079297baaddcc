//! Evens out the connections of a listener between the workers.
//!
//! The kernel assigns connections by a hash, which leaves some workers idle if there are only a few connections, as from a load
//! balancer or from gRPC clients. A worker that has clearly more connections than another therefore passes a new connection on,
//! before it has read anything.

use std::{
    net::{SocketAddr, TcpStream as StdStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Instant,
};

use arc_swap::ArcSwapOption;
use gogate_http::worker::Worker;
use tokio::{net::TcpStream, sync::mpsc};

/// Maximum number of connections in transit to one worker, so that a worker that is stalled attracts no more.
const INBOX_CAPACITY: usize = 4;

/// Maximum number of connections that a worker passes on between two ticks. The hash spreads a high rate of new connections well
/// enough, and each connection that is passed on costs a wake-up.
const HANDOVERS_PER_TICK_MAX: u32 = 16;

/// A worker keeps a connection unless it has more than the least busy worker by this fraction of that worker's connections.
const TOLERANCE_DIVISOR: usize = 4;

type Accepted = (TcpStream, SocketAddr);

/// The connections of one listener on each worker. The list is empty if the node has only one worker.
#[derive(Debug)]
pub(crate) struct Distributor(Box<[WorkerShare]>);

#[derive(Debug, Default)]
#[repr(align(64))]
struct WorkerShare {
    /// The number of open connections, including those in the inbox.
    connections: AtomicUsize,
    /// The worker's inbox, while the worker accepts connections.
    inbox: ArcSwapOption<mpsc::Sender<(StdStream, SocketAddr)>>,
}

/// One worker's side of a [`Distributor`].
pub(super) struct Inbox<'a> {
    distributor: &'a Distributor,
    worker: usize,
    receiver: Option<mpsc::Receiver<(StdStream, SocketAddr)>>,
    /// The time of a tick, and the number of connections that were passed on since then.
    handovers: (Instant, u32),
}

impl Distributor {
    pub(super) fn new(workers: usize) -> Self {
        Self((0..if workers > 1 { workers } else { 0 }).map(|_| WorkerShare::default()).collect())
    }

    pub(super) fn count_opened(&self, worker: usize) {
        if let Some(share) = self.0.get(worker) {
            share.connections.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn count_closed(&self, worker: usize) {
        if let Some(share) = self.0.get(worker) {
            share.connections.fetch_sub(1, Relaxed);
        }
    }

    /// Lets a worker receive connections from the others, until it calls [`Inbox::close`].
    pub(super) fn join(&self, worker: usize) -> Inbox<'_> {
        let receiver = self.0.get(worker).map(|share| {
            let (sender, receiver) = mpsc::channel(INBOX_CAPACITY);
            share.inbox.store(Some(Arc::new(sender)));
            receiver
        });
        Inbox { distributor: self, worker, receiver, handovers: (Instant::now(), 0) }
    }

    /// Counts a connection for the least busy worker, and returns that worker. Returns `None` if `worker` should keep it.
    fn claim_less_busy_worker(&self, worker: usize) -> Option<usize> {
        let own = Some(self.0.get(worker)?.connections.load(Relaxed)).filter(|own| *own > 0)?;
        // An attempt fails only if another worker has changed the count at the same moment.
        for _ in 0..self.0.len() {
            let counts = self.0.iter().map(|share| share.connections.load(Relaxed)).zip(0..);
            let (least, other) = counts.min().filter(|(least, _)| own > least + least / TOLERANCE_DIVISOR)?;
            if self.0[other].connections.compare_exchange(least, least + 1, Relaxed, Relaxed).is_ok() {
                return Some(other);
            }
        }
        None
    }
}

impl Inbox<'_> {
    /// Waits for a connection from another worker. This is cancel safe.
    pub(super) async fn receive(&mut self) -> Accepted {
        while let Some(receiver) = &mut self.receiver
            && let Some(connection) = receiver.recv().await
        {
            if let Some(accepted) = self.register(connection) {
                return accepted;
            }
        }
        std::future::pending().await
    }

    /// Returns the connection if this worker should serve it, and otherwise passes it on.
    #[inline]
    pub(super) fn keep_or_hand_over(&mut self, accepted: Accepted, worker: &Worker) -> Option<Accepted> {
        if self.receiver.is_none() {
            return Some(accepted);
        }
        if self.handovers.0 != worker.deadlines.last_tick_time() {
            self.handovers = (worker.deadlines.last_tick_time(), 0);
        }
        let may_hand_over = self.handovers.1 < HANDOVERS_PER_TICK_MAX;
        let Some(other) =
            may_hand_over.then(|| self.distributor.claim_less_busy_worker(self.worker)).flatten()
        else {
            return Some(accepted);
        };
        self.handovers.1 += 1;
        let inbox = self.distributor.0[other].inbox.load();
        let Some(Ok(slot)) = inbox.as_ref().map(|inbox| inbox.try_reserve()) else {
            self.distributor.count_closed(other);
            return Some(accepted);
        };
        match accepted.0.into_std() {
            Ok(tcp) => slot.send((tcp, accepted.1)),
            // The runtime is shutting down, and has closed the connection.
            Err(_) => self.distributor.count_closed(other),
        }
        None
    }

    /// Stops receiving connections, and returns those that are still in transit.
    pub(super) async fn close(mut self) -> Vec<Accepted> {
        let mut remaining = Vec::new();
        if let Some(mut receiver) = self.receiver.take() {
            receiver.close();
            // This waits for a worker that has reserved a slot and is about to fill it.
            while let Some(connection) = receiver.recv().await {
                remaining.extend(self.register(connection));
            }
        }
        remaining
    }

    /// Registers a received connection with this worker's runtime. From now on, the connection's permit counts it.
    fn register(&self, (tcp, peer): (StdStream, SocketAddr)) -> Option<Accepted> {
        self.distributor.count_closed(self.worker);
        Some((TcpStream::from_std(tcp).ok()?, peer))
    }
}
