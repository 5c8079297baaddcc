//! Measures the Gateways of a part, and the growth of their listeners.
//!
//! Leaving out a Gateway that is already served would remove the routes of every team that uses it. A limit therefore restricts only the
//! listeners that have grown, one by one.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::{
    names::namespace_of_entry,
    output::{Nesting, Part},
    postponed_routes::wider_hosts,
    recent_entries::RecentEntries,
    rejections::{ListenerRestriction, Rejections},
    served::{ENTRY_OVERHEAD_BYTES, EntryId, ServedEntries},
};
use crate::resources::object::Owner;

/// The entries that one Gateway has in a part, without those of its ListenerSets and routes. All sizes are in bytes.
#[derive(Default)]
pub(super) struct GatewayGrowth<'a> {
    /// Whether the active part has none of the Gateway's ports. A new Gateway is admitted or left out as a whole.
    pub is_new: bool,
    pub bytes: usize,
    pub server_names: Vec<EntryId>,
    /// The size of the active routes that respond with 404 for the Gateway's listeners.
    pub served_route_bytes: usize,
    /// The new listeners that can wait, because no wider listener would receive their requests.
    pub postponable: Vec<ListenerGrowth<'a>>,
    /// The growth that should not wait, such as a new port, client authentication, or a listener below a wildcard.
    pub urgent: Vec<ListenerGrowth<'a>>,
}

/// The growth of one listener of a Gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListenerGrowth<'a> {
    /// The name of the gogate listener for the port.
    pub listener: &'a str,
    pub hostname: &'a str,
    pub bytes: usize,
    /// What happens to the listener if its growth does not fit.
    pub restriction: ListenerRestriction,
}

impl ListenerGrowth<'_> {
    /// Returns `false` if the listener was already restricted.
    pub fn restrict(self, rejections: &mut Rejections) -> bool {
        rejections.restrict_listener(self.listener, self.hostname, self.restriction)
    }
}

/// Compares the Gateways of `part` with the `served` entries. `document` is the JSON of `part`.
pub(super) fn gateway_growth<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    recent: &RecentEntries,
) -> BTreeMap<&'a Owner, GatewayGrowth<'a>> {
    let claims = part.server_name_claims.iter();
    let mut comparison = Comparison {
        document,
        served,
        recent,
        claimed_names: claims.map(|claim| (&*claim.listener, &*claim.server_name)).collect(),
        lost_names: count_lost_server_names(part, served),
        fallbacks: fallbacks_by_listener(part, document, served),
    };
    let mut gateways = BTreeMap::new();
    for (owner, listeners) in &part.gateway_listeners {
        let is_served = |name: &String| served.bytes.contains_key(&EntryId::Listener(name.clone()));
        let mut growth =
            GatewayGrowth { is_new: !listeners.iter().any(is_served), ..GatewayGrowth::default() };
        for listener in listeners.iter().filter(|name| part.document.listeners.contains_key(*name)) {
            if let Some(hostnames) = part.gateway_hostnames.get(listener) {
                comparison.measure_port(listener, hostnames, &mut growth);
            }
        }
        gateways.extend((growth.bytes > 0).then_some((&**owner, growth)));
    }
    gateways
}

/// A route that responds with 404 for one host name of a Gateway.
struct Fallback<'a> {
    host: &'a str,
    bytes: usize,
    is_served: bool,
}

struct Comparison<'a, 's> {
    document: &'s Value,
    served: &'s ServedEntries,
    recent: &'s RecentEntries,
    /// The server names that count against other objects, each after the name of its gogate listener.
    claimed_names: HashSet<(&'a str, &'a str)>,
    /// The number of served server names that the part lacks, by the namespace of their Gateway.
    lost_names: HashMap<&'s str, usize>,
    fallbacks: HashMap<&'a str, Vec<Fallback<'a>>>,
}

/// The state of one listener in the active part, and the bytes that it adds.
#[derive(Default, Clone, Copy)]
struct ListenerState {
    /// Whether the active part has a server name or a 404 route for the listener.
    has_entries: bool,
    /// Whether the active part has routes for the listener's hosts.
    has_routes: bool,
    has_routes_with_policies: bool,
    urgent_bytes: usize,
}

impl ListenerState {
    fn is_in_use(self) -> bool {
        self.has_entries || self.has_routes
    }

    /// A wider listener must not take over hosts that are isolated or protected today.
    fn restriction(self) -> ListenerRestriction {
        if self.has_entries || self.has_routes_with_policies {
            ListenerRestriction::Closed
        } else {
            ListenerRestriction::Postponed
        }
    }
}

type ListenerStates<'a> = BTreeMap<&'a str, ListenerState>;

impl<'a> Comparison<'a, '_> {
    /// Adds the entries of one gogate listener to `growth`. `hostnames` are those of the Gateway's own listeners on that port.
    fn measure_port(
        &mut self,
        listener: &'a str,
        hostnames: &'a BTreeMap<String, Nesting>,
        growth: &mut GatewayGrowth<'a>,
    ) {
        let mut states = self.listener_states(listener, hostnames);
        let mut port_bytes =
            bytes_without_server_names(&self.document["listeners"][listener]) + listener.len();
        growth.bytes += port_bytes;
        for (hostname, state) in &mut states {
            self.measure_server_name((listener, hostname), hostnames[*hostname], state, growth);
        }
        for Fallback { host, bytes, is_served } in self.fallbacks.remove(listener).unwrap_or_default() {
            growth.bytes += bytes;
            if is_served {
                growth.served_route_bytes += bytes;
            } else if host.is_empty() {
                port_bytes += bytes;
            } else if let Some(cause) = cause_of_fallback(host, &states).and_then(|own| states.get_mut(own)) {
                cause.urgent_bytes += bytes;
            }
        }
        let is_new_port =
            self.recent.occupied_bytes_of(&EntryId::Listener(listener.to_owned()), self.served) == 0;
        let share_of_port = if is_new_port { port_bytes.div_ceil(states.len()) } else { 0 };
        for (hostname, state) in states {
            let (bytes, restriction) = (state.urgent_bytes + share_of_port, state.restriction());
            growth.urgent.extend((bytes > 0).then_some(ListenerGrowth {
                listener,
                hostname,
                bytes,
                restriction,
            }));
        }
    }

    fn listener_states(
        &self,
        listener: &str,
        hostnames: &'a BTreeMap<String, Nesting>,
    ) -> ListenerStates<'a> {
        let mut states: ListenerStates<'_> =
            hostnames.keys().map(|name| (&**name, ListenerState::default())).collect();
        for (host, has_policies) in self.served.hosts_of_listener(listener) {
            let mut names = [host.to_owned()].into_iter().chain(wider_hosts(host));
            let narrowest = names.find(|name| hostnames.contains_key(name));
            if let Some(state) = narrowest.and_then(|name| states.get_mut(&*name)) {
                state.has_routes = true;
                state.has_routes_with_policies |= has_policies;
            }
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
        nesting: Nesting,
        state: &mut ListenerState,
        growth: &mut GatewayGrowth<'a>,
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
        let lost = self.lost_names.get_mut(namespace_of_entry(listener)).filter(|lost| **lost > 0);
        match lost {
            // A renamed listener takes the memory of its previous name.
            Some(lost) if occupied_bytes == 0 => *lost -= 1,
            None if occupied_bytes == 0 && nesting == Nesting::Outermost => {
                let restriction = ListenerRestriction::Postponed;
                growth.postponable.push(ListenerGrowth { listener, hostname, bytes, restriction });
            }
            _ => state.urgent_bytes += entry_bytes.saturating_sub(occupied_bytes),
        }
        growth.bytes += bytes;
        growth.server_names.push(id);
    }
}

/// Returns the listener whose addition has made a new 404 route for `host` necessary, which is the listener for `host` or a wider one.
/// Returns `None` if a ListenerSet has added the wider listener, because the Gateway's listeners are not at fault then.
fn cause_of_fallback<'a>(host: &'a str, states: &ListenerStates<'a>) -> Option<&'a str> {
    if !states.get(host)?.is_in_use() {
        return Some(host);
    }
    let mut wider = wider_hosts(host).filter(|name| name != host);
    let (name, state) = wider.find_map(|name| states.get_key_value(&*name))?;
    Some(if state.is_in_use() { host } else { name })
}

fn fallbacks_by_listener<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
) -> HashMap<&'a str, Vec<Fallback<'a>>> {
    let mut fallbacks = HashMap::<_, Vec<_>>::new();
    for (index, route) in part.routes.iter().enumerate().filter(|(_, route)| route.owner.is_none()) {
        let (Some(listener), json) = (route.spec.listeners.first(), &document["routes"][index]) else {
            continue;
        };
        fallbacks.entry(&**listener).or_default().push(Fallback {
            host: route.host(),
            bytes: json.to_string().len() + ENTRY_OVERHEAD_BYTES,
            is_served: served.has_match_of(json),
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
