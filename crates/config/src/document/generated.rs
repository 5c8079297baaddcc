//! Entries that a source such as Docker generates, and that are added to a parsed document instead of its text.
//!
//! The entries are validated in small fragments, so that a change costs the validation of one fragment only.
//! A generated route never takes a request that the document routes by host, except from a wildcard fallback.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use super::{
    Document, DocumentSpec, add_subset_services, hidden, hosts, identity,
    listener::{ListenerSpec, Protocol},
    policy::PolicyKind,
    route::{self, Route},
    route_match::Match,
    set_default_probe_hosts,
    subset::{Subset, SubsetCollector, declared_name},
    tls::ListenerTlsSpec,
};
use crate::{
    address::HostPattern,
    collect::CollectBTree,
    docker::{UNASSIGNED_SERVICE, is_udp_service_name},
    field::{Field, Section},
    problem::Report,
    spec_value::ToYaml,
    table::Table,
};

/// Validated routes, with the services, policies and budgets that were generated for them.
#[derive(Debug)]
pub struct Fragment {
    /// The entries before validation.
    pub spec: DocumentSpec,
    entries: Document,
}

/// A destination for a TCP or UDP listener that names no service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamRoute {
    /// The listener's name.
    pub listener: String,
    /// The TLS server name to match, or [`HostPattern::Any`] for all connections.
    pub server_name: HostPattern,
    /// The service that receives the connections.
    pub service: String,
    /// The metadata key and value of the instances to use, or `None` to use all.
    pub instances: Option<(&'static str, String)>,
}

/// Everything that one source adds to the gateway document.
#[derive(Debug, Default)]
pub struct GeneratedPart {
    /// The HTTP routes and their dependencies.
    pub fragments: Vec<Arc<Fragment>>,
    /// The destinations of TCP and UDP listeners.
    pub streams: Vec<StreamRoute>,
    /// The names of the routes that an earlier release generated into the stored document. They are ignored.
    pub superseded_routes: BTreeSet<String>,
}

/// Runs a parser on the generated `routes`, and returns its result or its first problem. The section also has
/// the `tls.acme` key of each of the `listeners`, at which problems with certificates are reported.
fn parse_section<T>(
    listeners: &[String],
    routes: &[route::RouteSpec],
    parse: impl FnOnce(&Section<'_>) -> T,
) -> Result<T, String> {
    let tls = Some(ListenerTlsSpec { acme: Some(Default::default()), ..Default::default() });
    let listener = ListenerSpec { tls, ..Default::default() };
    let listeners = listeners.iter().map(|name| (name.clone(), listener.clone())).collect();
    let node = DocumentSpec { listeners, routes: routes.to_vec(), ..Default::default() }.to_node();
    let report = Report::default();
    let top = Field { node: &node, path: String::new(), report: &report }.section(Document::keys());
    let parsed = top.map(|top| parse(&top));
    match report.into_problems().first() {
        Some(first) => Err(first.problem.clone()),
        None => parsed.ok_or_else(String::new),
    }
}

fn listener_names(document: &Document) -> Vec<String> {
    document.listeners.keys().cloned().collect()
}

fn share_a_listener(generated: &Route, written: &Route) -> bool {
    generated.listeners.iter().any(|name| written.is_on(name))
}

/// Returns `own` together with those entries of `base` that are among `names`.
fn with_referenced<'a, T: Clone>(
    own: &BTreeMap<String, T>,
    base: &BTreeMap<String, T>,
    names: impl Iterator<Item = &'a String>,
) -> BTreeMap<String, T> {
    let referenced = names.filter_map(|name| base.get_key_value(name));
    own.iter().chain(referenced).map(|(name, entry)| (name.clone(), entry.clone())).collect_btree()
}

impl Fragment {
    /// Validates generated entries, whose routes may refer to the listeners, services and policies of `base`.
    /// A service that `base` declares takes precedence over a generated service of the same name.
    ///
    /// # Errors
    /// Returns the first problem.
    pub fn validate(spec: DocumentSpec, base: &Document) -> Result<Self, String> {
        check_names_are_free(&spec, base)?;
        // An explicit setting keeps the document valid if there are no other entries than routes.
        let declarations = DocumentSpec { routes: Vec::new(), forwarded: Some(false), ..spec.clone() };
        let mut entries = declarations.validate().map_err(|mut problems| problems.swap_remove(0).problem)?;
        let routed = spec.routes.iter().filter_map(|route| route.service.as_ref());
        let mut services = with_referenced(&entries.services, &base.services, routed);
        let inherited = base.listeners.values().flat_map(|listener| &listener.policies);
        let named = spec.routes.iter().flat_map(|route| &route.policies).chain(inherited);
        let policies = with_referenced(&entries.policies, &base.policies, named);
        let mut subsets = SubsetCollector::default();
        entries.routes = parse_section(&listener_names(base), &spec.routes, |top| {
            let routes = route::parse_routes(top, &base.listeners, &services, &policies, &mut subsets);
            hosts::add_certificates(top, &mut base.listeners.clone(), &routes, &mut BTreeMap::new());
            check_routes_without_host(&top.field, &routes, base);
            routes
        })?;
        add_subset_services(&mut services, subsets);
        services.retain(|name, _| !base.services.contains_key(name));
        entries.services = services;
        entries.listeners.clear();
        Ok(Self { spec, entries })
    }
}

fn check_names_are_free(spec: &DocumentSpec, base: &Document) -> Result<(), String> {
    let routes = spec.routes.iter().filter_map(|route| route.name.as_ref());
    let mut taken = routes
        .filter(|name| base.routes.iter().any(|route| route.name == **name))
        .chain(spec.policies.keys().filter(|name| base.policies.contains_key(*name)))
        .chain(spec.budgets.keys().filter(|name| base.budgets.contains_key(*name)));
    taken.next().map_or(Ok(()), |name| Err(format!("the name `{name}` belongs to another part")))
}

/// Reports the generated routes without a host that compete with, or are shadowed by, such a route of `base`.
fn check_routes_without_host(field: &Field<'_>, generated: &[Route], base: &Document) {
    let has_no_host = |route: &&Route| route.matches.host == HostPattern::Any;
    if !generated.iter().any(|route| has_no_host(&route)) {
        return;
    }
    let (generated, written) = (generated.iter().filter(has_no_host), base.routes.iter().filter(has_no_host));
    for route in generated.clone() {
        let competes = |other: &&Route| {
            let (one, two) = (&route.matches, &other.matches);
            let is_same_path = one.path == two.path || one.path.is_any() && two.path.is_any();
            let is_fallback = one.host_regex.is_some() && two.is_catch_all() && other.policies.is_empty();
            is_same_path && !is_fallback && two.host_regex.is_none() && share_a_listener(route, other)
        };
        if let Some(other) = written.clone().find(competes) {
            field.problem(format!("route `{}` of another part has this host and path", other.name), None);
        }
    }
    let ignored = Report::default();
    let silent = Field { node: field.node, path: String::new(), report: &ignored };
    let all = written.map(|route| (route, &silent)).chain(generated.map(|route| (route, field)));
    let all = all.map(|(Route { name, listeners, matches, .. }, field)| hidden::Route {
        name,
        listeners,
        matches,
        field,
    });
    let http_listeners = base.listeners.values().filter(|listener| listener.is_http()).count();
    hidden::report_unreachable_routes(&all.collect::<Vec<_>>(), http_listeners);
}

impl GeneratedPart {
    /// Returns whether adding the part would change nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fragments.is_empty() && self.streams.is_empty() && self.superseded_routes.is_empty()
    }

    /// Returns the generated HTTP routes.
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.fragments.iter().flat_map(|fragment| &fragment.entries.routes)
    }

    /// Returns the hosts and wildcards that have a route.
    #[must_use]
    pub fn hosts(&self) -> BTreeSet<&str> {
        let routes = self.fragments.iter().flat_map(|fragment| &fragment.spec.routes);
        routes.filter_map(|route| route.r#match.as_ref()?.host.as_deref()).collect_btree()
    }

    /// Returns the HTTP routes and their dependencies as an operator would write them.
    #[must_use]
    pub fn to_spec(&self) -> DocumentSpec {
        combine(self.fragments.iter().map(|fragment| fragment.spec.clone()))
    }

    /// Adds the entries to `document`. If the document lacks a service or policy that was present during
    /// validation, for example because it failed to load, the routes that need it deny all requests.
    pub fn add_to(&self, document: &mut Document) {
        if self.is_empty() {
            return;
        }
        document.routes.retain(|route| !self.superseded_routes.contains(&route.name));
        for Fragment { entries, .. } in self.fragments.iter().map(Arc::as_ref) {
            copy_entries(&entries.services, &mut document.services);
            copy_entries(&entries.policies, &mut document.policies);
            copy_entries(&entries.budgets, &mut document.budgets);
        }
        let mut by_host: HashMap<&HostPattern, Vec<&Route>> = HashMap::new();
        for route in document.routes.iter().filter(|route| claims_requests(&route.matches)) {
            by_host.entry(&route.matches.host).or_default().push(route);
        }
        let routes: Vec<Route> =
            self.routes().filter_map(|route| adapt_route(route, document, &by_host)).collect();
        document.routes.extend(routes);
        self.assign_streams(document);
        extend_reserved_headers(document);
        set_default_probe_hosts(document);
        // Validation has already reported the problems with the certificates of these routes.
        let _ = parse_section(&listener_names(document), &[], |top| {
            hosts::add_certificates(
                top,
                &mut document.listeners,
                &document.routes,
                &mut document.certificates,
            );
        });
    }

    fn assign_streams(&self, Document { listeners, services, .. }: &mut Document) {
        for (name, listener) in listeners {
            if !listener.services().any(|service| service == UNASSIGNED_SERVICE) {
                continue;
            }
            let (mut sni, mut fallback) = (Vec::new(), None);
            // The listener's protocol may have changed since the part was generated.
            let is_udp = listener.is_udp();
            let fits = |stream: &&StreamRoute| {
                stream.listener == *name && is_udp_service_name(&stream.service) == is_udp
            };
            for stream in self.streams.iter().filter(fits) {
                let mut service = stream.service.clone();
                if let Some((key, value)) = &stream.instances {
                    service = format!("{service}[{key}={value}]");
                    let mut subsets = SubsetCollector::default();
                    subsets.subsets.insert(service.clone(), Subset::with_metadata(key, value));
                    add_subset_services(services, subsets);
                }
                match &stream.server_name {
                    HostPattern::Any => fallback = Some(service),
                    host => sni.push((host.clone(), service)),
                }
            }
            if let Protocol::Udp { service, .. } = &mut listener.protocol {
                *service = fallback.or(service.take());
            } else if !sni.is_empty() {
                listener.protocol = Protocol::TlsPassthrough { sni, service: fallback };
            } else if let Some(service) = fallback {
                listener.protocol = Protocol::Tcp { service };
            }
        }
    }
}

/// Merges the routes, services, policies and budgets of several specs.
pub fn combine(fragments: impl IntoIterator<Item = DocumentSpec>) -> DocumentSpec {
    let mut all = DocumentSpec::default();
    for fragment in fragments {
        all.routes.extend(fragment.routes);
        all.services.extend(fragment.services);
        all.policies.extend(fragment.policies);
        all.budgets.extend(fragment.budgets);
    }
    all
}

/// Returns the services and policies that `document` uses without declaring them, and that only containers can provide.
pub(crate) fn undeclared_references(document: &Document) -> impl Iterator<Item = &str> {
    let Document { routes, listeners, services, policies, .. } = document;
    let called = policies.values().flat_map(|policy| &policy.kinds).filter_map(PolicyKind::consulted_service);
    let used =
        routes.iter().flat_map(Route::services).chain(listeners.values().flat_map(|own| own.services()));
    let undeclared_services =
        used.chain(called).map(|name| declared_name(name)).filter(|name| !services.contains_key(*name));
    let used =
        routes.iter().flat_map(|own| &own.policies).chain(listeners.values().flat_map(|own| &own.policies));
    undeclared_services.chain(used.map(String::as_str).filter(|name| !policies.contains_key(*name)))
}

fn copy_entries<T: Clone>(from: &BTreeMap<String, T>, to: &mut BTreeMap<String, T>) {
    to.extend(from.iter().map(|(name, entry)| (name.clone(), entry.clone())));
}

/// Returns whether a route of the document keeps its requests even if a generated route is more specific.
fn claims_requests(matches: &Match) -> bool {
    match matches.host {
        HostPattern::Exact(_) => true,
        HostPattern::Wildcard(_) => !matches.is_catch_all(),
        HostPattern::Any => matches.host_regex.is_some(),
    }
}

/// Fits a generated route into `document`, and excludes the requests that the routes in `by_host` claim. Returns
/// `None` if none of the route's listeners exists.
fn adapt_route(
    route: &Route,
    document: &Document,
    by_host: &HashMap<&HostPattern, Vec<&Route>>,
) -> Option<Route> {
    let mut route = route.clone();
    route.listeners.retain(|name| document.listeners.contains_key(name));
    if route.services().any(|service| !document.services.contains_key(declared_name(service))) {
        route.refuse_all();
    }
    let mut patterns = vec![HostPattern::Any];
    if let HostPattern::Exact(host) | HostPattern::Wildcard(host) = &route.matches.host
        && !by_host.is_empty()
    {
        patterns.push(route.matches.host.clone());
        patterns.extend(
            host.match_indices('.').map(|(dot, _)| HostPattern::Wildcard(host[dot + 1..].to_owned())),
        );
    }
    let may_match_host = |other: &Route| match (&route.matches.host, &other.matches.host_regex) {
        (HostPattern::Exact(host), Some(regex)) => regex.is_match(host.as_bytes()),
        _ => true,
    };
    let claims = patterns.iter().filter_map(|pattern| by_host.get(pattern)).flatten();
    let claims = claims.filter(|other| share_a_listener(&route, other) && may_match_host(other));
    let claims: Vec<Match> = claims.map(|other| other.matches.clone()).collect();
    route.matches.not.extend(claims);
    (!route.listeners.is_empty()).then_some(route)
}

/// Recomputes the reserved identity headers. Earlier reservations stay, because their policy may have been
/// removed from the document after it failed to load.
fn extend_reserved_headers(document: &mut Document) {
    let before: Vec<_> = document.routes.iter().map(|route| Arc::clone(&route.reserved_fields)).collect();
    identity::reserve_identity_headers(document);
    for (route, before) in document.routes.iter_mut().zip(before).filter(|(_, before)| !before.is_empty()) {
        let all: HashSet<_> = route.reserved_fields.iter().chain(before.iter()).cloned().collect();
        route.reserved_fields = all.into_iter().collect();
    }
}
