//! Reduces the messages to a learner, because a leader may have hundreds of learners.
//!
//! openraft makes two calls for each entry: one with the entry and one with the new commit index. No write
//! waits for a learner, so the entry is delayed until it is committed, and both are sent in one call.
//! Learners need no Raft heartbeats, because the leader commits an entry every second.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;

use super::{
    log_store::LogView,
    machine::StateMachine,
    replica::Replica,
    types::{LogId, TypeConfig},
};

/// Returns the longest expected gap between messages to a learner: the interval of the leader's periodic log
/// entry, plus a margin.
pub(crate) fn learner_heartbeat_interval<M: StateMachine>() -> Duration {
    M::TICK_PERIOD + Duration::from_millis(200)
}

/// How long the leader delays sending entries to a learner while it waits for their commit. The wait is
/// bounded, because the commit may depend on a learner that is being promoted.
const COMMIT_WAIT_TIMEOUT: Duration = Duration::from_millis(30);

/// The last entry and the commit position that a learner has acknowledged.
#[derive(Debug, Default)]
pub(super) struct LearnerProgress {
    acknowledged: Option<(Option<LogId>, Option<LogId>)>,
}

/// Returns the last entry that `request` covers, and the commit position that the receiver learns from it.
fn last_entry_and_commit(request: &AppendEntriesRequest<TypeConfig>) -> (Option<LogId>, Option<LogId>) {
    let last = request.last_log_id();
    (last, request.leader_commit.min(last))
}

/// Waits briefly for the entries in `request` to be committed, and then raises its commit index.
pub(super) async fn piggyback_commit_index(
    request: &mut AppendEntriesRequest<TypeConfig>,
    replica: &Replica<impl StateMachine>,
    log: &LogView,
) {
    if let Some(last) = request.entries.last().map(|entry| entry.log_id)
        && request.leader_commit < Some(last)
        && tokio::time::timeout(COMMIT_WAIT_TIMEOUT, replica.wait_until_applied(last.index)).await.is_ok()
        && log.has_committed(last)
    {
        request.leader_commit = Some(last);
    }
}

impl LearnerProgress {
    /// Returns whether the learner already has everything in `request`.
    pub(super) fn covers(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let (last, committed) = last_entry_and_commit(request);
        self.acknowledged.is_some_and(|known| known.0 == last && known.1 >= committed)
    }

    pub(super) fn record_acknowledged(&mut self, request: &AppendEntriesRequest<TypeConfig>) {
        self.acknowledged = Some(last_entry_and_commit(request));
    }
}
