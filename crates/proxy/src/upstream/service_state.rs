//! Notifies workers and the health monitor that the availability of a service's endpoints may have changed.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use tokio::sync::Notify;

/// The state shared by all endpoints of a service.
#[derive(Debug, Default)]
pub(crate) struct ServiceState {
    /// Notified while requests find no healthy endpoint.
    pub(super) probes_wanted: Notify,
    next_probes_ms: AtomicU64,
    version: AtomicU64,
    /// A lock held while outlier detection ejects an endpoint, so that concurrent ejections cannot exceed
    /// `max_ejected_percent`.
    pub(super) ejecting: AtomicBool,
    /// Wakes waiting requests after `version` has changed.
    pub(crate) changed: Notify,
    /// Wakes the health monitor after `version` has changed.
    monitor: OnceLock<Arc<Notify>>,
    /// The `version` that the health monitor has last inspected.
    reported_version: AtomicU64,
    /// The time at which a reported condition changes by itself, or 0.
    report_expires_at_ms: AtomicU64,
}

/// The time that each endpoint adds to the pause between two rounds of early probes, which limits a service to 200 a second.
const EARLY_PROBE_PAUSE_MS: u64 = 5;

impl ServiceState {
    /// Requests early probes of the endpoints whose ports are closed, because a request has found no healthy one among `endpoints`.
    #[cold]
    pub(super) fn request_early_probes(&self, endpoints: usize, now_ms: u64) {
        let next = |due_ms| (now_ms >= due_ms).then_some(now_ms + EARLY_PROBE_PAUSE_MS * endpoints as u64);
        if self.next_probes_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok() {
            self.probes_wanted.notify_waiters();
        }
    }

    /// Returns a counter that increases whenever an event may have changed an endpoint's availability.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(super) fn bump_version(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
        self.changed.notify_waiters();
        if let Some(monitor) = self.monitor.get() {
            monitor.notify_one();
        }
    }

    pub(super) fn attach_monitor(&self, monitor: &Arc<Notify>) {
        self.monitor.get_or_init(|| Arc::clone(monitor));
    }

    /// Returns whether the condition of an endpoint may differ from the reported one.
    pub(super) fn needs_report(&self, now_ms: u64) -> bool {
        self.version() != self.reported_version.load(Ordering::Relaxed)
            || self.report_expires_at_ms().is_some_and(|at_ms| at_ms <= now_ms)
    }

    pub(super) fn report_expires_at_ms(&self) -> Option<u64> {
        Some(self.report_expires_at_ms.load(Ordering::Relaxed)).filter(|at_ms| *at_ms > 0)
    }

    pub(super) fn mark_reported(&self, version: u64, expires_at_ms: Option<u64>) {
        self.reported_version.store(version, Ordering::Relaxed);
        self.report_expires_at_ms.store(expires_at_ms.unwrap_or(0), Ordering::Relaxed);
    }
}
