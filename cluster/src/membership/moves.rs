//! Confirms a voter's new address while the cluster has no leader (docs/design/consensus.md).
//!
//! With a leader, a moved node requests its new address through `join`. Without one, the node may be needed
//! for the election, but it may also be a copy of a member that runs beyond a partition. It therefore votes
//! only after every other voter, or the operator and a majority, has confirmed the address and has promised
//! to ignore the old one. No promise is needed if a newer log shows that a leader has already accepted the move.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_proto::v1;

use crate::{
    consensus::election::VotingSuspension,
    membership::{
        bootstrap::{NodeIdentity, request_peer_identity},
        clones,
    },
    node::{Node, status},
    raft::{Membership, PROBE_TIMEOUT, PeerLink, log_position_from_message, unfenced},
    state::NodeId,
    storage::{ConfirmedMove, codec::NodeRecord},
};

/// The pause between two attempts to have this node's new address confirmed.
const ADDRESS_CONFIRMATION_RETRY_PERIOD: Duration = Duration::from_millis(500);

/// Timeout for another voter to confirm this node's new address, which includes probing the old address and a
/// disk write.
const ADDRESS_CONFIRMATION_TIMEOUT: Duration = PROBE_TIMEOUT.saturating_mul(3);

/// After this many failed attempts, a warning advises the operator to confirm the new address manually.
const ATTEMPTS_BEFORE_WARNING: u32 = 6;

/// Maps each data directory (incarnation) to the ids and addresses of the responding processes that use it.
type ProcessesByDataDir = BTreeMap<u64, BTreeMap<u64, String>>;

/// After this voter's address has changed, requests the other voters' approval of the new address while there
/// is no leader. Runs until the node is removed or Raft stops.
pub(crate) async fn run_address_change_confirmation(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let roles = node.group.core.state_watcher();
    let mut attempts = 0;
    while roles.is_running() && !*node.removed.borrow() {
        let membership = roles.membership();
        let mut result = forget_completed_address_changes(&node_identity, &node, &membership);
        if membership.is_voter(node.id) && needs_confirmation(&node_identity, &node) {
            result = result.and(confirm_address_with_voters(&node_identity, &node, &membership).await);
            attempts += 1;
        }
        if let Err(reason) = result
            && attempts == ATTEMPTS_BEFORE_WARNING
            && let Some(advice) = status::voting_blocked_reason(&node)
        {
            tracing::warn!(reason, "cannot confirm this node's address change: {advice}");
        }
        tokio::time::sleep(ADDRESS_CONFIRMATION_RETRY_PERIOD).await;
    }
}

fn needs_confirmation(node_identity: &NodeIdentity, node: &Node) -> bool {
    if node.election.has_leader_contact() || clones::needs_operator(node_identity, node) {
        return false;
    }
    // A voter that has returned to its old address does not know that the other voters have fenced that address.
    let may_be_fenced = node_identity.is_new_address_confirmed_by_operator()
        && node.group.core.state_watcher().term_if_leader_with_quorum().is_none();
    may_be_fenced || has_unconfirmed_move(node)
}

fn has_unconfirmed_move(node: &Node) -> bool {
    node.election.voting_suspension() == Some(VotingSuspension::UnconfirmedMove)
}

/// Deletes the stored address changes that the applied membership already contains.
fn forget_completed_address_changes(
    node_identity: &NodeIdentity,
    node: &Node,
    membership: &Membership,
) -> Result<(), String> {
    if membership.nodes.is_empty() || *node.replica.applied().borrow() < membership.index {
        return Ok(());
    }
    node_identity.update(|identity| {
        identity
            .moves
            .retain(|id, moved| membership.nodes.get(id).is_some_and(|record| record.peer == moved.from));
        Ok(())
    })
}

async fn confirm_address_with_voters(
    node_identity: &NodeIdentity,
    node: &Node,
    membership: &Membership,
) -> Result<(), String> {
    let (profile, by_operator) = (&node.profile, node_identity.is_new_address_confirmed_by_operator());
    let processes = discover_running_peers(node_identity, node, membership).await;
    let mut copies = processes.get(&profile.identity().incarnation).into_iter().flatten();
    if let Some((_, address)) = copies.find(|(process, _)| **process != profile.process) {
        let reason = format!("another node with a copy of its data runs at {address}: stop this node");
        clones::mark(node_identity, node, &reason);
        return Err(reason);
    }
    let voters = current_voter_addresses(membership, &processes, node.id);
    let voters: Vec<_> = voters.iter().map(|(id, record)| node.group.links.member(*id, record)).collect();
    // Confirm the new address in two phases. The first is a dry run, so that no voter drops the old address
    // if another voter refuses the change.
    for commit in [false, true] {
        let replies =
            join_all(voters.iter().map(|link| request_address_confirmation(node, link, commit))).await;
        let own_log = node.group.core.last_log_position();
        let is_newer = |end: &v1::LogId| Some(log_position_from_message(end)) > own_log;
        // With the operator's confirmation, run both phases anyway, because some voters may still have a fence.
        if !by_operator
            && replies.iter().flatten().any(|reply| reply.recorded_by.as_ref().is_some_and(is_newer))
        {
            return resume_voting(node_identity, node, membership);
        }
        let mut confirmed = BTreeSet::from([node.id]);
        for (link, reply) in voters.iter().zip(replies) {
            let Some(reply) = reply else { continue };
            if reply.copied {
                clones::mark(node_identity, node, &reply.refused);
            }
            if !reply.refused.is_empty() {
                return Err(reply.refused);
            }
            confirmed.insert(link.peer_id());
        }
        let missing = membership.other_voters(node.id).find(|(id, _)| !confirmed.contains(id));
        if let Some((id, record)) = missing.filter(|_| !(by_operator && membership.is_majority(&confirmed))) {
            return Err(format!("node {id} (`{}`) does not respond", record.name));
        }
    }
    resume_voting(node_identity, node, membership)
}

fn resume_voting(node_identity: &NodeIdentity, node: &Node, membership: &Membership) -> Result<(), String> {
    let was_suspended = has_unconfirmed_move(node);
    persist_new_address(node_identity, membership, node.id, &node.profile.configured.advertise)?;
    if was_suspended {
        let by_operator = node_identity.is_new_address_confirmed_by_operator();
        tracing::info!(by_operator, "this node's new address is confirmed; it may vote in elections again");
    }
    Ok(())
}

async fn request_address_confirmation(
    node: &Node,
    link: &PeerLink,
    commit: bool,
) -> Option<v1::ConfirmMoveReply> {
    let NodeRecord { peer: address, incarnation, .. } = node.profile.to_node_record();
    let request =
        v1::ConfirmMoveRequest { node: node.id, incarnation, process: node.profile.process, address, commit };
    let reply = tokio::time::timeout(
        ADDRESS_CONFIRMATION_TIMEOUT,
        link.client().confirm_move(link.request(request, None)),
    )
    .await;
    Some(reply.ok()?.ok()?.into_inner())
}

/// Handles a voter's request to confirm its new address.
pub(crate) async fn handle_address_confirmation_request(
    node_identity: &NodeIdentity,
    node: &Node,
    request: v1::ConfirmMoveRequest,
) -> v1::ConfirmMoveReply {
    let refuse = |refused| v1::ConfirmMoveReply { refused, ..v1::ConfirmMoveReply::default() };
    let v1::ConfirmMoveRequest { node: id, incarnation, process, address, commit } = request;
    let (roles, name) = (node.group.core.state_watcher(), &node.profile.configured.name);
    let membership = roles.membership();
    let Some(known) = membership.nodes.get(&id).filter(|known| known.incarnation == incarnation) else {
        return refuse(format!("node `{name}` does not know node {id} as a member"));
    };
    if let Err(refused) = node.admission.check_not_cloned(id, known, &address, process).await {
        return v1::ConfirmMoveReply { copied: true, ..refuse(refused) };
    }
    let is_confirmed = node.group.links.confirmed_new_address(id, &known.peer).as_ref() == Some(&address);
    if !is_confirmed && status::responsive_leader(node, roles.leader()).is_some() {
        return refuse(format!("node `{name}` has a leader, which decides on the move"));
    }
    let stored = if commit { persist_new_address(node_identity, &membership, id, &address) } else { Ok(()) };
    let log_end = node.group.core.last_log_position().filter(|_| known.peer == address);
    let recorded_by = log_end.map(|end| v1::LogId { term: end.term, node: end.node, index: end.index });
    stored.map_or_else(refuse, |()| v1::ConfirmMoveReply { recorded_by, ..v1::ConfirmMoveReply::default() })
}

/// Persists a member's new address, so that this node still refuses the old address after a restart.
fn persist_new_address(
    node_identity: &NodeIdentity,
    membership: &Membership,
    id: NodeId,
    address: &str,
) -> Result<(), String> {
    node_identity.update(|identity| {
        identity.moves.remove(&id);
        if let Some(known) = membership.nodes.get(&id).filter(|known| known.peer != address) {
            identity.moves.insert(id, ConfirmedMove { from: known.peer.clone(), to: address.to_owned() });
        }
        Ok(())
    })
}

/// Probes the voters' addresses and the configured peer addresses, and returns the responding processes of
/// this cluster, grouped by data directory.
async fn discover_running_peers(
    node_identity: &NodeIdentity,
    node: &Node,
    membership: &Membership,
) -> ProcessesByDataDir {
    let voters = membership.nodes.iter().filter(|(id, _)| membership.is_voter(**id));
    let known = voters.flat_map(|(id, record)| {
        [Some(unfenced(&record.peer).to_owned()), node.group.links.confirmed_new_address(*id, &record.peer)]
    });
    let configured = node.profile.configured.peers.iter().cloned().chain(node_identity.inviter_address());
    let addresses: BTreeSet<String> = known.flatten().chain(configured).collect();
    let mut processes = ProcessesByDataDir::new();
    for (address, reply) in
        join_all(addresses.iter().map(|address| request_peer_identity(node_identity, address))).await
    {
        let Some(reply) =
            reply.ok().filter(|reply| reply.cluster_uuid == node.profile.identity().cluster_uuid)
        else {
            continue;
        };
        let found_at = processes
            .entry(reply.incarnation)
            .or_default()
            .entry(reply.process)
            .or_insert_with(|| address.clone());
        if address == reply.peer {
            *found_at = address;
        }
    }
    processes
}

/// Returns the other voters with the addresses at which they responded. A voter is left out if it did not
/// respond, or if several processes run on copies of its data directory.
fn current_voter_addresses(
    membership: &Membership,
    processes: &ProcessesByDataDir,
    own: NodeId,
) -> Vec<(NodeId, NodeRecord)> {
    let located = membership.other_voters(own).filter_map(|(id, record)| {
        let processes = processes.get(&record.incarnation).filter(|processes| processes.len() == 1)?;
        Some((id, NodeRecord { peer: processes.values().next()?.clone(), ..record.clone() }))
    });
    located.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voters_address_is_resolved_only_if_exactly_one_process_uses_its_data_directory() {
        let record = |id: NodeId| NodeRecord {
            peer: format!("old:{id}"),
            incarnation: id * 10,
            ..NodeRecord::default()
        };
        let nodes = (1..=5).map(|id| (id, record(id))).collect();
        let membership = Membership { voters: vec![[1, 2, 3, 4].into()], nodes, index: 0 };
        let mut processes = ProcessesByDataDir::new();
        for (incarnation, process, address) in
            [(10, 1, "new:1"), (20, 2, "new:2"), (30, 3, "new:3"), (30, 4, "old:3"), (50, 5, "new:5")]
        {
            processes.entry(incarnation).or_default().insert(process, address.to_owned());
        }
        let located = current_voter_addresses(&membership, &processes, 1);
        assert_eq!(located, [(2, NodeRecord { peer: "new:2".to_owned(), ..record(2) })]);
    }
}
