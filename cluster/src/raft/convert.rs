//! Conversions between openraft's types, the stored records and the gRPC messages.

use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, SnapshotMeta, StorageError, StorageIOError,
    StoredMembership, Vote,
};

use gogate_proto::v1;
use serde::{Deserialize, Serialize};

use super::types::{Proposal, TypeConfig};
use crate::{
    state::{self, NodeId},
    storage::codec::{
        self, EntryRecord, LogPosition, MembershipRecord, NodeRecord, PayloadRecord, VoteRecord,
    },
};

/// The error type of openraft's storage traits.
pub(super) type RaftStorageError = StorageError<NodeId>;

pub(super) fn position_from_log_id(id: LogId<NodeId>) -> LogPosition {
    LogPosition { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(super) fn log_id_from_position(position: LogPosition) -> LogId<NodeId> {
    LogId::new(CommittedLeaderId::new(position.term, position.node), position.index)
}

pub(super) fn vote_to_record(vote: &Vote<NodeId>) -> VoteRecord {
    VoteRecord { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(super) fn vote_from_record(record: VoteRecord) -> Vote<NodeId> {
    match record.committed {
        true => Vote::new_committed(record.term, record.node),
        false => Vote::new(record.term, record.node),
    }
}

pub(super) fn entry_to_record(entry: &Entry<TypeConfig>) -> EntryRecord {
    let payload = match &entry.payload {
        EntryPayload::Blank => PayloadRecord::Blank,
        EntryPayload::Normal(proposal) => PayloadRecord::Batch(proposal.batch.clone()),
        EntryPayload::Membership(membership) => PayloadRecord::Membership(membership_to_record(membership)),
    };
    EntryRecord { position: position_from_log_id(entry.log_id), payload }
}

/// Returns the hash of an entry as the log stores it.
pub(super) fn entry_digest(entry: &Entry<TypeConfig>) -> [u8; 32] {
    state::digest(&codec::encode(&entry_to_record(entry)))
}

pub(super) fn entry_from_record(record: EntryRecord) -> Entry<TypeConfig> {
    let payload = match record.payload {
        PayloadRecord::Blank => EntryPayload::Blank,
        PayloadRecord::Batch(batch) => EntryPayload::Normal(Proposal { batch, appended: None }),
        PayloadRecord::Membership(record) => EntryPayload::Membership(membership_from_record(record)),
    };
    Entry { log_id: log_id_from_position(record.position), payload }
}

pub(super) fn membership_to_record(
    membership: &openraft::Membership<NodeId, NodeRecord>,
) -> MembershipRecord {
    MembershipRecord {
        voters: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
    }
}

pub(super) fn membership_from_record(record: MembershipRecord) -> openraft::Membership<NodeId, NodeRecord> {
    openraft::Membership::new(record.voters, record.nodes)
}

pub(super) fn stored_membership_from_record(
    at: Option<LogPosition>,
    record: MembershipRecord,
) -> StoredMembership<NodeId, NodeRecord> {
    StoredMembership::new(at.map(log_id_from_position), membership_from_record(record))
}

/// The serialized metadata of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotRecord {
    pub(super) last: Option<LogPosition>,
    pub(super) membership_at: Option<LogPosition>,
    pub(super) membership: MembershipRecord,
    pub(super) id: String,
}

pub(super) fn snapshot_meta_to_record(meta: &SnapshotMeta<NodeId, NodeRecord>) -> SnapshotRecord {
    SnapshotRecord {
        last: meta.last_log_id.map(position_from_log_id),
        membership_at: meta.last_membership.log_id().map(position_from_log_id),
        membership: membership_to_record(meta.last_membership.membership()),
        id: meta.snapshot_id.clone(),
    }
}

pub(super) fn snapshot_meta_from_record(record: SnapshotRecord) -> SnapshotMeta<NodeId, NodeRecord> {
    SnapshotMeta {
        last_log_id: record.last.map(log_id_from_position),
        last_membership: stored_membership_from_record(record.membership_at, record.membership),
        snapshot_id: record.id,
    }
}

pub(super) fn storage_read_error(error: &(impl std::error::Error + 'static)) -> RaftStorageError {
    StorageIOError::read(openraft::AnyError::new(error)).into()
}

pub(super) fn storage_write_error(error: &(impl std::error::Error + 'static)) -> RaftStorageError {
    StorageIOError::write(openraft::AnyError::new(error)).into()
}

// === gRPC messages ===

pub(super) fn vote_to_message(vote: &Vote<NodeId>) -> v1::Vote {
    v1::Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(super) fn vote_from_message(message: &v1::Vote) -> Vote<NodeId> {
    vote_from_record(VoteRecord { term: message.term, node: message.node, committed: message.committed })
}

pub(super) fn log_id_to_message(id: LogId<NodeId>) -> v1::LogId {
    v1::LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(super) fn log_id_from_message(message: &v1::LogId) -> LogId<NodeId> {
    log_id_from_position(log_position_from_message(message))
}

pub(crate) fn log_position_from_message(message: &v1::LogId) -> LogPosition {
    LogPosition { term: message.term, node: message.node, index: message.index }
}
