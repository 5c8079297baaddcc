//! What a log on a disk can do. Neighbours: `sled` and `memory` are two, `raft::log_store` writes.

use std::{ops::Range, time::Duration};

use bytes::Bytes;

use super::error::StorageError;

/// The small values that are kept beside the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Meta {
    /// Who was voted for in which term.
    Vote,
    /// How far the log was known to be committed: a hint, written without a barrier of its own.
    Committed,
    /// The last log id that was purged.
    Purged,
}

// === impl Meta ===

impl Meta {
    pub(crate) const ALL: [Self; 3] = [Self::Vote, Self::Committed, Self::Purged];
}

/// A log of records numbered without gaps, with a few small values beside it.
///
/// Writes are visible to reads at once and durable after the next [`LogStore::barrier`]; they reach the disk
/// in the order of the calls. One thread writes at a time; reads may come from any. All calls block.
pub trait LogStore: Send + Sync + 'static {
    /// The indexes that are there; empty: `0..0`.
    fn indexes(&self) -> Range<u64>;
    /// Returns the index of the first record. An empty log returns the index after the last purged record, if it knows it.
    fn first(&self) -> u64 {
        self.indexes().start
    }
    /// Adds records; the first one's index follows the last one that is there, or starts an empty log.
    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError>;
    /// Removes every record from `index` on.
    fn truncate(&self, index: u64) -> Result<(), StorageError>;
    /// Removes every record up to and including `index`.
    fn purge(&self, index: u64) -> Result<(), StorageError>;
    /// The records of `range` that are there, in order.
    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError>;
    /// Keeps a small value; `None` forgets it.
    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError>;
    /// The small value.
    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError>;
    /// Returns when all that was written before is on the disk.
    fn barrier(&self) -> Result<(), StorageError>;
    /// Returns how long the writer waits before the next barrier. A simulated disk reports its latency here, because it
    /// cannot block in virtual time.
    fn barrier_delay(&self) -> Option<Duration> {
        None
    }
}
