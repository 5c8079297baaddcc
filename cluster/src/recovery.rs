//! Disaster recovery: creates a new cluster from one surviving disk after the majority is lost permanently.
//!
//! [`recover`] applies the whole log of a stopped node, and makes that node the only voter of a cluster with
//! a new UUID. Every peer call carries the UUID, so the old members can never communicate with the new
//! cluster. Their ids are not reused.
//!
//! The newest acknowledged writes may be lost, because they need not have reached this disk. Entries that are
//! not known to be committed are retained, because they may have been acknowledged.
//!
//! Recovery first saves the new UUID, then writes a snapshot with the new membership, and finally empties the
//! log. A crash in between therefore cannot leave the node in two clusters, and repeating the call completes
//! the recovery. With only the UUID saved, the node reaches none of its old members and cannot become a
//! leader.

use std::{collections::BTreeMap, path::Path};

use crate::{
    error::StartError,
    state::{Command, FORMAT, NewNode, NodeId, State},
    storage::{
        DataDir, Identity, Meta, Owner, Snapshot, StorageError,
        codec::{
            self, Batch, CodecError, EntryRecord, LogPosition, MembershipRecord, NodeRecord, PayloadRecord,
            SnapshotRecord,
        },
        is_catching_up,
        marker::Marker,
        new_uuid,
    },
};

const READ_BATCH_ENTRIES: u64 = 256;

/// The id prefix of the snapshots that recovery writes.
const RECOVERY_SNAPSHOT_PREFIX: &str = "recovered-";

/// A summary of the data directory from which a cluster can be recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster UUID that is currently stored in the data directory.
    pub cluster_uuid: String,
    /// This node's name.
    pub name: String,
    /// This node's id, which recovery does not change.
    pub node: NodeId,
    /// The index of the last log entry.
    pub last_log: u64,
    /// The last index that is known to be committed. Later entries may or may not have been acknowledged.
    pub committed: u64,
    /// The number of registered instances.
    pub instances: usize,
    /// The current version of the gateway document, or 0 if there is none.
    pub version: u64,
    /// The ids and names of the other members, which recovery removes permanently.
    pub others: BTreeMap<NodeId, String>,
}

/// A data directory with the state that results from replaying its whole log.
struct ReplayedDataDir {
    dir: DataDir,
    node: NodeId,
    last: LogPosition,
    committed: u64,
    state: State,
    membership: MembershipRecord,
}

/// Summarizes the data directory of a stopped node without changing its data.
pub fn survivor(data_dir: &Path) -> Result<Survivor, StartError> {
    Ok(ReplayedDataDir::open_and_replay(data_dir)?.survivor())
}

/// Returns whether the node of `data_dir` has ever caught up with its cluster. If not, the directory may hold any
/// earlier state of the cluster.
pub fn has_ever_caught_up(data_dir: &Path) -> bool {
    !is_catching_up(data_dir)
}

/// Checks that `data_dir` holds the data of the named node, so that a process which takes over from that node
/// does not start empty.
pub fn check_owner(data_dir: &Path, cluster_name: &str, name: &str) -> Result<(), StartError> {
    let identity = Identity::load(data_dir)?.ok_or_else(|| {
        let problem =
            "this node's data is not there: set node.name and node.data_dir to what they were".into();
        StorageError::Refused { path: data_dir.to_owned(), problem }
    })?;
    Ok(identity.check(data_dir, cluster_name, name)?)
}

/// Returns the name of the node that owns `data_dir`, or `None` if the directory has no identity.
///
/// # Errors
/// Returns an error if the identity file cannot be read.
pub fn owner_of(data_dir: &Path) -> Result<Option<String>, StartError> {
    Ok(Identity::load(data_dir)?.map(|identity| identity.name))
}

/// Returns whether the cluster that is stored in `data_dir` has other members. The node must not be running.
pub fn has_other_members(data_dir: &Path) -> Result<bool, StartError> {
    let Some(identity) = Identity::load(data_dir)? else { return Ok(false) };
    let Identity { node: Some(node), founders, cluster_name, name, learner, .. } = &identity else {
        return Ok(false);
    };
    let owner = Owner { cluster_name, name, learner: *learner, temporary: false, format: FORMAT };
    let (dir, _) = DataDir::open_or_copy(data_dir, owner)?;
    let (mut covered, mut membership) = (None, None);
    if let Some(snapshot) = dir.snapshots.newest()? {
        let record: SnapshotRecord = decode("a snapshot's description", &snapshot.meta)?;
        (covered, membership) = (record.last, Some(record.membership));
    }
    for_each_log_entry(&dir, |EntryRecord { position, payload }| {
        if let PayloadRecord::Membership(record) = payload
            && covered.is_none_or(|covered| position.index > covered.index)
        {
            membership = Some(record);
        }
        Ok(())
    })?;
    // Use the stored membership if there is one. Otherwise use the list of initial members, which has one
    // entry for a single-node cluster and none for a node that joined an existing cluster.
    Ok(membership.map_or(founders.len() != 1, |members| members.nodes.keys().any(|id| id != node)))
}

/// Makes the node in `data_dir` the only voter of a new cluster, and returns a summary of the recovered data.
pub fn recover(data_dir: &Path) -> Result<Survivor, StartError> {
    let mut replayed = ReplayedDataDir::open_and_replay(data_dir)?;
    let mut identity = replayed.dir.identity.clone();
    identity.cluster_uuid = Some(new_uuid());
    identity.founders = Vec::new();
    identity.learner = false;
    identity.votes_from = 0;
    identity.moves.clear();
    replayed.dir.save_identity(identity)?;
    let survivor = replayed.survivor();
    replayed.mark_other_members_removed();
    // Skip ahead in the change indexes and configuration versions, so that numbers which the lost members may
    // have issued are not issued again.
    replayed.state.skip_used_numbers();

    let ReplayedDataDir { mut dir, node, last, state, membership, .. } = replayed;
    let own = membership.nodes.get(&node).cloned().unwrap_or_else(|| NodeRecord {
        name: dir.identity.name.clone(),
        incarnation: dir.identity.incarnation,
        ..NodeRecord::default()
    });
    let record = SnapshotRecord {
        last: Some(last),
        membership_at: Some(last),
        membership: MembershipRecord { voters: vec![[node].into()], nodes: [(node, own)].into() },
        id: format!("{RECOVERY_SNAPSHOT_PREFIX}{}", last.index),
    };
    let snapshot = Snapshot {
        index: last.index,
        meta: codec::encode(&record),
        state: codec::encode_state(&state.freeze()),
    };
    dir.snapshots.write(&snapshot)?;
    let position = codec::encode(&last);
    dir.log.put(Meta::Purged, Some(&position))?;
    dir.log.put(Meta::Committed, Some(&position))?;
    dir.log.barrier()?;
    dir.log.purge(last.index)?;
    dir.log.barrier()?;
    // The recovered state is the new cluster's state, even if this node never caught up with the old cluster.
    dir.mark_caught_up()?;
    Marker::Removed.remove(data_dir)?;
    Ok(survivor)
}

impl ReplayedDataDir {
    fn open_and_replay(data_dir: &Path) -> Result<Self, StartError> {
        let refused = |problem: String| StartError::DataDir { path: data_dir.to_owned(), problem };
        let dir = DataDir::open_existing(data_dir)?;
        let Some(node) = dir.identity.node else {
            return Err(refused(
                "its node was never part of a cluster: there is nothing to recover".to_owned(),
            ));
        };
        let mut state = State::default();
        let mut membership = MembershipRecord::default();
        let mut last = None;
        let mut was_interrupted = false;
        if let Some(snapshot) = dir.snapshots.newest()? {
            let record: SnapshotRecord = decode("a snapshot's description", &snapshot.meta)?;
            state = codec::decode_state(&snapshot.state).map_err(|error| decode_error(&error))?;
            was_interrupted = record.id.starts_with(RECOVERY_SNAPSHOT_PREFIX);
            (last, membership) = (record.last, record.membership);
        }
        let indexes = dir.log.indexes();
        was_interrupted &= !indexes.is_empty() && last.is_some_and(|last| indexes.start <= last.index);
        for_each_log_entry(&dir, |EntryRecord { position, payload }| {
            if last.is_some_and(|last: LogPosition| position.index <= last.index) {
                return Ok(());
            }
            last = Some(position);
            match payload {
                PayloadRecord::Blank => {}
                PayloadRecord::Membership(record) => membership = record,
                PayloadRecord::Batch(batch) => {
                    let Batch { since_tick_ms, commands } = decode("a batch of commands", &batch)?;
                    for command in commands {
                        state.apply(command, since_tick_ms, &mut Vec::new());
                    }
                }
            }
            Ok(())
        })?;
        let Some(last) = last else {
            return Err(refused("its node never committed anything: there is nothing to recover".to_owned()));
        };
        if state.members().is_retired(node) {
            return Err(refused(format!(
                "node {node} was removed from its cluster: the cluster cannot be recovered from it"
            )));
        }
        if !was_interrupted && membership.nodes.keys().eq([&node]) && membership.voters == [[node].into()] {
            return Err(refused(format!(
                "node {node} is the only member of its cluster: start it, there is nothing to recover"
            )));
        }
        let committed = match dir.log.get(Meta::Committed)? {
            Some(bytes) => decode::<LogPosition>("a position", &bytes)?.index,
            None => 0,
        };
        Ok(Self { dir, node, last, committed, state, membership })
    }

    fn survivor(&self) -> Survivor {
        let identity = &self.dir.identity;
        let others = self.membership.nodes.iter().filter(|(id, _)| **id != self.node);
        Survivor {
            cluster: identity.cluster_name.clone(),
            cluster_uuid: identity.cluster_uuid.clone().unwrap_or_default(),
            name: identity.name.clone(),
            node: self.node,
            last_log: self.last.index,
            committed: self.committed.min(self.last.index),
            instances: self.state.registry().len(),
            version: self.state.documents().current_version(),
            others: others.map(|(id, record)| (*id, record.name.clone())).collect(),
        }
    }

    /// Retires the ids of all other members so that they are never reused, including initial members that the
    /// state has not recorded yet.
    fn mark_other_members_removed(&mut self) {
        for (id, record) in &self.membership.nodes {
            let admit = NewNode { name: record.name.clone(), incarnation: record.incarnation, id: Some(*id) };
            self.state.apply(Command::AdmitNode(admit), 0, &mut Vec::new());
        }
        let others: Vec<_> = self.state.members().ids().filter(|id| *id != self.node).collect();
        for node in others {
            self.state.apply(Command::RetireNode { node }, 0, &mut Vec::new());
        }
    }
}

/// Calls `visit` for each log entry, in order.
fn for_each_log_entry(
    dir: &DataDir,
    mut visit: impl FnMut(EntryRecord) -> Result<(), StartError>,
) -> Result<(), StartError> {
    let indexes = dir.log.indexes();
    let mut from = indexes.start;
    while from < indexes.end {
        let records = dir.log.read(from..indexes.end.min(from + READ_BATCH_ENTRIES))?;
        if records.is_empty() {
            break;
        }
        from += records.len() as u64;
        for bytes in records {
            visit(decode("an entry", &bytes)?)?;
        }
    }
    Ok(())
}

fn decode<T: serde::de::DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, StartError> {
    codec::decode(what, bytes).map_err(|error| decode_error(&error))
}

fn decode_error(error: &CodecError) -> StartError {
    StorageError::from_codec_error("the node's data folder", error).into()
}
