//! Decides which objects are left out after the nodes have refused a change for lack of memory, although the memory budget had admitted it.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::{
    output::Part,
    rejections::{Rejections, new_revision},
    served::{ENTRY_OVERHEAD_BYTES, EntryId, Growth},
    size::{SMALL_NAMESPACE_MAX, Size, server_name_owners, sizes_by_owner},
};
use crate::resources::object::Owner;

impl Rejections {
    /// Changes the next translation, so that it needs less memory than the refused `patch` from the `active` part to `part`. Returns
    /// whether that is possible.
    ///
    /// A large patch loses its new objects first, then its edited ones, and never unchanged ones. A small patch shows that the nodes
    /// are full. It loses the new objects of the namespaces that are large or have already lost others. Otherwise it displaces the newest
    /// large objects, which happens only if the lack of memory `is_lasting`, and therefore is no peak of traffic.
    ///
    /// A served object loses its new routes before it is left out, and large namespaces lose their new listeners in any case.
    ///
    /// A patch contains every changed listener as a whole. If server names make up most of the patch, its size is not the fault of the
    /// objects that have changed. It then loses its new objects, then its new certificates, and then the objects of large namespaces
    /// that add a server name. In a lasting shortage, it displaces the namespace with the most server names.
    ///
    /// If the active part has `excess_bytes` more than the memory budget allows, no listener can change, however small the patch is. New
    /// certificates are then postponed, and other changes of a listener displace that many bytes of the largest namespace.
    pub(crate) fn relieve_memory(
        &mut self,
        active: &Part,
        part: &Part,
        patch: &Value,
        excess_bytes: usize,
        is_lasting: bool,
    ) -> bool {
        let document = part.complete_document().to_json();
        let (growth_of, further) = (self.growth_of(part, &document), self.further_routes(part, &document));
        let revisions: HashSet<u64> =
            active.routes.iter().filter_map(|route| Some(route.owner.as_ref()?.revision)).collect();
        // One object can also change the routes of others.
        let mut changed = patched_bytes_by_owner(part, patch);
        changed.retain(|owner, _| !growth_of(owner).is_served() || !revisions.contains(&owner.revision));
        let resent = resent_bytes_by_owner(part, patch);
        for (owner, bytes) in resent.iter().filter(|(owner, _)| growth_of(owner) != Growth::None) {
            *changed.entry(owner).or_default() += bytes;
        }
        let mut new = changed.clone();
        new.retain(|owner, _| !growth_of(owner).is_served());
        let patch_bytes = Size::of_patch(patch).bytes;
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes && self.retain_priorities(active, part) {
            return true;
        }
        if new.values().sum::<usize>() > SMALL_NAMESPACE_MAX.bytes {
            return self.reject_larger_half(new, &further);
        }
        let sizes = Vec::from_iter(sizes_by_owner(part, &document));
        let gateways = self.gateways_of_large_namespaces(part, &document, &sizes);
        if self.reject_new_gateways(&gateways) || self.restrict_grown_gateways(&gateways, false) {
            return true;
        }
        let mut by_namespace = HashMap::<&str, Size>::new();
        for (owner, size) in sizes {
            let sum = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum = *sum + size;
        }
        let is_of_large_namespace = |owner: &Owner| {
            by_namespace
                .get(&*owner.id.name.namespace)
                .is_some_and(|size| !size.fits_into(SMALL_NAMESPACE_MAX))
        };
        new.retain(|owner, _| {
            self.oversized_namespaces.contains(&owner.id.name.namespace) || is_of_large_namespace(owner)
        });
        if self.reject_larger_half(new, &further) {
            return true;
        }
        let (old, new) = (&active.document, &part.document);
        if excess_bytes > 0 && (old.listeners != new.listeners || old.certificates != new.certificates) {
            return self.postpone_certificates(part)
                || is_lasting
                    && self.reject_from_largest_namespace(sizes_by_owner(part, &document), excess_bytes);
        }
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes && resent.values().sum::<usize>() > patch_bytes / 2 {
            let extending = self.owners_of_new_server_names(part);
            changed.retain(|owner, _| extending.contains(owner));
            let (mut served, new): (BTreeMap<_, _>, _) =
                changed.into_iter().partition(|(owner, _)| growth_of(owner).is_served());
            served.retain(|owner, _| is_of_large_namespace(owner));
            return self.reject_larger_half(new, &further)
                || self.postpone_certificates(part)
                || self.reject_larger_half(served, &further)
                || is_lasting && self.reject_larger_half(resent, &further);
        }
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes {
            return self.reject_larger_half(changed, &further);
        }
        let size = Size::of_document(&document);
        let limit = Size { bytes: size.bytes.saturating_sub(patch_bytes), ..Size::PART_MAX };
        is_lasting && self.shrink_to(limit, part, &document, size)
    }

    /// Returns the objects that have a server name which the active part lacks.
    fn owners_of_new_server_names<'a>(&self, part: &'a Part) -> HashSet<&'a Owner> {
        let is_new = |listener: &str, name: &str| {
            let id = EntryId::ServerName { listener: listener.to_owned(), name: name.to_owned() };
            part.document.listeners.get(listener).is_some_and(|own| own.server_names.contains_key(name))
                && self.active.served_entries.as_ref().is_none_or(|served| !served.bytes.contains_key(&id))
        };
        let names = server_name_owners(part).into_iter();
        names.filter_map(|(owner, listener, name)| is_new(listener, name).then_some(owner)).collect()
    }

    /// Rejects objects with at least `bytes`. Each is the newest object of the namespace that is the largest at that point.
    fn reject_from_largest_namespace(&mut self, sizes: BTreeMap<&Owner, Size>, mut bytes: usize) -> bool {
        let mut by_namespace = BTreeMap::<&str, (usize, Vec<_>)>::new();
        for (owner, size) in sizes {
            let (sum, objects) = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum += size.bytes;
            objects.push((owner, size.bytes));
        }
        let mut has_progress = false;
        while let Some((sum, objects)) =
            by_namespace.values_mut().max_by_key(|(sum, _)| *sum).filter(|_| bytes > 0)
        {
            let Some((owner, own_bytes)) = objects.pop() else { break };
            has_progress |= self.record_oversized(owner);
            (*sum, bytes) = (*sum - own_bytes, bytes.saturating_sub(own_bytes));
        }
        has_progress
    }

    /// Keeps the priorities from before storage format 9, because their removal would rewrite all routes of their listeners.
    fn retain_priorities(&mut self, active: &Part, part: &Part) -> bool {
        let prioritized_listeners = |part: &Part| -> HashSet<String> {
            let routes = part.routes.iter().map(|route| &route.spec);
            let prioritized =
                routes.filter(|route| route.r#match.as_ref().is_some_and(|own| own.priority.is_some()));
            prioritized.flat_map(|route| route.listeners.clone()).collect()
        };
        let before = self.retained_priorities.len();
        self.retained_priorities.extend(&prioritized_listeners(active) - &prioritized_listeners(part));
        self.revision = new_revision();
        self.retained_priorities.len() > before
    }
}

/// Returns the size of the routes that `patch` sets for each object.
fn patched_bytes_by_owner<'a>(part: &'a Part, patch: &Value) -> BTreeMap<&'a Owner, usize> {
    let owners: HashMap<_, _> = part
        .routes
        .iter()
        .filter_map(|route| Some((route.spec.name.as_deref()?, route.owner.as_deref()?)))
        .collect();
    let mut by_owner = BTreeMap::new();
    for route in patch["set"]["routes"].as_array().into_iter().flatten() {
        if let Some(owner) = route["name"].as_str().and_then(|name| owners.get(name)) {
            *by_owner.entry(*owner).or_default() += Size::of_json(route, ENTRY_OVERHEAD_BYTES).bytes;
        }
    }
    by_owner
}

/// Returns the size of each object's server names in the listeners that `patch` sets.
fn resent_bytes_by_owner<'a>(part: &'a Part, patch: &Value) -> BTreeMap<&'a Owner, usize> {
    let mut by_owner = BTreeMap::new();
    for (owner, listener, host) in server_name_owners(part) {
        if let Some(entry) = patch["set"]["listeners"][listener]["server_names"].get(host) {
            *by_owner.entry(owner).or_default() += Size::of_json(entry, host.len()).bytes;
        }
    }
    by_owner
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gogate_config::spec::{ListenerSpec, RouteSpec};

    use super::*;
    use crate::part::{
        ServedEntries, limits::tests::owner, names::entry_name, output::OwnedRoute, patch_between_parts,
    };

    #[test]
    fn a_listener_change_beyond_the_budget_displaces_the_largest_namespace_only_in_a_lasting_shortage() {
        let part_with = |address: &str| {
            let route = |(namespace, kib): (&str, usize)| {
                let (name, listeners) = (Some(entry_name(namespace, &())), vec!["x".repeat(kib << 10)]);
                let spec = RouteSpec { name, listeners, ..RouteSpec::default() };
                Arc::new(OwnedRoute { spec, owner: Some(owner(namespace)) })
            };
            let routes = [("shop", 100), ("customers", 900), ("website", 1)].map(route).into();
            let mut part = Part { routes, ..Part::default() };
            let listener = ListenerSpec { address: Some(address.into()), ..ListenerSpec::default() };
            part.document.listeners.insert("web".into(), listener);
            part
        };
        let (active, part) = (part_with(":80"), part_with(":81"));
        let patch = patch_between_parts(&active, &part).unwrap();
        let mut rejections = Rejections::default();
        rejections.active.served_entries = Some(ServedEntries::of(&active.complete_document().to_json()));
        assert!(!rejections.relieve_memory(&active, &part, &patch, 1000, false));
        assert!(rejections.relieve_memory(&active, &part, &patch, 1000, true));
        assert_eq!(rejections.oversized_namespaces, HashSet::from(["customers".to_owned()]));
    }
}
