//! Distinguishes the objects that the gateway already serves from those that need new capacity.
//!
//! The comparison uses only the active part as the gateway reports it, so that a restarted controller comes to the same result.

use std::{
    collections::{HashMap, HashSet},
    hash::Hash,
};

use serde_json::{Value, json};

use super::{
    names::namespace_of_entry,
    output::{Part, ServerNameClaim},
    postponed_routes::wider_hosts,
};
use crate::resources::object::Owner;

/// The gateway stores an entry with about this many bytes more than its JSON has, most of them for the name of the part.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 24;

/// The objects of one namespace may grow by this many bytes in one change before they compete with the new objects.
const MODEST_GROWTH_BYTES_MAX: usize = 64 << 10;

/// How an object compares with its version in the active part. The earlier variants take precedence at a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Growth {
    None,
    Modest,
    Large,
    New,
}

impl Growth {
    /// Returns whether the gateway already serves the object at about its present size.
    pub fn is_served(self) -> bool {
        self <= Self::Modest
    }
}

/// Identifies the entries that an object has in a part, independently of their content.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum EntryId {
    /// The routes with this label, and the policies and services that they use.
    Routes(String),
    /// A listener, without the entries of its server names.
    Listener(String),
    ServerName {
        listener: String,
        name: String,
    },
}

/// The sizes of the active part's routes, listeners and server names, and its regular expressions.
#[derive(Default)]
pub(crate) struct ServedEntries {
    pub(super) bytes: HashMap<EntryId, usize>,
    routes_by_label: HashMap<EntryId, LabelledRoutes>,
    /// The label and the size of each route, by the route's listeners and match.
    pub(super) matches: HashMap<String, (EntryId, usize)>,
    /// The keys of `matches` whose routes respond with 404.
    not_found_matches: HashSet<String>,
    server_names: HashSet<String>,
    /// The namespaces that have routes for each host pattern, by listener.
    hosts_by_listener: HashMap<String, NamespacesByHost>,
    /// Each `path_regex` with its host, which is empty for a route without a host.
    expressions: HashSet<(String, String)>,
}

type NamespacesByHost = HashMap<String, HashSet<String>>;

/// The active routes that have the same label, and therefore the same object.
#[derive(Default)]
struct LabelledRoutes {
    count: usize,
    forwarding_count: usize,
    /// The host patterns. A route without a host has the empty pattern.
    hosts: HashSet<String>,
}

impl ServedEntries {
    pub fn of(active: &Value) -> Self {
        let listeners = active["listeners"].as_object().into_iter().flat_map(|all| all.values());
        let server_names = listeners.filter_map(|listener| listener["server_names"].as_object());
        let expression = |route: &Value| {
            Some((host_of(route).to_owned(), route["match"]["path_regex"].as_str()?.to_owned()))
        };
        let (mut routes_by_label, mut matches) = (HashMap::<_, LabelledRoutes>::new(), HashMap::new());
        for route in items(&active["routes"]) {
            let Some(label) = label_of(route) else { continue };
            matches.insert(match_of(route), (label.clone(), bytes_of_route(route)));
            let routes = routes_by_label.entry(label).or_default();
            routes.count += 1;
            routes.forwarding_count += usize::from(has_service(route));
            routes.hosts.insert(host_of(route).to_owned());
        }
        let mut bytes = route_bytes(active, |_, label| Some(label));
        for (name, listener) in members(&active["listeners"]) {
            bytes.extend(listener_bytes(name, listener));
        }
        Self {
            bytes,
            routes_by_label,
            matches,
            not_found_matches: items(&active["routes"])
                .filter(|route| is_not_found(route))
                .map(match_of)
                .collect(),
            hosts_by_listener: hosts_by_listener(active),
            expressions: items(&active["routes"]).filter_map(expression).collect(),
            server_names: server_names.flat_map(|entries| entries.keys().cloned()).collect(),
        }
    }

    /// Returns the host patterns of a listener's routes. The routes that respond with 404 do not count.
    pub(super) fn hosts_of_listener(&self, listener: &str) -> impl Iterator<Item = &str> {
        self.hosts_by_listener.get(listener).into_iter().flatten().map(|(host, _)| host.as_str())
    }

    /// Returns those of a listener's host patterns for which `namespace` has routes.
    pub fn hosts_of_namespace(&self, listener: &str, namespace: &str) -> impl Iterator<Item = &str> {
        let all = self.hosts_by_listener.get(listener).into_iter().flatten();
        all.filter(move |(_, namespaces)| namespaces.contains(namespace)).map(|(host, _)| host.as_str())
    }

    /// Returns whether the active part isolates `hostname` on a listener, with a server name or with a route that accepts all requests.
    pub(super) fn isolates(&self, listener: &str, hostname: &str) -> bool {
        let id = EntryId::ServerName { listener: listener.to_owned(), name: hostname.to_owned() };
        self.bytes.contains_key(&id)
            || self.matches.contains_key(&match_at_host(&json!({ "listeners": [listener] }), hostname))
    }

    /// Returns whether an active route differs from `route` only in having a wider host pattern. The routes that respond with 404 do not count.
    pub(super) fn has_wider_match_of(&self, route: &Value) -> bool {
        let mut wider = wider_hosts(host_of(route)).map(|host| match_at_host(route, &host));
        wider.any(|own| self.matches.contains_key(&own) && !self.not_found_matches.contains(&own))
    }

    /// Returns whether an active route has the listeners and the match of `route`, whatever its name.
    pub(super) fn has_match_of(&self, route: &Value) -> bool {
        self.matches.contains_key(&match_of(route))
    }

    pub(super) fn route_count(&self, id: &EntryId) -> usize {
        self.routes_by_label.get(id).map_or(0, |routes| routes.count)
    }

    /// Returns the number of matches that one object has in the active part, and that its `routes` no longer have or no longer forward.
    pub(super) fn lost_matches(&self, routes: &[&Value]) -> usize {
        let active = labels_of(routes).into_iter().filter_map(|label| self.routes_by_label.get(&label));
        let (all, forwarding) =
            active.fold((0, 0), |sums, own| (sums.0 + own.count, sums.1 + own.forwarding_count));
        let retained: Vec<_> = routes.iter().filter(|route| self.has_match_of(route)).collect();
        let still_forwarding = retained.iter().filter(|route| has_service(route)).count();
        usize::max(all.saturating_sub(retained.len()), forwarding.saturating_sub(still_forwarding))
    }

    /// Returns the host patterns that the object with these `routes` has in the active part.
    pub(super) fn hosts_of(&self, routes: &[&Value]) -> HashSet<&str> {
        let active = labels_of(routes).into_iter().filter_map(|label| self.routes_by_label.get(&label));
        active.flat_map(|own| own.hosts.iter().map(String::as_str)).collect()
    }

    pub(super) fn has_expression(&self, host: Option<&str>, regex: &str) -> bool {
        self.expressions.contains(&(host.unwrap_or_default().to_owned(), regex.to_owned()))
    }

    /// Returns the growth of each object that has entries in `part`, and the bytes that it has added. `document` is the JSON of that part.
    pub(super) fn growth_by_owner<'a>(
        &self,
        part: &'a Part,
        document: &Value,
    ) -> HashMap<&'a Owner, (Growth, usize)> {
        let by_label =
            route_bytes(document, |index, label| Some((part.routes[index].owner.as_deref()?, label)));
        let routes = by_label
            .into_iter()
            .map(|((owner, label), bytes)| (owner, bytes, self.bytes.get(&label).copied().unwrap_or(0)));
        let server_names = part.server_name_claims.iter().map(|claim| {
            let bytes = claimed_bytes(document, claim);
            (&*claim.owner, bytes, if self.server_names.contains(&claim.server_name) { bytes } else { 0 })
        });
        let mut totals = HashMap::<&Owner, (usize, usize)>::new();
        for (owner, bytes, active_bytes) in routes.chain(server_names) {
            let (new, active) = totals.entry(owner).or_default();
            *new += bytes;
            *active += active_bytes;
        }
        // A renamed rule or object has another label, but the same matches.
        let mut matched = HashMap::<&Owner, usize>::new();
        for (own, route) in part.routes.iter().zip(items(&document["routes"])) {
            if let Some(owner) =
                own.owner.as_deref().filter(|_| has_service(route) && self.has_match_of(route))
            {
                *matched.entry(owner).or_default() += bytes_of_route(route);
            }
        }
        for (owner, bytes) in matched {
            totals.entry(owner).and_modify(|(_, active)| *active = bytes.max(*active));
        }
        let mut objects: Vec<_> = totals
            .into_iter()
            .map(|(owner, (new, active))| (new.saturating_sub(active), owner, active))
            .collect();
        objects.sort_unstable();
        let mut by_namespace = HashMap::<&str, usize>::new();
        let classify = |(added, owner, active): (usize, &'a Owner, usize)| {
            if active == 0 {
                return (owner, (Growth::New, added));
            }
            let of_namespace = by_namespace.entry(&owner.id.name.namespace).or_default();
            *of_namespace += added;
            let growth = match *of_namespace {
                0 => Growth::None,
                1..=MODEST_GROWTH_BYTES_MAX => Growth::Modest,
                _ => Growth::Large,
            };
            (owner, (growth, added))
        };
        objects.into_iter().map(classify).collect()
    }
}

/// Returns the listeners of each Gateway with all their server names, and the server names that each other object has added. `document`
/// is the JSON of `part`.
pub(super) fn listener_entries_by_owner<'a>(
    part: &'a Part,
    document: &Value,
) -> HashMap<&'a Owner, Vec<EntryId>> {
    let mut entries = HashMap::<&Owner, Vec<EntryId>>::new();
    for (owner, names) in &part.gateway_listeners {
        let sizes = names.iter().flat_map(|name| listener_bytes(name, &document["listeners"][name]));
        entries.entry(owner).or_default().extend(sizes.map(|(id, _)| id));
    }
    for ServerNameClaim { listener, server_name, owner } in &part.server_name_claims {
        let id = EntryId::ServerName { listener: listener.clone(), name: server_name.clone() };
        entries.entry(owner).or_default().push(id);
    }
    entries
}

/// Divides the size of a listener among the listener itself and its server names.
fn listener_bytes(name: &str, listener: &Value) -> Vec<(EntryId, usize)> {
    let id =
        |server_name: &String| EntryId::ServerName { listener: name.to_owned(), name: server_name.clone() };
    let server_names = members(&listener["server_names"]);
    let mut sizes: Vec<_> = server_names.map(|(name, entry)| (id(name), entry.to_string().len())).collect();
    let own_bytes = listener.to_string().len() - sizes.iter().map(|(_, bytes)| bytes).sum::<usize>();
    sizes.push((EntryId::Listener(name.to_owned()), own_bytes));
    sizes
}

fn hosts_by_listener(document: &Value) -> HashMap<String, NamespacesByHost> {
    let mut by_listener = HashMap::<_, NamespacesByHost>::new();
    for route in items(&document["routes"]).filter(|route| !is_not_found(route)) {
        for listener in items(&route["listeners"]).filter_map(Value::as_str) {
            let namespaces =
                by_listener.entry(listener.to_owned()).or_default().entry(host_of(route).to_owned());
            namespaces
                .or_default()
                .extend(route["name"].as_str().map(|name| namespace_of_entry(name).to_owned()));
        }
    }
    by_listener
}

fn claimed_bytes(document: &Value, claim: &ServerNameClaim) -> usize {
    document["listeners"][&claim.listener]["server_names"][&claim.server_name].to_string().len()
}

fn is_not_found(route: &Value) -> bool {
    route["respond"]["status"] == 404
}

fn has_service(route: &Value) -> bool {
    !route["service"].is_null() || !route["split"].is_null()
}

fn host_of(route: &Value) -> &str {
    route["match"]["host"].as_str().unwrap_or_default()
}

/// Returns the listeners and the match of a route, without `path_rank`, which the routes of other teams can change.
pub(super) fn match_of(route: &Value) -> String {
    match_at_host(route, host_of(route))
}

/// Returns the [`match_of`] a route that differs from `route` only in its host.
fn match_at_host(route: &Value, host: &str) -> String {
    let conditions =
        members(&route["match"]).filter(|(key, _)| !matches!(key.as_str(), "host" | "path_rank"));
    let conditions: String = conditions.map(|(key, value)| format!(" {key}{value}")).collect();
    format!("{}{host}{conditions}", route["listeners"])
}

/// Returns the size of a route without `path_rank`. That key needs no memory, so a change of it does not count as growth.
pub(super) fn bytes_of_route(route: &Value) -> usize {
    let rank = route["match"].get("path_rank");
    route.to_string().len() - rank.map_or(0, |rank| r#","path_rank":"#.len() + rank.to_string().len())
}

/// Returns the name of a route without the hash. It contains the name of the route's object.
pub(super) fn label_of(route: &Value) -> Option<EntryId> {
    Some(EntryId::Routes(route["name"].as_str()?.rsplit_once('.')?.0.to_owned()))
}

pub(super) fn labels_of(routes: &[&Value]) -> HashSet<EntryId> {
    routes.iter().filter_map(|route| label_of(route)).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Adds up the sizes of a document's routes, with the policies and services that they use. `group_of` receives the index of a route
/// and its label.
fn route_bytes<G: Clone + Eq + Hash>(
    document: &Value,
    group_of: impl Fn(usize, EntryId) -> Option<G>,
) -> HashMap<G, usize> {
    let (mut sizes, mut counted) = (HashMap::<G, usize>::new(), HashSet::new());
    for (index, route) in items(&document["routes"]).enumerate() {
        let Some(group) = label_of(route).and_then(|label| group_of(index, label)) else { continue };
        let mut bytes = bytes_of_route(route);
        for target in items(&route["split"]).chain([route]) {
            let policies = items(&target["policies"]).map(|name| ("policies", name));
            for (section, name) in policies.chain([("services", &target["service"])]) {
                if let Some(name) =
                    name.as_str().filter(|name| counted.insert((group.clone(), section, *name)))
                {
                    bytes += document[section][name].to_string().len();
                }
            }
        }
        *sizes.entry(group).or_default() += bytes;
    }
    sizes
}
