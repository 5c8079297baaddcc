//! The replicated clock (log clock), which is deterministic because only log entries advance it.
//!
//! About once a second the leader proposes a tick with the time that has elapsed on its monotonic clock. The
//! first tick of a term carries 0. The log clock therefore never goes backwards and never runs ahead of real
//! time. A paused or replaced leader can only make it lag, and wall clocks do not affect it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How often the leader proposes a tick, the log entry that advances the replicated clock.
pub const TICK_PERIOD: Duration = Duration::from_secs(1);

/// The maximum by which one log entry can advance the replicated clock. It is twice [`TICK_PERIOD`].
pub const ELAPSED_MS_MAX: u64 = 2000;

/// The elapsed time that the cluster has agreed on, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogClock {
    now_ms: u64,
}

impl LogClock {
    /// Returns the clock's time plus `since_tick_ms`, which is capped at [`ELAPSED_MS_MAX`].
    pub(super) fn now_plus_ms(self, since_tick_ms: u64) -> u64 {
        self.now_ms.saturating_add(since_tick_ms.min(ELAPSED_MS_MAX))
    }

    pub(super) fn advance(&mut self, elapsed_ms: u64) -> u64 {
        self.now_ms = self.now_plus_ms(elapsed_ms);
        self.now_ms
    }
}
