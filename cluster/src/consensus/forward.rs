//! Forwards a batch of commands from a follower to the leader in one call.
//!
//! The result is `NotDone` only if the leader reported that, or if the request was never sent. If the
//! connection breaks during the call, the outcome is unknown.

use std::time::Duration;

use bytes::Bytes;
use gogate_proto::v1;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    bugs,
    raft::{
        DEDICATED_CONNECTION_IDLE_TIMEOUT, PeerLink, RaftStateWatcher, StateMachine, was_request_never_sent,
    },
    storage::codec::{self, NodeId},
};

/// The result of forwarding commands to the leader.
#[derive(Debug)]
pub(crate) enum ForwardOutcome<O> {
    /// The commands were applied, with one outcome for each command.
    Outcomes(Vec<O>),
    /// The commands were not written, and a retry may succeed.
    NotDone,
    /// The commands were not written, and a retry will not help.
    Refused(String),
    /// The commands may or may not have been written.
    Unknown,
}

/// How long to keep waiting for the old leader's response after a new leader is known.
const OLD_LEADER_RESPONSE_GRACE: Duration = Duration::from_millis(100);

/// Sends batches to the leader, one at a time.
#[derive(Default)]
pub(crate) struct Forwarder {
    /// The connection of the last large batch, and the time of its response. Reusing the connection saves the next
    /// large batch several round trips for the handshakes and for TCP's slow start.
    dedicated: Mutex<Option<(PeerLink, Instant)>>,
}

impl Forwarder {
    /// Forwards `commands`, and waits for the response until `deadline` or until the leader changes.
    pub(crate) async fn send_commands_to_leader<M: StateMachine>(
        &self,
        leader: &PeerLink,
        roles: RaftStateWatcher,
        commands: &[M::Command],
        deadline: Instant,
    ) -> ForwardOutcome<M::Outcome> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let request = v1::ProposeRequest {
            commands: commands.iter().map(M::encode_command).collect(),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let bytes = request.commands.iter().map(Bytes::len).sum();
        let link = self.choose_connection(leader, bytes);
        let mut client = link.client();
        tokio::select! {
            reply = client.propose(link.request(request, Some(timeout))) => match reply {
                Ok(reply) => {
                    if PeerLink::needs_dedicated_connection(bytes) {
                        *self.dedicated.lock() = Some((link.clone(), Instant::now()));
                    }
                    decode_outcomes(&reply.into_inner())
                }
                Err(status) => classify_failure(&status),
            },
            () = wait_for_new_leader_with_grace(roles, link.peer_id()) => match bugs::is_enabled("forwarded-twice") {
                true => ForwardOutcome::NotDone,
                false => ForwardOutcome::Unknown,
            },
            // Enforce the deadline here too, because the gRPC timeout does not cover the time to connect.
            () = tokio::time::sleep_until(deadline) => ForwardOutcome::Unknown,
        }
    }

    fn choose_connection(&self, leader: &PeerLink, bytes: usize) -> PeerLink {
        let mut dedicated = self.dedicated.lock();
        dedicated.take_if(|(link, used)| {
            (link.peer_id(), link.address()) != (leader.peer_id(), leader.address())
                || used.elapsed() > DEDICATED_CONNECTION_IDLE_TIMEOUT
        });
        match dedicated.take_if(|_| PeerLink::needs_dedicated_connection(bytes)) {
            Some((link, _)) => link,
            None => leader.clone().for_message_size(bytes),
        }
    }
}

fn decode_outcomes<O: DeserializeOwned>(reply: &v1::ProposeReply) -> ForwardOutcome<O> {
    let mut decoded = Vec::with_capacity(reply.outcomes.len());
    for bytes in &reply.outcomes {
        match codec::decode("an outcome", bytes) {
            Ok(outcome) => decoded.push(outcome),
            // The commands were written, but this node cannot decode their outcomes.
            Err(_) => return ForwardOutcome::Unknown,
        }
    }
    ForwardOutcome::Outcomes(decoded)
}

/// Classifies a failed call by whether the leader may have written the commands.
pub(crate) fn classify_failure<O>(status: &Status) -> ForwardOutcome<O> {
    if was_request_never_sent(status) {
        return ForwardOutcome::NotDone;
    }
    match status.code() {
        // The peer service returns these codes only if nothing was written.
        Code::FailedPrecondition | Code::ResourceExhausted | Code::NotFound | Code::PermissionDenied => {
            ForwardOutcome::NotDone
        }
        Code::InvalidArgument | Code::Unauthenticated | Code::Unimplemented | Code::OutOfRange => {
            ForwardOutcome::Refused(format!("the leader refused: {}", status.message()))
        }
        _ if bugs::is_enabled("forwarded-twice") => ForwardOutcome::NotDone,
        _ => ForwardOutcome::Unknown,
    }
}

/// Completes when a node other than `leader` is seen to lead.
pub(crate) async fn wait_for_new_leader(mut roles: RaftStateWatcher, leader: NodeId) {
    while roles.leader().is_none_or(|now| now == leader) {
        if !roles.changed().await {
            // Raft has stopped, so no new leader will be reported. Wait until the caller's timeout cancels
            // this future.
            std::future::pending::<()>().await;
        }
    }
}

/// Completes shortly after another node has replaced `leader`. The delay leaves time for a last response of
/// the old leader.
pub(crate) async fn wait_for_new_leader_with_grace(roles: RaftStateWatcher, leader: NodeId) {
    wait_for_new_leader(roles, leader).await;
    tokio::time::sleep(OLD_LEADER_RESPONSE_GRACE).await;
}
