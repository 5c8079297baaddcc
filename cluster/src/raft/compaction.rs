//! Takes snapshots and purges the log, on request and when the log has grown.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use openraft::LogIdOptionExt;
use tokio::{sync::watch, time::Instant};

use super::{RaftHandle, log_limits::LogLimits, machine::StateMachine, types::LogId};
use crate::{platform, storage::RenewableLog};

/// The number of costly commands after which a snapshot is due. Such a command is small
/// in the log but slow to replay at a restart, like the delta of a large document.
const COSTLY_COMMANDS_MAX: u64 = 1000;

/// A requested compaction keeps the entries that a member lacks if that member has responded within this time.
const COMPACTION_RESPONSE_AGE_MAX: Duration = Duration::from_secs(5);

/// How long `gogate cluster snapshot` waits for the log to be purged. The purge then continues in the background.
const PURGE_WAIT: Duration = Duration::from_secs(1);

/// The inputs that decide when the log is compacted.
pub(crate) struct LogGrowth {
    /// The size of the log's files when it was opened, plus the bytes appended since.
    pub(crate) bytes: watch::Receiver<u64>,
    pub(crate) log: Arc<RenewableLog>,
    pub(crate) limits: LogLimits,
}

impl<M: StateMachine> RaftHandle<M> {
    /// Writes a snapshot of the current state, which lets openraft compact the log. Returns the applied index
    /// that the snapshot covers.
    async fn take_snapshot(&self) -> Result<u64, String> {
        /// The interval at which the snapshot request is repeated, because openraft ignores it while another
        /// snapshot is being written.
        const RETRY_PERIOD: Duration = Duration::from_millis(100);
        // Use the replica's index, because openraft's metrics may still lack an entry that readers already see.
        let applied = *self.replica.applied().borrow();
        let is_covered = |last: &Option<LogId>| last.index().unwrap_or(0) >= applied;
        let mut snapshot = self.raft.watch_snapshot_progress();
        while !is_covered(&snapshot.get()) {
            // Do not wait for a peer that is receiving a snapshot, so that the log's size stays bounded.
            *self.replica.snapshots_deferred_until.lock() = None;
            self.raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_PERIOD, snapshot.wait_until(is_covered)).await {
                return Err("this node is stopping".to_owned());
            }
        }
        Ok(applied)
    }

    /// Writes a snapshot, and deletes the entries before it. A leader keeps those that a responsive member still
    /// needs. Returns the index that the snapshot covers.
    pub(crate) async fn compact_log(&self) -> Result<u64, String> {
        let index = self.take_snapshot().await?;
        let unresponsive = self.liveness.members_unresponsive_for(COMPACTION_RESPONSE_AGE_MAX);
        let matched = self.progress().matched.into_iter().filter(|(id, _)| !unresponsive.contains(id));
        // Keep one entry, because the log writer empties a whole log in one step, which would block appends.
        let upto = matched.map(|(_, matched)| matched).fold(index, u64::min).saturating_sub(1);
        self.raft.trigger().purge_log(upto).await.map_err(|error| error.to_string())?;
        let wait = self.raft.wait(Some(PURGE_WAIT));
        // Ignore a timeout, because the deletion continues in the background.
        let _ = wait.metrics(|metrics| metrics.purged.index() >= Some(upto), "the log is purged").await;
        Ok(index)
    }

    /// Limits the log's size in bytes, because openraft counts only entries. After each step of [`LogLimits`] or
    /// [`COSTLY_COMMANDS_MAX`] costly commands, it writes a snapshot and purges all but the newest entries. Runs until
    /// Raft stops.
    pub(crate) async fn limit_log_size(self, growth: LogGrowth, costly_commands: impl Fn() -> u64) {
        let LogGrowth { mut bytes, log, limits } = growth;
        // The applied index at each recent size. The entries from before the start count as old.
        let mut history = VecDeque::from([(0, *self.replica.applied().borrow())]);
        let (mut compacted_at, mut next_commands, mut purged) = (0, COSTLY_COMMANDS_MAX, 0);
        loop {
            let size = *bytes.borrow_and_update();
            history.push_back((size, *self.replica.applied().borrow()));
            let measured = log.clone();
            let Ok(disk_bytes) = platform::spawn_blocking(move || measured.available_bytes()).await else {
                return;
            };
            let step = limits.step_bytes(self.replica.snapshot_bytes.load(Relaxed), disk_bytes);
            // A peer that is receiving a snapshot gets one more step, because it needs the entries after that snapshot.
            let is_deferred = *self.replica.snapshots_deferred_until.lock() > Some(Instant::now());
            if size - compacted_at >= step << u8::from(is_deferred) || costly_commands() >= next_commands {
                (compacted_at, next_commands) = (size, costly_commands() + COSTLY_COMMANDS_MAX);
                if self.take_snapshot().await.is_err() {
                    return;
                }
                self.replica.overdue_purge.store(purged, Relaxed);
                let old = history.partition_point(|(at, _)| at + limits.retained_bytes(step) <= size);
                if let Some((_, applied)) = history.drain(..old).next_back() {
                    // Keep one entry, because the log writer empties a whole log in one step, which would block appends.
                    purged = applied.saturating_sub(1);
                    if self.raft.trigger().purge_log(purged).await.is_err() {
                        return;
                    }
                }
            }
            if bytes.changed().await.is_err() {
                return;
            }
        }
    }
}
