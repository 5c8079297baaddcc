//! Reduces the messages to a learner, because a leader may have hundreds of learners.
//!
//! openraft makes two calls for each entry: one with the entry and one with the new commit index. No write
//! waits for a learner, so the entry is delayed until it is committed, and both are sent in one call.
//! Learners need no Raft heartbeats, because the leader commits an entry every second.

use std::time::Duration;

use openraft::{
    LogId,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};

use super::{log_store::LogView, state_machine::Replica, types::TypeConfig};
use crate::state::{NodeId, TICK_PERIOD};

/// The longest expected gap between messages to a learner: the interval of the leader's periodic log entry,
/// plus a margin.
pub(crate) const LEARNER_HEARTBEAT_INTERVAL: Duration =
    TICK_PERIOD.saturating_add(Duration::from_millis(200));

/// How long the leader delays sending entries to a learner while it waits for their commit. The wait is
/// bounded, because the commit may depend on a learner that is being promoted.
const COMMIT_WAIT_TIMEOUT: Duration = Duration::from_millis(30);

type OptionalLogId = Option<LogId<NodeId>>;

/// The last entry and the commit position that a learner has acknowledged.
#[derive(Debug, Default)]
pub(super) struct LearnerProgress {
    acknowledged: Option<(OptionalLogId, OptionalLogId)>,
}

/// Returns the last entry that `request` covers, and the commit position that the receiver learns from it.
fn last_entry_and_commit(request: &AppendEntriesRequest<TypeConfig>) -> (OptionalLogId, OptionalLogId) {
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    (last, request.leader_commit.min(last))
}

impl LearnerProgress {
    /// Waits briefly for the entries in `request` to be committed, and then raises its commit index. Returns
    /// false if the request need not be sent, because the learner already has everything in it.
    pub(super) async fn piggyback_commit_index(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        replica: &Replica,
        log: &LogView,
    ) -> bool {
        let (last, committed) = last_entry_and_commit(request);
        if request.entries.is_empty() {
            return self.acknowledged.is_none_or(|known| known.0 != last || known.1 < committed);
        }
        if let Some(last) = last.filter(|_| committed < last)
            && tokio::time::timeout(COMMIT_WAIT_TIMEOUT, replica.wait_until_applied(last.index)).await.is_ok()
            && log.has_committed(last)
        {
            request.leader_commit = Some(last);
        }
        true
    }

    pub(super) fn record_append_response(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        response: &AppendEntriesResponse<NodeId>,
    ) {
        self.acknowledged = response.is_success().then(|| last_entry_and_commit(request));
    }
}
