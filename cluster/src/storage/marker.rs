//! Files whose existence records that a node may not act as a member, so that the node still knows that after a restart.
//!
//! Each file contains an explanation for the operator.

use std::path::Path;

use super::{disk::disk, error::StorageError};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Marker {
    /// The data directory is a copy of that of a running member.
    Clone,
    /// A peer has reported that the node was removed, which the node's own log does not show.
    Removed,
}

impl Marker {
    fn file_name(self) -> &'static str {
        match self {
            Self::Clone => "clone",
            Self::Removed => "removed",
        }
    }

    /// Returns the explanation if the file exists, even if the file cannot be read.
    pub(crate) fn read(self, data_dir: &Path) -> Option<String> {
        let path = data_dir.join(self.file_name());
        disk().exists(&path).then(|| match disk().read(&path) {
            Ok(text) => String::from_utf8_lossy(&text).into_owned(),
            Err(error) => format!("{} excludes this node, but cannot be read: {error}", path.display()),
        })
    }

    pub(crate) fn create(self, data_dir: &Path, explanation: &str) -> Result<(), StorageError> {
        disk().replace(&data_dir.join(self.file_name()), explanation.as_bytes())
    }

    /// Removes the file durably, if it exists.
    pub(crate) fn remove(self, data_dir: &Path) -> Result<(), StorageError> {
        let path = data_dir.join(self.file_name());
        if disk().exists(&path) {
            disk().remove_file(&path).map_err(|source| StorageError::Io { path, source })?;
        }
        disk().sync_directory(data_dir)
    }
}
