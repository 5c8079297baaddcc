//! The error type of the storage layer.

use std::path::PathBuf;

use super::codec;

/// An error while accessing the data directory.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// An I/O operation failed, for example on a full or read-only disk.
    #[error("{path}: {source}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Stored data is corrupt or missing.
    #[error("{path}: {problem}")]
    Damaged {
        /// The affected file or directory.
        path: PathBuf,
        /// A description of the damage.
        problem: String,
    },
    /// The data belongs to another node or cluster, or has a format that this build does not support.
    #[error("{path}: {problem}")]
    Refused {
        /// The affected file or directory.
        path: PathBuf,
        /// The reason, with advice for the operator.
        problem: String,
    },
}

impl StorageError {
    /// Converts an error from decoding `path`. An unsupported format version becomes `Refused` rather than
    /// `Damaged`, because the data is intact.
    pub(crate) fn from_codec_error(path: impl Into<PathBuf>, error: &codec::CodecError) -> Self {
        let (path, problem) = (path.into(), error.to_string());
        match error {
            codec::CodecError::Newer { .. } | codec::CodecError::Older { .. } => {
                Self::Refused { path, problem }
            }
            codec::CodecError::Malformed { .. } => Self::Damaged { path, problem },
        }
    }
}
