//! The checks of the registry's instances, and the instances that have expired and are remembered for them.
//!
//! Invariants: an instance is held back exactly while one of its checks is critical; one with checks that expires is
//! `lapsed`: no reader sees it but by [`Listed`], it counts towards all bounds, and a report revives it; an id is
//! alive or lapsed, never both. Neighbours: `check` has the types, `checking` carries out the commands.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    super::{
        check::{CHECKS_MAX, Check, CheckStatus, Checks, NewCheck, of_heartbeat},
        command::{Heartbeat, Refusal, Registrar, Registration},
        held::HoldReason,
        types::Instance,
    },
    EXPIRY_GRACE_MS, Kept, Life, RegisteredBy, Registry, Replaced,
};

/// The output of a check that was not heard from in time.
const TTL_EXPIRED: &str = "TTL expired";

/// An instance with its checks, also one that has expired.
#[derive(Debug, Clone)]
pub struct Listed {
    /// As it is, or was last.
    pub instance: Arc<Instance>,
    /// Whether it has expired.
    pub is_lapsed: bool,
    /// Why it is disabled, if that was said.
    pub note: Option<Arc<str>>,
    /// Whether nodes check where its address leads before they connect to it.
    pub is_checked: bool,
    /// The first reason for which it is held back.
    hold: Option<HoldReason>,
    checks: Option<Checks>,
}

/// What readers can see of a change of checks.
pub(in crate::state) enum Effect {
    /// An instance is held back, or no longer.
    Replaced(Replaced),
    /// Only who reads checks can see it.
    Checked(Arc<Instance>),
    /// An instance that was alive is gone.
    Removed(Arc<Instance>),
}

/// An instance to be, with its checks.
pub(in crate::state) struct Planned {
    pub(in crate::state) registration: Registration,
    pub(in crate::state) checks: Option<Checks>,
}

/// What a snapshot has of it, behind the rest of the state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeptChecks {
    alive: Vec<(Arc<str>, Checks)>,
    lapsed: Vec<(Arc<Instance>, Option<RegisteredBy>, Option<Checks>)>,
}

/// The first check with a TTL has that of its instance.
fn first_with_ttl(checks: &mut [Check]) -> Option<&mut Check> {
    checks.iter_mut().find(|check| check.definition.ttl_ms().is_some())
}

// === impl Listed, Planned, Life, Kept ===

impl Listed {
    /// None at all: it was registered without.
    #[must_use]
    pub fn checks(&self) -> &[Check] {
        self.checks.as_deref().unwrap_or_default()
    }

    /// Why it is held back, but for its checks. That another service has its address does not count: Consul's clients
    /// register one address under several names.
    #[must_use]
    pub fn other_hold(&self) -> Option<HoldReason> {
        self.hold.filter(|reason| !matches!(reason, HoldReason::AddressTaken | HoldReason::CheckFailed))
    }

    /// The worst that its checks say, and critical while it has an [`Self::other_hold`].
    #[must_use]
    pub fn status(&self) -> CheckStatus {
        let held = self.other_hold().map(|_| CheckStatus::Critical);
        self.checks().iter().map(|check| check.status).chain(held).max().unwrap_or(CheckStatus::Passing)
    }

    /// The one with this id.
    #[must_use]
    pub fn check(&self, id: &str) -> Option<&Check> {
        self.checks().iter().find(|check| *check.definition.id == *id)
    }
}

impl Planned {
    /// Its TTL is what its checks say.
    pub(in crate::state) fn new(registration: Registration, mut checks: Vec<Check>) -> Self {
        let mut ttl_ms = 0;
        if let Some(first) = first_with_ttl(&mut checks) {
            first.deadline_ms = None;
            ttl_ms = first.definition.ttl_ms().unwrap_or_default();
        }
        let checks = (!checks.is_empty()).then(|| checks.into());
        Self { registration: Registration { ttl_ms, ..registration }, checks }
    }
}

impl Life {
    pub(super) fn checks(&self) -> &[Check] {
        self.checks.as_deref().unwrap_or_default()
    }

    /// Whether a check is critical, and not just because it is new.
    pub(super) fn has_failed(&self, now_ms: u64) -> bool {
        self.checks().iter().any(|check| check.status == CheckStatus::Critical && check.since_ms <= now_ms)
    }

    fn has_only_probes(&self) -> bool {
        self.checks.is_some() && self.instance.ttl_ms == 0
    }

    /// When time alone changes one of its checks next.
    fn checks_due_ms(&self) -> Option<u64> {
        let due = self.checks().iter().filter_map(|check| check.removes_at_ms().or(check.fails_at_ms()));
        due.min().map(|due_ms| due_ms.saturating_add(EXPIRY_GRACE_MS))
    }
}

impl Kept {
    pub(in crate::state) fn checks(&self) -> KeptChecks {
        let alive =
            self.lives.iter().filter_map(|life| Some((life.instance.id.clone(), life.checks.clone()?)));
        let lapsed = self.lapsed.iter().cloned().map(|life| (life.instance, life.registered_by, life.checks));
        KeptChecks { alive: alive.collect(), lapsed: lapsed.collect() }
    }
}

// === impl Registry: reading ===

impl Registry {
    /// The instance with this id, alive or lapsed.
    #[must_use]
    pub fn listed(&self, id: &str) -> Option<Listed> {
        self.alive_or_lapsed(id).map(|life| self.list(life))
    }

    /// Those of one service: the living ones by id, then the lapsed ones.
    pub fn listed_of(&self, name: &str) -> impl Iterator<Item = Listed> {
        let lapsed =
            self.lapsed_services.get(name).into_iter().flatten().filter_map(|id| self.lapsed.get(id));
        self.lives_of(name).chain(lapsed).map(|life| self.list(life))
    }

    /// The name of the service that `name` stands for in any case; itself if a service has it, or none does.
    #[must_use]
    pub fn spelled<'a>(&'a self, name: &'a str) -> &'a str {
        if self.services.contains_key(name) || self.lapsed_services.contains_key(name) {
            return name;
        }
        let mut names = self.services.keys().chain(self.lapsed_services.keys());
        names.find(|own| own.eq_ignore_ascii_case(name)).map_or(name, |own| own)
    }

    /// All of them: the living ones by id, then the lapsed ones.
    pub fn all_listed(&self) -> impl Iterator<Item = Listed> {
        self.instances.values().chain(self.lapsed.values()).map(|life| self.list(life))
    }

    /// Those that have a check with this id.
    pub fn with_check(&self, check: &str) -> impl Iterator<Item = Listed> {
        self.check_ids.get(check).into_iter().flatten().filter_map(|id| self.listed(id))
    }

    /// The living instances that have checks, by id, with those.
    pub fn all_checks(&self) -> impl Iterator<Item = (&Arc<str>, &Checks)> {
        self.instances.iter().filter_map(|(id, life)| Some((id, life.checks.as_ref()?)))
    }

    /// Whether the life is there that a heartbeat is of.
    #[must_use]
    pub fn takes(&self, heartbeat: &Heartbeat) -> bool {
        let id = of_heartbeat(&heartbeat.id).map_or(&*heartbeat.id, |(id, _)| id);
        self.get(id).is_some_and(|instance| instance.epoch == heartbeat.epoch)
    }

    fn list(&self, life: &Life) -> Listed {
        let id = &life.instance.id;
        Listed {
            instance: life.instance.clone(),
            is_lapsed: self.lapsed.contains_key(id),
            hold: self.held.of(id).map(|hold| hold.reason),
            note: self.held.note(id),
            is_checked: life.is_checked(),
            checks: life.checks.clone(),
        }
    }

    pub(in crate::state) fn lapsed(&self, id: &str) -> Option<&Arc<Instance>> {
        self.lapsed.get(id).map(|life| &life.instance)
    }

    pub(super) fn alive_or_lapsed(&self, id: &str) -> Option<&Life> {
        self.instances.get(id).or_else(|| self.lapsed.get(id))
    }
}

// === impl Registry: changing ===

impl Registry {
    /// What an instance is with these new checks. Of the checks that it has at this address, those of the same id hand their
    /// status on, and the others stay if it `keeps` them.
    pub(in crate::state) fn plan(
        &self,
        registration: Registration,
        new: Vec<NewCheck>,
        keeps: bool,
        now_ms: u64,
    ) -> Result<Planned, Refusal> {
        let Registration { id, name, address, .. } = &registration;
        let is_same = |life: &&Life| (&life.instance.name, &life.instance.address) == (name, address);
        let before = self.alive_or_lapsed(id).filter(is_same).map_or(&[][..], Life::checks);
        let is_new = |check: &Check| new.iter().any(|new| new.definition.id == check.definition.id);
        let mut checks: Vec<Check> = before.iter().filter(|check| keeps && !is_new(check)).cloned().collect();
        for new in new {
            let check = new.definition.id.clone();
            let has_ttl =
                |other: &Listed| other.check(&check).is_some_and(|own| own.definition.ttl_ms().is_some());
            // What an earlier process of the service has left gives way.
            let is_rival = |other: &Listed| {
                other.instance.id != *id && !(other.is_lapsed && other.instance.name == *name)
            };
            if new.definition.ttl_ms().is_some()
                && self.with_check(&check).any(|other| is_rival(&other) && has_ttl(&other))
            {
                return Err(Refusal::CheckTaken { check });
            }
            checks.push(Check::new(new, before.iter().find(|own| own.definition.id == check), now_ms));
        }
        if checks.len() > CHECKS_MAX {
            return Err(Refusal::TooManyChecks { max: CHECKS_MAX as u64 });
        }
        Ok(Planned::new(registration, checks))
    }

    /// As whom an instance is registered again for somebody without bounds: it stays its registrar's.
    pub(in crate::state) fn same_registrar(&self, id: &str) -> Option<Registrar> {
        let RegisteredBy { name, is_checked } = self.alive_or_lapsed(id)?.registered_by.clone()?;
        Some(Registrar { name, instances_max: u64::MAX, bytes_max: u64::MAX, is_checked })
    }

    /// Gives an instance other checks, which leave its TTL as it is.
    pub(in crate::state) fn change_checks(
        &mut self,
        id: &str,
        checks: Checks,
        now_ms: u64,
    ) -> Option<Effect> {
        self.set_checks(id, checks);
        let instance = self.alive_or_lapsed(id)?.instance.clone();
        if let Some(life) = self.instances.get(id) {
            let checks = life.checks.clone();
            self.hold_if_critical(&instance.id, checks.as_ref(), now_ms);
        }
        Some(self.show_held(id).map_or(Effect::Checked(instance), Effect::Replaced))
    }

    /// Disables an instance until it is removed, with a reason for people; none: enables it.
    pub(in crate::state) fn maintain(
        &mut self,
        id: &str,
        note: Option<Arc<str>>,
        now_ms: u64,
    ) -> Option<Effect> {
        let instance = self.alive_or_lapsed(id)?.instance.clone();
        let disabled = self.held.of(id).filter(|hold| hold.reason == HoldReason::Disabled);
        match (note, disabled.map(|hold| hold.until_ms)) {
            // Also if it is disabled for a time, which may end before the maintenance does.
            (Some(note), None | Some(Some(_))) => self.held.add_noted(instance.id.clone(), now_ms, note),
            (None, Some(_)) => {
                self.held.remove(id, HoldReason::Disabled);
            }
            _ => return None,
        }
        Some(self.show_held(id).map_or(Effect::Checked(instance), Effect::Replaced))
    }

    /// Removes an instance, alive or lapsed.
    pub(in crate::state) fn remove_listed(&mut self, id: &str) -> Option<Effect> {
        if let Some(instance) = self.take_lapsed(id) {
            self.held.note_absent(&instance.id, instance.epoch);
            return Some(Effect::Checked(instance));
        }
        self.remove(id).map(Effect::Removed)
    }

    /// Fails the checks whose own TTL is over, and removes the instances that have been critical for too long.
    pub(in crate::state) fn end_checks(&mut self, now_ms: u64) -> Vec<Effect> {
        let is_over = |due_ms: u64| due_ms.saturating_add(EXPIRY_GRACE_MS) <= now_ms;
        let due = self.checks_due.iter().take_while(|(due_ms, _)| *due_ms <= now_ms);
        let due: Vec<Life> = due.filter_map(|(_, id)| self.alive_or_lapsed(id).cloned()).collect();
        let mut effects = Vec::new();
        for life in due {
            let mut checks = life.checks().to_vec();
            if checks.iter().filter_map(Check::removes_at_ms).any(is_over) {
                effects.extend(self.remove_listed(&life.instance.id));
                continue;
            }
            for check in checks.iter_mut().filter(|check| check.fails_at_ms().is_some_and(is_over)) {
                check.set(CheckStatus::Critical, TTL_EXPIRED, now_ms);
            }
            effects.extend(self.change_checks(&life.instance.id, checks.into(), now_ms));
        }
        effects
    }

    /// Gives a check that has a TTL of its own the whole of it, from when it was heard. Never shortens one.
    pub(super) fn renew_check(&mut self, heartbeat: &Heartbeat, now_ms: u64) -> Option<()> {
        let (id, check) = of_heartbeat(&heartbeat.id).filter(|_| self.takes(heartbeat))?;
        let mut checks = self.instances.get(id)?.checks().to_vec();
        let check = checks.iter_mut().find(|own| *own.definition.id == *check)?;
        let renewed_ms = now_ms.saturating_add(check.definition.ttl_ms()?).saturating_sub(heartbeat.age_ms);
        check.deadline_ms = Some(check.deadline_ms?.max(renewed_ms));
        self.set_checks(id, checks.into());
        Some(())
    }

    /// Takes out an instance that has expired; one with checks is remembered.
    pub(super) fn lapse(&mut self, id: &str, now_ms: u64) -> Option<Arc<Instance>> {
        let life = self.instances.get(id)?;
        if life.checks.is_none() {
            return self.remove(id);
        }
        let (mut checks, registered_by) = (life.checks().to_vec(), life.registered_by.clone());
        if let Some(first) = first_with_ttl(&mut checks) {
            first.set(CheckStatus::Critical, TTL_EXPIRED, now_ms);
        }
        let expired = self.take(id)?;
        let instance = Arc::new(Instance { held: None, ..Instance::clone(&expired) });
        self.insert_lapsed(Life { instance, deadline_ms: None, registered_by, checks: Some(checks.into()) });
        Some(expired)
    }

    fn insert_lapsed(&mut self, life: Life) {
        let Instance { id, name, .. } = &*life.instance;
        self.lapsed_services.entry(name.clone()).or_default().insert(id.clone());
        self.count(&life);
        self.lapsed.insert(id.clone(), life);
    }

    pub(super) fn take_lapsed(&mut self, id: &str) -> Option<Arc<Instance>> {
        let life = self.lapsed.remove(id)?;
        super::remove_from(&mut self.lapsed_services, &life.instance.name, id);
        self.uncount(&life);
        Some(life.instance)
    }

    pub(super) fn hold_if_critical(&mut self, id: &Arc<str>, checks: Option<&Checks>, now_ms: u64) {
        if checks.is_some_and(|checks| checks.iter().any(|check| check.status == CheckStatus::Critical)) {
            self.held.add(id.clone(), HoldReason::CheckFailed, now_ms, None);
        } else {
            self.held.remove(id, HoldReason::CheckFailed);
        }
    }

    fn set_checks(&mut self, id: &str, checks: Checks) {
        let Some(before) = self.alive_or_lapsed(id).cloned() else { return };
        self.uncount(&before);
        let life = Life { checks: Some(checks), ..before };
        self.count(&life);
        if let Some(place) = self.instances.get_mut(id).or_else(|| self.lapsed.get_mut(id)) {
            *place = life;
        }
    }

    /// Adds a life, alive or lapsed, to the total of its registrar and to the indexes of checks.
    pub(super) fn count(&mut self, life: &Life) {
        let id = &life.instance.id;
        if let Some(by) = &life.registered_by {
            self.totals.entry(by.name.clone()).or_default().add(life);
        }
        for check in life.checks() {
            self.check_ids.entry(check.definition.id.clone()).or_default().insert(id.clone());
        }
        if life.has_only_probes() {
            self.addresses.insert(&life.instance);
        }
        self.checks_due.extend(life.checks_due_ms().map(|due_ms| (due_ms, id.clone())));
    }

    /// The opposite of [`Self::count`].
    pub(super) fn uncount(&mut self, life: &Life) {
        let id = &life.instance.id;
        if let Some(by) = &life.registered_by
            && let Some(total) = self.totals.get_mut(&by.name)
        {
            total.remove(life);
            if total.instances == 0 {
                self.totals.remove(&by.name);
            }
        }
        for check in life.checks() {
            super::remove_from(&mut self.check_ids, &check.definition.id, id);
        }
        if life.has_only_probes() {
            self.addresses.remove(&life.instance);
        }
        if let Some(due_ms) = life.checks_due_ms() {
            self.checks_due.remove(&(due_ms, id.clone()));
        }
    }

    /// Adds what a snapshot has behind the rest of the state.
    pub(in crate::state) fn set_kept_checks(&mut self, kept: KeptChecks) {
        for (id, checks) in kept.alive {
            self.set_checks(&id, checks);
        }
        for (instance, registered_by, checks) in kept.lapsed {
            self.insert_lapsed(Life { instance, deadline_ms: None, registered_by, checks });
        }
    }

    /// Gives the instances of a backup their checks, with the status that they had and their whole time before them.
    pub(in crate::state) fn restore_checks(&mut self, all: Vec<(Arc<str>, Checks)>, now_ms: u64) {
        for (id, checks) in all.into_iter().filter(|(_, checks)| !checks.is_empty()) {
            let anew = |check: &Check| {
                let new = NewCheck { definition: check.definition.clone(), status: None };
                Check::new(new, Some(check), now_ms)
            };
            let mut checks: Vec<Check> = checks.iter().map(anew).collect();
            if let Some(first) = first_with_ttl(&mut checks) {
                first.deadline_ms = None;
            }
            self.change_checks(&id, checks.into(), now_ms);
        }
    }
}
