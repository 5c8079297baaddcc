//! Instance sets, with which one command replaces many instances of a service.
//!
//! The members of a set are ordinary instances without a TTL. Only their ids mark them as members, so snapshots,
//! backups and watches need no knowledge of sets.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

/// The first storage format version that supports instance sets.
pub const INSTANCE_SETS_SINCE: u8 = 7;

/// The complete list of the instances that an orchestrator manages for one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceSet {
    /// The name of the service.
    pub name: Arc<str>,
    /// The instances, by their address as `host:port`.
    pub members: BTreeMap<String, SetMember>,
}

/// The attributes of one instance in an [`InstanceSet`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetMember {
    /// The load-balancing weight, at least 1.
    pub weight: u32,
    /// User-defined key-value pairs.
    pub metadata: BTreeMap<String, String>,
    /// User-defined tags.
    pub tags: Vec<String>,
}

impl InstanceSet {
    /// Returns the instance id of the member at `address`. A service name cannot contain a colon, so two sets never
    /// share an id. The formula must never change, because it identifies the stored members.
    #[must_use]
    pub fn member_id(&self, address: &str) -> String {
        format!("set:{}:{address}", self.name)
    }
}
