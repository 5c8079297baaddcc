//! The errors of the public API. Write errors distinguish a definite failure from an unknown outcome.

use std::{io, path::PathBuf};

use crate::{state::RecordRefusal, storage::StorageError};

/// The error message for a request that reached no leader, because the cluster has no quorum or this node is
/// partitioned.
pub(crate) const NO_LEADER_MESSAGE: &str =
    "no leader responded in time: GET /v1/cluster (`gogate cluster status`) shows which nodes respond";

/// An error that prevents a node from starting. Each message is one line with the cause and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error("data folder {path}: {problem}")]
    DataDir {
        /// The path of the data directory.
        path: PathBuf,
        /// The cause of the error and its remedy.
        problem: String,
    },
    /// The store is damaged; it is left as it is, for inspection.
    #[error(
        "the store in {path} is damaged: {problem}; the whole data directory is not used: move it away and restart, and the node copies the data from its peers"
    )]
    Damaged {
        /// The damaged file or directory.
        path: PathBuf,
        /// A description of the damage.
        problem: String,
    },
    /// This node cannot form or join the cluster, for example because the peers refuse it.
    #[error("cannot join cluster `{cluster}`: {problem}")]
    Bootstrap {
        /// The name of the cluster.
        cluster: String,
        /// The cause of the error and its remedy.
        problem: String,
    },
}

/// The error of a proposal that returned no [`Outcome`](crate::state::Outcome).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was written, for example because there is no leader or this node is overloaded.
    #[error("{reason}; nothing was written")]
    NotDone {
        /// The reason why the command was not written.
        reason: String,
    },
    /// The command may have been written, or may still be written later.
    #[error("no response within {waited_ms} ms: the change may or may not have been written")]
    Unknown {
        /// The time that was spent waiting for the outcome, in milliseconds.
        waited_ms: u64,
    },
}

/// The error of a write to the record tables.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The write was committed as a refusal, and changed nothing.
    #[error(transparent)]
    Refused(#[from] RecordRefusal),
    /// The write was not committed, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The error of a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}; add `stale` to read this node's last known state")]
pub struct ReadError {
    /// The reason why the read could not be confirmed.
    pub reason: String,
}

/// The error of an administrative operation, such as a membership change or a restore.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManageError {
    /// There is no such node.
    #[error("{0}")]
    UnknownNode(String),
    /// The change is unsafe or invalid in the cluster's current state.
    #[error("{0}; nothing was changed")]
    Refused(String),
    /// Nothing was changed, and the request can be retried.
    #[error("{0}; nothing was changed")]
    NotDone(String),
    /// The change may have been made, or may still be made later.
    #[error("{0}; the change may or may not have been made: check the cluster's status")]
    Unknown(String),
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { path, source } if source.kind() == io::ErrorKind::PermissionDenied => {
                let user = rustix::process::geteuid().as_raw();
                let problem =
                    format!("{source}: user {user} runs gogate, so make it theirs with `chown -R {user}`");
                Self::DataDir { path, problem }
            }
            StorageError::Io { path, source } => Self::DataDir { path, problem: source.to_string() },
            StorageError::Refused { path, problem } => Self::DataDir { path, problem },
            StorageError::Damaged { path, problem } => Self::Damaged { path, problem },
        }
    }
}

impl ManageError {
    /// Returns the error's cause without the suffix that `Display` adds, such as "nothing was changed".
    pub(crate) fn reason(&self) -> &str {
        let (Self::UnknownNode(reason)
        | Self::Refused(reason)
        | Self::NotDone(reason)
        | Self::Unknown(reason)) = self;
        reason
    }
}
