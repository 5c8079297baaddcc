//! Which node of which cluster a data folder belongs to.
//!
//! Invariants: the incarnation is made with the folder and never changes, so a wiped disk is another node; the
//! file is replaced whole and carries a checksum. It is text, for people to read: JSON and a line with the
//! checksum. Neighbours: `bootstrap` fills in what the peers agree on, `storage` opens it first.

use std::{collections::BTreeMap, io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    checked_text::{seal_text, unseal_text},
    codec::NodeRecord,
    disk::disk,
    error::StorageError,
};
use crate::{platform, state::NodeId};

/// The file's name in the data folder.
const FILE: &str = "identity";

const FORMAT: u32 = 1;

/// The upper half of a temporary node's incarnation, so that every member knows it from the records that it has already.
const TEMPORARY: u32 = 0x7e3b_0a1f;

/// Which node of which cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Made with the folder: random, never changed.
    pub incarnation: u64,
    /// The node's name.
    pub name: String,
    /// The cluster's name.
    pub cluster_name: String,
    /// The cluster, once it was formed or joined.
    pub cluster_uuid: Option<String>,
    /// The node's id, once it was given one.
    pub node: Option<NodeId>,
    /// Who forms the cluster, kept before the first of them may act upon it.
    pub founders: Vec<(NodeId, NodeRecord)>,
    /// Whether it follows without a vote.
    pub learner: bool,
    /// Its log and its snapshots are not the cluster's: they are removed before they are read again.
    #[serde(default)]
    pub starts_over: bool,
    /// It votes once its log is so long: it may have acknowledged what was in the one that was removed.
    #[serde(default)]
    pub votes_from: u64,
    /// Whether it keeps the cluster's format where it is, so that older builds can start again.
    #[serde(default)]
    pub holds_format: bool,
    /// The moves of voters that were confirmed without a leader, until the membership contains them.
    #[serde(default)]
    pub moves: BTreeMap<NodeId, ConfirmedMove>,
    /// Whether the node was a voter when it moved. A promoted learner then requests its vote again.
    #[serde(default)]
    pub moved_as_voter: bool,
}

/// A voter's change of address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedMove {
    /// The peer address in the membership.
    pub from: String,
    /// The new peer address.
    pub to: String,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    identity: T,
}

// === impl Identity ===

impl Identity {
    /// One for a folder that has none.
    pub(super) fn new(cluster_name: &str, name: &str, learner: bool, temporary: bool) -> Self {
        let upper = if temporary { TEMPORARY } else { platform::random_range(0..TEMPORARY) };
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

    /// Whether a node leaves its group when it stops.
    pub(crate) fn is_temporary(incarnation: u64) -> bool {
        incarnation >> 32 == u64::from(TEMPORARY)
    }

    /// What the folder says; `None` if it says nothing.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, StorageError> {
        let path = data_dir.join(FILE);
        match disk().read(&path) {
            Ok(bytes) => {
                Self::decode(&bytes).map(Some).map_err(|problem| StorageError::Damaged { path, problem })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(StorageError::Io { path, source }),
        }
    }

    pub(super) fn save(&self, data_dir: &Path) -> Result<(), StorageError> {
        let versioned = Versioned { format: FORMAT, identity: self };
        let json = serde_json::to_string_pretty(&versioned).expect("plain structs of strings and numbers");
        disk().replace(&data_dir.join(FILE), seal_text(&json).as_bytes())
    }

    /// Refuses a folder of somebody else.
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
        let json = unseal_text(bytes)?;
        let Versioned { format, identity }: Versioned<serde_json::Value> =
            serde_json::from_str(json).map_err(|error| error.to_string())?;
        if format != FORMAT {
            return Err(format!("its format is {format}, this build reads {FORMAT}"));
        }
        serde_json::from_value(identity).map_err(|error| error.to_string())
    }
}

/// The name of a new group.
pub(crate) fn new_uuid() -> String {
    let random: u128 = platform::random();
    // Version 4, variant 1, as RFC 9562 has them.
    let bits = (random & !(0xf << 76) & !(0x3 << 62)) | (0x4 << 76) | (0x2 << 62);
    let hex = format!("{bits:032x}");
    format!("{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn any_flipped_bit_or_cut_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let mut identity = Identity::new("demo", "n1", false, false);
        identity.node = Some(1);
        identity.cluster_uuid = Some("4f".to_owned());
        identity.founders = vec![(1, NodeRecord { name: "n\"1\n".to_owned(), ..NodeRecord::default() })];
        identity.save(folder.path()).unwrap();
        assert_eq!(Identity::load(folder.path()).unwrap().as_ref(), Some(&identity));
        let sound = fs::read(folder.path().join(FILE)).unwrap();
        for at in 0..sound.len() {
            let mut damaged = sound.clone();
            damaged[at] ^= 0x10;
            for content in [&damaged[..], &sound[..at]] {
                fs::write(folder.path().join(FILE), content).unwrap();
                let found = Identity::load(folder.path());
                assert!(matches!(found, Err(StorageError::Damaged { .. })), "at {at}: {found:?}");
            }
        }
    }
}
