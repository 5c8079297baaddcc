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

/// Maximum number of recent entries in memory, which save replication from reading the disk.
const TAIL_ENTRIES_MAX: usize = 4096;

/// The log state that is shared by openraft, the writer thread and each `LogView`.
pub(super) struct SharedLogState {
    pub(super) store: Arc<dyn LogStore>,
    pub(super) tail: Mutex<LogTailCache>,
    /// The vote that is on the disk. Its value is `None` once the node has stopped.
    pub(super) saved_vote: watch::Sender<Option<Vote>>,
    /// The error of the first write that failed.
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) is_behind: watch::Receiver<bool>,
}

/// The newest log entries and the log's metadata, cached in memory.
pub(super) struct LogTailCache {
    /// The newest entries with their encoded sizes, without gaps.
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
    bytes_max: usize,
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
    ///
    /// The cache can evict entries and the log can be purged during each read from the disk, so the state is checked again
    /// afterwards.
    pub(super) async fn read(
        self: &Arc<Self>,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<Entry>> {
        let (mut entries, mut bytes, mut next, mut missing) = (Vec::new(), 0, range.start, None);
        loop {
            let on_disk = {
                let tail = self.tail();
                let first = tail.purged.map_or(0, |purged| purged.index + 1);
                if next < first {
                    (entries, bytes, next) = (Vec::new(), 0, first);
                }
                let end = range.end.min(tail.next_index());
                if next >= end || (bytes >= bytes_max && !entries.is_empty()) {
                    return Ok(entries);
                }
                match tail.first_cached_index() {
                    Some(first) if first <= next => {
                        tail.read_into(&mut entries, next..end, bytes_max - bytes);
                        return Ok(entries);
                    }
                    first => next..end.min(first.unwrap_or(end)),
                }
            };
            let (shared, on_disk_end, bytes_left) = (self.clone(), on_disk.end, bytes_max - bytes);
            let read = platform::spawn_blocking(move || shared.read_disk(on_disk, bytes_left));
            let (read, size) = read.await?.map_err(io::Error::other)?;
            if read.first().is_some_and(|entry| entry.log_id.index == next) {
                (next, bytes) = (next + read.len() as u64, bytes + size);
                entries.extend(read);
            } else if missing.replace(next) == Some(next) {
                // No concurrent change explains the gap, so the log begins later.
                (entries, bytes, next) =
                    (Vec::new(), 0, read.first().map_or(on_disk_end, |entry| entry.log_id.index));
            }
        }
    }

    /// Returns the first stored entries of `range`, and their size.
    fn read_disk(&self, range: Range<u64>, bytes_max: usize) -> Result<(Vec<Entry>, usize), StorageError> {
        let records = self.store.read_limited(range, bytes_max)?;
        let entries = records.iter().map(|record| decode_record(record).map(convert::entry_from_record));
        Ok((entries.collect::<Result<_, _>>()?, records.iter().map(bytes::Bytes::len).sum()))
    }
}

impl LogTailCache {
    pub(super) fn load(store: &dyn LogStore, bytes_max: usize) -> Result<Self, StorageError> {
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
        Ok(Self { entries: VecDeque::new(), bytes: 0, bytes_max, last, purged, committed, vote })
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

    /// Adds the cached entries in `range` to `entries`, up to `bytes_max` bytes. An empty list receives at least one entry.
    fn read_into(&self, entries: &mut Vec<Entry>, range: Range<u64>, bytes_max: usize) {
        let Some(first) = self.first_cached_index() else { return };
        let from = usize::try_from(range.start - first).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        for (entry, size) in self.entries.iter().skip(from).take(count) {
            bytes += size;
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
    }

    /// Evicts the oldest entries while the cache exceeds its limits. Entries from index `written` on stay,
    /// because the store does not have them yet.
    pub(super) fn evict(&mut self, written: u64) {
        while self.entries.len() > TAIL_ENTRIES_MAX || self.bytes > self.bytes_max {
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
