//! A worker's share of the work of freeing memory.
//!
//! A worker can close only its own connections, so each worker frees the same fraction of what its connections buffer.

use std::{
    cell::Cell,
    marker::PhantomData,
    sync::{
        Once,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
    time::{Duration, Instant},
};

use super::{
    accounts::{ACCOUNTS, STALLED_AGE},
    allocator::release_free_pages,
    ledger::{self, Kind, METER, used_bytes},
    monitor,
    pressure::{Relief, guaranteed_traffic_bytes, percent_bytes},
};

/// The reason in the access log and in `gogate_rejections_total` for a connection that was closed to free its buffers.
pub const CLOSED_FOR_MEMORY_REASON: &str = "closed_for_memory";

/// The ranking spares a connection if its data is younger than this, as in any healthy transfer.
const FLOWING_AGE: Duration = Duration::from_millis(50);
/// Transfers that still move are closed only if clients' data occupies at least this percentage of the limit, or more than all
/// other traffic. If other things, such as small requests, use the memory, closing transfers would only make room for more of those.
const CLIENT_DATA_PERCENT_MIN: usize = 10;
/// Closing connections frees this percentage of the limit in addition, so that the next connections need no new ranking.
const EXTRA_FREED_PERCENT: usize = 2;
/// Requests count as quiet if their buffers are smaller than their own state divided by this number.
const QUIET_DATA_DIVISOR: usize = 4;

static WORKERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The used bytes above which connections are ranked again before the next tick.
    static NEXT_RANKING_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The buffers that closing connections could have freed at the last ranking.
    static CLOSABLE_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The number of connections that were closed since the last tick.
    pub(super) static CLOSED_CONNECTIONS: Cell<usize> = const { Cell::new(0) };
}

/// Makes the current thread a worker that batches its reservations and closes connections, until it is dropped.
#[derive(Debug)]
pub struct WorkerMemory {
    started: Instant,
    _not_send: PhantomData<*const ()>,
}

/// Returns one worker's part of an amount that all workers share.
pub fn worker_part(total: usize) -> usize {
    total / WORKERS.load(Ordering::Relaxed).max(1)
}

/// Returns whether the node is almost full, and this worker cannot free memory, because its connections buffer almost nothing.
#[inline]
pub fn is_full_of_quiet_requests() -> bool {
    Relief::CloseSlow.is_needed()
        && CLOSABLE_BYTES.get() < worker_part(Kind::Requests.reserved_bytes()) / QUIET_DATA_DIVISOR
}

impl WorkerMemory {
    /// Registers the current thread.
    pub fn new(now: Instant) -> Self {
        static MONITOR: Once = Once::new();
        MONITOR.call_once(monitor::start);
        WORKERS.fetch_add(1, Ordering::Relaxed);
        ledger::set_batching(true);
        Self { started: now, _not_send: PhantomData }
    }

    /// Adds this worker's latest reservations to the node's sums.
    pub fn publish(&self) {
        ledger::publish_all();
    }

    /// Advances the age of all buffers, and releases the allocator's free pages if that is needed.
    pub fn tick(&self, now: Instant) {
        self.publish();
        let now_ms = now.saturating_duration_since(self.started).as_millis() as u64;
        ACCOUNTS.with_borrow_mut(|accounts| accounts.now_ms = accounts.now_ms.max(now_ms));
        if Relief::ReleaseFreePages.is_needed() {
            release_free_pages();
        }
    }

    /// Closes stalled or slow connections if that is needed. Returns the number of connections that were closed since the
    /// last call.
    pub fn close_stalled_connections(&self) -> usize {
        if Relief::CloseStalled.is_needed() {
            close_connections();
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

/// Closes connections without waiting for the next tick, because a burst can fill a small node in less time.
#[inline]
pub(super) fn relieve_critical_pressure() {
    if Relief::CloseSlow.is_needed() && used_bytes() > NEXT_RANKING_BYTES.get() {
        release_free_pages();
        close_connections();
    }
}

#[cold]
fn close_connections() {
    let used = used_bytes();
    NEXT_RANKING_BYTES.set(used + percent_bytes() / 2);
    let buffered = ledger::reserved_bytes(Kind::is_client_data);
    // Closing a connection also frees its socket queues, which are assumed to be in proportion to its buffers.
    let client_data = buffered + METER.socket_queue_bytes();
    let other_traffic = ledger::reserved_bytes(|kind| matches!(kind, Kind::Requests | Kind::Connections));
    let client_data_min =
        other_traffic.min(CLIENT_DATA_PERCENT_MIN * percent_bytes()).max(guaranteed_traffic_bytes());
    let (relief, age_min) = if Relief::CloseSlow.is_needed() && client_data > client_data_min {
        (Relief::CloseSlow, FLOWING_AGE)
    } else {
        (Relief::CloseStalled, STALLED_AGE)
    };
    let excess = (used + EXTRA_FREED_PERCENT * percent_bytes()).saturating_sub(relief.threshold_bytes());
    let excess = (excess as u128 * buffered as u128 / client_data.max(1) as u128) as usize;
    let wakers = ACCOUNTS.with_borrow_mut(|accounts| {
        CLOSABLE_BYTES.set(accounts.closable_bytes());
        let bytes = worker_share(excess, accounts.total_bytes(), buffered, WORKERS.load(Ordering::Relaxed));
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
