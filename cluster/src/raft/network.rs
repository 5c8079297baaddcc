//! Implements openraft's network traits.

use std::{sync::Arc, time::Duration};

use futures_util::Stream;
use gogate_proto::v1;
use openraft::{
    RaftNetworkFactory,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption},
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
        VoteResponse,
    },
};

use super::{
    convert,
    links::{PeerLinks, was_request_never_sent},
    machine::StateMachine,
    peer::{NetworkContext, RaftPeer, require_vote_field},
    replication::{AppendResponse, replicate},
    snapshot_transfer::send_snapshot,
    types::{Snapshot, TypeConfig, Vote},
};
use crate::storage::{
    Identity, OpenFile,
    codec::{NodeId, NodeRecord},
};

/// The pause after a failed call. It is short, because a leader must reach a returning voter before that
/// voter campaigns.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Maximum backoff between retries of a call to a learner. The backoff grows because hundreds of learners may
/// be down at once.
const LEARNER_BACKOFF_MAX: Duration = Duration::from_millis(800);

/// The maximum pause between retries of a call to a temporary node.
const TEMPORARY_NODE_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Creates openraft's client for each peer.
pub(super) struct Network<M: StateMachine> {
    pub(super) links: PeerLinks,
    pub(super) context: Arc<NetworkContext<M>>,
}

/// openraft's RPC client for one peer and one purpose.
pub(super) struct PeerNetwork<M: StateMachine> {
    peer: RaftPeer<M>,
    /// Whether this client only confirms the leadership, for which a learner's response does not count.
    confirms_leadership: bool,
    is_temporary: bool,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl<M: StateMachine> RaftNetworkFactory<TypeConfig> for Network<M> {
    type Network = PeerNetwork<M>;

    async fn new_client(&mut self, target: NodeId, node: &NodeRecord) -> PeerNetwork<M> {
        PeerNetwork {
            peer: RaftPeer::new(self.context.clone(), self.links.member(target, node)),
            confirms_leadership: false,
            is_temporary: Identity::is_temporary(node.incarnation),
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &NodeRecord) -> PeerNetwork<M> {
        PeerNetwork { confirms_leadership: true, ..self.new_client(target, node).await }
    }
}

impl<M: StateMachine> NetStreamAppend<TypeConfig> for PeerNetwork<M> {
    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, AppendResponse>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(std::future::ready(match self.confirms_leadership && self.peer.is_learner() {
            true => Err(Unreachable::from_string("learners do not confirm the leadership").into()),
            false => Ok(replicate(&self.peer, appends)),
        }))
    }
}

impl<M: StateMachine> NetSnapshot<TypeConfig> for PeerNetwork<M> {
    type SnapshotData = Box<dyn OpenFile>;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.peer.call(vote, send_snapshot(&self.peer, vote, snapshot)) => Ok(SnapshotResponse::new(sent?)),
        }
    }
}

impl<M: StateMachine> NetVote<TypeConfig> for PeerNetwork<M> {
    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let message = v1::VoteRequest {
            vote: Some(convert::vote_to_message(&rpc.vote)),
            last_log: rpc.last_log_id.map(convert::log_id_to_message),
            transfer: rpc.leadership_transfer_from.is_some(),
            fingerprint: None,
        };
        let link = &self.peer.link;
        let call = async {
            let send = async || link.client().vote(link.request(message, None)).await;
            // Retry the vote request once if it was never sent. An idle gRPC channel may return a stale
            // connection error, and openraft does not retry vote requests.
            let reply = match send().await {
                Err(status) if was_request_never_sent(&status) => send().await,
                reply => reply,
            };
            let reply = reply?.into_inner();
            let vote = convert::vote_from_message(&require_vote_field(reply.vote)?);
            Ok(VoteResponse::new(
                vote,
                reply.last_log.as_ref().map(convert::log_id_from_message),
                reply.granted,
            ))
        };
        Ok(self.peer.call(rpc.vote, call).await?)
    }
}

impl<M: StateMachine> NetTransferLeader<TypeConfig> for PeerNetwork<M> {
    async fn transfer_leader(
        &mut self,
        _request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        Err(Unreachable::from_string(
            "the leader sends `Campaign` itself, so that it can cancel the transfer",
        )
        .into())
    }
}

impl<M: StateMachine> NetBackoff<TypeConfig> for PeerNetwork<M> {
    fn backoff(&self) -> Option<Backoff> {
        let max = match self.peer.is_learner() {
            true if self.is_temporary => TEMPORARY_NODE_BACKOFF_MAX,
            true => LEARNER_BACKOFF_MAX,
            false => RETRY_PAUSE,
        };
        Some(Backoff::new(gogate_backoff::Backoff::new(RETRY_PAUSE, max).delays()))
    }
}
