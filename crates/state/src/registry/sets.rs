//! Compares an [`InstanceSet`] with the registry, and checks the limits before anything is changed.

use std::sync::Arc;

use super::{INSTANCES_MAX, Registry, RegistryEntry, quota_bytes};
use crate::{
    command::{Refusal, Registrar, Registration},
    instance_set::{InstanceSet, SetMember},
};

/// The changes that turn the stored members of a set into the requested members.
pub(crate) struct SetDifference {
    /// The new and the changed members.
    pub(crate) registrations: Vec<Registration>,
    pub(crate) removed_ids: Vec<Arc<str>>,
}

impl Registry {
    /// Returns the changes that install `set`, or a refusal if the result would exceed a limit.
    pub(crate) fn plan_replacement(
        &self,
        set: &InstanceSet,
        registrar: Option<&Registrar>,
    ) -> Result<SetDifference, Refusal> {
        let prefix = set.member_id("");
        let is_dropped =
            |id: &str| id.strip_prefix(&prefix).is_some_and(|address| !set.members.contains_key(address));
        let removed =
            self.with_id_prefix(&prefix).filter(|stored| stored.name == set.name && is_dropped(&stored.id));
        let registrations = set.members.iter().map(|(address, member)| {
            let SetMember { weight, metadata, tags } = member.clone();
            let (id, name) = (set.member_id(address).into(), set.name.clone());
            Registration { id, name, address: address.clone(), ttl_ms: 0, weight, metadata, tags }
        });
        let is_stored = |new: &Registration| {
            self.instances.get(&new.id).is_some_and(|entry| entry.equals(new, registrar))
        };
        let difference = SetDifference {
            registrations: registrations.filter(|new| !is_stored(new)).collect(),
            removed_ids: removed.map(|stored| stored.id.clone()).collect(),
        };
        // The removed members still count, because they are removed only after the new members were added.
        let added =
            difference.registrations.iter().filter(|new| self.live_or_expired_entry(&new.id).is_none());
        if added.count() > INSTANCES_MAX.saturating_sub(self.len() + self.lapsed.len()) {
            return Err(Refusal::RegistryFull { max: INSTANCES_MAX as u64 });
        }
        if let Some(registrar) = registrar {
            self.check_quota_after(&difference, registrar)?;
        }
        Ok(difference)
    }

    /// Refuses changes that leave the client above its quota, unless they do not increase its usage.
    fn check_quota_after(&self, difference: &SetDifference, registrar: &Registrar) -> Result<(), Refusal> {
        let before = self.totals.get(&registrar.name).copied().unwrap_or_default();
        let mut after = before;
        let ids = difference.registrations.iter().map(|new| &new.id).chain(&difference.removed_ids);
        for entry in ids.filter_map(|id| self.live_or_expired_entry(id)) {
            if entry.registered_by.as_ref().is_some_and(|by| by.name == registrar.name) {
                after.remove(entry);
            }
        }
        for Registration { id, name, address, metadata, tags, .. } in &difference.registrations {
            after.instances += 1;
            after.bytes += quota_bytes(id, name, address, metadata, tags);
        }
        let Registrar { name, instances_max, bytes_max, .. } = registrar.clone();
        if after.instances > before.instances.max(instances_max) {
            return Err(Refusal::TooManyInstances { registrar: name, max: instances_max });
        }
        if after.bytes > before.bytes.max(bytes_max) {
            return Err(Refusal::TooManyBytes { registrar: name, max: bytes_max });
        }
        Ok(())
    }
}

impl RegistryEntry {
    /// Returns whether registering `new` would change nothing but the epoch.
    fn equals(&self, new: &Registration, registrar: Option<&Registrar>) -> bool {
        let old = &self.instance;
        (&old.name, &old.address, old.ttl_ms, old.weight) == (&new.name, &new.address, new.ttl_ms, new.weight)
            && (&old.metadata, &old.tags) == (&new.metadata, &new.tags)
            && self.checks().is_empty()
            && self.registered_by.as_ref().map(|by| (&by.name, by.is_checked))
                == registrar.map(|by| (&by.name, by.is_checked))
    }
}
