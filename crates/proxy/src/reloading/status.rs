//! The outcome of the latest reload of a file or URL.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use gogate_telemetry::clock::wall_clock_ms;

/// Holds the problem of the latest reload, if it had one.
#[derive(Debug, Default)]
pub struct ReloadStatus(ArcSwapOption<ReloadProblem>);

/// The reason why a node does not use a file or URL as it is now.
#[derive(Debug)]
pub struct ReloadProblem {
    /// Every reader of the admin API can see this text, so it must not quote a secret.
    pub reason: String,
    /// Whether the previous content stays in use. Otherwise, the new content is in use without its unusable
    /// entries.
    pub keeps_previous: bool,
    /// The Unix time of the first reload with a problem since the last one without.
    pub since_ms: u64,
}

impl ReloadStatus {
    /// Returns the problem of the latest reload, or `None` if there was none.
    pub fn problem(&self) -> Option<Arc<ReloadProblem>> {
        self.0.load_full()
    }

    /// Records that a reload failed. Returns `false` if the same failure is recorded already, so that the
    /// caller can log each failure once.
    pub fn record_failure(&self, reason: &str) -> bool {
        self.record(reason, true)
    }

    /// Records that the new content was loaded without its unusable entries. Returns `false` if the same
    /// problem is recorded already.
    pub(crate) fn record_skipped_entries(&self, reason: &str) -> bool {
        self.record(reason, false)
    }

    /// Clears the problem after a successful reload.
    pub fn record_success(&self) {
        self.0.store(None);
    }

    fn record(&self, reason: &str, keeps_previous: bool) -> bool {
        let before = self.problem();
        let since_ms = before.as_ref().map_or_else(wall_clock_ms, |before| before.since_ms);
        self.0.store(Some(Arc::new(ReloadProblem { reason: reason.to_owned(), keeps_previous, since_ms })));
        before.is_none_or(|before| before.reason != reason || before.keeps_previous != keeps_previous)
    }
}
