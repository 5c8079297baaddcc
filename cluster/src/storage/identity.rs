//! The `identity` file, which records the node and the cluster that a data directory belongs to.
//!
//! The incarnation is created with the directory and never changes, so a node with a wiped disk is a new
//! node. The file is JSON followed by a checksum line, and is replaced atomically.

use std::{collections::BTreeMap, io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    checked_text::{append_checksum_line, verify_checksum_line},
    codec::NodeRecord,
    disk::disk,
    error::StorageError,
};
use crate::{platform, state::NodeId};

const FILE_NAME: &str = "identity";

const IDENTITY_FILE_VERSION: u32 = 1;

/// The upper 32 bits of the random identifier (incarnation) of a temporary node, which leaves the cluster
/// when it stops. Other members recognize such a node by this marker.
const TEMPORARY_NODE_MARKER: u32 = 0x7e3b_0a1f;

/// The persistent identity of a node and its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// A random number that is created with the data directory and never changes.
    pub incarnation: u64,
    /// The node's name.
    pub name: String,
    /// The cluster's name.
    pub cluster_name: String,
    /// The cluster's UUID, once the node has formed or joined a cluster.
    pub cluster_uuid: Option<String>,
    /// The node's id, once it has been assigned.
    pub node: Option<NodeId>,
    /// The initial members of the cluster. The list is saved before any of them starts Raft.
    pub founders: Vec<(NodeId, NodeRecord)>,
    /// Whether the node is a non-voting learner.
    pub learner: bool,
    /// Whether the log and the snapshots have diverged from the cluster, and must be deleted at the next
    /// open.
    #[serde(default)]
    pub starts_over: bool,
    /// The node does not vote until its log reaches this index, because it may have acknowledged entries in a
    /// log that was deleted.
    #[serde(default)]
    pub votes_from: u64,
    /// Whether the node blocks upgrades of the cluster's format, so that a rollback to an older build stays
    /// possible.
    #[serde(default)]
    pub holds_format: bool,
    /// New addresses of voters that this node accepted while the cluster had no leader. They apply until the
    /// Raft membership is updated.
    #[serde(default)]
    pub moves: BTreeMap<NodeId, ConfirmedMove>,
    /// Whether the node was a voter when its address changed. It then requests promotion again, even if it is
    /// configured as a learner.
    #[serde(default)]
    pub moved_as_voter: bool,
}

/// A voter's change of address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedMove {
    /// The voter's old peer address, as the Raft membership lists it.
    pub from: String,
    /// The new peer address.
    pub to: String,
}

#[derive(Serialize, Deserialize)]
struct VersionedIdentity<T> {
    format: u32,
    identity: T,
}

impl Identity {
    /// Creates the identity for a new data directory.
    pub(super) fn new(cluster_name: &str, name: &str, learner: bool, temporary: bool) -> Self {
        let upper =
            if temporary { TEMPORARY_NODE_MARKER } else { platform::random_range(0..TEMPORARY_NODE_MARKER) };
        Self {
            incarnation: u64::from(upper) << 32 | u64::from(platform::random::<u32>()),
            name: name.to_owned(),
            cluster_name: cluster_name.to_owned(),
            cluster_uuid: None,
            node: None,
            founders: Vec::new(),
            learner,
            starts_over: false,
            votes_from: 0,
            holds_format: false,
            moves: BTreeMap::new(),
            moved_as_voter: false,
        }
    }

    /// Returns whether a node's random identifier marks it as temporary, meaning that it leaves the cluster
    /// when it stops.
    pub(crate) fn is_temporary(incarnation: u64) -> bool {
        incarnation >> 32 == u64::from(TEMPORARY_NODE_MARKER)
    }

    /// Reads the identity file. Returns `None` if the file does not exist.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, StorageError> {
        let path = data_dir.join(FILE_NAME);
        match disk().read(&path) {
            Ok(bytes) => {
                Self::decode(&bytes).map(Some).map_err(|problem| StorageError::Damaged { path, problem })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(StorageError::Io { path, source }),
        }
    }

    pub(super) fn save(&self, data_dir: &Path) -> Result<(), StorageError> {
        let versioned = VersionedIdentity { format: IDENTITY_FILE_VERSION, identity: self };
        let json = serde_json::to_string_pretty(&versioned).expect("plain structs of strings and numbers");
        disk().replace(&data_dir.join(FILE_NAME), append_checksum_line(&json).as_bytes())
    }

    /// Refuses a data directory that belongs to another node or cluster.
    pub(crate) fn check(&self, data_dir: &Path, cluster_name: &str, name: &str) -> Result<(), StorageError> {
        let problem = if self.cluster_name != cluster_name {
            format!(
                "it belongs to cluster `{}`, and this node is of cluster `{cluster_name}`: give it another data folder, or set cluster.name to `{}`",
                self.cluster_name, self.cluster_name
            )
        } else if self.name != name {
            format!(
                "it belongs to node `{}`, and this node is `{name}`: give it another data folder, or set node.name to `{}`",
                self.name, self.name
            )
        } else {
            return Ok(());
        };
        Err(StorageError::Refused { path: data_dir.to_owned(), problem })
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        let json = verify_checksum_line(bytes)?;
        let VersionedIdentity { format, identity }: VersionedIdentity<serde_json::Value> =
            serde_json::from_str(json).map_err(|error| error.to_string())?;
        if format != IDENTITY_FILE_VERSION {
            return Err(format!("its format is {format}, this build reads {IDENTITY_FILE_VERSION}"));
        }
        serde_json::from_value(identity).map_err(|error| error.to_string())
    }
}

/// Generates a random UUID for a new cluster.
pub(crate) fn new_uuid() -> String {
    let random: u128 = platform::random();
    // Set the bits for UUID version 4 and variant 1 (RFC 9562).
    let bits = (random & !(0xf << 76) & !(0x3 << 62)) | (0x4 << 76) | (0x2 << 62);
    let hex = format!("{bits:032x}");
    format!("{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn any_bit_flip_or_truncation_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let mut identity = Identity::new("demo", "n1", false, false);
        identity.node = Some(1);
        identity.cluster_uuid = Some("4f".to_owned());
        identity.founders = vec![(1, NodeRecord { name: "n\"1\n".to_owned(), ..NodeRecord::default() })];
        identity.save(directory.path()).unwrap();
        assert_eq!(Identity::load(directory.path()).unwrap().as_ref(), Some(&identity));
        let intact = fs::read(directory.path().join(FILE_NAME)).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x10;
            for content in [&damaged[..], &intact[..at]] {
                fs::write(directory.path().join(FILE_NAME), content).unwrap();
                let found = Identity::load(directory.path());
                assert!(matches!(found, Err(StorageError::Damaged { .. })), "at {at}: {found:?}");
            }
        }
    }
}
