//! Guards that another route goes round.
//!
//! Job: [`ways_round`] asks the index where requests go that a guarded route leaves out: another method, the path below it, a
//! host with routes of its own. Where that is an open route to the same service, for a wider path, the operator is told.
//! Invariants: only a warning, for it may be meant; the number of requests is bounded. Neighbours: `route_match` decides,
//! `gogate check` and `gogate config apply` print.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use http::{HeaderMap, Method};

use super::route_match::{Asked, Found, RouteIndex};
use crate::config::{
    Problem,
    document::{Document, HostPattern, PathPattern, PolicyKind, Route},
};

/// Requests that are tried, for one document.
const TRIED_MAX: usize = 100_000;
/// Hosts that are tried for one route.
const HOSTS_MAX: usize = 100;

const METHODS: [Method; 5] = [Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE];

/// A request that a guarded route might be meant for and does not take.
struct Left {
    host: String,
    path: String,
    method: Method,
    remedy: String,
}

/// A warning for each guard that requests go round, and for a route that alone of its host has no login.
#[must_use]
pub fn ways_round(document: &Document) -> Vec<Problem> {
    if !document.policies.values().flat_map(|policy| &policy.kinds).any(keeps_out) {
        return Vec::new();
    }
    let hosts: BTreeSet<&String> = document
        .routes
        .iter()
        .filter_map(|route| match &route.matches.host {
            HostPattern::Exact(host) => Some(host),
            HostPattern::Any | HostPattern::Wildcard(_) => None,
        })
        .collect();
    let mut warnings = BTreeMap::new();
    let mut left = TRIED_MAX;
    for (listener, settings) in document.listeners.iter().filter(|(_, listener)| listener.is_http()) {
        let inherited = &settings.policies;
        let guarded: Vec<bool> =
            document.routes.iter().map(|route| has_policy(document, route, inherited, keeps_out)).collect();
        if !guarded.contains(&true) {
            continue;
        }
        warnings.extend(without_login(document, listener, inherited));
        let Ok(index) = RouteIndex::new(&document.routes, |route| route.is_on(listener)) else { continue };
        for (place, guard) in document.routes.iter().enumerate() {
            if !guarded[place] || !guard.is_on(listener) || warnings.contains_key(&place) {
                continue;
            }
            for request in left_out(guard, &hosts).into_iter().take(left) {
                left -= 1;
                let Left { host, path, method, remedy } = &request;
                let headers = HeaderMap::new();
                let asked = Asked { host, path, query: None, method, headers: &headers };
                let Found::Route(other) = index.find(&asked) else { continue };
                let open = &document.routes[other];
                let is_same = open.services().any(|service| guard.services().any(|own| own == service));
                if guarded[other] || !is_same || !is_wider(&open.matches.path, &guard.matches.path) {
                    continue;
                }
                let policies: Vec<&str> = guard.policies_with(inherited).map(String::as_str).collect();
                let (name, policies) = (&open.name, policies.join(", "));
                let problem = format!("{method} {host}{path} goes to route `{name}`, without {policies}");
                warnings.insert(place, warning(place, problem, remedy.clone()));
                break;
            }
        }
    }
    warnings.into_values().collect()
}

fn warning(place: usize, problem: String, suggestion: String) -> Problem {
    Problem { path: format!("routes[{place}]"), ..Problem::general(problem, Some(suggestion)) }
}

fn has_policy(
    document: &Document,
    route: &Route,
    inherited: &[String],
    is_one: fn(&PolicyKind) -> bool,
) -> bool {
    let policies = route.policies_with(inherited).filter_map(|name| document.policies.get(name));
    policies.flat_map(|policy| &policy.kinds).any(is_one)
}

fn asks_for_login(kind: &PolicyKind) -> bool {
    match kind {
        PolicyKind::Jwt(jwt) => !jwt.optional,
        PolicyKind::ApiKey(_)
        | PolicyKind::BasicAuth(_)
        | PolicyKind::ForwardAuth(_)
        | PolicyKind::AnyOf(_) => true,
        _ => false,
    }
}

fn keeps_out(kind: &PolicyKind) -> bool {
    asks_for_login(kind) || matches!(kind, PolicyKind::IpAllow(_) | PolicyKind::IpDeny(_))
}

/// The one route of a host that sends requests to a service without a login, where two or more have one; unless it says so itself.
fn without_login(document: &Document, listener: &str, inherited: &[String]) -> BTreeMap<usize, Problem> {
    let mut hosts: HashMap<&HostPattern, (Vec<usize>, usize)> = HashMap::new();
    for (place, route) in document.routes.iter().enumerate().filter(|(_, route)| route.is_on(listener)) {
        let (open, logins) = hosts.entry(&route.matches.host).or_default();
        match has_policy(document, route, inherited, asks_for_login) {
            true => *logins += 1,
            false if route.services().next().is_some() => open.push(place),
            false => {}
        }
    }
    let alone = |(open, logins): (Vec<usize>, usize)| match open[..] {
        [place]
            if logins > 1
                && document.routes[place].without.is_empty()
                && !has_policy(document, &document.routes[place], inherited, keeps_out) =>
        {
            let problem =
                format!("the {logins} other routes of its host have a login, and this one has none");
            Some((place, warning(place, problem, "add it to `policies` unless everybody may come".into())))
        }
        _ => None,
    };
    hosts.into_values().filter_map(alone).collect()
}

/// Requests at the edges of what a guard takes.
fn left_out(guard: &Route, hosts: &BTreeSet<&String>) -> Vec<Left> {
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
    let method = METHODS.into_iter().find(|method| {
        matches.methods.is_empty() || matches.methods.iter().any(|known| known == method.as_str())
    });
    let method = method.unwrap_or(Method::GET);
    let left = |host: &str, path: &str, method: &Method, remedy: String| Left {
        host: host.to_owned(),
        path: path.to_owned(),
        method: method.clone(),
        remedy,
    };
    let mut all = Vec::new();
    if is_exact && path != "/" {
        let remedy = format!("write path_prefix: {} to guard what is below, too", path.trim_end_matches('/'));
        all.push(left(&own, &format!("{}/", path.trim_end_matches('/')), &method, remedy));
    }
    if !matches.methods.is_empty()
        && let Some(other) =
            METHODS.iter().find(|other| !matches.methods.iter().any(|known| known == other.as_str()))
    {
        all.push(left(&own, path, other, "leave `methods` out to guard every method".into()));
    }
    if !matches.headers.is_empty() || !matches.query.is_empty() {
        let remedy = "clients choose what they send: leave `headers` and `query` out to guard every request";
        all.push(left(&own, path, &method, remedy.into()));
    }
    let is_covered = |host: &str| match &matches.host {
        HostPattern::Any => true,
        HostPattern::Exact(_) => false,
        HostPattern::Wildcard(suffix) => {
            let labels = host.strip_suffix(suffix.as_str()).and_then(|rest| rest.strip_suffix('.'));
            labels.is_some_and(|labels| !(matches.one_level && labels.contains('.')))
        }
    };
    for host in hosts.iter().filter(|host| is_covered(host)).take(HOSTS_MAX) {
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
    all
}

/// Whether it is for all of the other's paths, and for more.
fn is_wider(path: &PathPattern, other: &PathPattern) -> bool {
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

    fn check(routes: &str, expected: &[&str]) {
        let text = format!(
            "services: {{ shop: {{}}, blog: {{}} }}
policies: {{ office: {{ ip_allow: [10.0.0.0/8] }}, login: {{ jwt: {{ algorithms: [HS256], secret: {} }} }} }}
routes:
{routes}",
            "s".repeat(32)
        );
        let document =
            crate::config::check::document(&text).unwrap_or_else(|problems| panic!("{problems:#?}"));
        let said: Vec<String> = ways_round(&document).iter().map(Problem::message).collect();
        assert_eq!(said, expected, "{routes}");
    }

    #[test]
    fn a_guard_for_another_depth_of_hosts_than_the_open_route_is_named() {
        let routes = |guard, open| {
            format!(
                "  - {{ name: admin, match: {{ host: '*.a.com', one_level: {guard}, path_prefix: /admin }}, service: shop, policies: [office] }}
  - {{ name: shop, match: {{ host: '*.a.com', one_level: {open} }}, service: shop }}"
            )
        };
        let deeper = "routes[0]: GET below.any.a.com/admin goes to route `shop`, without office (leave `one_level` out to guard deeper names)";
        check(&routes(true, false), &[deeper]);
        let first = "routes[0]: GET any.a.com/admin goes to route `shop`, without office (a route with `one_level` comes first: add the same route with `one_level: true`)";
        check(&routes(false, true), &[first]);
        check(&routes(true, true), &[]);
        check(&routes(false, false), &[]);
    }

    #[test]
    fn a_guard_that_another_route_goes_round_is_named() {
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
            check(&(guard + open), expected);
        }
        let guard =
            "  - { name: admin, match: { path_prefix: /admin }, service: shop, policies: [office] }\n";
        check(
            &format!("{guard}  - {{ name: shop, match: {{ host: a.com }}, service: shop }}\n"),
            &[
                "routes[0]: GET a.com/admin goes to route `shop`, without office (a route with a host comes first: add the same route with `host: a.com`)",
            ],
        );
        // Another service's /admin is its own affair, and so is a guard that the other route has, too.
        check(&format!("{guard}  - {{ name: blog, match: {{ host: a.com }}, service: blog }}\n"), &[]);
        check(
            &format!(
                "{guard}  - {{ name: b, match: {{ host: a.com }}, service: shop, policies: [office] }}\n"
            ),
            &[],
        );
    }

    #[test]
    fn a_listeners_guard_counts_for_the_routes_that_do_not_leave_it_out() {
        let routes = |keys: &str| {
            format!(
                "  - {{ name: admin, match: {{ path: /admin }}, service: shop }}
  - {{ name: shop, service: shop, {keys} }}
listeners: {{ web: {{ address: '0.0.0.0:80', policies: [office] }} }}"
            )
        };
        check(&routes(""), &[]);
        let said = "routes[0]: GET /admin/ goes to route `shop`, without office (write path_prefix: /admin to guard what is below, too)";
        check(&routes("without: [office]"), &[said]);
    }

    #[test]
    fn a_route_whose_neighbours_all_have_a_login_is_named() {
        let login = |name: &str| {
            format!(
                "  - {{ name: {name}, match: {{ path_prefix: /{name} }}, service: shop, policies: [login] }}\n"
            )
        };
        let open = "  - { name: c, match: { path_prefix: /c }, service: shop }\n";
        let said = "routes[2]: the 2 other routes of its host have a login, and this one has none (add it to `policies` unless everybody may come)";
        check(&format!("{}{}{open}", login("a"), login("b")), &[said]);
        check(&format!("{}{open}", login("a")), &[]);
        check(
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
