//! Whether this replica holds what the others hold.
//!
//! Job: [`compare`] asks the leader each second, or as the leader another voter, for the hash of all entries up to one that
//! both have applied, or of their lineage if that is long ago, and of the state at the last checkpoint.
//! Once they differ it asks all voters. A node that differs from a
//! majority starts over with the majority's state (`participation`); so does one that knows more to be committed than the
//! leader has: a majority with older disks has elected that one, and has nothing to send until its log is as long. Invariant:
//! only who has applied the entry counts, so an empty disk never does.
//! Neighbours: `raft::trail` has the hashes; `raft::calls` finds logs that are different already by their positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_proto::v1;

use crate::{
    node::Node,
    raft::{Difference, HashAt, Membership},
    state::NodeId,
};

/// Between two questions.
const PERIOD: Duration = Duration::from_secs(1);

/// Questions that all learners together ask in a period.
const LEARNER_QUESTIONS_MAX: usize = 30;

/// One question.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Rounds in a row in which no majority held the same until that is told: a voter that is slow to respond may decide it.
const UNDECIDED_MAX: u32 = 5;

/// What a replica holds: up to one entry, and at the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hashes {
    entries: Option<HashAt>,
    lineage: Option<HashAt>,
    state: Option<HashAt>,
}

const PARTS: [fn(&Hashes) -> Option<HashAt>; 3] =
    [|hashes| hashes.entries, |hashes| hashes.lineage, |hashes| hashes.state];

/// What the voters that were asked hold at one index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Same,
    /// A majority holds the same, and this node does not.
    Differs,
    /// A majority holds the same as this node.
    OthersDiffer,
    Undecided,
}

/// Compares until this node is found to differ. `keep_votes_from` writes down how long its log has to be for it to vote.
pub(crate) async fn compare(node: Arc<Node>, keep_votes_from: impl Fn(u64) -> Result<(), String>) {
    let mut undecided = 0;
    for round in 0.. {
        let roles = node.group.core.roles();
        tokio::time::sleep(pause(&roles.membership(), node.id)).await;
        let membership = roles.membership();
        let voters = membership.nodes.keys().copied().filter(|id| *id != node.id && membership.is_voter(*id));
        let voters: Vec<_> = voters.collect();
        let leader = roles.leader().filter(|id| *id != node.id);
        // In turn: only at the entry of the one that is furthest behind can all be compared.
        let one = leader.or_else(|| voters.get(round % voters.len().max(1)).copied());
        let Some(one) = one else { continue };
        let applied = *node.replica.applied().borrow();
        // Whoever is behind says at which entry both can be compared.
        let Some(reply) = request(&node, one, applied).await else { continue };
        let is_from_leader = reply.term > 0 && reply.term >= roles.term();
        if is_from_leader && reply.last_log < applied {
            let committed = reply.last_log;
            return node.group.core.note_difference(Difference { index: committed + 1, committed });
        }
        // Of what this node acknowledged before it started over, the leader has all that counts. Its old log may have been
        // longer by days of entries.
        if is_from_leader
            && node.election.lower_votes_from(reply.last_log)
            && let Err(error) = keep_votes_from(reply.last_log)
        {
            tracing::warn!(%error, "after a restart this node will not vote until it hears a leader");
        }
        let other = Hashes::from(reply);
        let index = other.entries.or(other.lineage).map_or(applied, |held| held.index);
        let own = Hashes::of(&node, index);
        if !PARTS.iter().any(|part| differ(part(&own), part(&other))) {
            undecided = 0;
            continue;
        }
        let replies = join_all(voters.iter().map(|id| ask(&node, *id, index))).await;
        let others: BTreeMap<_, _> =
            voters.iter().copied().zip(replies).filter_map(|(id, response)| Some((id, response?))).collect();
        let verdicts = PARTS.map(|part| (part(&own), judge(&membership, node.id, part(&own), &others, part)));
        let index_of = |wanted| Some(verdicts.iter().find(|(_, verdict)| *verdict == wanted)?.0?.index);
        if let Some(index) = index_of(Verdict::Differs) {
            // A majority has come so far; this node may be ahead of it with entries that are nobody else's.
            return node.group.core.note_difference(Difference { index, committed: index });
        }
        if let Some(index) = index_of(Verdict::Undecided) {
            undecided += 1;
            if undecided == UNDECIDED_MAX {
                node.differences.count();
                tracing::error!(
                    index,
                    "replicas hold different states, and no majority holds the same: compare them by backups, and recover the cluster from the right one"
                );
            }
        }
    }
}

fn pause(membership: &Membership, id: NodeId) -> Duration {
    let periods =
        if membership.is_voter(id) { 1 } else { membership.nodes.len().div_ceil(LEARNER_QUESTIONS_MAX) };
    PERIOD * u32::try_from(periods).unwrap_or(1).max(1)
}

/// What this node holds, for another one that compares.
pub(crate) fn respond(node: &Node, index: u64) -> v1::CompareReply {
    let Hashes { entries, lineage, state } = Hashes::of(node, index);
    let [entries, lineage, state] =
        [entries, lineage, state].map(|held| held.unwrap_or(HashAt { index: 0, hash: 0 }));
    let (term, last_log) = node.group.core.leads_with().unwrap_or_default();
    v1::CompareReply {
        index: entries.index,
        entries: entries.hash,
        state_index: state.index,
        state: state.hash,
        term,
        last_log,
        lineage_index: lineage.index,
        lineage: lineage.hash,
    }
}

async fn request(node: &Node, id: NodeId, index: u64) -> Option<v1::CompareReply> {
    let link = node.group.member(id)?;
    let request = link.request(v1::CompareRequest { index }, Some(TIMEOUT));
    Some(link.client().compare(request).await.ok()?.into_inner())
}

async fn ask(node: &Node, id: NodeId, index: u64) -> Option<Hashes> {
    request(node, id, index).await.map(Hashes::from)
}

/// Whether two hold different things at the same entry.
fn differ(one: Option<HashAt>, other: Option<HashAt>) -> bool {
    matches!((one, other), (Some(one), Some(other)) if one.index == other.index && one.hash != other.hash)
}

fn judge(
    membership: &Membership,
    own_id: NodeId,
    own: Option<HashAt>,
    others: &BTreeMap<NodeId, Hashes>,
    part: impl Fn(&Hashes) -> Option<HashAt>,
) -> Verdict {
    let Some(own) = own else { return Verdict::Same };
    let mut holders: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
    holders.entry(own.hash).or_default().insert(own_id);
    for (id, held) in others.iter().filter_map(|(id, other)| Some((*id, part(other)?))) {
        if held.index == own.index {
            holders.entry(held.hash).or_default().insert(id);
        }
    }
    if holders.len() == 1 {
        return Verdict::Same;
    }
    match holders.iter().find(|(_, nodes)| membership.is_majority(nodes)) {
        Some((hash, _)) if *hash == own.hash => Verdict::OthersDiffer,
        Some(_) => Verdict::Differs,
        None => Verdict::Undecided,
    }
}

// === impl Hashes ===

impl Hashes {
    fn of(node: &Node, index: u64) -> Self {
        Self {
            entries: node.replica.held_at(index),
            lineage: node.replica.lineage_at(index),
            state: node.replica.checkpoint(),
        }
    }
}

impl From<v1::CompareReply> for Hashes {
    fn from(reply: v1::CompareReply) -> Self {
        let held = |index, hash| (hash != 0).then_some(HashAt { index, hash });
        Self {
            entries: held(reply.index, reply.entries),
            lineage: held(reply.lineage_index, reply.lineage),
            state: held(reply.state_index, reply.state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(voters: &[NodeId], own: (NodeId, u64), others: &[(NodeId, u64, u64)], expected: Verdict) {
        let membership =
            Membership { voters: vec![voters.iter().copied().collect()], nodes: BTreeMap::new() };
        let hashes =
            |index, hash| Hashes { entries: Some(HashAt { index, hash }), lineage: None, state: None };
        let others = others.iter().map(|(id, index, hash)| (*id, hashes(*index, *hash))).collect();
        let own_held = Some(HashAt { index: 7, hash: own.1 });
        assert_eq!(judge(&membership, own.0, own_held, &others, |other| other.entries), expected);
    }

    #[test]
    fn whoever_differs_from_a_majority_of_the_voters_starts_over() {
        check(&[1, 2, 3], (1, 10), &[(2, 7, 10), (3, 7, 10)], Verdict::Same);
        check(&[1, 2, 3], (1, 10), &[(2, 7, 20), (3, 7, 20)], Verdict::Differs);
        check(&[1, 2, 3], (1, 10), &[(2, 7, 10), (3, 7, 20)], Verdict::OthersDiffer);
        check(&[1, 2, 3], (1, 10), &[(2, 7, 20), (3, 7, 30)], Verdict::Undecided);
        // Who is behind, and who does not vote, does not count.
        check(&[1, 2, 3], (1, 10), &[(2, 7, 20), (3, 6, 20)], Verdict::Undecided);
        check(&[1, 2, 3], (1, 10), &[(2, 7, 20), (4, 7, 20)], Verdict::Undecided);
        check(&[1, 2, 3], (4, 10), &[(2, 7, 20), (3, 7, 20)], Verdict::Differs);
    }
}
