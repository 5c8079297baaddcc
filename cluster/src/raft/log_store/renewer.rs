//! Returns the space of purged entries, by replacing the log with a copy of the remaining ones.
//!
//! A background task copies the committed entries, which cannot change. The log's writer adds the rest and switches.

use std::sync::Arc;

use futures_util::{FutureExt, future::BoxFuture};
use openraft::LogIdOptionExt;

use super::tail::SharedLogState;
use crate::{
    bugs, platform,
    raft::log_limits::{LogLimits, LogSpace},
    storage::{LogCopy, LogStore, RenewableLog, StorageError},
};

/// The background task catches up with new entries until a round copies less than this, or for this many rounds.
const LAST_ROUND_BYTES: usize = 128 << 10;
const ROUNDS_MAX: usize = 8;

pub(super) struct LogRenewer {
    shared: Arc<SharedLogState>,
    log: Option<Arc<RenewableLog>>,
    pub(super) limits: LogLimits,
    /// The running background task.
    task: Option<BoxFuture<'static, Progress>>,
    /// Whether the log has been emptied since the running copy began.
    is_outdated: bool,
    /// Whether a copy has failed since the last purge. The purged entries are then deleted in place.
    has_failed: bool,
}

/// The result of a background task.
pub(super) enum Progress {
    Copied(Result<LogCopy, String>),
    CleanedUp,
}

impl LogRenewer {
    pub(super) fn new(shared: Arc<SharedLogState>, LogSpace { limits, renewable }: LogSpace) -> Self {
        Self { shared, log: renewable, limits, task: None, is_outdated: false, has_failed: false }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    /// Records a purge. `is_total` is true if it has removed all entries.
    pub(super) fn note_purge(&mut self, is_total: bool) {
        self.has_failed = false;
        self.is_outdated |= is_total;
    }

    /// Begins to copy the entries after `purged`. Returns `false` if the entries should be deleted in place instead.
    pub(super) fn begin(&mut self, purged: u64) -> bool {
        let is_worthwhile = |log: &Arc<RenewableLog>| {
            !self.has_failed
                && !bugs::is_enabled("space-kept")
                && log.disk_bytes() >= self.limits.renewal_bytes()
        };
        let Some(log) = self.log.clone().filter(is_worthwhile) else { return false };
        let shared = self.shared.clone();
        let copied = platform::spawn_blocking(move || {
            let mut copy = log.begin_copy(purged + 1)?;
            for _ in 0..ROUNDS_MAX {
                // An entry can be committed before the store has it.
                let committed = shared.tail().committed.next_index();
                if log.extend_copy(&mut copy, committed.min(log.indexes().end))? < LAST_ROUND_BYTES {
                    break;
                }
            }
            Ok::<_, StorageError>(copy)
        });
        let describe = |copied: std::io::Result<Result<LogCopy, StorageError>>| match copied {
            Ok(copied) => Progress::Copied(copied.map_err(|error| error.to_string())),
            Err(error) => Progress::Copied(Err(error.to_string())),
        };
        (self.task, self.is_outdated) = (Some(copied.map(describe).boxed()), false);
        true
    }

    /// Waits for the running task. Never returns if there is none. The future can be dropped without losing the result.
    pub(super) async fn progress(&mut self) -> Progress {
        let Some(task) = &mut self.task else { return std::future::pending().await };
        let progress = task.await;
        self.task = None;
        progress
    }

    /// Completes a copy and makes it the log. Returns whether that has happened. An error means that the log is unusable.
    pub(super) fn finish(&mut self, copied: Result<LogCopy, String>) -> Result<bool, StorageError> {
        let Some(log) = self.log.clone() else { return Ok(false) };
        let complete =
            |mut copy| log.complete_copy(&mut copy).map(|()| copy).map_err(|error| error.to_string());
        let replaced = match copied.map(|copy| (!self.is_outdated).then(|| complete(copy))) {
            Ok(Some(Ok(copy))) => Some(log.switch_to(copy)?),
            Ok(Some(Err(error))) | Err(error) if !self.is_outdated => {
                tracing::warn!(%error, "cannot compact the Raft log into new files; its space is reused but not returned");
                self.has_failed = true;
                None
            }
            _ => None,
        };
        let has_switched = replaced.is_some();
        let cleaned = platform::spawn_blocking(move || {
            drop(replaced);
            // The next copy and the next start remove these files too, and report an error.
            drop(log.remove_other_generations());
        });
        self.task = Some(cleaned.map(|_| Progress::CleanedUp).boxed());
        Ok(has_switched)
    }
}
