//! Decides what the node still does as its reservations approach their limit.
//!
//! | reserved share of the limit | effect |
//! |---|---|
//! | 1/2 | no optional buffers, smaller windows, slower accepting, and shorter queues for connections to services |
//! | 5/8 | no new mirrored requests or compression |
//! | 3/4 | large heads, large downloads and new cache entries are refused; idle and stalled connections are closed |
//! | 13/16 | rejected clients are disconnected without lingering |
//! | 7/8 | the connections with the largest and oldest buffers are closed |
//! | 1 | all new connections and requests are refused |
//! | 17/16 | a connection that buffers more is closed at once |

use super::{
    ledger::{Kind, total_bytes},
    limit::memory_max,
};

/// The memory of an idle node with a small configuration.
const PROGRAM_BYTES: usize = 28 << 20;
/// The free memory is divided by this number to get the read size, so that this many slow clients can each hold one chunk.
const ASSUMED_SLOW_CLIENTS: usize = 2_048;
/// The minimum read size, even when memory is exhausted.
const READ_BYTES_MIN: usize = 4 << 10;
/// The largest request head or ClientHello that is accepted while memory is scarce. Browsers stay below it unless cookies are very large.
const ORDINARY_HEAD_BYTES_MAX: usize = 8 << 10;
/// The largest download that begins while memory is scarce. A smaller response soon fits into the kernel's buffers.
const ORDINARY_RESPONSE_BYTES_MAX: u64 = 256 << 10;
/// Above half of the limit, the free memory is divided by this number to get how many connections a listener accepts in a row.
const FREE_BYTES_PER_ACCEPT: usize = 4 << 20;
/// Above half of the limit, the free memory is divided by this number to get how many requests may wait for a connection to
/// one endpoint. A request needs only about a tenth of these bytes, but every worker has a queue for every endpoint.
const FREE_BYTES_PER_QUEUED_REQUEST: usize = 128 << 10;
/// The number of requests that a queue holds even when memory is scarce, so that ordinary traffic can wait for a new connection.
const QUEUED_REQUESTS_MIN: usize = 32;

/// Returns `count` sixteenths of the limit of all reservations.
#[inline]
pub(super) fn sixteenths(count: usize) -> usize {
    reservation_limit(memory_max()) / 16 * count
}

/// Reservations may use half of the memory that the program leaves. The other half is for the replicated state, the
/// allocator's free pages and the data in the kernel's socket queues.
#[inline]
fn reservation_limit(memory: usize) -> usize {
    (memory.saturating_sub(PROGRAM_BYTES) / 2).max(memory / 8)
}

/// Returns the most memory that optional work of this kind may reserve. The cache and the rate limits cannot be freed by
/// closing connections, so together they stay below the level at which memory is scarce.
pub fn share_of(kind: Kind) -> usize {
    match kind {
        Kind::Cache => sixteenths(8),
        Kind::RateLimits => sixteenths(2),
        _ => memory_max() / 8,
    }
}

/// Returns whether optional buffers should be avoided.
#[inline]
pub fn is_half_of_limit_used() -> bool {
    total_bytes() > sixteenths(8)
}

/// Returns how many more bytes can be reserved before half of the limit is used.
pub(crate) fn spare_bytes() -> usize {
    sixteenths(8).saturating_sub(total_bytes())
}

/// Returns how many more bytes can be reserved before memory is scarce.
#[inline]
pub(crate) fn bytes_until_scarce() -> usize {
    sixteenths(12).saturating_sub(total_bytes())
}

/// Returns whether optional work may reserve `bytes`. Such work stops before memory is scarce, so that it cannot cause
/// the refusal of other requests.
#[inline]
pub fn allows_optional_work(bytes: usize) -> bool {
    total_bytes() + bytes <= sixteenths(10)
}

/// Returns whether expensive requests must be refused, and idle connections closed.
#[inline]
pub fn is_scarce() -> bool {
    bytes_until_scarce() == 0
}

/// Returns whether a request head or ClientHello of this size must be refused.
#[inline]
pub fn refuses_head(bytes: usize) -> bool {
    bytes > ORDINARY_HEAD_BYTES_MAX && is_scarce()
}

/// Returns whether a response of this length must be refused, because a slow client would make the node buffer it.
#[inline]
pub fn refuses_download(bytes: u64) -> bool {
    bytes > ORDINARY_RESPONSE_BYTES_MAX && is_scarce()
}

/// Returns whether a listener that has accepted this many connections in a row must let other tasks run. Otherwise a flood
/// is accepted faster than it is served, and its waiting requests fill the memory.
#[inline]
pub fn pauses_accepting(accepted: usize) -> bool {
    accepted >= accept_batch_for_usage(sixteenths(1), total_bytes())
}

#[inline]
fn accept_batch_for_usage(sixteenth: usize, used: usize) -> usize {
    free_bytes_under_pressure(sixteenth, used)
        .map_or(usize::MAX, |free| (free / FREE_BYTES_PER_ACCEPT).max(1))
}

/// Returns whether a request must be refused instead of waiting behind `queued` others for a connection to a service. Closing
/// connections does not free the memory of waiting requests, so one slow service could otherwise make the node refuse everything.
pub fn refuses_queueing(queued: usize) -> bool {
    queued >= queue_length_for_usage(sixteenths(1), total_bytes())
}

fn queue_length_for_usage(sixteenth: usize, used: usize) -> usize {
    free_bytes_under_pressure(sixteenth, used)
        .map_or(usize::MAX, |free| (free / FREE_BYTES_PER_QUEUED_REQUEST).max(QUEUED_REQUESTS_MIN))
}

/// Returns how many more bytes can be reserved before memory is scarce, or `None` if at most half of the limit is used.
/// Accept batches and queue lengths scale with the result. Fixed small values would slow a large node down, because a full
/// cache alone uses half of the limit.
#[inline]
fn free_bytes_under_pressure(sixteenth: usize, used: usize) -> Option<usize> {
    (used > 8 * sixteenth).then(|| (12 * sixteenth).saturating_sub(used))
}

/// Returns whether a rejected client must be disconnected at once, although the reset may destroy its response. Without this,
/// the rejected clients of a flood would fill the memory while their input is discarded.
pub fn refuses_lingering() -> bool {
    total_bytes() > sixteenths(13)
}

/// Returns whether connections must be closed although they have not stalled.
#[inline]
pub fn is_critical() -> bool {
    total_bytes() > sixteenths(14)
}

/// Returns whether all new connections and requests must be refused.
#[inline]
pub fn is_over_limit() -> bool {
    total_bytes() > sixteenths(16)
}

/// Returns whether requests in flight must stop buffering.
#[inline]
pub fn is_exhausted() -> bool {
    total_bytes() > sixteenths(17)
}

/// Returns the maximum size of one body read. It shrinks under memory pressure, because a slow receiver keeps the chunk
/// allocated.
#[inline]
pub fn read_bytes_max() -> usize {
    read_size_for_usage(sixteenths(16), total_bytes())
}

/// Returns the maximum size of one output buffer for a slow peer.
pub fn output_buffer_bytes_max() -> u32 {
    u32::try_from(read_size_for_usage(sixteenths(16), 0)).unwrap_or(u32::MAX)
}

#[inline]
fn read_size_for_usage(max: usize, used: usize) -> usize {
    (max.saturating_sub(used) / ASSUMED_SLOW_CLIENTS).max(READ_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_leaves_room_for_the_program() {
        assert_eq!([24, 64, 128, 512].map(|mib| reservation_limit(mib << 20) >> 20), [3, 18, 50, 242]);
    }

    #[test]
    fn accepting_and_queueing_are_limited_by_the_free_memory_only_under_pressure() {
        let limits = |mib: usize, used_sixteenths: usize| {
            let sixteenth = reservation_limit(mib << 20) / 16;
            let used = used_sixteenths * sixteenth;
            (accept_batch_for_usage(sixteenth, used), queue_length_for_usage(sixteenth, used))
        };
        assert_eq!(limits(64, 8), (usize::MAX, usize::MAX));
        assert_eq!(limits(64, 9), (1, QUEUED_REQUESTS_MIN));
        let (batch, queue) = limits(2_048, 9);
        assert!(batch >= 32 && queue >= 1_024, "a full cache must not slow a large node: {batch}, {queue}");
        assert_eq!(limits(2_048, 17), (1, QUEUED_REQUESTS_MIN));
    }

    #[test]
    fn thousands_of_slow_clients_fit_into_a_small_container() {
        let max = 32 << 20;
        let mut used = 0;
        for _ in 0..4_000 {
            used += read_size_for_usage(max, used);
        }
        assert!(used <= max, "{used}");
        assert_eq!(read_size_for_usage(max, 2 * max), READ_BYTES_MIN);
        assert!(
            read_size_for_usage(256 << 20, 0) >= 128 << 10,
            "reads have their full size with ample memory"
        );
    }
}
