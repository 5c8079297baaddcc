//! A [`LogStore`] on sled 0.34, with the syncs and integrity checks that sled lacks.
//!
//! Data written before a barrier survives `kill -9` and a power cut, or else `open` returns `Damaged`. The
//! whole log is verified on open, and data that fails verification is never returned.
//!
//! # Layout
//!
//! The directory has sled's `db`, `conf`, `blobs/` and `snap.*`, and our `watermark`. sled's default tree
//! contains:
//!
//! | key | value |
//! |---|---|
//! | `h` | the [`LogSummary`]: the write count, the first and the next index, and the checksums of the last record and the metadata |
//! | `m` + meta | a metadata value |
//! | `r` + index + chunk | up to [`CHUNK_BYTES`] bytes of a record, so that sled creates no blob files |
//!
//! Every value is framed with a version, a length and a CRC32C of key and payload. A record's payload begins
//! with the checksum of the previous record, so the log is a chain that ends in the head. This detects a
//! missing, stale or substituted record even if sled's own checksum is valid.
//!
//! # Durability
//!
//! 1. A write is one sled batch that includes the new head, or several such batches if it is large. sled
//!    recovers batches atomically and in order. A small append to a non-empty log skips the batch and the
//!    head, because a batch makes sled write its buffer twice. Recovery finds such a record by its index and
//!    its chained checksum. A crash may leave only its first chunks, but then it was never acknowledged, and
//!    `open` removes it.
//! 2. `barrier` calls sled's `flush`, which uses `sync_file_range` on Linux. That neither flushes the disk's
//!    cache nor persists the file's length, so `barrier` also calls `sync_data` on its own descriptor.
//!    Otherwise a power cut could lose an acknowledged record.
//! 3. `barrier` then writes the write count to `watermark` without a sync. The watermark may lag behind the
//!    durable data, but is never ahead. It survives a kill immediately, and a power cut after the kernel's
//!    write-back delay.
//! 4. sled treats data as durable once `sync_file_range` returns. It records that in the next segment's
//!    header, which recovery trusts, and reuses the replaced segments. If a power cut preserves such a header
//!    but not an earlier segment, the store is damaged. Between two barriers we therefore write either less
//!    than a segment ([`UNSYNCED_BYTES_MAX`]) or a single batch, which sled does not treat as durable before
//!    its end.
//!
//! sled's recovery stops at the first corrupt message, treats it as a torn write and zeroes the rest. Only
//! the watermark distinguishes that from a real torn write, because a write count below the watermark means
//! that acknowledged writes are lost. After a power cut the watermark may be old, so corruption in the last
//! seconds of the log looks like a torn write. Raft does not detect that either, which leaves only the disk's
//! own checksums.
//!
//! `open` ends with a barrier, because unsynced writes of a killed process are still readable from the page
//! cache. The node builds on them, so a later power cut must not lose them.
//!
//! # sled's `snap.*` files
//!
//! A kill can leave a `snap.*.generating` file that makes every later open fail, so those files are removed
//! first. Complete `snap.*` files must stay, although sled calls them an optimisation. Without one, recovery
//! starts at the segment with the newest stable position that any header records, but opening zeroes every
//! segment without live pages. Suppose that all pages of segment 0 were rewritten to segment 1, whose header
//! marks the end of segment 0 as stable. One open zeroes segment 0 and writes a snapshot that starts at
//! segment 1. Without that snapshot, the next open finds a gap before segment 1 and drops it, leaving an
//! empty store. With all `snap.*` removed, this happened in about one of 100 kills.
//!
//! # Memory and disk
//!
//! sled hardly enforces its cache size. It sorts pages into 256 shards, and evicts from a shard only after 64 accesses
//! to that shard. Up to 16,384 pages, or 2 GB, therefore stay in memory if each is used once, as in a log. Reads work
//! around that (`records`). sled also returns little space to the file system, so a log that has grown is replaced by a
//! copy of its remaining records (`renewable`), which frees its pages too.
//!
//! # Measurements
//!
//! On two virtual cores with ext4 on a virtual disk:
//! - A 300-byte record and a barrier take 0.3 to 0.4 ms. They use 0.25 ms of CPU, 0.18 ms of it in the
//!   kernel, because sled wakes all seven threads of its pool. The batcher therefore shares barriers between
//!   commands.
//! - Without barriers, the log appends 80,000 records per second.
//! - Purging 59,000 records in place takes 70 MiB of disk and 250 MiB of memory.
//! - `Mode::LowSpace` costs no speed here and lets `db` shrink.

#![expect(clippy::disallowed_methods, reason = "sled needs real files and threads, and is not simulated")]

mod records;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use self::records::{
    CHUNK_BYTES, RecordReader, for_each_record, record_key, sled_error, split_into_keyed_chunks,
    verify_record,
};
use super::{
    codec,
    error::StorageError,
    files::{DirectoryLock, Files},
    frame, guard,
    log::{LogStore, Meta},
    os_files::OsFiles,
};
use crate::bugs;

/// sled's default segment size. A tree leaf with 20 record chunks must fit into a quarter of a segment,
/// because sled otherwise writes it to an unsynced blob file.
const SEGMENT_BYTES: usize = 512 * 1024;

/// The size of sled's page cache, measured as on disk. In memory the pages take several times as much. A
/// small cache suffices, because `raft::log_store` caches the newest entries and older ones are read only
/// once.
const CACHE_BYTES: u64 = 512 * 1024;

/// Maximum number of bytes added or removed between two disk syncs, except in a single batch. sled amplifies
/// writes several times, and a power cut can corrupt the store if more than one segment is unsynced.
const UNSYNCED_BYTES_MAX: usize = 8 * CHUNK_BYTES;

/// Maximum size of a batch with several records, because sled frees no memory during a batch.
const APPEND_BATCH_BYTES_MAX: usize = 2 << 20;

/// Maximum number of records that one batch removes.
const REMOVAL_BATCH_RECORDS_MAX: u64 = 256;

/// How long to wait for sled to release the file lock of a store that this process has just closed.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

const LOG_SUMMARY_KEY: &[u8] = b"h";

/// A [`LogStore`] backed by a sled database.
pub struct SledLog {
    path: PathBuf,
    /// Declared before `_lock`, so that the directory stays locked until the database is dropped.
    db: sled::Db,
    /// A second descriptor of sled's data file, used for syncing.
    file: File,
    head: RwLock<LogSummary>,
    watermark: Mutex<DurableWritesWatermark>,
    /// The number of bytes added or removed since the last disk sync.
    unsynced_bytes: AtomicUsize,
    /// Set after a failed write or sync. Further writes are refused, because the state of the disk is
    /// unknown.
    failed: AtomicBool,
    _lock: DirectoryLock,
}

/// The log's index range and checksums, against which the log is verified on open. Small appends do not
/// update the stored copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LogSummary {
    /// The number of batches and unbatched records written since the store was created.
    writes: u64,
    first: u64,
    next: u64,
    /// The checksum of the last record. In an empty log, it is that of the record before `first`.
    chain: u32,
    /// The checksum of each stored metadata value.
    metas: BTreeMap<u8, u32>,
}

/// The file that records how many writes are known to be durable.
struct DurableWritesWatermark {
    file: File,
    writes: u64,
}

impl SledLog {
    /// Opens the log at `path`. Creates the log if it is missing or if its creation was interrupted.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let io = |source| StorageError::Io { path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(io)?;
        let lock = OsFiles.lock(path)?;
        let durable = clean_up_and_read_watermark(path)?;
        let db = open_sled(path)?;
        // Sync sled's `conf` file, because sled never does, and cannot open the database if a power cut loses
        // the file's content.
        File::open(path.join("conf")).and_then(|conf| conf.sync_all()).map_err(io)?;
        let file = File::open(path.join("db")).map_err(io)?;
        let (head, torn) = guard::catch_panic(path, || match durable {
            0 => Ok((LogSummary::default(), Vec::new())),
            _ => verify_log(&db, path, durable),
        })?;
        let watermark_path = path.join("watermark");
        let watermark = File::options().write(true).open(&watermark_path).map_err(io)?;
        let log = Self {
            path: path.to_owned(),
            db,
            file,
            head: RwLock::new(head),
            watermark: Mutex::new(DurableWritesWatermark { file: watermark, writes: durable }),
            unsynced_bytes: AtomicUsize::new(0),
            failed: AtomicBool::new(false),
            _lock: lock,
        };
        if durable == 0 {
            // Initialize a new store. Its files must be synced before the `watermark` file records the first
            // write as durable.
            log.write_batch(0, |_, _| Ok(()))?;
            log.db.flush().map_err(|error| sled_error(path, error))?;
            log.file.sync_all().map_err(io)?;
        }
        if !torn.is_empty() {
            log.write_batch(0, |batch, _| {
                torn.into_iter().for_each(|key| batch.remove(key));
                Ok(())
            })?;
        }
        OsFiles.sync_directory(path)?;
        log.barrier()?;
        log.watermark.lock().file.sync_all().map_err(io)?;
        Ok(log)
    }

    /// Returns whether a log was created at `path`.
    pub(super) fn exists(path: &Path) -> bool {
        path.join("watermark").exists()
    }

    /// Atomically writes a sled batch and the updated log summary, both prepared by `fill`. `bytes` is the
    /// amount of data that the batch adds or removes.
    fn write_batch(
        &self,
        bytes: usize,
        fill: impl FnOnce(&mut sled::Batch, &mut LogSummary) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.reserve_unsynced_bytes(bytes)?;
        let mut current = self.head.write();
        let mut head = current.clone();
        let mut batch = sled::Batch::default();
        fill(&mut batch, &mut head)?;
        head.writes += 1;
        batch
            .insert(LOG_SUMMARY_KEY, frame::encode_frame(LOG_SUMMARY_KEY, &[&codec::encode(&head)]).to_vec());
        let written = guard::catch_panic(&self.path, || {
            self.db.apply_batch(batch).map_err(|error| sled_error(&self.path, error))
        });
        match written {
            Ok(()) => *current = head,
            Err(_) => self.failed.store(true, Ordering::Release),
        }
        written
    }

    /// Syncs the log first if writing `bytes` would leave too much data unsynced.
    fn reserve_unsynced_bytes(&self, bytes: usize) -> Result<(), StorageError> {
        let unsynced = self.unsynced_bytes.load(Ordering::Relaxed);
        if unsynced > 0 && unsynced + bytes > UNSYNCED_BYTES_MAX {
            self.barrier()?;
        }
        self.unsynced_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.check_not_failed()
    }

    fn check_not_failed(&self) -> Result<(), StorageError> {
        if self.failed.load(Ordering::Acquire) {
            let source =
                io::Error::other("an earlier write failed, so nothing more is written: restart the node");
            return Err(StorageError::Io { path: self.path.clone(), source });
        }
        Ok(())
    }

    fn log_summary(&self) -> LogSummary {
        self.head.read().clone()
    }

    fn corruption_error(&self, problem: String) -> StorageError {
        StorageError::Damaged { path: self.path.clone(), problem }
    }

    fn invalid_input_error(&self, problem: String) -> StorageError {
        let source = io::Error::new(io::ErrorKind::InvalidInput, problem);
        StorageError::Io { path: self.path.clone(), source }
    }

    /// Returns the keys of the records in `range`, and the total size of their values.
    fn record_keys_and_size(&self, range: Range<u64>) -> Result<(Vec<sled::IVec>, usize), StorageError> {
        guard::catch_panic(&self.path, || {
            let (mut keys, mut bytes) = (Vec::new(), 0);
            for chunk in self.db.range(record_key(range.start, 0)..record_key(range.end, 0)) {
                let (key, part) = chunk.map_err(|error| sled_error(&self.path, error))?;
                keys.push(key);
                bytes += part.len();
            }
            Ok((keys, bytes))
        })
    }
}

impl LogStore for SledLog {
    fn indexes(&self) -> Range<u64> {
        let head = self.log_summary();
        if head.first < head.next { head.first..head.next } else { 0..0 }
    }

    fn first(&self) -> u64 {
        self.log_summary().first
    }

    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError> {
        let bytes = records.iter().map(Bytes::len).sum();
        if bytes > APPEND_BATCH_BYTES_MAX && records.len() > 1 {
            let (front, back) = records.split_at(records.len() / 2);
            self.append(first, front)?;
            return self.append(first + front.len() as u64, back);
        }
        let mut numbered = (first..).zip(records);
        // Use an atomic batch for a large append. An empty log needs one too, because only a batch stores the
        // log's first index.
        if bytes > UNSYNCED_BYTES_MAX || self.indexes().is_empty() {
            return self.write_batch(bytes, |batch, head| {
                numbered.try_for_each(|(index, record)| {
                    let sealed = head.frame_record(index, record);
                    head.record_append(index, &sealed)
                        .map_err(|problem| self.invalid_input_error(problem))?;
                    split_into_keyed_chunks(index, &sealed).for_each(|(key, part)| batch.insert(&key, part));
                    Ok(())
                })
            });
        }
        self.reserve_unsynced_bytes(bytes)?;
        let mut head = self.head.write();
        for (index, record) in numbered {
            let sealed = head.frame_record(index, record);
            head.record_append(index, &sealed).map_err(|problem| self.invalid_input_error(problem))?;
            head.writes += 1;
            let written = guard::catch_panic(&self.path, || {
                split_into_keyed_chunks(index, &sealed).try_for_each(|(key, part)| {
                    match self.db.insert(key, part) {
                        Ok(_) => Ok(()),
                        Err(error) => Err(sled_error(&self.path, error)),
                    }
                })
            });
            if written.is_err() {
                self.failed.store(true, Ordering::Release);
                return written;
            }
        }
        Ok(())
    }

    fn truncate(&self, index: u64) -> Result<(), StorageError> {
        // Remove records from the end backwards, so that a crash leaves no gap.
        loop {
            let head = self.log_summary();
            let index = index.max(head.first);
            if index >= head.next {
                return Ok(());
            }
            let from = index.max(head.next.saturating_sub(REMOVAL_BATCH_RECORDS_MAX));
            let (keys, bytes) = self.record_keys_and_size(from..head.next)?;
            let mut chain = head.chain;
            guard::catch_panic(&self.path, || {
                for_each_record(&self.db, &self.path, from..from + 1, |_, sealed, _| {
                    chain =
                        frame::previous_checksum(sealed).map_err(|problem| self.corruption_error(problem))?;
                    Ok(())
                })
            })?;
            self.write_batch(bytes, |batch, head| {
                keys.into_iter().for_each(|key| batch.remove(key));
                head.next = from;
                head.chain = chain;
                Ok(())
            })?;
        }
    }

    fn purge(&self, index: u64) -> Result<(), StorageError> {
        // Remove records from the front, so that a crash leaves no gap.
        loop {
            let LogSummary { first, next, .. } = self.log_summary();
            let end = index.saturating_add(1).min(next);
            if first >= end {
                return Ok(());
            }
            let end = end.min(first + REMOVAL_BATCH_RECORDS_MAX);
            let (keys, bytes) = self.record_keys_and_size(first..end)?;
            self.write_batch(bytes, |batch, head| {
                keys.into_iter().for_each(|key| batch.remove(key));
                head.first = end;
                Ok(())
            })?;
        }
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError> {
        self.read_limited(range, usize::MAX)
    }

    fn read_limited(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Bytes>, StorageError> {
        // Hold the lock throughout, so that no record is removed during the read.
        let head = self.head.read();
        let range = range.start.max(head.first)..range.end.min(head.next);
        if range.is_empty() {
            return Ok(Vec::new());
        }
        guard::catch_panic(&self.path, || {
            let mut reader = RecordReader::new(&self.db, &self.path, range.clone());
            let (mut records, mut bytes) = (Vec::new(), 0);
            for index in range {
                let (_, record) = reader.next_verified(index)?;
                bytes += record.len();
                records.push(record);
                if bytes > bytes_max {
                    break;
                }
            }
            Ok(records)
        })
    }

    fn disk_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |file| file.len())
    }

    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = meta_key(meta);
        self.write_batch(value.map_or(0, <[u8]>::len), |batch, head| {
            match value {
                None => {
                    batch.remove(&key);
                    head.metas.remove(&(meta as u8));
                }
                Some(value) => {
                    let sealed = frame::encode_frame(&key, &[value]);
                    head.metas.insert(meta as u8, frame::checksum(&sealed));
                    batch.insert(&key, sealed.to_vec());
                }
            }
            Ok(())
        })
    }

    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError> {
        let head = self.head.read();
        guard::catch_panic(&self.path, || read_meta(&self.db, &self.path, &head, meta))
    }

    fn barrier(&self) -> Result<(), StorageError> {
        self.check_not_failed()?;
        let writes = self.log_summary().writes;
        self.unsynced_bytes.store(0, Ordering::Relaxed);
        let synced = guard::catch_panic(&self.path, || {
            self.db.flush().map_err(|error| sled_error(&self.path, error))?;
            if bugs::is_enabled("sync-skipped") {
                return Ok(());
            }
            self.file.sync_data().map_err(|source| StorageError::Io { path: self.path.join("db"), source })
        })
        .and_then(|()| {
            let mut watermark = self.watermark.lock();
            watermark
                .advance_to(writes)
                .map_err(|source| StorageError::Io { path: self.path.join("watermark"), source })
        });
        if synced.is_err() {
            // Refuse all further writes after a failed sync. The kernel reports a failed write-back only
            // once, so a later sync could succeed although data was lost.
            self.failed.store(true, Ordering::Release);
        }
        synced
    }
}

impl LogSummary {
    /// Encodes a log record for storage, with its own checksum and that of the previous record.
    fn frame_record(&self, index: u64, record: &[u8]) -> Bytes {
        frame::encode_frame(&record_key(index, 0), &[&self.chain.to_le_bytes(), record])
    }

    /// Updates the log summary for an appended record. Fails if `index` is not the next index.
    fn record_append(&mut self, index: u64, sealed: &[u8]) -> Result<(), String> {
        if self.first == self.next {
            (self.first, self.next) = (index, index);
        }
        if index != self.next {
            return Err(format!("record {index} does not follow the last one, {}", self.next - 1));
        }
        self.next += 1;
        self.chain = frame::checksum(sealed);
        Ok(())
    }

    /// Returns whether the encoded record `sealed` contains the checksum of the log's last record as its
    /// predecessor.
    fn matches_previous_checksum(&self, sealed: &[u8]) -> Result<bool, String> {
        Ok(frame::previous_checksum(sealed)? == self.chain)
    }
}

impl DurableWritesWatermark {
    fn advance_to(&mut self, writes: u64) -> io::Result<()> {
        if writes > self.writes {
            self.file.write_all_at(&Self::encode(writes), 0)?;
            self.writes = writes;
        }
        Ok(())
    }

    fn encode(writes: u64) -> Bytes {
        frame::encode_frame(b"watermark", &[&writes.to_le_bytes()])
    }

    fn decode(bytes: &[u8]) -> Result<u64, String> {
        let payload = frame::decode_frame(b"watermark", bytes)?;
        payload
            .try_into()
            .map(u64::from_le_bytes)
            .map_err(|_| format!("the watermark has {} bytes, expected 8", payload.len()))
    }
}

/// Removes files left by a crash, and returns the number of writes that are known to be durable. 0 means that
/// the store must be initialized.
fn clean_up_and_read_watermark(path: &Path) -> Result<u64, StorageError> {
    let io = |source| StorageError::Io { path: path.to_owned(), source };
    let watermark = path.join("watermark");
    let db = path.join("db");
    let damaged =
        |problem: &str| StorageError::Damaged { path: path.to_owned(), problem: problem.to_owned() };
    let durable = match fs::read(&watermark) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if db.exists() {
                return Err(damaged("there is a `db` without its `watermark`"));
            }
            OsFiles.replace(&watermark, &DurableWritesWatermark::encode(0))?;
            0
        }
        Err(error) => return Err(io(error)),
        Ok(bytes) => DurableWritesWatermark::decode(&bytes)
            .map_err(|problem| StorageError::Damaged { path: watermark.clone(), problem })?,
    };
    if durable > 0 && !db.exists() {
        return Err(damaged("its `db` is missing"));
    }
    for entry in fs::read_dir(path).map_err(io)? {
        let entry = entry.map_err(io)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // An uninitialized store has acknowledged nothing, and its files may be incomplete, so delete them.
        let uninitialized = durable == 0 && (name == "db" || name == "conf" || name.starts_with("snap."));
        if uninitialized || name.ends_with(".generating") {
            fs::remove_file(entry.path()).map_err(io)?;
        }
    }
    Ok(durable)
}

fn open_sled(path: &Path) -> Result<sled::Db, StorageError> {
    let config = sled::Config::new()
        .path(path)
        .mode(sled::Mode::LowSpace)
        .cache_capacity(CACHE_BYTES)
        .segment_size(SEGMENT_BYTES)
        .use_compression(false)
        .flush_every_ms(None);
    let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
    loop {
        match guard::catch_panic(path, || config.open().map_err(|error| sled_error(path, error))) {
            // Retry while sled's file lock is busy. We hold the directory lock, so only a database that this
            // process is still closing can hold sled's lock.
            Err(StorageError::Io { source, .. })
                if source.to_string().contains("could not acquire lock") && Instant::now() < deadline =>
            {
                thread::sleep(Duration::from_millis(10));
            }
            opened => return opened,
        }
    }
}

/// Verifies the checksums of the whole log and returns its up-to-date summary. Also returns the keys of a
/// last record that a crash left partially written.
fn verify_log(
    db: &sled::Db,
    path: &Path,
    durable: u64,
) -> Result<(LogSummary, Vec<sled::IVec>), StorageError> {
    let damaged = |problem: String| StorageError::Damaged { path: path.to_owned(), problem };
    let sealed = db.get(LOG_SUMMARY_KEY).map_err(|error| sled_error(path, error))?;
    let sealed = sealed.ok_or_else(|| damaged("its head is missing".to_owned()))?;
    let payload = frame::decode_frame(LOG_SUMMARY_KEY, &sealed)
        .map_err(|problem| damaged(format!("its head: {problem}")))?;
    let mut head: LogSummary =
        codec::decode("the head of a log", payload).map_err(|error| damaged(error.to_string()))?;
    for meta in Meta::ALL {
        read_meta(db, path, &head, meta)?;
    }
    let mut previous = None;
    for_each_record(db, path, head.first..head.next, |index, sealed, _| {
        let previous_checksum = frame::previous_checksum(sealed).map_err(damaged)?;
        if previous.is_some_and(|previous| previous != previous_checksum) {
            return Err(damaged(format!(
                "record {index} does not match the checksum of the previous record"
            )));
        }
        previous = Some(frame::checksum(sealed));
        Ok(())
    })?;
    if previous.is_some_and(|previous| previous != head.chain) {
        return Err(damaged(format!("record {} is not the last that was written", head.next - 1)));
    }
    let mut records = RecordReader::new(db, path, head.next..u64::MAX);
    let mut torn = Vec::new();
    // Recover the records of small appends, which do not update the stored log summary (`LogSummary`). An append to
    // an empty log always updates it.
    while head.first < head.next
        && let Some(sealed) = records.next(head.next)?
    {
        if frame::is_truncated(&sealed) {
            let keys = db.range(record_key(head.next, 0)..record_key(head.next + 1, 0)).keys();
            torn = keys.collect::<Result<_, _>>().map_err(|error| sled_error(path, error))?;
            break;
        }
        verify_record(path, head.next, &sealed)?;
        if !head.matches_previous_checksum(&sealed).map_err(damaged)? {
            return Err(damaged(format!(
                "record {} does not match the checksum of the previous record",
                head.next
            )));
        }
        head.record_append(head.next, &sealed).map_err(damaged)?;
        head.writes += 1;
    }
    if head.writes < durable {
        let lost = durable - head.writes;
        return Err(damaged(format!("the last {lost} writes of {durable} that were durable are gone")));
    }
    let end = head.next + u64::from(!torn.is_empty());
    let outside = db.range(record_key(end, 0)..).keys().next();
    let before = db.range(record_key(0, 0)..record_key(head.first, 0)).keys().next();
    if outside.is_some() || before.is_some() {
        return Err(damaged(format!("there are records outside of {}..{}", head.first, head.next)));
    }
    Ok((head, torn))
}

fn read_meta(
    db: &sled::Db,
    path: &Path,
    head: &LogSummary,
    meta: Meta,
) -> Result<Option<Bytes>, StorageError> {
    let damaged = |problem: String| StorageError::Damaged {
        path: path.to_owned(),
        problem: format!("{meta:?}: {problem}"),
    };
    let key = meta_key(meta);
    let sealed = db.get(key).map_err(|error| sled_error(path, error))?;
    if sealed.as_ref().map(|sealed| frame::checksum(sealed)) != head.metas.get(&(meta as u8)).copied() {
        return Err(damaged("the value differs from the last one written".to_owned()));
    }
    let Some(sealed) = sealed else { return Ok(None) };
    let payload = frame::decode_frame(&key, &sealed).map_err(damaged)?;
    Ok(Some(Bytes::copy_from_slice(payload)))
}

fn meta_key(meta: Meta) -> [u8; 2] {
    [b'm', meta as u8]
}
