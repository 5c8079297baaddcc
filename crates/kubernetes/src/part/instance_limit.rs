//! Decides which objects are left out when the nodes lack the memory for more instances.
//!
//! An object with options of its own, such as sticky sessions, has its own service, and therefore its own copy of the endpoints. A few
//! hundred such objects for one large Service need more memory than all real pods do.

use std::collections::{BTreeMap, HashMap};

use super::{output::Part, rejections::Rejections};
use crate::resources::object::Owner;

/// A namespace with at most this many copied instances is not the cause of a shortage.
const HARMLESS_COPIES_MAX: usize = 1000;

/// The number of instances of one service.
#[derive(Clone, Copy, Default)]
pub(crate) struct InstanceCount {
    pub wanted: usize,
    /// The number that the gateway has accepted.
    pub stored: usize,
}

/// A service that only one object uses, and whose endpoints another service has too.
struct CopiedService<'a> {
    is_new: bool,
    owner: &'a Owner,
    name: &'a str,
    count: InstanceCount,
}

impl Rejections {
    /// Rejects objects of the namespace that has the most copied instances, until a quarter of their memory is free. Returns the services
    /// whose instances can be removed. `active` is the part that the gateway serves, if it is known.
    pub(crate) fn relieve_instances(
        &mut self,
        active: Option<&Part>,
        part: &Part,
        counts: &HashMap<String, InstanceCount>,
    ) -> Vec<String> {
        let mut by_namespace = BTreeMap::<&str, Vec<_>>::new();
        for (name, owner) in copied_services(part) {
            let is_new = !active.is_some_and(|active| active.document.services.contains_key(name));
            let copy =
                CopiedService { is_new, owner, name, count: counts.get(name).copied().unwrap_or_default() };
            by_namespace.entry(&owner.id.name.namespace).or_default().push(copy);
        }
        let wanted =
            |copies: &Vec<CopiedService<'_>>| copies.iter().map(|copy| copy.count.wanted).sum::<usize>();
        let largest = by_namespace.into_values().max_by_key(wanted);
        let Some(mut copies) = largest.filter(|copies| wanted(copies) > HARMLESS_COPIES_MAX) else {
            return Vec::new();
        };
        copies.sort_by_key(|copy| (copy.is_new, copy.owner));
        let capacity: usize = copies.iter().map(|copy| copy.count.stored).sum();
        let served: usize = copies.iter().filter(|copy| !copy.is_new).map(|copy| copy.count.wanted).sum();
        // The objects that were left out are tried again regularly, which must not displace further ones each time.
        let keeps_served = served <= capacity / 8 * 7;
        let (mut used, mut released) = (0, Vec::new());
        for CopiedService { is_new, owner, name, count } in copies {
            used += count.wanted;
            if used > capacity / 4 * 3 && (is_new || !keeps_served) {
                self.record_oversized(owner);
                released.push(name.to_owned());
            }
        }
        released
    }
}

/// Returns the name and the only user of each copied service.
fn copied_services(part: &Part) -> impl Iterator<Item = (&str, &Owner)> {
    let mut services_by_source = BTreeMap::<_, usize>::new();
    for source in part.endpoint_sources.values() {
        *services_by_source.entry(source).or_default() += 1;
    }
    let mut only_users = BTreeMap::new();
    for route in &part.routes {
        let (spec, owner) = (&route.spec, route.owner.as_deref());
        for name in spec.service.iter().chain(spec.split.iter().flat_map(|share| &share.service)) {
            only_users.entry(name.as_str()).or_insert(owner).take_if(|first| Some(*first) != owner);
        }
    }
    only_users.into_iter().filter_map(move |(name, owner)| {
        (services_by_source[part.endpoint_sources.get(name)?] > 1).then_some((name, owner?))
    })
}
