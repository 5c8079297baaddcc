//! The registry: which service instances exist, and when a silent one vanishes.
//!
//! Invariants: `instances`, `services` and `deadlines` tell of the same instances; an instance expires at a tick and
//! nowhere else; a heartbeat renews only the life (epoch) that it was sent by; most of a service never vanishes at one
//! tick ([`SPREAD_TICKS`]); `totals` is what the lives say that have a registrar. Neighbours: `State::apply` calls,
//! `clock` says what time it is.

mod addresses;
mod checks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    sync::Arc,
};

use serde::{Deserialize, Serialize, Serializer};

use self::addresses::Addresses;
pub(crate) use self::checks::KeptChecks;
pub use self::checks::Listed;
pub(super) use self::checks::{Effect, Planned};
use super::{
    check::{Checks, checks_bytes},
    command::{Heartbeat, Refusal, Registrar, Registration},
    held::{End, Held, HoldReason},
    types::Instance,
};

/// How long a heartbeat that came in time may be on its way to the leader's inbox. With a tick a second this makes an
/// expiry at most 1.5 s late, never early.
pub const EXPIRY_GRACE_MS: u64 = 500;

/// When more than half of a service is due at one tick, it is more likely cut off than dead: it expires over so many
/// ticks, and what is heard from meanwhile stays. Whatever is due is gone so many ticks later, also where more falls due
/// all the time.
pub const SPREAD_TICKS: usize = 5;

/// Fewer that are due at once are no sign of anything.
pub const SPREAD_MIN: usize = 20;

/// Instances at one time: ten times what a cluster is built for, so that whoever registers without end meets a
/// refusal before the nodes' memory does. One that is there may be replaced when it is full.
pub const INSTANCES_MAX: usize = 1_000_000;

/// All instances, by id, by service and by deadline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Kept")]
pub struct Registry {
    instances: BTreeMap<Arc<str>, Life>,
    services: Ids,
    deadlines: BTreeSet<(u64, Arc<str>)>,
    /// The addresses of those that live by heartbeats or have probes, and who has them.
    addresses: Addresses,
    /// The services that expire over several ticks, and how many instances at each.
    spread: BTreeMap<Arc<str>, usize>,
    /// What those have registered who may have only so much, by name.
    totals: BTreeMap<Arc<str>, Total>,
    /// Who gets no new requests: each instance shows it. Written behind the rest of the state.
    held: Held,
    /// Those with checks that have expired. Written behind the rest of the state, as all checks are.
    lapsed: BTreeMap<Arc<str>, Life>,
    lapsed_services: Ids,
    /// Who has a check, by its id.
    check_ids: Ids,
    /// When time alone next changes a check of an instance.
    checks_due: BTreeSet<(u64, Arc<str>)>,
}

/// Ids of instances by something that they share.
type Ids = BTreeMap<Arc<str>, BTreeSet<Arc<str>>>;

/// An instance as it was, and as it is.
pub(super) type Replaced = (Arc<Instance>, Arc<Instance>);

/// What a [`Registrar`] has registered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Total {
    instances: u64,
    /// See [`text_bytes`].
    bytes: u64,
}

/// What a snapshot has of it: the indexes follow.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Kept {
    lives: Vec<Life>,
    spread: BTreeMap<Arc<str>, usize>,
    #[serde(skip)]
    lapsed: Vec<Life>,
}

/// The same, to be written.
#[derive(Serialize)]
struct KeptRef<'a> {
    #[serde(serialize_with = "in_order")]
    lives: &'a BTreeMap<Arc<str>, Life>,
    spread: &'a BTreeMap<Arc<str>, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Life {
    instance: Arc<Instance>,
    /// On the log clock; none: for ever.
    deadline_ms: Option<u64>,
    /// None: by somebody without bounds. Written from format 5 on, behind the rest of the state.
    #[serde(skip)]
    registered_by: Option<RegisteredBy>,
    /// Written from format 6 on, behind the rest of the state.
    #[serde(skip)]
    checks: Option<Checks>,
}

/// Which [`Registrar`] an instance is from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegisteredBy {
    name: Arc<str>,
    is_checked: bool,
}

/// Whether it is an address of the machine itself.
fn is_near(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host == "localhost"
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_loopback())
}

fn remove_from(ids: &mut Ids, key: &str, id: &str) {
    if let Some(shared) = ids.get_mut(key) {
        shared.remove(id);
        if shared.is_empty() {
            ids.remove(key);
        }
    }
}

// === impl Registry ===

impl Registry {
    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.instances.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.instances.is_empty()
    }

    /// The instance with this id.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&Arc<Instance>> {
        self.instances.get(id).map(|life| &life.instance)
    }

    /// The instance with this id, if it is of the registration `epoch`.
    ///
    /// # Errors
    /// [`Refusal::Replaced`] if it was registered anew since, and [`Refusal::UnknownInstance`] if it is not there. An older
    /// one than was asked for, as after a backup was restored, is none: whoever asks has to register again.
    pub fn registration(&self, id: &str, epoch: u64) -> Result<&Arc<Instance>, Refusal> {
        match self.get(id) {
            Some(instance) if instance.epoch == epoch => Ok(instance),
            Some(instance) if instance.epoch > epoch => {
                Err(Refusal::Replaced { id: id.into(), epoch: instance.epoch })
            }
            _ => Err(Refusal::UnknownInstance { id: id.into() }),
        }
    }

    /// All of them, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.values().map(|life| &life.instance)
    }

    /// Those whose ids come after this one, in order.
    pub fn after<'a>(&'a self, id: &str) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
        self.instances
            .range::<str, _>((Bound::Excluded(id), Bound::Unbounded))
            .map(|(_, life)| &life.instance)
    }

    /// All of them: the one that expires next first, those that never do last.
    pub fn by_expiry(&self) -> impl Iterator<Item = &Arc<Instance>> {
        let lasting = self.instances.values().filter(|life| life.deadline_ms.is_none());
        self.deadlines.iter().filter_map(|(_, id)| self.get(id)).chain(lasting.map(|life| &life.instance))
    }

    /// Those of one service, ordered by id.
    pub fn of_service(&self, name: &str) -> impl Iterator<Item = &Arc<Instance>> {
        self.lives_of(name).map(|life| &life.instance)
    }

    /// Those whose id begins with this text, ordered by id.
    pub fn beginning_with<'a>(&'a self, start: &'a str) -> impl Iterator<Item = &'a Arc<Instance>> {
        let from = self.instances.range(Arc::<str>::from(start)..);
        from.take_while(move |(id, _)| id.starts_with(start)).map(|(_, life)| &life.instance)
    }

    /// Those that get new requests, and of each whether nodes check where its address leads before they connect to it.
    pub fn endpoints_of(&self, name: &str) -> impl Iterator<Item = (&Arc<Instance>, bool)> {
        self.lives_of(name)
            .filter(|life| life.instance.held.is_none() && life.instance.has_port())
            .map(|life| (&life.instance, life.is_checked()))
    }

    fn lives_of(&self, name: &str) -> impl Iterator<Item = &Life> {
        self.services.get(name).into_iter().flatten().filter_map(|id| self.instances.get(id))
    }

    /// The names of the services that have instances, with how many.
    pub fn services(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        self.services.iter().map(|(name, ids)| (name, ids.len()))
    }

    /// Service and address of those at which nodes do not check where the address leads although it is near them.
    pub(super) fn unchecked_near(&self) -> impl Iterator<Item = (Arc<str>, Arc<str>)> {
        let unchecked =
            self.instances.values().filter(|life| !life.is_checked() && is_near(&life.instance.address));
        unchecked.map(|life| (life.instance.name.clone(), life.instance.address.as_str().into()))
    }

    /// Whether nodes check where the instance's address leads before they connect to it.
    #[must_use]
    pub fn is_checked(&self, id: &str) -> bool {
        self.instances.get(id).is_some_and(Life::is_checked)
    }

    /// Copies the fields that a snapshot stores, which takes half the work of a clone and a third of its memory.
    #[deny(unused_variables)]
    pub(super) fn freeze(&self) -> (Kept, Held) {
        // The ignored fields are indexes, which are rebuilt when a snapshot is read.
        let Self {
            instances,
            spread,
            held,
            lapsed,
            services: _,
            deadlines: _,
            addresses: _,
            totals: _,
            lapsed_services: _,
            check_ids: _,
            checks_due: _,
        } = self;
        let [lives, lapsed] = [instances, lapsed].map(|all| all.values().cloned().collect());
        (Kept { lives, spread: spread.clone(), lapsed }, held.clone())
    }

    pub(super) fn deadline_ms(&self, id: &str) -> Option<u64> {
        self.instances.get(id)?.deadline_ms
    }

    /// What was there under this id, and what is there now.
    pub(super) fn register(
        &mut self,
        registration: Registration,
        checks: Option<Checks>,
        registrar: Option<Registrar>,
        index: u64,
        now_ms: u64,
    ) -> Result<(Option<Arc<Instance>>, Arc<Instance>), Refusal> {
        if self.len() + self.lapsed.len() >= INSTANCES_MAX && self.alive_or_lapsed(&registration.id).is_none()
        {
            return Err(Refusal::RegistryFull { max: INSTANCES_MAX as u64 });
        }
        if let Some(registrar) = &registrar {
            self.check_total(&registration, checks.as_deref().map_or(0, checks_bytes), registrar)?;
        }
        let registered_by = registrar.map(|by| RegisteredBy { name: by.name, is_checked: by.is_checked });
        let was = self.take(&registration.id);
        self.take_lapsed(&registration.id);
        self.hold_if_critical(&registration.id, checks.as_ref(), now_ms);
        let held = self.held.of(&registration.id);
        let Registration { id, name, address, ttl_ms, weight, metadata, tags } = registration;
        let instance =
            Arc::new(Instance { id, name, address, ttl_ms, weight, metadata, tags, epoch: index, held });
        let deadline_ms = (ttl_ms > 0).then(|| now_ms.saturating_add(ttl_ms));
        self.insert(Life { instance: instance.clone(), deadline_ms, registered_by, checks });
        Ok((was, instance))
    }

    /// Refuses what would give a registrar more than it may have. What is there may be renewed and made smaller,
    /// whatever the bounds are now, unless it is another registrar's: two could pass instances on to each other
    /// without end.
    fn check_total(
        &self,
        registration: &Registration,
        checks_bytes: usize,
        registrar: &Registrar,
    ) -> Result<(), Refusal> {
        let Registration { id, name, address, metadata, tags, .. } = registration;
        let bytes = text_bytes(id, name, address, metadata, tags) + checks_bytes as u64;
        let mut total = self.totals.get(&registrar.name).copied().unwrap_or_default();
        let mut replaced_bytes = None;
        if let Some(life) = self.alive_or_lapsed(id) {
            match &life.registered_by {
                Some(by) if by.name == registrar.name => {
                    total.remove(life);
                    replaced_bytes = Some(life.text_bytes());
                }
                Some(_) => {}
                None => replaced_bytes = Some(life.text_bytes()),
            }
        }
        let registrar_name = || registrar.name.clone();
        if replaced_bytes.is_none() && total.instances >= registrar.instances_max {
            return Err(Refusal::TooManyInstances {
                registrar: registrar_name(),
                max: registrar.instances_max,
            });
        }
        let grows = replaced_bytes.is_none_or(|replaced| replaced < bytes);
        if grows && total.bytes.saturating_add(bytes) > registrar.bytes_max {
            return Err(Refusal::TooManyBytes { registrar: registrar_name(), max: registrar.bytes_max });
        }
        Ok(())
    }

    /// Puts these instances in the place of all there are. Each has its whole TTL before it: nobody could hear from it
    /// until now. One that is there at the same address keeps its registrar.
    pub(super) fn replace(&mut self, instances: Vec<Arc<Instance>>, now_ms: u64) {
        let mut before = std::mem::take(self);
        for instance in instances {
            self.take(&instance.id);
            let deadline_ms = (instance.ttl_ms > 0).then(|| now_ms.saturating_add(instance.ttl_ms));
            let same = before
                .instances
                .get_mut(&instance.id)
                .filter(|life| life.instance.address == instance.address);
            let registered_by = same.and_then(|life| life.registered_by.take());
            self.insert(Life { instance, deadline_ms, registered_by, checks: None });
        }
        let held = std::mem::take(&mut before.held);
        self.set_held(held.without_registrations());
        for (id, life) in before.instances.into_iter().chain(before.lapsed) {
            if !self.instances.contains_key(&id) {
                self.held.note_absent(&id, life.instance.epoch);
            }
        }
    }

    /// Where the address of `instance` is new to it, holds back the instances of other services that have the address: if
    /// they live, their next heartbeat says so. Who sends none cannot say it, and is left alone, unless its
    /// probes have failed: they would take the new one for it. It has to register again.
    pub(super) fn take_address(
        &mut self,
        was: Option<&Instance>,
        instance: &Instance,
        now_ms: u64,
    ) -> Vec<Replaced> {
        let Instance { name, address, .. } = instance;
        if !instance.has_port() || was.is_some_and(|was| (&was.name, &was.address) == (name, address)) {
            return Vec::new();
        }
        let can_be_held = |id: &&Arc<str>| {
            self.instances
                .get(*id)
                .is_some_and(|other| other.deadline_ms.is_some() || other.has_failed(now_ms))
        };
        // Every release reports the changes in the order of the ids.
        let others: BTreeSet<_> =
            self.addresses.of_other_services(address, name).filter(can_be_held).cloned().collect();
        let mut held = Vec::new();
        for id in others {
            self.held.add(id.clone(), HoldReason::AddressTaken, now_ms, None);
            held.extend(self.show_held(&id));
        }
        held
    }

    /// Says who is held back.
    pub(super) fn set_held(&mut self, held: Held) {
        self.held = held;
        let ids: Vec<_> = self.held.ids().filter(|id| self.instances.contains_key(*id)).cloned().collect();
        for id in ids {
            self.held.note_present(&id);
            self.show_held(&id);
        }
    }

    /// Holds an instance back for a reason; returns it if that shows.
    pub(super) fn hold_back(
        &mut self,
        id: Arc<str>,
        reason: HoldReason,
        now_ms: u64,
        end: Option<End>,
    ) -> Result<Option<Replaced>, Refusal> {
        if !self.instances.contains_key(&id) {
            return Err(Refusal::UnknownInstance { id });
        }
        self.held.add(id.clone(), reason, now_ms, end);
        Ok(self.show_held(&id))
    }

    /// Takes a reason back, also of an id that nobody has now; returns the instance if that shows.
    pub(super) fn release(&mut self, id: Arc<str>, reason: HoldReason) -> Result<Option<Replaced>, Refusal> {
        if !self.held.remove(&id, reason) && !self.instances.contains_key(&id) {
            return Err(Refusal::UnknownInstance { id });
        }
        Ok(self.show_held(&id))
    }

    /// Ends what holds instances back and is over; returns those of which that shows.
    pub(super) fn end_holds(&mut self, now_ms: u64) -> Vec<Replaced> {
        let ended = self.held.expire(now_ms);
        ended.iter().filter_map(|id| self.show_held(id)).collect()
    }

    /// Has the instance show whether it is held back.
    fn show_held(&mut self, id: &str) -> Option<Replaced> {
        let held = self.held.of(id);
        let life = self.instances.get_mut(id).filter(|life| life.instance.held != held)?;
        let now = Arc::new(Instance { held, ..Instance::clone(&life.instance) });
        Some((std::mem::replace(&mut life.instance, now.clone()), now))
    }

    /// Says whose the instances are that have a registrar.
    pub(super) fn set_registered_by(&mut self, registered_by: Vec<(Arc<str>, RegisteredBy)>) {
        for (id, by) in registered_by {
            let Some(life) = self.instances.get_mut(&id) else { continue };
            self.totals.entry(by.name.clone()).or_default().add(life);
            life.registered_by = Some(by);
        }
    }

    /// Adds a life whose id is not there.
    fn insert(&mut self, life: Life) {
        let Instance { id, name, .. } = &*life.instance;
        if let Some(deadline_ms) = life.deadline_ms {
            self.deadlines.insert((deadline_ms, id.clone()));
            self.addresses.insert(&life.instance);
        }
        self.services.entry(name.clone()).or_default().insert(id.clone());
        self.count(&life);
        self.held.note_present(id);
        self.instances.insert(id.clone(), life);
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Arc<Instance>> {
        let instance = self.take(id)?;
        self.held.note_absent(&instance.id, instance.epoch);
        Some(instance)
    }

    /// Takes an instance out whose id is used again, or is gone.
    fn take(&mut self, id: &str) -> Option<Arc<Instance>> {
        let life = self.instances.remove(id)?;
        self.uncount(&life);
        let Life { instance, deadline_ms, .. } = life;
        if let Some(deadline_ms) = deadline_ms {
            self.deadlines.remove(&(deadline_ms, instance.id.clone()));
            self.addresses.remove(&instance);
        }
        self.held.remove(id, HoldReason::AddressTaken);
        self.held.remove(id, HoldReason::CheckFailed);
        remove_from(&mut self.services, &instance.name, id);
        Some(instance)
    }

    /// Gives the life that was heard from its whole TTL, counted from when it was heard. Never shortens one. Returns the
    /// instance if it is held back no longer, since another service has only its address.
    pub(super) fn renew(&mut self, heartbeat: &Heartbeat, now_ms: u64) -> Option<Replaced> {
        let Some(life) = self.instances.get_mut(&heartbeat.id) else {
            self.renew_check(heartbeat, now_ms);
            return None;
        };
        let deadline_ms = life.deadline_ms?;
        if life.instance.epoch != heartbeat.epoch {
            return None;
        }
        let renewed_ms = now_ms.saturating_add(life.instance.ttl_ms).saturating_sub(heartbeat.age_ms);
        if renewed_ms > deadline_ms {
            life.deadline_ms = Some(renewed_ms);
            self.deadlines.remove(&(deadline_ms, life.instance.id.clone()));
            self.deadlines.insert((renewed_ms, life.instance.id.clone()));
        }
        let heard_ms = now_ms.saturating_sub(heartbeat.age_ms);
        if !self.held.is_older(&heartbeat.id, HoldReason::AddressTaken, heard_ms) {
            return None;
        }
        self.held.remove(&heartbeat.id, HoldReason::AddressTaken);
        self.show_held(&heartbeat.id)
    }

    /// The services more than half of which was due at one tick, and that expire over several.
    pub fn spread(&self) -> impl Iterator<Item = &Arc<str>> {
        self.spread.keys()
    }

    /// Removes what is overdue by [`EXPIRY_GRACE_MS`], in the order of the deadlines; of most of a service only
    /// a part. `format`: the cluster's.
    pub(super) fn expire(&mut self, now_ms: u64, format: u8) -> Vec<Arc<Instance>> {
        let overdue = |deadline_ms: u64| deadline_ms.saturating_add(EXPIRY_GRACE_MS) <= now_ms;
        let due: Vec<Arc<Instance>> = self
            .deadlines
            .iter()
            .take_while(|(deadline_ms, _)| overdue(*deadline_ms))
            .filter_map(|(_, id)| self.get(id).cloned())
            .collect();
        let mut left = match format {
            ..6 => self.spread_by_first(&due),
            6.. => self.spread_now(&due),
        };
        let mut expired = Vec::new();
        for instance in due {
            match left.get_mut(&instance.name) {
                Some(0) => continue,
                Some(left) => *left -= 1,
                None => {}
            }
            expired.extend(self.lapse(&instance.id, now_ms));
        }
        expired
    }

    /// How many may expire now of the services that expire over several ticks: at least one in [`SPREAD_TICKS`] of what is
    /// due, and never fewer than at the tick before. As they go in the order of their deadlines, all that is due now is gone
    /// after as many ticks, whatever falls due meanwhile.
    fn spread_now(&mut self, due: &[Arc<Instance>]) -> BTreeMap<Arc<str>, usize> {
        let mut before = std::mem::take(&mut self.spread);
        for (name, due) in count_by_service(due) {
            let share = due.div_ceil(SPREAD_TICKS);
            let size = self.services.get(name).map_or(0, BTreeSet::len);
            let share = match before.remove(name) {
                Some(before) => before.max(share),
                None if due > SPREAD_MIN && due * 2 > size => share,
                None => continue,
            };
            // It ends with the tick that takes the rest.
            if due > share {
                self.spread.insert(name.clone(), share);
            }
        }
        self.spread.clone()
    }

    /// The same as it was before format 6: by what was due at the first tick.
    fn spread_by_first(&mut self, due: &[Arc<Instance>]) -> BTreeMap<Arc<str>, usize> {
        let counts = count_by_service(due);
        // It ends with the tick that takes the rest.
        self.spread.retain(|name, share| counts.get(name).is_some_and(|due| *due > *share));
        for (name, due) in counts {
            let size = self.services.get(name).map_or(0, BTreeSet::len);
            if due > SPREAD_MIN && due * 2 > size && !self.spread.contains_key(name) {
                self.spread.insert(name.clone(), due.div_ceil(SPREAD_TICKS));
            }
        }
        self.spread.clone()
    }
}

fn count_by_service(instances: &[Arc<Instance>]) -> BTreeMap<&Arc<str>, usize> {
    let mut counts = BTreeMap::new();
    for instance in instances {
        *counts.entry(&instance.name).or_default() += 1;
    }
    counts
}

// === impl Life, Instance, Total ===

impl Life {
    fn is_checked(&self) -> bool {
        self.registered_by.as_ref().is_some_and(|by| by.is_checked)
    }

    fn text_bytes(&self) -> u64 {
        let Instance { id, name, address, metadata, tags, .. } = &*self.instance;
        text_bytes(id, name, address, metadata, tags) + checks_bytes(self.checks()) as u64
    }
}

impl Instance {
    /// Consul's clients may register one that listens nowhere, such as a worker.
    fn has_port(&self) -> bool {
        !self.address.ends_with(":0")
    }
}

/// The bytes of an instance's texts, by which registrars are bounded: as it is for ever, since all nodes must refuse the
/// same.
fn text_bytes(
    id: &str,
    name: &str,
    address: &str,
    metadata: &BTreeMap<String, String>,
    tags: &[String],
) -> u64 {
    let metadata = metadata.iter().map(|(key, value)| key.len() + value.len());
    let labels: usize = metadata.chain(tags.iter().map(String::len)).sum();
    (id.len() + name.len() + address.len() + labels) as u64
}

impl Total {
    fn add(&mut self, life: &Life) {
        self.instances += 1;
        self.bytes += life.text_bytes();
    }

    fn remove(&mut self, life: &Life) {
        self.instances -= 1;
        self.bytes -= life.text_bytes();
    }
}

// === impl Kept ===

impl Kept {
    /// The instances that have a registrar, and which.
    pub(super) fn registered_by(&self) -> Vec<(&Arc<str>, &RegisteredBy)> {
        let lives = self.lives.iter();
        lives.filter_map(|life| Some((&life.instance.id, life.registered_by.as_ref()?))).collect()
    }
}

impl Serialize for Registry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        KeptRef { lives: &self.instances, spread: &self.spread }.serialize(serializer)
    }
}

fn in_order<S: Serializer>(lives: &BTreeMap<Arc<str>, Life>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(lives.values())
}

impl From<Kept> for Registry {
    fn from(kept: Kept) -> Self {
        let mut registry = Self { spread: kept.spread, ..Self::default() };
        kept.lives.into_iter().for_each(|life| registry.insert(life));
        registry
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::FORMAT;

    fn registration(number: usize) -> Registration {
        Registration {
            id: format!("i{number}").into(),
            name: "api".into(),
            address: String::new(),
            ttl_ms: 0,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        }
    }

    #[test]
    fn a_full_registry_refuses_what_is_new_and_replaces_what_is_there() {
        let mut registry = Registry::default();
        let Ok((_, instance)) = registry.register(registration(0), None, None, 1, 0) else {
            panic!("it is empty")
        };
        let life = Life { instance, deadline_ms: None, registered_by: None, checks: None };
        // The other indexes play no part in the bound, and would take seconds to fill.
        registry.instances.extend((1..INSTANCES_MAX).map(|n| (Arc::from(format!("i{n}")), life.clone())));
        let refused = Refusal::RegistryFull { max: INSTANCES_MAX as u64 };
        assert_eq!(registry.register(registration(INSTANCES_MAX), None, None, 2, 0), Err(refused));
        assert!(registry.register(registration(0), None, None, 2, 0).is_ok());
        assert!(registry.remove("i0").is_some());
        assert!(registry.register(registration(INSTANCES_MAX), None, None, 3, 0).is_ok());
    }

    #[test]
    fn a_registrar_has_no_more_than_it_may_and_renews_what_it_has() {
        let by = |name: &str, instances_max, bytes_max| {
            Some(Registrar { name: name.into(), instances_max, bytes_max, is_checked: true })
        };
        let large = |number, bytes| Registration { tags: vec!["x".repeat(bytes)], ..registration(number) };
        let mut registry = Registry::default();
        registry.register(registration(0), None, None, 1, 0).unwrap();
        for number in 1..3 {
            registry.register(registration(number), None, by("shop", 2, 100), 2, 0).unwrap();
        }
        let mut try_to =
            |registration, registrar| registry.register(registration, None, registrar, 3, 0).map(drop);
        let too_many = Err(Refusal::TooManyInstances { registrar: "shop".into(), max: 2 });
        assert_eq!(try_to(registration(3), by("shop", 2, 100)), too_many);
        assert_eq!(try_to(registration(3), by("other", 2, 100)), Ok(()));
        let too_large = Err(Refusal::TooManyBytes { registrar: "shop".into(), max: 100 });
        assert_eq!(try_to(large(1, 91), by("shop", 2, 100)), too_large);
        assert_eq!(try_to(large(1, 90), by("shop", 2, 100)), Ok(()), "5 + 90 and 5 are 100");
        assert_eq!(try_to(large(1, 90), by("shop", 0, 0)), Ok(()), "what is there is renewed");
        assert_eq!(try_to(registration(0), by("shop", 2, 100)), Ok(()), "whoever registered it before");
        let others = Err(Refusal::TooManyInstances { registrar: "shop".into(), max: 3 });
        assert_eq!(try_to(registration(3), by("shop", 3, 1000)), others, "but another registrar's is more");
        assert!(registry.is_checked("i0") && registry.is_checked("i3"));
        for number in 0..4 {
            registry.remove(&format!("i{number}")).unwrap();
        }
        assert_eq!(registry, Registry::default(), "nothing is left of the totals");
    }

    #[test]
    fn most_of_a_service_expires_over_several_ticks_and_whoever_is_heard_from_meanwhile_stays() {
        let mut registry = Registry::default();
        for number in 0..100 {
            let mortal = Registration { ttl_ms: 1000, ..registration(number) };
            registry.register(mortal, None, None, number as u64 + 1, 0).unwrap();
        }
        // Of a service that lives, few die at once.
        let now_ms = 1000 + EXPIRY_GRACE_MS;
        assert_eq!(registry.expire(now_ms, FORMAT).len(), 20);
        assert_eq!(registry.spread().map(|name| &**name).collect::<Vec<_>>(), ["api"]);
        let bytes = postcard::to_stdvec(&registry).unwrap();
        assert_eq!(postcard::from_bytes::<Registry>(&bytes).unwrap(), registry);
        for number in 0..50 {
            if let Some(epoch) = registry.get(&format!("i{number}")).map(|instance| instance.epoch) {
                let id = format!("i{number}").into();
                registry.renew(&Heartbeat { id, epoch, age_ms: 0 }, now_ms);
            }
        }
        let mut expired = 20;
        for _ in 1..SPREAD_TICKS {
            expired += registry.expire(now_ms, FORMAT).len();
        }
        assert_eq!(registry.expire(now_ms, FORMAT), []);
        assert_eq!(registry.spread().count(), 0, "it has ended by itself");
        assert!(expired + registry.len() == 100 && registry.len() >= 30, "{} are left", registry.len());
    }

    #[test]
    fn whatever_is_due_is_gone_five_ticks_later_though_more_falls_due_all_the_time() {
        // So many are due at the first tick, and at each of the following ones.
        for (first, more) in [(25, 0), (100, 0), (150, 0), (1001, 0), (30, 20), (30, 400), (400, 1)] {
            let (mut registry, mut number) = (Registry::default(), 0);
            for tick in 0..40 {
                let now_ms = 1000 * (tick + 1);
                for _ in 0..if tick == 0 { first } else { more } {
                    let due_now = Registration { ttl_ms: 1, ..registration(number) };
                    registry.register(due_now, None, None, tick + 1, now_ms - 1 - EXPIRY_GRACE_MS).unwrap();
                    number += 1;
                }
                registry.expire(now_ms, FORMAT);
                let oldest = registry.iter().map(|instance| instance.epoch).min().unwrap_or(tick + 1);
                let ticks = tick + 1 - oldest;
                assert!(ticks + 1 < SPREAD_TICKS as u64, "{first}, {more}: there after {} ticks", ticks + 1);
            }
        }
    }

    #[test]
    fn a_part_of_a_service_and_a_few_of_a_small_one_expire_at_once() {
        let mut registry = Registry::default();
        for number in 0..100 {
            let ttl_ms = if number < 50 { 1000 } else { 0 };
            registry.register(Registration { ttl_ms, ..registration(number) }, None, None, 1, 0).unwrap();
        }
        for number in 200..200 + SPREAD_MIN {
            let small = Registration { name: "small".into(), ttl_ms: 1000, ..registration(number) };
            registry.register(small, None, None, 1, 0).unwrap();
        }
        assert_eq!(registry.expire(1000 + EXPIRY_GRACE_MS, FORMAT).len(), 50 + SPREAD_MIN);
    }
}
