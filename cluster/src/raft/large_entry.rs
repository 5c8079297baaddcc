//! How the leader sends a voter an entry that may take longer than a heartbeat.
//!
//! The library gives a call up after a heartbeat and sends it again, so over a slow link such an entry would never arrive, and
//! none behind it. [`LargeEntry`] lets its call go on, and sends heartbeats meanwhile; they share its connection, so one that
//! takes as long as an election timeout may cost an election. Invariant: the library takes a response for
//! a sign of life at the time of its attempt, so it only gets responses to calls of that attempt. Neighbours: `network` makes
//! the calls; `learner` does the same for learners.

use std::time::Duration;

use openraft::{
    LogId,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::task::JoinSet;
use tonic::Status;

use super::{learner::Reply, types::TypeConfig};
use crate::state::NodeId;

/// The entry that is on its way to one voter.
#[derive(Default)]
pub(super) struct LargeEntry {
    id: Option<LogId<NodeId>>,
    /// Empty: it has arrived, and the library does not know yet.
    call: JoinSet<Reply>,
}

/// The response of a voter whose log matches up to `last`, if `reply` says so.
fn matches(reply: Reply, last: Option<LogId<NodeId>>) -> Reply {
    match reply {
        Ok(AppendEntriesResponse::Success) => Ok(AppendEntriesResponse::PartialSuccess(last)),
        other => other,
    }
}

impl LargeEntry {
    /// Has `call` send the first entry of `request`, unless it is on its way, and waits so long for it.
    pub(super) async fn send<F: Future<Output = Reply> + Send + 'static>(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        patience: Duration,
        call: impl Fn(AppendEntriesRequest<TypeConfig>) -> F,
    ) -> Reply {
        request.entries.truncate(1);
        let AppendEntriesRequest { vote, prev_log_id: previous, leader_commit, .. } = request;
        let heartbeat =
            |prev_log_id| AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit };
        let id = request.entries.first().map(|entry| entry.log_id);
        let is_new = self.id != id;
        if is_new {
            *self = Self { id, call: JoinSet::new() };
            self.call.spawn(call(request));
        }
        let Ok(ended) = tokio::time::timeout(patience, self.call.join_next()).await else {
            return matches(call(heartbeat(previous)).await, previous);
        };
        let reply = match ended {
            Some(Ok(reply)) if is_new => Some(reply),
            Some(Ok(Ok(AppendEntriesResponse::Success))) | None => {
                // A conflict with this entry says nothing of the one before it, of which the library asks.
                Some(call(heartbeat(id)).await)
                    .filter(|reply| !matches!(reply, Ok(AppendEntriesResponse::Conflict)))
            }
            Some(Ok(Err(status))) => Some(Err(status)),
            Some(_) => None,
        };
        self.id = None;
        matches(reply.unwrap_or_else(|| Err(Status::aborted("the entry has to be sent again"))), id)
    }
}
