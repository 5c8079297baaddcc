//! The record of all node ids that were ever assigned, so that no id is used twice.
//!
//! Raft's own membership lists the current voters. This record also includes removed nodes, so that a node
//! with a wiped or restored disk cannot return under the wrong identity.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    command::{NewNode, Refusal},
    types::NodeId,
};

/// Every node that was ever admitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    admitted: BTreeMap<NodeId, AdmittedNode>,
    /// The nodes that were removed permanently.
    retired: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AdmittedNode {
    name: String,
    incarnation: u64,
}

impl Members {
    /// Returns the id of the node whose data directory has the random identifier `incarnation`.
    #[must_use]
    pub fn by_incarnation(&self, incarnation: u64) -> Option<NodeId> {
        self.admitted.iter().find(|(_, node)| node.incarnation == incarnation).map(|(id, _)| *id)
    }

    /// Iterates over all node ids that were ever assigned.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.admitted.keys().copied()
    }

    /// Returns whether this node id was ever assigned.
    #[must_use]
    pub fn knows(&self, id: NodeId) -> bool {
        self.admitted.contains_key(&id)
    }

    /// Returns whether the node was admitted and has not been removed.
    #[must_use]
    pub fn has(&self, id: NodeId) -> bool {
        self.knows(id) && !self.is_retired(id)
    }

    /// Returns the number of current members.
    #[must_use]
    pub fn count(&self) -> usize {
        self.admitted.len() - self.retired.len()
    }

    /// Returns whether the node was removed permanently.
    #[must_use]
    pub fn is_retired(&self, id: NodeId) -> bool {
        self.retired.contains(&id)
    }

    /// Iterates over the nodes that were removed permanently.
    pub fn retired(&self) -> impl Iterator<Item = NodeId> {
        self.retired.iter().copied()
    }

    /// Removes a node permanently. The call is idempotent.
    pub(super) fn retire(&mut self, id: NodeId) -> Result<(), Refusal> {
        if !self.knows(id) {
            return Err(Refusal::UnknownNode { node: id });
        }
        self.retired.insert(id);
        Ok(())
    }

    pub(super) fn admit(&mut self, node: NewNode) -> Result<NodeId, Refusal> {
        let NewNode { name, incarnation, id } = node;
        if let Some(known) = self.by_incarnation(incarnation) {
            return Ok(known);
        }
        let last = self.admitted.last_key_value().map_or(0, |(id, _)| *id);
        let id = id.unwrap_or_else(|| last.saturating_add(1));
        if id == 0 || self.admitted.contains_key(&id) {
            return Err(Refusal::UsedNode { node: id });
        }
        self.admitted.insert(id, AdmittedNode { name, incarnation });
        Ok(id)
    }
}
