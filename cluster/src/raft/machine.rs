//! The interface between the Raft layer and the state that it replicates.

use std::{fmt::Debug, time::Duration};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::storage::codec::{CodecError, HashCheckpoints, LogPosition};

/// A deterministic state machine. Two instances that have applied the same entries must encode to the same bytes.
pub(crate) trait StateMachine: Debug + Clone + Default + Send + Sync + 'static {
    type Command: Send + Sync;
    type Outcome: DeserializeOwned + Serialize + Send + Sync;
    /// The commands of one log entry.
    type Batch: DeserializeOwned + Send;
    /// A copy of the state that is quick to make, and is encoded while further entries are applied.
    type Snapshot: Default + Send + Sync;
    /// The changes that subscribers have not been notified of yet.
    type Changes: Default;
    /// The channels on which subscribers are notified.
    type Subscriptions: Debug + Send + Sync;

    /// The interval at which the leader proposes a tick, the command that advances the replicated clock.
    const TICK_PERIOD: Duration;

    /// Applies an entry, and returns the outcome of each of its commands.
    fn apply_entry(&mut self, entry: CommittedEntry<Self>, changes: &mut Self::Changes)
    -> Vec<Self::Outcome>;

    /// Returns the notification that subscribers receive after this state was installed from a snapshot.
    fn replacement_changes(&self) -> Self::Changes;

    /// Notifies the subscribers. The state is not locked during the call.
    fn publish(subscriptions: &Self::Subscriptions, changes: Self::Changes);

    fn snapshot(&self) -> Self::Snapshot;

    fn encode_snapshot(snapshot: &Self::Snapshot) -> Bytes;

    fn decode_snapshot(bytes: &[u8]) -> Result<Self, CodecError>;

    /// Returns the format that the cluster writes.
    fn format(&self) -> u8;

    /// Returns the rolling hash of the applied entries, or `None` if the format has no such hash.
    fn log_hash(&self) -> Option<u64>;

    fn hash_checkpoints(&self) -> &HashCheckpoints;

    /// Returns an error if `command` must not be proposed while the cluster writes `format`.
    fn check_command(format: u8, command: &Self::Command) -> Result<(), String>;

    /// Estimates the size of `command` in the log, in bytes.
    fn command_size(command: &Self::Command) -> usize;

    /// Encodes a command for forwarding it to the leader.
    fn encode_command(command: &Self::Command) -> Bytes;

    fn is_tick(command: &Self::Command) -> bool;

    /// Returns the field in which a tick carries the time since the previous tick, or `None` for another command.
    fn tick_elapsed_ms(command: &mut Self::Command) -> Option<&mut u64>;

    /// Encodes a [`Self::Batch`] for a cluster that writes `format`. The commands may be replaced by the
    /// equivalents that were encoded.
    fn encode_batch(format: u8, since_tick_ms: u64, commands: &mut Vec<Self::Command>) -> Bytes;

    /// Returns whether `batch` has a command that a client may have requested, and that nobody repeats if it is lost.
    fn has_client_writes(batch: &Self::Batch) -> bool;
}

/// A decoded, committed entry that is ready to be applied.
pub(crate) struct CommittedEntry<M: StateMachine> {
    pub(crate) position: LogPosition,
    /// The hash of the whole entry as the log stores it.
    pub(crate) digest: [u8; 32],
    /// The entry's commands, or `None` for a blank or membership entry.
    pub(crate) batch: Option<M::Batch>,
}
