//! Implements openraft's log storage on a [`LogStore`].
//!
//! One thread writes in the order of the calls, and all writes that are queued when it wakes share one sync
//! (group commit). Breaking any of these rules loses data:
//!
//! - An append is reported as flushed only after its sync, and callbacks run in log order.
//! - A vote is synced before any later write reaches the store, so that no entry of a term survives a crash
//!   without the vote for that term.
//! - The in-memory tail evicts only entries that the store has accepted, so readers never miss an entry.
//! - Committed entries are never truncated, whatever a leader sends.
//! - Entries are purged only after a snapshot that contains them is on disk. openraft requests the
//!   installation and the purge concurrently, and a crash in between would leave a gap.
//! - An unsupported format stops the node before the entry is written, and a new format is recorded on disk
//!   before its first entry (`storage::formats`).
//! - After the first error, every later write fails and Raft stops. `participation` then reopens the store.
//!
//! # The leader replicates while it writes
//!
//! openraft replicates an entry before it is on the leader's disk, so the followers alone can commit it. A node
//! neither applies an entry nor sends its commit index until [`DurableIndex`] reaches the entry. A leader with a
//! stalled disk thus falls silent and is replaced, and no snapshot is ahead of the log.
//!
//! # The commit index
//!
//! The commit index is stored without a sync of its own. It is only a hint that lets a restarted node serve
//! its last known state. With an outdated hint, the node serves an older state until a leader contacts it. No hint
//! is stored while the node is behind, so that a restart does not serve a state from the middle of its replay.

mod renewer;
mod tail;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use openraft::{
    EntryPayload, LogIdOptionExt, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

pub(super) use self::view::{LogMatch, LogView};
use self::{
    renewer::LogRenewer,
    tail::{LogTailCache, SharedLogState},
    writer::{LogWriter, WriteRequest, WriteResultSender, purge},
};
use super::{
    convert,
    latency::LatencyTracker,
    log_limits::LogSpace,
    types::{Entry, LogId, TypeConfig, Vote},
};
use crate::{
    metrics::DurationHistogram,
    platform::{self, ThreadExitReceiver},
    storage::{Formats, LogStore, StorageError, codec},
};

/// Capacity of the log writer thread's queue. openraft waits when the queue is full, which is rare because
/// only one batch of commands is in flight.
const WRITER_QUEUE_CAPACITY: usize = 256;

/// Maximum size of the entries in one `AppendEntries` call, unless a single entry is larger.
const REPLICATION_READ_BYTES_MAX: usize = 1 << 20;

/// The Raft log with the saved vote and the commit index. Clones share the same log, and serve as openraft's
/// log readers.
#[derive(Clone)]
pub(crate) struct RaftLog {
    shared: Arc<SharedLogState>,
    writer: mpsc::Sender<WriteRequest>,
    /// The last index that is in a snapshot on the disk.
    covered: watch::Receiver<Option<u64>>,
    durable: DurableIndex,
    appended_bytes: watch::Receiver<u64>,
}

/// Watches the index up to which the log is synced to this node's disk.
#[derive(Clone)]
pub(crate) struct DurableIndex {
    /// The index after the last synced entry, or `None` if the disk has failed.
    end: watch::Receiver<Option<u64>>,
}

/// A handle for persisting the commit index. It does not keep the log open.
#[derive(Clone)]
pub(crate) struct CommitIndexWriter {
    writer: mpsc::WeakSender<WriteRequest>,
}

impl CommitIndexWriter {
    /// Syncs the commit index to disk, so that a restart recovers every entry that was applied before the
    /// call. Returns `false` after a disk error, which also stops Raft.
    pub(crate) async fn persist(&self) -> bool {
        let Some(writer) = self.writer.upgrade() else { return false };
        let (done, persisted) = oneshot::channel();
        let is_queued = writer.send(WriteRequest::SyncCommitIndex { done }).await.is_ok();
        drop(writer);
        is_queued && matches!(persisted.await, Ok(Ok(())))
    }
}

impl DurableIndex {
    /// Returns once the entry of `index` is on the disk.
    pub(crate) async fn wait_until_durable(&mut self, index: u64) -> io::Result<()> {
        let end = self.end.wait_for(|end| end.is_none_or(|end| end > index)).await;
        match end.map(|end| *end) {
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err(writer_stopped_error()),
        }
    }
}

impl RaftLog {
    /// Loads the log and starts the writer thread, which exits when the last clone is dropped. `covered`
    /// watches the last index of the newest snapshot on disk, and closes when the state machine stops.
    pub(crate) fn open(
        store: Arc<dyn LogStore>,
        formats: Arc<Formats>,
        fsync: Arc<DurationHistogram>,
        latency: Arc<LatencyTracker>,
        covered: watch::Receiver<Option<u64>>,
        space: LogSpace,
        is_behind: watch::Receiver<bool>,
    ) -> Result<(Self, ThreadExitReceiver), StorageError> {
        let tail = LogTailCache::load(store.as_ref(), space.limits.cache_bytes())?;
        if let Some(purged) = tail.purged {
            if *covered.borrow() < Some(purged.index) {
                return Err(StorageError::Damaged {
                    path: "log".into(),
                    problem: format!(
                        "it begins after {}, and the snapshot of what came before is missing or older",
                        purged.index
                    ),
                });
            }
            // An append could not follow the records that a snapshot has replaced. The writer deletes other purged records.
            if tail.last == Some(purged) {
                purge(store.as_ref(), purged.index, true)?;
            }
        }
        let (durable, durable_end) = watch::channel(Some(tail.next_index()));
        let (appended_bytes, appended_receiver) = watch::channel(store.disk_bytes());
        let saved_vote = watch::Sender::new(Some(tail.vote.unwrap_or(Vote::new(0, 0))));
        let shared = Arc::new(SharedLogState {
            store,
            tail: Mutex::new(tail),
            saved_vote,
            failure: watch::Sender::new(None),
            is_behind,
        });
        let (writer, writes) = mpsc::channel(WRITER_QUEUE_CAPACITY);
        let renewer = LogRenewer::new(shared.clone(), space);
        let own = LogWriter::new(shared.clone(), formats, fsync, latency, durable, appended_bytes, renewer);
        let thread = platform::spawn_thread("raft-log", own.run(writes))
            .map_err(|source| StorageError::Io { path: "the log's writer thread".into(), source })?;
        let durable = DurableIndex { end: durable_end };
        Ok((Self { shared, writer, covered, durable, appended_bytes: appended_receiver }, thread))
    }

    pub(crate) fn watch_durable_index(&self) -> DurableIndex {
        self.durable.clone()
    }

    /// Watches the size of the log's files when it was opened, plus the bytes appended since.
    pub(crate) fn appended_bytes(&self) -> watch::Receiver<u64> {
        self.appended_bytes.clone()
    }

    pub(crate) fn commit_index_writer(&self) -> CommitIndexWriter {
        CommitIndexWriter { writer: self.writer.downgrade() }
    }

    /// Makes the log consistent with a snapshot that ends at `applied`. Must be called before openraft starts.
    pub(super) async fn align_with_snapshot(&mut self, applied: Option<LogId>) -> io::Result<()> {
        let last = {
            let mut tail = self.shared.tail();
            // The stored commit index is written lazily, and may be older than the snapshot.
            tail.committed = tail.committed.max(applied);
            tail.last
        };
        // After a crash during the installation of a snapshot, the log can still have the entries that the
        // snapshot replaces. openraft would reject such a log as corrupt.
        match applied.filter(|_| last < applied) {
            Some(applied) => self.purge(applied).await,
            None => Ok(()),
        }
    }

    pub(super) fn view(&self) -> LogView {
        LogView::new(&self.shared)
    }

    async fn send_to_writer(&self, write: WriteRequest) -> io::Result<()> {
        self.writer.send(write).await.map_err(|_| writer_stopped_error())
    }

    async fn write_and_wait(&self, write: impl FnOnce(WriteResultSender) -> WriteRequest) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.send_to_writer(write(done)).await?;
        written.await.map_err(|_| writer_stopped_error())?.map_err(io::Error::other)
    }
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.shared.read(start..end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.tail().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.shared.read(start..end, REPLICATION_READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let tail = self.shared.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let record = codec::encode(&convert::vote_to_record(vote));
        self.write_and_wait(|done| WriteRequest::Vote { vote: record, done }).await?;
        self.shared.tail().vote = Some(*vote);
        self.shared.saved_vote.send_modify(|saved| *saved = saved.and(Some(*vote)));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.tail().committed = committed;
        match committed {
            None => Ok(()),
            Some(id) => {
                let position = codec::encode(&convert::position_from_log_id(id));
                let is_replayed = *self.shared.is_behind.borrow();
                self.send_to_writer(WriteRequest::Committed { position, is_replayed }).await
            }
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let mut first = None;
        let mut format = 0;
        {
            let mut tail = self.shared.tail();
            for entry in entries {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    format = format.max(codec::format_of(&proposal.0));
                }
                let record = codec::encode(&convert::entry_to_record(&entry));
                first.get_or_insert(entry.log_id.index);
                tail.push(entry, record.len());
                records.push(record);
            }
        }
        let Some(first) = first else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        self.send_to_writer(WriteRequest::Append { first, format, records, flushed: callback }).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.next_index();
        if from >= self.shared.tail().next_index() {
            return Ok(());
        }
        if let Some(committed) = self.shared.tail().committed.filter(|committed| from <= committed.index) {
            let problem = format!(
                "cannot truncate the log: entry {from} is committed (commit index {})",
                committed.index
            );
            return Err(io::Error::other(problem));
        }
        {
            let mut tail = self.shared.tail();
            tail.truncate(from);
            tail.last = last.or(tail.purged);
        }
        self.write_and_wait(|done| WriteRequest::Truncate { from, done }).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // Wait until a snapshot that contains the purged entries is on disk. This cannot deadlock, because
        // the state machine writes it without waiting for the Raft core.
        let mut covered = self.covered.clone();
        let on_disk = covered.wait_for(|covered| *covered >= Some(log_id.index)).await.is_ok();
        if !on_disk {
            return Err(io::Error::other("the state machine has ended"));
        }
        let all = self.shared.tail().purge(log_id);
        let position = codec::encode(&convert::position_from_log_id(log_id));
        self.write_and_wait(|done| WriteRequest::Purge { upto: log_id.index, all, position, done }).await
    }
}

fn writer_stopped_error() -> io::Error {
    io::Error::other("the log's writer has ended")
}
