//! Converts the importer's ordered lists of candidate routes, in which the first match wins, into gogate
//! listeners and routes.
//!
//! gogate prefers the most specific host, then the most specific path, so each host gets its own list. Where
//! that precedence would select the wrong route, the path becomes a `path_regex`, because regular expressions
//! are tried in document order. Prefixes that end inside a segment and Caddy's case-insensitive paths also
//! need a `path_regex`.

use std::{collections::BTreeSet, net::SocketAddr};

use super::{
    cases::{
        Action, CandidateRoute, CandidateRoutes, Condition, FieldKind, Match, RouteOutcome,
        branch_on_condition, for_all_requests, is_host_subset,
    },
    files::{SHARED_CACHING_ADVICE, has_default_caching, replace_default_caching, shares_cache_control},
    output::{Note, RouteOrigin, Translation, find_or_insert, first_problem, insert_new, unique_name},
    paths::Path,
    policies::Policy,
};
use gogate_config::{
    document::{PathPattern, is_literal_path},
    spec::{
        AcmeSpec, CertificateSpec, DocumentSpec, ExclusionSpec, ListenerSpec, ListenerTlsSpec, Map,
        MatchSpec, PolicySpec, RedirectSpec, RouteSpec, ServiceSpec,
    },
};

pub(super) type Listeners = Vec<(SocketAddr, Listener)>;

#[derive(Debug, Default)]
pub(super) struct Listener {
    /// The listener's name. If it is `None`, a name is derived from the port.
    pub(super) name: Option<String>,
    pub(super) is_tls: bool,
    pub(super) has_http3: bool,
    certificates: Vec<String>,
    /// The ACME settings for hosts that have no certificate of their own.
    acme: Option<AcmeSpec>,
    pub(super) proxy_protocol: Option<bool>,
    /// The virtual hosts or routers of the listener. The highest rank is tried first, and list order breaks
    /// ties.
    pub(super) sites: VirtualHosts,
}

pub(super) type VirtualHosts = Vec<(MatchPriority, Condition, CandidateRoutes)>;

pub(super) type MatchPriority = (usize, usize);

const CERTIFICATE_FILES_ADVICE: &str = "Certificates: the user `gogate` must be able to read their files on each node, and cannot read \
    /etc/letsencrypt. To have gogate renew them instead, see docs/guides/https.md.";
const CERTIFICATE_IMPORT_ADVICE: &str =
    "To keep the certificates that you have, run `gogate certificate import` before you apply this.";

impl Listener {
    /// Adds a certificate. If `files` is `None`, the entry is left empty for the operator to complete.
    pub(super) fn add_certificate(
        &mut self,
        output: &mut Translation,
        hint: &str,
        files: Option<(&str, &str)>,
    ) {
        output.advice.insert(CERTIFICATE_FILES_ADVICE);
        let (cert_file, key_file) = files.map(|(cert, key)| (cert.into(), key.into())).unzip();
        let certificate = CertificateSpec { cert_file, key_file, ..Default::default() };
        let insert = if files.is_some() { find_or_insert } else { insert_new };
        let name = insert(&mut output.document.certificates, hint, certificate);
        self.certificates.extend((!self.certificates.contains(&name)).then_some(name));
    }

    /// Configures ACME for `domains`. A single host is covered by the listener's own `acme` settings if they
    /// agree with `acme`. Otherwise a separate certificate is declared.
    pub(super) fn order_certificate(
        &mut self,
        output: &mut Translation,
        domains: &[String],
        mut acme: AcmeSpec,
    ) {
        let Some(first) = domains.first() else { return };
        output
            .advice
            .extend((acme.directory.as_deref() != Some("internal")).then_some(CERTIFICATE_IMPORT_ADVICE));
        let certificate = |acme| CertificateSpec { acme: Some(acme), ..Default::default() };
        // Validate the email address in a dummy certificate. An invalid address is dropped, because CAs issue
        // certificates without one.
        let probe =
            AcmeSpec { domains: vec!["example.com".into()], email: acme.email.clone(), ..Default::default() };
        let certificates = [("probe".into(), certificate(probe))].into();
        if let Some(refused) = first_problem(&DocumentSpec { certificates, ..Default::default() }) {
            output.add_note(Note::new("acme", "email", &refused.problem));
            acme.email = None;
        }
        if let Some(on_demand) = acme.on_demand.take() {
            let is_same = self.adopt_acme_settings(&acme);
            self.acme.get_or_insert_default().on_demand = Some(on_demand);
            if !is_same {
                let hint = "on-demand certificates use the listener's `acme`, which comes from another site";
                output.add_note(Note::new("acme", "the TLS settings of the site with on_demand", hint));
            }
            return;
        }
        let is_one = domains.len() == 1 && !first.starts_with('*');
        if !is_one || !self.adopt_acme_settings(&acme) {
            let value = certificate(AcmeSpec { domains: domains.to_vec(), ..acme });
            let name =
                find_or_insert(&mut output.document.certificates, &first.replace('*', "wildcard"), value);
            self.certificates.extend((!self.certificates.contains(&name)).then_some(name));
        }
    }

    /// Makes `acme` the listener's settings if it has none. Returns whether they agree, apart from `on_demand`.
    fn adopt_acme_settings(&mut self, acme: &AcmeSpec) -> bool {
        let own = self.acme.get_or_insert_with(|| acme.clone());
        *acme == AcmeSpec { on_demand: None, ..own.clone() }
    }

    /// Adds the listener to the document and returns its name.
    fn add_to_document(&mut self, output: &mut Translation, address: SocketAddr) -> String {
        if self.is_tls && self.certificates.is_empty() && self.acme.is_none() {
            self.add_certificate(output, "default", None);
        }
        let (kind, port) = if self.is_tls { ("secure", 443) } else { ("web", 80) };
        let default_name = format!("{kind}-{}", address.port());
        let default_name = if address.port() == port { kind } else { &default_name };
        let (certificates, acme) = (self.certificates.clone(), self.acme.clone());
        let tls = self.is_tls.then(|| ListenerTlsSpec { certificates, acme, ..Default::default() });
        let address = Some(address.to_string());
        let http3 = (self.is_tls && self.has_http3).then_some(true);
        let value =
            ListenerSpec { address, tls, http3, proxy_protocol: self.proxy_protocol, ..Default::default() };
        insert_new(&mut output.document.listeners, self.name.as_deref().unwrap_or(default_name), value)
    }
}

/// Returns the listener at `address`, creating it if necessary. `0.0.0.0` merges into `[::]`, which accepts
/// IPv4 too.
pub(super) fn listener_at(listeners: &mut Listeners, address: SocketAddr) -> &mut Listener {
    let key = |at: SocketAddr| (at.port(), Some(at.ip()).filter(|ip| !ip.is_unspecified()));
    let index = listeners.iter().position(|(own, _)| key(*own) == key(address)).unwrap_or(listeners.len());
    listeners.extend((index == listeners.len()).then(|| (address, Listener::default())));
    let (own, listener) = &mut listeners[index];
    *own = address.max(*own);
    listener
}

/// Adds the listeners and their routes to the document.
pub(super) fn add_listeners(output: &mut Translation, listeners: Listeners, ignore_case: bool) {
    // If a listener uses ACME, make every route list its listeners explicitly. Otherwise gogate would
    // redirect the route's plain HTTP requests to HTTPS.
    let names_all = listeners.len() > 1 && listeners.iter().any(|(_, listener)| listener.acme.is_some());
    let declare =
        |(address, mut listener): (_, Listener)| (listener.add_to_document(output, address), listener.sites);
    let sites = listeners.into_iter().map(declare).collect();
    add_routes(output, sites, names_all, ignore_case);
    output.note_unused_access_rules();
}

/// Adds routes for the virtual hosts of each listener. A route that applies on every listener omits its
/// `listeners` key, unless `names_all` is set.
pub(super) fn add_routes(
    output: &mut Translation,
    listeners: Vec<(String, VirtualHosts)>,
    names_all: bool,
    ignore_case: bool,
) {
    let count = listeners.len();
    // Group the listeners that have identical routes for a host, so that those routes are written only once.
    let mut groups: Vec<((String, CandidateRoutes), Vec<String>)> = Vec::new();
    for (name, mut sites) in listeners {
        sites.sort_by_key(|(rank, ..)| std::cmp::Reverse(*rank));
        let (sites, none) = (sites.into_iter().rev(), for_all_requests(RouteOutcome::status(404)));
        for list in split_by_host(
            &sites.fold(none, |other, (_, when, cases)| branch_on_condition(&when, cases, other)),
        ) {
            match groups.iter_mut().find(|(known, _)| *known == list) {
                Some((_, listeners)) => listeners.push(name.clone()),
                None => groups.push((list, vec![name.clone()])),
            }
        }
    }
    for ((_, cases), listeners) in groups {
        let listeners = if names_all || listeners.len() < count { listeners } else { Vec::new() };
        for (path, mut case) in path_patterns(&cases, ignore_case).into_iter().zip(cases) {
            for excluded in case.when.not.iter_mut().filter(|one| ignore_case && one.path != Path::Any) {
                excluded.path = Path::Regex(ignoring_case(excluded.path.regex()));
            }
            add_route(output, &listeners, path, case);
        }
    }
}

/// Splits the candidate routes into one list per host. Earlier wildcard and catch-all routes are copied into
/// each list, because gogate would otherwise prefer the specific host.
fn split_by_host(cases: &[CandidateRoute]) -> Vec<(String, CandidateRoutes)> {
    let mut lists: Vec<(String, CandidateRoutes)> = Vec::new();
    for host in cases.iter().map(|case| &case.when.host) {
        if lists.iter().any(|(known, _)| known == host) {
            continue;
        }
        let last = cases.iter().rposition(|case| case.when.host == *host).unwrap_or_default();
        let mut own: CandidateRoutes = Vec::new();
        for case in cases[..=last].iter().filter(|case| is_host_subset(host, &case.when.host)) {
            let Some(when) = case.when.for_host(host) else { continue };
            if !own.iter().any(|earlier| earlier.when.covers(&when)) {
                own.push(CandidateRoute { when, then: case.then.clone() });
            }
        }
        // Remove redundant routes, whose requests would all fall through to a later route with the same
        // outcome.
        for index in (0..own.len()).rev() {
            let next = own[index + 1..].iter().find(|later| !later.when.is_disjoint(&own[index].when));
            if next.is_some_and(|next| next.then == own[index].then && next.when.covers(&own[index].when)) {
                own.remove(index);
            }
        }
        lists.push((host.clone(), own));
    }
    // Remove a host's final catch-all 404 route, because gogate responds with 404 by default. Keep it if the
    // request would otherwise fall through to a wildcard or catch-all host.
    let is_404 =
        |case: &CandidateRoute| case.when.path == Path::Any && case.then == RouteOutcome::status(404);
    let has_redundant_404 = |lists: &[(String, CandidateRoutes)],
                             (host, cases): &(String, CandidateRoutes)| {
        let mut others = lists.iter().filter(|(other, cases)| other != host && !cases.is_empty());
        cases.last().is_some_and(is_404) && !others.any(|(other, _)| is_host_subset(host, other))
    };
    while let Some(index) = lists.iter().position(|list| has_redundant_404(&lists, list)) {
        lists[index].1.pop();
    }
    lists
}

/// Chooses a path pattern for each candidate route, so that gogate tries overlapping routes in list order.
fn path_patterns(cases: &[CandidateRoute], ignore_case: bool) -> Vec<PathPattern> {
    let folds = |text: &str| ignore_case && text.bytes().any(|b| b.is_ascii_alphabetic());
    let mut written: Vec<PathPattern> = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        let plain = |text: &str| (is_literal_path(text) && !folds(text)).then(|| text.to_owned());
        let own = match &case.when.path {
            Path::Any => precedence_follows_list_order(&cases[index..]).then_some(PathPattern::Any),
            Path::Exact(text) => plain(text).map(PathPattern::Exact),
            Path::Subtree(text) => plain(text).map(PathPattern::Prefix),
            Path::Prefix(_) | Path::Regex(_) => None,
        };
        let earlier = || cases[..index].iter().zip(&written);
        let is_next = |own: &PathPattern| {
            earlier().all(|(CandidateRoute { when, .. }, path)| {
                let is_equal = when.methods == case.when.methods
                    && when.fields == case.when.fields
                    && when.not == case.when.not;
                (path != own || !is_equal)
                    && (when.is_disjoint(&case.when)
                        || route_takes_precedence((when, path), (&case.when, own)))
            })
        };
        let own = own.filter(is_next).unwrap_or_else(|| {
            let mut regex = case.when.path.regex();
            if folds(&regex) {
                regex = ignoring_case(regex);
            }
            // If an earlier route has the same regex, wrap this one in `(?:…)` to make its text distinct.
            // Otherwise gogate would try this route at the earlier route's position.
            while earlier().any(|(_, path)| pattern_text(path) == regex) {
                regex = format!("(?:{regex})");
            }
            PathPattern::Regex(regex)
        });
        written.push(own);
    }
    written
}

/// Makes an expression case-insensitive, unless it begins with that flag or its negation.
fn ignoring_case(regex: String) -> String {
    if ["(?i)", "(?-i)"].iter().any(|flag| regex.starts_with(flag)) { regex } else { format!("(?i){regex}") }
}

/// Returns whether the candidate routes all match any path, and gogate would try them in list order.
fn precedence_follows_list_order(cases: &[CandidateRoute]) -> bool {
    let is_next = |pair: &[CandidateRoute]| {
        route_takes_precedence((&pair[0].when, &PathPattern::Any), (&pair[1].when, &PathPattern::Any))
    };
    cases.iter().all(|case| case.when.path == Path::Any) && cases.windows(2).all(is_next)
}

/// Returns whether gogate prefers the first route when a request matches both (docs/reference/routes.md, *Which
/// route applies*).
fn route_takes_precedence(first: (&Match, &PathPattern), second: (&Match, &PathPattern)) -> bool {
    let class = |path: &PathPattern| match path {
        PathPattern::Exact(_) => (3, 0),
        PathPattern::Prefix(text) => (2, text.len()),
        PathPattern::Regex(_) => (1, 0),
        PathPattern::Any => (0, 0),
    };
    class(first.1) > class(second.1) || first.1 == second.1 && first.0.specificity() >= second.0.specificity()
}

fn pattern_text(path: &PathPattern) -> &str {
    match path {
        PathPattern::Any => "",
        PathPattern::Exact(text) | PathPattern::Prefix(text) | PathPattern::Regex(text) => text,
    }
}

fn add_route(
    output: &mut Translation,
    listeners: &[String],
    path: PathPattern,
    CandidateRoute { when, then }: CandidateRoute,
) {
    let label = pattern_text(&path).replace("(?i)", "").replace("(?:/.*)?", "").replace('\\', "");
    let hint = then.name.clone().unwrap_or_else(|| format!("{} {label}", when.host));
    let name = unique_name(&hint, output.document.routes.iter().filter_map(|route| route.name.as_deref()));
    let router = then.router;
    let then = validate_outcome(output, &name, &then).map_or(then, RouteOutcome::fail_closed);
    let (route, external_policies) = route_spec(&name, &then, &mut output.document.policies);
    if route.files.as_ref().is_some_and(|files| shares_cache_control(files, &then.policies)) {
        output.advice.insert(SHARED_CACHING_ADVICE);
    }
    let r#match = Some(match_spec(when, path)).filter(|spec| *spec != MatchSpec::default());
    output.document.routes.push(RouteSpec { listeners: listeners.to_vec(), r#match, ..route });
    output.origins.push(RouteOrigin { note: then.note, router, external_policies });
}

fn match_spec(when: Match, path: PathPattern) -> MatchSpec {
    let host = (!when.host.is_empty()).then(|| when.host.replace('?', "*"));
    let one_level = when.host.starts_with('?').then_some(true);
    let mut spec = MatchSpec { host, one_level, methods: when.methods, ..Default::default() };
    match path {
        PathPattern::Any => {}
        PathPattern::Exact(text) => spec.path = Some(text),
        PathPattern::Prefix(text) => spec.path_prefix = Some(text),
        PathPattern::Regex(text) => spec.path_regex = Some(text),
    }
    for (kind, name, value) in when.fields {
        match kind {
            FieldKind::Header => spec.headers.insert(name, value),
            FieldKind::Query => spec.query.insert(name, value),
            FieldKind::HeaderRegex => spec.headers_regex.insert(name, value),
            FieldKind::QueryRegex => spec.query_regex.insert(name, value),
            FieldKind::HostRegex => spec.host_regex.replace(value),
        };
    }
    spec.not = when.not.into_iter().map(exclusion_spec).collect();
    spec
}

fn exclusion_spec(excluded: Match) -> ExclusionSpec {
    let path = match &excluded.path {
        Path::Any => PathPattern::Any,
        Path::Exact(text) if is_literal_path(text) => PathPattern::Exact(text.clone()),
        path => PathPattern::Regex(path.regex()),
    };
    let MatchSpec {
        host,
        one_level,
        host_regex,
        path,
        path_prefix,
        path_regex,
        methods,
        headers,
        query,
        headers_regex,
        query_regex,
        cookies,
        ..
    } = match_spec(excluded, path);
    ExclusionSpec {
        host,
        one_level,
        host_regex,
        path,
        path_prefix,
        path_regex,
        methods,
        headers,
        query,
        headers_regex,
        query_regex,
        cookies,
    }
}

/// Builds the route for an outcome and declares its inline policies. Also returns the indexes of the route's external policies.
pub(super) fn route_spec(
    name: &str,
    outcome: &RouteOutcome,
    declared: &mut Map<PolicySpec>,
) -> (RouteSpec, Vec<usize>) {
    let (internal, accel_redirect) =
        (outcome.is_internal.then_some(true), outcome.follows_accel_redirect.then_some(true));
    let mut route = RouteSpec { name: Some(name.into()), internal, accel_redirect, ..Default::default() };
    match outcome.action.clone() {
        Action::Service(service) => route.service = Some(service),
        Action::Redirect(redirect) => route.redirect = Some(redirect),
        Action::InternalRedirect(to) => {
            (route.redirect, route.follow_redirect) =
                (Some(RedirectSpec { to: Some(to), ..Default::default() }), Some(true));
        }
        Action::Files(files) => route.files = Some(*files),
        Action::Respond(mut respond) => {
            respond.body.take_if(|body| body.is_empty());
            route.respond = Some(respond);
        }
    }
    // Remove duplicates only among the generated policies. A policy declared outside this document may have
    // the same name as a generated one, and then both must apply.
    let (mut inline, mut external) = (BTreeSet::new(), Vec::new());
    let has_default_caching =
        route.files.as_ref().is_some_and(|files| has_default_caching(files, &outcome.policies));
    for policy in &outcome.policies {
        match policy {
            Policy::Inline { hint, spec } => {
                let mut spec = PolicySpec::clone(spec);
                spec.response_headers
                    .iter_mut()
                    .filter(|_| has_default_caching)
                    .for_each(replace_default_caching);
                let name = find_or_insert(declared, hint, spec);
                route.policies.extend(inline.insert(name.clone()).then_some(name));
            }
            Policy::External(name) => {
                external.push(route.policies.len());
                route.policies.push(name.clone());
            }
        }
    }
    (route, external)
}

/// Validates a route's action and policies in a document of their own. If the route must respond with 503
/// instead, returns a note with the reason.
fn validate_outcome(output: &Translation, name: &str, outcome: &RouteOutcome) -> Option<Note> {
    let (mut outcome, mut fragment) = (outcome.clone(), DocumentSpec::default());
    outcome.policies.retain(|policy| matches!(policy, Policy::Inline { .. }));
    let (route, _) = route_spec(name, &outcome, &mut fragment.policies);
    let policies = || fragment.policies.values();
    // Services were validated when they were declared, so only their names are needed here.
    let services = policies()
        .flat_map(|policy| {
            [
                policy.forward_auth.as_ref().map(|own| &own.service),
                policy.error_service.as_ref().map(|own| &own.service),
            ]
        })
        .filter_map(|service| service?.clone());
    fragment.services =
        services.chain(route.service.clone()).map(|name| (name, ServiceSpec::default())).collect();
    // The validity of `files` depends on the protocol of its service.
    for name in route.files.iter().flat_map(|files| files.php.iter().chain(&files.fallback_service)) {
        fragment
            .services
            .extend(output.document.services.get(name).map(|service| (name.clone(), service.clone())));
    }
    for name in policies().filter_map(|policy| policy.rate_limit.as_ref()?.budget.clone()) {
        fragment.budgets.extend(output.document.budgets.get(&name).map(|budget| (name, budget.clone())));
    }
    fragment.routes.push(route);
    let filters_by_ip = policies().any(|policy| policy.ip_allow.is_some() || policy.ip_deny.is_some());
    match first_problem(&fragment) {
        Some(problem) => Some(Note::new(&format!("route {name}"), &problem.path, &problem.problem)),
        None => output.client_ip_note.clone().filter(|_| filters_by_ip),
    }
}
