//! Measures the listeners that are added to Gateways which are already served.
//!
//! Leaving out such a Gateway would remove the routes of every team that uses it. Its new listeners therefore wait one by one, unless
//! a wider listener would receive their requests.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::{
    names::namespace_of_entry,
    output::Part,
    recent_entries::RecentEntries,
    served::{ENTRY_OVERHEAD_BYTES, EntryId, ServedEntries},
};
use crate::resources::object::Owner;

/// The entries that one Gateway has in a part, without those of its ListenerSets and routes. All sizes are in bytes.
#[derive(Default)]
pub(super) struct GatewayGrowth<'a> {
    pub bytes: usize,
    pub server_names: Vec<EntryId>,
    /// The size of the active routes that respond with 404 for the Gateway's listeners.
    pub served_route_bytes: usize,
    /// The new server names that can wait, each with the name of its gogate listener and its size.
    pub postponable: Vec<(&'a str, &'a str, usize)>,
    /// The growth that cannot wait, such as a new port or client authentication.
    pub urgent_bytes: usize,
}

/// Compares the Gateways of `part` with the `served` entries. `document` is the JSON of `part`.
pub(super) fn gateway_growth<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    recent: &RecentEntries,
) -> BTreeMap<&'a Owner, GatewayGrowth<'a>> {
    let claimed: HashSet<_> =
        part.server_name_claims.iter().map(|claim| (&claim.listener, &claim.server_name)).collect();
    let mut lost_names = count_lost_server_names(part, served);
    let (mut gateways, mut owners) = (BTreeMap::<_, GatewayGrowth<'_>>::new(), HashMap::new());
    for (owner, listeners) in &part.gateway_listeners {
        let own = listeners.iter().filter(|name| !part.listeners_of_sets.contains(*name));
        for (listener, spec) in own.filter_map(|name| part.document.listeners.get_key_value(name)) {
            owners.insert(listener, &**owner);
            let growth = gateways.entry(&**owner).or_default();
            let port_bytes = bytes_without_server_names(&document["listeners"][listener]) + listener.len();
            growth.bytes += port_bytes;
            if recent.occupied_bytes_of(&EntryId::Listener(listener.clone()), served) == 0 {
                growth.urgent_bytes += port_bytes;
            }
            for name in spec.server_names.keys().filter(|name| !claimed.contains(&(listener, *name))) {
                let id = EntryId::ServerName { listener: listener.clone(), name: name.clone() };
                let entry_bytes = document["listeners"][listener]["server_names"][name].to_string().len();
                let occupied_bytes = recent.occupied_bytes_of(&id, served);
                let lost = lost_names.entry(namespace_of_entry(listener)).or_default();
                if occupied_bytes == 0 && *lost > 0 {
                    // A renamed listener takes the memory of its previous name.
                    *lost -= 1;
                } else if occupied_bytes == 0
                    && part.optional_server_names.contains(&(listener.clone(), name.clone()))
                {
                    growth.postponable.push((listener, name, entry_bytes + name.len()));
                } else {
                    growth.urgent_bytes += entry_bytes.saturating_sub(occupied_bytes);
                }
                growth.bytes += entry_bytes + name.len();
                growth.server_names.push(id);
            }
        }
    }
    for (index, route) in part.routes.iter().enumerate().filter(|(_, route)| route.owner.is_none()) {
        let owner = route.spec.listeners.first().and_then(|listener| owners.get(listener));
        let Some(growth) = owner.and_then(|owner| gateways.get_mut(owner)) else { continue };
        let route = &document["routes"][index];
        let bytes = route.to_string().len() + ENTRY_OVERHEAD_BYTES;
        growth.bytes += bytes;
        if served.has_match_of(route) {
            growth.served_route_bytes += bytes;
        } else {
            growth.urgent_bytes += bytes;
        }
    }
    gateways
}

fn bytes_without_server_names(listener: &Value) -> usize {
    let keys = listener.as_object().into_iter().flatten().filter(|(key, _)| *key != "server_names");
    keys.map(|(key, value)| key.len() + value.to_string().len()).sum()
}

/// Returns the number of served server names that `part` lacks, by the namespace of their Gateway.
fn count_lost_server_names<'a>(part: &Part, served: &'a ServedEntries) -> HashMap<&'a str, usize> {
    let mut counts = HashMap::new();
    for id in served.bytes.keys() {
        if let EntryId::ServerName { listener, name } = id
            && part.document.listeners.get(listener).is_none_or(|own| !own.server_names.contains_key(name))
        {
            *counts.entry(namespace_of_entry(listener)).or_default() += 1;
        }
    }
    counts
}
