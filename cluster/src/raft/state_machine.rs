//! Implements openraft's state machine: applies committed entries to the [`State`], and builds and installs
//! snapshots.
//!
//! One task applies each entry once, in log order, and only after the entry is on this node's disk. An entry
//! that cannot be decoded stops Raft and is never skipped. Each call of `apply` is atomic for readers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, SeekFrom},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use gogate_proto::v1;
use openraft::{
    Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership,
    storage::RaftStateMachine,
};
use parking_lot::{Mutex, RwLock};
use tokio::{
    io::{AsyncReadExt, AsyncSeekExt},
    sync::{broadcast, watch},
    time::Instant,
};

use super::{
    convert::{self, RaftStorageError},
    fence::{is_fenced, unfenced},
    log_store::DurableIndex,
    recent_hashes::{HashAtIndex, RecentHashes, STATE_HASH_INTERVAL_ENTRIES},
    types::{Outcomes, TypeConfig},
};
use crate::{
    platform,
    state::{self, Change, ChangeKind, NodeId, State, StateSnapshot},
    storage::{
        self, Formats, OpenFile, Snapshots, StorageError,
        codec::{self, Batch, LogPosition, NodeRecord},
    },
};

/// Maximum number of entries whose changes are buffered for a subscriber. A subscriber that lags further
/// receives a reset.
const CHANGES_QUEUE_CAPACITY: usize = 4096;

/// This node's copy of the replicated state, shared with readers.
#[derive(Debug)]
pub(crate) struct Replica {
    state: RwLock<State>,
    applied: watch::Sender<u64>,
    /// The time at which the last entry was applied.
    applied_at: Mutex<Instant>,
    changes: broadcast::Sender<Arc<[Change]>>,
    /// Notifies subscribers when the encrypted secrets change. It also fires when the data format or the
    /// number of members changes, because key management depends on both.
    sealed: watch::Sender<()>,
    /// The revision of the record tables. The channel is passed on to the next replica when Raft restarts.
    record_revision: watch::Sender<u64>,
    recent_hashes: Mutex<RecentHashes>,
    /// The learners according to the last applied membership.
    learners: Mutex<BTreeSet<NodeId>>,
    /// The old addresses of the voters that are fenced in the last applied membership.
    addresses_before_move: Mutex<BTreeMap<NodeId, String>>,
    staged_documents: AtomicU64,
}

/// A decoded, committed entry that is ready to be applied.
struct CommittedEntry {
    position: LogPosition,
    /// The hash of the whole entry as the log stores it.
    digest: [u8; 32],
    /// The entry's commands, or `None` for a blank or membership entry.
    batch: Option<Batch>,
}

/// The openraft state machine, which writes to a [`Replica`].
pub(crate) struct StateMachine {
    replica: Arc<Replica>,
    applied: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, NodeRecord>,
    store: Arc<SnapshotStore>,
    log: DurableIndex,
}

/// The snapshot files, and the metadata of the newest snapshot.
struct SnapshotStore {
    snapshots: Arc<Snapshots>,
    formats: Arc<Formats>,
    newest: Mutex<Option<SnapshotMetadata>>,
    /// The last log index that is in a snapshot on the disk.
    covered: watch::Sender<Option<u64>>,
}

/// Builds a snapshot from a copy of the state, so that entries can be applied while it is written.
pub(crate) struct StateSnapshotBuilder {
    state: StateSnapshot,
    applied: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, NodeRecord>,
    store: Arc<SnapshotStore>,
}

type SnapshotMetadata = SnapshotMeta<NodeId, NodeRecord>;

impl Replica {
    pub(crate) fn new(record_revision: watch::Sender<u64>) -> Self {
        let (applied, _) = watch::channel(0);
        let (changes, _) = broadcast::channel(CHANGES_QUEUE_CAPACITY);
        Self {
            state: RwLock::default(),
            applied,
            applied_at: Mutex::new(Instant::now()),
            changes,
            sealed: watch::Sender::new(()),
            record_revision,
            recent_hashes: Mutex::default(),
            learners: Mutex::default(),
            addresses_before_move: Mutex::default(),
            staged_documents: AtomicU64::new(0),
        }
    }

    pub(crate) fn read<R>(&self, inspect: impl FnOnce(&State) -> R) -> R {
        inspect(&self.state.read())
    }

    /// Watches the index of the last applied entry. The index is updated after the state.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns once the state has reached `index`.
    pub(crate) async fn wait_until_applied(&self, index: u64) {
        let _ = self.applied().wait_for(|applied| *applied >= index).await;
    }

    /// Returns the number of documents that the applied entries have staged since this replica was created.
    pub(crate) fn staged_documents(&self) -> u64 {
        self.staged_documents.load(Ordering::Relaxed)
    }

    /// Returns the time since the last entry was applied.
    pub(crate) fn time_since_last_apply(&self) -> Duration {
        self.applied_at.lock().elapsed()
    }

    fn set_applied(&self, index: u64) {
        *self.applied_at.lock() = Instant::now();
        self.applied.send_replace(index);
    }

    pub(crate) fn subscribe_to_changes(&self) -> broadcast::Receiver<Arc<[Change]>> {
        self.changes.subscribe()
    }

    pub(crate) fn record_revision(&self) -> &watch::Sender<u64> {
        &self.record_revision
    }

    /// Notifies the subscribers of the record tables even if the revision is unchanged, because a replaced
    /// state can have other records at the same revision.
    pub(crate) fn announce_records(&self) {
        self.record_revision.send_replace(self.read(|state| state.records().revision()));
    }

    pub(crate) fn watch_secret_changes(&self) -> watch::Receiver<()> {
        self.sealed.subscribe()
    }

    /// Returns the rolling log hash at `index`, or at the last applied entry if that is earlier. Returns
    /// `None` if the hash is no longer retained.
    pub(crate) fn log_hash_at(&self, index: u64) -> Option<HashAtIndex> {
        self.recent_hashes.lock().hash_at_index(index)
    }

    /// Returns the stored checkpoint of the rolling log hash that applies to `index`. Checkpoints cover older
    /// entries than [`Self::log_hash_at`], but are sparse and so can miss a recent divergence.
    pub(crate) fn hash_checkpoint_at(&self, index: u64) -> Option<HashAtIndex> {
        let index = index.min(*self.applied.borrow());
        self.read(|state| state.hash_checkpoints().hash_at(index)).map(|hash| HashAtIndex { index, hash })
    }

    /// Returns the last applied index with its log hashes, which peers use to detect divergence. Returns
    /// `None` if no entry was applied.
    pub(crate) fn log_fingerprint(&self) -> Option<v1::Fingerprint> {
        let applied = *self.applied.borrow();
        let HashAtIndex { index, hash } = self.log_hash_at(applied)?;
        let lineage = self.hash_checkpoint_at(index).map_or(0, |held| held.hash);
        Some(v1::Fingerprint { index, entries: hash, lineage })
    }

    /// Returns whether another node's log hash proves that its log has diverged from this node's. Divergence
    /// is detectable only at an index that this node has applied.
    pub(crate) fn has_diverged_from(&self, other: Option<v1::Fingerprint>) -> bool {
        let Some(other) = other.filter(|other| other.index <= *self.applied.borrow()) else { return false };
        match self.log_hash_at(other.index) {
            Some(own) => own.index == other.index && own.hash != other.entries,
            None => {
                other.lineage != 0
                    && self.hash_checkpoint_at(other.index).is_some_and(|own| own.hash != other.lineage)
            }
        }
    }

    /// Returns a copy of the state, and the index of the first entry that it does not contain.
    pub(super) fn copy_state(&self) -> (StateSnapshot, u64) {
        // Read the last applied index while holding the state's lock, so that the index matches the copied
        // state.
        self.read(|state| (state.freeze(), self.log_hash_at(u64::MAX).map_or(0, |last| last.index + 1)))
    }

    /// Returns the latest periodic hash of the whole state.
    pub(crate) fn latest_state_hash(&self) -> Option<HashAtIndex> {
        self.recent_hashes.lock().checkpoint
    }

    /// Returns whether member `id` is a learner. A node that is being promoted counts as a learner until
    /// joint consensus has ended, because it adds no fault tolerance before that.
    pub(crate) fn is_learner(&self, id: NodeId) -> bool {
        self.learners.lock().contains(&id)
    }

    /// Returns the old address of voter `id`, if the voter is moving and its new address is not committed yet.
    pub(crate) fn address_before_move(&self, id: NodeId) -> Option<String> {
        self.addresses_before_move.lock().get(&id).cloned()
    }

    /// Applies `entries` and returns their outcomes. If the periodic hash of the whole state is due at one of
    /// the entries, also returns that entry's index and a copy of the state to hash.
    fn apply(&self, entries: Vec<CommittedEntry>) -> (Vec<Outcomes>, Option<(u64, StateSnapshot)>) {
        let mut published = Vec::new();
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut checkpoint = None;
        let secrets = |state: &State| (state.format(), state.sealed().revision(), state.members().count());
        let have_secrets_changed = {
            let mut state = self.state.write();
            let before = secrets(&state);
            let mut recent_hashes = self.recent_hashes.lock();
            for CommittedEntry { position, digest, batch } in entries {
                let LogPosition { term, node, index } = position;
                let mut changes = Vec::new();
                let Batch { since_tick_ms, commands } = batch.unwrap_or_default();
                let applied = commands.into_iter();
                let applied = applied.map(|command| state.apply(command, since_tick_ms, &mut changes));
                outcomes.push(Outcomes(applied.collect()));
                if !changes.is_empty() {
                    published.push(changes);
                }
                state.extend_log_hash((term, node), index, &digest);
                recent_hashes.push(rolling_log_hash(&state, position));
                if state.rolling_log_hash().is_some() && index.is_multiple_of(STATE_HASH_INTERVAL_ENTRIES) {
                    checkpoint = Some((index, state.freeze()));
                }
            }
            secrets(&state) != before
        };
        if have_secrets_changed {
            self.sealed.send_replace(());
        }
        let revision = self.read(|state| state.records().revision());
        self.record_revision.send_if_modified(|known| std::mem::replace(known, revision) != revision);
        for changes in published {
            let staged = changes.iter().filter(|change| matches!(change.kind, ChangeKind::Staged(_)));
            self.staged_documents.fetch_add(staged.count() as u64, Ordering::Relaxed);
            // Sending fails only if there are no subscribers.
            let _ = self.changes.send(changes.into());
        }
        (outcomes, checkpoint)
    }

    fn record_state_hash(&self, index: u64, state: &StateSnapshot) {
        let hash = state::truncate_digest(&state::digest(&codec::encode_state(state)));
        self.recent_hashes.lock().checkpoint = Some(HashAtIndex { index, hash });
    }

    /// Replaces the state with that of a snapshot whose last entry is `applied`, and sends a reset to
    /// subscribers.
    fn replace_state(&self, state: State, applied: Option<LogPosition>) {
        let mut recent_hashes = RecentHashes::default();
        if let Some(applied) = applied {
            recent_hashes.push(rolling_log_hash(&state, applied));
        }
        let index = state.index();
        {
            let mut current = self.state.write();
            *self.recent_hashes.lock() = recent_hashes;
            *current = state;
        }
        self.sealed.send_replace(());
        self.announce_records();
        let _ = self.changes.send([Change { index, kind: ChangeKind::Reset }].into());
    }
}

/// Returns the rolling hash of the log up to `position`, the last entry applied to `state`. Old data formats
/// have no rolling hash, so the entry's id is hashed instead.
fn rolling_log_hash(state: &State, position: LogPosition) -> HashAtIndex {
    let hash = state
        .rolling_log_hash()
        .unwrap_or_else(|| state::truncate_digest(&state::digest(&codec::encode(&position))));
    HashAtIndex { index: position.index, hash }
}

impl StateMachine {
    /// Creates the state machine, and loads the newest snapshot into `replica`.
    pub(crate) fn open(
        replica: Arc<Replica>,
        snapshots: Arc<Snapshots>,
        formats: Arc<Formats>,
    ) -> Result<Self, StorageError> {
        let (covered, _) = watch::channel(snapshots.newest_index());
        let store = Arc::new(SnapshotStore { snapshots, formats, newest: Mutex::new(None), covered });
        let membership = StoredMembership::default();
        let mut machine =
            Self { replica, applied: None, membership, store, log: DurableIndex::always_durable() };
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

    pub(super) fn replica(&self) -> Arc<Replica> {
        self.replica.clone()
    }

    pub(super) fn applied(&self) -> Option<LogId<NodeId>> {
        self.applied
    }

    /// Makes the state machine wait until `log` reports an entry as synced to disk before applying it.
    pub(crate) fn set_durable_index(&mut self, log: DurableIndex) {
        self.log = log;
    }

    fn set_membership(&mut self, membership: StoredMembership<NodeId, NodeRecord>) {
        // During joint consensus, the first set holds the old voters.
        let voters = membership.membership().get_joint_config().first();
        let ids = membership.nodes().map(|(id, _)| *id);
        let learners = ids.filter(|id| voters.is_none_or(|voters| !voters.contains(id))).collect();
        *self.replica.learners.lock() = learners;
        let fenced = membership.nodes().filter(|(_, node)| is_fenced(&node.peer));
        *self.replica.addresses_before_move.lock() =
            fenced.map(|(id, node)| (*id, unfenced(&node.peer).to_owned())).collect();
        self.membership = membership;
    }

    fn restore(&mut self, snapshot: &storage::Snapshot) -> Result<SnapshotMetadata, StorageError> {
        let decode_error = |error| {
            StorageError::from_codec_error(format!("the snapshot of index {}", snapshot.index), &error)
        };
        let record = codec::decode("a snapshot's description", &snapshot.meta).map_err(decode_error)?;
        let state = codec::decode_state(&snapshot.state).map_err(decode_error)?;
        let meta = convert::snapshot_meta_from_record(record);
        self.replica.replace_state(state, meta.last_log_id.map(convert::position_from_log_id));
        self.applied = meta.last_log_id;
        self.set_membership(meta.last_membership.clone());
        self.replica.set_applied(snapshot.index);
        Ok(meta)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<NodeId>>, StoredMembership<NodeId, NodeRecord>), RaftStorageError> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcomes>, RaftStorageError>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut committed = Vec::new();
        for entry in entries {
            let digest = convert::entry_digest(&entry);
            let batch = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(proposal) => {
                    let batch = codec::decode::<Batch>("a batch of commands", &proposal.batch);
                    Some(batch.map_err(|error| {
                        let index = entry.log_id.index;
                        tracing::error!(index, %error, "Raft state machine failure, an entry cannot be applied: this node leaves the consensus (no voting or replication) and serves its last known state");
                        convert::storage_read_error(&error)
                    })?)
                }
                EntryPayload::Membership(membership) => {
                    self.set_membership(StoredMembership::new(Some(entry.log_id), membership));
                    None
                }
            };
            committed.push(CommittedEntry {
                position: convert::position_from_log_id(entry.log_id),
                digest,
                batch,
            });
            self.applied = Some(entry.log_id);
        }
        if let Some(last) = self.applied {
            // Wait until the entries are on this node's disk. A leader replicates in parallel with its own
            // write, so an entry can be committed before that.
            self.log
                .wait_until_durable(last.index)
                .await
                .map_err(|error| convert::storage_write_error(&error))?;
        }
        let (outcomes, checkpoint) = self.replica.apply(committed);
        if let Some((index, state)) = checkpoint {
            let replica = self.replica.clone();
            // Hash the state in the background. Until that finishes, divergence checks use the previous state
            // hash.
            drop(platform::spawn_blocking(move || replica.record_state_hash(index, &state)));
        }
        self.replica.set_applied(self.applied.map_or(0, |id| id.index));
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder {
        StateSnapshotBuilder {
            state: self.replica.read(State::freeze),
            applied: self.applied,
            membership: self.membership.clone(),
            store: self.store.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Box<dyn OpenFile>>, RaftStorageError> {
        let file =
            self.store.snapshots.begin_receiving().map_err(|error| convert::storage_write_error(&error))?;
        Ok(Box::new(file))
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetadata,
        mut file: Box<Box<dyn OpenFile>>,
    ) -> Result<(), RaftStorageError> {
        let length =
            file.seek(SeekFrom::End(0)).await.map_err(|error| convert::storage_write_error(&error))?;
        let mut received = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
        file.rewind().await.map_err(|error| convert::storage_write_error(&error))?;
        file.read_to_end(&mut received).await.map_err(|error| convert::storage_read_error(&error))?;
        let store = self.store.clone();
        let snapshot = run_blocking_io(move || {
            let _newest = store.newest.lock();
            let snapshot = store.snapshots.install(&received.into(), |snapshot| {
                store.formats.admit(codec::format_of(&snapshot.state))
            })?;
            store.covered.send_replace(store.snapshots.newest_index());
            Ok(snapshot)
        })
        .await?;
        let meta = self.restore(&snapshot).map_err(|error| convert::storage_read_error(&error))?;
        tracing::info!(index = snapshot.index, "Raft snapshot installed");
        *self.store.newest.lock() = Some(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, RaftStorageError> {
        let store = self.store.clone();
        run_blocking_io(move || store.open_newest_snapshot()).await
    }
}

/// Runs blocking disk I/O outside the async worker threads.
async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, RaftStorageError> {
    platform::spawn_blocking(work)
        .await
        .map_err(|error| convert::storage_read_error(&error))?
        .map_err(|error| convert::storage_write_error(&error))
}

impl SnapshotStore {
    fn open_newest_snapshot(&self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let newest = self.newest.lock();
        let Some(meta) = newest.clone() else { return Ok(None) };
        let Some(file) = self.snapshots.newest_file()? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: Box::new(file) }))
    }

    fn save(&self, meta: SnapshotMetadata, snapshot: &storage::Snapshot) -> Result<(), StorageError> {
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

impl RaftSnapshotBuilder<TypeConfig> for StateSnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, RaftStorageError> {
        let index = self.applied.map_or(0, |id| id.index);
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: format!("{index}-{:08x}", platform::random::<u32>()),
        };
        let (state, store) = (std::mem::take(&mut self.state), self.store.clone());
        let built = run_blocking_io(move || {
            let snapshot = storage::Snapshot {
                index,
                meta: codec::encode(&convert::snapshot_meta_to_record(&meta)),
                state: codec::encode_state(&state),
            };
            store.save(meta, &snapshot)?;
            store.open_newest_snapshot()
        })
        .await?;
        built.ok_or_else(|| {
            convert::storage_read_error(&io::Error::other("the snapshot that was just written is missing"))
        })
    }
}
