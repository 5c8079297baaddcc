//! Looks up, queries and describes members, for the changes that the leader executes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use gogate_proto::v1;

use crate::{
    error::ManageError,
    node::{Node, live_members::collect_replies_from_live_members, status},
    raft::Membership,
    state::NodeId,
    storage::codec::NodeRecord,
};

/// Timeout for a member's status reply.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause between retries, and between polls of another node's progress.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) const NOT_LEADER_MESSAGE: &str = "this node is not the leader";

pub(super) fn find_member<'a>(
    node: &Node,
    membership: &'a Membership,
    id: NodeId,
) -> Result<&'a NodeRecord, ManageError> {
    membership.nodes.get(&id).ok_or_else(|| {
        let gone = node.replica.read(|state| state.members().knows(id));
        ManageError::UnknownNode(match gone {
            true => format!("node {id} is no longer a member"),
            false => format!("no node has the id {id}"),
        })
    })
}

pub(super) fn change_in_progress_error() -> ManageError {
    ManageError::Refused("another membership change is in progress: try again when it is done".to_owned())
}

/// Returns the voters, or an error while a change of voters is in progress.
pub(super) fn voters_unless_joint_consensus(
    membership: &Membership,
) -> Result<&BTreeSet<NodeId>, ManageError> {
    match membership.voters.as_slice() {
        [voters] => Ok(voters),
        _ => Err(change_in_progress_error()),
    }
}

/// Queries the status of `nodes`, and returns the replies that arrive in time.
pub(crate) async fn query_statuses(
    node: &Node,
    membership: &Membership,
    nodes: impl IntoIterator<Item = NodeId>,
) -> BTreeMap<NodeId, v1::StatusReply> {
    let timeout = status::extend_timeout_for_connection_setup(node, STATUS_TIMEOUT);
    let status_of = async |id, record: &NodeRecord| match id == node.id {
        true => Some(node.status_reply(status::REQUEST_WITHOUT_RATE_LIMITS)),
        false => tokio::time::timeout(
            timeout,
            status::query_status(&node.group.links.member(id, record), status::REQUEST_WITHOUT_RATE_LIMITS),
        )
        .await
        .ok()?,
    };
    let calls: Vec<_> =
        nodes.into_iter().filter_map(|id| Some((id, status_of(id, membership.nodes.get(&id)?)))).collect();
    let replies = collect_replies_from_live_members(&node.group, calls, |_| false).await;
    replies.into_iter().filter_map(|(id, reply)| Some((id, reply?))).collect()
}

pub(super) fn describe_nodes(membership: &Membership, nodes: impl IntoIterator<Item = NodeId>) -> String {
    let name = |id| membership.nodes.get(&id).map_or_else(String::new, |node| format!(" (`{}`)", node.name));
    let all: Vec<_> = nodes.into_iter().map(|id| format!("node {id}{}", name(id))).collect();
    all.join(", ")
}
