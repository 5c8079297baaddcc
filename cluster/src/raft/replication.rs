//! Sends openraft's stream of appends to one peer, without waiting for each response (pipelining).
//!
//! Each append is a call of its own, which nodes of every release understand. An append can therefore overtake an
//! earlier one. The peer then reports a conflict, and the append is sent again in its turn.

use std::sync::atomic::Ordering::Relaxed;

use futures_util::{
    Stream, StreamExt,
    stream::{self, Fuse, FuturesOrdered},
};
use gogate_proto::v1::{self, append_reply::Result as Reply};
use openraft::{
    EntryPayload,
    base::{BoxFuture, BoxStream},
    errors::RPCError,
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use tonic::Status;

use super::{
    convert,
    learner::{LearnerProgress, piggyback_commit_index},
    links::PeerLink,
    machine::StateMachine,
    peer::{RaftPeer, vote_from_peer_response, with_call_timeout},
    types::TypeConfig,
};
use crate::storage::codec;

/// Maximum number of appends in flight to a voter. Nodes of every release accept twice as many.
const APPENDS_IN_FLIGHT_MAX: usize = 4;

/// Appends above this size use a dedicated connection, so that they do not delay heartbeats. Sending this
/// many bytes takes 260 ms at 1 Mbit/s.
const LARGE_MESSAGE_BYTES: usize = 32 << 10;

/// The size that is assumed for each node in a membership entry.
const MEMBER_BYTES: usize = 80;

type Append = AppendEntriesRequest<TypeConfig>;
pub(super) type AppendResponse = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

struct Pipeline<'a, M: StateMachine, S> {
    peer: &'a RaftPeer<M>,
    appends: Fuse<S>,
    in_flight: FuturesOrdered<BoxFuture<'a, CompletedAppend>>,
    /// The number of appends that may be in flight now.
    capacity: usize,
    learner: LearnerProgress,
}

struct CompletedAppend {
    append: Append,
    response: AppendResponse,
    /// Whether an earlier append was still in flight when this append was sent.
    was_pipelined: bool,
}

/// Sends `appends` to `peer`, and returns the responses in the same order.
pub(super) fn replicate<'a, M: StateMachine>(
    peer: &'a RaftPeer<M>,
    appends: impl Stream<Item = Append> + Send + Unpin + 'a,
) -> BoxStream<'a, AppendResponse> {
    let pipeline = Pipeline {
        peer,
        appends: appends.fuse(),
        in_flight: FuturesOrdered::new(),
        capacity: 1,
        learner: LearnerProgress::default(),
    };
    Box::pin(stream::unfold(pipeline, |mut pipeline| async move {
        Some((pipeline.next_response().await?, pipeline))
    }))
}

impl<M: StateMachine, S: Stream<Item = Append> + Unpin> Pipeline<'_, M, S> {
    async fn next_response(&mut self) -> Option<AppendResponse> {
        let CompletedAppend { mut append, mut response, was_pipelined } = loop {
            let has_capacity = self.in_flight.len() < self.capacity;
            tokio::select! {
                biased;
                Some(completed) = self.in_flight.next() => break completed,
                Some(append) = self.appends.next(), if has_capacity => self.start(append),
                else => return None,
            }
        };
        if was_pipelined && matches!(response, Ok(Err(AppendError::Conflict { .. }))) {
            response = Box::pin(send(self.peer, &mut append)).await;
        }
        if matches!(response, Ok(Ok(_))) {
            self.learner.record_acknowledged(&append);
        }
        Some(response)
    }

    fn start(&mut self, mut append: Append) {
        let (peer, is_learner) = (self.peer, self.peer.is_learner());
        if is_learner && self.learner.covers(&append) {
            return;
        }
        // Nothing is sent behind a large append, because a later append would arrive first. A learner gets one
        // append at a time, so that each carries more entries.
        self.capacity = if is_learner || is_large(&append) { 1 } else { APPENDS_IN_FLIGHT_MAX };
        let was_pipelined = !self.in_flight.is_empty();
        self.in_flight.push_back(Box::pin(async move {
            let response = send(peer, &mut append).await;
            CompletedAppend { append, response, was_pipelined }
        }));
    }
}

fn is_large(append: &Append) -> bool {
    let sizes = append.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Membership(membership) => membership.nodes().count() * MEMBER_BYTES,
    });
    sizes.sum::<usize>() > LARGE_MESSAGE_BYTES
}

async fn send<M: StateMachine>(peer: &RaftPeer<M>, append: &mut Append) -> AppendResponse {
    Ok(peer.call(append.vote, with_call_timeout(call_append_entries(peer, append))).await?)
}

async fn call_append_entries<M: StateMachine>(
    peer: &RaftPeer<M>,
    append: &mut Append,
) -> Result<AppendResult<TypeConfig>, Status> {
    let context = &peer.context;
    // openraft purges no entry that a running stream still needs, so a peer that is slower than the writes would make the
    // log grow forever. The error ends the stream, and the peer receives a snapshot instead.
    if append
        .entries
        .first()
        .is_some_and(|entry| entry.log_id.index < context.replica.overdue_purge.load(Relaxed))
    {
        return Err(Status::unavailable("the peer is too far behind to follow the log"));
    }
    if let Some(commit) = append.leader_commit {
        // Wait for this node's own disk, so that a leader with a stalled disk falls silent and is replaced.
        let durable = context.durable.clone().wait_until_durable(commit.index).await;
        durable.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    if peer.is_learner() {
        piggyback_commit_index(append, &context.replica, &context.log).await;
    }
    let message = v1::AppendRequest {
        vote: Some(convert::vote_to_message(&append.vote)),
        previous: append.prev_log_id.map(convert::log_id_to_message),
        commit: append.leader_commit.map(convert::log_id_to_message),
        entries: append.entries.iter().map(|entry| codec::encode(&convert::entry_to_record(entry))).collect(),
        heartbeat: false,
    };
    let reply = if is_large(append) {
        let call =
            |link: PeerLink| async move { link.client().append_entries(link.request(message, None)).await };
        Box::pin(peer.send_large_message(&append.vote, call)).await?
    } else {
        peer.close_idle_connection();
        peer.link.client().append_entries(peer.link.request(message, None)).await?.into_inner()
    };
    let result = match (reply.result, append.prev_log_id) {
        (Some(Reply::Success(_)), _) => Ok(append.last_log_id()),
        (Some(Reply::Conflict(_)), Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
        (Some(Reply::HigherVote(_)), _) if context.replica.has_diverged_from(reply.fingerprint) => {
            return Err(Status::unavailable("the peer has applied another history"));
        }
        (Some(Reply::HigherVote(vote)), _) => {
            return Ok(Err(AppendError::HigherVote(vote_from_peer_response(&vote, &append.vote))));
        }
        // No release accepts only a part of an append.
        _ => return Err(Status::internal("a peer's response does not fit the append")),
    };
    context.liveness.record_response(peer.link.peer_id());
    Ok(result)
}
