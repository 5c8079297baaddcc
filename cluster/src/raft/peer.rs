//! The Raft client for one peer, with the parts that appends, snapshots and votes share.
//!
//! Calls have a very long timeout, so that they complete on a slow network. A call is usually aborted earlier, when
//! its connection fails or when this node learns of a newer election.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use openraft::errors::Unreachable;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tonic::{Response, Status};

use super::{
    convert,
    links::{DEDICATED_CONNECTION_IDLE_TIMEOUT, PeerLink},
    liveness::PeerLiveness,
    log_store::{DurableIndex, LogView},
    machine::StateMachine,
    replica::Replica,
    types::{TypeConfig, Vote},
};
use crate::bugs;

/// Timeout of an append or a snapshot chunk. It is long enough to send a MiB at 70 kbit/s.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of large messages to learners at a time, so that many joining learners leave bandwidth for
/// the voters.
pub(super) const CONCURRENT_LARGE_LEARNER_MESSAGES_MAX: usize = 4;

/// How long a large message to a learner waits for the limit on concurrent transfers. The message is then
/// sent anyway, so that hung learners cannot block all transfers.
const LARGE_MESSAGE_PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between the heartbeats that check whether a peer is still alive while a large message is sent
/// to it.
const LARGE_MESSAGE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Sending a large message is abandoned after this many consecutive heartbeats to its receiver have failed.
const LARGE_MESSAGE_HEARTBEAT_FAILURES_MAX: u32 = 3;

/// The state that the Raft clients for all peers share.
pub(super) struct NetworkContext<M: StateMachine> {
    pub(super) durable: DurableIndex,
    pub(super) log: LogView,
    pub(super) replica: Arc<Replica<M>>,
    pub(super) liveness: Arc<PeerLiveness>,
    pub(super) learner_transfers: Semaphore,
}

/// The connections on which one replication stream, snapshot transfer or vote request reaches its peer.
pub(super) struct RaftPeer<M: StateMachine> {
    pub(super) context: Arc<NetworkContext<M>>,
    pub(super) link: PeerLink,
    /// The connection for large messages, and the time of its last use.
    dedicated: Mutex<Option<(PeerLink, Instant)>>,
}

/// A peer's response to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeartbeatReply {
    /// The peer accepts this leader.
    Accepted {
        /// Whether the peer cannot connect to the leader, although it receives the leader's heartbeats.
        leader_unreachable: bool,
    },
    /// The peer has seen a newer election, and no longer accepts this leader.
    Superseded,
}

/// Sends a Raft heartbeat. `vote` holds the sending leader's term and node id.
pub(crate) async fn send_heartbeat(link: &PeerLink, vote: v1::Vote) -> Result<HeartbeatReply, Status> {
    let message = v1::AppendRequest { vote: Some(vote), heartbeat: true, ..v1::AppendRequest::default() };
    let reply =
        link.call_and_measure_round_trip(link.client().append_entries(link.request(message, None))).await?;
    Ok(match reply.result {
        Some(v1::append_reply::Result::HigherVote(_)) => HeartbeatReply::Superseded,
        _ => HeartbeatReply::Accepted { leader_unreachable: reply.leader_unreachable },
    })
}

impl<M: StateMachine> RaftPeer<M> {
    pub(super) fn new(context: Arc<NetworkContext<M>>, link: PeerLink) -> Self {
        Self { context, link, dedicated: Mutex::default() }
    }

    pub(super) fn is_learner(&self) -> bool {
        self.context.replica.is_learner(self.link.peer_id())
    }

    /// Runs `call` until this node stops or saves a higher vote than `vote`. Every failure becomes
    /// `Unreachable`, because openraft then backs off before it retries.
    pub(super) async fn call<T>(
        &self,
        vote: Vote,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Unreachable<TypeConfig>> {
        let reply = tokio::select! {
            biased;
            () = self.context.log.wait_for_higher_vote(vote) => Err(Status::cancelled("this node has stopped or has seen a higher vote")),
            reply = call => reply,
        };
        reply.inspect_err(|status| self.link.log_refusal(status)).map_err(|status| Unreachable::new(&status))
    }

    pub(super) fn close_idle_connection(&self) {
        self.dedicated.lock().take_if(|(_, used)| used.elapsed() > DEDICATED_CONNECTION_IDLE_TIMEOUT);
    }

    /// Runs `call` on a dedicated connection, for as long as the peer responds to heartbeats on the shared
    /// connection.
    pub(super) async fn send_large_message<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        vote: &Vote,
        call: impl FnOnce(PeerLink) -> F,
    ) -> Result<T, Status> {
        let _permit = match self.is_learner() {
            true => {
                tokio::time::timeout(LARGE_MESSAGE_PERMIT_TIMEOUT, self.context.learner_transfers.acquire())
                    .await
                    .ok()
            }
            false => None,
        };
        // Take the cached connection for large messages, or open one. It is cached again only after a
        // successful call, because a failed or cancelled call may leave it broken.
        let link = self
            .dedicated
            .lock()
            .take()
            .map_or_else(|| self.link.with_dedicated_connection(), |(link, _)| link);
        let reply = tokio::select! {
            reply = call(link.clone()) => reply?,
            failure = self.heartbeat_until_unresponsive(convert::vote_to_message(vote)) => return Err(failure),
        };
        *self.dedicated.lock() = Some((link, Instant::now()));
        Ok(reply.into_inner())
    }

    /// Sends heartbeats until the peer stops responding, and returns the last error.
    async fn heartbeat_until_unresponsive(&self, vote: v1::Vote) -> Status {
        let mut failures = 0;
        loop {
            tokio::time::sleep(LARGE_MESSAGE_HEARTBEAT_INTERVAL).await;
            match send_heartbeat(&self.link, vote).await {
                Ok(HeartbeatReply::Accepted { .. }) => {
                    failures = 0;
                    self.context.liveness.record_response(self.link.peer_id());
                }
                // The peer has seen a newer election. Keep sending the large message, because its response
                // will make openraft step down.
                Ok(HeartbeatReply::Superseded) => {}
                Err(status) if failures + 1 == LARGE_MESSAGE_HEARTBEAT_FAILURES_MAX => return status,
                Err(_) => failures += 1,
            }
        }
    }
}

/// Limits the duration of `call`. A call to a peer with a hanging disk would otherwise keep the leader from
/// purging its log, and a lost connection without keep-alive pings would end the replication.
pub(super) async fn with_call_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let limit = if bugs::is_enabled("fixed-call-timeout") { Duration::from_millis(75) } else { CALL_TIMEOUT };
    tokio::time::timeout(limit, call).await.map_err(|_| Status::deadline_exceeded("no response in time"))?
}

/// Converts the vote (term and node id) in a peer's response for openraft. `own` is this leader's vote.
///
/// The result is marked as uncommitted, so that this node does not follow the new leader before it has
/// checked that leader's log for divergence.
///
/// If the vote names this node in a later term, the node id is incremented, because openraft would otherwise
/// keep leading. Such a vote comes from a peer's `RaftHandle::step_down`, or from a campaign that this node
/// forgot when its disk was restored.
pub(super) fn vote_from_peer_response(message: &v1::Vote, own: &Vote) -> Vote {
    let names_this_node = message.node == own.leader_id.node_id && message.term > own.leader_id.term;
    Vote::new(message.term, message.node + u64::from(names_this_node))
}

pub(super) fn require_vote_field(vote: Option<v1::Vote>) -> Result<v1::Vote, Status> {
    vote.ok_or_else(|| Status::internal("a peer's response has no vote"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deposed_leader_never_treats_a_higher_term_response_as_a_vote_for_itself() {
        let own = Vote::new_committed(5, 2);
        let reported = |term, node| vote_from_peer_response(&v1::Vote { term, node, committed: true }, &own);
        assert_eq!(reported(7, 2), Vote::new(7, 3));
        assert_eq!(reported(7, 1), Vote::new(7, 1));
        // The response to a snapshot repeats the leader's own vote, which must not depose the leader.
        assert!(reported(5, 2) < own);
    }
}
