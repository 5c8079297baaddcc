//! The health checks of registered instances, and the expired instances that are retained for their checks.
//!
//! An instance has a `CheckFailed` hold exactly while one of its checks is critical. An expired instance with
//! checks becomes *lapsed*. It is visible only as a [`InstanceHealth`], counts towards all limits, and is revived by
//! a healthy report. An id is never both live and lapsed.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    super::{
        check::{CHECKS_MAX, Check, CheckStatus, Checks, NewCheck, split_heartbeat_id},
        command::{Heartbeat, Refusal, Registrar, Registration},
        consul::{Agent, ConsulDetails, Ownership},
        held::HoldReason,
        types::Instance,
    },
    EXPIRY_GRACE_MS, OldAndNewInstance, RegisteredBy, Registry, RegistryEntry, RegistrySnapshot,
};

/// The output of a check that was not renewed within its TTL.
const TTL_EXPIRED_OUTPUT: &str = "TTL expired";

/// The first storage format in which a check keeps its status when it is registered again with another TTL.
const STATUS_SURVIVES_NEW_TTL_SINCE: u8 = 9;

/// The first storage format in which the instances of one service at different agents can have TTL checks with equal ids.
const CHECK_IDS_PER_AGENT_SINCE: u8 = 9;

/// A live or expired instance together with its health checks.
#[derive(Debug, Clone)]
pub struct InstanceHealth {
    /// The instance, in its last state if it has expired.
    pub instance: Arc<Instance>,
    /// Whether the instance has expired.
    pub is_lapsed: bool,
    /// The reason that the client gave for maintenance mode.
    pub note: Option<Arc<str>>,
    /// Whether nodes must validate the instance's resolved address before they connect to it.
    pub is_checked: bool,
    /// Why the instance is excluded from load balancing, if it is.
    hold: Option<HoldReason>,
    checks: Option<Checks>,
    pub(crate) consul: Option<Arc<ConsulDetails>>,
}

/// The visible effect of changing an instance's checks.
pub(crate) enum CheckEffect {
    /// The instance was excluded from or returned to load balancing.
    Replaced(OldAndNewInstance),
    /// Only the instance's health-check details changed, which does not affect routing.
    Checked(Arc<Instance>),
    /// A live instance was removed.
    Removed(Arc<Instance>),
}

/// A registration with its final list of checks, ready to be applied.
pub(crate) struct PlannedRegistration {
    pub(crate) registration: Registration,
    pub(crate) checks: Option<Checks>,
}

/// The snapshot section with all health checks, and the expired instances that are retained for their checks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChecksSnapshot {
    alive: Vec<(Arc<str>, Checks)>,
    lapsed: Vec<(Arc<Instance>, Option<RegisteredBy>, Option<Checks>)>,
}

/// Returns the first TTL check, which shares its deadline with the instance.
fn first_ttl_check(checks: &mut [Check]) -> Option<&mut Check> {
    checks.iter_mut().find(|check| check.definition.ttl_ms().is_some())
}

impl InstanceHealth {
    /// Returns the instance's checks, which may be empty.
    #[must_use]
    pub fn checks(&self) -> &[Check] {
        self.checks.as_deref().unwrap_or_default()
    }

    /// Returns why the instance is excluded from load balancing, ignoring failed health checks and address
    /// conflicts. Conflicts are ignored because Consul clients register one address under several service
    /// names.
    #[must_use]
    pub fn other_hold(&self) -> Option<HoldReason> {
        self.hold.filter(|reason| !matches!(reason, HoldReason::AddressTaken | HoldReason::CheckFailed))
    }

    /// Returns the worst status among the instance's health checks, or critical if the instance is disabled.
    #[must_use]
    pub fn status(&self) -> CheckStatus {
        let held = self.other_hold().map(|_| CheckStatus::Critical);
        self.checks().iter().map(|check| check.status).chain(held).max().unwrap_or(CheckStatus::Passing)
    }

    /// Returns the check with this id.
    #[must_use]
    pub fn check(&self, id: &str) -> Option<&Check> {
        self.checks().iter().find(|check| *check.definition.id == *id)
    }
}

impl PlannedRegistration {
    /// Combines a registration with its checks, taking the instance's TTL from the first TTL check.
    pub(crate) fn new(registration: Registration, mut checks: Vec<Check>) -> Self {
        let mut ttl_ms = 0;
        if let Some(first) = first_ttl_check(&mut checks) {
            first.deadline_ms = None;
            ttl_ms = first.definition.ttl_ms().unwrap_or_default();
        }
        let checks = (!checks.is_empty()).then(|| checks.into());
        Self { registration: Registration { ttl_ms, ..registration }, checks }
    }
}

impl RegistryEntry {
    pub(super) fn checks(&self) -> &[Check] {
        self.checks.as_deref().unwrap_or_default()
    }

    /// Returns whether a health check has failed. A new check that is critical only because it has no result
    /// yet does not count.
    pub(super) fn has_failed_check(&self, now_ms: u64) -> bool {
        self.checks().iter().any(|check| check.status == CheckStatus::Critical && check.since_ms <= now_ms)
    }

    fn has_only_probes(&self) -> bool {
        self.checks.is_some() && self.instance.ttl_ms == 0
    }

    /// Returns when one of the checks next expires or deregisters the instance.
    fn next_check_deadline_ms(&self) -> Option<u64> {
        let due = self.checks().iter().filter_map(|check| check.deregisters_at_ms().or(check.fails_at_ms()));
        due.min().map(|due_ms| due_ms.saturating_add(EXPIRY_GRACE_MS))
    }
}

impl RegistrySnapshot {
    pub(crate) fn checks(&self) -> ChecksSnapshot {
        let alive =
            self.entries.iter().filter_map(|entry| Some((entry.instance.id.clone(), entry.checks.clone()?)));
        let lapsed =
            self.lapsed.iter().cloned().map(|entry| (entry.instance, entry.registered_by, entry.checks));
        ChecksSnapshot { alive: alive.collect(), lapsed: lapsed.collect() }
    }
}

impl Registry {
    /// Returns the instance with this id and its health checks, even if it has expired and is only retained
    /// for those checks.
    #[must_use]
    pub fn listed(&self, id: &str) -> Option<InstanceHealth> {
        self.live_or_expired_entry(id).map(|entry| self.health_of(entry))
    }

    /// Iterates over a service's instances with their health checks. Live instances come before expired ones,
    /// each ordered by id.
    pub fn listed_of(&self, name: &str) -> impl Iterator<Item = InstanceHealth> {
        let lapsed =
            self.lapsed_services.get(name).into_iter().flatten().filter_map(|id| self.lapsed.get(id));
        self.entries_of_service(name).chain(lapsed).map(|entry| self.health_of(entry))
    }

    /// Like [`Self::listed_of`] for all services whose names equal `name` apart from case.
    pub fn listed_ignoring_case(&self, name: &str) -> impl Iterator<Item = InstanceHealth> {
        let names = self.services.keys().chain(self.lapsed_services.keys());
        let names: BTreeSet<_> = names.filter(|own| own.eq_ignore_ascii_case(name)).collect();
        names.into_iter().flat_map(|name| self.listed_of(name))
    }

    /// Returns the registered service name that matches `name` case-insensitively. Returns `name` itself if
    /// it matches exactly or not at all.
    #[must_use]
    pub fn canonical_service_name<'a>(&'a self, name: &'a str) -> &'a str {
        if self.services.contains_key(name) || self.lapsed_services.contains_key(name) {
            return name;
        }
        let mut names = self.services.keys().chain(self.lapsed_services.keys());
        names.find(|own| own.eq_ignore_ascii_case(name)).map_or(name, |own| own)
    }

    /// Iterates over all instances with their health checks. Live instances come before expired ones, each
    /// ordered by id.
    pub fn all_listed(&self) -> impl Iterator<Item = InstanceHealth> {
        self.instances.values().chain(self.lapsed.values()).map(|entry| self.health_of(entry))
    }

    /// Iterates over the instances that have a check with this id.
    pub fn with_check(&self, check: &str) -> impl Iterator<Item = InstanceHealth> {
        self.check_ids.get(check).into_iter().flatten().filter_map(|id| self.listed(id))
    }

    /// Iterates over the ids and checks of the live instances that have checks.
    pub fn all_checks(&self) -> impl Iterator<Item = (&Arc<str>, &Checks)> {
        self.instances.iter().filter_map(|(id, entry)| Some((id, entry.checks.as_ref()?)))
    }

    /// Returns whether the registration that sent `heartbeat` is still live.
    #[must_use]
    pub fn takes(&self, heartbeat: &Heartbeat) -> bool {
        let id = split_heartbeat_id(&heartbeat.id).map_or(&*heartbeat.id, |(id, _)| id);
        self.get(id).is_some_and(|instance| instance.epoch == heartbeat.epoch)
    }

    fn health_of(&self, entry: &RegistryEntry) -> InstanceHealth {
        let id = &entry.instance.id;
        InstanceHealth {
            instance: entry.instance.clone(),
            is_lapsed: self.lapsed.contains_key(id),
            hold: self.held.active_hold(id).map(|hold| hold.reason),
            note: self.held.maintenance_note(id),
            is_checked: entry.is_checked(),
            checks: entry.checks.clone(),
            consul: entry.consul.clone(),
        }
    }

    pub(crate) fn expired_instance(&self, id: &str) -> Option<&Arc<Instance>> {
        self.lapsed.get(id).map(|entry| &entry.instance)
    }

    pub(super) fn live_or_expired_entry(&self, id: &str) -> Option<&RegistryEntry> {
        self.instances.get(id).or_else(|| self.lapsed.get(id))
    }
}

impl Registry {
    /// Merges `new` checks into a registration. If the instance already exists at this address, checks with
    /// the same id pass on their status, and its other checks are retained if `keeps_others` is set. `agent` is the owner of the
    /// registration, if it has one.
    pub(crate) fn plan_registration(
        &self,
        registration: Registration,
        new: Vec<NewCheck>,
        keeps_others: bool,
        agent: Option<&Agent>,
        format: u8,
        now_ms: u64,
    ) -> Result<PlannedRegistration, Refusal> {
        let Registration { id, name, address, .. } = &registration;
        let is_same =
            |entry: &&RegistryEntry| (&entry.instance.name, &entry.instance.address) == (name, address);
        let before = self.live_or_expired_entry(id).filter(is_same).map_or(&[][..], RegistryEntry::checks);
        let is_new = |check: &Check| new.iter().any(|new| new.definition.id == check.definition.id);
        let mut checks: Vec<Check> =
            before.iter().filter(|check| keeps_others && !is_new(check)).cloned().collect();
        for mut new in new {
            let check = new.definition.id.clone();
            let has_ttl = |other: &InstanceHealth| {
                other.check(&check).is_some_and(|own| own.definition.ttl_ms().is_some())
            };
            // A TTL check's id must be unique among instances. An expired instance of the same service is no
            // conflict, because it is left over from an earlier process. Nor is an instance of the same service at
            // another agent, because a report goes to the caller's own instance. Other services always conflict,
            // so that the token of one service cannot divert the reports of another.
            let is_at_other_agent = |other: &InstanceHealth| {
                format >= CHECK_IDS_PER_AGENT_SINCE
                    && agent.is_some_and(|agent| other.ownership(agent) == Ownership::Foreign)
            };
            let conflicts = |other: &InstanceHealth| {
                other.instance.id != *id
                    && !(other.instance.name == *name && (other.is_lapsed || is_at_other_agent(other)))
            };
            if new.definition.ttl_ms().is_some()
                && self.with_check(&check).any(|other| conflicts(&other) && has_ttl(&other))
            {
                return Err(Refusal::CheckTaken { check });
            }
            let replaced = before.iter().find(|own| own.definition.id == check);
            if format >= STATUS_SURVIVES_NEW_TTL_SINCE
                && let Some(replaced) = replaced
                && let (Some(old_ms), Some(new_ms)) = (replaced.definition.ttl_ms(), new.definition.ttl_ms())
                && old_ms != new_ms
            {
                new.status = new.status.or(Some(replaced.status));
            }
            checks.push(Check::new(new, replaced, now_ms));
        }
        if checks.len() > CHECKS_MAX {
            return Err(Refusal::TooManyChecks { max: CHECKS_MAX as u64 });
        }
        Ok(PlannedRegistration::new(registration, checks))
    }

    /// Returns the client that registered the instance, with unlimited quotas. This lets an unrestricted
    /// caller update the instance without changing its owner.
    pub(crate) fn current_registrar_without_quota(&self, id: &str) -> Option<Registrar> {
        let RegisteredBy { name, is_checked } = self.live_or_expired_entry(id)?.registered_by.clone()?;
        Some(Registrar { name, instances_max: u64::MAX, bytes_max: u64::MAX, is_checked })
    }

    /// Replaces the checks of an instance without changing its TTL.
    pub(crate) fn change_checks(&mut self, id: &str, checks: Checks, now_ms: u64) -> Option<CheckEffect> {
        self.set_checks(id, checks);
        let instance = self.live_or_expired_entry(id)?.instance.clone();
        if let Some(entry) = self.instances.get(id) {
            let checks = entry.checks.clone();
            self.exclude_if_check_critical(&instance.id, checks.as_ref(), now_ms);
        }
        Some(self.refresh_hold(id).map_or(CheckEffect::Checked(instance), CheckEffect::Replaced))
    }

    /// Puts an instance into maintenance mode with `note` as the reason, or enables it if `note` is `None`.
    pub(crate) fn set_maintenance(
        &mut self,
        id: &str,
        note: Option<Arc<str>>,
        now_ms: u64,
    ) -> Option<CheckEffect> {
        let instance = self.live_or_expired_entry(id)?.instance.clone();
        let disabled = self.held.active_hold(id).filter(|hold| hold.reason == HoldReason::Disabled);
        match (note, disabled.map(|hold| hold.until_ms)) {
            // Maintenance mode replaces a temporary disabling of the instance, which could otherwise expire
            // before the maintenance ends.
            (Some(note), None | Some(Some(_))) => {
                self.held.add_maintenance(instance.id.clone(), now_ms, note);
            }
            (None, Some(_)) => {
                self.held.remove(id, HoldReason::Disabled);
            }
            _ => return None,
        }
        Some(self.refresh_hold(id).map_or(CheckEffect::Checked(instance), CheckEffect::Replaced))
    }

    /// Removes an instance, whether it is live or has expired and is retained for its health checks.
    pub(crate) fn remove_live_or_expired(&mut self, id: &str) -> Option<CheckEffect> {
        if let Some(instance) = self.remove_expired_entry(id) {
            self.held.mark_unregistered(&instance.id, instance.epoch);
            return Some(CheckEffect::Checked(instance));
        }
        self.remove(id).map(CheckEffect::Removed)
    }

    /// Fails the checks whose own TTL is over, and removes the instances that have been critical for too long.
    pub(crate) fn expire_checks(&mut self, now_ms: u64) -> Vec<CheckEffect> {
        let is_over = |due_ms: u64| due_ms.saturating_add(EXPIRY_GRACE_MS) <= now_ms;
        let due = self.checks_due.iter().take_while(|(due_ms, _)| *due_ms <= now_ms);
        let due: Vec<RegistryEntry> =
            due.filter_map(|(_, id)| self.live_or_expired_entry(id).cloned()).collect();
        let mut effects = Vec::new();
        for entry in due {
            let mut checks = entry.checks().to_vec();
            if checks.iter().filter_map(Check::deregisters_at_ms).any(is_over) {
                effects.extend(self.remove_live_or_expired(&entry.instance.id));
                continue;
            }
            for check in checks.iter_mut().filter(|check| check.fails_at_ms().is_some_and(is_over)) {
                check.record_result(CheckStatus::Critical, TTL_EXPIRED_OUTPUT, now_ms);
            }
            effects.extend(self.change_checks(&entry.instance.id, checks.into(), now_ms));
        }
        effects
    }

    /// Extends a check's own deadline to one TTL after the heartbeat arrived, and never shortens it.
    pub(super) fn renew_check(&mut self, heartbeat: &Heartbeat, now_ms: u64) -> Option<()> {
        let (id, check) = split_heartbeat_id(&heartbeat.id).filter(|_| self.takes(heartbeat))?;
        let mut checks = self.instances.get(id)?.checks().to_vec();
        let check = checks.iter_mut().find(|own| *own.definition.id == *check)?;
        let renewed_ms = now_ms.saturating_add(check.definition.ttl_ms()?).saturating_sub(heartbeat.age_ms);
        check.deadline_ms = Some(check.deadline_ms?.max(renewed_ms));
        self.set_checks(id, checks.into());
        Some(())
    }

    /// Expires an instance. If it has health checks, it is retained as inactive, so that a passing check can
    /// revive it.
    pub(super) fn expire_instance(&mut self, id: &str, now_ms: u64) -> Option<Arc<Instance>> {
        let entry = self.instances.get(id)?;
        if entry.checks.is_none() {
            return self.remove(id);
        }
        let (mut checks, registered_by) = (entry.checks().to_vec(), entry.registered_by.clone());
        let consul = entry.consul.clone();
        if let Some(first) = first_ttl_check(&mut checks) {
            first.record_result(CheckStatus::Critical, TTL_EXPIRED_OUTPUT, now_ms);
        }
        let expired = self.remove_keeping_holds(id)?;
        let instance = Arc::new(Instance { held: None, ..Instance::clone(&expired) });
        self.insert_expired_entry(RegistryEntry {
            instance,
            deadline_ms: None,
            registered_by,
            checks: Some(checks.into()),
            consul,
            registrations_since_heartbeat: 0,
        });
        Some(expired)
    }

    fn insert_expired_entry(&mut self, entry: RegistryEntry) {
        let Instance { id, name, .. } = &*entry.instance;
        self.lapsed_services.entry(name.clone()).or_default().insert(id.clone());
        self.index_entry(&entry);
        self.lapsed.insert(id.clone(), entry);
    }

    pub(super) fn remove_expired_entry(&mut self, id: &str) -> Option<Arc<Instance>> {
        let entry = self.lapsed.remove(id)?;
        super::remove_from_index(&mut self.lapsed_services, &entry.instance.name, id);
        self.unindex_entry(&entry);
        Some(entry.instance)
    }

    pub(super) fn exclude_if_check_critical(&mut self, id: &Arc<str>, checks: Option<&Checks>, now_ms: u64) {
        if checks.is_some_and(|checks| checks.iter().any(|check| check.status == CheckStatus::Critical)) {
            self.held.add(id.clone(), HoldReason::CheckFailed, now_ms, None);
        } else {
            self.held.remove(id, HoldReason::CheckFailed);
        }
    }

    fn set_checks(&mut self, id: &str, checks: Checks) {
        let Some(before) = self.live_or_expired_entry(id).cloned() else { return };
        self.unindex_entry(&before);
        let entry = RegistryEntry { checks: Some(checks), ..before };
        self.index_entry(&entry);
        if let Some(slot) = self.instances.get_mut(id).or_else(|| self.lapsed.get_mut(id)) {
            *slot = entry;
        }
    }

    /// Adds an instance to its client's quota usage and to the health-check indexes.
    pub(super) fn index_entry(&mut self, entry: &RegistryEntry) {
        let id = &entry.instance.id;
        if let Some(by) = &entry.registered_by {
            self.totals.entry(by.name.clone()).or_default().add(entry);
        }
        for check in entry.checks() {
            self.check_ids.entry(check.definition.id.clone()).or_default().insert(id.clone());
        }
        if entry.has_only_probes() {
            self.addresses.insert(&entry.instance);
        }
        self.checks_due.extend(entry.next_check_deadline_ms().map(|due_ms| (due_ms, id.clone())));
    }

    /// Removes an instance from its client's quota usage and from the health-check indexes.
    pub(super) fn unindex_entry(&mut self, entry: &RegistryEntry) {
        let id = &entry.instance.id;
        if let Some(by) = &entry.registered_by
            && let Some(total) = self.totals.get_mut(&by.name)
        {
            total.remove(entry);
            if total.instances == 0 {
                self.totals.remove(&by.name);
            }
        }
        for check in entry.checks() {
            super::remove_from_index(&mut self.check_ids, &check.definition.id, id);
        }
        if entry.has_only_probes() {
            self.addresses.remove(&entry.instance);
        }
        if let Some(due_ms) = entry.next_check_deadline_ms() {
            self.checks_due.remove(&(due_ms, id.clone()));
        }
    }

    /// Loads the health checks from a snapshot, together with the expired instances that still have checks.
    pub(crate) fn load_checks(&mut self, snapshot: ChecksSnapshot) {
        for (id, checks) in snapshot.alive {
            self.set_checks(&id, checks);
        }
        for (instance, registered_by, checks) in snapshot.lapsed {
            self.insert_expired_entry(RegistryEntry {
                instance,
                deadline_ms: None,
                registered_by,
                checks,
                consul: None,
                registrations_since_heartbeat: 0,
            });
        }
    }

    /// Restores the checks of a backup with their saved statuses and fresh deadlines.
    pub(crate) fn restore_checks(&mut self, all: Vec<(Arc<str>, Checks)>, now_ms: u64) {
        for (id, checks) in all.into_iter().filter(|(_, checks)| !checks.is_empty()) {
            let restart = |check: &Check| {
                let new = NewCheck { definition: check.definition.clone(), status: None };
                Check::new(new, Some(check), now_ms)
            };
            let mut checks: Vec<Check> = checks.iter().map(restart).collect();
            if let Some(first) = first_ttl_check(&mut checks) {
                first.deadline_ms = None;
            }
            self.change_checks(&id, checks.into(), now_ms);
        }
    }
}
