//! This machine's wall clock as Unix time. It can jump and differs between nodes, so use `Instant` to measure durations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time since the Unix epoch, or zero if the clock is set to an earlier date.
#[inline]
pub fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the Unix time in seconds, signed like the timestamps of certificates.
pub fn wall_clock_s() -> i64 {
    i64::try_from(wall_clock().as_secs()).unwrap_or(i64::MAX)
}

/// Returns the Unix time in milliseconds.
#[must_use]
pub fn wall_clock_ms() -> u64 {
    u64::try_from(wall_clock().as_millis()).unwrap_or(u64::MAX)
}
