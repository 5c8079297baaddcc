//! `routes`: which requests go where.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use http::HeaderName;
use serde_json::json;

use super::{
    super::{
        address::HostPattern,
        field::{Field, Section},
        kind::{
            BOOLEAN, FnParser, List, NAME, TIMEOUT, ValueParser, deferred, fn_parser, list, name_schema,
            nested_section, union_schema, validated,
        },
        path_regex::Automaton,
        problem::on_line,
        table::{Map, Table, open, section},
    },
    action::{self, Action, Mirror, Respond},
    canary::{Canary, resolve_canary},
    files::{self, Files},
    hidden,
    listener::{Listener, inherited_policy_lists},
    models::{MODELS, ModelTargetSpec},
    ownership::{self, OWNER_NAME_PARSER},
    policy::{Policy, PolicyKeys},
    redirect::{Redirect, is_redirect_loop},
    retries::Retries,
    route_match::{Hosts, InternalRedirects, Match, MatchKeys, PathPattern, parse_route_match},
    route_policies::{POLICY_NAME_LIST, check_share_policies, parse_route_policies},
    service::Service,
    split::{ShareKeys, ShareSpec, ShareTarget, split_list},
    subset::{self, SUBSET, Subset},
    values::report_undeclared_name,
};

section! {
    /// The settings of a route, as written in the gateway document.
    pub(crate) struct RouteKeys => RouteSpec {
        /// The route's name, unique in the document.
        name: Option<String> = open(NAME).required("add name: with a name of its own").or_none(),
        /// The names of the listeners on which the route applies; by default every HTTP listener.
        listeners: () as Vec<String> = open(deferred(LISTENER_NAME_LIST)).or_empty(),
        /// The conditions that a request must meet; by default all requests match.
        r#match: () as Option<super::route_match::MatchSpec> = open(deferred(nested_section::<MatchKeys>())).or_empty(),
        /// Sends requests to the service of this name, or to this address.
        service: Option<String> = open(SERVICE),
        /// Uses only the service's registered instances that match this subset.
        subset: Option<Subset> as Option<subset::SubsetSpec> = open(SUBSET),
        /// Distributes requests over several services.
        split: () as Vec<ShareSpec> = open(deferred(split_list::<ShareKeys>())).or_empty(),
        /// Redirects the client.
        redirect: Option<Redirect> = open(nested_section()),
        /// Responds without a service.
        respond: Option<Respond> = open(validated(action::validate_fixed_response)),
        /// Serves a directory or a published site.
        files: Option<Files> as Option<files::FilesSpec> = open(validated(files::validate_files)),
        /// Maps the names of language models to their targets. The `model` in a request's body selects the list, and each
        /// target is tried if the one before it fails.
        models: () as Map<Vec<ModelTargetSpec>> = open(deferred(MODELS)).or_empty(),
        /// Sends a copy of requests to another service.
        mirror: () as Option<action::MirrorSpec> = open(deferred(nested_section::<Mirror>())).or_empty(),
        /// Sends copies of requests to several services.
        mirrors: () as Vec<action::MirrorSpec> = open(deferred(list("mirrors", nested_section::<Mirror>()))).or_empty(),
        /// Shifts requests from `service` to a new service step by step, while the cluster compares the two.
        canary: Option<Canary> = open(nested_section()),
        /// The policies that apply, each by its name or with its own settings.
        policies: () as Vec<String> = open(deferred(list("policies", POLICY))).or_empty(),
        /// Listener policies from which this route is exempt.
        without: () as Vec<String> = open(deferred(POLICY_NAME_LIST)).or_empty(),
        /// Accepts paths with `%2F`.
        allow_encoded_slash: bool = open(BOOLEAN).or("false"),
        /// Responds to clients with 404, so that only an internal redirect can reach the route.
        internal: bool = open(BOOLEAN).or("false"),
        /// Lets the service name an internal route in the header `X-Accel-Redirect`.
        accel_redirect: bool = open(BOOLEAN).or("false"),
        /// Passes the request to the route that matches the target of `redirect`, instead of redirecting the client.
        follow_redirect: bool = open(BOOLEAN).or("false"),
        /// Timeout until the response headers arrive, including retries; by default the service's
        /// `timeouts.request`.
        timeout: Option<Duration> = open(TIMEOUT),
        /// Retries failed requests.
        retries: Option<Retries> = open(nested_section()),
        /// The name of the team's part of the document that owns this route; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
    }
}

// These parsers receive names only, because the short forms that their schemas describe have been expanded.
const SERVICE: FnParser<String> = fn_parser(
    |field| NAME.read(field),
    || json!({ "type": "string", "pattern": format!("{}|:", name_schema()["pattern"].as_str().unwrap_or_default()) }),
);
const POLICY: FnParser<String> =
    fn_parser(|field| NAME.read(field), || union_schema(name_schema(), PolicyKeys::schema()))
        .with_nested_section::<PolicyKeys>();

const LISTENER_NAME_LIST: List<FnParser<String>> = list("listener names", NAME).not_empty(
    "the list is empty, so the route could not be reached",
    "leave `listeners` out for every HTTP listener, or name one",
);

/// A rule that matches requests and specifies how to handle them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The route's name, unique in the document.
    pub name: String,
    /// Names of listeners; empty means every HTTP listener.
    pub listeners: Vec<String>,
    /// The conditions that a request must meet.
    pub matches: Match,
    /// The action for matching requests.
    pub action: Action,
    /// The services that receive copies of requests.
    pub mirrors: Vec<Mirror>,
    /// The service that gradually replaces the service of `action`.
    pub canary: Option<Box<Canary>>,
    /// Whether a path with an encoded slash is accepted.
    pub allow_encoded_slash: bool,
    /// The names of the route's own policies. The proxy applies policy kinds in a fixed order.
    pub policies: Vec<String>,
    /// Listener policies from which this route is exempt.
    pub without: Vec<String>,
    /// The headers that clients may not supply, because some route uses them to pass an authenticated
    /// identity to one of this route's services.
    pub reserved_fields: Arc<[HeaderName]>,
    /// For a `path_regex` route, the compiled regexes of its host, retained so that the routing table can
    /// reuse them.
    pub automaton: Option<Arc<Automaton>>,
    /// Timeout until the response headers arrive. Overrides the service's `timeouts.request`.
    pub timeout: Option<Duration>,
    /// The retry settings. If `None`, a request is retried only if it was never sent.
    pub retries: Option<Retries>,
}

impl Route {
    /// Returns whether the route applies on the named HTTP listener.
    #[must_use]
    pub fn is_on(&self, listener: &str) -> bool {
        self.listeners.is_empty() || self.listeners.iter().any(|name| name == listener)
    }

    /// Returns the route's effective policies without duplicates, starting with those `inherited` from a
    /// listener.
    pub fn policies_with<'a>(&'a self, inherited: &'a [String]) -> impl Iterator<Item = &'a String> {
        let own = self.policies.iter().filter(|name| !inherited.contains(name));
        inherited.iter().filter(|name| !self.without.contains(name)).chain(own)
    }

    /// Returns whether the route hides the files at its paths, by refusing requests or by showing one fixed page instead.
    #[doc(hidden)]
    #[must_use]
    pub fn hides_files(&self) -> bool {
        match &self.action {
            Action::Redirect(redirect) => self.matches.follows_own_redirect() && redirect.has_fixed_path(),
            Action::Unavailable => true,
            _ => self.refusal().is_some(),
        }
    }

    /// Returns the status of a route that exists to block requests. A 404 for every host and path only marks the absence of routes.
    #[doc(hidden)]
    #[must_use]
    pub fn refusal(&self) -> Option<u16> {
        let shares = self.action.shares().iter().filter(|share| share.weight > 0);
        // `None` is the minimum, so any share with a service means that the split has no fixed status.
        let of_split = shares
            .map(|share| if let ShareTarget::Status(status) = share.target { Some(status) } else { None })
            .min();
        self.action.status().or(of_split.flatten()).filter(|status| {
            matches!(status, 401 | 403)
                || (matches!(status, 404 | 405 | 410 | 444 | 451)
                    && !(self.matches.is_catch_all() && self.matches.host == HostPattern::Any))
        })
    }

    /// Returns the policies that apply only to a share of the route's split.
    pub fn share_policies(&self) -> impl Iterator<Item = &String> {
        self.action.shares().iter().flat_map(|share| &share.policies)
    }

    /// Returns the services to which the route forwards or mirrors requests.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.responding_services().chain(self.mirrors.iter().map(|mirror| &mirror.service))
    }

    /// Returns the services whose responses the route's clients can receive.
    pub fn responding_services(&self) -> impl Iterator<Item = &String> {
        self.action.services().chain(self.canary.as_ref().map(|canary| &canary.service))
    }

    /// Returns the declared names of the [responding services](Self::responding_services). The subsets of a service run one application.
    pub(crate) fn responding_applications(&self) -> impl Iterator<Item = &str> {
        self.responding_services().map(|service| subset::declared_name(service))
    }

    /// Returns whether the clients of both routes can receive responses of one application.
    pub(crate) fn shares_application(&self, other: &Self) -> bool {
        self.responding_applications().any(|own| other.responding_applications().any(|name| name == own))
    }

    /// Makes the route reject every request that it matches, and removes its policies and mirrors.
    pub fn refuse_all(&mut self) {
        self.action = Action::Unavailable;
        self.mirrors.clear();
        self.canary = None;
        self.policies.clear();
    }
}

// === parsing and validation ===

pub(super) fn parse_routes(
    top: &Section<'_>,
    listeners: &BTreeMap<String, Listener>,
    services: &BTreeMap<String, Service>,
    policies: &BTreeMap<String, Policy>,
    subsets: &mut subset::SubsetCollector,
) -> Vec<Route> {
    let Some(field) = top.get("routes") else { return Vec::new() };
    let items = field.list("routes").unwrap_or_default();
    let http = listeners.values().filter(|listener| listener.is_http()).count();
    if http == 0 && !items.is_empty() {
        let kind = if listeners.is_empty() { "listener" } else { "listener for HTTP" };
        let suggestion = "add listeners: { web: { address: \"0.0.0.0:8080\" } }";
        field.problem(format!("no {kind} is declared, so no route can be reached"), Some(suggestion.into()));
    }
    let everywhere = inherited_policy_lists(&[], listeners);
    let mut routes = Vec::with_capacity(items.len());
    let mut places = Vec::with_capacity(items.len());
    let mut names: HashMap<String, usize> = HashMap::new();
    for item in items {
        let before = item.report.len();
        let Some(section) = item.section(RouteKeys::keys()) else { continue };
        let Some(mut keys) = RouteKeys::read(&section) else { continue };
        let line = item.node.place.line;
        if let Some(line) = keys.name.as_ref().and_then(|name| names.insert(name.clone(), line)) {
            let problem = format!("another route has this name{}", on_line(", ", line));
            let name = section.get("name").unwrap_or(&item);
            name.problem(problem, Some("give each route a name of its own".into()));
        }
        let subset = keys.subset.take();
        let mut route = build_route(keys, &section, listeners, &everywhere, services, policies);
        if let Some(route) = &mut route {
            action::resolve_subset_services(&mut route.action, subset.as_ref(), &section, subsets);
            if let Some(canary) = &mut route.canary {
                resolve_canary(canary, &route.action, &section, services, subsets);
            }
        }
        // Skip conflict checks for an invalid route, because its match may be incomplete.
        if item.report.len() != before {
            continue;
        }
        let Some(route) = route else { continue };
        check_redirect_loop(&item, &route);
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
    if ownership::check_route_ownership(&all) {
        hidden::report_unreachable_routes(&all, http);
    }
    compile_path_regexes(&mut routes, &places);
    routes
}

/// Builds a route from its parsed keys. `everywhere` holds the policies of all HTTP listeners, which the
/// route inherits unless it is restricted to certain listeners.
fn build_route(
    keys: RouteKeys,
    section: &Section<'_>,
    declared: &BTreeMap<String, Listener>,
    everywhere: &BTreeMap<&[String], &str>,
    services: &BTreeMap<String, Service>,
    policies: &BTreeMap<String, Policy>,
) -> Option<Route> {
    let action =
        action::parse_route_action(section, keys.service, keys.redirect, keys.respond, keys.files, services);
    let mirrors = action::parse_mirrors(section, action.as_ref(), services);
    if let (Some(Action::Split(_)), Some(field)) = (&action, section.get("split")) {
        check_share_policies(field, policies);
    }
    let allow_encoded_slash = keys.allow_encoded_slash;
    let matches = section.get("match").and_then(|field| parse_route_match(field, allow_encoded_slash));
    let listeners = section.get("listeners").map(|field| parse_route_listeners(field, declared));
    let inherited = listeners.as_ref().map(|names| inherited_policy_lists(names, declared));
    let (policies, without) =
        parse_route_policies(section, inherited.as_ref().unwrap_or(everywhere), policies);
    if let Some(field) = section.get("accel_redirect").filter(|_| keys.accel_redirect)
        && action
            .as_ref()
            .is_some_and(|own| matches!(own, Action::Models(_)) || own.services().next().is_none())
    {
        let suggestion =
            "set it on the route of the application, and `internal: true` on the route of the files";
        field
            .problem("this route has no service that could send `X-Accel-Redirect`", Some(suggestion.into()));
    }
    if let Some(field) = section.get("follow_redirect").filter(|_| keys.follow_redirect)
        && action
            .as_ref()
            .is_some_and(|own| !matches!(own, Action::Redirect(redirect) if redirect.is_relative()))
    {
        let suggestion = "write `redirect: { to: \"/new{uri}\" }`, without a scheme or a host";
        field.problem("this route has no redirect to a path", Some(suggestion.into()));
    }
    let redirects = (keys.internal || keys.accel_redirect || keys.follow_redirect).then(|| {
        let part = ownership::owning_part_name(&section.field).to_owned();
        Box::new(InternalRedirects {
            is_internal: keys.internal,
            follows_accel_redirect: keys.accel_redirect,
            follows_own_redirect: keys.follow_redirect,
            part,
        })
    });
    Some(Route {
        name: keys.name?,
        listeners: listeners.unwrap_or_default(),
        matches: Match { redirects, ..matches.unwrap_or_default() },
        action: action?,
        mirrors,
        canary: keys.canary.map(Box::new),
        allow_encoded_slash,
        policies,
        without,
        reserved_fields: Arc::default(),
        automaton: None,
        timeout: keys.timeout,
        retries: keys.retries,
    })
}

fn parse_route_listeners(field: &Field<'_>, declared: &BTreeMap<String, Listener>) -> Vec<String> {
    let items = LISTENER_NAME_LIST.items(field).unwrap_or_default();
    let mut names: Vec<String> = Vec::with_capacity(items.len());
    for item in items {
        let Some(name) = item.name() else { continue };
        let Some(listener) = declared.get(name) else {
            report_undeclared_name(&item, "listener", name, declared, "declare it under `listeners`");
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

/// Reports a redirect that targets the requested URL itself.
fn check_redirect_loop(item: &Field<'_>, route: &Route) {
    let Action::Redirect(redirect) = &route.action else { return };
    let exact = match &route.matches.path {
        PathPattern::Exact(path) if route.matches.query.is_empty() && route.matches.not.is_empty() => {
            Some(path.as_str())
        }
        _ => None,
    };
    // Only a route without policies is certain to loop, because a policy may rewrite the path before the
    // redirect.
    if route.policies.is_empty() && is_redirect_loop(redirect, exact) {
        let suggestion = "name another scheme, host or path in `redirect.to`".into();
        item.problem("the redirect leads back to this route, over and over", Some(suggestion));
    }
}

/// Compiles the path regexes of each host into one automaton, or reports that they are too large.
fn compile_path_regexes(routes: &mut [Route], places: &[Field<'_>]) {
    let mut hosts: HashMap<Hosts<'_>, Vec<(usize, &str)>> = HashMap::new();
    for (place, route) in routes.iter().enumerate() {
        if let PathPattern::Regex(text) = &route.matches.path {
            hosts.entry(route.matches.hosts()).or_default().push((place, text));
        }
    }
    let mut built = Vec::new();
    for expressions in hosts.values() {
        // Order the regexes by first occurrence, as the routing table does.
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
