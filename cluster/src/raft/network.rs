//! Sends openraft's RPCs to other nodes: appends, snapshots and votes.
//!
//! openraft's own timeouts are set very high, so that they do not abort a call on a slow network. A call is
//! aborted when its connection fails, or when this node learns of a newer election.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use gogate_proto::v1;
use openraft::{
    RaftNetwork, RaftNetworkFactory, Vote,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
        VoteRequest, VoteResponse,
    },
};
use tokio::{sync::Semaphore, time::Instant};
use tonic::{Response, Status};

use super::{
    convert,
    learner::LearnerProgress,
    links::{DEDICATED_CONNECTION_IDLE_TIMEOUT, PeerLink, PeerLinks, was_request_never_sent},
    liveness::PeerLiveness,
    log_store::{DurableIndex, LogView},
    state_machine::Replica,
    types::TypeConfig,
};
use crate::{
    bugs,
    state::NodeId,
    storage::{
        Identity,
        codec::{self, NodeRecord},
    },
};

/// The pause after a failed call. It is short, because a leader must reach a returning voter before that
/// voter campaigns.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Maximum backoff between retries of a call to a learner. The backoff grows because hundreds of learners may
/// be down at once.
const LEARNER_BACKOFF_MAX: Duration = Duration::from_millis(800);

/// The maximum pause between retries of a call to a temporary node.
const TEMPORARY_NODE_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Appends above this size use a dedicated connection, so that they do not delay heartbeats. Sending this
/// many bytes takes 260 ms at 1 Mbit/s.
const LARGE_MESSAGE_BYTES: usize = 32 << 10;

/// Maximum number of large messages to learners at a time, so that many joining learners leave bandwidth for
/// the voters.
const CONCURRENT_LARGE_LEARNER_MESSAGES_MAX: usize = 4;

/// How long a large message to a learner waits for the limit on concurrent transfers. The message is then
/// sent anyway, so that hung learners cannot block all transfers.
const LARGE_MESSAGE_PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between the heartbeats that check whether a peer is still alive while a large message is sent
/// to it.
const LARGE_MESSAGE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Sending a large message is abandoned after this many consecutive heartbeats to its receiver have failed.
const LARGE_MESSAGE_HEARTBEAT_FAILURES_MAX: u32 = 3;

/// Maximum number of leadership checks for linearizable reads in flight to one voter. Reads need only a
/// majority, so calls to an unresponsive voter would pile up.
const READ_CONFIRMATIONS_IN_FLIGHT_MAX: usize = 128;

/// The state that the Raft clients for all peers share.
pub(super) struct NetworkContext {
    pub(super) links: PeerLinks,
    pub(super) durable: DurableIndex,
    pub(super) log: LogView,
    pub(super) replica: Arc<Replica>,
    pub(super) liveness: Arc<PeerLiveness>,
    /// The term of the election that this node started for a leadership transfer, or 0 if there was none.
    pub(super) transfer_term: Arc<AtomicU64>,
}

/// Creates openraft's client for each peer.
pub(super) struct Network {
    context: Arc<NetworkContext>,
    learner_transfers: Arc<Semaphore>,
    confirmations: BTreeMap<NodeId, Arc<Semaphore>>,
}

/// openraft's RPC client for one peer. openraft creates one for each replication stream, vote request and
/// linearizable read.
pub(super) struct PeerNetwork {
    context: Arc<NetworkContext>,
    link: PeerLink,
    /// The connection for large messages, and the time of its last use.
    dedicated: Option<(PeerLink, Instant)>,
    learner_transfers: Arc<Semaphore>,
    confirmations: Arc<Semaphore>,
    /// Whether this client has sent log entries. Until it has, its appends count towards the limit on quorum
    /// checks for linearizable reads.
    replicates: bool,
    feed: LearnerProgress,
    is_temporary: bool,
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

type RpcError<E> = RPCError<NodeId, NodeRecord, RaftError<NodeId, E>>;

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

impl Network {
    pub(super) fn new(context: NetworkContext) -> Self {
        Self {
            context: Arc::new(context),
            learner_transfers: Arc::new(Semaphore::new(CONCURRENT_LARGE_LEARNER_MESSAGES_MAX)),
            confirmations: BTreeMap::new(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: NodeId, node: &NodeRecord) -> PeerNetwork {
        if !self.confirmations.contains_key(&target) {
            self.confirmations.retain(|_, permits| Arc::strong_count(permits) > 1);
        }
        let confirmations = self.confirmations.entry(target);
        PeerNetwork {
            context: self.context.clone(),
            link: self.context.links.member(target, node),
            dedicated: None,
            learner_transfers: self.learner_transfers.clone(),
            confirmations: confirmations
                .or_insert_with(|| Arc::new(Semaphore::new(READ_CONFIRMATIONS_IN_FLIGHT_MAX)))
                .clone(),
            replicates: false,
            feed: LearnerProgress::default(),
            is_temporary: Identity::is_temporary(node.incarnation),
        }
    }
}

impl PeerNetwork {
    fn is_learner(&self) -> bool {
        self.context.replica.is_learner(self.link.peer_id())
    }

    async fn append(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<NodeId>, Status> {
        self.replicates |= !rpc.entries.is_empty();
        let permit = (!self.replicates).then(|| self.confirmations.clone().try_acquire_owned());
        let _permit =
            permit.transpose().map_err(|_| Status::unavailable("too many reads wait for this peer"))?;
        if let Some(commit) = rpc.leader_commit {
            // A follower must not learn of a commit before the entry is on this node's own disk.
            let durable = self.context.durable.clone().wait_until_durable(commit.index).await;
            durable.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        if self.is_learner()
            && !self.feed.piggyback_commit_index(&mut rpc, &self.context.replica, &self.context.log).await
        {
            return Ok(AppendEntriesResponse::Success);
        }
        let message = v1::AppendRequest {
            vote: Some(convert::vote_to_message(&rpc.vote)),
            previous: rpc.prev_log_id.map(convert::log_id_to_message),
            commit: rpc.leader_commit.map(convert::log_id_to_message),
            entries: rpc
                .entries
                .iter()
                .map(|entry| codec::encode(&convert::entry_to_record(entry)))
                .collect(),
            heartbeat: false,
        };
        let reply = if message.entries.iter().map(Bytes::len).sum::<usize>() > LARGE_MESSAGE_BYTES {
            let call = |link: PeerLink| async move {
                link.client().append_entries(link.request(message, None)).await
            };
            Box::pin(self.send_large_message(&rpc.vote, call)).await?
        } else {
            self.dedicated.take_if(|(_, used)| used.elapsed() > DEDICATED_CONNECTION_IDLE_TIMEOUT);
            self.link.client().append_entries(self.link.request(message, None)).await?.into_inner()
        };
        let response = self.handle_append_reply(&reply, &rpc.vote)?;
        self.feed.record_append_response(&rpc, &response);
        Ok(response)
    }

    fn handle_append_reply(
        &self,
        reply: &v1::AppendReply,
        own: &Vote<NodeId>,
    ) -> Result<AppendEntriesResponse<NodeId>, Status> {
        use v1::append_reply::Result as Reply;
        let response =
            match reply.result.ok_or_else(|| Status::internal("a peer's response has no result"))? {
                Reply::Success(_) => AppendEntriesResponse::Success,
                Reply::Partial(id) => {
                    AppendEntriesResponse::PartialSuccess(Some(convert::log_id_from_message(&id)))
                }
                Reply::Conflict(_) => AppendEntriesResponse::Conflict,
                Reply::HigherVote(_) if self.context.replica.has_diverged_from(reply.fingerprint) => {
                    return Err(Status::unavailable("the peer has applied another history"));
                }
                Reply::HigherVote(vote) => {
                    return Ok(AppendEntriesResponse::HigherVote(vote_from_peer_response(&vote, own)));
                }
            };
        self.context.liveness.record_response(self.link.peer_id());
        Ok(response)
    }

    /// Runs `call` on a dedicated connection, for as long as the peer responds to heartbeats on the shared
    /// connection.
    async fn send_large_message<T, F: Future<Output = Result<Response<T>, Status>>>(
        &mut self,
        vote: &Vote<NodeId>,
        call: impl FnOnce(PeerLink) -> F,
    ) -> Result<T, Status> {
        let _permit = match self.is_learner() {
            true => tokio::time::timeout(LARGE_MESSAGE_PERMIT_TIMEOUT, self.learner_transfers.acquire())
                .await
                .ok(),
            false => None,
        };
        // Take the cached connection for large messages, or open one. It is cached again only after a
        // successful call, because a failed or cancelled call may leave it broken.
        let link =
            self.dedicated.take().map_or_else(|| self.link.with_dedicated_connection(), |(link, _)| link);
        let reply = tokio::select! {
            reply = call(link.clone()) => reply?,
            failure = self.heartbeat_until_unresponsive(convert::vote_to_message(vote)) => return Err(failure),
        };
        self.dedicated = Some((link, Instant::now()));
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

    /// Converts a failed call into openraft's `Unreachable` error, the only error after which openraft backs
    /// off before retrying.
    fn rpc_error<E: std::error::Error>(&self, status: &Status) -> RpcError<E> {
        self.link.log_refusal(status);
        RPCError::Unreachable(Unreachable::new(status))
    }
}

impl RaftNetwork<TypeConfig> for PeerNetwork {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError<Infallible>> {
        let superseded = self.context.log.wait_for_higher_vote(rpc.vote);
        if bugs::is_enabled("fixed-call-timeout") {
            let timeout = tokio::time::sleep(Duration::from_millis(75));
            return cancel_on_newer_election(timeout, self.append(rpc))
                .await
                .map_err(|status| self.rpc_error(&status));
        }
        cancel_on_newer_election(superseded, self.append(rpc)).await.map_err(|status| self.rpc_error(&status))
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, RpcError<InstallSnapshotError>> {
        let message = v1::SnapshotChunk {
            vote: Some(convert::vote_to_message(&rpc.vote)),
            meta: codec::encode(&convert::snapshot_meta_to_record(&rpc.meta)),
            offset: rpc.offset,
            data: rpc.data.into(),
            done: rpc.done,
            // Send the log hash checkpoints with the first and the last chunk. The receiver checks for
            // divergence twice, because it may apply entries during the transfer.
            lineage: match rpc.offset == 0 || rpc.done {
                true => self.context.replica.read(|state| codec::encode(state.hash_checkpoints())),
                false => Bytes::new(),
            },
        };
        let call =
            |link: PeerLink| async move { link.client().install_snapshot(link.request(message, None)).await };
        let reply = cancel_on_newer_election(
            self.context.log.wait_for_higher_vote(rpc.vote),
            self.send_large_message(&rpc.vote, call),
        )
        .await;
        let vote = reply
            .and_then(|reply| require_vote_field(reply.vote))
            .map_err(|status| self.rpc_error(&status))?;
        if rpc.done {
            self.dedicated = None;
        }
        Ok(InstallSnapshotResponse { vote: vote_from_peer_response(&vote, &rpc.vote) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError<Infallible>> {
        let message = v1::VoteRequest {
            vote: Some(convert::vote_to_message(&rpc.vote)),
            last_log: rpc.last_log_id.map(convert::log_id_to_message),
            transfer: self.context.transfer_term.load(Ordering::Acquire) == rpc.vote.leader_id.term,
            fingerprint: None,
        };
        let call = async {
            let send = async || self.link.client().vote(self.link.request(message, None)).await;
            // Retry the vote request once if it was never sent. An idle gRPC channel may return a stale
            // connection error, and openraft does not retry vote requests.
            let reply = match send().await {
                Err(status) if was_request_never_sent(&status) => send().await,
                reply => reply,
            };
            let reply = reply?.into_inner();
            let last_log = reply.last_log.as_ref().map(convert::log_id_from_message);
            Ok(VoteResponse::new(
                convert::vote_from_message(&require_vote_field(reply.vote)?),
                last_log,
                reply.granted,
            ))
        };
        cancel_on_newer_election(self.context.log.wait_for_higher_vote(rpc.vote), call)
            .await
            .map_err(|status| self.rpc_error(&status))
    }

    fn backoff(&self) -> Backoff {
        let max = match self.is_learner() {
            true if self.is_temporary => TEMPORARY_NODE_BACKOFF_MAX,
            true => LEARNER_BACKOFF_MAX,
            false => RETRY_PAUSE,
        };
        Backoff::new(std::iter::successors(Some(RETRY_PAUSE), move |pause| Some(max.min(*pause * 2))))
    }
}

/// Runs `call`, and cancels it if the future `superseded` completes first, which signals a newer election or
/// a shutdown.
async fn cancel_on_newer_election<T>(
    superseded: impl Future<Output = ()>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        () = superseded => Err(Status::cancelled("this node has stopped or has seen a higher vote")),
        reply = call => reply,
    }
}

/// Converts the vote (term and node id) in a peer's response for openraft. `own` is this leader's vote.
///
/// The result is marked as uncommitted, so that this node does not follow the new leader before it has
/// checked that leader's log for divergence.
///
/// If the vote names this node in a later term, the node id is incremented, because openraft would otherwise
/// keep leading. Such a vote comes from a peer's `RaftHandle::step_down`, or from a campaign that this node
/// forgot when its disk was restored.
fn vote_from_peer_response(message: &v1::Vote, own: &Vote<NodeId>) -> Vote<NodeId> {
    let names_this_node = message.node == own.leader_id.node_id && message.term > own.leader_id.term;
    Vote::new(message.term, message.node + u64::from(names_this_node))
}

fn require_vote_field(vote: Option<v1::Vote>) -> Result<v1::Vote, Status> {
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
