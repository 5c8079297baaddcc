//! The file `clone`, which exists while the data directory is known to be a copy of that of a running member.
//!
//! The file contains the explanation that the node shows to the operator.

use std::path::Path;

use super::{disk::disk, error::StorageError};

const FILE_NAME: &str = "clone";

/// Returns the explanation if the file exists, even if the file cannot be read.
pub(crate) fn read(data_dir: &Path) -> Option<String> {
    let path = data_dir.join(FILE_NAME);
    disk().exists(&path).then(|| match disk().read(&path) {
        Ok(text) => String::from_utf8_lossy(&text).into_owned(),
        Err(error) => format!("{} marks this node as a copy, but cannot be read: {error}", path.display()),
    })
}

pub(crate) fn create(data_dir: &Path, explanation: &str) -> Result<(), StorageError> {
    disk().replace(&data_dir.join(FILE_NAME), explanation.as_bytes())
}

/// Removes the file durably, if it exists.
pub(crate) fn remove(data_dir: &Path) -> Result<(), StorageError> {
    let path = data_dir.join(FILE_NAME);
    if disk().exists(&path) {
        disk().remove_file(&path).map_err(|source| StorageError::Io { path, source })?;
    }
    disk().sync_directory(data_dir)
}
