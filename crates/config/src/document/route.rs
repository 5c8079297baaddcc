//! `routes`: which requests go where.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use http::HeaderName;

use super::{
    super::{
        field::{Field, Section},
        kind::{BOOLEAN, By, List, NAME, TIMEOUT, inner, judged, later, list},
        path_regex::Automaton,
        table::{Table, open, section},
    },
    action::{self, Action, Mirror, Redirect, Respond, SPLIT},
    hidden,
    listener::{Listener, inherited_lists},
    ownership::{self, PART},
    policy::Policy,
    retries::Retries,
    route_match::{Hosts, Match, MatchKeys, PathPattern, matches},
    route_policies::{POLICIES, read_for_route},
    service::Service,
    subset::{self, SUBSET, Subset},
    values::undeclared,
};

section! {
    /// The keys of a route.
    pub(crate) struct RouteKeys => RouteSpec {
        /// Unique in the document.
        name: Option<String> = open(NAME).required("add name: with a name of its own").or_none(),
        /// Where the route applies; by default on every HTTP listener.
        listeners: () as Vec<String> = open(later(LISTENERS)).or_empty(),
        /// Which requests it selects; by default all.
        r#match: () as Option<super::route_match::MatchSpec> = open(later(inner::<MatchKeys>())).or_empty(),
        /// Sends requests to this service.
        service: Option<String> = open(NAME),
        /// Only to these of the service's registered instances.
        subset: Option<Subset> as Option<subset::SubsetSpec> = open(SUBSET),
        /// Distributes requests over several services.
        split: () as Vec<action::ShareSpec> = open(later(SPLIT)).or_empty(),
        /// Redirects the client.
        redirect: Option<Redirect> = open(inner()),
        /// Responds without a service.
        respond: Option<Respond> = open(judged(action::respond)),
        /// Sends a copy of requests to another service.
        mirror: Option<Mirror> = open(inner()),
        /// Names of policies that apply.
        policies: () as Vec<String> = open(later(POLICIES)).or_empty(),
        /// Names of policies of its listeners that do not apply.
        without: () as Vec<String> = open(later(POLICIES)).or_empty(),
        /// Accepts paths with `%2F`.
        allow_encoded_slash: bool = open(BOOLEAN).or("false"),
        /// Until the head of the response, retries included; by default the service's `timeouts.request`.
        timeout: Option<Duration> = open(TIMEOUT),
        /// Sends failed requests again.
        retries: Option<Retries> = open(inner()),
        /// The part of the document that it belongs to; by default `default`.
        part: () as Option<String> = open(PART).or_empty(),
    }
}

const LISTENERS: List<By<String>> = list("listener names", NAME).not_empty(
    "the list is empty, so the route could not be reached",
    "leave `listeners` out for every HTTP listener, or name one",
);

/// Which requests go where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Unique in the document.
    pub name: String,
    /// Names of listeners; empty means every HTTP listener.
    pub listeners: Vec<String>,
    /// Which requests.
    pub matches: Match,
    /// What happens to them.
    pub action: Action,
    /// A copy of some of them.
    pub mirror: Option<Mirror>,
    /// Whether a path with an encoded slash is accepted.
    pub allow_encoded_slash: bool,
    /// Names of policies; the data plane has its own order for what they do.
    pub policies: Vec<String>,
    /// Names of policies of its listeners that it does not have.
    pub without: Vec<String>,
    /// Header fields by which some route tells this one's services who it is: no client may send them.
    pub reserved_fields: Arc<[HeaderName]>,
    /// With `path_regex`: the expressions of its host, held so that a routing table need not build them again.
    pub automaton: Option<Arc<Automaton>>,
    /// Bounds the whole of a request up to the response's head; overrides the service's `timeouts.request`.
    pub timeout: Option<Duration>,
    /// When a request is sent again; none: only where it never left.
    pub retries: Option<Retries>,
}

// === impl Route ===

impl Route {
    /// Whether it takes requests of the HTTP listener of this name.
    #[must_use]
    pub fn is_on(&self, listener: &str) -> bool {
        self.listeners.is_empty() || self.listeners.iter().any(|name| name == listener)
    }

    /// Names of its policies on a listener that has these: the listener's first, each once.
    pub fn policies_with<'a>(&'a self, inherited: &'a [String]) -> impl Iterator<Item = &'a String> {
        let own = self.policies.iter().filter(|name| !inherited.contains(name));
        inherited.iter().filter(|name| !self.without.contains(name)).chain(own)
    }

    /// The services that its requests, and their copies, are sent to.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        let mirror = self.mirror.as_ref().map(|mirror| &mirror.service);
        self.action.services().chain(mirror)
    }

    /// From now on it takes the same requests and refuses them, without asking anybody.
    pub fn refuse_all(&mut self) {
        self.action = Action::Unavailable;
        self.mirror = None;
        self.policies.clear();
    }
}

// === reading ===

pub(super) fn routes(
    top: &Section<'_>,
    listeners: &BTreeMap<String, Listener>,
    services: &BTreeMap<String, Service>,
    policies: &BTreeMap<String, Policy>,
    subsets: &mut subset::Named,
) -> Vec<Route> {
    let Some(field) = top.get("routes") else { return Vec::new() };
    let items = field.list("routes").unwrap_or_default();
    let http = listeners.values().filter(|listener| listener.is_http()).count();
    if http == 0 && !items.is_empty() {
        let kind = if listeners.is_empty() { "listener" } else { "listener for HTTP" };
        let suggestion = "add listeners: { web: { address: \"0.0.0.0:8080\" } }";
        field.problem(format!("no {kind} is declared, so no route can be reached"), Some(suggestion.into()));
    }
    let everywhere = inherited_lists(&[], listeners);
    let mut routes = Vec::with_capacity(items.len());
    let mut places = Vec::with_capacity(items.len());
    let mut names: HashMap<String, usize> = HashMap::new();
    for item in items {
        let before = item.report.len();
        let Some(section) = item.section(RouteKeys::keys()) else { continue };
        let Some(mut keys) = RouteKeys::read(&section) else { continue };
        let line = item.node.place.line;
        if let Some(line) = keys.name.as_ref().and_then(|name| names.insert(name.clone(), line)) {
            let problem = format!("another route has this name, on line {line}");
            let name = section.get("name").unwrap_or(&item);
            name.problem(problem, Some("give each route a name of its own".into()));
        }
        let subset = keys.subset.take();
        let mut route = route(keys, &section, listeners, &everywhere, services, policies);
        if let Some(route) = &mut route {
            action::name_subsets(&mut route.action, subset.as_ref(), &section, subsets);
        }
        // A match that was read with problems is not what the operator meant, so it is not compared.
        if item.report.len() != before {
            continue;
        }
        let Some(route) = route else { continue };
        circle(&item, &route);
        routes.push(route);
        places.push(item);
    }
    let all = routes.iter().zip(&places).map(|(route, field)| hidden::Route {
        name: &route.name,
        listeners: &route.listeners,
        matches: &route.matches,
        field,
    });
    let all: Vec<_> = all.collect();
    if ownership::report(&all) {
        hidden::report(&all, http);
    }
    expressions(&mut routes, &places);
    routes
}

/// `everywhere`: the lists of policies that a route inherits if it names no listener.
fn route(
    keys: RouteKeys,
    section: &Section<'_>,
    declared: &BTreeMap<String, Listener>,
    everywhere: &BTreeMap<&[String], &str>,
    services: &BTreeMap<String, Service>,
    policies: &BTreeMap<String, Policy>,
) -> Option<Route> {
    let action = action::action(section, keys.service, keys.redirect, keys.respond, services);
    if let Some(field) = section.get("mirror") {
        action::check_mirror(field, keys.mirror.as_ref(), action.as_ref(), services);
    }
    let allow_encoded_slash = keys.allow_encoded_slash;
    let matches = section.get("match").and_then(|field| matches(field, allow_encoded_slash));
    let listeners = section.get("listeners").map(|field| route_listeners(field, declared));
    let inherited = listeners.as_ref().map(|names| inherited_lists(names, declared));
    let (policies, without) = read_for_route(section, inherited.as_ref().unwrap_or(everywhere), policies);
    Some(Route {
        name: keys.name?,
        listeners: listeners.unwrap_or_default(),
        matches: matches.unwrap_or_default(),
        action: action?,
        mirror: keys.mirror,
        allow_encoded_slash,
        policies,
        without,
        reserved_fields: Arc::default(),
        automaton: None,
        timeout: keys.timeout,
        retries: keys.retries,
    })
}

fn route_listeners(field: &Field<'_>, declared: &BTreeMap<String, Listener>) -> Vec<String> {
    let items = LISTENERS.items(field).unwrap_or_default();
    let mut names: Vec<String> = Vec::with_capacity(items.len());
    for item in items {
        let Some(name) = item.name() else { continue };
        let Some(listener) = declared.get(name) else {
            undeclared(&item, "listener", name, declared, "declare it under `listeners`");
            continue;
        };
        if !listener.is_http() {
            let suggestion = "name an `http` listener; the listener itself says where its streams go";
            item.problem(
                format!("`{name}` is not a listener for HTTP, so it has no routes"),
                Some(suggestion.into()),
            );
        } else if names.iter().any(|n| n == name) {
            item.problem(format!("`{name}` is in the list already"), Some("remove it".into()));
        } else {
            names.push(name.to_owned());
        }
    }
    names
}

/// A redirect that sends a client to where it is.
fn circle(item: &Field<'_>, route: &Route) {
    let Action::Redirect(redirect) = &route.action else { return };
    let exact = match &route.matches.path {
        PathPattern::Exact(path) if route.matches.query.is_empty() => Some(path.as_str()),
        _ => None,
    };
    // A policy may have changed the path.
    if route.policies.is_empty() && action::leads_back(redirect, exact) {
        let suggestion = "name another scheme, host or path in `redirect.to`".into();
        item.problem("the redirect leads back to this route, over and over", Some(suggestion));
    }
}

/// Puts the regular expressions of each host together, or reports that they cannot be.
fn expressions(routes: &mut [Route], places: &[Field<'_>]) {
    let mut hosts: HashMap<Hosts<'_>, Vec<(usize, &str)>> = HashMap::new();
    for (place, route) in routes.iter().enumerate() {
        if let PathPattern::Regex(text) = &route.matches.path {
            hosts.entry(route.matches.hosts()).or_default().push((place, text));
        }
    }
    let mut built = Vec::new();
    for expressions in hosts.values() {
        // As the routing table has them: each where it is first written.
        let mut seen = HashSet::new();
        let texts: Vec<&str> =
            expressions.iter().map(|(_, text)| *text).filter(|text| seen.insert(*text)).collect();
        if let Ok(automaton) = Automaton::of(&texts) {
            built.extend(expressions.iter().map(|(place, _)| (*place, Arc::clone(&automaton))));
        } else if let Some((last, _)) = expressions.last() {
            let problem = "the regular expressions of this host are too large together";
            places[*last].problem(problem, Some("use `path_prefix` where it is enough".into()));
        }
    }
    for (place, automaton) in built {
        routes[place].automaton = Some(automaton);
    }
}
