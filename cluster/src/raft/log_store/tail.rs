//! An in-memory cache of the newest Raft log entries. Reads fall back to the disk for older entries.

use std::{collections::VecDeque, io, ops::Range, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::{
    platform,
    raft::{
        convert,
        types::{Entry, LogId, Vote},
    },
    storage::{
        LogStore, Meta, StorageError,
        codec::{self, EntryRecord, LogPosition, VoteRecord},
    },
};

/// Limits of the in-memory cache of recent entries, which saves replication from reading the disk.
const TAIL_ENTRIES_MAX: usize = 4096;
const TAIL_BYTES_MAX: usize = 32 << 20;

/// The log state that is shared by openraft, the writer thread and each `LogView`.
pub(super) struct SharedLogState {
    pub(super) store: Arc<dyn LogStore>,
    pub(super) tail: Mutex<LogTailCache>,
    /// The vote that is on the disk. Its value is `None` once the node has stopped.
    pub(super) saved_vote: watch::Sender<Option<Vote>>,
    /// The error of the first write that failed.
    pub(super) failure: watch::Sender<Option<String>>,
}

/// The newest log entries and the log's metadata, cached in memory.
pub(super) struct LogTailCache {
    /// The newest entries with their encoded sizes, without gaps.
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    pub(super) last: Option<LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    pub(super) vote: Option<Vote>,
}

impl SharedLogState {
    pub(super) fn tail(&self) -> MutexGuard<'_, LogTailCache> {
        self.tail.lock()
    }

    /// Returns the existing entries in `range`, limited to about `bytes_max` bytes but at least one entry.
    pub(super) async fn read(
        self: &Arc<Self>,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<Entry>> {
        let on_disk = {
            let tail = self.tail();
            let start = range.start.max(tail.purged.map_or(0, |purged| purged.index + 1));
            let end = range.end.min(tail.next_index());
            if start >= end {
                return Ok(Vec::new());
            }
            match tail.first_cached_index() {
                Some(first) if first <= start => return Ok(tail.read(start..end, bytes_max)),
                first => start..end.min(first.unwrap_or(end)),
            }
        };
        let shared = self.clone();
        let (range, on_disk_end) = (on_disk.start..range.end, on_disk.end);
        let mut entries = platform::spawn_blocking(move || shared.read_disk(on_disk, bytes_max))
            .await?
            .map_err(io::Error::other)?;
        // Read the rest of the range from memory, unless those entries were removed during the disk read.
        let next = entries.last().map_or(range.start, |entry| entry.log_id.index + 1);
        if entries.is_empty() || (next == on_disk_end && bytes_max == usize::MAX) {
            let tail = self.tail();
            let start = next.max(tail.first_cached_index().unwrap_or(u64::MAX));
            let end = range.end.min(tail.next_index());
            if start < end && (entries.is_empty() || start == next) {
                entries.extend(tail.read(start..end, bytes_max));
            }
        }
        Ok(entries)
    }

    /// Reads entries from the store in small batches, so that a size-limited read does not load the whole
    /// range.
    fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        const READ_BATCH_ENTRIES: u64 = 32;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut start = range.start;
        while start < range.end && (entries.is_empty() || bytes < bytes_max) {
            let end = range.end.min(start.saturating_add(READ_BATCH_ENTRIES));
            let records = self.store.read(start..end)?;
            if records.is_empty() {
                break;
            }
            start += records.len() as u64;
            for record in records {
                if !entries.is_empty() && bytes >= bytes_max {
                    break;
                }
                bytes += record.len();
                entries.push(convert::entry_from_record(decode_record(&record)?));
            }
        }
        Ok(entries)
    }
}

impl LogTailCache {
    pub(super) fn load(store: &dyn LogStore) -> Result<Self, StorageError> {
        let position = |meta| -> Result<Option<LogId>, StorageError> {
            let Some(bytes) = store.get(meta)? else { return Ok(None) };
            Ok(Some(convert::log_id_from_position(decode_record::<LogPosition>(&bytes)?)))
        };
        let vote = match store.get(Meta::Vote)? {
            Some(bytes) => Some(convert::vote_from_record(decode_record::<VoteRecord>(&bytes)?)),
            None => None,
        };
        let purged = position(Meta::Purged)?;
        let indexes = store.indexes();
        let last = match indexes.end.checked_sub(1).filter(|_| !indexes.is_empty()) {
            Some(last) => store.read(last..last + 1)?.pop(),
            None => None,
        };
        let last = match last {
            Some(record) => {
                Some(convert::log_id_from_position(decode_record::<EntryRecord>(&record)?.position))
            }
            None => None,
        };
        let last = last.max(purged);
        let committed = position(Meta::Committed)?.min(last);
        Ok(Self { entries: VecDeque::new(), bytes: 0, last, purged, committed, vote })
    }

    fn first_cached_index(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    pub(super) fn push(&mut self, entry: Entry, bytes: usize) {
        self.last = Some(entry.log_id);
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Vec<Entry> {
        let Some(first) = self.first_cached_index() else { return Vec::new() };
        let from = usize::try_from(range.start - first).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for (entry, size) in self.entries.iter().skip(from).take(count) {
            if !entries.is_empty() && bytes + size > bytes_max {
                break;
            }
            bytes += size;
            entries.push(entry.clone());
        }
        entries
    }

    /// Evicts the oldest entries while the cache exceeds its limits. Entries from index `written` on stay,
    /// because the store does not have them yet.
    pub(super) fn evict(&mut self, written: u64) {
        while self.entries.len() > TAIL_ENTRIES_MAX || self.bytes > TAIL_BYTES_MAX {
            match self.entries.front() {
                Some((entry, _)) if entry.log_id.index < written => self.pop_front(),
                _ => return,
            }
        }
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    pub(super) fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|(entry, _)| entry.log_id.index >= from) {
            if let Some((_, bytes)) = self.entries.pop_back() {
                self.bytes -= bytes;
            }
        }
    }

    /// Removes the entries up to and including `upto`, and returns whether the log is now empty. If the
    /// remaining entries have a lower term than `upto`, they were never committed and are removed too.
    pub(super) fn purge(&mut self, upto: LogId) -> bool {
        while self.entries.front().is_some_and(|(entry, _)| entry.log_id.index <= upto.index) {
            self.pop_front();
        }
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(self.purged);
        // An installed snapshot commits its entries without a call that saves the commit index.
        self.committed = self.committed.max(self.purged);
        let all = self.last == self.purged;
        if all {
            self.entries.clear();
            self.bytes = 0;
        }
        all
    }
}

fn decode_record<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, StorageError> {
    codec::decode("a record of the log", bytes).map_err(|error| StorageError::from_codec_error("log", &error))
}
