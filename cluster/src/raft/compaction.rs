//! Takes snapshots and purges the log, on request and when the log has grown.

use std::time::Duration;

use openraft::LogIdOptionExt;
use tokio::sync::watch;

use super::{RaftHandle, machine::StateMachine, types::LogId};

/// The default number of log bytes between snapshots. A limit on entries is not enough, because one entry may
/// have a MiB.
const SNAPSHOT_BYTES_DEFAULT: u64 = 256 << 20;

/// The number of costly commands after which a snapshot is due, checked once per MiB of log. Such a command is small
/// in the log but slow to replay at a restart, like the delta of a large document.
const COSTLY_COMMANDS_MAX: u64 = 1000;

/// A requested compaction keeps the entries that a member lacks if that member has responded within this time.
const COMPACTION_RESPONSE_AGE_MAX: Duration = Duration::from_secs(5);

/// How long `gogate cluster snapshot` waits for the log to be purged. The purge then continues in the background.
const PURGE_WAIT: Duration = Duration::from_secs(1);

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

    /// Limits the log's size in bytes, because openraft counts only entries. After every `step` appended
    /// bytes or [`COSTLY_COMMANDS_MAX`] costly commands, it writes a snapshot and purges the log up to the previous
    /// snapshot. Runs until Raft stops.
    pub(crate) async fn limit_log_size(
        self,
        mut appended_bytes: watch::Receiver<u64>,
        step: Option<u64>,
        costly_commands: impl Fn() -> u64,
    ) {
        let step = step.unwrap_or(SNAPSHOT_BYTES_DEFAULT);
        let (mut next_bytes, mut next_commands, mut before) = (step, COSTLY_COMMANDS_MAX, None);
        while appended_bytes
            .wait_for(|bytes| *bytes >= next_bytes || costly_commands() >= next_commands)
            .await
            .is_ok()
        {
            next_bytes = *appended_bytes.borrow() + step;
            next_commands = costly_commands() + COSTLY_COMMANDS_MAX;
            let Ok(index) = self.take_snapshot().await else { return };
            if let Some(upto) = before.replace(index)
                && self.raft.trigger().purge_log(upto).await.is_err()
            {
                return;
            }
        }
    }
}
