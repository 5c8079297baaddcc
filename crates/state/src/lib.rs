//! The state machine that gogate's cluster replicates.
//!
//! The Raft layer calls [`State::apply`] with each [`Command`] in log order. Two nodes with the same log must
//! hold byte-identical states, so this crate uses no system clock, randomness, I/O, threads, floats or
//! unordered maps. Time comes from the log itself ([`LogClock`]). A command that cannot be executed yields a
//! [`Refusal`] as its outcome.

#![forbid(unsafe_code)]

pub mod codec;
pub mod command_size;

mod apply;
mod budget;
mod chain;
mod check;
mod checking;
mod clock;
mod command;
mod compat;
mod config;
mod consul;
mod consumers;
mod contents;
mod decision;
mod delta;
mod edit;
mod format;
mod held;
mod history;
mod instance_set;
mod lineage;
mod members;
mod once;
mod past_withdrawals;
mod records;
mod registry;
mod restore;
mod restore_commands;
mod revisions;
mod rollout_commands;
mod sealed;
mod shared_text;
mod snapshot;
mod stored_version;
#[cfg(test)]
mod tests;
mod trials;
mod types;
mod uploads;
mod withdrawals;

use std::{collections::BTreeSet, sync::Arc};

pub use budget::{
    ANY_BUDGET, Budgets, Grant, GrantedLeases, LEASE, LEASED, WHOLE, WILDCARD_LEASE_SINCE_FORMAT, floor,
    places,
};
pub use chain::{digest, truncate_digest};
pub(crate) use check::checks_bytes;
pub use check::{
    CHECKS_MAX, Check, CheckDefinition, CheckKind, CheckStatus, Checks, NewCheck, Probe, ProbeProtocol,
    ProbeTls,
};
pub use clock::{ELAPSED_MS_MAX, LogClock, TICK_PERIOD};
pub use command::{
    CheckChange, Command, Heartbeat, NewDocument, NewNode, Outcome, Refusal, Registrar, Registration,
    RestoreStep, RestoreTerms, RolloutStep, Seal,
};
pub use config::{ActivationStatus, Documents};
pub use consul::{
    Agent, CONSUL_DETAILS_SINCE, ConsulDetails, ConsulDetailsList, Ownership, ProbeOptions, RedirectScope,
    TAGGED_ADDRESSES_SINCE, TaggedAddresses, TaggedAddressesList,
};
pub use decision::{Cause, Decision, Verdict};
pub use delta::{DELTAS_SINCE, DocumentDelta};
pub use edit::{DocumentEdit, EDITS_SINCE};
#[doc(hidden)]
pub use format::TARGET_USAGE_SINCE;
pub use format::{CONSUMERS_SINCE, FORMAT, LEDGER_SINCE, OLDEST, SEALED_SINCE};
use gogate_consumers::ConsumerState;
pub use held::{Hold, HoldReason};
pub use history::{HISTORY, PART_HISTORY};
pub use instance_set::{INSTANCE_SETS_SINCE, InstanceSet, SetMember};
pub use lineage::HashCheckpoints;
pub use members::Members;
#[doc(hidden)]
pub use past_withdrawals::withdrawn_by_restore;
pub use records::{
    EXTERNAL_CONTENTS, ExternalContents, RECORDS_SINCE, RELEASES_SINCE, Record, RecordRefusal, RecordWrite,
    Records, SITE_CONTENTS_TOPIC, Table,
};
#[doc(hidden)]
pub use registry::STATIC_CHECK_TTL_MS;
pub use registry::{EXPIRY_GRACE_MS, InstanceHealth, Registry, SPREAD_MIN, SPREAD_TICKS};
#[doc(hidden)]
pub use revisions::{PartRevision, REVISIONS_SINCE, VersionDescription, VersionNote, VersionSource};
pub use sealed::{KeyHolder, Sealed, SealedBackup, SealedValue};
use serde::{Deserialize, Serialize};
pub use shared_text::{SharedText, Splice};
pub use snapshot::{StateSnapshot, decode_state, encode_state};
pub use stored_version::StoredVersion;
pub use trials::{ROLLOUTS_SINCE, Rollouts, Trial, TrialRefusal, TrialTerms};
pub use types::{Instance, NodeId, Version, ZONE_KEY};
pub use uploads::{COMPRESSED_UPLOADS_SINCE, PART_BYTES, compress_upload, decode_upload};
pub use withdrawals::{RestoreReport, STORED_SECRET_PREFIX, WITHDRAWALS_SINCE};

use self::{
    chain::LogHash, format::Format, once::OutcomeCache, restore::RestoreTracker, uploads::Uploads,
    withdrawals::Withdrawals,
};

/// A deprecated alias of [`ActivationStatus`].
#[deprecated(since = "0.4.0", note = "renamed to `ActivationStatus`")]
pub type Fate = ActivationStatus;

/// A deprecated alias of [`StateSnapshot`].
#[deprecated(since = "0.4.0", note = "renamed to `StateSnapshot`")]
pub type Frozen = StateSnapshot;

/// A deprecated alias of [`GrantedLeases`].
#[deprecated(since = "0.4.0", note = "renamed to `GrantedLeases`")]
pub type Holding = GrantedLeases;

/// A deprecated alias of [`InstanceHealth`].
#[deprecated(since = "0.4.0", note = "renamed to `InstanceHealth`")]
pub type Listed = InstanceHealth;

/// Everything the cluster agrees on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The number of changes visible to readers. The admin API reports it as `X-Gogate-Index`.
    index: u64,
    clock: LogClock,
    registry: Registry,
    documents: Documents,
    members: Members,
    outcomes: OutcomeCache,
    uploads: Uploads,
    restores: RestoreTracker,
    /// The cluster's storage format. It is stored as the first byte of a snapshot, not as a field.
    #[serde(skip)]
    format: Format,
    /// The nodes' shares of cluster-wide rate limits. Snapshots include them since storage format 4.
    #[serde(skip)]
    budgets: Budgets,
    /// The versions on trial and the recent decisions, stored since storage format 7.
    #[serde(skip)]
    rollouts: Rollouts,
    /// The rolling hash of the log, computed and stored since storage format 6.
    #[serde(skip)]
    chain: LogHash,
    /// Checkpoints of the rolling log hash, computed and stored since storage format 6.
    #[serde(skip)]
    lineage: HashCheckpoints,
    #[serde(skip)]
    legacy_loopback: LegacyLoopbackInstances,
    /// The encrypted secrets, stored since storage format 6. Changing them does not advance `index`, because watchers
    /// do not see secrets.
    #[serde(skip)]
    sealed: Sealed,
    /// The consumers, usage and bans, stored since storage format 7. Changing them does not advance `index`.
    #[serde(skip)]
    consumers: ConsumerState,
    /// The record tables, stored since storage format 7. Changing them does not advance `index`.
    #[serde(skip)]
    records: Records,
    /// The deletions that a restore must keep, stored since storage format 8.
    #[serde(skip)]
    withdrawals: Withdrawals,
    /// A counter of deregistrations, which upgrade tests use as the state of a future release.
    #[cfg(feature = "next-format")]
    #[serde(skip)]
    counted: u64,
}

/// The service and address of each instance that used a loopback address before storage format 6 restricted
/// such registrations. These instances may register again.
pub(crate) type LegacyLoopbackInstances = BTreeSet<(Arc<str>, Arc<str>)>;

/// A change of the state that is visible to watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The position of this change in the sequence of all changes.
    pub index: u64,
    /// The type and the subject of the change.
    pub kind: ChangeKind,
}

/// The type and the subject of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeKind {
    /// A new instance.
    Registered(Arc<Instance>),
    /// An instance registered again, possibly in another service, or was excluded from or returned to load
    /// balancing.
    Updated {
        /// The instance before the change.
        was: Arc<Instance>,
        /// The instance after the change.
        now: Arc<Instance>,
    },
    /// An instance was removed.
    Deregistered(Arc<Instance>),
    /// An instance expired because it sent no heartbeat within its TTL.
    Expired(Arc<Instance>),
    /// Only the health-check details ([`InstanceHealth`]) of an instance changed, which does not affect
    /// routing. The instance may already have expired.
    Checked(Arc<Instance>),
    /// This document version was activated.
    Document(u64),
    /// This document version was staged, so the nodes must check whether they can run it.
    Staged(u64),
    /// This staged document version was discarded.
    Refused(u64),
    /// Everything may have changed: a snapshot was installed, or a backup restored.
    Reset,
}

/// Returns the smallest multiple of `step` that is greater than `number`.
fn next_multiple(number: u64, step: u64) -> u64 {
    (number / step).saturating_add(1).saturating_mul(step)
}

impl State {
    /// Extends the rolling log hash with an entry's [`digest`], after all commands of the entry were applied.
    pub fn extend_log_hash(&mut self, leader: (u64, NodeId), log_index: u64, entry: &[u8; 32]) {
        if self.format() >= 6 {
            self.chain.extend(entry, self.index);
            self.lineage.extend(leader, log_index, self.chain.0);
        }
    }

    /// Returns the checkpoints of the rolling log hash.
    #[must_use]
    pub fn hash_checkpoints(&self) -> &HashCheckpoints {
        &self.lineage
    }

    /// Returns the rolling hash of the applied log, or `None` before storage format 6.
    #[must_use]
    pub fn rolling_log_hash(&self) -> Option<u64> {
        (self.chain != LogHash::default()).then_some(self.chain.0)
    }

    /// Returns the format that the cluster writes, which every member supports.
    #[must_use]
    pub fn format(&self) -> u8 {
        self.format.0
    }

    /// Returns the nodes' shares of the cluster-wide rate limits.
    #[must_use]
    pub fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    /// Returns how many nodes may be sharing the cluster-wide rate limits. The count includes the members,
    /// removed nodes whose shares have not expired, and `node` itself even if it is not a member.
    #[must_use]
    pub fn spenders(&self, node: NodeId) -> usize {
        let gone =
            self.members.retired().filter(|gone| *gone != node && self.budgets.has_unexpired_lease(*gone));
        let spenders = self.members.count() + gone.count();
        // A non-member counts at least two nodes. A joining node may not know any member yet, and would
        // otherwise take the whole rate limit.
        if self.members.has(node) { spenders } else { (spenders + 1).max(2) }
    }

    /// Returns the deregistration counter, which upgrade tests use as the state of a future release.
    #[cfg(feature = "next-format")]
    #[must_use]
    pub fn counted(&self) -> u64 {
        self.counted
    }

    /// Returns the change index, a counter that increases with every change that watchers can see.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the registry of service instances.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Returns whether `service` had an instance at this loopback address before the upgrade that restricted
    /// such registrations. Such an instance may register again.
    #[must_use]
    pub fn is_legacy_loopback(&self, service: &str, address: &str) -> bool {
        !self.legacy_loopback.is_empty() && self.legacy_loopback.contains(&(service.into(), address.into()))
    }

    /// Returns the version history of the gateway configuration.
    #[must_use]
    pub fn documents(&self) -> &Documents {
        &self.documents
    }

    /// The secrets, encrypted.
    #[must_use]
    pub fn sealed(&self) -> &Sealed {
        &self.sealed
    }

    /// Returns the consumers, their usage, and the bans.
    #[must_use]
    pub fn consumers(&self) -> &ConsumerState {
        &self.consumers
    }

    /// Returns the record tables.
    #[must_use]
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// Returns the report of the restore with the change index `index`. Returns `None` if that restore did not keep
    /// withdrawals, or if it is not the latest restore of this state.
    #[must_use]
    pub fn restore_report(&self, index: u64) -> Option<&RestoreReport> {
        let (restored_at, report) = self.withdrawals.report.as_ref()?;
        (*restored_at == index).then_some(&**report)
    }

    /// Returns the writes that recreate the records which belong in a backup.
    #[must_use]
    pub fn records_for_backup(&self) -> Vec<RecordWrite> {
        let mut records = self.records.backup(self.clock.now_plus_ms(0));
        records.extend(self.past_withdrawals_for_backup());
        records
    }

    /// The nodes that were ever part of the cluster.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the time until the instance `id` expires without a heartbeat, or `None` if it has no TTL or
    /// does not exist.
    #[must_use]
    pub fn expires_in_ms(&self, id: &str) -> Option<u64> {
        let deadline_ms = self.registry.deadline_ms(id)?;
        Some(deadline_ms.saturating_sub(self.clock.now_plus_ms(0)))
    }
}
