//! The interface of a log store, implemented by `sled` and `memory`.

use std::{ops::Range, time::Duration};

use bytes::Bytes;

use super::error::StorageError;

/// The keys of the metadata that is stored with the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Meta {
    /// The node's latest Raft vote.
    Vote,
    /// The last known commit position. It is only a hint, so it is written without a sync.
    Committed,
    /// The last log id that was purged.
    Purged,
}

impl Meta {
    pub(crate) const ALL: [Self; 3] = [Self::Vote, Self::Committed, Self::Purged];
}

/// A log of consecutively numbered records, with a few metadata values.
///
/// Writes are visible to reads immediately, reach the disk in call order, and are durable after the next
/// [`LogStore::barrier`]. Only one thread may write at a time, but any thread may read. All calls block.
pub trait LogStore: Send + Sync + 'static {
    /// Returns the range of stored indexes, or `0..0` if the log is empty.
    fn indexes(&self) -> Range<u64>;
    /// Returns the index of the first record. An empty log returns the index after the last purged record, or
    /// 0 if the store does not track that.
    fn first(&self) -> u64 {
        self.indexes().start
    }
    /// Appends records. `first` must follow the last stored index, unless the log is empty.
    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError>;
    /// Removes every record from `index` on.
    fn truncate(&self, index: u64) -> Result<(), StorageError>;
    /// Removes every record up to and including `index`.
    fn purge(&self, index: u64) -> Result<(), StorageError>;
    /// Returns the stored records within `range`, in order.
    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError>;
    /// Returns the first stored records within `range`, up to about `bytes_max` bytes. The first record is returned
    /// whatever its size.
    fn read_limited(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Bytes>, StorageError> {
        let (mut records, mut bytes) = (self.read(range)?, 0);
        records.retain(|record| {
            bytes += record.len();
            bytes - record.len() <= bytes_max
        });
        Ok(records)
    }
    /// Returns the size of the log's files, which can still contain purged records. Returns 0 if the store does not
    /// track that.
    fn disk_bytes(&self) -> u64 {
        0
    }
    /// Stores a metadata value, or removes it if `value` is `None`.
    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError>;
    /// Returns a metadata value.
    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError>;
    /// Blocks until all earlier writes are durable.
    fn barrier(&self) -> Result<(), StorageError>;
    /// Returns how long the caller must wait before it syncs the log. A simulated disk reports its latency
    /// here, because it cannot block in virtual time.
    fn barrier_delay(&self) -> Option<Duration> {
        None
    }
}
