//! The thread that writes the log. All appends that are queued when it wakes share one sync (group commit).

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::storage::LogFlushed;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use super::tail::Shared;
use crate::{
    bugs,
    metrics::Durations,
    raft::{latency::Latency, types::TypeConfig},
    storage::{Formats, LogStore, Meta, StorageError},
};

/// How often it is noted how far the log is committed: a batch of the store's for each entry would cost as much
/// as the entry. A tick a second sees to it that the note is never much older.
const HINT_PERIOD: Duration = Duration::from_millis(100);

/// Purged entries that are removed between two writes: an entry may have a MiB, and appends wait meanwhile.
const PURGED_AT_ONCE: u64 = 8;

/// A request to the writer thread.
pub(super) enum Write {
    Append {
        first: u64,
        /// The newest of the batches among them.
        format: u8,
        records: Vec<Bytes>,
        /// None: it was reported already.
        flushed: Option<LogFlushed<TypeConfig>>,
    },
    Vote {
        vote: Bytes,
        done: Done,
    },
    Committed {
        position: Bytes,
    },
    /// What was noted of how far the log is committed shall be on the disk.
    KeepCommitted {
        done: Done,
    },
    Truncate {
        from: u64,
        done: Done,
    },
    /// `all`: what follows `upto` was never agreed on, and goes too.
    Purge {
        upto: u64,
        all: bool,
        position: Bytes,
        done: Done,
    },
}

pub(super) type Done = oneshot::Sender<Result<(), StorageError>>;

/// The one thread that writes.
pub(super) struct Writer {
    shared: Arc<Shared>,
    formats: Arc<Formats>,
    fsync: Arc<Durations>,
    latency: Arc<Latency>,
    /// The index after the last entry that the store has taken.
    end: u64,
    /// The same for what passed a barrier.
    durable: watch::Sender<Option<u64>>,
    taken: watch::Sender<u64>,
    /// How far the log is committed, if that is not written yet, and when it was written last.
    hint: Option<Bytes>,
    hinted: Instant,
    /// What is purged up to this index may still be there.
    leftover: Option<u64>,
    /// The disk failed once: what follows an unwritten record must not be written.
    broken: bool,
}

// === impl Writer ===

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        formats: Arc<Formats>,
        fsync: Arc<Durations>,
        latency: Arc<Latency>,
        durable: watch::Sender<Option<u64>>,
        taken: watch::Sender<u64>,
    ) -> Self {
        let end = shared.tail().next();
        let hinted = Instant::now();
        Self {
            shared,
            formats,
            fsync,
            latency,
            end,
            durable,
            taken,
            hint: None,
            hinted,
            leftover: None,
            broken: false,
        }
    }

    pub(super) async fn run(mut self, mut writes: mpsc::Receiver<Write>) {
        let mut appended = Vec::new();
        loop {
            let write = match writes.try_recv() {
                Ok(write) => Some(write),
                Err(mpsc::error::TryRecvError::Empty) if self.purge_some() => continue,
                Err(_) => writes.recv().await,
            };
            let Some(write) = write else { break };
            self.write(write, &mut appended).await;
            while let Ok(write) = writes.try_recv() {
                self.write(write, &mut appended).await;
            }
            self.flush(&mut appended).await;
            self.purge_some();
            if self.hinted.elapsed() >= HINT_PERIOD {
                self.keep_hint();
            }
        }
        self.keep_hint();
    }

    /// Only a hint; a disk that fails is noticed at the next append.
    fn keep_hint(&mut self) {
        if let Some(position) = self.hint.take() {
            let _ = self.attempt(|store| store.put(Meta::Committed, Some(&position)));
            self.hinted = Instant::now();
        }
    }

    /// Carries out one write; appends wait in `appended` for the barrier that they share.
    async fn write(&mut self, write: Write, appended: &mut Vec<LogFlushed<TypeConfig>>) {
        match write {
            Write::Append { first, format, records, flushed } => {
                let formats = self.formats.clone();
                let append =
                    |store: &dyn LogStore| formats.admit(format).and_then(|()| store.append(first, &records));
                match self.attempt(append) {
                    Ok(()) => {
                        self.end = first + records.len() as u64;
                        self.taken.send_if_modified(|taken| {
                            let before = *taken >> 20;
                            *taken += records.iter().map(|record| record.len() as u64).sum::<u64>();
                            *taken >> 20 > before
                        });
                        self.shared.tail().shed(self.end);
                        appended.extend(flushed);
                    }
                    Err(error) => {
                        if let Some(flushed) = flushed {
                            flushed.log_io_completed(Err(io::Error::other(error.to_string())));
                        }
                    }
                }
            }
            Write::Vote { vote, done } => {
                let put = match bugs::is("vote-forgotten") {
                    true => Ok(()),
                    false => self.attempt(|store| store.put(Meta::Vote, Some(&vote))),
                };
                let result = if put.is_ok() { self.barrier().await } else { put };
                // The barrier covers what was appended before, which may be told first.
                match &result {
                    Ok(()) => appended.drain(..).for_each(|flushed| flushed.log_io_completed(Ok(()))),
                    Err(_) => self.flush(appended).await,
                }
                report_result(done, result);
            }
            Write::Committed { position } => self.hint = Some(position),
            Write::KeepCommitted { done } => {
                self.keep_hint();
                report_result(done, self.barrier().await);
            }
            Write::Truncate { from, done } => {
                self.ends_at(self.end.min(from));
                report_result(done, self.attempt(|store| store.truncate(from)));
            }
            Write::Purge { upto, all, position, done } => {
                let end = if all { upto + 1 } else { self.end.max(upto + 1) };
                self.ends_at(end);
                // Noted first: a log whose beginning is gone without a note cannot be opened.
                let noted = self.attempt(|store| store.put(Meta::Purged, Some(&position)));
                self.leftover = Some(upto).filter(|_| !all);
                report_result(
                    done,
                    noted.and_then(|()| match all {
                        true => self.attempt(|store| purge(store, upto, all)),
                        false => Ok(()),
                    }),
                );
            }
        }
    }

    /// Removes a few of the entries that are purged and still there; false: none are. Nobody waits for that: were it done
    /// at once, large entries would keep the appends of all nodes waiting for seconds.
    fn purge_some(&mut self) -> bool {
        let Some(upto) = self.leftover else { return false };
        let end = upto.min(self.shared.store.indexes().start + PURGED_AT_ONCE - 1);
        // A disk that fails is noted, and said at the next append.
        let purged = self.attempt(|store| store.purge(end));
        self.leftover = Some(upto).filter(|upto| end < *upto && purged.is_ok());
        true
    }

    /// Entries were removed: what takes their place is another thing, and not on the disk yet.
    fn ends_at(&mut self, end: u64) {
        self.end = end;
        self.durable.send_modify(|durable| *durable = durable.map(|durable| durable.min(end)));
    }

    async fn flush(&mut self, appended: &mut Vec<LogFlushed<TypeConfig>>) {
        if appended.is_empty() && *self.durable.borrow() == Some(self.end) {
            return;
        }
        let result = self.barrier().await.map_err(|error| error.to_string());
        for flushed in appended.drain(..) {
            flushed.log_io_completed(result.clone().map_err(io::Error::other));
        }
    }

    async fn barrier(&mut self) -> Result<(), StorageError> {
        if bugs::is("barrier-skipped") {
            self.durable.send_replace(Some(self.end));
            return Ok(());
        }
        let begun = Instant::now();
        if let Some(delay) = self.shared.store.barrier_delay() {
            self.latency.set_writing(Some(begun));
            tokio::time::sleep(delay).await;
            self.latency.set_writing(None);
        }
        let result = self.attempt(LogStore::barrier);
        self.fsync.record(begun.elapsed());
        self.latency.record_sync(begun.elapsed());
        if result.is_ok() {
            self.durable.send_replace(Some(self.end));
        }
        result
    }

    fn attempt(
        &mut self,
        write: impl FnOnce(&dyn LogStore) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.broken {
            let source = io::Error::other("an earlier write failed, nothing is written after it");
            return Err(StorageError::Io { path: "log".into(), source });
        }
        self.latency.set_writing(Some(Instant::now()));
        let result = write(self.shared.store.as_ref());
        self.latency.set_writing(None);
        if let Err(error) = &result {
            tracing::error!(%error, "the log cannot be written: this node leaves the consensus");
            self.broken = true;
            self.shared.failure.send_replace(Some(error.to_string()));
            self.durable.send_replace(None);
        }
        result
    }
}

pub(super) fn purge(store: &dyn LogStore, upto: u64, all: bool) -> Result<(), StorageError> {
    if all && store.indexes().end > upto + 1 {
        store.truncate(upto + 1)?;
    }
    store.purge(upto)
}

/// The core that asked may be gone already.
fn report_result(done: Done, result: Result<(), StorageError>) {
    let _ = done.send(result);
}
