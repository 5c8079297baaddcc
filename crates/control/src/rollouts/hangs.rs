//! Detects a release that leaves requests unanswered, whose clients give up before any timeout of the gateway.

use std::time::Duration;

use gogate_config::format_duration;
use gogate_telemetry::{outcomes::ResponseCounts, waits::WAIT_THRESHOLDS};

use super::statistics::{ERRORS_MIN, Proportion};

/// A watch or a step lasts up to this much longer while many requests wait for a response. That exceeds the default timeouts, so
/// requests that still wait then are long polls or streams.
pub(super) const BACKLOG_DELAY_MAX: Duration = Duration::from_secs(70);

/// The requests that were abandoned after a long wait, in a baseline and in the sample that is judged.
pub(super) struct Hang {
    threshold: Duration,
    pub(super) old: Proportion,
    pub(super) new: Proportion,
}

impl Hang {
    /// Finds the longest waiting time beyond which more requests last, and more are abandoned. `has_risen` compares a proportion of
    /// `new` with that of `old`, and also receives the waiting time.
    pub(super) fn find(
        old: &ResponseCounts,
        new: &ResponseCounts,
        has_risen: impl Fn(Proportion, Proportion, Duration) -> bool,
    ) -> Option<Self> {
        let all_new = new.waits.beyond(Duration::ZERO).sample_size;
        WAIT_THRESHOLDS.into_iter().rev().find_map(|threshold| {
            let [[old_long, old], [new_long, new]] = [old, new].map(|counts| {
                let waits = counts.waits.beyond(threshold);
                [waits.long, waits.unanswered].map(|count| Proportion { count, total: waits.sample_size })
            });
            // A request whose client left early counts as short here, so that leaving cannot raise the share of long requests.
            let new_long = Proportion { total: all_new, ..new_long };
            (has_risen(new_long, old_long, threshold) && has_risen(new, old, threshold)).then_some(Self {
                threshold,
                old,
                new,
            })
        })
    }

    /// Returns the name in messages.
    pub(super) fn name(&self) -> String {
        format!("clients that gave up after {} or more", format_duration(self.threshold))
    }
}

/// Returns the requests of `new` that still wait for a response, if they could change a verdict. Patient clients of a release that
/// hangs produce no outcome at all until the gateway's timeout.
pub(super) fn suspicious_backlog(old: &ResponseCounts, new: &ResponseCounts, tolerance: f64) -> Option<u64> {
    let [old, new] = [old, new].map(|counts| {
        let count = counts.waits.backlog();
        Proportion { count, total: counts.total + count }
    });
    (new.count >= ERRORS_MIN && new.exceeds(old, tolerance)).then_some(new.count)
}
