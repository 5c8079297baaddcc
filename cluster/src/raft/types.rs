//! The application types with which openraft is instantiated.

use std::{any::Any, fmt};

use bytes::Bytes;
use openraft::type_config::alias;

use crate::storage::{
    OpenFile,
    codec::{NodeId, NodeRecord},
};

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcomes,
        NodeId = NodeId,
        Node = NodeRecord,
);

pub(super) type Entry = alias::EntryOf<TypeConfig>;
pub(super) type LogId = alias::LogIdOf<TypeConfig>;
pub(super) type Vote = alias::VoteOf<TypeConfig>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = alias::SnapshotOf<TypeConfig, Box<dyn OpenFile>>;

/// The outcomes of one entry's commands. Their type is erased, so that the log and the network do not depend on
/// the state machine.
pub(crate) type Outcomes = Box<dyn Any + Send + Sync>;

/// The payload of a log entry: an encoded batch of commands.
#[derive(Debug, Clone)]
pub(crate) struct Proposal(pub(crate) Bytes);

impl fmt::Display for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a batch of {} bytes", self.0.len())
    }
}
