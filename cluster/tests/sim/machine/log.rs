//! A simulated Raft log store. Writes reach the disk in order, and a crash may lose any that have not been
//! synced.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::{
    state::Command,
    storage::{
        DirectoryLock, LogStore, Meta, StorageError,
        codec::{self, Batch, EntryRecord, LogPosition, PayloadRecord, VoteRecord},
    },
};
use rand::{RngExt, rngs::SmallRng};

use super::device::Device;
use crate::{plan::enabled_bug, timeline};

/// A disk write that is reported to the invariant checks.
pub enum DiskEvent {
    Appended(EntryRecord),
    /// The node persisted a Raft vote. An uncommitted vote means that the node started, voted in or learned
    /// of an election.
    Voted(VoteRecord),
    /// The node wrote a backup file with these contents before it discarded diverged writes.
    SetAside(Bytes),
    /// The node wrote or received a snapshot file with these contents.
    Snapshot(Bytes),
}

#[derive(Clone)]
enum LogWrite {
    Append(u64, Bytes),
    Truncate(u64),
    Purge(u64),
    Put(Meta, Option<Bytes>),
}

#[derive(Clone, Default)]
pub struct LogContents {
    records: BTreeMap<u64, Bytes>,
    meta: BTreeMap<Meta, Bytes>,
    /// The index after the last purged record.
    purged_end: u64,
}

/// The contents of a simulated Raft log, with its synced and unsynced writes kept apart.
#[derive(Clone, Default)]
pub struct LogFile {
    pub durable: LogContents,
    pub visible: LogContents,
    unsynced: Vec<LogWrite>,
    /// The number of unsynced writes that are in the simulated page cache, and so survive a process crash but
    /// not a power cut.
    in_kernel: usize,
    /// Whether the log is an unfinished copy of another one, whose writes are not reported again.
    pub is_copy: bool,
    /// The size of all records that were ever appended. Like sled, the simulated log returns no space when it is purged.
    pub disk_bytes: u64,
}

pub struct SimLog {
    pub file: Arc<Mutex<LogFile>>,
    /// The backing device, or `None` for an in-memory log.
    pub device: Option<Arc<Mutex<Device>>>,
    pub events: Arc<Mutex<Vec<DiskEvent>>>,
    pub _lock: DirectoryLock,
}

/// Returns whether the deliberately injected bug `sync-skipped` is enabled. The simulated log must imitate
/// that bug, because it replaces the sled log that contains it.
fn skips_syncs() -> bool {
    enabled_bug().is_some_and(|bug| bug == "sync-skipped")
}

impl DiskEvent {
    /// Returns the names of the appended commands, including those that another command wraps.
    pub fn command_names(&self) -> Vec<String> {
        let Self::Appended(EntryRecord { payload: PayloadRecord::Batch(batch), .. }) = self else {
            return Vec::new();
        };
        let Batch { commands, .. } = codec::decode("a batch", batch).unwrap();
        let with_wrapped = commands.iter().flat_map(|command| match command {
            Command::Once { command: wrapped, .. }
            | Command::Rollout { command: wrapped, .. }
            | Command::Described { command: wrapped, .. } => {
                vec![command, wrapped]
            }
            _ => vec![command],
        });
        let name = |command| format!("{command:?}").chars().take_while(char::is_ascii_alphabetic).collect();
        with_wrapped.map(name).collect()
    }
}

impl fmt::Display for DiskEvent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appended(EntryRecord { position: LogPosition { term, node, index }, payload }) => {
                let payload = match payload {
                    PayloadRecord::Batch(batch) => {
                        format!("{:?}", codec::decode::<Batch>("a batch", batch).unwrap())
                    }
                    other => format!("{other:?}"),
                };
                write!(formatter, "appends entry {index} of node {node} in term {term}: {payload:.400}")
            }
            Self::Voted(vote) => write!(formatter, "saves {vote:?}"),
            Self::SetAside(_) => write!(formatter, "saves a backup file"),
            Self::Snapshot(_) => write!(formatter, "saves a snapshot"),
        }
    }
}

impl LogContents {
    fn apply(&mut self, write: LogWrite) {
        match write {
            LogWrite::Append(index, record) => _ = self.records.insert(index, record),
            LogWrite::Truncate(index) => _ = self.records.split_off(&index),
            LogWrite::Purge(index) => {
                self.purged_end = self.purged_end.max(self.indexes().end.min(index + 1));
                self.records = self.records.split_off(&(index + 1));
            }
            LogWrite::Put(meta, Some(value)) => _ = self.meta.insert(meta, value),
            LogWrite::Put(meta, None) => _ = self.meta.remove(&meta),
        }
    }

    fn indexes(&self) -> Range<u64> {
        let ends = self.records.first_key_value().zip(self.records.last_key_value());
        ends.map_or(0..0, |((first, _), (last, _))| *first..*last + 1)
    }

    /// Returns the position of the last entry, by which Raft compares two logs.
    pub fn last_position(&self) -> Option<LogPosition> {
        let purged = self.meta.get(&Meta::Purged).map(|bytes| codec::decode("a position", bytes).unwrap());
        purged.max(self.records.values().next_back().map(|record| decode_entry(record).position))
    }

    /// Returns the term and the candidate of the saved vote.
    pub fn vote(&self) -> Option<(u64, u64)> {
        self.meta.get(&Meta::Vote).map(|bytes| decode_vote(bytes)).map(|vote| (vote.term, vote.node))
    }
}

fn decode_entry(record: &[u8]) -> EntryRecord {
    codec::decode("an entry", record).unwrap()
}

fn decode_vote(bytes: &[u8]) -> VoteRecord {
    codec::decode("a vote", bytes).unwrap()
}

impl LogFile {
    pub fn new(is_copy: bool) -> Self {
        Self { is_copy, ..Self::default() }
    }

    /// Loses a random number of the newest unsynced writes. An append of several records may be torn between two records.
    /// Returns the number of lost writes.
    pub fn crash(&mut self, loses_power: bool, rng: &mut SmallRng) -> usize {
        let safe = if loses_power { 0 } else { self.in_kernel };
        let kept = if rng.random() { safe } else { rng.random_range(safe..=self.unsynced.len()) };
        let lost = self.unsynced.len() - kept;
        self.unsynced.truncate(kept);
        self.in_kernel = kept;
        self.visible = self.durable.clone();
        self.unsynced.iter().for_each(|write| self.visible.apply(write.clone()));
        lost
    }

    fn sync(&mut self) {
        self.in_kernel = self.unsynced.len();
        if !skips_syncs() {
            self.in_kernel = 0;
            self.unsynced.drain(..).for_each(|write| self.durable.apply(write));
        }
    }
}

impl SimLog {
    fn begin_operation(&self, needs_space: bool) -> Result<(), StorageError> {
        let Some(device) = &self.device else { return Ok(()) };
        let result = device.lock().unwrap().begin_operation(needs_space);
        result.map_err(|source| StorageError::Io { path: "log".into(), source })
    }

    fn report(&self, event: DiskEvent) {
        if !self.file.lock().unwrap().is_copy {
            self.events.lock().unwrap().push(event);
        }
    }

    fn write(&self, write: LogWrite) -> Result<(), StorageError> {
        self.begin_operation(true)?;
        let mut file = self.file.lock().unwrap();
        file.visible.apply(write.clone());
        file.unsynced.push(write);
        Ok(())
    }
}

impl LogStore for SimLog {
    fn indexes(&self) -> Range<u64> {
        self.file.lock().unwrap().visible.indexes()
    }

    fn first(&self) -> u64 {
        let contents = &self.file.lock().unwrap().visible;
        contents.records.keys().next().copied().unwrap_or(contents.purged_end)
    }

    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError> {
        let indexes = self.indexes();
        if !indexes.is_empty() && first != indexes.end {
            timeline::violation("a log has no gaps", format_args!("{first} is appended to {indexes:?}"));
        }
        for (index, record) in (first..).zip(records) {
            self.write(LogWrite::Append(index, record.clone()))?;
            self.file.lock().unwrap().disk_bytes += record.len() as u64;
            self.report(DiskEvent::Appended(decode_entry(record)));
        }
        Ok(())
    }

    fn truncate(&self, index: u64) -> Result<(), StorageError> {
        if index < self.indexes().end {
            timeline::log_event(format_args!("the log is truncated: {index}..{}", self.indexes().end));
        }
        self.write(LogWrite::Truncate(index))
    }

    fn purge(&self, index: u64) -> Result<(), StorageError> {
        self.write(LogWrite::Purge(index))
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError> {
        Ok(self.file.lock().unwrap().visible.records.range(range).map(|(_, record)| record.clone()).collect())
    }

    fn disk_bytes(&self) -> u64 {
        self.file.lock().unwrap().disk_bytes
    }

    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError> {
        self.write(LogWrite::Put(meta, value.map(Bytes::copy_from_slice)))?;
        if let Some(vote) = value.filter(|_| meta == Meta::Vote) {
            self.report(DiskEvent::Voted(decode_vote(vote)));
        }
        Ok(())
    }

    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError> {
        Ok(self.file.lock().unwrap().visible.meta.get(&meta).cloned())
    }

    fn barrier(&self) -> Result<(), StorageError> {
        self.begin_operation(false)?;
        self.file.lock().unwrap().sync();
        Ok(())
    }

    fn barrier_delay(&self) -> Option<Duration> {
        Some(self.device.as_ref()?.lock().unwrap().sync_latency())
    }
}
