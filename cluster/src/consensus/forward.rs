//! A follower passes the requests of its callers to the leader: once, as one call for many commands.
//!
//! Invariant: `NotDone` is returned only if the leader said so or was never reached; a connection that breaks
//! in the middle leaves the outcome unknown. Neighbours: `batch` makes the calls, `heartbeats` has its own.

use std::time::Duration;

use bytes::Bytes;
use gogate_proto::v1;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    bugs,
    raft::{Link, Roles, never_sent},
    state::{Command, NodeId, Outcome},
    storage::codec,
};

/// What became of commands that were passed on.
#[derive(Debug)]
pub(crate) enum Forwarded {
    /// One for each.
    Outcomes(Vec<Outcome>),
    /// Certainly not written; another attempt may succeed.
    NotDone,
    /// Certainly not written, and another attempt will not help.
    Refused(String),
    /// Perhaps written.
    Unknown,
}

/// After another node has been seen to lead, the old leader's response is waited for this long.
const OLD_LEADER_GRACE: Duration = Duration::from_millis(100);

/// Passes `commands` on and waits for the response until `deadline`, or until another leader stands.
pub(crate) async fn to_leader(
    link: &Link,
    roles: Roles,
    commands: &[Command],
    deadline: Instant,
) -> Forwarded {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let request = v1::ProposeRequest {
        commands: commands.iter().map(|command| codec::encode_in(command.format(), command)).collect(),
        timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
    };
    let link = link.clone().for_message(request.commands.iter().map(Bytes::len).sum());
    let mut client = link.client();
    tokio::select! {
        reply = client.propose(link.request(request, Some(timeout))) => match reply {
            Ok(reply) => outcomes(&reply.into_inner()),
            Err(status) => failure(&status),
        },
        () = deposed(roles, link.id()) => match bugs::is("forwarded-twice") {
            true => Forwarded::NotDone,
            false => Forwarded::Unknown,
        },
        // The call's own timeout starts only when there is a connection.
        () = tokio::time::sleep_until(deadline) => Forwarded::Unknown,
    }
}

fn outcomes(reply: &v1::ProposeReply) -> Forwarded {
    let mut outcomes = Vec::with_capacity(reply.outcomes.len());
    for bytes in &reply.outcomes {
        match codec::decode("an outcome", bytes) {
            Ok(outcome) => outcomes.push(outcome),
            // It was written; what it led to cannot be read here.
            Err(_) => return Forwarded::Unknown,
        }
    }
    Forwarded::Outcomes(outcomes)
}

/// What a call that failed with this did.
pub(crate) fn failure(status: &Status) -> Forwarded {
    if never_sent(status) {
        return Forwarded::NotDone;
    }
    match status.code() {
        // The codes by which `peers` says that nothing was written.
        Code::FailedPrecondition | Code::ResourceExhausted | Code::NotFound | Code::PermissionDenied => {
            Forwarded::NotDone
        }
        Code::InvalidArgument | Code::Unauthenticated | Code::Unimplemented | Code::OutOfRange => {
            Forwarded::Refused(format!("the leader refused: {}", status.message()))
        }
        _ if bugs::is("forwarded-twice") => Forwarded::NotDone,
        _ => Forwarded::Unknown,
    }
}

/// Completes when a node other than `leader` is seen to lead.
pub(crate) async fn replaced(mut roles: Roles, leader: NodeId) {
    while roles.leader().is_none_or(|now| now == leader) {
        if !roles.changed().await {
            // The core has stopped, so the caller's deadline ends the wait.
            std::future::pending::<()>().await;
        }
    }
}

/// Completes shortly after [`replaced`], which leaves time for a last response of the old leader.
pub(crate) async fn deposed(roles: Roles, leader: NodeId) {
    replaced(roles, leader).await;
    tokio::time::sleep(OLD_LEADER_GRACE).await;
}
