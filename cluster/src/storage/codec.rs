//! The records in which Raft's log, votes and snapshots are stored and sent, and the functions that encode them.
//!
//! These records always use the oldest format, so that every build can read them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use gogate_state::{
    FORMAT, OLDEST,
    codec::{Batch, CodecError, decode, encode, encode_in, format_of},
    decode_state, encode_state,
};
pub(crate) use gogate_state::{
    HashCheckpoints, NodeId,
    codec::{decode_start, encode_after},
    digest, truncate_digest,
};
use serde::{Deserialize, Serialize};

/// The position of an entry in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The id of the leader that created the entry.
    pub node: NodeId,
    /// The entry's log index.
    pub index: u64,
}

/// The stored form of a Raft vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRecord {
    /// The term of the vote.
    pub term: u64,
    /// The candidate that received the vote.
    pub node: NodeId,
    /// Whether a majority voted for the candidate.
    pub committed: bool,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRecord {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// The entry's content.
    pub payload: PayloadRecord,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PayloadRecord {
    /// The empty entry with which a leader begins its term.
    Blank,
    /// An encoded [`Batch`].
    Batch(Bytes),
    /// A new membership of the Raft group.
    Membership(MembershipRecord),
}

/// The members of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MembershipRecord {
    /// The voters. There are two sets during a membership change (joint consensus).
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, learners included.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
}

/// The name and the addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's stable, unique name.
    pub name: String,
    /// The `host:port` of the node's gRPC service for peers.
    pub peer: String,
    /// The `host:port` of the node's admin API.
    pub admin: String,
    /// The random number that identifies the node's data directory.
    pub incarnation: u64,
}

/// The serialized metadata of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub(crate) last: Option<LogPosition>,
    pub(crate) membership_at: Option<LogPosition>,
    pub(crate) membership: MembershipRecord,
    /// Distinguishes the transfers of different snapshot files.
    pub(crate) id: String,
}
