//! This node's copy of the replicated state, with the hashes by which it is compared with other copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use gogate_proto::v1;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use tokio::{sync::watch, time::Instant};

use super::{
    fence::{is_fenced, unfenced},
    held_state::HeldState,
    machine::{CommittedEntry, StateMachine},
    recent_hashes::{HashAtIndex, RecentHashes, STATE_HASH_INTERVAL_ENTRIES},
    types::StoredMembership,
};
use crate::{
    bugs, platform,
    storage::codec::{self, LogPosition, NodeId},
};

/// Maximum number of entries that are applied under one lock, which limits the memory and the wait of readers while
/// a node catches up.
pub(super) const APPLY_BATCH_ENTRIES_MAX: usize = 256;

/// After a period without a leader, even a healthy node is behind for a few round trips. It must still be able to refuse a document.
const SHORT_CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// This node's copy of the replicated state, shared with readers.
#[derive(Debug)]
pub(crate) struct Replica<M: StateMachine> {
    state: RwLock<M>,
    /// The state that is served while this node is behind. It is locked before `state`, and while entries are applied.
    held: RwLock<HeldState<M>>,
    is_behind: watch::Sender<bool>,
    /// The index of the last entry in the state that is served.
    served: watch::Sender<u64>,
    pub(crate) subscriptions: M::Subscriptions,
    applied: watch::Sender<u64>,
    /// The time at which the last entry was applied.
    applied_at: Mutex<Instant>,
    recent_hashes: Mutex<RecentHashes>,
    /// The learners according to the last applied membership.
    learners: Mutex<BTreeSet<NodeId>>,
    /// The old addresses of the voters that are fenced in the last applied membership.
    addresses_before_move: Mutex<BTreeMap<NodeId, String>>,
    /// The time until which no periodic snapshot is taken, because a peer is receiving the current snapshot.
    pub(super) snapshots_deferred_until: Mutex<Option<Instant>>,
    /// The size of the state in the newest snapshot.
    pub(crate) snapshot_bytes: AtomicU64,
    /// The index up to which the compaction before the last one was to purge the log.
    pub(super) overdue_purge: AtomicU64,
}

impl<M: StateMachine> Replica<M> {
    pub(crate) fn new(subscriptions: M::Subscriptions) -> Self {
        Self {
            state: RwLock::default(),
            held: RwLock::new(HeldState::new()),
            is_behind: watch::Sender::new(false),
            served: watch::Sender::new(0),
            subscriptions,
            applied: watch::Sender::new(0),
            applied_at: Mutex::new(Instant::now()),
            recent_hashes: Mutex::default(),
            learners: Mutex::default(),
            addresses_before_move: Mutex::default(),
            snapshots_deferred_until: Mutex::default(),
            snapshot_bytes: AtomicU64::new(0),
            overdue_purge: AtomicU64::new(0),
        }
    }

    /// Reads the state after the last applied entry, which must not be served if this node is behind.
    pub(crate) fn read<R>(&self, inspect: impl FnOnce(&M) -> R) -> R {
        inspect(&self.state.read())
    }

    /// Reads the state that may be served.
    pub(crate) fn read_served<R>(&self, inspect: impl FnOnce(&M) -> R) -> R {
        let held = self.held.read();
        match held.state() {
            Some(state) => inspect(state),
            None => self.read(inspect),
        }
    }

    /// Watches the index of the last entry in the state that may be served.
    pub(crate) fn served(&self) -> watch::Receiver<u64> {
        self.served.subscribe()
    }

    /// Watches whether this node is behind, and serves its own last state instead of the states that it replays.
    pub(crate) fn watch_is_behind(&self) -> watch::Receiver<bool> {
        self.is_behind.subscribe()
    }

    pub(crate) fn is_behind(&self) -> bool {
        *self.is_behind.borrow()
    }

    /// Returns whether this node has been behind for so long that changes should not wait for it.
    pub(crate) fn is_far_behind(&self) -> bool {
        self.time_behind().is_some_and(|time| time >= SHORT_CATCH_UP_TIME)
    }

    /// Returns for how long this node has been behind.
    pub(crate) fn time_behind(&self) -> Option<Duration> {
        self.held.read().since().map(|since| since.elapsed())
    }

    /// Records that the stored entries have been replayed up to the stored commit index. `last_log` is the end of the log.
    pub(super) fn note_start(&self, last_log: u64) {
        self.held.write().note_start();
        // The node was stopped while it was behind. If it is elected, no leader's message will reveal that.
        if last_log > *self.applied.borrow() + APPLY_BATCH_ENTRIES_MAX as u64 {
            self.hold();
        }
    }

    /// Records a leader's message that commits the entries up to `committed`. `current` is the cluster's commit index, if the
    /// leader knows it.
    pub(super) fn note_append(&self, committed: u64, current: Option<u64>, arrived_at: Instant) {
        let is_returning = self.held.write().note_message();
        let current = current.filter(|_| !self.held.read().may_receive_old_messages());
        let missing = committed.saturating_sub(*self.applied.borrow());
        // Readers see no state in between if the node reaches the current one in a single batch.
        let is_one_step =
            current.is_some_and(|current| current <= committed) && missing <= APPLY_BATCH_ENTRIES_MAX as u64;
        if is_returning && missing > 0 {
            if is_one_step {
                self.held.write().note_single_step(arrived_at);
            } else {
                self.hold();
            }
        }
        if let Some(current) = current {
            self.note_commit(current, arrived_at);
        }
    }

    /// Records that `index` was the cluster's commit index at the time `at`.
    pub(crate) fn note_commit(&self, index: u64, at: Instant) {
        if self.is_behind() {
            let mut held = self.held.write();
            held.note_commit(index, at);
            self.update_served(held);
        }
    }

    /// Keeps serving the present state until this node has caught up. A node without a state serves nothing anyway.
    pub(super) fn hold(&self) {
        let mut held = self.held.write();
        if *self.applied.borrow() > 0 && !bugs::is_enabled("replay-served") {
            held.hold(|| self.read(M::clone));
            self.is_behind.send_if_modified(|is_behind| !std::mem::replace(is_behind, true));
        }
    }

    /// Makes the applied state the served one, unless this node is still behind.
    fn update_served(&self, mut held: RwLockWriteGuard<'_, HeldState<M>>) {
        let applied = *self.applied.borrow();
        if held.release_if_caught_up(applied) {
            self.is_behind.send_replace(false);
            M::publish(&self.subscriptions, self.read(M::replacement_changes));
        }
        if held.state().is_none() {
            // A watcher may read the state while it borrows the index, so sending under the lock could deadlock.
            drop(held);
            self.served.send_modify(|served| *served = applied.max(*served));
        }
    }

    /// Watches the index of the last applied entry. The index is updated after the state.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns once the state has reached `index`.
    pub(crate) async fn wait_until_applied(&self, index: u64) {
        let _ = self.applied().wait_for(|applied| *applied >= index).await;
    }

    /// Returns the time since the last entry was applied.
    pub(crate) fn time_since_last_apply(&self) -> Duration {
        self.applied_at.lock().elapsed()
    }

    /// Announces `changes`, after which the state contains the entry `index`.
    fn publish(&self, mut held: RwLockWriteGuard<'_, HeldState<M>>, changes: M::Changes, index: u64) {
        if held.state().is_none() {
            M::publish(&self.subscriptions, changes);
        }
        *self.applied_at.lock() = Instant::now();
        self.applied.send_replace(index);
        held.note_applied();
        self.update_served(held);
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
    pub(super) fn copy_state(&self) -> (M::Snapshot, u64) {
        // Read the last applied index while holding the state's lock, so that the index matches the copied
        // state.
        self.read(|state| (state.snapshot(), self.log_hash_at(u64::MAX).map_or(0, |last| last.index + 1)))
    }

    /// Returns the latest periodic hash of the whole state.
    pub(crate) fn latest_state_hash(&self) -> Option<HashAtIndex> {
        self.recent_hashes.lock().checkpoint
    }

    /// Returns whether member `id` is a learner. A node that is being promoted counts as a learner until
    /// its promotion is applied, because it adds no fault tolerance before that.
    pub(crate) fn is_learner(&self, id: NodeId) -> bool {
        self.learners.lock().contains(&id)
    }

    /// Returns the old address of voter `id`, if the voter is moving and its new address is not committed yet.
    pub(crate) fn address_before_move(&self, id: NodeId) -> Option<String> {
        self.addresses_before_move.lock().get(&id).cloned()
    }

    pub(super) fn set_membership(&self, membership: &StoredMembership) {
        // During joint consensus, the first set holds the old voters.
        let voters = membership.get_joint_config().first();
        let ids = membership.nodes().map(|(id, _)| *id);
        *self.learners.lock() = ids.filter(|id| voters.is_none_or(|voters| !voters.contains(id))).collect();
        let fenced = membership.nodes().filter(|(_, node)| is_fenced(&node.peer));
        *self.addresses_before_move.lock() =
            fenced.map(|(id, node)| (*id, unfenced(&node.peer).to_owned())).collect();
    }

    /// Applies `entries`, of which there is at least one, and returns their outcomes.
    pub(super) fn apply(self: &Arc<Self>, entries: Vec<CommittedEntry<M>>) -> Vec<Vec<M::Outcome>> {
        let mut changes = M::Changes::default();
        let mut outcomes = Vec::with_capacity(entries.len());
        let (mut checkpoint, last) = (None, entries.last().map_or(0, |entry| entry.position.index));
        let is_outdated = self.held.read().is_single_step_outdated();
        if is_outdated {
            self.hold();
        }
        let held = self.held.write();
        {
            let mut state = self.state.write();
            let mut recent_hashes = self.recent_hashes.lock();
            for entry in entries {
                let position = entry.position;
                outcomes.push(state.apply_entry(entry, &mut changes));
                recent_hashes.push(rolling_log_hash(&*state, position));
                if state.log_hash().is_some() && position.index.is_multiple_of(STATE_HASH_INTERVAL_ENTRIES) {
                    checkpoint = Some((position.index, state.snapshot()));
                }
            }
        }
        self.publish(held, changes, last);
        if let Some((index, state)) = checkpoint {
            let replica = self.clone();
            // Hash the state in the background. Until that finishes, divergence checks use the previous state
            // hash.
            drop(platform::spawn_blocking(move || replica.record_state_hash(index, &state)));
        }
        outcomes
    }

    fn record_state_hash(&self, index: u64, state: &M::Snapshot) {
        let hash = codec::truncate_digest(&codec::digest(&M::encode_snapshot(state)));
        self.recent_hashes.lock().checkpoint = Some(HashAtIndex { index, hash });
    }

    /// Replaces the state with that of a snapshot whose last entry is `applied`, and sends a reset to
    /// subscribers.
    pub(super) fn replace_state(&self, state: M, applied: Option<LogPosition>) {
        let mut recent_hashes = RecentHashes::default();
        if let Some(applied) = applied {
            recent_hashes.push(rolling_log_hash(&state, applied));
        }
        let (changes, held) = (state.replacement_changes(), self.held.write());
        {
            let mut current = self.state.write();
            *self.recent_hashes.lock() = recent_hashes;
            *current = state;
        }
        self.publish(held, changes, applied.map_or(0, |applied| applied.index));
    }
}

/// Returns the rolling hash of the log up to `position`, the last entry applied to `state`. Old data formats
/// have no rolling hash, so the entry's id is hashed instead.
fn rolling_log_hash(state: &impl StateMachine, position: LogPosition) -> HashAtIndex {
    let hash =
        state.log_hash().unwrap_or_else(|| codec::truncate_digest(&codec::digest(&codec::encode(&position))));
    HashAtIndex { index: position.index, hash }
}
