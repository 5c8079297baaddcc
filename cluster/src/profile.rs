//! Who this node is, for its peers.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::{
    platform,
    secret::PeerSecret,
    state::NodeId,
    storage::{Identity, codec::NodeRecord},
};

/// What is configured of this node and its group.
#[derive(Debug, Clone)]
pub(crate) struct NodeSettings {
    pub(crate) name: String,
    pub(crate) cluster_name: String,
    pub(crate) expect: usize,
    pub(crate) peers: Vec<String>,
    pub(crate) learner: bool,
    pub(crate) advertise: String,
    pub(crate) admin: String,
    pub(crate) secret: Option<Arc<PeerSecret>>,
    pub(crate) format: u8,
}

/// What is configured, and what became of it.
pub(crate) struct Profile {
    pub(crate) configured: NodeSettings,
    /// Made at each start: tells a node from one that runs on a copy of its disk.
    pub(crate) process: u64,
    current: RwLock<Arc<IdentitySnapshot>>,
}

/// What the calls of peers are checked against.
#[derive(Debug)]
pub(crate) struct IdentitySnapshot {
    /// Empty: not part of a cluster yet.
    pub(crate) cluster_uuid: String,
    /// 0: none yet.
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    /// It votes once its log is so long.
    pub(crate) votes_from: u64,
    /// It keeps the cluster's format where it is.
    pub(crate) holds_format: bool,
    /// The node was a voter when it moved.
    moved_as_voter: bool,
}

// === impl Profile ===

impl Profile {
    pub(crate) fn new(configured: NodeSettings, identity: &Identity) -> Self {
        Self {
            configured,
            process: platform::random_range(1..=u64::MAX),
            current: RwLock::new(Arc::new(IdentitySnapshot::of(identity))),
        }
    }

    pub(crate) fn identity(&self) -> Arc<IdentitySnapshot> {
        self.current.read().clone()
    }

    /// From now on this is who the node is.
    pub(crate) fn show(&self, identity: &Identity) {
        *self.current.write() = Arc::new(IdentitySnapshot::of(identity));
    }

    /// Returns whether this node requests a vote when it has none.
    pub(crate) fn wants_vote(&self) -> bool {
        !self.configured.learner || self.identity().moved_as_voter
    }

    /// This node as the others know it.
    pub(crate) fn record(&self) -> NodeRecord {
        NodeRecord {
            name: self.configured.name.clone(),
            peer: self.configured.advertise.clone(),
            admin: self.configured.admin.clone(),
            incarnation: self.identity().incarnation,
        }
    }
}

pub(crate) fn role_name(learner: bool) -> &'static str {
    if learner { "learner" } else { "voter" }
}

// === impl IdentitySnapshot ===

impl IdentitySnapshot {
    fn of(identity: &Identity) -> Self {
        Self {
            cluster_uuid: identity.cluster_uuid.clone().unwrap_or_default(),
            node: identity.node.unwrap_or(0),
            incarnation: identity.incarnation,
            votes_from: identity.votes_from,
            holds_format: identity.holds_format,
            moved_as_voter: identity.moved_as_voter,
        }
    }
}
