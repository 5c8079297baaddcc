//! Applies [`Command::Check`](super::Command::Check) to the state.
//!
//! A change that alters an instance's TTL, or revives an expired instance, is applied as a new registration.

use std::sync::Arc;

use super::{
    Change, ChangeKind, State,
    check::{CheckStatus, NewCheck},
    command::{CheckChange, Heartbeat, Outcome, Refusal, Registrar, Registration},
    consul::{ConsulDetails, TaggedAddresses},
    registry::{CheckEffect, InstanceHealth, PlannedRegistration},
    types::Instance,
};

fn registration_of(instance: &Instance) -> Registration {
    let Instance { id, name, address, ttl_ms, weight, metadata, tags, .. } = instance.clone();
    Registration { id, name, address, ttl_ms, weight, metadata, tags }
}

fn append_to_ids(registration: &mut Registration, checks: &mut [NewCheck], suffix: &str) {
    let check_ids = checks.iter_mut().map(|check| &mut Arc::make_mut(&mut check.definition).id);
    for id in check_ids.chain([&mut registration.id]) {
        *id = format!("{id}{suffix}").into();
    }
}

impl State {
    pub(super) fn apply_check_change(
        &mut self,
        change: CheckChange,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Outcome {
        match self.try_apply_check_change(change, now_ms, changes) {
            Ok(()) => Outcome::Checked,
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    fn try_apply_check_change(
        &mut self,
        change: CheckChange,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Result<(), Refusal> {
        match change {
            CheckChange::Register { registration, registrar, checks, keeps_others } => {
                let planned = self.registry.plan_registration(
                    registration,
                    checks,
                    keeps_others,
                    None,
                    self.format(),
                    now_ms,
                )?;
                self.apply_planned_registration(planned, registrar, now_ms, changes)
            }
            CheckChange::RegisterAtAgent { registration, registrar, checks, keeps_others, details } => {
                // The log entry does not encode the addresses in `details`, so only the proposer could have any.
                let addresses = Box::<TaggedAddresses>::default();
                let register = CheckChange::RegisterWithAddresses {
                    registration,
                    registrar,
                    checks,
                    keeps_others,
                    details,
                    addresses,
                };
                self.try_apply_check_change(register, now_ms, changes)
            }
            CheckChange::RegisterWithAddresses {
                mut registration,
                registrar,
                mut checks,
                keeps_others,
                mut details,
                addresses,
            } => {
                details.tagged_addresses = *addresses;
                if let Some(agent) = &details.agent {
                    details.id_suffix = self.registry.id_suffix_for(&registration, agent);
                }
                append_to_ids(&mut registration, &mut checks, &details.id_suffix);
                let id = registration.id.clone();
                let (agent, format) = (details.agent.as_ref(), self.format());
                let planned = self.registry.plan_registration(
                    registration,
                    checks,
                    keeps_others,
                    agent,
                    format,
                    now_ms,
                )?;
                self.apply_planned_registration(planned, registrar, now_ms, changes)?;
                self.update_consul_details(id, |stored| {
                    let kept_probes = std::mem::replace(stored, *details).probes;
                    for (check, options) in kept_probes {
                        stored.probes.entry(check).or_insert(options);
                    }
                })
            }
            CheckChange::AddWithOptions { id, registrar, check, options } => {
                let check_id = self.require_instance_health(&id)?.plain_id(&check.definition.id).into();
                self.try_apply_check_change(
                    CheckChange::Add { id: id.clone(), registrar, check },
                    now_ms,
                    changes,
                )?;
                self.update_consul_details(id, |stored| drop(stored.probes.insert(check_id, options)))
            }
            CheckChange::Add { id, registrar, check } => {
                let InstanceHealth { instance, is_checked, consul, .. } =
                    self.require_instance_health(&id)?;
                let agent = consul.as_ref().and_then(|details| details.agent.as_ref());
                let registrar = registrar.map(|registrar| Registrar { is_checked, ..registrar });
                let registrar = registrar.or_else(|| self.registry.current_registrar_without_quota(&id));
                let planned = self.registry.plan_registration(
                    registration_of(&instance),
                    vec![check],
                    true,
                    agent,
                    self.format(),
                    now_ms,
                )?;
                self.apply_planned_registration(planned, registrar, now_ms, changes)
            }
            CheckChange::Remove { id, check } => {
                let listed = self.require_instance_health(&id)?;
                listed.check(&check).ok_or_else(|| Refusal::UnknownCheck { check: check.clone() })?;
                let others =
                    listed.checks().iter().filter(|own| own.definition.id != check).cloned().collect();
                let planned = PlannedRegistration::new(registration_of(&listed.instance), others);
                self.apply_planned_registration(
                    planned,
                    self.registry.current_registrar_without_quota(&id),
                    now_ms,
                    changes,
                )
            }
            CheckChange::Report { id, epoch, check, status, output } => {
                if let Some(epoch) = epoch {
                    self.registry.registration(&id, epoch)?;
                }
                self.report_check_status(
                    &self.require_instance_health(&id)?,
                    &check,
                    (status, &output),
                    now_ms,
                    changes,
                )
            }
            CheckChange::Maintain { id, note } => {
                self.require_instance_health(&id)?;
                let effect = self.registry.set_maintenance(&id, note, now_ms);
                self.record_check_effects(effect, changes);
                Ok(())
            }
            CheckChange::Deregister { id } => {
                let effect =
                    self.registry.remove_live_or_expired(&id).ok_or(Refusal::UnknownInstance { id })?;
                self.record_check_effects([effect], changes);
                Ok(())
            }
        }
    }

    /// Records the status of a check. For a TTL check, the report also counts as a heartbeat.
    fn report_check_status(
        &mut self,
        listed: &InstanceHealth,
        check: &Arc<str>,
        (status, output): (CheckStatus, &str),
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Result<(), Refusal> {
        let Instance { id, epoch, .. } = &*listed.instance;
        let mut checks = listed.checks().to_vec();
        let own = checks.iter_mut().find(|own| own.definition.id == *check);
        let own = own.ok_or_else(|| Refusal::UnknownCheck { check: check.clone() })?;
        let has_changed = own.record_result(status, output, now_ms);
        let heartbeat = own.definition.ttl_ms().map(|_| own.heartbeat_id(id));
        if listed.is_lapsed && heartbeat.is_some() && status != CheckStatus::Critical {
            own.deadline_ms = own.definition.ttl_ms().map(|ttl_ms| now_ms.saturating_add(ttl_ms));
            let planned = PlannedRegistration::new(registration_of(&listed.instance), checks);
            return self.apply_planned_registration(
                planned,
                self.registry.current_registrar_without_quota(id),
                now_ms,
                changes,
            );
        }
        if has_changed {
            let effect = self.registry.change_checks(id, checks.into(), now_ms);
            self.record_check_effects(effect, changes);
        }
        if let Some(id) = heartbeat {
            let renewed = self.registry.renew(&Heartbeat { id, epoch: *epoch, age_ms: 0 }, now_ms);
            self.record_check_effects(renewed.map(CheckEffect::Replaced), changes);
        }
        Ok(())
    }

    /// Changes an instance's details, and drops the options of checks that the instance no longer has.
    fn update_consul_details(
        &mut self,
        id: Arc<str>,
        update: impl FnOnce(&mut ConsulDetails),
    ) -> Result<(), Refusal> {
        let listed = self.require_instance_health(&id)?;
        let mut details = listed.consul().cloned().unwrap_or_default();
        update(&mut details);
        details.probes.retain(|check, _| listed.check(&format!("{check}{}", details.id_suffix)).is_some());
        self.registry.set_consul_details([(id, Arc::new(details))]);
        Ok(())
    }

    fn require_instance_health(&self, id: &Arc<str>) -> Result<InstanceHealth, Refusal> {
        self.registry.listed(id).ok_or_else(|| Refusal::UnknownInstance { id: id.clone() })
    }

    fn apply_planned_registration(
        &mut self,
        planned: PlannedRegistration,
        registrar: Option<Registrar>,
        now_ms: u64,
        changes: &mut Vec<Change>,
    ) -> Result<(), Refusal> {
        let id = planned.registration.id.clone();
        let details = self.registry.listed(&id).and_then(|listed| listed.consul);
        if let Outcome::Refused(refusal) =
            self.register(planned.registration, planned.checks, registrar, now_ms, changes)
        {
            return Err(refusal);
        }
        self.registry.set_consul_details(details.map(|details| (id, details)));
        Ok(())
    }

    pub(super) fn record_check_effects(
        &mut self,
        effects: impl IntoIterator<Item = CheckEffect>,
        changes: &mut Vec<Change>,
    ) {
        for effect in effects {
            let kind = match effect {
                CheckEffect::Replaced((was, now)) => ChangeKind::Updated { was, now },
                CheckEffect::Checked(instance) => ChangeKind::Checked(instance),
                CheckEffect::Removed(instance) => ChangeKind::Deregistered(instance),
            };
            self.record_change(kind, changes);
        }
    }
}

#[cfg(test)]
mod tests;
