//! A worker's share of the work of freeing memory.
//!
//! A worker can close only its own connections, so each worker frees the same fraction of what its connections buffer.

use std::{
    cell::Cell,
    marker::PhantomData,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    task::Waker,
    time::{Duration, Instant},
};

use super::{
    accounts::ACCOUNTS,
    ledger::{self, Kind},
    limit::memory_max,
    pressure,
};

/// The reason in the access log and in `gogate_rejections_total` for a connection that was closed to free its buffers.
pub const CLOSED_FOR_MEMORY_REASON: &str = "closed_for_memory";

/// While memory is scarce, a connection is closed if its data has waited for this long.
const STALLED_AGE: Duration = Duration::from_secs(5);
/// The ranking spares a connection if its data is younger than this, as in any healthy transfer.
const FLOWING_AGE: Duration = Duration::from_millis(50);

static WORKERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The reserved bytes above which connections are ranked again before the next tick.
    static NEXT_RANKING_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The number of connections that were closed since the last tick.
    pub(super) static CLOSED_CONNECTIONS: Cell<usize> = const { Cell::new(0) };
}

/// Makes the current thread a worker that batches its reservations and closes connections, until it is dropped.
#[derive(Debug)]
pub struct WorkerMemory {
    started: Instant,
    _not_send: PhantomData<*const ()>,
}

impl WorkerMemory {
    /// Registers the current thread.
    pub fn new(now: Instant) -> Self {
        WORKERS.fetch_add(1, Ordering::Relaxed);
        ledger::set_batching(true);
        Self { started: now, _not_send: PhantomData }
    }

    /// Adds this worker's latest reservations to the node's sums.
    pub fn publish(&self) {
        ledger::publish_all();
    }

    /// Advances the age of all buffers, and closes connections if memory is scarce. Returns the number of connections
    /// that were closed since the last call.
    pub fn tick(&self, now: Instant) -> usize {
        self.publish();
        let now_ms = now.saturating_duration_since(self.started).as_millis() as u64;
        ACCOUNTS.with_borrow_mut(|accounts| accounts.now_ms = accounts.now_ms.max(now_ms));
        if pressure::is_scarce() {
            warn_of_scarcity();
            close_connections();
        } else if !pressure::is_half_of_limit_used() && HAS_WARNED.load(Ordering::Relaxed) {
            HAS_WARNED.store(false, Ordering::Relaxed);
        }
        CLOSED_CONNECTIONS.take()
    }
}

impl Drop for WorkerMemory {
    fn drop(&mut self) {
        WORKERS.fetch_sub(1, Ordering::Relaxed);
        ledger::set_batching(false);
    }
}

/// Whether the current shortage has been logged. It ends when half of the limit is free again.
static HAS_WARNED: AtomicBool = AtomicBool::new(false);

fn warn_of_scarcity() {
    if !HAS_WARNED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            memory_max = memory_max(),
            "memory is nearly exhausted: refusing large requests, and closing idle and stalled connections; raise the memory limit of the container or service"
        );
    }
}

/// Closes connections without waiting for the next tick, because a burst can fill a small node in less time.
#[inline]
pub(super) fn relieve_critical_pressure() {
    if pressure::is_critical() && ledger::total_bytes() > NEXT_RANKING_BYTES.get() {
        close_connections();
    }
}

#[cold]
fn close_connections() {
    let reserved = ledger::total_bytes();
    NEXT_RANKING_BYTES.set(reserved + pressure::sixteenths(1) / 4);
    let client_data = Kind::ALL.into_iter().filter(|kind| kind.is_client_data());
    let node_bytes = client_data.map(Kind::reserved_bytes).sum();
    // If the memory is mostly used by other things, such as small requests, closing slow transfers would only make room
    // for more of those. Both targets free more than is necessary, so that the next connections need no new ranking.
    let (target, age_min) = if pressure::is_critical() && node_bytes > pressure::sixteenths(4) {
        (pressure::sixteenths(13), FLOWING_AGE)
    } else {
        (pressure::sixteenths(11), STALLED_AGE)
    };
    let wakers = ACCOUNTS.with_borrow_mut(|accounts| {
        let workers = WORKERS.load(Ordering::Relaxed);
        let bytes =
            worker_share(reserved.saturating_sub(target), accounts.total_bytes(), node_bytes, workers);
        accounts.select_for_closing(bytes, age_min)
    });
    wakers.into_iter().for_each(Waker::wake);
}

/// Returns how much of the node's `excess` a worker must free. A worker that buffers far less than the others frees
/// nothing, because its worst connections are probably better than theirs.
fn worker_share(excess: usize, worker_bytes: usize, node_bytes: usize, workers: usize) -> usize {
    if worker_bytes.saturating_mul(4 * workers) < node_bytes {
        return 0;
    }
    (excess as u128 * worker_bytes as u128 / node_bytes.max(worker_bytes).max(1) as u128) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_free_memory_in_proportion_unless_they_buffer_little() {
        assert_eq!([600, 400].map(|bytes| worker_share(100, bytes, 1_000, 2)), [60, 40]);
        assert_eq!([950, 50].map(|bytes| worker_share(100, bytes, 1_000, 2)), [95, 0]);
        assert_eq!(worker_share(100, 0, 0, 2), 0);
    }
}
