//! Detects that this node's history differs from the majority's (docs/design/consensus.md).
//!
//! Once a second, a node compares hashes with the leader, or with the voters in turn if it leads or has no
//! leader. If anything suggests a difference, it queries all voters. Only their current replies count, and
//! only a majority decides: the claim of a single node, even of a leader, never makes this node give up its
//! state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use gogate_proto::v1;

use crate::{
    bugs,
    node::{Divergence, Node},
    raft::{HashAtIndex, Membership},
    state::NodeId,
    storage::codec::NodeRecord,
};

/// The interval at which this node compares its log hashes with a peer's to detect divergence.
const HASH_COMPARISON_PERIOD: Duration = Duration::from_secs(1);

/// Maximum number of log hash comparisons that all learners together request per period, which limits the
/// load on the leader.
const LEARNER_HASH_COMPARISONS_PER_PERIOD: usize = 30;

/// The leader counts as unreachable after this many consecutive failed calls.
const LEADER_CALL_FAILURES_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// If replicas have diverged and no state has a majority, an error is logged after this many consecutive
/// checks. The delay lets a slow voter complete a majority.
const INCONCLUSIVE_COMPARISONS_BEFORE_ERROR: u32 = 5;

/// Maximum number of voters that are read from the voter list in a peer's `Compare` request.
const REPORTED_VOTERS_MAX: usize = 64;

type CompareReplies = BTreeMap<NodeId, v1::CompareReply>;

/// Accessors for the three hashes in a peer's reply: the rolling log hash, its last checkpoint, and the hash
/// of the whole state.
const HASH_ACCESSORS: [fn(&v1::CompareReply) -> HashAtIndex; 3] = [
    |reply| HashAtIndex { index: reply.index, hash: reply.entries },
    |reply| HashAtIndex { index: reply.lineage_index, hash: reply.lineage },
    |reply| HashAtIndex { index: reply.state_index, hash: reply.state },
];

/// The result of comparing this node's log hashes with those of all voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DivergenceVerdict {
    /// No voter's hashes differ from this node's, or a majority has the same hashes as this node.
    Confirmed,
    /// A majority of the voters have equal hashes that differ from this node's.
    Diverged(Divergence),
    /// The replicas' hashes differ at this log index, and no hash is shared by a majority.
    Undecided(u64),
}

/// The task that periodically compares this node's history with the voters'. It ends when it finds that this
/// node has diverged.
pub(crate) struct DivergenceDetector<F> {
    node: Arc<Node>,
    /// A callback that persists the index which this node's log must reach before the node may vote.
    save_log_index_required_to_vote: F,
    round: usize,
    failures: u32,
    undecided: u32,
}

impl<F: Fn(u64) -> Result<(), String>> DivergenceDetector<F> {
    pub(crate) fn new(node: Arc<Node>, save_log_index_required_to_vote: F) -> Self {
        Self { node, save_log_index_required_to_vote, round: 0, failures: 0, undecided: 0 }
    }

    pub(crate) async fn run(mut self) {
        let mut refused_leader = self.node.group.core.watch_refused_leader();
        loop {
            let _ = tokio::time::timeout(self.time_until_next_check(), refused_leader.changed()).await;
            let refused = *refused_leader.borrow_and_update();
            match self.check_for_divergence(refused).await {
                None => {}
                Some(DivergenceVerdict::Confirmed) => self.undecided = 0,
                Some(DivergenceVerdict::Diverged(divergence)) => {
                    self.node.diverged.send_replace(Some(divergence));
                    return;
                }
                Some(DivergenceVerdict::Undecided(index)) => self.report_divergence_without_majority(index),
            }
        }
    }

    fn time_until_next_check(&self) -> Duration {
        let membership = self.node.group.core.state_watcher().membership();
        if !membership.is_voter(self.node.id) {
            let periods = membership.nodes.len().div_ceil(LEARNER_HASH_COMPARISONS_PER_PERIOD);
            return HASH_COMPARISON_PERIOD * u32::try_from(periods).unwrap_or(1).max(1);
        }
        if (1..LEADER_CALL_FAILURES_MAX).contains(&self.failures) {
            RETRY_PAUSE
        } else {
            HASH_COMPARISON_PERIOD
        }
    }

    /// Compares this node's log hashes with one voter's, and with all voters' if divergence is suspected.
    /// Returns `None` if that voter does not respond.
    async fn check_for_divergence(&mut self, refused: Option<v1::Vote>) -> Option<DivergenceVerdict> {
        let node = self.node.clone();
        let roles = node.group.core.state_watcher();
        let grown = node.grown_cluster.lock().clone();
        let grown = grown.filter(|grown| has_additional_voters(&node, grown));
        let electorate = grown.clone().unwrap_or_else(|| roles.membership());
        let voters: Vec<_> = electorate.other_voters(node.id).collect();
        let leader = roles.leader().filter(|leader| *leader != node.id && node.election.has_leader_contact());
        self.round += 1;
        let (id, record) = match leader.and_then(|leader| electorate.nodes.get_key_value(&leader)) {
            Some((id, record)) => (*id, record),
            None => *voters.get(self.round % voters.len().max(1))?,
        };
        let applied = *node.replica.applied().borrow();
        let reply = request_replica_hashes(&node, id, record, applied).await;
        self.update_leader_reachability(leader, reply.is_some()).await;
        let reply = reply?;
        if leader == Some(id) && reply.follows.is_some_and(|vote| vote.node == id) {
            self.lower_log_index_required_to_vote(reply.last_log);
        }
        // Hashes are comparable only at the same log index, so use the index in the reply, which is lower if
        // the peer lags behind.
        let index = reply.index.max(reply.lineage_index);
        let index = if index == 0 { applied } else { index };
        let own = local_replica_hashes(&node, index);
        let differs = HASH_ACCESSORS.iter().any(|hash| hashes_differ(hash(&own), hash(&reply)));
        let is_ahead = reply.follows.is_some() && reply.last_log < applied;
        if !differs && !is_ahead && (refused.is_none() || refused != reply.follows) {
            return Some(DivergenceVerdict::Confirmed);
        }
        if bugs::is_enabled("claim-believed") && differs && reply.follows.is_some_and(|vote| vote.node == id)
        {
            return Some(DivergenceVerdict::Diverged(Divergence { index, majority_index: reply.last_log }));
        }
        if differs && grown.is_some() && node.election.mark_data_dir_outdated() {
            tracing::error!(
                "this node's data directory is an outdated copy from before other voters joined; the node stops accepting writes"
            );
        }
        let replies = voters
            .iter()
            .map(async |(id, record)| Some((*id, request_replica_hashes(&node, *id, record, index).await?)));
        let replies: CompareReplies = join_all(replies).await.into_iter().flatten().collect();
        let by_leader = find_divergence_from_majority_leader(&electorate, &replies, refused, applied);
        Some(by_leader.map_or_else(
            || compare_hashes(&electorate, node.id, &own, &replies),
            DivergenceVerdict::Diverged,
        ))
    }

    /// Counts consecutive failed calls to the leader, and flags the leader as unreachable after several. The
    /// flag is sent in heartbeat replies, and can trigger a leadership transfer.
    ///
    /// The flag is set only if this node can reach a majority. Otherwise the fault is probably local, and a
    /// transfer would only interrupt a working leader.
    async fn update_leader_reachability(&mut self, leader: Option<NodeId>, succeeded: bool) {
        self.failures = if succeeded || leader.is_none() { 0 } else { self.failures.saturating_add(1) };
        let is_unreachable =
            self.failures >= LEADER_CALL_FAILURES_MAX && can_reach_majority(&self.node).await;
        self.node.unreachable_leader.store(leader.filter(|_| is_unreachable).unwrap_or(0), Ordering::Release);
    }

    /// Allows a node that discarded a diverged log to vote again once it reaches `leaders_log`, the leader's
    /// last index.
    ///
    /// Waiting for the length of the discarded log could take days. The lower index is safe, because the
    /// leader has every committed entry that this node acknowledged.
    fn lower_log_index_required_to_vote(&self, leaders_log: u64) {
        if self.node.election.lower_log_index_required_to_vote(leaders_log)
            && let Err(error) = (self.save_log_index_required_to_vote)(leaders_log)
        {
            tracing::warn!(%error, "cannot write the Raft catch-up target to the data directory; after a restart this node will not vote in elections until a leader contacts it");
        }
    }

    fn report_divergence_without_majority(&mut self, index: u64) {
        self.undecided = self.undecided.saturating_add(1);
        if self.undecided == INCONCLUSIVE_COMPARISONS_BEFORE_ERROR {
            self.node.differences.increment();
            tracing::error!(
                index,
                "replicas have diverged and no state has a majority; compare backups of the nodes, and run `gogate cluster recover` on the node with the correct state"
            );
        }
    }
}

/// Returns whether this node is a voter, and forms a majority with the voters that respond to its calls.
async fn can_reach_majority(node: &Node) -> bool {
    let membership = node.group.core.state_watcher().membership();
    if !membership.is_voter(node.id) {
        return false;
    }
    let mut calls = FuturesUnordered::new();
    for (id, record) in membership.other_voters(node.id) {
        calls.push(async move { request_replica_hashes(node, id, record, 0).await.map(|_| id) });
    }
    let mut reached = BTreeSet::from([node.id]);
    while !membership.is_majority(&reached) {
        let Some(responder) = calls.next().await else { return false };
        reached.extend(responder);
    }
    true
}

/// Returns this node's log and state hashes to a peer that checks for divergence. Also records if the peer
/// knows of additional voters.
pub(crate) fn handle_hash_comparison_request(node: &Node, request: v1::CompareRequest) -> v1::CompareReply {
    let record = |voter: v1::Founder| {
        (
            voter.node,
            NodeRecord {
                name: voter.name,
                peer: voter.peer,
                admin: voter.admin,
                incarnation: voter.incarnation,
            },
        )
    };
    let nodes: BTreeMap<_, _> = request.voters.into_iter().take(REPORTED_VOTERS_MAX).map(record).collect();
    let reported = Membership { voters: vec![nodes.keys().copied().collect()], nodes, index: 0 };
    if has_additional_voters(node, &reported) {
        *node.grown_cluster.lock() = Some(Arc::new(reported));
    }
    local_replica_hashes(node, request.index)
}

/// Returns whether the membership that a peer has `reported` is a strict superset of the voters that this
/// node knows, and contains no removed node.
fn has_additional_voters(node: &Node, reported: &Membership) -> bool {
    let membership = node.group.core.state_watcher().membership();
    let [voters] = membership.voters.as_slice() else { return false };
    let incarnation = |of: &Membership, id| of.nodes.get(id).map(|record| record.incarnation);
    voters.contains(&node.id)
        && reported.nodes.len() > voters.len()
        && voters.iter().all(|id| incarnation(reported, id) == incarnation(&membership, id))
        && node.replica.read(|state| reported.nodes.keys().all(|id| !state.members().is_retired(*id)))
}

/// Returns this node's log and state hashes up to `index`, for comparison with another replica.
fn local_replica_hashes(node: &Node, index: u64) -> v1::CompareReply {
    let hashes = [
        node.replica.log_hash_at(index),
        node.replica.hash_checkpoint_at(index),
        node.replica.latest_state_hash(),
    ];
    let [entries, lineage, state] = hashes.map(|held| held.unwrap_or(HashAtIndex { index: 0, hash: 0 }));
    v1::CompareReply {
        index: entries.index,
        entries: entries.hash,
        state_index: state.index,
        state: state.hash,
        term: 0,
        follows: node.group.core.followed_leader_vote(),
        last_log: node.group.core.last_log_position().map_or(0, |last| last.index),
        lineage_index: lineage.index,
        lineage: lineage.hash,
    }
}

async fn request_replica_hashes(
    node: &Node,
    id: NodeId,
    record: &NodeRecord,
    index: u64,
) -> Option<v1::CompareReply> {
    let membership = node.group.core.state_watcher().membership();
    let voters = membership.voters.last().into_iter().flatten().filter_map(|id| {
        let NodeRecord { name, peer, incarnation, .. } = membership.nodes.get(id)?.clone();
        Some(v1::Founder { node: *id, name, peer, admin: String::new(), incarnation })
    });
    let link = node.group.links.member(id, record);
    let request = link.request(v1::CompareRequest { index, voters: voters.collect() }, None);
    link.call_and_measure_round_trip(link.client().compare(request)).await.ok()
}

/// Returns whether two hashes are both known, are of the same index, and differ.
fn hashes_differ(one: HashAtIndex, other: HashAtIndex) -> bool {
    one.hash != 0 && other.hash != 0 && one.index == other.index && one.hash != other.hash
}

/// Builds the [`Divergence`] at `index`, with the highest log index that any of `nodes` has reported.
fn divergence_from_replies(index: u64, nodes: &BTreeSet<NodeId>, replies: &CompareReplies) -> Divergence {
    let reached = nodes.iter().filter_map(|id| replies.get(id)).map(|reply| reply.last_log.max(reply.index));
    Divergence { index, majority_index: reached.max().unwrap_or(index) }
}

/// Returns a divergence if a majority follows a leader whose log conflicts with this node's.
///
/// The logs conflict if this node has `refused` that leader's entries, or has `applied` more entries than the
/// leader and its followers have.
fn find_divergence_from_majority_leader(
    electorate: &Membership,
    replies: &CompareReplies,
    refused: Option<v1::Vote>,
    applied: u64,
) -> Option<Divergence> {
    replies.iter().find_map(|(id, leader)| {
        let vote = leader.follows.filter(|vote| vote.node == *id)?;
        let contradicts = |reply: &v1::CompareReply| refused == Some(vote) || reply.last_log < applied;
        let followers = replies.iter().filter(|(_, reply)| reply.follows == Some(vote) && contradicts(reply));
        let followers: BTreeSet<_> = followers.map(|(id, _)| *id).collect();
        let is_confirmed = followers.contains(id) && electorate.is_majority(&followers);
        is_confirmed.then(|| divergence_from_replies(applied.min(leader.last_log + 1), &followers, replies))
    })
}

/// Decides whether this node has diverged, by looking for a majority of voters with equal hashes. Voters that
/// have not applied the compared index, such as those with an empty disk, are ignored.
fn compare_hashes(
    electorate: &Membership,
    id: NodeId,
    own: &v1::CompareReply,
    replies: &CompareReplies,
) -> DivergenceVerdict {
    let mut verdict = DivergenceVerdict::Confirmed;
    for select in HASH_ACCESSORS {
        let own = select(own);
        let mut holders = BTreeMap::from([(own.hash, BTreeSet::from([id]))]);
        for (voter, held) in replies.iter().map(|(voter, reply)| (*voter, select(reply))) {
            if held == own || hashes_differ(own, held) {
                holders.entry(held.hash).or_default().insert(voter);
            }
        }
        match holders.iter().find(|(_, nodes)| electorate.is_majority(nodes)) {
            Some((hash, nodes)) if *hash != own.hash => {
                return DivergenceVerdict::Diverged(divergence_from_replies(own.index, nodes, replies));
            }
            None if holders.len() > 1 => verdict = DivergenceVerdict::Undecided(own.index),
            _ => {}
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_voters() -> Membership {
        Membership { voters: vec![[1, 2, 3].into()], ..Membership::default() }
    }

    #[test]
    fn a_node_diverges_only_if_a_majority_of_the_voters_agrees_on_another_hash() {
        let reply = |index, entries| v1::CompareReply { index, entries, ..v1::CompareReply::default() };
        let verdict = |id, others: [(NodeId, u64, u64); 2]| {
            let replies = others.map(|(id, index, hash)| (id, reply(index, hash))).into();
            compare_hashes(&three_voters(), id, &reply(7, 10), &replies)
        };
        let diverged = DivergenceVerdict::Diverged(Divergence { index: 7, majority_index: 7 });
        assert_eq!(verdict(1, [(2, 7, 10), (3, 7, 10)]), DivergenceVerdict::Confirmed);
        assert_eq!(verdict(1, [(2, 7, 10), (3, 7, 20)]), DivergenceVerdict::Confirmed);
        assert_eq!(verdict(1, [(2, 7, 20), (3, 7, 20)]), diverged);
        assert_eq!(verdict(4, [(2, 7, 20), (3, 7, 20)]), diverged, "a learner");
        assert_eq!(verdict(1, [(2, 7, 20), (3, 7, 30)]), DivergenceVerdict::Undecided(7));
        assert_eq!(
            verdict(1, [(2, 7, 20), (3, 6, 20)]),
            DivergenceVerdict::Undecided(7),
            "a voter that is behind"
        );
        assert_eq!(
            verdict(1, [(2, 7, 20), (4, 7, 20)]),
            DivergenceVerdict::Undecided(7),
            "a node without a vote"
        );
    }

    #[test]
    fn a_contradicting_leader_causes_divergence_only_if_a_majority_follows_it() {
        let vote = v1::Vote { term: 9, node: 2, committed: true };
        let reply = |follows, last_log| v1::CompareReply { follows, last_log, ..v1::CompareReply::default() };
        let diverges = |third, refused, applied| {
            let replies = [(2, reply(Some(vote), 20)), (3, third)].into();
            find_divergence_from_majority_leader(&three_voters(), &replies, refused, applied).is_some()
        };
        assert!(diverges(reply(Some(vote), 20), None, 50));
        assert!(diverges(reply(Some(vote), 20), Some(vote), 10));
        assert!(!diverges(reply(Some(vote), 20), None, 10), "nothing contradicts the leader");
        assert!(!diverges(reply(None, 20), Some(vote), 50), "the leader is alone");
        assert!(
            !diverges(reply(Some(v1::Vote { term: 8, ..vote }), 20), Some(vote), 50),
            "the third voter follows an earlier term"
        );
    }
}
