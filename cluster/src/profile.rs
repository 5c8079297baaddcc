//! This node's settings and identity, as it presents them to its peers.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::{
    platform,
    secret::PeerSecret,
    state::NodeId,
    storage::{Identity, codec::NodeRecord},
};

/// The configured settings of this node and its cluster.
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

/// This node's settings together with its current identity.
pub(crate) struct NodeProfile {
    pub(crate) configured: NodeSettings,
    /// A random id of this process, which distinguishes it from a process that runs on a copy of the data
    /// directory.
    pub(crate) process: u64,
    current: RwLock<Arc<IdentitySnapshot>>,
}

/// An in-memory copy of the persistent identity, against which peer calls are checked.
#[derive(Debug)]
pub(crate) struct IdentitySnapshot {
    /// The cluster's UUID, or an empty string before this node has joined.
    pub(crate) cluster_uuid: String,
    /// This node's id, or 0 before one is assigned.
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    /// The log index that this node must reach before it may vote.
    pub(crate) votes_from: u64,
    /// Whether this node blocks upgrades of the cluster's data format.
    pub(crate) holds_format: bool,
    /// Whether this node was a voter when its address changed. A leader of release 0.4.0 or earlier demotes such
    /// a voter, which must then request promotion again.
    moved_as_voter: bool,
    /// Whether this node was the only initial member of its cluster.
    pub(crate) is_sole_founder: bool,
}

impl NodeProfile {
    pub(crate) fn new(configured: NodeSettings, identity: &Identity) -> Self {
        Self {
            configured,
            process: platform::random_range(1..=u64::MAX),
            current: RwLock::new(Arc::new(IdentitySnapshot::from_identity(identity))),
        }
    }

    pub(crate) fn identity(&self) -> Arc<IdentitySnapshot> {
        self.current.read().clone()
    }

    /// Replaces the in-memory copy of the identity.
    pub(crate) fn set_identity(&self, identity: &Identity) {
        *self.current.write() = Arc::new(IdentitySnapshot::from_identity(identity));
    }

    /// Returns whether this node should request promotion while it is a learner.
    pub(crate) fn should_be_voter(&self) -> bool {
        !self.configured.learner || self.identity().moved_as_voter
    }

    /// Returns the membership record that describes this node.
    pub(crate) fn to_node_record(&self) -> NodeRecord {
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

impl IdentitySnapshot {
    fn from_identity(identity: &Identity) -> Self {
        Self {
            cluster_uuid: identity.cluster_uuid.clone().unwrap_or_default(),
            node: identity.node.unwrap_or(0),
            incarnation: identity.incarnation,
            votes_from: identity.votes_from,
            holds_format: identity.holds_format,
            is_sole_founder: identity.founders.len() == 1,
            moved_as_voter: identity.moved_as_voter,
        }
    }
}
