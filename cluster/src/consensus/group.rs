//! Combines the Raft core with the peer connections, and locates the leader.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    raft::{LatencyTracker, Membership, PeerLink, PeerLinks, RaftHandle, StateMachine},
    storage::codec::NodeId,
};

/// The local Raft core and the connections to the other members. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RaftGroup<M: StateMachine> {
    pub(crate) core: RaftHandle<M>,
    pub(crate) links: PeerLinks,
}

/// Where the leader is, as far as this node knows.
pub(crate) enum Leader {
    /// This node is the leader of `term`, and a majority has responded recently.
    Here { term: u64 },
    /// Another node is the leader, and is reached through this link.
    There(Box<PeerLink>),
    /// No usable leader is known.
    Unknown,
}

impl<M: StateMachine> RaftGroup<M> {
    pub(crate) fn id(&self) -> NodeId {
        self.core.id()
    }

    pub(crate) fn latency(&self) -> &LatencyTracker {
        self.links.latency()
    }

    pub(crate) fn leader(&self) -> Leader {
        let roles = self.core.state_watcher();
        if let Some(term) = roles.term_if_leader_with_quorum() {
            return Leader::Here { term };
        }
        let leader = roles.leader().filter(|leader| *leader != self.id());
        leader
            .and_then(|leader| self.link_to_member(leader))
            .map_or(Leader::Unknown, |link| Leader::There(Box::new(link)))
    }

    /// On the leader, returns this node and the voters that responded to it within `limit`.
    pub(crate) fn responsive_voters(&self, membership: &Membership, limit: Duration) -> BTreeSet<NodeId> {
        let others = membership.other_voters(self.id()).map(|(id, _)| id);
        others.filter(|id| self.core.liveness().time_since_response(*id) < limit).chain([self.id()]).collect()
    }

    /// Returns the connection to member `id`, or `None` if there is no such member.
    pub(crate) fn link_to_member(&self, id: NodeId) -> Option<PeerLink> {
        let membership = self.core.state_watcher().membership();
        Some(self.links.member(id, membership.nodes.get(&id)?))
    }
}
