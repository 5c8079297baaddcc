//! The thread that writes the log. All appends that are queued when it wakes share one sync (group commit).

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::storage::IOFlushed;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use super::{
    renewer::{LogRenewer, Progress},
    tail::SharedLogState,
};
use crate::{
    bugs,
    metrics::DurationHistogram,
    raft::{latency::LatencyTracker, types::TypeConfig},
    storage::{Formats, LogStore, Meta, StorageError},
};

/// Minimum interval between two writes of the commit index, because writing it for every entry would double
/// the cost. The stored index stays recent even in an idle cluster, because the leader commits an entry every
/// second.
const COMMIT_INDEX_WRITE_PERIOD: Duration = Duration::from_millis(100);

/// Maximum number of entries that log compaction deletes in one step. It is small, because an entry may be a
/// MiB in size and appends wait for the step.
const PURGE_BATCH_ENTRIES: u64 = 8;

/// A request to the writer thread.
pub(super) enum WriteRequest {
    Append {
        first: u64,
        /// The newest data format among the appended entries.
        format: u8,
        records: Vec<Bytes>,
        /// The callback to run after the sync.
        flushed: IOFlushed<TypeConfig>,
    },
    Vote {
        vote: Bytes,
        done: WriteResultSender,
    },
    Committed {
        position: Bytes,
        /// Whether the node was behind when it learned of the position.
        is_replayed: bool,
    },
    /// Writes and syncs the latest commit index.
    SyncCommitIndex {
        done: WriteResultSender,
    },
    Truncate {
        from: u64,
        done: WriteResultSender,
    },
    /// Deletes the entries up to and including `upto`. With `all`, the uncommitted entries after it are
    /// deleted too.
    Purge {
        upto: u64,
        all: bool,
        position: Bytes,
        done: WriteResultSender,
    },
}

pub(super) type WriteResultSender = oneshot::Sender<Result<(), StorageError>>;

/// The state of the log writer thread.
pub(super) struct LogWriter {
    shared: Arc<SharedLogState>,
    formats: Arc<Formats>,
    fsync: Arc<DurationHistogram>,
    latency: Arc<LatencyTracker>,
    /// The index after the last entry that was written to the store, whether or not it is synced.
    end: u64,
    /// The index after the last synced entry, or `None` after a disk failure.
    durable: watch::Sender<Option<u64>>,
    appended_bytes: watch::Sender<u64>,
    /// The encoded commit position, if it still has to be written.
    commit_hint: Option<Bytes>,
    /// A later commit position, which is written only once the node is no longer behind.
    replayed_hint: Option<Bytes>,
    hint_written_at: Instant,
    /// The index up to which purged entries still have to be deleted from the store.
    pending_purge: Option<u64>,
    renewer: LogRenewer,
    /// Set after the first disk error. All later writes fail, so that the log gets no gap.
    broken: bool,
}

impl LogWriter {
    pub(super) fn new(
        shared: Arc<SharedLogState>,
        formats: Arc<Formats>,
        fsync: Arc<DurationHistogram>,
        latency: Arc<LatencyTracker>,
        durable: watch::Sender<Option<u64>>,
        appended_bytes: watch::Sender<u64>,
        renewer: LogRenewer,
    ) -> Self {
        let end = shared.tail().next_index();
        let hint_written_at = Instant::now();
        // A crash may have interrupted the deletion.
        let purged = shared.tail().purged.map(|purged| purged.index);
        let pending_purge = purged.filter(|purged| shared.store.indexes().contains(purged));
        Self {
            shared,
            formats,
            fsync,
            latency,
            end,
            durable,
            appended_bytes,
            commit_hint: None,
            replayed_hint: None,
            hint_written_at,
            pending_purge,
            renewer,
            broken: false,
        }
    }

    pub(super) async fn run(mut self, mut writes: mpsc::Receiver<WriteRequest>) {
        let mut appended = Vec::new();
        loop {
            let write = match writes.try_recv() {
                Ok(write) => Some(write),
                Err(mpsc::error::TryRecvError::Empty) if self.purge_next_batch() => continue,
                Err(_) => tokio::select! {
                    biased;
                    write = writes.recv() => write,
                    progress = self.renewer.progress() => {
                        self.continue_renewal(progress);
                        continue;
                    }
                },
            };
            let Some(write) = write else { break };
            self.handle_request(write, &mut appended).await;
            while let Ok(write) = writes.try_recv() {
                self.handle_request(write, &mut appended).await;
            }
            self.sync_and_complete_appends(&mut appended).await;
            if let Some(progress) = self.renewer.progress().now_or_never() {
                self.continue_renewal(progress);
            }
            self.purge_next_batch();
            if self.hint_written_at.elapsed() >= COMMIT_INDEX_WRITE_PERIOD {
                self.write_pending_commit_index();
            }
        }
        self.write_pending_commit_index();
        // The background task must not touch the files after the data directory has been closed.
        while self.renewer.is_busy() {
            let progress = self.renewer.progress().await;
            self.continue_renewal(progress);
        }
    }

    /// Switches to a copy of the log if one is ready. Every write must have been synced.
    fn continue_renewal(&mut self, progress: Progress) {
        let Progress::Copied(copied) = progress else { return };
        if self.broken {
            return;
        }
        self.latency.set_disk_write_start(Some(Instant::now()));
        let result = self.renewer.finish(copied);
        self.latency.set_disk_write_start(None);
        match result {
            // The log may have been purged again during the copy.
            Ok(true) => {
                self.pending_purge =
                    self.pending_purge.filter(|upto| self.shared.store.indexes().contains(upto));
            }
            Ok(false) => {}
            Err(error) => self.record_failure(&error),
        }
    }

    /// Writes the pending commit index without a sync. A disk error is not returned, because it is already
    /// logged and stops Raft.
    fn write_pending_commit_index(&mut self) {
        let current = self.replayed_hint.take_if(|_| !*self.shared.is_behind.borrow());
        if let Some(position) = current.or(self.commit_hint.take()) {
            let _ = self.try_write(|store| store.put(Meta::Committed, Some(&position)));
            self.hint_written_at = Instant::now();
        }
    }

    /// Executes one request to the writer thread. An append's callback is added to `appended`, and runs after
    /// the next disk sync.
    async fn handle_request(&mut self, write: WriteRequest, appended: &mut Vec<IOFlushed<TypeConfig>>) {
        match write {
            WriteRequest::Append { first, format, records, flushed } => {
                let formats = self.formats.clone();
                let append =
                    |store: &dyn LogStore| formats.admit(format).and_then(|()| store.append(first, &records));
                match self.try_write(append) {
                    Ok(()) => {
                        self.end = first + records.len() as u64;
                        self.appended_bytes.send_if_modified(|appended_bytes| {
                            let interval = self.renewer.limits.check_interval_bytes();
                            let before = *appended_bytes / interval;
                            *appended_bytes += records.iter().map(|record| record.len() as u64).sum::<u64>();
                            *appended_bytes / interval > before
                        });
                        self.shared.tail().evict(self.end);
                        appended.push(flushed);
                    }
                    Err(error) => flushed.io_completed(Err(io::Error::other(error))),
                }
            }
            WriteRequest::Vote { vote, done } => {
                let put = match bugs::is_enabled("vote-forgotten") {
                    true => Ok(()),
                    false => self.try_write(|store| store.put(Meta::Vote, Some(&vote))),
                };
                let result = if put.is_ok() { self.sync_to_disk().await } else { put };
                // Complete the callbacks of the earlier appends before replying, because syncing the vote has
                // synced those entries too.
                match &result {
                    Ok(()) => appended.drain(..).for_each(|flushed| flushed.io_completed(Ok(()))),
                    Err(_) => self.sync_and_complete_appends(appended).await,
                }
                send_write_result(done, result);
            }
            WriteRequest::Committed { position, is_replayed: true } => self.replayed_hint = Some(position),
            WriteRequest::Committed { position, is_replayed: false } => {
                (self.commit_hint, self.replayed_hint) = (Some(position), None);
            }
            WriteRequest::SyncCommitIndex { done } => {
                self.write_pending_commit_index();
                send_write_result(done, self.sync_to_disk().await);
            }
            WriteRequest::Truncate { from, done } => {
                self.set_log_end_index(self.end.min(from));
                send_write_result(done, self.try_write(|store| store.truncate(from)));
            }
            WriteRequest::Purge { upto, all, position, done } => {
                let end = if all { upto + 1 } else { self.end.max(upto + 1) };
                self.set_log_end_index(end);
                // Store the last purged index before deleting entries. Otherwise a crash in between would
                // leave a log that appears to have lost its first entries and cannot be opened.
                let noted = self.try_write(|store| store.put(Meta::Purged, Some(&position)));
                self.pending_purge = Some(upto);
                self.renewer.note_purge(all);
                send_write_result(
                    done,
                    noted.and_then(|()| match all {
                        true => self.try_write(|store| purge(store, upto, all)),
                        false => Ok(()),
                    }),
                );
            }
        }
    }

    /// Begins to replace the log with a copy, or else deletes a few purged entries in place. Deleting all at once could
    /// block appends on every node for seconds. Returns whether there is more to do right now.
    fn purge_next_batch(&mut self) -> bool {
        let Some(upto) = self.pending_purge.filter(|_| !self.broken) else { return false };
        if self.renewer.is_busy() || self.renewer.begin(upto) {
            return false;
        }
        let stored = self.shared.store.indexes();
        let end = upto.min(stored.start + PURGE_BATCH_ENTRIES - 1);
        let has_deleted = stored.contains(&end) && self.try_write(|store| store.purge(end)).is_ok();
        self.pending_purge = Some(upto).filter(|upto| has_deleted && end < *upto);
        true
    }

    /// Sets the end of the log after entries were removed. The durable index is lowered too, because
    /// replacement entries need their own sync.
    fn set_log_end_index(&mut self, end: u64) {
        self.end = end;
        self.durable.send_modify(|durable| *durable = durable.map(|durable| durable.min(end)));
    }

    async fn sync_and_complete_appends(&mut self, appended: &mut Vec<IOFlushed<TypeConfig>>) {
        if appended.is_empty() && *self.durable.borrow() == Some(self.end) {
            return;
        }
        let result = self.sync_to_disk().await.map_err(|error| error.to_string());
        for flushed in appended.drain(..) {
            flushed.io_completed(result.clone().map_err(io::Error::other));
        }
    }

    async fn sync_to_disk(&mut self) -> Result<(), StorageError> {
        if bugs::is_enabled("barrier-skipped") {
            self.durable.send_replace(Some(self.end));
            return Ok(());
        }
        let begun = Instant::now();
        if let Some(delay) = self.shared.store.barrier_delay() {
            self.latency.set_disk_write_start(Some(begun));
            tokio::time::sleep(delay).await;
            self.latency.set_disk_write_start(None);
        }
        let result = self.try_write(LogStore::barrier);
        self.fsync.record(begun.elapsed());
        self.latency.record_disk_sync(begun.elapsed());
        if result.is_ok() {
            self.durable.send_replace(Some(self.end));
        }
        result
    }

    fn try_write(
        &mut self,
        write: impl FnOnce(&dyn LogStore) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.broken {
            let source = io::Error::other("an earlier write failed, nothing is written after it");
            return Err(StorageError::Io { path: "log".into(), source });
        }
        self.latency.set_disk_write_start(Some(Instant::now()));
        let result = write(self.shared.store.as_ref());
        self.latency.set_disk_write_start(None);
        result.inspect_err(|error| self.record_failure(error))
    }

    fn record_failure(&mut self, error: &StorageError) {
        tracing::error!(%error, "Raft storage failure, the log cannot be written: this node leaves the consensus (no voting or replication) and serves its last known state");
        self.broken = true;
        self.shared.failure.send_replace(Some(error.to_string()));
        self.durable.send_replace(None);
    }
}

pub(super) fn purge(store: &dyn LogStore, upto: u64, all: bool) -> Result<(), StorageError> {
    if all && store.indexes().end > upto + 1 {
        store.truncate(upto + 1)?;
    }
    store.purge(upto)
}

fn send_write_result(done: WriteResultSender, result: Result<(), StorageError>) {
    let _ = done.send(result);
}
