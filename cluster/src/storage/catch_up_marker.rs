//! The file `catching-up`, which exists until the node has caught up with its cluster for the first time.
//!
//! The file is on the disk before the first log entry, so that a node which is killed during its first
//! replication still knows that its state is incomplete. Data directories of earlier releases have no such file.
//! The file also exists while a node that is behind has replaced its own last state with a snapshot.

use std::path::Path;

use super::{disk::disk, error::StorageError};

const FILE_NAME: &str = "catching-up";

/// The file's text, which only informs the operator.
const CONTENTS: &[u8] =
    b"This node has not caught up with its cluster yet, and serves nothing until it has.\n";

pub(crate) fn exists(data_dir: &Path) -> bool {
    disk().exists(&data_dir.join(FILE_NAME))
}

/// Creates the file durably. An existing file is synced too, because a crash may have interrupted its creation.
pub(super) fn create(data_dir: &Path) -> Result<(), StorageError> {
    let path = data_dir.join(FILE_NAME);
    disk().write(&path, &[CONTENTS]).map_err(|source| StorageError::Io { path, source })?;
    disk().sync_directory(data_dir)
}

/// Removes the file durably, if it exists.
pub(super) fn remove(data_dir: &Path) -> Result<(), StorageError> {
    if exists(data_dir) {
        let path = data_dir.join(FILE_NAME);
        disk().remove_file(&path).map_err(|source| StorageError::Io { path, source })?;
    }
    disk().sync_directory(data_dir)
}
