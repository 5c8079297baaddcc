//! The registry of service instances, and their expiry.
//!
//! The indexes and the quota totals always match the stored instances. Instances expire only when the
//! replicated clock advances (a tick), and a heartbeat renews only the registration that sent it. If most
//! instances of a large service are overdue at once, their expiry is spread over [`SPREAD_TICKS`] ticks.

mod address_reuse;
mod addresses;
mod agents;
mod checks;
mod sets;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    sync::Arc,
};

use serde::{Deserialize, Serialize, Serializer};

pub(crate) use self::address_reuse::RegistrationCounts;
use self::addresses::AddressIndex;
pub(super) use self::checks::{CheckEffect, PlannedRegistration};
pub use self::{address_reuse::STATIC_CHECK_TTL_MS, checks::InstanceHealth};
use super::{
    check::{Checks, checks_bytes},
    command::{Heartbeat, Refusal, Registrar, Registration},
    consul::ConsulDetails,
    held::{HoldExpiry, HoldReason, InstanceHolds},
    types::Instance,
};

/// The grace period after an instance's TTL, in which a timely heartbeat can still reach the leader. Expiry
/// is checked once a second, so an instance expires at most 1.5 s late and never early.
pub const EXPIRY_GRACE_MS: u64 = 500;

/// The number of once-a-second expiry passes over which a mass expiry is spread. If more than half of a
/// service's instances are overdue at once, a partition is more likely than a crash, and the delay lets late
/// heartbeats save them. An instance that stays overdue is always removed within this many passes.
pub const SPREAD_TICKS: usize = 5;

/// Expiry is throttled only if more than this many instances of a service are overdue at once.
pub const SPREAD_MIN: usize = 20;

/// Maximum number of instances. It is ten times the design capacity, so that a runaway client is refused
/// before the nodes run out of memory. Existing instances can still be replaced at the limit.
pub const INSTANCES_MAX: usize = 1_000_000;

/// The first storage format in which gogate's own API can deregister, disable and enable an expired instance that is
/// retained for its health checks.
pub(super) const LAPSED_ADDRESSABLE_SINCE: u8 = 9;

/// All instances, by id, by service and by deadline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "RegistrySnapshot")]
pub struct Registry {
    instances: BTreeMap<Arc<str>, RegistryEntry>,
    services: InstanceIdIndex,
    deadlines: BTreeSet<(u64, Arc<str>)>,
    /// An index by address of the instances that have a TTL or probes.
    addresses: AddressIndex,
    addresses_without_ttl: AddressIndex,
    /// The services whose mass expiry is throttled, each with the number of instances to remove per expiry
    /// pass.
    spread: BTreeMap<Arc<str>, usize>,
    /// The quota usage of each client that registers instances, by client name.
    totals: BTreeMap<Arc<str>, QuotaUsage>,
    /// The exclusions of instances from load balancing, mirrored in `Instance::held`.
    held: InstanceHolds,
    /// Expired instances that are retained because a health-check report can still revive them.
    lapsed: BTreeMap<Arc<str>, RegistryEntry>,
    lapsed_services: InstanceIdIndex,
    /// Maps each health-check id to the instances that have such a check.
    check_ids: InstanceIdIndex,
    /// The next check deadline of each instance, earliest first.
    checks_due: BTreeSet<(u64, Arc<str>)>,
}

/// An index from a service name or a check id to instance ids.
type InstanceIdIndex = BTreeMap<Arc<str>, BTreeSet<Arc<str>>>;

pub(super) type OldAndNewInstance = (Arc<Instance>, Arc<Instance>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct QuotaUsage {
    instances: u64,
    /// The total length of the strings in the client's instances and their health checks.
    bytes: u64,
}

/// The serialized form of the registry. It omits the indexes, which are rebuilt on load.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RegistrySnapshot {
    entries: Vec<RegistryEntry>,
    spread: BTreeMap<Arc<str>, usize>,
    #[serde(skip)]
    lapsed: Vec<RegistryEntry>,
}

/// A borrowed form of [`RegistrySnapshot`] with the same encoding.
#[derive(Serialize)]
struct RegistrySnapshotRef<'a> {
    #[serde(serialize_with = "serialize_values")]
    entries: &'a BTreeMap<Arc<str>, RegistryEntry>,
    spread: &'a BTreeMap<Arc<str>, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RegistryEntry {
    instance: Arc<Instance>,
    /// When the instance expires on the replicated clock, or `None` if it has no TTL.
    deadline_ms: Option<u64>,
    /// The client whose quota the instance counts towards, if any. Snapshots include it since storage format
    /// 5.
    #[serde(skip)]
    registered_by: Option<RegisteredBy>,
    /// The instance's health checks. Snapshots include them since storage format 6.
    #[serde(skip)]
    checks: Option<Checks>,
    /// The instance's Consul attributes. Snapshots include them since storage format 7.
    #[serde(skip)]
    consul: Option<Arc<ConsulDetails>>,
    /// The number of registrations since the instance's last heartbeat. It is 0 before storage format 7.
    #[serde(skip)]
    registrations_since_heartbeat: u8,
}

/// The client that registered an instance under a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegisteredBy {
    name: Arc<str>,
    is_checked: bool,
}

fn is_loopback_address(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host == "localhost"
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_loopback())
}

fn remove_from_index(ids: &mut InstanceIdIndex, key: &str, id: &str) {
    if let Some(shared) = ids.get_mut(key) {
        shared.remove(id);
        if shared.is_empty() {
            ids.remove(key);
        }
    }
}

impl Registry {
    /// Returns the number of live instances.
    #[must_use]
    pub fn len(&self) -> usize {
        self.instances.len()
    }

    /// Returns whether there are no live instances.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.instances.is_empty()
    }

    /// The instance with this id.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<&Arc<Instance>> {
        self.instances.get(id).map(|entry| &entry.instance)
    }

    /// Returns the instance with this id, if its current registration has `epoch`.
    ///
    /// # Errors
    /// Returns [`Refusal::Replaced`] if there is a newer registration. Returns [`Refusal::UnknownInstance`]
    /// if there is none or only an older one, as after a restore, so that the caller registers again.
    pub fn registration(&self, id: &str, epoch: u64) -> Result<&Arc<Instance>, Refusal> {
        match self.get(id) {
            Some(instance) if instance.epoch == epoch => Ok(instance),
            Some(instance) if instance.epoch > epoch => {
                Err(Refusal::Replaced { id: id.into(), epoch: instance.epoch })
            }
            _ => Err(Refusal::UnknownInstance { id: id.into() }),
        }
    }

    /// Iterates over all instances, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.instances.values().map(|entry| &entry.instance)
    }

    /// Iterates in order over the instances whose ids sort after `id`.
    pub fn after<'a>(&'a self, id: &str) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a> {
        self.instances
            .range::<str, _>((Bound::Excluded(id), Bound::Unbounded))
            .map(|(_, entry)| &entry.instance)
    }

    /// Iterates over all instances by expiry time. Instances without a TTL come last.
    pub fn by_expiry(&self) -> impl Iterator<Item = &Arc<Instance>> {
        let lasting = self.instances.values().filter(|entry| entry.deadline_ms.is_none());
        self.deadlines.iter().filter_map(|(_, id)| self.get(id)).chain(lasting.map(|entry| &entry.instance))
    }

    /// Iterates over the instances of one service, ordered by id.
    pub fn of_service(&self, name: &str) -> impl Iterator<Item = &Arc<Instance>> {
        self.entries_of_service(name).map(|entry| &entry.instance)
    }

    /// Iterates in order over the instances whose ids have the prefix `start`.
    pub fn with_id_prefix<'a>(&'a self, start: &'a str) -> impl Iterator<Item = &'a Arc<Instance>> {
        let from = self.instances.range(Arc::<str>::from(start)..);
        from.take_while(move |(id, _)| id.starts_with(start)).map(|(_, entry)| &entry.instance)
    }

    /// Iterates over the instances of a service that may receive requests. The flag is true if nodes must
    /// validate the instance's resolved address before they connect.
    pub fn endpoints_of(&self, name: &str) -> impl Iterator<Item = (&Arc<Instance>, bool)> {
        self.entries_of_service(name)
            .filter(|entry| entry.instance.held.is_none() && entry.instance.has_port())
            .map(|entry| (&entry.instance, entry.is_checked()))
    }

    fn entries_of_service(&self, name: &str) -> impl Iterator<Item = &RegistryEntry> {
        self.services.get(name).into_iter().flatten().filter_map(|id| self.instances.get(id))
    }

    /// Iterates over the service names, each with its number of instances.
    pub fn services(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        self.services.iter().map(|(name, ids)| (name, ids.len()))
    }

    /// Returns the service and address of each loopback instance that is exempt from address validation.
    pub(super) fn unvalidated_loopback_instances(&self) -> impl Iterator<Item = (Arc<str>, Arc<str>)> {
        let unchecked = self
            .instances
            .values()
            .filter(|entry| !entry.is_checked() && is_loopback_address(&entry.instance.address));
        unchecked.map(|entry| (entry.instance.name.clone(), entry.instance.address.as_str().into()))
    }

    /// Returns whether nodes must validate the instance's resolved address before they connect to it.
    #[must_use]
    pub fn is_checked(&self, id: &str) -> bool {
        self.instances.get(id).is_some_and(RegistryEntry::is_checked)
    }

    /// Copies the fields that a snapshot stores, which takes half the work of a clone and a third of its memory.
    #[deny(unused_variables)]
    pub(super) fn freeze(&self) -> (RegistrySnapshot, InstanceHolds) {
        // The ignored fields are indexes, which are rebuilt when a snapshot is read.
        let Self {
            instances,
            spread,
            held,
            lapsed,
            services: _,
            deadlines: _,
            addresses: _,
            addresses_without_ttl: _,
            totals: _,
            lapsed_services: _,
            check_ids: _,
            checks_due: _,
        } = self;
        let [entries, lapsed] = [instances, lapsed].map(|all| all.values().cloned().collect());
        (RegistrySnapshot { entries, spread: spread.clone(), lapsed }, held.clone())
    }

    pub(super) fn deadline_ms(&self, id: &str) -> Option<u64> {
        self.instances.get(id)?.deadline_ms
    }

    /// Adds or replaces an instance. Returns the replaced instance, if any, and the new one.
    pub(super) fn register(
        &mut self,
        registration: Registration,
        checks: Option<Checks>,
        registrar: Option<Registrar>,
        index: u64,
        now_ms: u64,
    ) -> Result<(Option<Arc<Instance>>, Arc<Instance>), Refusal> {
        if self.len() + self.lapsed.len() >= INSTANCES_MAX
            && self.live_or_expired_entry(&registration.id).is_none()
        {
            return Err(Refusal::RegistryFull { max: INSTANCES_MAX as u64 });
        }
        if let Some(registrar) = &registrar {
            self.check_quota(&registration, checks.as_deref().map_or(0, checks_bytes), registrar)?;
        }
        let registered_by = registrar.map(|by| RegisteredBy { name: by.name, is_checked: by.is_checked });
        let was = self.remove_keeping_holds(&registration.id);
        self.remove_expired_entry(&registration.id);
        self.exclude_if_check_critical(&registration.id, checks.as_ref(), now_ms);
        let held = self.held.active_hold(&registration.id);
        let Registration { id, name, address, ttl_ms, weight, metadata, tags } = registration;
        let instance =
            Arc::new(Instance { id, name, address, ttl_ms, weight, metadata, tags, epoch: index, held });
        let deadline_ms = (ttl_ms > 0).then(|| now_ms.saturating_add(ttl_ms));
        self.insert(RegistryEntry {
            instance: instance.clone(),
            deadline_ms,
            registered_by,
            checks,
            consul: None,
            registrations_since_heartbeat: 0,
        });
        Ok((was, instance))
    }

    /// Refuses a registration that would exceed the client's quota. An existing instance may be renewed or
    /// shrunk even above the quota, unless it belongs to another client. Two clients could otherwise evade
    /// their quotas by passing instances to each other.
    fn check_quota(
        &self,
        registration: &Registration,
        checks_bytes: usize,
        registrar: &Registrar,
    ) -> Result<(), Refusal> {
        let Registration { id, name, address, metadata, tags, .. } = registration;
        let bytes = quota_bytes(id, name, address, metadata, tags) + checks_bytes as u64;
        let mut total = self.totals.get(&registrar.name).copied().unwrap_or_default();
        let mut replaced_bytes = None;
        if let Some(entry) = self.live_or_expired_entry(id) {
            match &entry.registered_by {
                Some(by) if by.name == registrar.name => {
                    total.remove(entry);
                    replaced_bytes = Some(entry.quota_bytes());
                }
                Some(_) => {}
                None => replaced_bytes = Some(entry.quota_bytes()),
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

    /// Replaces all instances with those of a backup. Each gets a full TTL, because it could not send
    /// heartbeats before. An instance that already exists at the same address keeps counting towards the same
    /// client's quota.
    pub(super) fn replace(&mut self, instances: Vec<Arc<Instance>>, now_ms: u64) {
        let mut before = std::mem::take(self);
        for instance in instances {
            self.remove_keeping_holds(&instance.id);
            let deadline_ms = (instance.ttl_ms > 0).then(|| now_ms.saturating_add(instance.ttl_ms));
            let same = before
                .instances
                .get_mut(&instance.id)
                .filter(|entry| entry.instance.address == instance.address);
            let registered_by = same.and_then(|entry| entry.registered_by.take());
            self.insert(RegistryEntry {
                instance,
                deadline_ms,
                registered_by,
                checks: None,
                consul: None,
                registrations_since_heartbeat: 0,
            });
        }
        let held = std::mem::take(&mut before.held);
        self.replace_holds(held.retain_only_disabled());
        for (id, entry) in before.instances.into_iter().chain(before.lapsed) {
            if !self.instances.contains_key(&id) {
                self.held.mark_unregistered(&id, entry.instance.epoch);
            }
        }
    }

    /// Replaces all exclusions from load balancing, and updates the affected instances.
    pub(super) fn replace_holds(&mut self, held: InstanceHolds) {
        self.held = held;
        let ids: Vec<_> = self.held.ids().filter(|id| self.instances.contains_key(*id)).cloned().collect();
        for id in ids {
            self.held.mark_registered(&id);
            self.refresh_hold(&id);
        }
    }

    /// Excludes an instance from load balancing. Returns the old and the new instance if its `held` field
    /// changed.
    pub(super) fn hold_back(
        &mut self,
        id: Arc<str>,
        reason: HoldReason,
        now_ms: u64,
        end: Option<HoldExpiry>,
        format: u8,
    ) -> Result<Option<OldAndNewInstance>, Refusal> {
        if !self.can_be_held(&id, format) {
            return Err(Refusal::UnknownInstance { id });
        }
        self.held.add(id.clone(), reason, now_ms, end);
        Ok(self.refresh_hold(&id))
    }

    /// Ends an exclusion from load balancing, even if the id is no longer registered. Returns the old and the
    /// new instance if its status changed.
    pub(super) fn release(
        &mut self,
        id: Arc<str>,
        reason: HoldReason,
        format: u8,
    ) -> Result<Option<OldAndNewInstance>, Refusal> {
        if !self.held.remove(&id, reason) && !self.can_be_held(&id, format) {
            return Err(Refusal::UnknownInstance { id });
        }
        Ok(self.refresh_hold(&id))
    }

    fn can_be_held(&self, id: &str, format: u8) -> bool {
        self.instances.contains_key(id)
            || (format >= LAPSED_ADDRESSABLE_SINCE && self.lapsed.contains_key(id))
    }

    /// Ends the expired exclusions from load balancing, and returns the instances whose status changed.
    pub(super) fn expire_holds(&mut self, now_ms: u64) -> Vec<OldAndNewInstance> {
        let ended = self.held.expire(now_ms);
        ended.iter().filter_map(|id| self.refresh_hold(id)).collect()
    }

    /// Copies an instance's current exclusion from load balancing into `Instance::held`. Returns the old and
    /// the new instance if that field changed.
    fn refresh_hold(&mut self, id: &str) -> Option<OldAndNewInstance> {
        let held = self.held.active_hold(id);
        let entry = self.instances.get_mut(id).filter(|entry| entry.instance.held != held)?;
        let now = Arc::new(Instance { held, ..Instance::clone(&entry.instance) });
        Some((std::mem::replace(&mut entry.instance, now.clone()), now))
    }

    /// Restores from a snapshot which client registered each instance, and recomputes the quota usage.
    pub(super) fn set_instance_registrars(&mut self, registered_by: Vec<(Arc<str>, RegisteredBy)>) {
        for (id, by) in registered_by {
            let Some(entry) = self.instances.get_mut(&id) else { continue };
            self.totals.entry(by.name.clone()).or_default().add(entry);
            entry.registered_by = Some(by);
        }
    }

    /// Adds and indexes an entry whose id is not registered.
    fn insert(&mut self, entry: RegistryEntry) {
        let Instance { id, name, .. } = &*entry.instance;
        if let Some(deadline_ms) = entry.deadline_ms {
            self.deadlines.insert((deadline_ms, id.clone()));
            self.addresses.insert(&entry.instance);
        } else {
            self.addresses_without_ttl.insert(&entry.instance);
        }
        self.services.entry(name.clone()).or_default().insert(id.clone());
        self.index_entry(&entry);
        self.held.mark_registered(id);
        self.instances.insert(id.clone(), entry);
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Arc<Instance>> {
        let instance = self.remove_keeping_holds(id)?;
        self.held.mark_unregistered(&instance.id, instance.epoch);
        Some(instance)
    }

    /// Removes an instance and its index entries, but remembers if an operator has disabled its id.
    fn remove_keeping_holds(&mut self, id: &str) -> Option<Arc<Instance>> {
        let entry = self.instances.remove(id)?;
        self.unindex_entry(&entry);
        let RegistryEntry { instance, deadline_ms, .. } = entry;
        if let Some(deadline_ms) = deadline_ms {
            self.deadlines.remove(&(deadline_ms, instance.id.clone()));
            self.addresses.remove(&instance);
        } else {
            self.addresses_without_ttl.remove(&instance);
        }
        self.held.remove(id, HoldReason::AddressTaken);
        self.held.remove(id, HoldReason::CheckFailed);
        remove_from_index(&mut self.services, &instance.name, id);
        Some(instance)
    }

    /// Extends an instance's deadline to one TTL after the heartbeat arrived, and never shortens it. The
    /// heartbeat also ends an exclusion from load balancing for a reused address. Returns the old and the new
    /// instance if that changed its status.
    pub(super) fn renew(&mut self, heartbeat: &Heartbeat, now_ms: u64) -> Option<OldAndNewInstance> {
        let Some(entry) = self.instances.get_mut(&heartbeat.id) else {
            self.renew_check(heartbeat, now_ms);
            return None;
        };
        let deadline_ms = entry.deadline_ms?;
        if entry.instance.epoch != heartbeat.epoch {
            return None;
        }
        entry.registrations_since_heartbeat = 0;
        let renewed_ms = now_ms.saturating_add(entry.instance.ttl_ms).saturating_sub(heartbeat.age_ms);
        if renewed_ms > deadline_ms {
            entry.deadline_ms = Some(renewed_ms);
            self.deadlines.remove(&(deadline_ms, entry.instance.id.clone()));
            self.deadlines.insert((renewed_ms, entry.instance.id.clone()));
        }
        let received_ms = now_ms.saturating_sub(heartbeat.age_ms);
        if !self.held.began_before(&heartbeat.id, HoldReason::AddressTaken, received_ms) {
            return None;
        }
        self.held.remove(&heartbeat.id, HoldReason::AddressTaken);
        self.refresh_hold(&heartbeat.id)
    }

    /// Iterates over the services whose expiry is throttled because most of their instances became overdue at
    /// once.
    pub fn spread(&self) -> impl Iterator<Item = &Arc<str>> {
        self.spread.keys()
    }

    /// Removes the instances that are overdue by [`EXPIRY_GRACE_MS`], in deadline order. The storage `format`
    /// selects the algorithm that throttles a mass expiry, so that old and new builds agree.
    pub(super) fn expire(&mut self, now_ms: u64, format: u8) -> Vec<Arc<Instance>> {
        let overdue = |deadline_ms: u64| deadline_ms.saturating_add(EXPIRY_GRACE_MS) <= now_ms;
        let due: Vec<Arc<Instance>> = self
            .deadlines
            .iter()
            .take_while(|(deadline_ms, _)| overdue(*deadline_ms))
            .filter_map(|(_, id)| self.get(id).cloned())
            .collect();
        let mut left = match format {
            ..6 => self.legacy_expiry_limits(&due),
            6.. => self.mass_expiry_limits(&due),
        };
        let mut expired = Vec::new();
        for instance in due {
            match left.get_mut(&instance.name) {
                Some(0) => continue,
                Some(left) => *left -= 1,
                None => {}
            }
            expired.extend(self.expire_instance(&instance.id, now_ms));
        }
        expired
    }

    /// Returns how many instances may expire in this pass, for each service whose mass expiry is throttled.
    /// The limit is the overdue count divided by [`SPREAD_TICKS`], and never decreases. Instances expire in
    /// deadline order, so all that are overdue now are removed within that many passes.
    fn mass_expiry_limits(&mut self, due: &[Arc<Instance>]) -> BTreeMap<Arc<str>, usize> {
        let mut before = std::mem::take(&mut self.spread);
        for (name, due) in count_by_service(due) {
            let share = due.div_ceil(SPREAD_TICKS);
            let size = self.services.get(name).map_or(0, BTreeSet::len);
            let share = match before.remove(name) {
                Some(before) => before.max(share),
                None if due > SPREAD_MIN && due * 2 > size => share,
                None => continue,
            };
            // Keep throttling the service's expiry only while more instances are overdue than one pass may
            // remove.
            if due > share {
                self.spread.insert(name.clone(), share);
            }
        }
        self.spread.clone()
    }

    /// Returns how many instances of each throttled service may expire in this pass, for storage formats
    /// before 6. There, the limit is fixed when the throttling begins.
    fn legacy_expiry_limits(&mut self, due: &[Arc<Instance>]) -> BTreeMap<Arc<str>, usize> {
        let counts = count_by_service(due);
        // Stop throttling the expiry of services whose overdue instances can all be removed in this pass.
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

impl RegistryEntry {
    fn is_checked(&self) -> bool {
        self.registered_by.as_ref().is_some_and(|by| by.is_checked)
    }

    fn quota_bytes(&self) -> u64 {
        let Instance { id, name, address, metadata, tags, .. } = &*self.instance;
        quota_bytes(id, name, address, metadata, tags) + checks_bytes(self.checks()) as u64
    }
}

impl Instance {
    /// Returns whether the instance has a port. Consul clients may register one without, such as a background
    /// worker.
    fn has_port(&self) -> bool {
        !self.address.ends_with(":0")
    }
}

/// Returns the size with which an instance counts towards its client's quota. The formula must never change,
/// because all nodes must refuse the same commands.
fn quota_bytes(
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

impl QuotaUsage {
    fn add(&mut self, entry: &RegistryEntry) {
        self.instances += 1;
        self.bytes += entry.quota_bytes();
    }

    fn remove(&mut self, entry: &RegistryEntry) {
        self.instances -= 1;
        self.bytes -= entry.quota_bytes();
    }
}

impl RegistrySnapshot {
    /// Returns the id of each instance that is under a quota, with the client that registered it.
    pub(super) fn registrars_by_instance(&self) -> Vec<(&Arc<str>, &RegisteredBy)> {
        let entries = self.entries.iter();
        entries.filter_map(|entry| Some((&entry.instance.id, entry.registered_by.as_ref()?))).collect()
    }
}

impl Serialize for Registry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RegistrySnapshotRef { entries: &self.instances, spread: &self.spread }.serialize(serializer)
    }
}

fn serialize_values<S: Serializer>(
    entries: &BTreeMap<Arc<str>, RegistryEntry>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(entries.values())
}

impl From<RegistrySnapshot> for Registry {
    fn from(snapshot: RegistrySnapshot) -> Self {
        let mut registry = Self { spread: snapshot.spread, ..Self::default() };
        snapshot.entries.into_iter().for_each(|entry| registry.insert(entry));
        registry
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FORMAT;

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
    fn a_full_registry_refuses_new_instances_but_replaces_existing_ones() {
        let mut registry = Registry::default();
        let Ok((_, instance)) = registry.register(registration(0), None, None, 1, 0) else {
            panic!("an empty registry refused an instance")
        };
        let entry = RegistryEntry {
            instance,
            deadline_ms: None,
            registered_by: None,
            checks: None,
            consul: None,
            registrations_since_heartbeat: 0,
        };
        // Fill only the instance map, because the secondary indexes do not affect the instance limit and
        // would take seconds to fill.
        registry.instances.extend((1..INSTANCES_MAX).map(|n| (Arc::from(format!("i{n}")), entry.clone())));
        let refused = Refusal::RegistryFull { max: INSTANCES_MAX as u64 };
        assert_eq!(registry.register(registration(INSTANCES_MAX), None, None, 2, 0), Err(refused));
        assert!(registry.register(registration(0), None, None, 2, 0).is_ok());
        assert!(registry.remove("i0").is_some());
        assert!(registry.register(registration(INSTANCES_MAX), None, None, 3, 0).is_ok());
    }

    #[test]
    fn a_quota_limits_new_registrations_but_not_renewals() {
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
        assert_eq!(try_to(large(1, 90), by("shop", 0, 0)), Ok(()), "a renewal ignores the quota");
        assert_eq!(try_to(registration(0), by("shop", 2, 100)), Ok(()), "the instance had no registrar");
        let others = Err(Refusal::TooManyInstances { registrar: "shop".into(), max: 3 });
        assert_eq!(
            try_to(registration(3), by("shop", 3, 1000)),
            others,
            "another registrar's instance counts as new"
        );
        assert!(registry.is_checked("i0") && registry.is_checked("i3"));
        for number in 0..4 {
            registry.remove(&format!("i{number}")).unwrap();
        }
        assert_eq!(registry, Registry::default(), "nothing is left of the totals");
    }

    #[test]
    fn a_mass_expiry_is_spread_over_ticks_and_spares_renewed_instances() {
        let mut registry = Registry::default();
        for number in 0..100 {
            let expiring = Registration { ttl_ms: 1000, ..registration(number) };
            registry.register(expiring, None, None, number as u64 + 1, 0).unwrap();
        }
        // The first expiry pass removes only a fifth of the overdue instances.
        let now_ms = 1000 + EXPIRY_GRACE_MS;
        assert_eq!(registry.expire(now_ms, FORMAT).len(), 20);
        assert_eq!(registry.spread().map(|name| &**name).collect::<Vec<_>>(), ["api"]);
        let bytes = postcard::to_vec(&registry).unwrap();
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
        assert_eq!(registry.spread().count(), 0, "the throttling has ended");
        assert!(expired + registry.len() == 100 && registry.len() >= 30, "{} are left", registry.len());
    }

    #[test]
    fn overdue_instances_expire_within_five_ticks_while_more_become_overdue() {
        // `first` instances become overdue in the first second, and `more` instances in each later second.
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
    fn instance_expiry_is_not_staggered_if_only_half_are_overdue_or_the_service_is_small() {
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
