//! The replicated state of consumers, usage and bans, which is a pure function of the changes applied to it.

pub(crate) mod account;
pub(crate) mod amounts;
mod ban_filter;
pub(crate) mod bans;
mod billing;
pub(crate) mod calendar;
pub(crate) mod catalog;
pub(crate) mod change;
pub(crate) mod consumer;
mod deleted;
pub(crate) mod directory;
pub(crate) mod ledger;
pub(crate) mod ledger_additions;
pub(crate) mod model_usage;
mod overage;
mod overage_records;
mod period_records;
mod plan_terms;
mod quota_changes;
mod recent_map;
pub(crate) mod refusal;
pub(crate) mod removals;
pub(crate) mod reservations;
pub(crate) mod restore_merge;
mod restore_usage;
pub(crate) mod statement;
pub(crate) mod target_usage;
pub(crate) mod token_report;
mod transitions;
pub(crate) mod usage;
mod usage_by_target;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::{
    bans::Ban,
    calendar::CalendarStep,
    catalog::{Catalog, RestoreItem},
    change::{ConsumerChange, Receipt},
    consumer::{Consumer, ConsumerUpdate, Key, new_consumer_id},
    directory::index_key,
    ledger::Ledger,
    ledger_additions::LedgerAdditions,
    refusal::ConsumerRefusal,
    transitions::{Reset, Transitions},
    usage::{BatchDetails, Reporter, UsageReport},
};
use crate::{period::Hour, shared_map::SharedMap};

/// The number of a node's latest processes whose repeated reports are recognized.
const PROCESSES_PER_NODE_MAX: usize = 64;

/// The cluster's consumers, usage and bans. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerState {
    catalog: Catalog,
    /// The part of a backup that an unfinished restore has received.
    restored: Option<Catalog>,
    /// The last serial number that was assigned, either as the id of a ban or as a part of the id of a consumer.
    last_id: u64,
    revision: u64,
    restriction_revision: u64,
    ban_revision: u64,
    /// For each node, its processes with the sequence number of their last report, most recent first.
    sequences: SharedMap<u64, Arc<[(u64, u64)]>>,
    last_reported_hour: Option<Hour>,
    /// Whether the storage format includes the catalog's ledger. Otherwise the ledger must stay empty.
    #[serde(skip)]
    has_ledger: bool,
    /// Whether the storage format includes the ledger's transitions and additions. Otherwise they must stay empty.
    #[serde(skip)]
    has_transitions: bool,
}

/// The circumstances in which a change is applied.
#[derive(Clone, Copy)]
struct ChangeContext {
    /// The version of the gateway document, or `None` while another version is staged.
    settled_document: Option<u64>,
    /// The hour in which the change is billed.
    hour: Hour,
}

impl ConsumerState {
    /// Returns the consumers, usage and bans.
    #[must_use]
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns whether the state keeps a [`Ledger`].
    #[must_use]
    pub fn has_ledger(&self) -> bool {
        self.has_ledger
    }

    /// Makes all further changes maintain the [`Ledger`].
    pub fn enable_ledger(&mut self) {
        self.has_ledger = true;
    }

    /// Returns the ledgers of the catalog and of an unfinished restore, which the serialization of the state leaves out.
    #[must_use]
    pub fn ledgers(&self) -> (&Ledger, Option<&Ledger>) {
        (&self.catalog.ledger, self.restored.as_ref().map(|restored| &restored.ledger))
    }

    /// Completes a deserialized state with the result of [`Self::ledgers`].
    pub fn load_ledgers(&mut self, (current, restored): (Ledger, Option<Ledger>)) {
        self.enable_ledger();
        self.catalog.ledger = current;
        if let Some((catalog, ledger)) = self.restored.as_mut().zip(restored) {
            catalog.ledger = ledger;
        }
    }

    /// Makes all further changes record their transitions.
    #[doc(hidden)]
    pub fn enable_transitions(&mut self) {
        self.has_transitions = true;
    }

    /// Returns the transitions, which the serialization of the ledger leaves out.
    #[doc(hidden)]
    #[must_use]
    pub fn transitions(&self) -> &Transitions {
        &self.catalog.ledger.transitions
    }

    /// Completes a state that has its ledgers with the result of [`Self::transitions`].
    #[doc(hidden)]
    pub fn load_transitions(&mut self, transitions: Transitions) {
        (self.has_transitions, self.catalog.ledger.transitions) = (true, transitions);
    }

    /// Returns the additions of both [`Self::ledgers`].
    #[doc(hidden)]
    #[must_use]
    pub fn ledger_additions(&self) -> (&LedgerAdditions, Option<&LedgerAdditions>) {
        let (current, restored) = self.ledgers();
        (current.additions(), restored.map(Ledger::additions))
    }

    /// Completes a state that has its ledgers with the result of [`Self::ledger_additions`].
    #[doc(hidden)]
    pub fn load_ledger_additions(&mut self, (current, restored): (LedgerAdditions, Option<LedgerAdditions>)) {
        self.catalog.ledger.additions = current;
        if let Some((catalog, additions)) = self.restored.as_mut().zip(restored) {
            catalog.ledger.additions = additions;
        }
    }

    /// Returns a number that increases with every change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision of the last change that may have taken access away from a client.
    #[must_use]
    pub fn restriction_revision(&self) -> u64 {
        self.restriction_revision
    }

    /// Returns the revision of the last change that added a ban.
    pub(crate) fn ban_revision(&self) -> u64 {
        self.ban_revision
    }

    /// Returns the hour of the last usage report, or `None` if there was none.
    #[must_use]
    pub fn last_reported_hour(&self) -> Option<Hour> {
        self.last_reported_hour
    }

    /// Returns the sequence number of the last recorded report of a process, or 0 if there is none.
    #[must_use]
    pub fn last_sequence(&self, reporter: Reporter) -> u64 {
        let last = self.processes_of(reporter.node).iter().find(|(process, _)| *process == reporter.process);
        last.map_or(0, |(_, sequence)| *sequence)
    }

    fn processes_of(&self, node: u64) -> &[(u64, u64)] {
        self.sequences.get(&node).map_or(&[], |processes| &processes[..])
    }

    /// Applies a change. `settled_document` is the version of the gateway document, or `None` while another version is staged.
    pub fn apply(
        &mut self,
        change: ConsumerChange,
        settled_document: Option<u64>,
    ) -> Result<Receipt, ConsumerRefusal> {
        // Work on a clone, so that a batch that is refused halfway changes nothing.
        let mut next = Self { revision: self.revision + 1, ..self.clone() };
        let mut receipt = Receipt { revision: next.revision, ..Receipt::default() };
        let hour = self.last_reported_hour.unwrap_or_default();
        next.apply_part(change, ChangeContext { settled_document, hour }, &mut receipt)?;
        *self = next;
        Ok(receipt)
    }

    fn apply_part(
        &mut self,
        change: ConsumerChange,
        context: ChangeContext,
        receipt: &mut Receipt,
    ) -> Result<(), ConsumerRefusal> {
        match change {
            ConsumerChange::Put { updates, document_version } => {
                let is_document_unchanged = context.settled_document == Some(document_version);
                for update in updates {
                    receipt.created += u64::from(self.put(update, is_document_unchanged, context.hour)?);
                }
            }
            ConsumerChange::Delete(name) => self.delete(name, context.hour)?,
            ConsumerChange::AddKey(name, key) => {
                self.add_key(name, key)?;
                receipt.id = key.id.into();
            }
            ConsumerChange::RevokeKey(name, id) => self.revoke_key(name, id)?,
            ConsumerChange::AddBans(bans) => {
                receipt.created = bans.len() as u64;
                self.add_bans(bans)?;
                receipt.id = self.last_id;
            }
            ConsumerChange::LiftBan(id) => {
                self.catalog.bans.remove(id).ok_or(ConsumerRefusal::UnknownBan)?;
            }
            ConsumerChange::RemoveEndedBans(now_ms) => self.catalog.bans.remove_ended(now_ms),
            ConsumerChange::Report(report) => self.record(&report, None),
            ConsumerChange::Batch(report, details) => self.record(&report, Some(&details)),
            ConsumerChange::Dated(hour, changes) => {
                for change in changes {
                    self.apply_part(change, ChangeContext { hour, ..context }, receipt)?;
                }
            }
            ConsumerChange::AdvanceCalendar(step) => self.advance_calendar(step),
            ConsumerChange::SetQuota(name, quota) => self.set_quota(&name, quota, context.hour)?,
            ConsumerChange::Credit(name, unit, credit) => {
                let consumer = self.copy_of(&name)?;
                let is_reset = credit.amounts.is_none();
                let (subtracted, is_new) = self.catalog.credit(&consumer, credit, unit, context.hour)?;
                if is_reset && is_new && self.has_transitions {
                    let (ledger, revision) = (&mut self.catalog.ledger, self.revision);
                    let hour = ledger.effective_hour(consumer.id, context.hour);
                    ledger.transitions.record_reset(consumer.id, Reset { revision, hour, unit });
                    // Reports name this revision, so it must distinguish the requests before and after the reset.
                    self.restriction_revision = revision;
                }
                (receipt.created, receipt.id) = (is_new.into(), subtracted.requests);
            }
            ConsumerChange::LabelKey(sha256, label) => self.label_key(index_key(&sha256), label),
            ConsumerChange::ExpireKey(name, id, expires_ms) => self.expire_key(name, id, expires_ms)?,
            ConsumerChange::Erase(name) => self.erase(name)?,
        }
        Ok(())
    }

    fn advance_calendar(&mut self, step: CalendarStep) {
        let (earlier, now) = (Arc::clone(&self.catalog.ledger.calendar), step.now);
        self.catalog.advance_calendar(step);
        if let Some(quotas) = earlier.current_quotas().filter(|_| self.has_transitions) {
            self.catalog.adjust_to_edited_plans(quotas, now);
            self.catalog.record_final_overage(earlier.final_before());
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id = self.last_id.saturating_add(1);
        self.last_id
    }

    fn copy_of(&self, name: &Arc<str>) -> Result<Consumer, ConsumerRefusal> {
        let consumer = self.catalog.directory.get(name).map(|consumer| Consumer::clone(consumer));
        consumer.ok_or_else(|| ConsumerRefusal::UnknownConsumer(name.clone()))
    }

    /// Creates or changes a consumer, and returns whether it is new.
    fn put(
        &mut self,
        update: ConsumerUpdate,
        is_document_unchanged: bool,
        hour: Hour,
    ) -> Result<bool, ConsumerRefusal> {
        let ConsumerUpdate { name, plan, metadata, is_disabled, keys } = update;
        // Nodes refuse a document that lacks a plan in use. Only the first consumer of a plan can race with the plan's removal.
        if !is_document_unchanged && !self.catalog.directory.uses_plan(&plan) {
            return Err(ConsumerRefusal::DocumentChanged(plan));
        }
        let previous = self.copy_of(&name).ok();
        let is_new = previous.is_none();
        let previous = previous.unwrap_or_else(|| {
            let id = new_consumer_id(self.next_id(), &name, self.has_ledger);
            Consumer { id, name, ..Consumer::default() }
        });
        if !is_new {
            self.restriction_revision = self.revision;
        }
        let mut consumer = Consumer {
            plan,
            metadata: metadata.unwrap_or_else(|| previous.metadata.clone()),
            is_disabled: is_disabled.unwrap_or(previous.is_disabled),
            ..previous.clone()
        };
        if self.has_ledger && is_new {
            self.catalog.record_creation(consumer.id, hour);
        } else if self.has_ledger
            && (consumer.plan != previous.plan || consumer.metadata != previous.metadata)
        {
            self.catalog.save_settings(&previous, &consumer.plan, hour, self.revision, self.has_transitions);
            if self.has_transitions && consumer.plan != previous.plan {
                self.catalog.adjust_to_plan_change(&previous, &consumer.plan, hour);
                self.catalog.ledger.transitions.record_plan_change(
                    consumer.id,
                    &previous.plan,
                    self.revision,
                );
            }
        }
        for key in keys {
            if consumer.key(&key.sha256).is_none()
                && !self.catalog.revoked_keys.contains(&index_key(&key.sha256))
            {
                consumer.add_key(key)?;
            }
        }
        self.catalog.store(consumer)?;
        Ok(is_new)
    }

    fn delete(&mut self, name: Arc<str>, hour: Hour) -> Result<(), ConsumerRefusal> {
        let consumer = self.catalog.directory.remove(&name).ok_or(ConsumerRefusal::UnknownConsumer(name))?;
        if self.has_ledger {
            self.catalog.retain_deleted(&consumer, hour);
        } else {
            self.catalog.erase(&consumer);
        }
        self.restriction_revision = self.revision;
        Ok(())
    }

    fn erase(&mut self, name: Arc<str>) -> Result<(), ConsumerRefusal> {
        let current = self.catalog.directory.remove(&name);
        let consumers: Vec<_> = self.catalog.deleted_named(&name).cloned().chain(current).collect();
        if consumers.is_empty() {
            return Err(ConsumerRefusal::UnknownConsumer(name));
        }
        consumers.iter().for_each(|consumer| self.catalog.erase(consumer));
        self.restriction_revision = self.revision;
        Ok(())
    }

    fn set_quota(&mut self, name: &Arc<str>, quota: Option<u64>, hour: Hour) -> Result<(), ConsumerRefusal> {
        let consumer = self.copy_of(name)?;
        if self.catalog.ledger.own_quota(consumer.id) == quota {
            return Ok(());
        }
        self.catalog.save_settings(&consumer, &consumer.plan, hour, self.revision, self.has_transitions);
        if self.has_transitions {
            self.catalog.adjust_to_own_quota(&consumer, quota, hour);
        }
        self.catalog.ledger.set_own_quota(consumer.id, quota);
        self.restriction_revision = self.revision;
        Ok(())
    }

    fn label_key(&mut self, index: u64, label: Arc<str>) {
        if label.is_empty() {
            self.catalog.ledger.key_labels.remove(&index);
        } else if self.catalog.directory.has_key(index) {
            self.catalog.ledger.key_labels.insert(index, label);
        }
    }

    fn expire_key(&mut self, name: Arc<str>, id: u32, expires_ms: u64) -> Result<(), ConsumerRefusal> {
        let mut consumer = self.copy_of(&name)?;
        let key =
            consumer.keys.iter_mut().find(|key| key.id == id).ok_or(ConsumerRefusal::UnknownKey(name))?;
        key.expires_ms = expires_ms;
        self.restriction_revision = self.revision;
        self.catalog.store(consumer)
    }

    fn add_key(&mut self, name: Arc<str>, key: Key) -> Result<(), ConsumerRefusal> {
        let mut consumer = self.copy_of(&name)?;
        if consumer.key(&key.sha256).is_some() {
            return Err(ConsumerRefusal::KeyTaken { consumer: name, owner: consumer.name });
        }
        consumer.add_key(key)?;
        self.catalog.revoked_keys.remove(&index_key(&key.sha256));
        self.catalog.store(consumer)
    }

    fn revoke_key(&mut self, name: Arc<str>, id: u32) -> Result<(), ConsumerRefusal> {
        let mut consumer = self.copy_of(&name)?;
        if consumer.keys.iter().all(|key| key.id != id) {
            return Err(ConsumerRefusal::UnknownKey(name));
        }
        for key in consumer.keys.iter().filter(|key| key.id == id) {
            self.catalog.revoked_keys.insert(index_key(&key.sha256), ());
        }
        consumer.retain_keys(|key| key.id != id);
        self.restriction_revision = self.revision;
        self.catalog.store(consumer)
    }

    fn add_bans(&mut self, bans: Vec<Ban>) -> Result<(), ConsumerRefusal> {
        (self.restriction_revision, self.ban_revision) = (self.revision, self.revision);
        for ban in bans {
            let id = self.next_id();
            self.catalog.bans.insert(id, Arc::new(ban))?;
        }
        Ok(())
    }

    fn record(&mut self, report: &UsageReport, details: Option<&BatchDetails>) {
        if report.sequence <= self.last_sequence(report.reporter) {
            return;
        }
        let Reporter { node, process } = report.reporter;
        let others = self.processes_of(node).iter().copied().filter(|(other, _)| *other != process);
        let processes =
            [(process, report.sequence)].into_iter().chain(others).take(PROCESSES_PER_NODE_MAX).collect();
        self.sequences.insert(node, processes);
        self.last_reported_hour = Some(report.hour);
        self.catalog.add_usage(report, details);
    }

    /// Discards the sequence numbers of a removed node. The caller must refuse that node's reports from now on.
    pub fn forget_node(&mut self, node: u64) {
        self.sequences.remove(&node);
    }

    /// Retains the sequence numbers of a node that was just removed, so that it can report its last requests. Of the nodes for which
    /// `is_removed` holds, only the newest are retained.
    #[doc(hidden)]
    pub fn retain_removed_node(&mut self, node: u64, is_removed: impl Fn(u64) -> bool) {
        const REMOVED_NODES_MAX: usize = 256;
        let removed = self.sequences.iter().map(|(id, _)| *id).filter(|id| *id != node && is_removed(*id));
        let removed: Vec<_> = removed.collect();
        for oldest in removed.iter().rev().skip(REMOVED_NODES_MAX - 1) {
            self.forget_node(*oldest);
        }
        self.sequences.insert(node, self.processes_of(node).into());
    }

    /// Returns whether the repeated reports of a node can be recognized.
    #[doc(hidden)]
    #[must_use]
    pub fn has_sequences_of(&self, node: u64) -> bool {
        self.sequences.get(&node).is_some()
    }

    /// Buffers a chunk of a backup until [`Self::finish_restore`].
    pub fn buffer_restored(&mut self, items: Vec<RestoreItem>) -> Result<(), ConsumerRefusal> {
        let restored = self.restored.get_or_insert_default();
        items.into_iter().try_for_each(|item| restored.restore(item, &mut self.last_id, self.has_ledger))
    }

    /// Discards the chunks of an unfinished restore.
    pub fn discard_restore(&mut self) {
        self.restored = None;
    }

    /// Replaces all consumers, usage and bans with the buffered chunks.
    pub fn finish_restore(&mut self) {
        // An empty state must stay equal to the default, because older storage formats do not include it in snapshots.
        if self.restored.is_none() && self.catalog.is_empty() {
            return;
        }
        self.catalog = self.restored.take().unwrap_or_default();
        self.revision += 1;
        (self.restriction_revision, self.ban_revision) = (self.revision, self.revision);
    }
}
