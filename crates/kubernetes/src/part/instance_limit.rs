//! Decides which objects are left out when the nodes lack the memory for more instances.
//!
//! Each gogate service has its own copy of the endpoints. A pod is therefore stored once for every Kubernetes Service that selects it, and
//! again for every object with options of its own, such as sticky sessions. A few hundred copies need more memory than all real pods do.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
};

use super::{output::Part, rejections::Rejections};
use crate::resources::object::Owner;

/// A namespace with at most this many copied instances is not the cause of a shortage.
const HARMLESS_COPIES_MAX: usize = 1000;
/// Neither is a namespace whose copies are fewer than all stored instances divided by this number.
const HARMLESS_SHARE_DIVISOR: usize = 10;

/// The instances of one service.
#[derive(Clone, Copy)]
pub(crate) struct InstanceSummary {
    pub wanted: usize,
    /// The number of instances that the gateway has accepted.
    pub stored: usize,
    /// Services with the same lowest address count as copies of each other.
    pub lowest_address: Option<IpAddr>,
}

/// A service that only one namespace uses, and whose pods another service has too.
struct CopiedService<'a> {
    is_new: bool,
    owners: BTreeSet<&'a Owner>,
    name: &'a str,
    instances: InstanceSummary,
}

impl Rejections {
    /// Rejects objects of the namespace that has the most copied instances, until a quarter of their memory is free. Returns the services
    /// whose instances can be removed. `active` is the part that the gateway serves, if it is known.
    pub(crate) fn relieve_instances(
        &mut self,
        active: Option<&Part>,
        part: &Part,
        summaries: &HashMap<String, InstanceSummary>,
    ) -> Vec<String> {
        let wanted =
            |copies: &Vec<CopiedService<'_>>| copies.iter().map(|copy| copy.instances.wanted).sum::<usize>();
        let stored: usize = summaries.values().map(|instances| instances.stored).sum();
        let harmless = HARMLESS_COPIES_MAX.max(stored / HARMLESS_SHARE_DIVISOR);
        let largest = copies_by_namespace(active, part, summaries).into_values().max_by_key(wanted);
        let Some(mut copies) = largest.filter(|copies| wanted(copies) > harmless) else { return Vec::new() };
        copies.sort_by_key(|copy| (copy.is_new, copy.owners.first().copied()));
        let capacity: usize = copies.iter().map(|copy| copy.instances.stored).sum();
        let served: usize = copies.iter().filter(|copy| !copy.is_new).map(|copy| copy.instances.wanted).sum();
        // The objects that were left out are tried again regularly, which must not displace further ones each time.
        let keeps_served = served <= capacity / 8 * 7;
        let (mut used, mut released) = (0, Vec::new());
        for CopiedService { is_new, owners, name, instances } in copies {
            used += instances.wanted;
            if used > capacity / 4 * 3 && (is_new || !keeps_served) {
                owners.into_iter().for_each(|owner| _ = self.record_oversized(owner));
                released.push(name.to_owned());
            }
        }
        released
    }
}

fn copies_by_namespace<'a>(
    active: Option<&Part>,
    part: &'a Part,
    summaries: &HashMap<String, InstanceSummary>,
) -> BTreeMap<&'a str, Vec<CopiedService<'a>>> {
    let mut services_by_address = HashMap::<_, usize>::new();
    for instances in summaries.values() {
        *services_by_address.entry(instances.lowest_address).or_default() += 1;
    }
    let mut owners_by_service = BTreeMap::<&str, BTreeSet<_>>::new();
    for route in &part.routes {
        for name in route.spec.service.iter().chain(route.spec.split.iter().flat_map(|share| &share.service))
        {
            owners_by_service.entry(name).or_default().insert(route.owner.as_deref());
        }
    }
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for (name, owners) in owners_by_service {
        let instances =
            summaries.get(name).filter(|own| own.wanted > 0 && services_by_address[&own.lowest_address] > 1);
        let Some((&instances, owners)) = instances.zip(owners.into_iter().collect::<Option<BTreeSet<_>>>())
        else {
            continue;
        };
        let namespaces: BTreeSet<&str> = owners.iter().map(|owner| &*owner.id.name.namespace).collect();
        if let [namespace] = Vec::from_iter(namespaces)[..] {
            let is_new = !active.is_some_and(|active| active.document.services.contains_key(name));
            by_namespace.entry(namespace).or_default().push(CopiedService {
                is_new,
                owners,
                name,
                instances,
            });
        }
    }
    by_namespace
}
