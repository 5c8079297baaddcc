//! The application types with which openraft is instantiated.

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;

use crate::{
    state::{NodeId, Outcome},
    storage::{OpenFile, codec::NodeRecord},
};

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcomes,
        NodeId = NodeId,
        Node = NodeRecord,
        SnapshotData = Box<dyn OpenFile>,
);

/// The payload of a log entry: an encoded batch of commands.
#[derive(Debug, Clone)]
pub(crate) struct Proposal {
    pub(crate) batch: Bytes,
    /// A flag that the log store sets when it receives this entry. If a proposal fails with the flag unset,
    /// it was not written and can be retried.
    pub(super) appended: Option<Arc<AtomicBool>>,
}

/// The outcomes of one entry's commands, in order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcomes(pub(crate) Vec<Outcome>);
