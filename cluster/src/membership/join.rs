//! A node's own way into the group, to a vote, and out.
//!
//! Job: [`seek_vote`] has a node that joined ask until it votes; [`check_membership`] has one that nobody speaks to ask
//! whether it was removed, and one that moved say where it is. Neighbours: `admission` replies on the leader, `bootstrap`
//! asks before there is a node, `manage` is what operators ask for, `moves` confirms a move without a leader.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    membership::bootstrap::{self, NodeIdentity},
    node::Node,
    platform,
    raft::Membership,
    state::NodeId,
};

/// Between two questions of a node that wants to vote.
const SEEK_PAUSE: Duration = Duration::from_millis(200);

/// Between two questions of a node that the others know elsewhere.
const MOVED_PAUSE: Duration = Duration::from_millis(500);

/// A node that has heard no leader for so long asks whether it is still a member.
const CERTAINTY_PERIOD: Duration = Duration::from_secs(2);

/// Finds out whether this node was removed: from its own state while it is still spoken to, else by asking. Has the others
/// know its addresses. Ends when it was removed, or with the core.
pub(crate) async fn check_membership(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let mut applied = node.replica.applied();
    let mut asked = Instant::now();
    loop {
        if node.replica.read(|state| state.members().is_retired(node.id)) {
            node.note_removed();
            return;
        }
        let roles = node.group.core.roles();
        let membership = roles.membership();
        let has_moved =
            membership.nodes.get(&node.id).is_some_and(|known| *known != node_identity.profile.record());
        if has_moved && membership.is_voter(node.id) && !node.profile.wants_vote() {
            // The leader demotes a voter that moves, and a promoted learner would not request its vote again.
            let kept = node_identity.keep(|identity| {
                identity.moved_as_voter = true;
                Ok::<_, String>(())
            });
            if let Err(error) = kept {
                tracing::warn!(%error, "cannot save this node's role; it will need `gogate cluster promote`");
            }
        }
        let silent = node.election.overdue() >= CERTAINTY_PERIOD && !roles.is_leader();
        let is_due =
            (has_moved && asked.elapsed() >= MOVED_PAUSE) || (silent && asked.elapsed() >= CERTAINTY_PERIOD);
        let reply = if !is_due {
            None
        } else if roles.leading().is_some() {
            Some(node.admission.join(bootstrap::join_request(&node_identity)).await)
        } else if let Some(address) = whom_to_ask(&node_identity, None, &membership, node.id) {
            bootstrap::ask_to_join(&node_identity, &address).await.ok()
        } else {
            None
        };
        if is_due {
            asked = Instant::now();
        }
        if reply.as_ref().is_some_and(|reply| reply.removed) {
            node.note_removed();
            return;
        }
        if !has_moved {
            node.note_copied(None);
        } else if let Some(reply) = reply.filter(|reply| reply.retry.is_empty()) {
            // Only a leader's decision counts: a copy must not get ready while there is none.
            node.note_copied(Some(reply.refused).filter(|_| reply.copied));
        }
        if !roles.core_runs() {
            return;
        }
        // Every entry may be the one; a look at the state costs next to nothing.
        let pause = if has_moved { MOVED_PAUSE } else { CERTAINTY_PERIOD };
        let _ = tokio::time::timeout(pause, applied.changed()).await;
    }
}

/// Has a node that is to vote ask for it until it does. Ends with the core.
pub(crate) async fn seek_vote(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let Some(identity) = node_identity.kept() else { return };
    let mut roles = node.group.core.roles();
    let mut told = String::new();
    loop {
        let membership = roles.membership();
        let forming = !identity.founders.is_empty() && membership.nodes.is_empty();
        if forming || membership.is_voter(node.id) || !node.profile.wants_vote() {
            if !roles.changed().await {
                return;
            }
            continue;
        }
        if *node.removed.borrow() {
            return;
        }
        if let Some(address) = whom_to_ask(&node_identity, roles.leader(), &membership, node.id) {
            let news = match bootstrap::ask_to_join(&node_identity, &address).await {
                Ok(reply) if !reply.refused.is_empty() => reply.refused,
                Ok(reply) => reply.retry,
                Err(status) => format!("{address}: {}", status.message()),
            };
            if !news.is_empty() && news != told {
                tracing::info!("this node is not a voter yet: {news}");
                told = news;
            }
        }
        tokio::time::sleep(SEEK_PAUSE).await;
    }
}

/// The leader, or any other member, or a configured peer.
fn whom_to_ask(
    node_identity: &NodeIdentity,
    leader: Option<NodeId>,
    membership: &Membership,
    own: NodeId,
) -> Option<String> {
    let leader = leader.and_then(|leader| membership.nodes.get(&leader));
    let others: Vec<_> =
        membership.nodes.iter().filter(|(id, _)| **id != own).map(|(_, node)| node).collect();
    let member = leader.or_else(|| others.get(platform::random_range(0..others.len().max(1))).copied());
    // Those that are known may all have moved.
    let configured = node_identity.some_peer().filter(|_| leader.is_none() && platform::random());
    configured.or_else(|| member.map(|member| member.peer.clone())).or_else(|| node_identity.some_peer())
}
