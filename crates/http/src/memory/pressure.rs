//! The order in which the node gives things up as its memory fills.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::{
    ledger::{self, Kind, METER, used_bytes},
    limit::memory_max,
};

/// The memory is divided by this number to get the size of a buffer for a slow peer, so that thousands of such buffers fit.
const SLOW_PEER_DIVISOR: usize = 4_096;
/// The minimum size of a buffer for a slow peer, even when memory is exhausted.
const BUFFER_BYTES_MIN: usize = 4 << 10;
/// The largest request head or ClientHello that counts as ordinary. Browsers stay below it unless cookies are very large.
const ORDINARY_HEAD_BYTES_MAX: usize = 8 << 10;
/// The free memory is divided by this number to get how many connections a listener accepts in a row.
const FREE_BYTES_PER_ACCEPT: usize = 4 << 20;
/// From [`Relief::Shrink`] on, caches halve their capacity for each further step of this many percent of the limit.
const CACHE_STEP_PERCENT: usize = 2;
/// Caches keep a sixteenth of their capacity, because a gateway without its caches can overload the services behind it.
const CACHE_HALVINGS_MAX: usize = 4;
/// Traffic may always reserve the limit divided by this number. If the replicated state fills the node, refusing the last
/// requests would free nothing.
const GUARANTEED_TRAFFIC_DIVISOR: usize = 64;
/// The replicated state can grow by this much between two periodic measurements.
const STATE_BURST_BYTES_MAX: usize = 64 << 20;

/// The memory that [claims](super::Claim) hold or wait for.
pub(super) static CLAIMED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A way to free or save memory. Its value is the percentage of the limit above which the node uses it.
///
/// The table in docs/reference/limits.md describes the same order to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relief {
    /// The allocator returns its free pages to the operating system.
    ReleaseFreePages = 60,
    /// Caches and connection pools shrink, and no optional buffers are allocated.
    Shrink = 65,
    /// Idle client connections are closed.
    CloseIdle = 75,
    /// Connections whose buffered data has stalled are closed.
    CloseStalled = 80,
    /// Compression, mirroring and storing responses stop. Large heads and new long-lived streams are refused.
    Degrade = 84,
    /// The connections with the largest and oldest buffers are closed, although their data still moves.
    CloseSlow = 87,
    /// All new connections and requests are refused.
    Refuse = 91,
    /// A connection that buffers more is closed at once, and requests that have waited are refused.
    CloseGrowing = 94,
}

impl Relief {
    /// Returns whether the node uses so much memory that it needs this relief.
    #[inline]
    pub fn is_needed(self) -> bool {
        self.counted_bytes() > self.threshold_bytes()
    }

    /// Returns how many more bytes the node can use before it needs this relief.
    #[inline]
    pub fn bytes_until_needed(self) -> usize {
        self.threshold_bytes().saturating_sub(self.counted_bytes())
    }

    /// Returns the memory that is compared with the threshold. Claims are estimates, so they cause only relief that harms no client.
    #[inline]
    fn counted_bytes(self) -> usize {
        match self {
            Self::ReleaseFreePages | Self::Shrink | Self::CloseIdle => {
                used_bytes() + CLAIMED_BYTES.load(Ordering::Relaxed)
            }
            _ => used_bytes(),
        }
    }

    #[inline]
    pub(super) fn threshold_bytes(self) -> usize {
        percent_bytes() * self as usize
    }
}

/// Returns one percent of the limit.
#[inline]
pub(super) fn percent_bytes() -> usize {
    memory_max() / 100
}

/// Returns the memory that this kind may reserve regardless of other traffic. The share is limited so that one feature cannot displace all others.
pub fn share_of(kind: Kind) -> usize {
    match kind {
        Kind::Cache | Kind::Compress => memory_max() / 4,
        Kind::RateLimits => memory_max() / 16,
        _ => memory_max() / 8,
    }
}

/// Returns the capacity that a cache may have now, if it has `full` on a node with ample memory.
pub fn cache_capacity(full: usize) -> usize {
    let excess = Relief::Shrink.counted_bytes().saturating_sub(Relief::Shrink.threshold_bytes());
    full >> excess.div_ceil((CACHE_STEP_PERCENT * percent_bytes()).max(1)).min(CACHE_HALVINGS_MAX)
}

/// Returns whether optional work may reserve `bytes`.
#[inline]
pub fn allows_optional_work(bytes: usize) -> bool {
    bytes <= Relief::Degrade.bytes_until_needed()
}

/// Returns whether a request head or ClientHello of this size must be refused.
#[inline]
pub fn refuses_head(bytes: usize) -> bool {
    bytes > ORDINARY_HEAD_BYTES_MAX && Relief::Degrade.is_needed()
}

/// Returns whether every new connection and request must be refused.
#[inline]
pub fn refuses_everything() -> bool {
    let is_traffic = |kind| !matches!(kind, Kind::Cache | Kind::RateLimits | Kind::Tokens | Kind::Admin);
    Relief::Refuse.is_needed() && ledger::reserved_bytes(is_traffic) > guaranteed_traffic_bytes()
}

pub(super) fn guaranteed_traffic_bytes() -> usize {
    memory_max() / GUARANTEED_TRAFFIC_DIVISOR
}

/// Returns whether an admitted request must neither buffer more nor go on to its service. Thousands of requests can have waited
/// for the cache or for an endpoint, and each needs more memory when it goes on.
#[inline]
pub fn refuses_growth() -> bool {
    Relief::CloseGrowing.is_needed() && refuses_everything()
}

/// Returns how much new state still leaves enough memory for traffic. Reserved memory and socket queues do not count, because the
/// node can free them. The tables of rate limits do count, because they never shrink.
pub fn free_bytes_without_traffic() -> usize {
    if Relief::ReleaseFreePages.bytes_until_needed() < STATE_BURST_BYTES_MAX {
        ledger::measure();
    }
    Relief::CloseStalled.threshold_bytes().saturating_sub(
        used_bytes().saturating_sub(
            ledger::reserved_bytes(|kind| kind != Kind::RateLimits) + METER.socket_queue_bytes(),
        ),
    )
}

/// Returns whether a listener that has accepted this many connections in a row must let other tasks run. Otherwise a flood
/// is accepted faster than it is served, and its waiting requests fill the memory.
#[inline]
pub fn pauses_accepting(accepted: usize) -> bool {
    Relief::Shrink.is_needed() && accepted >= Relief::Degrade.bytes_until_needed() / FREE_BYTES_PER_ACCEPT
}

/// Returns the maximum size of one body read. It shrinks with the free memory, because a slow receiver keeps the chunk
/// allocated.
#[inline]
pub fn read_bytes_max() -> usize {
    (memory_max().saturating_sub(used_bytes()) / SLOW_PEER_DIVISOR).max(BUFFER_BYTES_MIN)
}

/// Returns the maximum size of one output buffer for a slow peer.
pub fn output_buffer_bytes_max() -> u32 {
    u32::try_from((memory_max() / SLOW_PEER_DIVISOR).max(BUFFER_BYTES_MIN)).unwrap_or(u32::MAX)
}
