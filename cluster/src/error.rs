//! Why a call failed, and what is known of its outcome.

use std::{io, path::PathBuf};

use crate::storage::StorageError;

/// For callers: fewer than a majority of the voters can reach each other, or this node reaches too few.
pub(crate) const NO_LEADER: &str =
    "no leader responded in time: GET /v1/cluster (`gogate cluster status`) shows which nodes respond";

/// Why a node could not take part. Each message is one line that names the thing and what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder cannot be used.
    #[error("data folder {path}: {problem}")]
    DataDir {
        /// Which folder.
        path: PathBuf,
        /// What is wrong and what to do.
        problem: String,
    },
    /// The store is damaged; it is left as it is, for inspection.
    #[error(
        "the store in {path} is damaged: {problem}; it is not used: move it away and restart, and the node copies the data from its peers"
    )]
    Damaged {
        /// Which file or folder.
        path: PathBuf,
        /// What was found.
        problem: String,
    },
    /// The peers refuse it.
    #[error("cannot join cluster `{cluster}`: {problem}")]
    Bootstrap {
        /// Which cluster.
        cluster: String,
        /// What they said and what to do.
        problem: String,
    },
}

/// What became of a proposal whose outcome is not an [`Outcome`](crate::state::Outcome).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was written: there is no leader to write to, or this node is shedding.
    #[error("{reason}; nothing was written")]
    NotDone {
        /// Why.
        reason: String,
    },
    /// It may have been written, or may yet be (P5).
    #[error("no response within {waited_ms} ms: the change may or may not have been written")]
    Unknown {
        /// How long was waited.
        waited_ms: u64,
    },
}

/// Why a read cannot be linearizable now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}; add `stale` to read this node's last known state")]
pub struct ReadError {
    /// Why.
    pub reason: String,
}

/// Why a change of the group was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManageError {
    /// There is no such node.
    #[error("{0}")]
    UnknownNode(String),
    /// It would be unsafe, or makes no sense as things are.
    #[error("{0}; nothing was changed")]
    Refused(String),
    /// Nothing was changed; it may be asked for again.
    #[error("{0}; nothing was changed")]
    NotDone(String),
    /// It may have been done, or may yet be.
    #[error("{0}; the change may or may not have been made: check the cluster's status")]
    Unknown(String),
}

// === impl StartError ===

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

// === impl ManageError ===

impl ManageError {
    /// Why, without what follows from it.
    pub(crate) fn reason(&self) -> &str {
        let (Self::UnknownNode(reason)
        | Self::Refused(reason)
        | Self::NotDone(reason)
        | Self::Unknown(reason)) = self;
        reason
    }
}
