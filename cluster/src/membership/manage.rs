//! Operator commands that add, promote or remove a member, or transfer the leadership.
//!
//! [`execute_cluster_change`] runs on any node and forwards a [`Change`] to the leader. Only one change runs
//! at a time. A leader transfers its leadership before it is removed.

use std::time::Duration;

use futures_util::future::BoxFuture;
use gogate_proto::v1::{self, manage_request};
use tokio::time::Instant;
use tonic::Code;

use crate::{
    consensus::group::Leader,
    error::{ManageError, NO_LEADER_MESSAGE},
    membership::{
        changes::{add_member, promote_learner, remove_member},
        members::{NOT_LEADER_MESSAGE, RETRY_PAUSE, STATUS_TIMEOUT},
        transfer::transfer_leadership,
    },
    node::{Node, status},
    profile::role_name,
    raft::{PeerLink, was_request_never_sent},
    state::NodeId,
    storage::codec::NodeRecord,
};

/// A membership or leadership change, which the leader executes.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// Transfers the leadership to the given voter, or with `None` to the best candidate.
    Transfer(Option<NodeId>),
    /// Adds the node that is waiting at `address`.
    Add { address: String, learner: bool },
    /// Promotes a learner to voter.
    Promote(NodeId),
    /// Removes a member permanently.
    Remove(NodeId),
}

/// The result of one attempt to execute a [`Change`].
enum AttemptOutcome {
    Done(NodeId),
    Failed(ManageError),
    /// Nothing was changed, and the request should be retried at the current or next leader.
    NotLeader(String),
}

/// Executes `change` on the leader, and returns the id of the affected node.
pub(crate) fn execute_cluster_change(
    node: &Node,
    change: Change,
    timeout: Duration,
) -> BoxFuture<'_, Result<NodeId, ManageError>> {
    Box::pin(async move {
        let deadline = Instant::now() + timeout;
        let mut roles = node.group.core.state_watcher();
        let mut last = NO_LEADER_MESSAGE.to_owned();
        // If the node to add is an existing voter at a new address, confirm that address first, because its vote
        // may be needed to elect a leader.
        let confirmed_move = match &change {
            Change::Add { address, .. } => confirm_voter_address_change(node, address).await?,
            _ => false,
        };
        loop {
            let outcome = match node.group.leader() {
                Leader::Here { .. } => execute_on_leader(node, &change, deadline).await,
                Leader::There(link) => forward_to_leader(&link, &change, deadline).await,
                Leader::Unknown => AttemptOutcome::NotLeader(last.clone()),
            };
            match outcome {
                AttemptOutcome::Done(id) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    // Wait for this node to apply the change. A timeout is ignored, because the leader has
                    // already completed the change.
                    let _ = tokio::time::timeout(left, wait_until_change_applied_locally(node, &change, id))
                        .await;
                    return Ok(id);
                }
                AttemptOutcome::Failed(error) => return Err(error),
                AttemptOutcome::NotLeader(reason) => last = reason,
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(if confirmed_move {
                    ManageError::Unknown(last)
                } else {
                    ManageError::NotDone(last)
                });
            }
            let pause = tokio::time::timeout(RETRY_PAUSE, roles.changed());
            if pause.await == Ok(false) {
                return Err(ManageError::NotDone("this node is stopping".to_owned()));
            }
        }
    })
}

/// If the node at `address` is a voter, notifies it that the operator approves that address. Returns whether the node was notified.
async fn confirm_voter_address_change(node: &Node, address: &str) -> Result<bool, ManageError> {
    let (link, cluster_name) = (node.group.links.for_address(address), &node.profile.configured.cluster_name);
    let message = v1::IdentifyRequest { cluster_name: cluster_name.clone() };
    let membership = node.group.core.state_watcher().membership();
    let mut client = link.client();
    let identified = tokio::time::timeout(
        status::extend_timeout_for_connection_setup(node, STATUS_TIMEOUT),
        link.call_and_measure_round_trip(client.identify(link.request(message, None))),
    );
    let Ok(Ok(reply)) = identified.await else { return Ok(false) };
    // Do not compare the addresses, because this node's log may already have an address that the voter's log lacks.
    let is_same_voter =
        |known: &&NodeRecord| known.incarnation == reply.incarnation && membership.is_voter(reply.node);
    let Some(known) = membership.nodes.get(&reply.node).filter(is_same_voter) else { return Ok(false) };
    node.admission
        .check_not_cloned(reply.node, known, &reply.peer, reply.process)
        .await
        .map_err(ManageError::Refused)?;
    let message = v1::InviteRequest {
        cluster_name: cluster_name.clone(),
        address: node.profile.configured.advertise.clone(),
        confirms_move: true,
    };
    Ok(link.call_and_measure_round_trip(link.client().invite(link.request(message, None))).await.is_ok())
}

/// Waits until the change is visible on this node, so that the caller's next status query reflects it.
async fn wait_until_change_applied_locally(node: &Node, change: &Change, id: NodeId) {
    let mut roles = node.group.core.state_watcher();
    if matches!(change, Change::Promote(_)) {
        let _ = node.replica.applied().wait_for(|_| !node.replica.is_learner(id)).await;
    }
    loop {
        let membership = roles.membership();
        let is_visible = match change {
            Change::Transfer(_) => roles.leader() == Some(id),
            Change::Add { .. } => membership.nodes.contains_key(&id),
            Change::Promote(_) => membership.is_voter(id),
            // A node cannot wait for its own removal, because it no longer receives entries.
            Change::Remove(_) => id == node.id || !membership.nodes.contains_key(&id),
        };
        if is_visible || !roles.changed().await {
            return;
        }
    }
}

async fn forward_to_leader(link: &PeerLink, change: &Change, deadline: Instant) -> AttemptOutcome {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let message = v1::ManageRequest {
        change: Some(match change.clone() {
            Change::Transfer(to) => manage_request::Change::Transfer(to.unwrap_or(0)),
            Change::Add { address, learner } => {
                manage_request::Change::Add(v1::Invitation { address, role: role_name(learner).to_owned() })
            }
            Change::Promote(id) => manage_request::Change::Promote(id),
            Change::Remove(id) => manage_request::Change::Remove(id),
        }),
        timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
    };
    let at = link.address().to_owned();
    match link.client().manage(link.request(message, Some(timeout))).await {
        Ok(reply) => AttemptOutcome::from(reply.into_inner()),
        Err(status) if was_request_never_sent(&status) => AttemptOutcome::NotLeader(format!(
            "the leader, node {}, cannot be reached at {at}",
            link.peer_id()
        )),
        Err(status) => match status.code() {
            Code::Unauthenticated | Code::PermissionDenied | Code::NotFound | Code::Unimplemented => {
                AttemptOutcome::Failed(ManageError::NotDone(format!(
                    "the leader at {at}: {}",
                    status.message()
                )))
            }
            _ => AttemptOutcome::Failed(ManageError::Unknown(format!("the leader at {at} did not respond"))),
        },
    }
}

/// Executes a membership or leadership change that a follower has forwarded to this node.
pub(crate) async fn handle_forwarded_change(node: &Node, request: v1::ManageRequest) -> v1::ManageReply {
    let change = match request.change {
        Some(manage_request::Change::Transfer(to)) => Change::Transfer((to > 0).then_some(to)),
        Some(manage_request::Change::Add(v1::Invitation { address, role })) => {
            Change::Add { address, learner: role == role_name(true) }
        }
        Some(manage_request::Change::Promote(id)) => Change::Promote(id),
        Some(manage_request::Change::Remove(id)) => Change::Remove(id),
        None => {
            let not_done =
                "the leader's build does not support this change: upgrade the leader first".to_owned();
            return v1::ManageReply { not_done, ..v1::ManageReply::default() };
        }
    };
    let timeout = Duration::from_millis(request.timeout_ms).min(FORWARDED_REQUEST_TIMEOUT_MAX);
    execute_on_leader(node, &change, Instant::now() + timeout).await.into()
}

/// Maximum timeout that a forwarded request may specify.
const FORWARDED_REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(120);

async fn execute_on_leader(node: &Node, change: &Change, deadline: Instant) -> AttemptOutcome {
    if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() {
        return AttemptOutcome::NotLeader(NOT_LEADER_MESSAGE.to_owned());
    }
    let done = match change {
        Change::Transfer(to) => transfer_leadership(node, *to, deadline).await,
        Change::Add { address, learner } => add_member(node, address, *learner, deadline).await,
        Change::Promote(id) => promote_learner(node, *id, deadline).await,
        Change::Remove(id) if *id == node.id => {
            // The leader cannot remove itself, so it transfers the leadership and the request is retried at
            // the new leader.
            match transfer_leadership(node, None, deadline).await {
                Ok(leader) => return AttemptOutcome::NotLeader(format!("node {leader} is the leader now")),
                Err(ManageError::Refused(_)) => Err(ManageError::Refused(format!(
                    "node {id} is the last voter, and a cluster needs at least one"
                ))),
                Err(error) => Err(error),
            }
        }
        Change::Remove(id) => remove_member(node, *id, deadline).await,
    };
    match done {
        Ok(id) => AttemptOutcome::Done(id),
        // This node lost the leadership before it changed anything, so the request can be retried at the next
        // leader.
        Err(ManageError::NotDone(why))
            if node.group.core.state_watcher().term_if_leader_with_quorum().is_none() =>
        {
            AttemptOutcome::NotLeader(why)
        }
        Err(error) => AttemptOutcome::Failed(error),
    }
}

impl From<v1::ManageReply> for AttemptOutcome {
    fn from(reply: v1::ManageReply) -> Self {
        let v1::ManageReply { node, unknown, refused, not_done, elsewhere, unclear } = reply;
        if !elsewhere.is_empty() {
            return Self::NotLeader(elsewhere);
        }
        let failures = [
            ManageError::UnknownNode(unknown),
            ManageError::Refused(refused),
            ManageError::NotDone(not_done),
            ManageError::Unknown(unclear),
        ];
        match failures.into_iter().find(|failure| !failure.reason().is_empty()) {
            Some(failure) => Self::Failed(failure),
            None => Self::Done(node),
        }
    }
}

impl From<AttemptOutcome> for v1::ManageReply {
    fn from(outcome: AttemptOutcome) -> Self {
        let reply = Self::default();
        match outcome {
            AttemptOutcome::Done(node) => Self { node, ..reply },
            AttemptOutcome::NotLeader(elsewhere) => Self { elsewhere, ..reply },
            AttemptOutcome::Failed(ManageError::UnknownNode(unknown)) => Self { unknown, ..reply },
            AttemptOutcome::Failed(ManageError::Refused(refused)) => Self { refused, ..reply },
            AttemptOutcome::Failed(ManageError::NotDone(not_done)) => Self { not_done, ..reply },
            AttemptOutcome::Failed(ManageError::Unknown(unclear)) => Self { unclear, ..reply },
        }
    }
}
