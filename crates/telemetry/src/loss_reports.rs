//! Limits the warnings about lost access log lines and spans to one per minute.

use std::{
    mem,
    time::{Duration, Instant},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct LossWarningLimiter {
    unreported: u64,
    /// The time of the last warning, or `None` while the output works.
    warned_at: Option<Instant>,
}

impl LossWarningLimiter {
    /// Counts lost items. If a warning is due, returns the number lost since the last report.
    pub(super) fn record_loss(&mut self, count: u64) -> Option<u64> {
        self.unreported += count;
        self.warned_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL).then(|| {
            self.warned_at = Some(Instant::now());
            mem::take(&mut self.unreported)
        })
    }

    /// Records a successful write. Returns the number of unreported lost items if the caller should now log
    /// that the output works again. This message is rate-limited like the warnings, so that intermittent
    /// failures do not flood the log.
    pub(super) fn record_success(&mut self) -> Option<u64> {
        self.warned_at.take_if(|at| at.elapsed() >= REPORT_INTERVAL).map(|_| mem::take(&mut self.unreported))
    }
}
