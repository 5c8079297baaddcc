//! Expresses instants as milliseconds, so that workers can share them in atomics.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Converts an instant to milliseconds since a process-wide origin.
pub(crate) fn instant_to_ms(now: Instant) -> u64 {
    let elapsed = now.saturating_duration_since(*ORIGIN);
    elapsed.as_secs() * 1000 + u64::from(elapsed.subsec_millis())
}

/// Converts a result of [`instant_to_ms`] back to an instant.
pub(crate) fn instant_from_ms(ms: u64) -> Instant {
    *ORIGIN + Duration::from_millis(ms)
}
