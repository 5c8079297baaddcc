//! Applies a command to the state, and records the changes that watchers see.

use std::sync::Arc;

use super::{
    Change, ChangeKind, State,
    check::Checks,
    command::{Command, NewDocument, Outcome, Refusal, Registrar, Registration, Seal},
    consumers,
    format::{CONSUMERS_SINCE, Format, LEDGER_SINCE},
    held::HoldExpiry,
    instance_set::InstanceSet,
    once::{restore_metadata_and_tags, strip_metadata_and_tags},
    registry::{LAPSED_ADDRESSABLE_SINCE, OldAndNewInstance},
    types::Instance,
    uploads::decode_upload,
    withdrawals::WITHDRAWALS_SINCE,
};

/// Maximum number of existing instances that an upgrade exempts from the restriction on loopback addresses.
const LEGACY_LOOPBACK_INSTANCES_MAX: usize = 10_000;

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
                let format = self.format();
                let held = self.registry.hold_back(id, reason, now_ms, end, format);
                self.record_hold_change(held, changes)
            }
            Command::Release { id, reason } => {
                let format = self.format();
                let released = self.registry.release(id, reason, format);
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
                let document = self.with_uploaded_content(Some((upload, parts)), document);
                let staged = document.and_then(|document| self.documents.stage(document));
                self.record_document_staged(staged, changes)
            }
            Command::EditDocument { edit, document } => {
                let document = self.with_uploaded_content(edit.upload, document);
                let staged = document.and_then(|document| self.documents.stage_edit(edit, document));
                self.record_document_staged(staged, changes)
            }
            Command::ActivateDocument { version } => {
                let activated = self.documents.activate(version, self.format());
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
            Command::Described { description, command } => {
                let outcome = self.apply(*command, since_tick_ms, changes);
                if let Outcome::Staged { version } = outcome {
                    self.documents.describe_staged(version, description);
                }
                outcome
            }
            Command::TrimHistory { bytes_max } => {
                self.documents.trim_history(usize::try_from(bytes_max).unwrap_or(usize::MAX));
                Outcome::Stored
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
                    if self.format() >= crate::format::REMOVED_NODE_USAGE_SINCE {
                        self.consumers.retain_removed_node(node, |other| self.members.is_retired(other));
                    } else {
                        self.consumers.forget_node(node);
                    }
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
                if self.format() >= LEDGER_SINCE {
                    self.consumers.enable_ledger();
                }
                if self.format() >= 9 {
                    self.consumers.enable_transitions();
                }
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
            Command::RecordUsage(usage) => {
                consumers::record_usage(&mut self.consumers, *usage, &self.members)
            }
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

    pub(super) fn register(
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
        if self.format() >= LAPSED_ADDRESSABLE_SINCE && self.registry.expired_instance(&id).is_some() {
            let effect = self.registry.remove_live_or_expired(&id);
            self.record_check_effects(effect, changes);
            return Outcome::Deregistered { index: self.index };
        }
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

    /// Replaces the content of `document` with an upload, which is given by its id and its number of chunks.
    fn with_uploaded_content(
        &mut self,
        upload: Option<(u64, u32)>,
        document: NewDocument,
    ) -> Result<NewDocument, Refusal> {
        let Some((upload, parts)) = upload else { return Ok(document) };
        let bytes = self.uploads.take_if_complete(upload, parts);
        let content =
            bytes.and_then(|bytes| decode_upload(bytes, self.format())).ok_or(Refusal::UploadGone)?;
        Ok(NewDocument { content: content.into(), ..document })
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

    pub(super) fn record_change(&mut self, kind: ChangeKind, changes: &mut Vec<Change>) {
        self.index += 1;
        changes.push(Change { index: self.index, kind });
    }

    pub(super) fn record_document_hashes(&mut self) {
        if self.format() >= 6 {
            self.documents.record_document_hashes();
        }
    }
}
