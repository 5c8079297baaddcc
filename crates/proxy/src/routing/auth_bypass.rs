//! Warns about protected routes that can be bypassed through another route.
//!
//! The check looks up a bounded number of requests that narrowly miss a protected route, for example by
//! method, subpath or host. It reports those that reach the same service through an unprotected route with a
//! wider path. These are only warnings, because the configuration may be intentional.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use gogate_config::{
    Problem,
    document::{Action, Document, HostPattern, PathPattern, PolicyKind, Route, declared_name},
};
use http::{HeaderMap, Method};

use super::{
    prefix_bypass::PublicRoutes,
    route_match::{LookupResult, MatchRequest, RouteIndex},
};

/// Maximum number of probe requests per document.
const PROBE_REQUESTS_MAX: usize = 100_000;
/// Maximum number of hosts probed per route.
const PROBED_HOSTS_PER_ROUTE_MAX: usize = 100;

const PROBED_METHODS: [Method; 5] = [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE];

/// A hypothetical request that almost matches a protected route, with advice on how to protect that request
/// too.
struct ProbeRequest {
    host: String,
    path: String,
    method: Method,
    remedy: String,
    /// The position of the route that serves the protected resource at this path, if the path has another prefix.
    mount: Option<usize>,
}

/// Returns a warning for each protected route that can be bypassed, and for a route that is the only one of
/// its host without authentication.
#[must_use]
pub fn find_auth_bypasses(document: &Document) -> Vec<Problem> {
    if !document.policies.values().flat_map(|policy| &policy.kinds).any(restricts_access) {
        return Vec::new();
    }
    let [document] = &gogate_config::with_shared_backends([document]);
    let document = &**document;
    let hosts: BTreeSet<&String> = document
        .routes
        .iter()
        .filter_map(|route| match &route.matches.host {
            HostPattern::Exact(host) => Some(host),
            HostPattern::Any | HostPattern::Wildcard(_) => None,
        })
        .collect();
    let has_priorities =
        document.routes.iter().any(|route| route.matches.priority > 0 || route.matches.path_rank > 0);
    let mut warnings = BTreeMap::new();
    let mut left = PROBE_REQUESTS_MAX;
    for (listener, settings) in document.listeners.iter().filter(|(_, listener)| listener.is_http()) {
        let inherited = &settings.policies;
        let guarded: Vec<bool> = document
            .routes
            .iter()
            .map(|route| has_policy(document, route, inherited, restricts_access))
            .collect();
        if !guarded.contains(&true) {
            continue;
        }
        warnings.extend(find_lone_unauthenticated_routes(document, listener, inherited));
        let Ok(index) = RouteIndex::new(&document.routes, |route| route.is_on(listener)) else { continue };
        let public = (0..guarded.len())
            .filter(|position| !guarded[*position] && document.routes[*position].is_on(listener));
        let public = PublicRoutes::new(document, inherited, public);
        for (position, guard) in document.routes.iter().enumerate() {
            if !guarded[position] || !guard.is_on(listener) || warnings.contains_key(&position) {
                continue;
            }
            for request in
                bypass_probe_requests(guard, &hosts, &public, has_priorities).into_iter().take(left)
            {
                left -= 1;
                let ProbeRequest { host, path, method, remedy, mount } = &request;
                let headers = HeaderMap::new();
                let asked = MatchRequest { host, path, query: None, method, headers: &headers };
                let LookupResult::Route(other) = index.find(&asked) else { continue };
                let open = &document.routes[other];
                let is_same = open
                    .services()
                    .any(|service| guard.services().any(|own| declared_name(own) == declared_name(service)));
                let is_wider = is_same && matches_superset_of_paths(&open.matches.path, &guard.matches.path);
                if guarded[other] || !mount.map_or(is_wider, |position| position == other) {
                    continue;
                }
                let policies: Vec<&str> = guard.policies_with(inherited).map(String::as_str).collect();
                let (name, policies) = (&open.name, policies.join(", "));
                let problem = format!("{method} {host}{path} goes to route `{name}`, without {policies}");
                warnings.insert(position, route_warning(position, problem, remedy.clone()));
                break;
            }
        }
    }
    warnings.into_values().collect()
}

fn route_warning(position: usize, problem: String, suggestion: String) -> Problem {
    Problem { path: format!("routes[{position}]"), ..Problem::general(problem, Some(suggestion)) }
}

pub(super) fn has_policy(
    document: &Document,
    route: &Route,
    inherited: &[String],
    predicate: fn(&PolicyKind) -> bool,
) -> bool {
    let policies = route.policies_with(inherited).filter_map(|name| document.policies.get(name));
    policies.flat_map(|policy| &policy.kinds).any(predicate)
}

pub(super) fn requires_authentication(kind: &PolicyKind) -> bool {
    kind.effects().identifies_caller && !is_optional(kind)
}

fn restricts_access(kind: &PolicyKind) -> bool {
    kind.restricts_access() && !is_optional(kind)
}

fn is_optional(kind: &PolicyKind) -> bool {
    matches!(kind, PolicyKind::Jwt(jwt) if jwt.optional)
}

/// Warns if exactly one route of a host forwards requests without authentication while at least two require
/// it. A route that explicitly opts out of listener policies or has an IP filter is exempt.
fn find_lone_unauthenticated_routes(
    document: &Document,
    listener: &str,
    inherited: &[String],
) -> BTreeMap<usize, Problem> {
    let mut hosts: HashMap<&HostPattern, (Vec<usize>, usize)> = HashMap::new();
    for (position, route) in document.routes.iter().enumerate().filter(|(_, route)| route.is_on(listener)) {
        let (open, logins) = hosts.entry(&route.matches.host).or_default();
        match has_policy(document, route, inherited, requires_authentication) {
            true => *logins += 1,
            false if route.services().next().is_some() => open.push(position),
            false => {}
        }
    }
    let alone = |(open, logins): (Vec<usize>, usize)| match open[..] {
        [position]
            if logins > 1
                && document.routes[position].without.is_empty()
                && !has_policy(document, &document.routes[position], inherited, restricts_access) =>
        {
            let problem =
                format!("the {logins} other routes of its host have a login, and this one has none");
            Some((
                position,
                route_warning(position, problem, "add it to `policies` unless the route is public".into()),
            ))
        }
        _ => None,
    };
    hosts.into_values().filter_map(alone).collect()
}

/// Generates requests that almost match the protected route `guard`, but differ in a detail such as the
/// method, path or host.
fn bypass_probe_requests(
    guard: &Route,
    hosts: &BTreeSet<&String>,
    public: &PublicRoutes<'_>,
    has_priorities: bool,
) -> Vec<ProbeRequest> {
    let matches = &guard.matches;
    let (path, is_exact) = match &matches.path {
        PathPattern::Exact(path) => (path, true),
        PathPattern::Prefix(path) if path != "/" => (path, false),
        PathPattern::Any | PathPattern::Prefix(_) | PathPattern::Regex(_) => return Vec::new(),
    };
    let own = match &matches.host {
        HostPattern::Any => String::new(),
        HostPattern::Exact(host) => host.clone(),
        HostPattern::Wildcard(suffix) => format!("any.{suffix}"),
    };
    let method = PROBED_METHODS.into_iter().find(|method| {
        matches.methods.is_empty() || matches.methods.iter().any(|known| known == method.as_str())
    });
    let method = method.unwrap_or(Method::GET);
    let left = |host: &str, path: &str, method: &Method, remedy: String| ProbeRequest {
        host: host.to_owned(),
        path: path.to_owned(),
        method: method.clone(),
        remedy,
        mount: None,
    };
    let mut all = Vec::new();
    // The protection of a script also covers the paths behind it.
    let is_script = matches!(guard.action, Action::Files(_)) && path.as_bytes().ends_with(b".php");
    if is_exact && path != "/" && !is_script {
        let remedy = format!("write path_prefix: {} to guard what is below, too", path.trim_end_matches('/'));
        all.push(left(&own, &format!("{}/", path.trim_end_matches('/')), &method, remedy));
    }
    if !matches.methods.is_empty()
        && let Some(other) =
            PROBED_METHODS.iter().find(|other| !matches.methods.iter().any(|known| known == other.as_str()))
    {
        all.push(left(&own, path, other, "leave `methods` out to guard every method".into()));
    }
    if !matches.headers.is_empty() || !matches.query.is_empty() {
        let remedy = "clients choose what they send: leave `headers` and `query` out to guard every request";
        all.push(left(&own, path, &method, remedy.into()));
    }
    if !matches.cookies.is_empty() {
        all.push(left(
            &own,
            path,
            &method,
            "clients choose their cookies: leave `cookies` out to guard every request".into(),
        ));
    }
    if has_priorities && matches.host_regex.is_none() {
        all.push(left(&own, path, &method, "give this route a higher `priority`".into()));
    }
    let is_covered = |host: &str| match &matches.host {
        HostPattern::Any => true,
        HostPattern::Exact(_) => false,
        HostPattern::Wildcard(suffix) => {
            let labels = host.strip_suffix(suffix.as_str()).and_then(|rest| rest.strip_suffix('.'));
            labels.is_some_and(|labels| !(matches.one_level && labels.contains('.')))
        }
    };
    let fits_regex =
        |host: &str| matches.host_regex.as_ref().is_none_or(|regex| regex.is_match(host.as_bytes()));
    for host in
        hosts.iter().filter(|host| is_covered(host) && fits_regex(host)).take(PROBED_HOSTS_PER_ROUTE_MAX)
    {
        let remedy = format!("a route with a host comes first: add the same route with `host: {host}`");
        all.push(left(host, path, &method, remedy));
    }
    if matches.one_level {
        all.push(left(
            &format!("below.{own}"),
            path,
            &method,
            "leave `one_level` out to guard deeper names".into(),
        ));
    } else if matches!(matches.host, HostPattern::Wildcard(_)) {
        let remedy = "a route with `one_level` comes first: add the same route with `one_level: true`";
        all.push(left(&own, path, &method, remedy.into()));
    }
    for (position, other) in public.other_paths(guard) {
        let remedy = format!("that path leads to the same resource as {path}, so protect it too");
        all.push(ProbeRequest { mount: Some(position), ..left(&own, &other, &method, remedy) });
    }
    // This probe also finds a route that has a wildcard or no host.
    if matches!(matches.host, HostPattern::Exact(_)) {
        let alias = own.strip_prefix("www.").map_or_else(|| format!("www.{own}"), str::to_owned);
        all.push(left(&alias, path, &method, "protect this path for every host of that route".into()));
    }
    all
}

/// Returns whether `path` matches a strict superset of the paths that `other` matches.
fn matches_superset_of_paths(path: &PathPattern, other: &PathPattern) -> bool {
    let (PathPattern::Exact(inner) | PathPattern::Prefix(inner)) = other else { return false };
    match path {
        PathPattern::Any => true,
        PathPattern::Prefix(prefix) => {
            prefix != inner
                && (prefix == "/"
                    || inner.strip_prefix(prefix.as_str()).is_some_and(|rest| rest.starts_with('/')))
        }
        PathPattern::Exact(_) | PathPattern::Regex(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_warnings(routes: &str, expected: &[&str]) {
        let text = format!(
            "services:
  shop: {{}}
  blog: {{}}
  pool: {{ protocol: fastcgi, fastcgi: {{ script: /srv/index.php }} }}
  admin-pool: {{ protocol: fastcgi, fastcgi: {{ script: /srv/index.php }} }}
  wiki: {{ protocol: fastcgi, fastcgi: {{ script: /wiki/index.php }} }}
policies: {{ v2: {{ strip_prefix: /v2 }}, office: {{ ip_allow: [10.0.0.0/8] }}, login: {{ jwt: {{ algorithms: [HS256], secret: {} }} }} }}
routes:
{routes}",
            "s".repeat(32)
        );
        let document =
            gogate_config::check::document(&text).unwrap_or_else(|problems| panic!("{problems:#?}"));
        let reported: Vec<String> = find_auth_bypasses(&document).iter().map(Problem::message).collect();
        assert_eq!(reported, expected, "{routes}");
    }

    #[test]
    fn a_bypass_through_a_different_wildcard_depth_is_reported() {
        let routes = |guard, open| {
            format!(
                "  - {{ name: admin, match: {{ host: '*.a.com', one_level: {guard}, path_prefix: /admin }}, service: shop, policies: [office] }}
  - {{ name: shop, match: {{ host: '*.a.com', one_level: {open} }}, service: shop }}"
            )
        };
        let deeper = "routes[0]: GET below.any.a.com/admin goes to route `shop`, without office (leave `one_level` out to guard deeper names)";
        assert_warnings(&routes(true, false), &[deeper]);
        let first = "routes[0]: GET any.a.com/admin goes to route `shop`, without office (a route with `one_level` comes first: add the same route with `one_level: true`)";
        assert_warnings(&routes(false, true), &[first]);
        assert_warnings(&routes(true, true), &[]);
        assert_warnings(&routes(false, false), &[]);
    }

    #[test]
    fn a_bypass_by_path_method_header_or_host_is_reported() {
        let open = "  - { name: shop, service: shop }\n";
        for (guard, expected) in [
            (
                "path: /admin",
                &[
                    "routes[0]: GET /admin/ goes to route `shop`, without office (write path_prefix: /admin to guard what is below, too)",
                ][..],
            ),
            (
                "path_prefix: /admin, methods: [GET, POST]",
                &[
                    "routes[0]: PUT /admin goes to route `shop`, without office (leave `methods` out to guard every method)",
                ],
            ),
            (
                "path_prefix: /admin, headers: { x: '1' }",
                &[
                    "routes[0]: GET /admin goes to route `shop`, without office (clients choose what they send: leave `headers` and `query` out to guard every request)",
                ],
            ),
            ("path_prefix: /admin", &[]),
        ] {
            let guard =
                format!("  - {{ name: admin, match: {{ {guard} }}, service: shop, policies: [office] }}\n");
            assert_warnings(&(guard + open), expected);
        }
        let guard =
            "  - { name: admin, match: { path_prefix: /admin }, service: shop, policies: [office] }\n";
        assert_warnings(
            &format!("{guard}  - {{ name: shop, match: {{ host: a.com }}, service: shop }}\n"),
            &[
                "routes[0]: GET a.com/admin goes to route `shop`, without office (a route with a host comes first: add the same route with `host: a.com`)",
            ],
        );
        assert_warnings(
            &format!(
                "{guard}  - {{ name: beta, match: {{ host: a.com }}, service: shop, subset: {{ tag: v2 }} }}\n"
            ),
            &[
                "routes[0]: GET a.com/admin goes to route `beta`, without office (a route with a host comes first: add the same route with `host: a.com`)",
            ],
        );
        // There is no bypass if the other route leads to a different service or is also protected.
        assert_warnings(
            &format!("{guard}  - {{ name: blog, match: {{ host: a.com }}, service: blog }}\n"),
            &[],
        );
        assert_warnings(
            &format!(
                "{guard}  - {{ name: b, match: {{ host: a.com }}, service: shop, policies: [office] }}\n"
            ),
            &[],
        );
    }

    #[test]
    fn a_bypass_through_an_alias_of_the_host_is_reported() {
        let routes = |other: &str| {
            format!(
                "  - {{ name: admin, match: {{ host: a.com, path_prefix: /admin }}, service: shop, policies: [office] }}
  - {{ name: shop, {other} }}"
            )
        };
        let warning = "routes[0]: GET www.a.com/admin goes to route `shop`, without office (protect this path for every host of that route)";
        assert_warnings(&routes("match: { host: www.a.com }, service: shop"), &[warning]);
        assert_warnings(&routes("service: shop"), &[warning]);
        assert_warnings(&routes("match: { host: www.a.com }, service: blog"), &[]);
        assert_warnings(&routes("match: { host: b.com }, service: shop"), &[]);
    }

    #[test]
    fn a_bypass_through_another_prefix_is_reported() {
        let route = |path: &str, keys: &str| {
            format!("  - {{ name: r{}, match: {{ path_prefix: {path} }}, {keys} }}\n", path.len())
        };
        let warning = |other: &str, name: &str, path: &str| {
            format!(
                "routes[0]: GET {other} goes to route `{name}`, without office, v2 (that path leads to the same resource as {path}, so protect it too)"
            )
        };
        let protected = route("/v2/admin", "service: shop, policies: [office, v2]");
        assert_warnings(
            &(protected.clone() + &route("/", "service: shop")),
            &[&warning("/admin", "r1", "/v2/admin")],
        );
        assert_warnings(&(protected.clone() + &route("/", "service: blog")), &[]);

        let versioned = route("/admin", "service: shop, policies: [office]")
            + &route("/v2", "service: shop, policies: [v2]");
        assert_warnings(&versioned, &[&warning("/v2/admin", "r3", "/admin").replace(", v2", "")]);
        assert_warnings(&(versioned + &protected), &[]);

        // The proxy itself protects the pages of one service with a fixed script.
        let script = |action: &str| {
            route("/v2/admin", "service: admin-pool, policies: [office, v2]") + &route("/", action)
        };
        assert_warnings(&script("service: pool"), &[&warning("/admin", "r1", "/v2/admin")]);
        assert_warnings(&script("service: wiki"), &[]);
        assert_warnings(
            &script("split: [{ service: pool, weight: 1 }, { service: admin-pool, weight: 1 }]"),
            &[],
        );

        let files = route("/v2", "files: { root: /srv/private }, policies: [office, v2]")
            + &route("/", "files: { root: /srv }");
        assert_warnings(&files, &[&warning("/private", "r1", "/v2")]);
        assert_warnings(&files.replace("private", "uploads, browse: true"), &[]);
    }

    #[test]
    fn listener_policies_protect_routes_unless_they_opt_out() {
        let routes = |keys: &str| {
            format!(
                "  - {{ name: admin, match: {{ path: /admin }}, service: shop }}
  - {{ name: shop, service: shop, {keys} }}
listeners: {{ web: {{ address: '0.0.0.0:80', policies: [office] }} }}"
            )
        };
        assert_warnings(&routes(""), &[]);
        let reported = "routes[0]: GET /admin/ goes to route `shop`, without office (write path_prefix: /admin to guard what is below, too)";
        assert_warnings(&routes("without: [office]"), &[reported]);
    }

    #[test]
    fn the_only_unauthenticated_route_of_a_host_is_reported() {
        let login = |name: &str| {
            format!(
                "  - {{ name: {name}, match: {{ path_prefix: /{name} }}, service: shop, policies: [login] }}\n"
            )
        };
        let open = "  - { name: c, match: { path_prefix: /c }, service: shop }\n";
        let reported = "routes[2]: the 2 other routes of its host have a login, and this one has none (add it to `policies` unless the route is public)";
        assert_warnings(&format!("{}{}{open}", login("a"), login("b")), &[reported]);
        assert_warnings(&format!("{}{open}", login("a")), &[]);
        assert_warnings(
            &format!(
                "{}{}{open}{}",
                login("a"),
                login("b"),
                open.replace("c, match: { path_prefix: /c", "d, match: { path_prefix: /d")
            ),
            &[],
        );
    }
}
