//! Learns how long an endpoint leaves an idle connection open.
//!
//! A request that cannot be repeated, such as a POST, fails if the endpoint closes the connection while the request is in transit.
//! Such a request therefore reuses a connection only if the endpoint is known to keep connections for longer.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

/// Servers rarely close a connection that has been idle for less than this.
const REUSE_LIMIT_MIN: Duration = Duration::from_millis(500);
/// The largest margin between the reuse limit and the observed idle time.
const MARGIN_MAX: Duration = Duration::from_secs(1);

/// The longest time for which a connection to an endpoint was seen to be idle and open, in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct ObservedIdleTime(AtomicU32);

impl ObservedIdleTime {
    /// Records whether a connection is still open after it has been idle for `idle_for`.
    pub(super) fn record(&self, idle_for: Duration, is_open: bool) {
        let idle_ms = u32::try_from(idle_for.as_millis()).unwrap_or(u32::MAX);
        let longest_ms = self.0.load(Relaxed);
        if is_open && idle_ms > longest_ms {
            self.0.fetch_max(idle_ms, Relaxed);
        } else if !is_open && idle_ms <= longest_ms {
            // The endpoint may have restarted with a shorter timeout.
            self.0.store(0, Relaxed);
        }
    }

    /// Returns how long a connection may have been idle to carry a request that cannot be repeated.
    pub(super) fn reuse_limit(&self) -> Duration {
        let longest = Duration::from_millis(self.0.load(Relaxed).into());
        (longest - (longest / 4).min(MARGIN_MAX)).max(REUSE_LIMIT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_stays_below_every_idle_time_at_which_the_endpoint_has_closed() {
        let observed = ObservedIdleTime::default();
        let limit_after = |idle_ms, is_open| {
            observed.record(Duration::from_millis(idle_ms), is_open);
            observed.reuse_limit().as_millis()
        };
        assert_eq!(limit_after(100, true), 500);
        assert_eq!(limit_after(2_000, true), 1_500);
        assert_eq!(limit_after(30_000, true), 29_000);
        assert_eq!(limit_after(31_000, false), 29_000, "the endpoint's timeout has ended this connection");
        assert_eq!(limit_after(5_000, false), 500, "the timeout has become shorter");
    }
}
