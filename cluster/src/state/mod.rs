//! The replicated state machine.
//!
//! The Raft layer calls [`State::apply`] with each [`Command`] in log order. Two nodes with the same log must
//! hold byte-identical states, so this module uses no system clock, randomness, I/O, threads, floats or
//! unordered maps. Time comes from the log itself ([`LogClock`]). A command that cannot be executed yields a
//! [`Refusal`] as its outcome.

mod budget;
mod chain;
mod check;
mod checking;
mod clock;
mod command;
mod config;
mod consul;
mod consumers;
mod contents;
mod decision;
mod delta;
mod format;
mod held;
mod instance_set;
mod lineage;
mod literal_references;
mod members;
mod once;
mod records;
mod registry;
mod restore;
mod rollout_commands;
mod sealed;
#[cfg(test)]
mod tests;
mod trials;
mod types;
mod uploads;
mod withdrawals;

use std::{collections::BTreeSet, sync::Arc};

pub(crate) use budget::WILDCARD_LEASE_SINCE_FORMAT;
pub use budget::{ANY_BUDGET, Budgets, Grant, GrantedLeases, LEASE, LEASED, WHOLE, floor, places};
pub(crate) use chain::{digest, truncate_digest};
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
pub use config::{ActivationStatus, Documents, HISTORY};
pub use consul::{
    Agent, CONSUL_DETAILS_SINCE, ConsulDetails, ConsulDetailsList, Ownership, ProbeOptions, RedirectScope,
};
pub(crate) use contents::DocumentHashes;
pub use decision::{Cause, Decision, Verdict};
pub(crate) use delta::DELTAS_SINCE;
pub use delta::DocumentDelta;
pub use format::{CONSUMERS_SINCE, FORMAT, OLDEST, SEALED_SINCE};
use gogate_consumers::{ConsumerRefusal, ConsumerState};
pub(crate) use held::InstanceHolds;
pub use held::{Hold, HoldReason};
pub use instance_set::{INSTANCE_SETS_SINCE, InstanceSet, SetMember};
pub(crate) use lineage::HashCheckpoints;
pub use members::Members;
pub use records::{RECORDS_SINCE, Record, RecordRefusal, RecordWrite, Records, Table};
pub use registry::{EXPIRY_GRACE_MS, InstanceHealth, Registry, SPREAD_MIN, SPREAD_TICKS};
pub use sealed::{KeyHolder, Sealed, SealedBackup, SealedValue};
use serde::{Deserialize, Serialize};
pub use trials::{ROLLOUTS_SINCE, Rollouts, Trial, TrialRefusal, TrialTerms};
pub use types::{Instance, NodeId, Version};
pub use uploads::PART_BYTES;
pub use withdrawals::{RestoreReport, STORED_SECRET_PREFIX, WITHDRAWALS_SINCE};

use self::{
    chain::LogHash,
    format::Format,
    held::HoldExpiry,
    once::{OutcomeCache, restore_metadata_and_tags, strip_metadata_and_tags},
    registry::{
        ChecksSnapshot, INSTANCES_MAX, OldAndNewInstance, RegisteredBy, RegistrationCounts, RegistrySnapshot,
    },
    restore::{RestoreProgress, RestoreTracker, RestoredChecks},
    uploads::Uploads,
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

/// Maximum number of existing instances that an upgrade exempts from the restriction on loopback addresses.
const LEGACY_LOOPBACK_INSTANCES_MAX: usize = 10_000;

/// A copy of [`State`] for serialization only; its bytes deserialize as a `State`. Applying entries is blocked while the copy is
/// made, so it leaves out the indexes. Keep the fields in the same order as in `State`.
// `deny(dead_code)` makes it a compile error to add a `#[serde(skip)]` field that the snapshot encoder never
// writes.
#[deny(dead_code)]
#[derive(Debug, Default, Serialize)]
pub struct StateSnapshot {
    index: u64,
    clock: LogClock,
    registry: RegistrySnapshot,
    documents: Documents,
    members: Members,
    outcomes: OutcomeCache,
    uploads: Uploads,
    restores: RestoreTracker,
    #[serde(skip)]
    format: Format,
    #[serde(skip)]
    budgets: Budgets,
    #[serde(skip)]
    held: InstanceHolds,
    #[serde(skip)]
    rollouts: Rollouts,
    #[serde(skip)]
    chain: LogHash,
    #[serde(skip)]
    lineage: HashCheckpoints,
    #[serde(skip)]
    legacy_loopback: LegacyLoopbackInstances,
    #[serde(skip)]
    sealed: Sealed,
    #[serde(skip)]
    consumers: ConsumerState,
    #[serde(skip)]
    records: Records,
    #[serde(skip)]
    withdrawals: Withdrawals,
    #[cfg(feature = "next-format")]
    #[serde(skip)]
    counted: u64,
}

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

/// How far a restore advances the change index, to avoid the indexes that the old cluster used after the
/// backup. Clients that parse numbers as floats still get exact indexes for the first 9,000 restores.
const RESTORE_INDEX_GAP: u64 = 1_000_000_000_000;

/// Returns the smallest multiple of `step` that is greater than `number`.
fn next_multiple(number: u64, step: u64) -> u64 {
    (number / step).saturating_add(1).saturating_mul(step)
}

impl State {
    /// Executes one command and appends its visible effects to `changes`. `since_tick_ms` is how long after
    /// the last update of the replicated clock the leader received the command, so that a TTL starts at the
    /// right time.
    ///
    /// This never fails, because an impossible command yields a refusal. One thread calls it, in log order.
    pub fn apply(&mut self, command: Command, since_tick_ms: u64, changes: &mut Vec<Change>) -> Outcome {
        let now_ms = self.clock.now_plus_ms(since_tick_ms);
        match command {
            Command::Tick { elapsed_ms, heartbeats } => {
                let now_ms = self.clock.advance(elapsed_ms);
                // Add the time since the replicated clock last advanced, because a `Tick` command that only
                // carries heartbeats leaves the clock behind.
                let received_ms = self.clock.now_plus_ms(since_tick_ms);
                for heartbeat in &heartbeats {
                    if let Some((was, now)) = self.registry.renew(heartbeat, received_ms) {
                        self.record_change(ChangeKind::Updated { was, now }, changes);
                    }
                }
                // Expire no instance if `elapsed_ms` is 0, because the next `Tick` command may carry more
                // heartbeats of the same batch. Storage formats before 6 lack this rule.
                let may_expire = elapsed_ms > 0 || self.format() < 6;
                let expired =
                    if may_expire { self.registry.expire(now_ms, self.format()) } else { Vec::new() };
                for instance in expired {
                    self.record_change(ChangeKind::Expired(instance), changes);
                }
                if may_expire {
                    let effects = self.registry.expire_checks(now_ms);
                    self.record_check_effects(effects, changes);
                }
                for (was, now) in self.registry.expire_holds(now_ms) {
                    self.record_change(ChangeKind::Updated { was, now }, changes);
                }
                self.outcomes.expire(now_ms);
                self.uploads.expire(now_ms);
                self.records.expire(now_ms);
                self.restores.expire(now_ms);
                if !self.restores.is_in_progress() {
                    self.sealed.discard_restore();
                    self.consumers.discard_restore();
                    self.records.discard_restore();
                }
                self.budgets.expire(now_ms, |node| self.members.is_retired(node));
                Outcome::Ticked
            }
            Command::Register(registration) => self.register(registration, None, None, now_ms, changes),
            Command::RegisterLimited { registration, registrar } => {
                self.register(registration, None, Some(registrar), now_ms, changes)
            }
            Command::ReplaceInstances { set, registrar } => {
                self.replace_instances(&set, registrar, now_ms, changes)
            }
            Command::Deregister { id } => self.deregister(id, changes),
            Command::DeregisterEpoch { id, epoch } => {
                if let Err(refusal) = self.registry.registration(&id, epoch) {
                    return Outcome::Refused(refusal);
                }
                self.deregister(id, changes)
            }
            Command::HoldBack { id, reason, for_ms, at_ms } => {
                let end = for_ms.map(|for_ms| HoldExpiry {
                    end_ms: now_ms.saturating_add(for_ms),
                    until_ms: at_ms.saturating_add(for_ms),
                });
                let held = self.registry.hold_back(id, reason, now_ms, end);
                self.record_hold_change(held, changes)
            }
            Command::Release { id, reason } => {
                let released = self.registry.release(id, reason);
                self.record_hold_change(released, changes)
            }
            Command::PutDocument(document) => {
                let staged = self.documents.stage(document);
                self.record_document_staged(staged, changes)
            }
            Command::PutDelta { delta, document } => {
                let staged = self.documents.stage_delta(&delta, document);
                self.record_document_staged(staged, changes)
            }
            Command::RollbackDocument { to, expected, by, at_ms } => {
                let staged = self.documents.stage_rollback(to, expected, by, at_ms);
                self.record_document_staged(staged, changes)
            }
            Command::StorePart { upload, part, bytes } => {
                self.uploads.insert(upload, part, bytes, now_ms);
                Outcome::Stored
            }
            Command::PutUploaded { upload, parts, document } => {
                let content = self
                    .uploads
                    .take_if_complete(upload, parts)
                    .and_then(|bytes| String::from_utf8(bytes).ok());
                let staged = content.ok_or(Refusal::UploadGone).and_then(|content| {
                    self.documents.stage(NewDocument { content: content.into(), ..document })
                });
                self.record_document_staged(staged, changes)
            }
            Command::ActivateDocument { version } => {
                let activated = self.documents.activate(version);
                self.record_document_hashes();
                self.record_activation_decision(
                    activated,
                    version,
                    ChangeKind::Document(version),
                    now_ms,
                    changes,
                )
            }
            Command::RefuseDocument { version, reason } => {
                let refused = self.documents.refuse(version, reason);
                self.record_activation_decision(
                    refused,
                    version,
                    ChangeKind::Refused(version),
                    now_ms,
                    changes,
                )
            }
            Command::Rollout { step, command } => {
                self.apply_rollout_step(step, *command, since_tick_ms, changes)
            }
            Command::EndTrial(decision) => self.end_trial(decision),
            Command::Once { key, fingerprint, command } => {
                if let Some(cached) = self.outcomes.get(&key, fingerprint) {
                    return restore_metadata_and_tags(cached, *command);
                }
                let is_limited = matches!(*command, Command::RegisterLimited { .. });
                let outcome = self.apply(*command, since_tick_ms, changes);
                let cached = if is_limited { strip_metadata_and_tags(&outcome) } else { outcome.clone() };
                self.outcomes.insert(key, fingerprint, cached, self.clock.now_plus_ms(since_tick_ms));
                outcome
            }
            Command::AdmitNode(node) => match self.members.admit(node) {
                Ok(node) => Outcome::Admitted { node },
                Err(refusal) => Outcome::Refused(refusal),
            },
            Command::Restore { restore, part, step } => self.restore(restore, part, step, now_ms, changes),
            Command::RetireNode { node } => match self.members.retire(node) {
                Ok(()) => {
                    self.consumers.forget_node(node);
                    Outcome::Retired { node }
                }
                Err(refusal) => Outcome::Refused(refusal),
            },
            Command::RaiseFormat { to } => {
                if self.format() < 6 && to >= 6 {
                    self.legacy_loopback = self
                        .registry
                        .unvalidated_loopback_instances()
                        .take(LEGACY_LOOPBACK_INSTANCES_MAX)
                        .collect();
                }
                if self.format() == CONSUMERS_SINCE && to >= WITHDRAWALS_SINCE {
                    self.withdrawals.has_unrecorded_deletions = true;
                }
                self.escape_literal_references(to, changes);
                self.format = self.format.max(Format(to));
                if self.format() >= 6 {
                    // Start the change counter at 1, because clients treat 0 as "no index" and would not wait
                    // for the first change.
                    self.index = self.index.max(1);
                }
                self.record_document_hashes();
                Outcome::Raised { format: self.format() }
            }
            Command::Lease(mut grants) => {
                grants.retain(|grant| self.members.has(grant.node));
                self.budgets.grant(grants, now_ms);
                Outcome::Leased
            }
            Command::Seal(change) => self.change_secrets(change),
            Command::Consumers(change) => {
                let removals =
                    (self.format() >= WITHDRAWALS_SINCE).then_some(&mut self.withdrawals.consumers);
                consumers::apply(&mut self.consumers, removals, change, &self.documents, &self.members)
            }
            Command::WriteRecords(writes) => match self.records.write(writes, now_ms) {
                Ok(revision) => Outcome::RecordsWritten { revision },
                Err(refusal) => Outcome::Refused(Refusal::Record(refusal)),
            },
            Command::Check(change) => self.apply_check_change(change, now_ms, changes),
            #[cfg(feature = "next-format")]
            Command::DeregisterCounted { id } => {
                self.counted += 1;
                self.deregister(id, changes)
            }
        }
    }

    /// Extends the rolling log hash with an entry's [`digest`], after all commands of the entry were applied.
    pub(crate) fn extend_log_hash(&mut self, leader: (u64, NodeId), log_index: u64, entry: &[u8; 32]) {
        if self.format() >= 6 {
            self.chain.extend(entry, self.index);
            self.lineage.extend(leader, log_index, self.chain.0);
        }
    }

    pub(crate) fn hash_checkpoints(&self) -> &HashCheckpoints {
        &self.lineage
    }

    /// Returns the rolling hash of the applied log, or `None` before storage format 6.
    pub(crate) fn rolling_log_hash(&self) -> Option<u64> {
        (self.chain != LogHash::default()).then_some(self.chain.0)
    }

    fn register(
        &mut self,
        registration: Registration,
        checks: Option<Checks>,
        registrar: Option<Registrar>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        let lapsed = self.registry.expired_instance(&registration.id).cloned();
        let claim = self.registry.plan_address_claim(&registration, self.format());
        let (was, now) = match self.registry.register(registration, checks, registrar, self.index + 1, now_ms)
        {
            Ok(registered) => registered,
            Err(refusal) => return Outcome::Refused(refusal),
        };
        let expires_in_ms = (now.ttl_ms > 0).then_some(now.ttl_ms);
        let created = was.is_none();
        let held = self.registry.apply_address_claim(claim, &now, now_ms);
        // Omit the instance's load-balancing exclusion (`held`) from the outcome. That field is not
        // serialized, so callers on the leader and on followers would otherwise get different outcomes.
        let instance = match now.held {
            None => now.clone(),
            Some(_) => Arc::new(Instance { held: None, ..Instance::clone(&now) }),
        };
        let kind = match was {
            None => ChangeKind::Registered(now.clone()),
            Some(was) => ChangeKind::Updated { was, now: now.clone() },
        };
        self.record_change(kind, changes);
        if let Some(lapsed) = lapsed.filter(|lapsed| lapsed.name != now.name) {
            self.record_change(ChangeKind::Checked(lapsed), changes);
        }
        for (was, now) in held {
            self.record_change(ChangeKind::Updated { was, now }, changes);
        }
        Outcome::Registered { instance, created, expires_in_ms }
    }

    fn replace_instances(
        &mut self,
        set: &InstanceSet,
        registrar: Option<Registrar>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        let difference = match self.registry.plan_replacement(set, registrar.as_ref()) {
            Ok(difference) => difference,
            Err(refusal) => return Outcome::Refused(refusal),
        };
        let (registered, removed) =
            (difference.registrations.len() as u64, difference.removed_ids.len() as u64);
        // Register first, so that a watcher that applies the events one by one never has an empty service. The quota
        // was checked for the final state, and must not refuse an intermediate one.
        let registrar = registrar.map(|by| Registrar { instances_max: u64::MAX, bytes_max: u64::MAX, ..by });
        for registration in difference.registrations {
            self.register(registration, None, registrar.clone(), now_ms, changes);
        }
        for id in difference.removed_ids {
            self.deregister(id, changes);
        }
        Outcome::InstancesReplaced { registered, removed, index: self.index }
    }

    fn deregister(&mut self, id: Arc<str>, changes: &mut Vec<Change>) -> Outcome {
        match self.registry.remove(&id) {
            None => Outcome::Refused(Refusal::UnknownInstance { id }),
            Some(instance) => {
                self.record_change(ChangeKind::Deregistered(instance), changes);
                Outcome::Deregistered { index: self.index }
            }
        }
    }

    fn change_secrets(&mut self, change: Seal) -> Outcome {
        let deleted = match &change {
            Seal::Remove { name, .. } if self.format() >= WITHDRAWALS_SINCE => Some(name.clone()),
            _ => None,
        };
        match self.sealed.apply(change, &self.members) {
            Ok(revision) => {
                if let Some(name) = deleted {
                    self.withdrawals.record_deleted_secret(name);
                }
                Outcome::Sealed { revision }
            }
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    fn record_hold_change(
        &mut self,
        result: Result<Option<OldAndNewInstance>, Refusal>,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        match result {
            Err(refusal) => return Outcome::Refused(refusal),
            Ok(Some((was, now))) => self.record_change(ChangeKind::Updated { was, now }, changes),
            // The instance's load-balancing status is unchanged, so watchers need no event.
            Ok(None) => {}
        }
        Outcome::Held { index: self.index }
    }

    fn record_document_staged(
        &mut self,
        result: Result<(u64, bool), Refusal>,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        match result {
            Err(refusal) => Outcome::Refused(refusal),
            Ok((version, false)) => Outcome::Documented { version, changed: false },
            Ok((version, true)) => {
                self.record_change(ChangeKind::Staged(version), changes);
                Outcome::Staged { version }
            }
        }
    }

    fn record_activation_decision(
        &mut self,
        result: Result<(), Refusal>,
        version: u64,
        kind: ChangeKind,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        match result {
            Err(refusal) => Outcome::Refused(refusal),
            Ok(()) => {
                self.record_change(kind, changes);
                self.update_rollouts(version, now_ms);
                Outcome::Documented { version, changed: true }
            }
        }
    }

    fn record_change(&mut self, kind: ChangeKind, changes: &mut Vec<Change>) {
        self.index += 1;
        changes.push(Change { index: self.index, kind });
    }

    fn restore(
        &mut self,
        restore: u64,
        part: u64,
        step: RestoreStep,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        let forced = !matches!(step, RestoreStep::Begin { force: false });
        if let Some(refusal) = self.refusal_if_not_empty().filter(|_| !forced) {
            return Outcome::Refused(refusal);
        }
        match self.restores.apply_step(restore, part, step, now_ms) {
            RestoreProgress::Gathered => Outcome::Gathered,
            RestoreProgress::Begun => {
                self.sealed.discard_restore();
                self.consumers.discard_restore();
                self.records.discard_restore();
                self.withdrawals.terms = RestoreTerms::default();
                Outcome::Gathered
            }
            RestoreProgress::Terms(terms) => {
                self.withdrawals.terms = terms;
                Outcome::Gathered
            }
            RestoreProgress::Sealed(key, values) => match self.sealed.buffer_restored_secrets(key, values) {
                Ok(()) => Outcome::Gathered,
                Err(refusal) => {
                    self.restores.abandon();
                    Outcome::Refused(refusal)
                }
            },
            RestoreProgress::Consumers(items) => match self.consumers.buffer_restored(items) {
                Ok(()) => Outcome::Gathered,
                Err(refusal) => {
                    self.restores.abandon();
                    Outcome::Refused(Refusal::Consumer(refusal))
                }
            },
            RestoreProgress::Records(writes) => match self.records.buffer_restored(writes, now_ms) {
                Ok(()) => Outcome::Gathered,
                Err(refusal) => {
                    self.restores.abandon();
                    Outcome::Refused(Refusal::Record(refusal))
                }
            },
            RestoreProgress::Done(index) => Outcome::Restored { index },
            RestoreProgress::Lost => Outcome::Refused(Refusal::RestoreLost),
            RestoreProgress::TooMany => Outcome::Refused(Refusal::RegistryFull { max: INSTANCES_MAX as u64 }),
            RestoreProgress::Complete(mut gathered, index) => {
                if let Some(refusal) = self.refusal_if_not_empty().filter(|_| !gathered.force) {
                    return Outcome::Refused(refusal);
                }
                // Restore the consumers first, because no later part of the restore can be refused.
                let report = match self.restore_consumers_and_secrets() {
                    Ok(report) => report,
                    Err(refusal) => return Outcome::Refused(Refusal::Consumer(refusal)),
                };
                // Move the change counter past the registration numbers (epochs) of all restored instances,
                // because new registrations are numbered from that counter.
                let newest = gathered.instances.iter().map(|instance| instance.epoch).max().unwrap_or(0);
                self.index = self.index.max(newest).max(index);
                let skips_old_numbers = self.format() >= 6;
                if skips_old_numbers {
                    self.index = self.index.saturating_add(RESTORE_INDEX_GAP);
                }
                if self.format() >= 7 {
                    gathered.keep_running_instances(&self.registry);
                }
                self.registry.replace(gathered.instances, now_ms);
                self.registry.restore_checks(gathered.checks, now_ms);
                self.registry.set_consul_details(gathered.consul);
                // Choose the number that the restored configuration's version must exceed. Storage formats
                // before 3 ignore rejected versions here, and so may reuse their numbers.
                let last_assigned = match self.format() {
                    ..3 => self.documents.current_version(),
                    3.. => self.documents.last_assigned_version(),
                };
                self.documents.replace(gathered.versions, last_assigned, skips_old_numbers);
                self.record_document_hashes();
                self.records.finish_restore();
                self.record_change(ChangeKind::Reset, changes);
                self.rollouts.on_restore(self.index);
                self.restores.mark_finished(restore, self.index);
                self.withdrawals.report = report.map(|report| (self.index, Arc::new(report)));
                Outcome::Restored { index: self.index }
            }
        }
    }

    fn restore_consumers_and_secrets(&mut self) -> Result<Option<RestoreReport>, ConsumerRefusal> {
        if self.format() >= WITHDRAWALS_SINCE {
            return self.withdrawals.finish_restore(&mut self.consumers, &mut self.sealed);
        }
        self.sealed.finish_restore();
        self.consumers.finish_restore();
        Ok(None)
    }

    fn record_document_hashes(&mut self) {
        if self.format() >= 6 {
            self.documents.record_document_hashes();
        }
    }

    /// Skips the change indexes and document versions that the original cluster may have assigned since this
    /// state was saved, so that a client's old index or version is recognized as stale.
    pub(crate) fn skip_used_numbers(&mut self) {
        self.index = next_multiple(self.index, RESTORE_INDEX_GAP);
        self.documents.skip_used_numbers();
    }

    /// Returns the refusal for a restore without `force`, if the state has instances or a document.
    fn refusal_if_not_empty(&self) -> Option<Refusal> {
        let instances = self.registry.len() as u64;
        let version =
            self.documents.staged().map_or(self.documents.current_version(), |staged| staged.version);
        (instances > 0 || version > 0).then_some(Refusal::NotEmpty { instances, version })
    }

    /// Copies the state for a snapshot.
    // The function destructures `self` and denies unused variables, so that forgetting to copy a new field is
    // a compile error.
    #[deny(unused_variables)]
    #[must_use]
    pub fn freeze(&self) -> StateSnapshot {
        let Self {
            index,
            clock,
            registry,
            documents,
            members,
            outcomes,
            uploads,
            restores,
            format,
            budgets,
            rollouts,
            chain,
            lineage,
            legacy_loopback,
            sealed,
            consumers,
            records,
            withdrawals,
            #[cfg(feature = "next-format")]
            counted,
        } = self;
        let (registry, held) = registry.freeze();
        StateSnapshot {
            index: *index,
            clock: *clock,
            registry,
            documents: documents.clone(),
            members: members.clone(),
            outcomes: outcomes.clone(),
            uploads: uploads.clone(),
            restores: restores.clone(),
            format: *format,
            budgets: budgets.clone(),
            held,
            rollouts: rollouts.clone(),
            chain: *chain,
            lineage: lineage.clone(),
            legacy_loopback: legacy_loopback.clone(),
            sealed: sealed.clone(),
            consumers: consumers.clone(),
            records: records.clone(),
            withdrawals: withdrawals.clone(),
            #[cfg(feature = "next-format")]
            counted: *counted,
        }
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

    /// Sets the format in which a decoded snapshot was written.
    pub(crate) fn with_format(self, format: u8) -> Self {
        Self { format: Format(format), ..self }
    }

    pub(crate) fn with_budgets(self, budgets: Budgets) -> Self {
        Self { budgets, ..self }
    }

    pub(crate) fn with_instance_registrars(mut self, registered_by: Vec<(Arc<str>, RegisteredBy)>) -> Self {
        self.registry.set_instance_registrars(registered_by);
        self
    }

    pub(crate) fn with_consul_details(mut self, [stored, restored]: [ConsulDetailsList; 2]) -> Self {
        self.registry.set_consul_details(stored);
        self.restores.set_consul_details(restored);
        self
    }

    pub(crate) fn with_registration_counts(mut self, counts: RegistrationCounts) -> Self {
        for (id, count) in counts {
            self.registry.set_registration_count(&id, count);
        }
        self
    }

    pub(crate) fn with_holds(mut self, held: InstanceHolds) -> Self {
        self.registry.replace_holds(held);
        self
    }

    pub(crate) fn with_document_hashes(mut self, contents: DocumentHashes) -> Self {
        self.documents.set_document_hashes(contents);
        self
    }

    pub(crate) fn with_log_hash(self, chain: u64) -> Self {
        Self { chain: LogHash(chain), ..self }
    }

    pub(crate) fn with_hash_checkpoints(self, lineage: HashCheckpoints) -> Self {
        Self { lineage, ..self }
    }

    pub(crate) fn with_legacy_loopback_instances(self, legacy_loopback: LegacyLoopbackInstances) -> Self {
        Self { legacy_loopback, ..self }
    }

    pub(crate) fn with_encrypted_secrets(self, sealed: Sealed) -> Self {
        Self { sealed, ..self }
    }

    pub(crate) fn with_consumers(self, consumers: ConsumerState) -> Self {
        Self { consumers, ..self }
    }

    pub(crate) fn with_records(self, records: Records) -> Self {
        Self { records, ..self }
    }

    pub(crate) fn with_withdrawals(self, withdrawals: Withdrawals) -> Self {
        Self { withdrawals, ..self }
    }

    pub(crate) fn with_checks(mut self, (stored, gathered): (ChecksSnapshot, RestoredChecks)) -> Self {
        self.registry.load_checks(stored);
        self.restores.set_checks(gathered);
        self
    }

    #[cfg(feature = "next-format")]
    pub(crate) fn with_deregistration_count(self, counted: u64) -> Self {
        Self { counted, ..self }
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

    pub(crate) fn records_for_backup(&self) -> Vec<RecordWrite> {
        self.records.backup(self.clock.now_plus_ms(0))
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

impl StateSnapshot {
    /// Returns the format in which the snapshot must be encoded.
    pub(crate) fn format(&self) -> u8 {
        self.format.0
    }

    pub(crate) fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    pub(crate) fn registrars_by_instance(&self) -> Vec<(&Arc<str>, &RegisteredBy)> {
        self.registry.registrars_by_instance()
    }

    pub(crate) fn consul_details(&self) -> [ConsulDetailsList; 2] {
        [self.registry.consul_details(), self.restores.consul_details()]
    }

    pub(crate) fn registration_counts(&self) -> RegistrationCounts {
        self.registry.registration_counts()
    }

    pub(crate) fn rollouts(&self) -> &Rollouts {
        &self.rollouts
    }

    pub(crate) fn instance_holds(&self) -> &InstanceHolds {
        &self.held
    }

    pub(crate) fn document_hashes(&self) -> &DocumentHashes {
        self.documents.document_hashes()
    }

    pub(crate) fn hash_checkpoints(&self) -> &HashCheckpoints {
        &self.lineage
    }

    pub(crate) fn rolling_log_hash(&self) -> u64 {
        self.chain.0
    }

    pub(crate) fn legacy_loopback_instances(&self) -> &LegacyLoopbackInstances {
        &self.legacy_loopback
    }

    pub(crate) fn sealed(&self) -> &Sealed {
        &self.sealed
    }

    pub(crate) fn consumers(&self) -> &ConsumerState {
        &self.consumers
    }

    pub(crate) fn records(&self) -> &Records {
        &self.records
    }

    pub(crate) fn withdrawals(&self) -> &Withdrawals {
        &self.withdrawals
    }

    pub(crate) fn checks(&self) -> (ChecksSnapshot, &[(Arc<str>, Checks)]) {
        (self.registry.checks(), self.restores.checks())
    }

    #[cfg(feature = "next-format")]
    pub(crate) fn counted(&self) -> u64 {
        self.counted
    }
}
