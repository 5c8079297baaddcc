//! Copies the state for a snapshot, and gives `storage::codec` the sections that later formats have added.

use std::sync::Arc;

use gogate_consumers::ConsumerState;
use serde::Serialize;

use super::{
    LegacyLoopbackInstances, State,
    budget::Budgets,
    chain::LogHash,
    check::Checks,
    clock::LogClock,
    config::Documents,
    consul::ConsulDetailsList,
    contents::DocumentHashes,
    format::Format,
    held::InstanceHolds,
    lineage::HashCheckpoints,
    members::Members,
    once::OutcomeCache,
    records::Records,
    registry::{ChecksSnapshot, RegisteredBy, RegistrationCounts, RegistrySnapshot},
    restore::{RestoreTracker, RestoredChecks},
    sealed::Sealed,
    trials::Rollouts,
    uploads::Uploads,
    withdrawals::Withdrawals,
};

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

impl State {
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
