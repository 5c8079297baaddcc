//! Members that are not where the others know them.
//!
//! Job: while no leader is heard, [`find_members`] asks at all known addresses and at those of `cluster.peers` who is there, so
//! that nodes which moved find each other and elect a leader; that one has all know the new addresses
//! (`Admission::relocate`). Invariant: the disk of a node may have been copied, and then two processes believe to be the same
//! member. A node that is not where the others know it neither votes nor campaigns unless each voter was found exactly once.
//! Neighbours: `join` asks a leader that is there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;

use crate::{
    membership::bootstrap::{NodeIdentity, identify},
    node::Node,
    raft::Membership,
    state::NodeId,
};

/// Between two looks, and how long no leader must have been heard.
const PERIOD: Duration = Duration::from_secs(1);

/// Where the processes respond that have a member's data, each once.
type Found = BTreeMap<u64, BTreeMap<u64, String>>;

/// Ends with the core.
pub(crate) async fn find_members(node_identity: Arc<NodeIdentity>, node: Arc<Node>) {
    let roles = node.group.core.roles();
    let advertise = &node_identity.profile.configured.advertise;
    while roles.core_runs() && !*node.removed.borrow() {
        let membership = roles.membership();
        let is_known_here = is_known_at(&membership, node.id, advertise);
        if is_known_here {
            node.election.set_placed(true);
        }
        if node.election.overdue() >= PERIOD && !roles.is_leader() && membership.nodes.len() > 1 {
            let found = ask_all(&node_identity, &membership, node.id).await;
            let moved = moved(&membership, &found, node.id);
            if !moved.is_empty() {
                tracing::info!(?moved, "members were found at other addresses");
            }
            node.group.links.set_moved(moved);
            if !is_known_here {
                let copy = found.get(&node_identity.profile.identity().incarnation).and_then(|processes| {
                    processes.iter().find(|(process, _)| **process != node_identity.profile.process)
                });
                node.note_copied(copy.map(|(_, address)| {
                    format!("another node with a copy of its data runs at {address}: stop one of them")
                }));
                node.election.set_placed(copy.is_none() && each_once(&membership, &found, node.id));
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Whether the others know a member there; one that has no others need not be known.
pub(crate) fn is_known_at(membership: &Membership, id: NodeId, address: &str) -> bool {
    membership.nodes.len() < 2 || membership.nodes.get(&id).is_none_or(|record| record.peer == address)
}

async fn ask_all(node_identity: &NodeIdentity, membership: &Membership, own: NodeId) -> Found {
    let profile = &node_identity.profile;
    // Hundreds of learners must not all ask each other.
    let matters = |id: NodeId| id == own || membership.is_voter(id) || membership.is_voter(own);
    let known = membership.nodes.iter().filter(|(id, _)| matters(**id)).map(|(_, record)| &record.peer);
    let addresses: BTreeSet<&String> = known.chain(&profile.configured.peers).collect();
    let replies = join_all(addresses.into_iter().map(|address| identify(node_identity, address))).await;
    let mut found = Found::new();
    for (address, reply) in replies {
        let Ok(reply) = reply else { continue };
        if reply.cluster_uuid != profile.identity().cluster_uuid {
            continue;
        }
        let processes = found.entry(reply.incarnation).or_default();
        let is_where_it_says = address == reply.peer;
        let place = processes.entry(reply.process).or_insert_with(|| address.clone());
        if is_where_it_says {
            *place = address;
        }
    }
    found
}

/// Where other members respond that do not do so at the address that is known, which comes first; each only if it is one.
fn moved(membership: &Membership, found: &Found, own: NodeId) -> BTreeMap<NodeId, (String, String)> {
    let others = membership.nodes.iter().filter(|(id, _)| **id != own);
    let moved = others.filter_map(|(id, record)| {
        let processes = found.get(&record.incarnation)?;
        let (_, address) = processes.first_key_value().filter(|_| processes.len() == 1)?;
        (*address != record.peer).then(|| (*id, (record.peer.clone(), address.clone())))
    });
    moved.collect()
}

/// Whether each other voter was found, and no member twice.
fn each_once(membership: &Membership, found: &Found, own: NodeId) -> bool {
    membership.nodes.iter().filter(|(id, _)| **id != own).all(|(id, record)| {
        let count = found.get(&record.incarnation).map_or(0, BTreeMap::len);
        count == 1 || (count == 0 && !membership.is_voter(*id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::codec::NodeRecord;

    fn membership() -> Membership {
        let node = |id: NodeId| NodeRecord {
            peer: format!("old:{id}"),
            incarnation: id * 10,
            ..NodeRecord::default()
        };
        Membership { voters: vec![[1, 2, 3].into()], nodes: (1..=4).map(|id| (id, node(id))).collect() }
    }

    fn found(replies: &[(u64, u64, &str)]) -> Found {
        let mut found = Found::new();
        for (incarnation, process, address) in replies {
            found.entry(*incarnation).or_default().insert(*process, (*address).to_owned());
        }
        found
    }

    #[test]
    fn a_member_is_followed_to_where_it_alone_responds() {
        let replies = found(&[(10, 1, "new:1"), (20, 2, "new:2"), (30, 3, "new:3"), (30, 4, "old:3")]);
        let expected = [(2, ("old:2".to_owned(), "new:2".to_owned()))].into();
        assert_eq!(moved(&membership(), &replies, 1), expected, "not itself, and not one of two");
    }

    #[test]
    fn a_node_that_moved_votes_only_if_each_other_voter_is_there_once() {
        let check = |replies: &[(u64, u64, &str)], expected| {
            assert_eq!(each_once(&membership(), &found(replies), 1), expected, "{replies:?}");
        };
        check(&[(20, 2, "new:2"), (30, 3, "new:3")], true);
        check(&[(20, 2, "new:2")], false);
        check(&[(20, 2, "new:2"), (30, 3, "new:3"), (30, 5, "old:3")], false);
        check(&[(20, 2, "new:2"), (30, 3, "new:3"), (40, 4, "a"), (40, 5, "b")], false);
    }
}
