//! The replicated state: what every node computes alike from the same log.
//!
//! Job: [`State::apply`] decides what a [`Command`] does; everything else carries it there and back.
//! Invariants: no clock, no randomness, no files, sockets, threads or floats, and no map without an order, so
//! that two nodes with one log hold equal bytes. Time enters as data (`clock`). A refusal is an outcome.
//! Neighbours: `raft` calls `apply` in the order of the log; `handle` reads.

mod budget;
mod chain;
mod check;
mod checking;
mod clock;
mod command;
mod config;
mod contents;
mod format;
mod held;
mod lineage;
mod members;
mod once;
mod registry;
mod restore;
mod sealed;
#[cfg(test)]
mod tests;
mod types;
mod uploads;

use std::{collections::BTreeSet, sync::Arc};

pub(crate) use budget::ANY_BUDGET_SINCE;
pub use budget::{ANY_BUDGET, Budgets, Grant, Holding, LEASE, LEASED, WHOLE, floor, places};
pub(crate) use chain::{digest, first_bytes};
pub(crate) use check::checks_bytes;
pub use check::{
    CHECKS_MAX, Check, CheckDefinition, CheckKind, CheckStatus, Checks, NewCheck, Probe, ProbeProtocol,
    ProbeTls,
};
pub use clock::{ELAPSED_MS_MAX, LogClock, TICK_PERIOD};
pub use command::{
    CheckChange, Command, Heartbeat, NewDocument, NewNode, Outcome, Refusal, Registrar, Registration,
    RestoreStep, Seal,
};
pub use config::{Documents, Fate, HISTORY};
pub(crate) use contents::Contents;
pub use format::{FORMAT, OLDEST, SEALED_SINCE};
pub(crate) use held::Held;
pub use held::{Hold, HoldReason};
pub(crate) use lineage::Lineage;
pub use members::Members;
pub use registry::{EXPIRY_GRACE_MS, Listed, Registry, SPREAD_MIN, SPREAD_TICKS};
pub use sealed::{KeyHolder, Sealed, SealedBackup, SealedValue};
use serde::{Deserialize, Serialize};
pub use types::{Instance, NodeId, Version};
pub use uploads::PART_BYTES;

use self::{
    chain::Chain,
    format::Format,
    held::End,
    once::{KeptOutcomes, completed, slimmed},
    registry::{INSTANCES_MAX, Kept, KeptChecks, RegisteredBy, Replaced},
    restore::{GatheredChecks, RestoreProgress, Restores},
    uploads::Uploads,
};

/// Everything the cluster agrees on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Counts the changes that a reader can see, from 1: `X-Gogate-Index`.
    index: u64,
    clock: LogClock,
    registry: Registry,
    documents: Documents,
    members: Members,
    outcomes: KeptOutcomes,
    uploads: Uploads,
    restores: Restores,
    /// Not among its bytes: it is the format in which they are written.
    #[serde(skip)]
    format: Format,
    /// Written from format 4 on, behind all else.
    #[serde(skip)]
    budgets: Budgets,
    /// Begins with format 6, and is written from then on.
    #[serde(skip)]
    chain: Chain,
    /// As `chain`.
    #[serde(skip)]
    lineage: Lineage,
    /// Service and address of instances near the nodes that were there when format 6 began; written from then on.
    #[serde(skip)]
    former: Former,
    /// Written from format 6 on. Its changes have no index: no reader of the registry or the document sees them.
    #[serde(skip)]
    sealed: Sealed,
    /// Deregistrations since format 8; written from that one on.
    #[cfg(feature = "next-format")]
    #[serde(skip)]
    counted: u64,
}

/// See [`State::was_there`].
pub(crate) type Former = BTreeSet<(Arc<str>, Arc<str>)>;

/// Instances that it has at most.
const FORMER_MAX: usize = 10_000;

/// A copy of [`State`] for serialization only; its bytes deserialize as a `State`. Applying entries is blocked while the copy is
/// made, so it leaves out the indexes. Keep the fields in the same order as in `State`.
// A field that serde skips is dead code until the snapshot codec reads it, so a field cannot be copied and then left unwritten.
#[deny(dead_code)]
#[derive(Debug, Default, Serialize)]
pub struct Frozen {
    index: u64,
    clock: LogClock,
    registry: Kept,
    documents: Documents,
    members: Members,
    outcomes: KeptOutcomes,
    uploads: Uploads,
    restores: Restores,
    #[serde(skip)]
    format: Format,
    #[serde(skip)]
    budgets: Budgets,
    #[serde(skip)]
    held: Held,
    #[serde(skip)]
    chain: Chain,
    #[serde(skip)]
    lineage: Lineage,
    #[serde(skip)]
    former: Former,
    #[serde(skip)]
    sealed: Sealed,
    #[cfg(feature = "next-format")]
    #[serde(skip)]
    counted: u64,
}

/// Something a reader can see changed, at `index`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Where it stands in the order of all changes.
    pub index: u64,
    /// What changed.
    pub kind: ChangeKind,
}

/// What changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeKind {
    /// A new instance.
    Registered(Arc<Instance>),
    /// An instance was replaced by one of the same id; `was` tells which service lost it.
    Updated {
        /// What it was.
        was: Arc<Instance>,
        /// What it is.
        now: Arc<Instance>,
    },
    /// An instance was removed.
    Deregistered(Arc<Instance>),
    /// An instance was not heard from in time.
    Expired(Arc<Instance>),
    /// What only readers of checks can see changed of an instance, which may have expired: see [`Listed`].
    Checked(Arc<Instance>),
    /// The document's current version.
    Document(u64),
    /// A version waits for the nodes to say whether they can run it.
    Staged(u64),
    /// A version that was staged never runs.
    Refused(u64),
    /// Everything may have changed: a snapshot was installed, or a backup restored.
    Reset,
}

/// The changes that a cluster may have made after a backup are fewer. Programs that read numbers as floats have them exactly for
/// the first 9,000 restores.
const INDEXES_LEFT: u64 = 1_000_000_000_000;

/// The next multiple of `step`.
fn beyond(number: u64, step: u64) -> u64 {
    (number / step).saturating_add(1).saturating_mul(step)
}

// === impl State ===

impl State {
    /// Carries out one command. `since_tick_ms` is the leader's time since its last tick when it took the
    /// command in, so that a life counted from now is not counted from the tick.
    ///
    /// Must not fail: whatever cannot be done is refused. Called in the order of the log, by one thread.
    pub fn apply(&mut self, command: Command, since_tick_ms: u64, changes: &mut Vec<Change>) -> Outcome {
        let now_ms = self.clock.at(since_tick_ms);
        match command {
            Command::Tick { elapsed_ms, heartbeats } => {
                let now_ms = self.clock.advance(elapsed_ms);
                // A tick that carries heartbeats only was taken in some time after the last one that carried time.
                let heard_ms = self.clock.at(since_tick_ms);
                for heartbeat in &heartbeats {
                    if let Some((was, now)) = self.registry.renew(heartbeat, heard_ms) {
                        self.change(ChangeKind::Updated { was, now }, changes);
                    }
                }
                // One without time is followed by more heartbeats, which may be of what is overdue.
                let may_expire = elapsed_ms > 0 || self.format() < 6;
                let expired =
                    if may_expire { self.registry.expire(now_ms, self.format()) } else { Vec::new() };
                for instance in expired {
                    self.change(ChangeKind::Expired(instance), changes);
                }
                if may_expire {
                    let effects = self.registry.end_checks(now_ms);
                    self.show(effects, changes);
                }
                for (was, now) in self.registry.end_holds(now_ms) {
                    self.change(ChangeKind::Updated { was, now }, changes);
                }
                self.outcomes.forget(now_ms);
                self.uploads.forget(now_ms);
                self.restores.forget(now_ms);
                if !self.restores.is_under_way() {
                    self.sealed.forget_restore();
                }
                self.budgets.expire(now_ms, |node| self.members.is_retired(node));
                Outcome::Ticked
            }
            Command::Register(registration) => self.register(registration, None, None, now_ms, changes),
            Command::RegisterLimited { registration, registrar } => {
                self.register(registration, None, Some(registrar), now_ms, changes)
            }
            Command::Deregister { id } => self.deregister(id, changes),
            Command::DeregisterEpoch { id, epoch } => {
                if let Err(refusal) = self.registry.registration(&id, epoch) {
                    return Outcome::Refused(refusal);
                }
                self.deregister(id, changes)
            }
            Command::HoldBack { id, reason, for_ms, at_ms } => {
                let end = for_ms.map(|for_ms| End {
                    end_ms: now_ms.saturating_add(for_ms),
                    until_ms: at_ms.saturating_add(for_ms),
                });
                let held = self.registry.hold_back(id, reason, now_ms, end);
                self.held(held, changes)
            }
            Command::Release { id, reason } => {
                let released = self.registry.release(id, reason);
                self.held(released, changes)
            }
            Command::PutDocument(document) => {
                let staged = self.documents.stage(document);
                self.staged(staged, changes)
            }
            Command::RollbackDocument { to, expected, by, at_ms } => {
                let staged = self.documents.stage_old(to, expected, by, at_ms);
                self.staged(staged, changes)
            }
            Command::StorePart { upload, part, bytes } => {
                self.uploads.keep(upload, part, bytes, now_ms);
                Outcome::Stored
            }
            Command::PutUploaded { upload, parts, document } => {
                let content =
                    self.uploads.take(upload, parts).and_then(|bytes| String::from_utf8(bytes).ok());
                let staged = content.ok_or(Refusal::UploadGone).and_then(|content| {
                    self.documents.stage(NewDocument { content: content.into(), ..document })
                });
                self.staged(staged, changes)
            }
            Command::ActivateDocument { version } => {
                let activated = self.documents.activate(version);
                self.remember_contents();
                self.decided(activated, version, ChangeKind::Document(version), changes)
            }
            Command::RefuseDocument { version, reason } => {
                let refused = self.documents.refuse(version, reason);
                self.decided(refused, version, ChangeKind::Refused(version), changes)
            }
            Command::Once { key, fingerprint, command } => {
                if let Some(known) = self.outcomes.get(&key, fingerprint) {
                    return completed(known, *command);
                }
                let is_limited = matches!(*command, Command::RegisterLimited { .. });
                let outcome = self.apply(*command, since_tick_ms, changes);
                let kept = if is_limited { slimmed(&outcome) } else { outcome.clone() };
                self.outcomes.keep(key, fingerprint, kept, self.clock.at(since_tick_ms));
                outcome
            }
            Command::AdmitNode(node) => match self.members.admit(node) {
                Ok(node) => Outcome::Admitted { node },
                Err(refusal) => Outcome::Refused(refusal),
            },
            Command::Restore { restore, part, step } => self.restore(restore, part, step, now_ms, changes),
            Command::RetireNode { node } => match self.members.retire(node) {
                Ok(()) => Outcome::Retired { node },
                Err(refusal) => Outcome::Refused(refusal),
            },
            Command::RaiseFormat { to } => {
                if self.format() < 6 && to >= 6 {
                    self.former = self.registry.unchecked_near().take(FORMER_MAX).collect();
                }
                self.format = self.format.max(Format(to));
                if self.format() >= 6 {
                    // Clients take 0 for none, and would not wait for the first change.
                    self.index = self.index.max(1);
                }
                self.remember_contents();
                Outcome::Raised { format: self.format() }
            }
            Command::Lease(mut grants) => {
                grants.retain(|grant| self.members.has(grant.node));
                self.budgets.grant(grants, now_ms);
                Outcome::Leased
            }
            Command::Seal(change) => match self.sealed.apply(change, &self.members) {
                Ok(revision) => Outcome::Sealed { revision },
                Err(refusal) => Outcome::Refused(refusal),
            },
            Command::Check(change) => self.check(change, now_ms, changes),
            #[cfg(feature = "next-format")]
            Command::DeregisterCounted { id } => {
                self.counted += 1;
                self.deregister(id, changes)
            }
        }
    }

    /// Notes that all commands of an entry were applied, whose [`digest`] this is.
    pub(crate) fn link(&mut self, leader: (u64, NodeId), log_index: u64, entry: &[u8; 32]) {
        if self.format() >= 6 {
            self.chain.extend(entry, self.index);
            self.lineage.extend(leader, log_index, self.chain.0);
        }
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// All that was applied, as one number; none: the cluster's format does not have it yet.
    pub(crate) fn chain(&self) -> Option<u64> {
        (self.chain != Chain::default()).then_some(self.chain.0)
    }

    fn register(
        &mut self,
        registration: Registration,
        checks: Option<Checks>,
        registrar: Option<Registrar>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        let lapsed = self.registry.lapsed(&registration.id).cloned();
        let (was, now) = match self.registry.register(registration, checks, registrar, self.index + 1, now_ms)
        {
            Ok(registered) => registered,
            Err(refusal) => return Outcome::Refused(refusal),
        };
        let expires_in_ms = (now.ttl_ms > 0).then_some(now.ttl_ms);
        let created = was.is_none();
        let held = match self.format() {
            ..6 => Vec::new(),
            6.. => self.registry.take_address(was.as_deref().or(lapsed.as_deref()), &now, now_ms),
        };
        // An outcome is about the registration, and reads alike wherever it was written.
        let instance = match now.held {
            None => now.clone(),
            Some(_) => Arc::new(Instance { held: None, ..Instance::clone(&now) }),
        };
        let kind = match was {
            None => ChangeKind::Registered(now.clone()),
            Some(was) => ChangeKind::Updated { was, now: now.clone() },
        };
        self.change(kind, changes);
        if let Some(lapsed) = lapsed.filter(|lapsed| lapsed.name != now.name) {
            self.change(ChangeKind::Checked(lapsed), changes);
        }
        for (was, now) in held {
            self.change(ChangeKind::Updated { was, now }, changes);
        }
        Outcome::Registered { instance, created, expires_in_ms }
    }

    fn deregister(&mut self, id: Arc<str>, changes: &mut Vec<Change>) -> Outcome {
        match self.registry.remove(&id) {
            None => Outcome::Refused(Refusal::UnknownInstance { id }),
            Some(instance) => {
                self.change(ChangeKind::Deregistered(instance), changes);
                Outcome::Deregistered { index: self.index }
            }
        }
    }

    fn held(&mut self, result: Result<Option<Replaced>, Refusal>, changes: &mut Vec<Change>) -> Outcome {
        match result {
            Err(refusal) => return Outcome::Refused(refusal),
            Ok(Some((was, now))) => self.change(ChangeKind::Updated { was, now }, changes),
            // It is held back, or not, for other reasons as well.
            Ok(None) => {}
        }
        Outcome::Held { index: self.index }
    }

    fn staged(&mut self, result: Result<(u64, bool), Refusal>, changes: &mut Vec<Change>) -> Outcome {
        match result {
            Err(refusal) => Outcome::Refused(refusal),
            Ok((version, false)) => Outcome::Documented { version, changed: false },
            Ok((version, true)) => {
                self.change(ChangeKind::Staged(version), changes);
                Outcome::Staged { version }
            }
        }
    }

    fn decided(
        &mut self,
        result: Result<(), Refusal>,
        version: u64,
        kind: ChangeKind,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        match result {
            Err(refusal) => Outcome::Refused(refusal),
            Ok(()) => {
                self.change(kind, changes);
                Outcome::Documented { version, changed: true }
            }
        }
    }

    fn change(&mut self, kind: ChangeKind, changes: &mut Vec<Change>) {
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
        if let Some(refusal) = self.occupied().filter(|_| !forced) {
            return Outcome::Refused(refusal);
        }
        match self.restores.step(restore, part, step, now_ms) {
            RestoreProgress::Gathered => Outcome::Gathered,
            RestoreProgress::Begun => {
                self.sealed.forget_restore();
                Outcome::Gathered
            }
            RestoreProgress::Sealed(key, values) => match self.sealed.gather(key, values) {
                Ok(()) => Outcome::Gathered,
                Err(refusal) => {
                    self.restores.abandon();
                    Outcome::Refused(refusal)
                }
            },
            RestoreProgress::Done(index) => Outcome::Restored { index },
            RestoreProgress::Lost => Outcome::Refused(Refusal::RestoreLost),
            RestoreProgress::TooMany => Outcome::Refused(Refusal::RegistryFull { max: INSTANCES_MAX as u64 }),
            RestoreProgress::Complete(gathered, index) => {
                if let Some(refusal) = self.occupied().filter(|_| !gathered.force) {
                    return Outcome::Refused(refusal);
                }
                // An epoch is the index of a registration: what comes next must be newer than any.
                let newest = gathered.instances.iter().map(|instance| instance.epoch).max().unwrap_or(0);
                self.index = self.index.max(newest).max(index);
                let leaves_old = self.format() >= 6;
                if leaves_old {
                    self.index = self.index.saturating_add(INDEXES_LEFT);
                }
                self.registry.replace(gathered.instances, now_ms);
                self.registry.restore_checks(gathered.checks, now_ms);
                // Before format 3 a number that had been refused could come again.
                let given = match self.format() {
                    ..3 => self.documents.current_version(),
                    3.. => self.documents.last(),
                };
                self.documents.replace(gathered.versions, given, leaves_old);
                self.remember_contents();
                self.sealed.finish_restore();
                self.change(ChangeKind::Reset, changes);
                self.restores.finished(restore, self.index);
                Outcome::Restored { index: self.index }
            }
        }
    }

    fn remember_contents(&mut self) {
        if self.format() >= 6 {
            self.documents.remember_contents();
        }
    }

    /// From now on indexes and versions are given that the cluster before cannot have given, whatever it did after this was
    /// saved: who comes with one of those is told that it is old.
    pub(crate) fn leave_old_numbers(&mut self) {
        self.index = beyond(self.index, INDEXES_LEFT);
        self.documents.leave_old_numbers();
    }

    /// Why a backup may not take this state's place unasked.
    fn occupied(&self) -> Option<Refusal> {
        let instances = self.registry.len() as u64;
        let version =
            self.documents.staged().map_or(self.documents.current_version(), |staged| staged.version);
        (instances > 0 || version > 0).then_some(Refusal::NotEmpty { instances, version })
    }

    /// Copies the state for a snapshot.
    // The pattern names every field, and an unused name is an error. A new field therefore does not compile until it is copied.
    #[deny(unused_variables)]
    #[must_use]
    pub fn freeze(&self) -> Frozen {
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
            chain,
            lineage,
            former,
            sealed,
            #[cfg(feature = "next-format")]
            counted,
        } = self;
        let (registry, held) = registry.freeze();
        Frozen {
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
            chain: *chain,
            lineage: lineage.clone(),
            former: former.clone(),
            sealed: sealed.clone(),
            #[cfg(feature = "next-format")]
            counted: *counted,
        }
    }

    /// The format in which the cluster writes: each member understands it.
    #[must_use]
    pub fn format(&self) -> u8 {
        self.format.0
    }

    /// Who may spend how much of each cluster-wide budget.
    #[must_use]
    pub fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    /// How many nodes may be spending of the budgets, as `node` has to reckon: the members, and who was taken out until
    /// its last lease is over. A node that is no member, yet or any more, is one beside them.
    #[must_use]
    pub fn spenders(&self, node: NodeId) -> usize {
        let gone = self.members.retired().filter(|gone| *gone != node && self.budgets.has_leased(*gone));
        let spenders = self.members.count() + gone.count();
        // Its replica may not have heard of anybody yet: it is not alone for that.
        if self.members.has(node) { spenders } else { (spenders + 1).max(2) }
    }

    /// Deregistrations since format 8.
    #[cfg(feature = "next-format")]
    #[must_use]
    pub fn counted(&self) -> u64 {
        self.counted
    }

    /// A state that was read, and the format in which it was written.
    pub(crate) fn read_in(self, format: u8) -> Self {
        Self { format: Format(format), ..self }
    }

    /// With what follows the others' bytes from format 4 on.
    pub(crate) fn with_budgets(self, budgets: Budgets) -> Self {
        Self { budgets, ..self }
    }

    /// With what follows those from format 5 on.
    pub(crate) fn with_registered_by(mut self, registered_by: Vec<(Arc<str>, RegisteredBy)>) -> Self {
        self.registry.set_registered_by(registered_by);
        self
    }

    /// With what follows those from format 6 on.
    pub(crate) fn with_held(mut self, held: Held) -> Self {
        self.registry.set_held(held);
        self
    }

    /// With what follows that.
    pub(crate) fn with_contents(mut self, contents: Contents) -> Self {
        self.documents.set_contents(contents);
        self
    }

    /// With what follows that.
    pub(crate) fn with_chain(self, chain: u64) -> Self {
        Self { chain: Chain(chain), ..self }
    }

    /// With what follows that.
    pub(crate) fn with_lineage(self, lineage: Lineage) -> Self {
        Self { lineage, ..self }
    }

    /// With what follows that.
    pub(crate) fn with_former(self, former: Former) -> Self {
        Self { former, ..self }
    }

    /// With what follows that.
    pub(crate) fn with_sealed(self, sealed: Sealed) -> Self {
        Self { sealed, ..self }
    }

    /// With what follows that.
    pub(crate) fn with_checks(mut self, (kept, gathered): (KeptChecks, GatheredChecks)) -> Self {
        self.registry.set_kept_checks(kept);
        self.restores.set_checks(gathered);
        self
    }

    /// With what follows those from format 8 on.
    #[cfg(feature = "next-format")]
    pub(crate) fn with_counted(self, counted: u64) -> Self {
        Self { counted, ..self }
    }

    /// The index of the last change.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The instances.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Whether an instance of this service was at this address of a node's own machine before the cluster was upgraded to
    /// a release that checks who registers such: it may return.
    #[must_use]
    pub fn was_there(&self, service: &str, address: &str) -> bool {
        !self.former.is_empty() && self.former.contains(&(service.into(), address.into()))
    }

    /// The gateway documents.
    #[must_use]
    pub fn documents(&self) -> &Documents {
        &self.documents
    }

    /// The secrets, encrypted.
    #[must_use]
    pub fn sealed(&self) -> &Sealed {
        &self.sealed
    }

    /// The nodes that were ever part of the cluster.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// How long `instance` lives on unless it is heard from; none: for ever, or it is gone already.
    #[must_use]
    pub fn expires_in_ms(&self, id: &str) -> Option<u64> {
        let deadline_ms = self.registry.deadline_ms(id)?;
        Some(deadline_ms.saturating_sub(self.clock.at(0)))
    }
}

// === impl Frozen ===

impl Frozen {
    /// The format in which it is to be written.
    pub(crate) fn format(&self) -> u8 {
        self.format.0
    }

    pub(crate) fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    pub(crate) fn registered_by(&self) -> Vec<(&Arc<str>, &RegisteredBy)> {
        self.registry.registered_by()
    }

    pub(crate) fn held(&self) -> &Held {
        &self.held
    }

    pub(crate) fn contents(&self) -> &Contents {
        self.documents.contents()
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    pub(crate) fn chain(&self) -> u64 {
        self.chain.0
    }

    pub(crate) fn former(&self) -> &Former {
        &self.former
    }

    pub(crate) fn sealed(&self) -> &Sealed {
        &self.sealed
    }

    pub(crate) fn checks(&self) -> (KeptChecks, &[(Arc<str>, Checks)]) {
        (self.registry.checks(), self.restores.checks())
    }

    #[cfg(feature = "next-format")]
    pub(crate) fn counted(&self) -> u64 {
        self.counted
    }
}
