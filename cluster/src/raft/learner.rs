//! How the leader sends its log to a learner, of which it may have hundreds.
//!
//! The library treats a learner like a voter: nine heartbeats a second, two calls for an entry, and a call that takes longer
//! than a heartbeat is sent again. Nobody waits for a learner, so [`Feed`] sends it an entry once, when that is committed, and
//! lets the ticks be its heartbeats. Invariants: the library is never told that a learner has more than it acknowledged; more is
//! called committed than the library says only when this node has applied it. Neighbours: `network` makes the calls.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{
    LogId,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::task::JoinSet;
use tonic::Status;

use super::{Replica, log_store::LogView, types::TypeConfig};
use crate::state::{NodeId, State, TICK_PERIOD};

/// The longest that a leader leaves a learner without a message: a tick that is late.
pub(crate) const LEARNER_HEARTBEAT: Duration = TICK_PERIOD.saturating_add(Duration::from_millis(200));

/// The first format whose builds expect no more heartbeats than that.
const RARE_HEARTBEATS_SINCE: u8 = 6;

/// How long entries are held back until they are committed. Not for ever: a learner that is being promoted may be needed for it.
const COMMIT_WAIT: Duration = Duration::from_millis(30);

type Position = Option<LogId<NodeId>>;

pub(super) type Reply = Result<AppendEntriesResponse<NodeId>, Status>;

/// What one learner was sent.
pub(super) struct Feed {
    replica: Arc<Replica>,
    log: LogView,
    /// One at most. It goes on after the library's timeout.
    call: JoinSet<(Sent, Reply)>,
    /// The last message, if it succeeded.
    acknowledged: Option<Sent>,
    has_rare_heartbeats: bool,
}

/// The outline of a message.
#[derive(Debug, Clone, Copy)]
struct Sent {
    previous: Position,
    last: Position,
    /// Not beyond `last`.
    committed: Position,
    at: Instant,
}

// === impl Sent ===

impl Sent {
    fn of(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        Self { previous, last, committed: request.leader_commit.min(last), at: Instant::now() }
    }
}

// === impl Feed ===

impl Feed {
    pub(super) fn new(replica: Arc<Replica>, log: LogView) -> Self {
        Self { replica, log, call: JoinSet::new(), acknowledged: None, has_rare_heartbeats: false }
    }

    /// Has `call` send what the learner lacks of `request`, if anything. Dropped, it leaves the call for the next time.
    pub(super) async fn send<F: Future<Output = Reply> + Send + 'static>(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        call: impl FnOnce(AppendEntriesRequest<TypeConfig>) -> F,
    ) -> Reply {
        let wanted = Sent::of(&request);
        if let Some(reply) = self.finish_call(wanted).await {
            return reply;
        }
        if self.is_nothing_new(wanted) {
            return Ok(AppendEntriesResponse::Success);
        }
        if let Some(last) =
            wanted.last.filter(|_| !request.entries.is_empty() && wanted.committed < wanted.last)
            && tokio::time::timeout(COMMIT_WAIT, self.replica.reaches(last.index)).await.is_ok()
            && self.log.has_committed(last)
        {
            request.leader_commit = Some(last);
        }
        let sent = Sent::of(&request);
        let call = call(request);
        self.call.spawn(async move { (sent, call.await) });
        self.finish_call(sent).await.unwrap_or_else(|| Err(Status::unavailable("this node is stopping")))
    }

    /// Waits for the call that is under way. None: there is none, or it says nothing of `wanted`.
    async fn finish_call(&mut self, wanted: Sent) -> Option<Reply> {
        let (sent, reply) = self.call.join_next().await?.ok()?;
        self.acknowledged = matches!(reply, Ok(AppendEntriesResponse::Success)).then_some(sent);
        match reply {
            _ if sent.previous != wanted.previous => None,
            Ok(AppendEntriesResponse::Success) if sent.last < wanted.last => {
                (sent.last > sent.previous).then_some(Ok(AppendEntriesResponse::PartialSuccess(sent.last)))
            }
            Ok(AppendEntriesResponse::PartialSuccess(last)) if last > wanted.last => None,
            reply => Some(reply),
        }
    }

    fn is_nothing_new(&mut self, wanted: Sent) -> bool {
        self.has_rare_heartbeats =
            self.has_rare_heartbeats || self.replica.read(State::format) >= RARE_HEARTBEATS_SINCE;
        self.has_rare_heartbeats
            && wanted.last == wanted.previous
            && self.acknowledged.is_some_and(|known| {
                known.last == wanted.last
                    && known.committed >= wanted.committed
                    && wanted.at.saturating_duration_since(known.at) < LEARNER_HEARTBEAT
            })
    }
}
