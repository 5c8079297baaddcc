//! What the library is asked to carry, and what comes back.

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;

use crate::{
    state::{NodeId, Outcome},
    storage::{OpenFile, codec::NodeRecord},
};

openraft::declare_raft_types!(
    /// What the library is asked to carry.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcomes,
        NodeId = NodeId,
        Node = NodeRecord,
        SnapshotData = Box<dyn OpenFile>,
);

/// An encoded batch on its way into the log.
#[derive(Debug, Clone)]
pub(crate) struct Proposal {
    pub(crate) batch: Bytes,
    /// Set when the log store is handed the entry: until then it is certain that nothing was written.
    pub(super) appended: Option<Arc<AtomicBool>>,
}

/// What became of the commands of one entry, in order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcomes(pub(crate) Vec<Outcome>);
