//! Watches this node's view of the leader, the term and the membership.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_proto::v1;
use openraft::{
    ServerState, async_runtime::WatchReceiver, metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    convert,
    liveness::PeerLiveness,
    types::{StoredMembership, TypeConfig},
};
use crate::{state::NodeId, storage::codec::NodeRecord};

type ServerMetricsReceiver = WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;

/// Caches the conversion of openraft's latest membership, because copying hundreds of members on every access
/// is expensive.
type MembershipCache = Mutex<(Arc<StoredMembership>, Arc<Membership>)>;

/// Watches this node's view of the leader, the term and the membership.
#[derive(Clone)]
pub(crate) struct RaftStateWatcher {
    id: NodeId,
    metrics: ServerMetricsReceiver,
    /// Signals the relevant changes of `metrics`, and closes when Raft has stopped.
    changes: watch::Receiver<()>,
    liveness: Arc<PeerLiveness>,
    refused_leader: watch::Receiver<Option<v1::Vote>>,
    membership_cache: Arc<MembershipCache>,
}

/// The voters and learners of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Membership {
    /// The set of voters, or the old and the new set during a joint-consensus change.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, learners included.
    pub(crate) nodes: BTreeMap<NodeId, NodeRecord>,
    /// The index of the log entry that holds this membership.
    pub(crate) index: u64,
}

/// Signals each change of the role, vote, leader or membership until Raft stops. Watchers do not wait on
/// `metrics` themselves, because every append changes it.
async fn signal_changes(mut metrics: ServerMetricsReceiver, changes: watch::Sender<()>) {
    let mut known = None;
    loop {
        let current = {
            let metrics = metrics.borrow_and_update();
            Some((metrics.state, metrics.vote, metrics.current_leader, *metrics.membership_config.log_id()))
        };
        if std::mem::replace(&mut known, current) != current {
            changes.send_replace(());
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

impl RaftStateWatcher {
    /// Creates a watcher, and starts a task that ends with openraft's core.
    pub(super) fn start(
        id: NodeId,
        metrics: ServerMetricsReceiver,
        liveness: Arc<PeerLiveness>,
        refused_leader: watch::Receiver<Option<v1::Vote>>,
    ) -> Self {
        let (sender, changes) = watch::channel(());
        tokio::spawn(signal_changes(metrics.clone(), sender));
        Self { id, metrics, changes, liveness, refused_leader, membership_cache: Arc::default() }
    }

    /// Returns the last known leader, which may be dead. Returns `None` for a leader whose history
    /// contradicts this node's, and for this node while it has no quorum.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let (leader, vote) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.current_leader?, convert::vote_to_message(&metrics.vote))
        };
        let is_usable = match leader == self.id {
            true => self.term_if_leader_with_quorum().is_some(),
            false => self.is_running() && *self.refused_leader.borrow() != Some(vote),
        };
        is_usable.then_some(leader)
    }

    /// Returns the term in which this node leads, provided that a majority responded to it recently.
    pub(crate) fn term_if_leader_with_quorum(&self) -> Option<u64> {
        (self.is_leader() && self.liveness.has_quorum()).then(|| self.term())
    }

    /// Returns whether this node considers itself the leader, even if it has lost its quorum.
    pub(crate) fn is_leader(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.current_leader == Some(self.id) && metrics.state == ServerState::Leader && self.is_running()
    }

    /// Returns whether Raft is still running. After it stops, its metrics keep their last values and must not
    /// be trusted.
    pub(crate) fn is_running(&self) -> bool {
        self.changes.has_changed().is_ok()
    }

    pub(crate) fn term(&self) -> u64 {
        self.metrics.borrow_watched().vote.leader_id.term
    }

    pub(crate) fn membership(&self) -> Arc<Membership> {
        let stored = self.metrics.borrow_watched().membership_config.clone();
        let mut membership_cache = self.membership_cache.lock();
        if !Arc::ptr_eq(&membership_cache.0, &stored) {
            let voters = stored.membership().get_joint_config().clone();
            let nodes = stored.nodes().map(|(id, node)| (*id, node.clone())).collect();
            let index = stored.log_id().map_or(0, |id| id.index);
            *membership_cache = (stored, Arc::new(Membership { voters, nodes, index }));
        }
        membership_cache.1.clone()
    }

    /// Waits for a change of the role, vote, leader or membership. A lost quorum is not signalled. Returns
    /// false if Raft has stopped.
    pub(crate) async fn changed(&mut self) -> bool {
        self.changes.changed().await.is_ok()
    }
}

impl Membership {
    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the voters other than `id`.
    pub(crate) fn other_voters(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        let voters: BTreeSet<NodeId> =
            self.voters.iter().flatten().copied().filter(|voter| *voter != id).collect();
        voters.into_iter().filter_map(|voter| Some((voter, self.nodes.get(&voter)?)))
    }

    /// Returns whether `nodes` are a majority of the voters. During joint consensus, they must be a majority
    /// of both sets.
    pub(crate) fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn while_voters_change_both_sets_must_have_a_majority() {
        let set = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        let mut membership = Membership { voters: vec![set(&[1, 2, 3])], ..Membership::default() };
        assert!(membership.is_majority(&set(&[1, 3])));
        assert!(!membership.is_majority(&set(&[1, 4])));
        membership.voters.push(set(&[1, 3, 4]));
        assert!(!membership.is_majority(&set(&[1, 2])), "no majority of the second set");
        assert!(membership.is_majority(&set(&[1, 3])));
        assert!(!Membership::default().is_majority(&set(&[1])), "an empty membership has no majority");
    }
}
