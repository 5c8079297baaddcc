//! Carries committed entries into the replicated [`State`], and the state into snapshots and back.
//!
//! Invariants: entries are applied once, in the order of the log, by one task, and when they are on this node's disk;
//! what cannot be decoded stops the core, it is never skipped; readers see all of an apply call or nothing of it.
//! Neighbours: `handle` reads the [`Replica`], `storage::snapshot` keeps the files.

use std::{
    collections::BTreeSet,
    io::{self, SeekFrom},
    sync::Arc,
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
    convert::{self, Failure},
    log_store::Durable,
    trail::{CHECKPOINT_ENTRIES, HashAt, Trail},
    types::{Outcomes, TypeConfig},
};
use crate::{
    platform,
    state::{self, Change, ChangeKind, Frozen, NodeId, State},
    storage::{
        self, Formats, OpenFile, Snapshots, StorageError,
        codec::{self, Batch, LogPosition, NodeRecord},
    },
};

/// Changes of this many entries wait for a subscriber; one that falls further behind is told to start over.
const CHANGES_QUEUE: usize = 4096;

/// The state as this node holds it, for readers.
#[derive(Debug)]
pub(crate) struct Replica {
    state: RwLock<State>,
    applied: watch::Sender<u64>,
    /// The time at which the last entry was applied.
    applied_at: Mutex<Instant>,
    changes: broadcast::Sender<Arc<[Change]>>,
    /// Tells of changes of the secrets, of the format that they need, and of the members, who hold their key.
    sealed: watch::Sender<()>,
    trail: Mutex<Trail>,
    /// As of the last change of members that was applied.
    learners: Mutex<BTreeSet<NodeId>>,
}

/// An entry to be applied.
struct Committed {
    position: LogPosition,
    /// Of the whole entry, as the log has it.
    digest: [u8; 32],
    /// None: it has no commands.
    batch: Option<Batch>,
}

/// The library's side of a [`Replica`].
pub(crate) struct StateMachine {
    replica: Arc<Replica>,
    applied: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, NodeRecord>,
    store: Arc<SnapshotStore>,
    log: Durable,
}

/// The snapshot files, and what the newest one is.
struct SnapshotStore {
    snapshots: Arc<Snapshots>,
    formats: Arc<Formats>,
    newest: Mutex<Option<Meta>>,
    /// The last log index that is in a snapshot on the disk.
    covered: watch::Sender<Option<u64>>,
}

/// The state at one index, to be written. It was copied: what is applied meanwhile does not show in it.
pub(crate) struct Builder {
    state: Frozen,
    applied: Option<LogId<NodeId>>,
    membership: StoredMembership<NodeId, NodeRecord>,
    store: Arc<SnapshotStore>,
}

type Meta = SnapshotMeta<NodeId, NodeRecord>;

// === impl Replica ===

impl Replica {
    pub(crate) fn new() -> Self {
        let (applied, _) = watch::channel(0);
        let (changes, _) = broadcast::channel(CHANGES_QUEUE);
        Self {
            state: RwLock::default(),
            applied,
            applied_at: Mutex::new(Instant::now()),
            changes,
            sealed: watch::Sender::new(()),
            trail: Mutex::default(),
            learners: Mutex::default(),
        }
    }

    pub(crate) fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        // A panic in another reader leaves the state as it was.
        look(&self.state.read())
    }

    /// The log index that the state has reached; changes after the state.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns once the state has reached `index`.
    pub(crate) async fn reaches(&self, index: u64) {
        // The sender lives as long as `self`.
        let _ = self.applied().wait_for(|applied| *applied >= index).await;
    }

    /// Returns the time since the last entry was applied.
    pub(crate) fn idle_for(&self) -> Duration {
        self.applied_at.lock().elapsed()
    }

    fn set_applied(&self, index: u64) {
        *self.applied_at.lock() = Instant::now();
        self.applied.send_replace(index);
    }

    pub(crate) fn changes(&self) -> broadcast::Receiver<Arc<[Change]>> {
        self.changes.subscribe()
    }

    pub(crate) fn sealed_changes(&self) -> watch::Receiver<()> {
        self.sealed.subscribe()
    }

    /// What this replica held at `index`, or at the last entry if that is before it; none: it is not known any more.
    pub(crate) fn held_at(&self, index: u64) -> Option<HashAt> {
        self.trail.lock().at(index)
    }

    /// Like [`Self::held_at`], but it reaches far back, and misses a difference that began after the last mark.
    pub(crate) fn lineage_at(&self, index: u64) -> Option<HashAt> {
        let index = index.min(*self.applied.borrow());
        self.read(|state| state.lineage().at(index)).map(|hash| HashAt { index, hash })
    }

    /// Returns the fingerprint of all applied entries, or `None` if there are none.
    pub(crate) fn fingerprint(&self) -> Option<v1::Fingerprint> {
        let applied = *self.applied.borrow();
        let HashAt { index, hash } = self.held_at(applied)?;
        let lineage = self.lineage_at(index).map_or(0, |held| held.hash);
        Some(v1::Fingerprint { index, entries: hash, lineage })
    }

    /// Returns whether another node's fingerprint proves that it has another history. Only the node that has applied more can
    /// find that out.
    pub(crate) fn contradicts(&self, other: Option<v1::Fingerprint>) -> bool {
        let Some(other) = other.filter(|other| other.index <= *self.applied.borrow()) else { return false };
        match self.held_at(other.index) {
            Some(own) => own.index == other.index && own.hash != other.entries,
            None => {
                other.lineage != 0
                    && self.lineage_at(other.index).is_some_and(|own| own.hash != other.lineage)
            }
        }
    }

    /// Returns a copy of the state, and the index of the first entry that it does not contain.
    pub(super) fn freeze(&self) -> (Frozen, u64) {
        // The trail changes only under the state's write lock, so both are of the same moment.
        self.read(|state| (state.freeze(), self.held_at(u64::MAX).map_or(0, |last| last.index + 1)))
    }

    /// The whole state as it was at the last checkpoint.
    pub(crate) fn checkpoint(&self) -> Option<HashAt> {
        self.trail.lock().checkpoint
    }

    /// Whether the promotion of this member is yet to be committed, or to begin: until then the cluster cannot lose another voter
    /// for it.
    pub(crate) fn is_learner(&self, id: NodeId) -> bool {
        self.learners.lock().contains(&id)
    }

    /// Also returns the state as it was at a checkpoint, if one was among the entries.
    fn apply(&self, entries: Vec<Committed>) -> (Vec<Outcomes>, Option<(u64, Frozen)>) {
        let mut published = Vec::new();
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut checkpoint = None;
        let secrets = |state: &State| (state.format(), state.sealed().revision(), state.members().count());
        let have_secrets_changed = {
            let mut state = self.state.write();
            let before = secrets(&state);
            let mut trail = self.trail.lock();
            for Committed { position, digest, batch } in entries {
                let LogPosition { term, node, index } = position;
                let mut changes = Vec::new();
                let Batch { since_tick_ms, commands } = batch.unwrap_or_default();
                let applied = commands.into_iter();
                let applied = applied.map(|command| state.apply(command, since_tick_ms, &mut changes));
                outcomes.push(Outcomes(applied.collect()));
                if !changes.is_empty() {
                    published.push(changes);
                }
                state.link((term, node), index, &digest);
                trail.push(history_hash(&state, position));
                if state.chain().is_some() && index.is_multiple_of(CHECKPOINT_ENTRIES) {
                    checkpoint = Some((index, state.freeze()));
                }
            }
            secrets(&state) != before
        };
        if have_secrets_changed {
            self.sealed.send_replace(());
        }
        for changes in published {
            // Nobody may be listening.
            let _ = self.changes.send(changes.into());
        }
        (outcomes, checkpoint)
    }

    fn note_checkpoint(&self, index: u64, state: &Frozen) {
        let hash = state::first_bytes(&state::digest(&codec::encode_state(state)));
        self.trail.lock().checkpoint = Some(HashAt { index, hash });
    }

    /// Puts in its place what a snapshot holds up to the entry `applied`.
    fn replace(&self, state: State, applied: Option<LogPosition>) {
        let mut trail = Trail::default();
        if let Some(applied) = applied {
            trail.push(history_hash(&state, applied));
        }
        let index = state.index();
        {
            let mut current = self.state.write();
            *self.trail.lock() = trail;
            *current = state;
        }
        self.sealed.send_replace(());
        let _ = self.changes.send([Change { index, kind: ChangeKind::Reset }].into());
    }
}

/// Identifies the history of `state`, whose last entry is at `position`. Formats without a rolling hash use the entry's id.
fn history_hash(state: &State, position: LogPosition) -> HashAt {
    let hash = state.chain().unwrap_or_else(|| state::first_bytes(&state::digest(&codec::encode(&position))));
    HashAt { index: position.index, hash }
}

// === impl StateMachine ===

impl StateMachine {
    /// Brings `replica` to the newest snapshot.
    pub(crate) fn open(
        replica: Arc<Replica>,
        snapshots: Arc<Snapshots>,
        formats: Arc<Formats>,
    ) -> Result<Self, StorageError> {
        let (covered, _) = watch::channel(snapshots.newest_index());
        let store = Arc::new(SnapshotStore { snapshots, formats, newest: Mutex::new(None), covered });
        let membership = StoredMembership::default();
        let mut machine = Self { replica, applied: None, membership, store, log: Durable::all() };
        if let Some(snapshot) = machine.store.snapshots.newest()? {
            let meta = machine.restore(&snapshot)?;
            *machine.store.newest.lock() = Some(meta);
        }
        Ok(machine)
    }

    /// Up to which index the log may be removed, because a snapshot on the disk holds it. Ends with the state
    /// machine, which the library drops when it fails.
    pub(crate) fn covered(&self) -> watch::Receiver<Option<u64>> {
        self.store.covered.subscribe()
    }

    pub(super) fn replica(&self) -> Arc<Replica> {
        self.replica.clone()
    }

    /// The last entry that is in the state.
    pub(super) fn applied(&self) -> Option<LogId<NodeId>> {
        self.applied
    }

    /// From now on entries are applied only when they are durable in the log.
    pub(crate) fn follow(&mut self, log: Durable) {
        self.log = log;
    }

    fn set_membership(&mut self, membership: StoredMembership<NodeId, NodeRecord>) {
        // While the voters change, the first set has those from before.
        let voters = membership.membership().get_joint_config().first();
        let ids = membership.nodes().map(|(id, _)| *id);
        let learners = ids.filter(|id| voters.is_none_or(|voters| !voters.contains(id))).collect();
        *self.replica.learners.lock() = learners;
        self.membership = membership;
    }

    fn restore(&mut self, snapshot: &storage::Snapshot) -> Result<Meta, StorageError> {
        let unread = |error| StorageError::of(format!("the snapshot of index {}", snapshot.index), &error);
        let record = codec::decode("a snapshot's description", &snapshot.meta).map_err(unread)?;
        let state = codec::decode_state(&snapshot.state).map_err(unread)?;
        let meta = convert::snapshot_meta(record);
        self.replica.replace(state, meta.last_log_id.map(convert::position));
        self.applied = meta.last_log_id;
        self.set_membership(meta.last_membership.clone());
        self.replica.set_applied(snapshot.index);
        Ok(meta)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<NodeId>>, StoredMembership<NodeId, NodeRecord>), Failure> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcomes>, Failure>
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
                        tracing::error!(index, %error, "an entry cannot be applied: this node leaves the consensus");
                        convert::cannot_read(&error)
                    })?)
                }
                EntryPayload::Membership(membership) => {
                    self.set_membership(StoredMembership::new(Some(entry.log_id), membership));
                    None
                }
            };
            committed.push(Committed { position: convert::position(entry.log_id), digest, batch });
            self.applied = Some(entry.log_id);
        }
        if let Some(last) = self.applied {
            // A leader's own disk may be the last to have what a majority has agreed on.
            self.log.reaches(last.index).await.map_err(|error| convert::cannot_write(&error))?;
        }
        let (outcomes, checkpoint) = self.replica.apply(committed);
        if let Some((index, state)) = checkpoint {
            let replica = self.replica.clone();
            // Ends by itself; whoever compares meanwhile does so with the one before.
            drop(platform::spawn_blocking(move || replica.note_checkpoint(index, &state)));
        }
        self.replica.set_applied(self.applied.map_or(0, |id| id.index));
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state: self.replica.read(State::freeze),
            applied: self.applied,
            membership: self.membership.clone(),
            store: self.store.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Box<dyn OpenFile>>, Failure> {
        let file = self.store.snapshots.begin_receiving().map_err(|error| convert::cannot_write(&error))?;
        Ok(Box::new(file))
    }

    async fn install_snapshot(
        &mut self,
        _meta: &Meta,
        mut file: Box<Box<dyn OpenFile>>,
    ) -> Result<(), Failure> {
        let length = file.seek(SeekFrom::End(0)).await.map_err(|error| convert::cannot_write(&error))?;
        let mut received = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
        file.rewind().await.map_err(|error| convert::cannot_write(&error))?;
        file.read_to_end(&mut received).await.map_err(|error| convert::cannot_read(&error))?;
        let store = self.store.clone();
        let snapshot = blocking(move || {
            let _newest = store.newest.lock();
            let snapshot = store.snapshots.install(&received.into(), |snapshot| {
                store.formats.admit(codec::format_of(&snapshot.state))
            })?;
            store.covered.send_replace(store.snapshots.newest_index());
            Ok(snapshot)
        })
        .await?;
        let meta = self.restore(&snapshot).map_err(|error| convert::cannot_read(&error))?;
        tracing::info!(index = snapshot.index, "snapshot installed");
        *self.store.newest.lock() = Some(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, Failure> {
        let store = self.store.clone();
        blocking(move || store.current()).await
    }
}

/// Runs what waits for the disk off the tasks' threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Failure> {
    platform::spawn_blocking(work)
        .await
        .map_err(|error| convert::cannot_read(&error))?
        .map_err(|error| convert::cannot_write(&error))
}

// === impl SnapshotStore ===

impl SnapshotStore {
    fn current(&self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let newest = self.newest.lock();
        let Some(meta) = newest.clone() else { return Ok(None) };
        let Some(file) = self.snapshots.newest_file()? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: Box::new(file) }))
    }

    fn keep(&self, meta: Meta, snapshot: &storage::Snapshot) -> Result<(), StorageError> {
        let mut newest = self.newest.lock();
        self.snapshots.write(snapshot)?;
        self.covered.send_replace(self.snapshots.newest_index());
        // A newer one may have been installed meanwhile; then that one stays.
        if newest.as_ref().is_none_or(|newest| newest.last_log_id <= meta.last_log_id) {
            *newest = Some(meta);
        }
        Ok(())
    }
}

// === impl Builder ===

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, Failure> {
        let index = self.applied.map_or(0, |id| id.index);
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: format!("{index}-{:08x}", platform::random::<u32>()),
        };
        let (state, store) = (std::mem::take(&mut self.state), self.store.clone());
        let built = blocking(move || {
            let snapshot = storage::Snapshot {
                index,
                meta: codec::encode(&convert::snapshot_record(&meta)),
                state: codec::encode_state(&state),
            };
            store.keep(meta, &snapshot)?;
            store.current()
        })
        .await?;
        built.ok_or_else(|| {
            convert::cannot_read(&io::Error::other("the snapshot that was just written is gone"))
        })
    }
}
