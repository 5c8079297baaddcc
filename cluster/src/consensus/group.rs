//! This node's place among the others.
//!
//! Job: [`Group`] is the consensus core with the ways to the peers, and knows where a thing is to be done that only the
//! leader does. Neighbours: `raft` has both parts; whatever speaks to other nodes begins here.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    raft::{Core, Latency, Link, Links, Membership},
    state::NodeId,
};

/// What it takes to speak to the other nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) core: Core,
    pub(crate) links: Links,
}

/// Where the leader is, as far as this node knows.
pub(crate) enum Leader {
    /// Here, in this term, and a majority hears it.
    Here { term: u64 },
    /// At the other end.
    There(Box<Link>),
    /// There is none, or none that this node could speak to.
    Unknown,
}

// === impl Group ===

impl Group {
    pub(crate) fn id(&self) -> NodeId {
        self.core.id()
    }

    /// Returns the measured latencies, by which timeouts are extended.
    pub(crate) fn latency(&self) -> &Latency {
        self.links.latency()
    }

    pub(crate) fn leader(&self) -> Leader {
        let roles = self.core.roles();
        if let Some(term) = roles.leading() {
            return Leader::Here { term };
        }
        let leader = roles.leader().filter(|leader| *leader != self.id());
        leader
            .and_then(|leader| self.member(leader))
            .map_or(Leader::Unknown, |link| Leader::There(Box::new(link)))
    }

    /// On the leader, returns this node and the voters that responded to it within `limit`.
    pub(crate) fn responsive_voters(&self, membership: &Membership, limit: Duration) -> BTreeSet<NodeId> {
        let others = membership.other_voters(self.id()).map(|(id, _)| id);
        others.filter(|id| self.core.liveness().silence_of(*id) < limit).chain([self.id()]).collect()
    }

    /// The way to another member; none: it is none.
    pub(crate) fn member(&self, id: NodeId) -> Option<Link> {
        let membership = self.core.roles().membership();
        Some(self.links.member(id, membership.nodes.get(&id)?))
    }
}
