//! Read-only access to the log, for validating messages before openraft handles them. A view does not keep
//! the log open.

use std::{
    io,
    ops::Range,
    sync::{Arc, Weak},
};

use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;

use super::tail::SharedLogState;
use crate::raft::{
    convert,
    types::{Entry, LogId, TypeConfig, Vote},
};

/// A weak handle to the log.
#[derive(Clone)]
pub(in crate::raft) struct LogView {
    shared: Weak<SharedLogState>,
    saved_vote: watch::Sender<Option<Vote>>,
    failure: watch::Sender<Option<String>>,
}

/// How a leader's message relates to this node's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum LogMatch {
    /// The leader's entries are already in this node's log, or can be appended without a conflict.
    Continues,
    /// This node's log lacks the entry at `prev_log_id`, so the leader must retry from an earlier index.
    Mismatch,
    /// The message replaces uncommitted entries, beginning at this index.
    Replaces(u64),
    /// The logs differ at this index in a way that Raft rules out, such as in a committed entry. The disk of
    /// one of the two nodes must have been restored from a backup.
    Contradicts(u64),
}

impl LogView {
    pub(super) fn new(shared: &Arc<SharedLogState>) -> Self {
        Self {
            shared: Arc::downgrade(shared),
            saved_vote: shared.saved_vote.clone(),
            failure: shared.failure.clone(),
        }
    }

    fn upgrade_shared_state(&self) -> io::Result<Arc<SharedLogState>> {
        self.shared.upgrade().ok_or_else(|| io::Error::other("the log is closed"))
    }

    /// Returns a guard that keeps the log readable after openraft has stopped.
    pub(in crate::raft) fn keep_open(&self) -> impl Send + use<> {
        self.shared.upgrade()
    }

    /// Returns the Raft vote that is saved on disk, or `None` if the node has stopped. The value is updated
    /// before a vote is granted to a candidate.
    pub(in crate::raft) fn saved_vote(&self) -> Option<Vote> {
        *self.saved_vote.borrow()
    }

    /// Completes when this node has saved a higher vote than `vote`, or has stopped.
    pub(in crate::raft) fn wait_for_higher_vote(&self, vote: Vote) -> impl Future<Output = ()> + use<> {
        let mut saved = self.saved_vote.subscribe();
        async move {
            let _ = saved.wait_for(|saved| saved.is_none_or(|saved| saved.leader_id > vote.leader_id)).await;
        }
    }

    /// Completes with the error when a write to the disk has failed.
    pub(in crate::raft) async fn wait_for_write_error(&self) -> String {
        let mut failure = self.failure.subscribe();
        failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()).unwrap_or_default()
    }

    /// Ends all calls that wait with [`Self::wait_for_higher_vote`], so that their tasks release the log.
    pub(in crate::raft) fn mark_stopped(&self) {
        self.saved_vote.send_replace(None);
    }

    /// Returns the id of the last entry.
    pub(in crate::raft) fn last_log_id(&self) -> Option<LogId> {
        self.shared.upgrade()?.tail().last
    }

    /// Returns the id of the last entry that is known to be committed.
    pub(in crate::raft) fn committed_log_id(&self) -> Option<LogId> {
        self.shared.upgrade()?.tail().committed
    }

    /// Returns whether `entry`, or a later entry of the same leader, is committed.
    pub(in crate::raft) fn has_committed(&self, entry: LogId) -> bool {
        self.committed_log_id()
            .is_some_and(|last| last.leader_id == entry.leader_id && last.index >= entry.index)
    }

    /// Returns the entries of `range` that the log contains.
    pub(in crate::raft) async fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        self.upgrade_shared_state()?.read(range, usize::MAX).await
    }

    /// Returns the first entries of `range` that the log contains, up to a size that is safe to hold in memory.
    pub(in crate::raft) async fn first_entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        self.upgrade_shared_state()?.read(range, super::REPLICATION_READ_BYTES_MAX).await
    }

    /// Compares a leader's `AppendEntries` request with this node's log.
    ///
    /// This detects a leader that lacks an entry which this node has committed. openraft assumes that this
    /// cannot happen.
    pub(in crate::raft) async fn compare_append(
        &self,
        sent: &AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<LogMatch> {
        let (last, committed, purged) = {
            let shared = self.upgrade_shared_state()?;
            let tail = shared.tail();
            (tail.last, tail.committed, tail.purged)
        };
        let is_committed = |index| committed.is_some_and(|committed| index <= committed.index);
        // Look for a log id in the request that has an already committed index but a higher term than this
        // node's last committed entry. Terms never decrease along a log, so such an id proves a divergence.
        let mut ids =
            sent.entries.iter().map(|entry| entry.log_id).chain(sent.prev_log_id).chain(sent.leader_commit);
        if let Some(id) = ids.find(|id| is_committed(id.index) && Some(*id) > committed) {
            return Ok(LogMatch::Contradicts(id.index));
        }
        if let Some(previous) = sent.prev_log_id.filter(|previous| Some(*previous) != last) {
            let own = match purged.filter(|purged| previous.index <= purged.index) {
                Some(purged) if previous.index < purged.index => Some(previous),
                Some(purged) => Some(purged),
                None => self.entry(previous.index).await?.map(|entry| entry.log_id),
            };
            // Treat a missing committed entry as a match, because it was compacted into a snapshot during the
            // read.
            let is_in_snapshot = own.is_none() && is_committed(previous.index);
            if own != Some(previous) && !is_in_snapshot {
                return Ok(if is_committed(previous.index) {
                    LogMatch::Contradicts(previous.index)
                } else {
                    LogMatch::Mismatch
                });
            }
        }
        let present =
            sent.entries.partition_point(|entry| last.is_some_and(|last| entry.log_id.index <= last.index));
        Ok(match self.first_differing_entry(&sent.entries[..present]).await? {
            None => LogMatch::Continues,
            // The logs have diverged if a committed entry differs, or if entries with the same id differ. The
            // latter happens when a node with a restored disk leads the same term twice.
            Some((own, theirs)) if own == theirs || is_committed(own.index) => {
                LogMatch::Contradicts(own.index)
            }
            Some((own, _)) => LogMatch::Replaces(own.index),
        })
    }

    async fn entry(&self, index: u64) -> io::Result<Option<Entry>> {
        Ok(self.entries(index..index.saturating_add(1)).await?.pop())
    }

    /// Returns the ids of this node's entry and the sent entry, at the first index where their ids or
    /// contents differ.
    async fn first_differing_entry(&self, sent: &[Entry]) -> io::Result<Option<(LogId, LogId)>> {
        let is_same = |own: &Entry, theirs| convert::entry_to_record(own) == convert::entry_to_record(theirs);
        let (Some(first), Some(last)) = (sent.first(), sent.last()) else { return Ok(None) };
        // Compare the last entry first. If it matches, Raft's log matching property guarantees that all
        // earlier entries match too.
        if self.entry(last.log_id.index).await?.is_none_or(|own| is_same(&own, last)) {
            return Ok(None);
        }
        let own = self.entries(first.log_id.index..last.log_id.index + 1).await?;
        // Pair the local and the leader's entries by log index, because log compaction may have removed the
        // first local entries.
        let sent_at = |index: u64| sent.get(usize::try_from(index.checked_sub(first.log_id.index)?).ok()?);
        let mut pairs = own.iter().filter_map(|own| Some((own, sent_at(own.log_id.index)?)));
        Ok(pairs.find(|(own, theirs)| !is_same(own, theirs)).map(|(own, theirs)| (own.log_id, theirs.log_id)))
    }
}
