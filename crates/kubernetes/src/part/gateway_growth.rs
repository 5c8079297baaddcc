//! Measures the Gateways and ListenerSets of a part, and the growth of their listeners.
//!
//! Leaving out such an object while it is served would remove the routes of every team that uses it. A limit therefore restricts only the
//! listeners that have grown, one by one.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use serde_json::Value;

use super::{
    names::namespace_of_entry,
    output::Part,
    postponed_routes::wider_hosts,
    recent_entries::RecentEntries,
    rejections::{ListenerRestriction, Rejections},
    served::{ENTRY_OVERHEAD_BYTES, EntryId, ServedEntries},
};
use crate::resources::{Kind, object::Owner};

/// The entries that the listeners of one Gateway or ListenerSet have in a part, without those of their routes. All sizes are in bytes.
#[derive(Default)]
pub(super) struct GatewayGrowth<'a> {
    /// Whether the active part has none of a Gateway's ports, or none of a ListenerSet's listeners. A new object is admitted or left out as a whole.
    pub is_new: bool,
    pub bytes: usize,
    pub server_names: Vec<EntryId>,
    /// The size of the active 404 routes that have no owner.
    pub served_route_bytes: usize,
    /// The new listeners that can wait, because no served route depends on them.
    pub postponable: Vec<ListenerGrowth<'a>>,
    /// The growth that should not wait, such as a new port, client authentication, or a listener to which served hosts move.
    pub urgent: Vec<ListenerGrowth<'a>>,
}

/// The growth of one listener of a Gateway or ListenerSet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListenerGrowth<'a> {
    /// The name of the gogate listener for the port.
    pub listener: &'a str,
    pub hostname: &'a str,
    pub bytes: usize,
    /// Whether the listener is postponed or closed if `bytes` exceed the memory budget or the limit of the part.
    pub restriction: ListenerRestriction,
}

impl ListenerGrowth<'_> {
    /// Returns `false` if the listener was already restricted.
    pub fn restrict(self, rejections: &mut Rejections) -> bool {
        rejections.restrict_listener(self.listener, self.hostname, self.restriction)
    }
}

/// Compares the Gateways and ListenerSets of `part` with the `served` entries. `document` is the JSON of `part`.
pub(super) fn gateway_growth<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    recent: &RecentEntries,
) -> BTreeMap<&'a Owner, GatewayGrowth<'a>> {
    let claims = part.server_name_claims.iter().filter(|claim| claim.owner.id.kind != Kind::ListenerSet);
    let mut comparison = Comparison {
        document,
        served,
        recent,
        claimed_names: claims.map(|claim| (&*claim.listener, &*claim.server_name)).collect(),
        lost_names: count_lost_server_names(part, served),
        fallbacks: fallbacks_by_listener(part, document, served, recent),
        growth: BTreeMap::new(),
        owners_in_use: HashSet::new(),
    };
    for (listener, hostnames) in &part.gateway_hostnames {
        if part.document.listeners.contains_key(listener) {
            comparison.measure_port(listener, hostnames);
        }
    }
    let Comparison { mut growth, owners_in_use, .. } = comparison;
    for (owner, own) in &mut growth {
        own.is_new = match part.gateway_listeners.get(*owner) {
            Some(ports) => {
                !ports.iter().any(|name| served.bytes.contains_key(&EntryId::Listener(name.clone())))
            }
            // A ListenerSet with plain HTTP may need no entries, and then the active part does not show whether it is served.
            None => !(owners_in_use.contains(owner) || own.postponable.is_empty() && own.urgent.is_empty()),
        };
    }
    growth
}

/// A route that responds with 404 for one host name of a Gateway.
struct Fallback<'a> {
    host: &'a str,
    bytes: usize,
    /// Whether the active part has the route's match, or had it recently.
    is_served: bool,
    has_owner: bool,
}

struct Comparison<'a, 's> {
    document: &'s Value,
    served: &'s ServedEntries,
    recent: &'s RecentEntries,
    /// The server names that count against routes, each after the name of its gogate listener.
    claimed_names: HashSet<(&'a str, &'a str)>,
    /// The number of served server names that the part lacks, by the namespace of their Gateway.
    lost_names: HashMap<&'s str, usize>,
    fallbacks: HashMap<&'a str, Vec<Fallback<'a>>>,
    growth: BTreeMap<&'a Owner, GatewayGrowth<'a>>,
    /// The objects of which the active part serves a listener.
    owners_in_use: HashSet<&'a Owner>,
}

/// The state of one listener in the active part, and the size of its entries in the new part.
#[derive(Default, Clone, Copy)]
struct ListenerState {
    /// Whether the active part has a server name or a 404 route for the listener.
    has_entries: bool,
    /// Whether the active part has routes for the listener's hosts.
    has_routes: bool,
    /// Whether the listener takes the memory of a server name that the part has lost.
    is_renamed: bool,
    bytes: usize,
    added_bytes: usize,
}

impl ListenerState {
    fn is_in_use(self) -> bool {
        self.has_entries || self.has_routes
    }

    /// A wider listener must not take over the hosts that are isolated from it today.
    fn restriction(self) -> ListenerRestriction {
        if self.has_entries { ListenerRestriction::Closed } else { ListenerRestriction::Postponed }
    }
}

type Hostnames = BTreeMap<String, Arc<Owner>>;
type ListenerStates<'a> = BTreeMap<&'a str, ListenerState>;

impl<'a> Comparison<'a, '_> {
    /// Divides the entries of one gogate listener among the owners of its `hostnames`.
    fn measure_port(&mut self, listener: &'a str, hostnames: &'a Hostnames) {
        let mut states = self.listener_states(listener, hostnames);
        for (hostname, state) in &mut states {
            self.measure_server_name((listener, hostname), &hostnames[*hostname], state);
        }
        let mut port_bytes =
            bytes_without_server_names(&self.document["listeners"][listener]) + listener.len();
        for Fallback { host, bytes, is_served, has_owner } in
            self.fallbacks.remove(listener).unwrap_or_default()
        {
            let Some(owner) = hostnames.get(host).filter(|_| !host.is_empty()) else {
                port_bytes += bytes;
                continue;
            };
            if is_served && !has_owner {
                self.growth.entry(owner).or_default().served_route_bytes += bytes;
            }
            let cause = if is_served { host } else { cause_of_fallback(host, &states) };
            let state = states.entry(cause).or_default();
            state.bytes += bytes;
            state.added_bytes += if is_served { 0 } else { bytes };
        }
        let is_new_port =
            self.recent.occupied_bytes_of(&EntryId::Listener(listener.to_owned()), self.served) == 0;
        let share_of_port = port_bytes.div_ceil(states.len().max(1));
        for (hostname, state) in states {
            let owner = &*hostnames[hostname];
            self.owners_in_use.extend(state.is_in_use().then_some(owner));
            let growth = self.growth.entry(owner).or_default();
            growth.bytes += state.bytes + share_of_port;
            let can_wait = !state.is_in_use() && !state.is_renamed && state.added_bytes > 0;
            let bytes = state.added_bytes + if is_new_port { share_of_port } else { 0 };
            let list = if can_wait { &mut growth.postponable } else { &mut growth.urgent };
            list.extend((bytes > 0).then_some(ListenerGrowth {
                listener,
                hostname,
                bytes,
                restriction: state.restriction(),
            }));
        }
    }

    fn listener_states(&self, listener: &str, hostnames: &'a Hostnames) -> ListenerStates<'a> {
        let mut states: ListenerStates<'_> =
            hostnames.keys().map(|name| (&**name, ListenerState::default())).collect();
        for host in self.served.hosts_of_listener(listener) {
            let narrowest =
                hostnames.get_key_value(host).map(|(name, _)| &**name).or_else(|| next_wider(host, &states));
            narrowest.inspect(|name| states.entry(name).or_default().has_routes = true);
        }
        // Every port has a 404 route without a host, whatever its listeners are.
        for fallback in self.fallbacks.get(listener).into_iter().flatten().filter(|own| !own.host.is_empty())
        {
            states.entry(fallback.host).and_modify(|state| state.has_entries = fallback.is_served);
        }
        states
    }

    fn measure_server_name(
        &mut self,
        (listener, hostname): (&'a str, &'a str),
        owner: &'a Owner,
        state: &mut ListenerState,
    ) {
        let Some(entry) = self.document["listeners"][listener]["server_names"].get(hostname) else { return };
        let id = EntryId::ServerName { listener: listener.to_owned(), name: hostname.to_owned() };
        let occupied_bytes = self.recent.occupied_bytes_of(&id, self.served);
        state.has_entries |= occupied_bytes > 0;
        if self.claimed_names.contains(&(listener, hostname)) {
            return;
        }
        let entry_bytes = entry.to_string().len();
        let bytes = entry_bytes + hostname.len();
        match self.lost_names.get_mut(namespace_of_entry(listener)).filter(|lost| **lost > 0) {
            _ if occupied_bytes > 0 => state.added_bytes += entry_bytes.saturating_sub(occupied_bytes),
            Some(lost) => (*lost, state.is_renamed) = (*lost - 1, true),
            None => state.added_bytes += bytes,
        }
        state.bytes += bytes;
        self.growth.entry(owner).or_default().server_names.push(id);
    }
}

/// Returns the narrowest listener that covers `host`, other than the listener for `host` itself.
fn next_wider<'a>(host: &str, states: &ListenerStates<'a>) -> Option<&'a str> {
    let mut wider = wider_hosts(host).filter(|name| name != host);
    wider.find_map(|name| states.get_key_value(&*name)).map(|(name, _)| *name)
}

/// Returns the listener whose addition has made a new 404 route for `host` necessary. That is the listener for `host` or a wider one,
/// which may belong to another team.
fn cause_of_fallback<'a>(host: &'a str, states: &ListenerStates<'a>) -> &'a str {
    next_wider(host, states)
        .filter(|wider| states[host].is_in_use() && !states[wider].is_in_use())
        .unwrap_or(host)
}

fn fallbacks_by_listener<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    recent: &RecentEntries,
) -> HashMap<&'a str, Vec<Fallback<'a>>> {
    let mut fallbacks = HashMap::<_, Vec<_>>::new();
    for (index, route) in part.routes.iter().enumerate().filter(|(_, route)| route.is_fallback()) {
        let (Some(listener), json) = (route.spec.listeners.first(), &document["routes"][index]) else {
            continue;
        };
        fallbacks.entry(&**listener).or_default().push(Fallback {
            host: route.host(),
            bytes: json.to_string().len() + ENTRY_OVERHEAD_BYTES,
            is_served: served.has_match_of(json) || recent.has_match_of(json),
            has_owner: route.owner.is_some(),
        });
    }
    fallbacks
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
