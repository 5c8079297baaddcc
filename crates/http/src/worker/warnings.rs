//! Limits the rate of a warning that every request could cause.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use gogate_telemetry::clock::wall_clock_ms;

/// The time at which one kind of warning was last logged. Threads can share it.
#[derive(Debug, Default)]
pub struct WarningLimiter {
    last_ms: AtomicU64,
}

impl WarningLimiter {
    /// Creates a limiter that admits its first warning.
    #[must_use]
    pub const fn new() -> Self {
        Self { last_ms: AtomicU64::new(0) }
    }

    /// Returns whether the caller should log the warning, which is the case at most once per `interval`.
    pub fn admit(&self, interval: Duration) -> bool {
        let (now, last) = (wall_clock_ms(), self.last_ms.load(Ordering::Relaxed));
        Duration::from_millis(now.abs_diff(last)) >= interval
            && self.last_ms.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}
