//! Connects gogate's [`State`] to the Raft layer, and notifies the subscribers of its changes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{broadcast, watch};

use crate::{
    compatibility,
    raft::{CommittedEntry, StateMachine},
    state::{
        self, Change, ChangeKind, Command, HashCheckpoints, Outcome, State, StateSnapshot, command_size,
    },
    storage::codec::{self, Batch, CodecError, LogPosition},
};

/// Maximum number of entries whose changes are buffered for a subscriber. A subscriber that lags further
/// receives a reset.
const CHANGES_QUEUE_CAPACITY: usize = 4096;

/// The channels on which one replica announces its changes.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    pub(crate) changes: broadcast::Sender<Arc<[Change]>>,
    /// Signals a change of the encrypted secrets. It also fires when the data format or the number of members
    /// changes, because key management depends on both.
    pub(crate) secrets: watch::Sender<()>,
    /// The revision of the record tables. The channel is passed on to the next replica when Raft restarts.
    pub(crate) record_revision: watch::Sender<u64>,
    staged_documents: AtomicU64,
}

/// The effects of the entries that were applied together.
#[derive(Default)]
pub(crate) struct PendingChanges {
    /// The changes of each entry that has any.
    entries: Vec<Vec<Change>>,
    have_secrets_changed: bool,
    record_revision: u64,
    /// Whether the whole state was replaced, so that other records can have the same revision.
    is_replacement: bool,
}

impl Subscriptions {
    pub(crate) fn new(record_revision: watch::Sender<u64>) -> Self {
        Self {
            changes: broadcast::Sender::new(CHANGES_QUEUE_CAPACITY),
            secrets: watch::Sender::new(()),
            record_revision,
            staged_documents: AtomicU64::new(0),
        }
    }

    /// Returns the number of documents that the applied entries have staged since the replica was created.
    pub(crate) fn staged_documents(&self) -> u64 {
        self.staged_documents.load(Ordering::Relaxed)
    }
}

impl StateMachine for State {
    type Command = Command;
    type Outcome = Outcome;
    type Batch = Batch;
    type Snapshot = StateSnapshot;
    type Changes = PendingChanges;
    type Subscriptions = Subscriptions;

    const TICK_PERIOD: Duration = state::TICK_PERIOD;

    fn apply_entry(&mut self, entry: CommittedEntry<Self>, pending: &mut PendingChanges) -> Vec<Outcome> {
        let secrets = |state: &Self| (state.format(), state.sealed().revision(), state.members().count());
        let (secrets_before, mut changes) = (secrets(self), Vec::new());
        let Batch { since_tick_ms, commands } = entry.batch.unwrap_or_default();
        let outcomes = commands.into_iter().map(|command| self.apply(command, since_tick_ms, &mut changes));
        let outcomes = outcomes.collect();
        let LogPosition { term, node, index } = entry.position;
        self.extend_log_hash((term, node), index, &entry.digest);
        if !changes.is_empty() {
            pending.entries.push(changes);
        }
        pending.have_secrets_changed |= secrets(self) != secrets_before;
        pending.record_revision = self.records().revision();
        outcomes
    }

    fn replacement_changes(&self) -> PendingChanges {
        PendingChanges {
            entries: vec![vec![Change { index: self.index(), kind: ChangeKind::Reset }]],
            have_secrets_changed: true,
            record_revision: self.records().revision(),
            is_replacement: true,
        }
    }

    fn publish(subscriptions: &Subscriptions, pending: PendingChanges) {
        let PendingChanges { entries, have_secrets_changed, record_revision, is_replacement } = pending;
        if have_secrets_changed {
            subscriptions.secrets.send_replace(());
        }
        subscriptions.record_revision.send_if_modified(|known| {
            std::mem::replace(known, record_revision) != record_revision || is_replacement
        });
        for changes in entries {
            let staged = changes.iter().filter(|change| matches!(change.kind, ChangeKind::Staged(_)));
            subscriptions.staged_documents.fetch_add(staged.count() as u64, Ordering::Relaxed);
            // Sending fails only if there are no subscribers.
            let _ = subscriptions.changes.send(changes.into());
        }
    }

    fn snapshot(&self) -> StateSnapshot {
        self.freeze()
    }

    fn encode_snapshot(snapshot: &StateSnapshot) -> Bytes {
        codec::encode_state(snapshot)
    }

    fn decode_snapshot(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_state(bytes)
    }

    fn format(&self) -> u8 {
        self.format()
    }

    fn log_hash(&self) -> Option<u64> {
        self.rolling_log_hash()
    }

    fn hash_checkpoints(&self) -> &HashCheckpoints {
        self.hash_checkpoints()
    }

    fn check_command(format: u8, command: &Command) -> Result<(), String> {
        compatibility::check_command_format(format, command)
    }

    fn command_size(command: &Command) -> usize {
        command_size::estimated_size(command)
    }

    fn encode_command(command: &Command) -> Bytes {
        codec::encode_in(command.format(), command)
    }

    fn is_tick(command: &Command) -> bool {
        matches!(command, Command::Tick { .. })
    }

    fn tick_elapsed_ms(command: &mut Command) -> Option<&mut u64> {
        let Command::Tick { elapsed_ms, .. } = command else { return None };
        Some(elapsed_ms)
    }

    fn encode_batch(format: u8, since_tick_ms: u64, commands: &mut Vec<Command>) -> Bytes {
        let converted = std::mem::take(commands).into_iter().map(|command| command.written_in(format));
        let batch = Batch { since_tick_ms, commands: converted.collect() };
        // Encode the entry in the newest data format that any of its commands needs. The entry that upgrades
        // the format thus stops an older build, which cannot read it.
        let encoded =
            codec::encode_in(batch.commands.iter().map(Command::format).fold(format, u8::max), &batch);
        *commands = batch.commands;
        encoded
    }

    fn has_client_writes(batch: &Batch) -> bool {
        batch.commands.iter().any(Command::is_client_write)
    }
}
