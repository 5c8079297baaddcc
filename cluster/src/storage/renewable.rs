//! A log that can be replaced with a copy of its newest records while it is in use.
//!
//! The copy is made in the background. Only the last records and the switch delay the log's writer, by two syncs. The files
//! and their recovery after a crash are those of [`renewal`](super::renewal), which every release understands.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::RwLock;

use super::{
    disk::disk,
    error::StorageError,
    log::{LogStore, Meta},
    renewal::{copy_metadata, copy_records, new_and_old_paths},
};

pub(crate) struct RenewableLog {
    path: PathBuf,
    current: RwLock<Arc<dyn LogStore>>,
}

/// An unfinished copy of a [`RenewableLog`].
pub(crate) struct LogCopy {
    log: Arc<dyn LogStore>,
    /// The index of the next record to copy.
    next: u64,
}

impl RenewableLog {
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        Ok(Self { path: path.to_owned(), current: RwLock::new(disk().open_log(path)?) })
    }

    /// Returns the space that the log can use, including its present size. Returns `None` if that is unlimited.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        Some(disk().free_bytes(&self.path)?.saturating_add(self.disk_bytes()))
    }

    /// Creates an empty copy that will begin with the record `first`.
    pub(crate) fn begin_copy(&self, first: u64) -> Result<LogCopy, StorageError> {
        self.remove_other_generations()?;
        let log = disk().open_log(&new_and_old_paths(&self.path).0)?;
        disk().sync_parent(&self.path)?;
        Ok(LogCopy { log, next: first })
    }

    /// Copies the records before `end` durably, and returns their size. Those records must never be truncated.
    pub(crate) fn extend_copy(&self, copy: &mut LogCopy, end: u64) -> Result<usize, StorageError> {
        let bytes = copy_records(self, &*copy.log, copy.next..end, &self.path)?;
        copy.next = copy.next.max(end);
        copy.log.barrier().map(|()| bytes)
    }

    /// Copies the remaining records and the metadata durably. The log must not be written between this call and
    /// [`Self::switch_to`].
    pub(crate) fn complete_copy(&self, copy: &mut LogCopy) -> Result<(), StorageError> {
        copy_metadata(self, &*copy.log)?;
        self.extend_copy(copy, self.indexes().end).map(drop)
    }

    /// Makes a complete copy the log, and returns the previous store. After an error, the log must not be written again.
    pub(crate) fn switch_to(&self, copy: LogCopy) -> Result<Arc<dyn LogStore>, StorageError> {
        let (disk, (new, old)) = (disk(), new_and_old_paths(&self.path));
        disk.rename(&self.path, &old)
            .and_then(|()| disk.rename(&new, &self.path))
            .map_err(|source| StorageError::Io { path: self.path.clone(), source })?;
        disk.sync_parent(&self.path)?;
        Ok(std::mem::replace(&mut *self.current.write(), copy.log))
    }

    /// Removes the files of a replaced log and of an abandoned copy.
    pub(crate) fn remove_other_generations(&self) -> Result<(), StorageError> {
        let (new, old) = new_and_old_paths(&self.path);
        [new, old].into_iter().try_for_each(|path| {
            disk().remove_directory(&path).map_err(|source| StorageError::Io { path, source })
        })
    }

    fn current(&self) -> Arc<dyn LogStore> {
        self.current.read().clone()
    }
}

impl LogStore for RenewableLog {
    fn indexes(&self) -> Range<u64> {
        self.current().indexes()
    }

    fn first(&self) -> u64 {
        self.current().first()
    }

    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError> {
        self.current().append(first, records)
    }

    fn truncate(&self, index: u64) -> Result<(), StorageError> {
        self.current().truncate(index)
    }

    fn purge(&self, index: u64) -> Result<(), StorageError> {
        self.current().purge(index)
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError> {
        self.current().read(range)
    }

    fn read_limited(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Bytes>, StorageError> {
        self.current().read_limited(range, bytes_max)
    }

    fn disk_bytes(&self) -> u64 {
        self.current().disk_bytes()
    }

    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError> {
        self.current().put(meta, value)
    }

    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError> {
        self.current().get(meta)
    }

    fn barrier(&self) -> Result<(), StorageError> {
        self.current().barrier()
    }

    fn barrier_delay(&self) -> Option<Duration> {
        self.current().barrier_delay()
    }
}
