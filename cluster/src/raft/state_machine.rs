//! Implements openraft's state machine: applies committed entries to the [`Replica`], and builds and installs
//! snapshots.
//!
//! One task applies each entry once, in log order, and only after the entry is on this node's disk. An entry
//! that cannot be decoded stops Raft and is never skipped. Each entry is atomic for readers.

use std::{
    io::{self, SeekFrom},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use futures_util::{Stream, StreamExt};
use openraft::{
    EntryPayload, LogIdOptionExt, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncSeekExt},
    sync::watch,
    time::Instant,
};

use super::{
    convert,
    held_state::COMMIT_AGE_MAX,
    log_store::{DurableIndex, LogView},
    machine::StateMachine,
    replica::{APPLY_BATCH_ENTRIES_MAX, Replica},
    types::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig},
};
use crate::{
    bugs, platform,
    storage::{self, Formats, OpenFile, Snapshots, StorageError, codec},
};

/// If the node is behind, records on the disk that the stored state is one that the node has only replayed.
pub(crate) type MarkReplayed = Box<dyn Fn() -> Result<(), StorageError> + Send + Sync>;

/// The openraft state machine, which writes to a [`Replica`].
pub(crate) struct StateMachineAdapter<M: StateMachine> {
    replica: Arc<Replica<M>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    store: Arc<SnapshotStore>,
    /// The log that the entries come from. It is `None` only in openraft's test suite, whose entries have gaps.
    log: Option<DurableIndex>,
}

/// The snapshot files, and the metadata of the newest snapshot.
struct SnapshotStore {
    snapshots: Arc<Snapshots>,
    formats: Arc<Formats>,
    newest: Mutex<Option<SnapshotMeta>>,
    /// The last log index that is in a snapshot on the disk.
    covered: watch::Sender<Option<u64>>,
    /// Called before a snapshot replaces the node's own last state on the disk.
    mark_replayed: MarkReplayed,
}

/// Builds a snapshot from a copy of the state, so that entries can be applied while it is written.
pub(crate) struct StateSnapshotBuilder<M: StateMachine> {
    state: M::Snapshot,
    replica: Arc<Replica<M>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    store: Arc<SnapshotStore>,
}

impl<M: StateMachine> StateMachineAdapter<M> {
    /// Creates the state machine, and loads the newest snapshot into `replica`.
    pub(crate) fn open(
        replica: Arc<Replica<M>>,
        snapshots: Arc<Snapshots>,
        formats: Arc<Formats>,
        mark_replayed: MarkReplayed,
    ) -> Result<Self, StorageError> {
        let (covered, _) = watch::channel(snapshots.newest_index());
        let store =
            Arc::new(SnapshotStore { snapshots, formats, newest: Mutex::new(None), covered, mark_replayed });
        let membership = StoredMembership::default();
        let mut machine = Self { replica, applied: None, membership, store, log: None };
        if let Some(snapshot) = machine.store.snapshots.newest()? {
            let meta = machine.restore(&snapshot)?;
            *machine.store.newest.lock() = Some(meta);
        }
        Ok(machine)
    }

    /// Watches the last index of the newest snapshot on disk, up to which the log may be purged. The channel
    /// closes when openraft drops the state machine.
    pub(crate) fn watch_snapshot_index(&self) -> watch::Receiver<Option<u64>> {
        self.store.covered.subscribe()
    }

    pub(super) fn replica(&self) -> Arc<Replica<M>> {
        self.replica.clone()
    }

    pub(super) fn snapshots(&self) -> Arc<Snapshots> {
        self.store.snapshots.clone()
    }

    pub(super) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Makes the state machine accept only consecutive entries, and apply each after `log` reports it as synced to disk.
    pub(super) fn follow_log(&mut self, log: DurableIndex) {
        self.log = Some(log);
    }

    /// Applies the entries that are known to be committed. openraft would read 64 entries at a time, whatever their size.
    pub(super) async fn replay(&mut self, log: &LogView) -> io::Result<()> {
        let end = log.committed_log_id().next_index();
        while self.applied.next_index() < end {
            let next = self.applied.next_index();
            let entries = log.first_entries(next..end.min(next + APPLY_BATCH_ENTRIES_MAX as u64)).await?;
            if entries.is_empty() {
                return Err(io::Error::other(format!("the committed entry {next} is missing from the log")));
            }
            self.apply_entries(entries).await?;
        }
        Ok(())
    }

    fn set_membership(&mut self, membership: StoredMembership) {
        self.replica.set_membership(&membership);
        self.membership = membership;
    }

    async fn apply_entries(&mut self, entries: Vec<Entry>) -> io::Result<Vec<Vec<M::Outcome>>> {
        let mut committed = Vec::new();
        for entry in entries {
            let (index, expected) = (entry.log_id.index, self.applied.next_index());
            if self.log.is_some() && index != expected {
                return Err(io::Error::other(format!(
                    "entry {index} cannot be applied, because entry {expected} is next"
                )));
            }
            committed.push(convert::decode_entry(&entry).map_err(|error| {
                tracing::error!(index, %error, "Raft state machine failure, an entry cannot be applied: this node leaves the consensus (no voting or replication) and serves its last known state");
                io::Error::other(error)
            })?);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.set_membership(StoredMembership::new(Some(entry.log_id), membership));
            }
            self.applied = Some(entry.log_id);
        }
        if let Some((last, log)) = self.applied.zip(self.log.as_mut()) {
            // Wait until the entries are on this node's disk. A leader replicates in parallel with its own
            // write, so an entry can be committed before that.
            log.wait_until_durable(last.index).await?;
            // The cluster goes on under another leader while this node's disk is stalled or its process is paused.
            if self.replica.time_since_last_apply() > COMMIT_AGE_MAX {
                self.replica.hold();
            }
        }
        Ok(self.replica.apply(committed))
    }

    fn restore(&mut self, snapshot: &storage::Snapshot) -> Result<SnapshotMeta, StorageError> {
        let decode_error = |error| {
            StorageError::from_codec_error(format!("the snapshot of index {}", snapshot.index), &error)
        };
        let record = codec::decode("a snapshot's description", &snapshot.meta).map_err(decode_error)?;
        let state = M::decode_snapshot(&snapshot.state).map_err(decode_error)?;
        let meta = convert::snapshot_meta_from_record(record);
        self.replica.snapshot_bytes.store(snapshot.state.len() as u64, Relaxed);
        self.applied = meta.last_log_id;
        self.set_membership(meta.last_membership.clone());
        self.replica.replace_state(state, meta.last_log_id.map(convert::position_from_log_id));
        Ok(meta)
    }
}

impl<M: StateMachine> RaftStateMachine<TypeConfig> for StateMachineAdapter<M> {
    type SnapshotData = Box<dyn OpenFile>;
    type SnapshotBuilder = StateSnapshotBuilder<M>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH_ENTRIES_MAX);
        while let Some(batch) = batches.next().await {
            let (entries, responders): (Vec<_>, Vec<_>) = batch.into_iter().collect::<io::Result<_>>()?;
            for (outcomes, responder) in self.apply_entries(entries).await?.into_iter().zip(responders) {
                if let Some(responder) = responder {
                    responder.send(Box::new(outcomes));
                }
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<StateSnapshotBuilder<M>> {
        let is_deferred = *self.replica.snapshots_deferred_until.lock() > Some(Instant::now())
            && !bugs::is_enabled("snapshot-outrun");
        if is_deferred && !force { None } else { Some(self.get_snapshot_builder().await) }
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder<M> {
        StateSnapshotBuilder {
            state: self.replica.read(M::snapshot),
            replica: self.replica.clone(),
            applied: self.applied,
            membership: self.membership.clone(),
            store: self.store.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        mut file: Box<dyn OpenFile>,
    ) -> io::Result<()> {
        let length = file.seek(SeekFrom::End(0)).await?;
        let mut received = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
        file.rewind().await?;
        file.read_to_end(&mut received).await?;
        // The leader's snapshot can be old.
        self.replica.hold();
        let store = self.store.clone();
        let snapshot = run_blocking_io(move || {
            (store.mark_replayed)()?;
            let _newest = store.newest.lock();
            let snapshot = store.snapshots.install(&received.into(), |snapshot| {
                store.formats.admit(codec::format_of(&snapshot.state))
            })?;
            store.covered.send_replace(store.snapshots.newest_index());
            Ok(snapshot)
        })
        .await?;
        let meta = self.restore(&snapshot).map_err(io::Error::other)?;
        tracing::info!(index = snapshot.index, "Raft snapshot installed");
        *self.store.newest.lock() = Some(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let store = self.store.clone();
        run_blocking_io(move || store.open_newest_snapshot()).await
    }
}

/// Runs blocking disk I/O outside the async worker threads.
async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> io::Result<T> {
    platform::spawn_blocking(work).await?.map_err(io::Error::other)
}

impl SnapshotStore {
    fn open_newest_snapshot(&self) -> Result<Option<Snapshot>, StorageError> {
        let newest = self.newest.lock();
        let Some(meta) = newest.clone() else { return Ok(None) };
        let Some(file) = self.snapshots.newest_file()? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: file }))
    }

    fn save(&self, meta: SnapshotMeta, snapshot: &storage::Snapshot) -> Result<(), StorageError> {
        let mut newest = self.newest.lock();
        self.snapshots.write(snapshot)?;
        self.covered.send_replace(self.snapshots.newest_index());
        // Do not overwrite the metadata of a newer snapshot that was installed meanwhile.
        if newest.as_ref().is_none_or(|newest| newest.last_log_id <= meta.last_log_id) {
            *newest = Some(meta);
        }
        Ok(())
    }
}

impl<M: StateMachine> RaftSnapshotBuilder<TypeConfig> for StateSnapshotBuilder<M> {
    type SnapshotData = Box<dyn OpenFile>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let index = self.applied.map_or(0, |id| id.index);
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let (state, store) = (std::mem::take(&mut self.state), self.store.clone());
        let replica = self.replica.clone();
        let built = run_blocking_io(move || {
            (store.mark_replayed)()?;
            let snapshot = storage::Snapshot {
                index,
                meta: codec::encode(&convert::snapshot_meta_to_record(&meta)),
                state: M::encode_snapshot(&state),
            };
            replica.snapshot_bytes.store(snapshot.state.len() as u64, Relaxed);
            store.save(meta, &snapshot)?;
            store.open_newest_snapshot()
        })
        .await?;
        built.ok_or_else(|| io::Error::other("the snapshot that was just written is missing"))
    }
}
