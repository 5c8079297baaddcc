//! Applies the steps of a restore to the state. The last step replaces the data with that of the backup.

use std::sync::Arc;

use gogate_consumers::{ConsumerRefusal, Removals};

use super::{
    Change, ChangeKind, State,
    command::{Outcome, Refusal, RestoreStep, RestoreTerms},
    next_multiple,
    registry::INSTANCES_MAX,
    restore::RestoreProgress,
    withdrawals::{RestoreReport, WITHDRAWALS_SINCE},
};

/// How far a restore advances the change index, to avoid the indexes that the old cluster used after the
/// backup. Clients that parse numbers as floats still get exact indexes for the first 9,000 restores.
const RESTORE_INDEX_GAP: u64 = 1_000_000_000_000;

impl State {
    pub(super) fn restore(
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
        let keeps_usage_at =
            if let RestoreStep::FinishKeepingUsage { now, .. } = step { Some(now) } else { None };
        match self.restores.apply_step(restore, part, step, now_ms, self.format()) {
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
                let Ok(past_withdrawals) = self.take_past_withdrawals() else {
                    return Outcome::Refused(Refusal::RestoreLost);
                };
                let previous_catalog = self.consumers.catalog().clone();
                // Restore the consumers first, because no later part of the restore can be refused.
                let report = match self.restore_consumers_and_secrets() {
                    Ok(report) => report,
                    Err(refusal) => return Outcome::Refused(Refusal::Consumer(refusal)),
                };
                if let Some(now) = keeps_usage_at {
                    self.consumers.keep_usage_of(&previous_catalog, now);
                }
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
                self.documents.replace(
                    gathered.versions,
                    last_assigned,
                    skips_old_numbers,
                    past_withdrawals.restored_at_ms(),
                );
                self.record_document_hashes();
                self.inherit_withdrawals(past_withdrawals);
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

    /// Returns the consumers and keys that have been deleted.
    #[doc(hidden)]
    #[must_use]
    pub fn consumer_removals(&self) -> &Removals {
        &self.withdrawals.consumers
    }

    /// Skips the change indexes and document versions that the original cluster may have assigned since this
    /// state was saved, so that a client's old index or version is recognized as stale.
    pub fn skip_used_numbers(&mut self) {
        self.index = next_multiple(self.index, RESTORE_INDEX_GAP);
        self.documents.skip_used_numbers();
    }

    /// Returns the refusal for a restore without `force`, if the state has instances or a document.
    fn refusal_if_not_empty(&self) -> Option<Refusal> {
        let instances = self.registry.len() as u64;
        let version = self.documents.staged_version().unwrap_or(self.documents.current_version());
        (instances > 0 || version > 0).then_some(Refusal::NotEmpty { instances, version })
    }
}
