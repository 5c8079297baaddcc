//! Conversions between openraft's types, the stored records and the gRPC messages.

use gogate_proto::v1;
use openraft::{EntryPayload, impls::leader_id_adv::LeaderId};

use super::{
    machine::{CommittedEntry, StateMachine},
    types::{Entry, LogId, Proposal, SnapshotMeta, StoredMembership, Vote},
};
use crate::{
    platform,
    storage::codec::{
        self, CodecError, EntryRecord, LogPosition, MembershipRecord, NodeId, NodeRecord, PayloadRecord,
        SnapshotRecord, VoteRecord,
    },
};

pub(super) fn position_from_log_id(id: LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(super) fn log_id_from_position(position: LogPosition) -> LogId {
    LogId::new(LeaderId { term: position.term, node_id: position.node }, position.index)
}

pub(super) fn vote_to_record(vote: &Vote) -> VoteRecord {
    VoteRecord { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(super) fn vote_from_record(record: VoteRecord) -> Vote {
    match record.committed {
        true => Vote::new_committed(record.term, record.node),
        false => Vote::new(record.term, record.node),
    }
}

pub(super) fn entry_to_record(entry: &Entry) -> EntryRecord {
    let payload = match &entry.payload {
        EntryPayload::Blank => PayloadRecord::Blank,
        EntryPayload::Normal(proposal) => PayloadRecord::Batch(proposal.0.clone()),
        EntryPayload::Membership(membership) => PayloadRecord::Membership(membership_to_record(membership)),
    };
    EntryRecord { position: position_from_log_id(entry.log_id), payload }
}

/// Decodes the commands of an entry, if it has any.
pub(super) fn decode_batch<M: StateMachine>(entry: &Entry) -> Result<Option<M::Batch>, CodecError> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return Ok(None) };
    codec::decode("a batch of commands", &proposal.0).map(Some)
}

pub(super) fn decode_entry<M: StateMachine>(entry: &Entry) -> Result<CommittedEntry<M>, CodecError> {
    Ok(CommittedEntry {
        position: position_from_log_id(entry.log_id),
        digest: codec::digest(&codec::encode(&entry_to_record(entry))),
        batch: decode_batch::<M>(entry)?,
    })
}

pub(super) fn entry_from_record(record: EntryRecord) -> Entry {
    let payload = match record.payload {
        PayloadRecord::Blank => EntryPayload::Blank,
        PayloadRecord::Batch(batch) => EntryPayload::Normal(Proposal(batch)),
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
    let MembershipRecord { voters, nodes } = record;
    // Every stored voter has a record. The fallback only avoids a panic on a peer's malformed message.
    openraft::Membership::new(voters.clone(), nodes)
        .unwrap_or_else(|_| openraft::Membership::new_with_defaults(voters, []))
}

pub(super) fn stored_membership_from_record(
    at: Option<LogPosition>,
    record: MembershipRecord,
) -> StoredMembership {
    StoredMembership::new(at.map(log_id_from_position), membership_from_record(record))
}

pub(super) fn snapshot_meta_to_record(meta: &SnapshotMeta) -> SnapshotRecord {
    SnapshotRecord {
        last: meta.last_log_id.map(position_from_log_id),
        membership_at: meta.last_membership.log_id().map(position_from_log_id),
        membership: membership_to_record(meta.last_membership.membership()),
        id: format!("{}-{:08x}", meta.last_log_id.map_or(0, |id| id.index), platform::random::<u32>()),
    }
}

pub(super) fn snapshot_meta_from_record(record: SnapshotRecord) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: record.last.map(log_id_from_position),
        last_membership: stored_membership_from_record(record.membership_at, record.membership),
    }
}

// === gRPC messages ===

pub(super) fn vote_to_message(vote: &Vote) -> v1::Vote {
    v1::Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(super) fn vote_from_message(message: &v1::Vote) -> Vote {
    vote_from_record(VoteRecord { term: message.term, node: message.node, committed: message.committed })
}

pub(super) fn log_id_to_message(id: LogId) -> v1::LogId {
    v1::LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(super) fn log_id_from_message(message: &v1::LogId) -> LogId {
    log_id_from_position(log_position_from_message(message))
}

pub(crate) fn log_position_from_message(message: &v1::LogId) -> LogPosition {
    LogPosition { term: message.term, node: message.node, index: message.index }
}
