//! The storage backend, selected per thread. It is the real file system with a sled log, unless a test
//! installs a simulated disk.

use std::{cell::RefCell, io, path::Path, sync::Arc};

use super::{
    error::StorageError,
    files::Files,
    log::LogStore,
    os_files::{OsFiles, evict_from_page_cache},
    sled::SledLog,
};

thread_local! {
    static THREAD_DISK: RefCell<Arc<dyn Disk>> = RefCell::new(Arc::new(OsFiles));
}

/// A file system that can also open Raft logs. Each log is a directory, which can be renamed, copied and
/// removed while the log is closed.
pub trait Disk: Files {
    /// Returns whether a log was created at `path`.
    fn has_log(&self, path: &Path) -> bool;

    /// Opens or creates the log at `path`.
    fn open_log(&self, path: &Path) -> Result<Arc<dyn LogStore>, StorageError>;

    /// Makes the next reads of the log at `path` come from the device, and not from the page cache.
    fn drop_cached_log(&self, path: &Path) -> Result<(), StorageError>;

    /// Returns an error if the disk has no space for a copy of the log at `path`.
    fn check_space_for_copy(&self, path: &Path) -> Result<(), StorageError>;

    /// Returns the free space of the file system that contains `path`, or `None` if it is unknown or unlimited.
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }
}

/// Makes all cluster code on this thread use `disk`.
pub fn install_disk(disk: Arc<dyn Disk>) {
    THREAD_DISK.set(disk);
}

/// Returns this thread's storage backend, which is the real file system except in simulation tests.
pub(super) fn disk() -> Arc<dyn Disk> {
    THREAD_DISK.with_borrow(Arc::clone)
}

impl Disk for OsFiles {
    fn has_log(&self, path: &Path) -> bool {
        SledLog::exists(path)
    }

    fn open_log(&self, path: &Path) -> Result<Arc<dyn LogStore>, StorageError> {
        Ok(Arc::new(SledLog::open(path)?))
    }

    fn drop_cached_log(&self, path: &Path) -> Result<(), StorageError> {
        evict_from_page_cache(&path.join("db"))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation for the operating system")]
    fn check_space_for_copy(&self, path: &Path) -> Result<(), StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        // Skip the free-space check if the log file is missing. Opening the log reports that error later.
        let Ok(file) = std::fs::metadata(path.join("db")) else { return Ok(()) };
        if self.free_bytes(path).is_none_or(|free| free >= file.len()) {
            return Ok(());
        }
        let problem = format!("rewriting it needs {} MiB of free disk space", file.len().div_ceil(1 << 20));
        Err(io(io::Error::new(io::ErrorKind::StorageFull, problem)))
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        // An unlimited tmpfs reports no size.
        let space = rustix::fs::statvfs(path).ok().filter(|space| space.f_blocks > 0)?;
        Some(space.f_bavail.saturating_mul(space.f_frsize))
    }
}
