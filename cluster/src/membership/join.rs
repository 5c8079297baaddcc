//! Background tasks with which a node maintains its own membership.
//!
//! [`request_promotion`] requests promotion until the node is a voter.
//! [`watch_for_removal_or_address_change`] detects that the node was removed, and reports a changed address
//! to the leader.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    membership::{
        bootstrap::{self, NodeIdentity},
        clones,
    },
    node::Node,
    platform,
    raft::Membership,
    state::NodeId,
    storage::marker::Marker,
};

/// The pause between two requests for promotion to voter.
const PROMOTION_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The pause between two requests to update this node's address in the membership.
const ADDRESS_UPDATE_PAUSE: Duration = Duration::from_millis(500);

/// After this long without a message from a leader, a node checks with a peer whether it is still a member.
const REMOVAL_CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Detects this node's removal, from the local state or, without leader contact, by querying a peer. Also
/// reports changed addresses to the leader. Runs until the node is removed or Raft stops.
pub(crate) async fn watch_for_removal_or_address_change(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let mut applied = node.replica.applied();
    let mut requested_at = Instant::now();
    if Marker::Removed.read(&node.data_dir).is_some() {
        return node.mark_removed();
    }
    loop {
        if node.replica.read(|state| state.members().is_retired(node.id)) {
            node.mark_removed();
            return;
        }
        let roles = node.group.core.state_watcher();
        let membership = roles.membership();
        let has_moved = membership
            .nodes
            .get(&node.id)
            .is_some_and(|known| *known != node_identity.profile.to_node_record());
        if has_moved && membership.is_voter(node.id) && !node.profile.should_be_voter() {
            // Persist that this node is a voter, because a leader of release 0.4.0 or earlier demotes it during
            // the address change. A node that is configured as a learner would otherwise not request promotion again.
            let saved = node_identity.update(|identity| {
                identity.moved_as_voter = true;
                Ok::<_, String>(())
            });
            if let Err(error) = saved {
                tracing::warn!(%error, "this voter's address has changed, but gogate cannot save this node's role; it will need `gogate cluster promote` to vote again");
            }
        }
        let silent = node.election.leader_overdue_by() >= REMOVAL_CHECK_PERIOD && !roles.is_leader();
        let is_due = (has_moved && requested_at.elapsed() >= ADDRESS_UPDATE_PAUSE)
            || (silent && requested_at.elapsed() >= REMOVAL_CHECK_PERIOD);
        let reply = if clones::needs_operator(&node_identity, &node) || !is_due {
            None
        } else if roles.term_if_leader_with_quorum().is_some() {
            Some(node.admission.handle_join_request(bootstrap::join_request(&node_identity)).await)
        } else if let Some(address) = choose_join_address(&node_identity, None, &membership, node.id) {
            bootstrap::send_join_request(&node_identity, &address).await.ok()
        } else {
            None
        };
        if is_due {
            requested_at = Instant::now();
        }
        if reply.as_ref().is_some_and(|reply| reply.removed) {
            if let Err(error) =
                Marker::Removed.create(&node.data_dir, "this node was removed from its cluster\n")
            {
                tracing::warn!(%error, "cannot save that this node was removed; after a restart, it may report that it is ready");
            }
            node.mark_removed();
            return;
        }
        if let Some(reply) = reply.filter(|reply| reply.copied) {
            clones::mark(&node_identity, &node, &reply.refused);
        }
        if !roles.is_running() {
            return;
        }
        // Wake on every applied entry, because any entry may remove this node and the check is cheap.
        let pause = if has_moved { ADDRESS_UPDATE_PAUSE } else { REMOVAL_CHECK_PERIOD };
        let index = *applied.borrow_and_update();
        let _ = tokio::time::timeout(pause, applied.changed()).await;
        // A leader replicates only to the process that it treats as the member.
        if *applied.borrow() > index {
            clones::unmark(&node);
        }
    }
}

/// Requests promotion whenever this node should be a voter but is not. Runs until the node is removed or Raft
/// stops.
pub(crate) async fn request_promotion(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let Some(identity) = node_identity.stored_identity() else { return };
    let mut roles = node.group.core.state_watcher();
    let mut logged = String::new();
    loop {
        let membership = roles.membership();
        let forming = !identity.founders.is_empty() && membership.nodes.is_empty();
        if forming || membership.is_voter(node.id) || !node.profile.should_be_voter() {
            if !roles.changed().await {
                return;
            }
            continue;
        }
        if *node.removed.borrow() {
            return;
        }
        if !clones::needs_operator(&node_identity, &node)
            && let Some(address) = choose_join_address(&node_identity, roles.leader(), &membership, node.id)
        {
            let reason = match bootstrap::send_join_request(&node_identity, &address).await {
                Ok(reply) if !reply.refused.is_empty() => reply.refused,
                Ok(reply) => reply.retry,
                Err(status) => format!("{address}: {}", status.message()),
            };
            if !reason.is_empty() && reason != logged {
                tracing::info!(
                    "waiting for promotion in the cluster; this node is not a voter yet: {reason}"
                );
                logged = reason;
            }
        }
        tokio::time::sleep(PROMOTION_RETRY_PAUSE).await;
    }
}

/// Chooses the address for a join request: the leader if it is known, otherwise a random member or configured
/// peer.
fn choose_join_address(
    node_identity: &NodeIdentity,
    leader: Option<NodeId>,
    membership: &Membership,
    own: NodeId,
) -> Option<String> {
    let leader = leader.and_then(|leader| membership.nodes.get(&leader));
    let others: Vec<_> =
        membership.nodes.iter().filter(|(id, _)| **id != own).map(|(_, node)| node).collect();
    let member = leader.or_else(|| others.get(platform::random_range(0..others.len().max(1))).copied());
    // Sometimes try a configured peer, because all addresses in the membership may be outdated.
    let configured = node_identity.random_peer().filter(|_| leader.is_none() && platform::random());
    configured.or_else(|| member.map(|member| member.peer.clone())).or_else(|| node_identity.random_peer())
}
