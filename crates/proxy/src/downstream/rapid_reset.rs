//! Detects a client that opens streams only to reset them, over HTTP/2 or HTTP/3.

use std::time::{Duration, Instant};

use gogate_http::worker::deadline::TICK;

/// Limit on streams that a client resets immediately within [`WINDOW`].
const RESETS_MAX: u32 = 200;
const WINDOW: Duration = Duration::from_secs(1);

/// Limit on such resets of gRPC calls with a deadline, for each allowed concurrent stream. Clients reset every call that misses
/// its deadline. They could cause as many calls without any reset, because the gateway ends an expired call within one tick.
const MISSED_DEADLINES_PER_STREAM_MAX: u32 = (WINDOW.as_millis() / TICK.as_millis()) as u32;

/// Counts the rapid resets of one connection.
pub(super) struct RapidResets {
    /// The number of rapid resets since `since`, minus one for each completed request.
    count: u32,
    missed_deadlines: u32,
    since: Instant,
}

impl RapidResets {
    pub(super) fn new(now: Instant) -> Self {
        Self { count: 0, missed_deadlines: 0, since: now }
    }

    pub(super) fn record_response(&mut self) {
        self.count = self.count.saturating_sub(1);
    }

    /// Counts a reset, and returns whether the connection has reached the limit.
    pub(super) fn record_reset(&mut self, now: Instant, streams_max: u32, has_deadline: bool) -> bool {
        if now.saturating_duration_since(self.since) >= WINDOW {
            *self = Self::new(now);
        }
        if has_deadline {
            self.missed_deadlines += 1;
            return self.missed_deadlines
                >= RESETS_MAX.max(streams_max.saturating_mul(MISSED_DEADLINES_PER_STREAM_MAX));
        }
        self.count += 1;
        // The limit exceeds `streams_max`, because a legitimate client may cancel all its streams at once.
        self.count >= RESETS_MAX.max(streams_max + 1)
    }
}
