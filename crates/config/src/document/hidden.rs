//! Detects unreachable routes, which are shadowed by a route of higher precedence.
//!
//! The precedence rules must agree with the proxy's router. There are no false positives. The number of
//! comparisons is bounded, so shadowing may be missed in a very large document, but identical matches are
//! always reported.

use std::{
    cmp::Reverse,
    collections::{HashMap, hash_map::Entry},
};

use super::{
    super::{field::Field, path_regex, problem::on_line, value_regex::ValueRegex},
    regex_order::moves_up_to,
    route_match::{Hosts, Match, PathPattern, Wanted},
};

const ROUTE_COMPARISONS_MAX: usize = 1_000_000;

/// The properties of a route that are needed to detect conflicts.
pub(super) struct Route<'a> {
    pub(super) name: &'a str,
    pub(super) listeners: &'a [String],
    pub(super) matches: &'a Match,
    /// The route's YAML node, at which errors are reported.
    pub(super) field: &'a Field<'a>,
}

/// A route's match conditions in normalized form, used to find routes that match identical requests.
#[derive(PartialEq, Eq, Hash)]
struct MatchKey<'a> {
    listeners: Vec<&'a String>,
    hosts: Hosts<'a>,
    path: &'a PathPattern,
    /// Of two routes that differ only in this rank, the lower route is unreachable, whichever comes first.
    path_rank: u32,
    methods: Vec<&'a String>,
    headers: &'a [(String, Wanted)],
    query: &'a [(String, Wanted)],
    host_regex: Option<&'a ValueRegex>,
    cookies: &'a [(String, Wanted)],
    not: &'a [Match],
}

type RouteIndexesByHostAndPath<'a> = HashMap<(Hosts<'a>, &'a PathPattern), Vec<usize>>;

/// Reports duplicate and shadowed routes. `listeners` is the number of HTTP listeners.
#[expect(clippy::mutable_key_type, reason = "a regular expression is hashed by its text, not by its cache")]
pub(super) fn report_unreachable_routes(routes: &[Route<'_>], listeners: usize) {
    let mut same: HashMap<MatchKey<'_>, usize> = HashMap::with_capacity(routes.len());
    let mut by_path = RouteIndexesByHostAndPath::new();
    for (place, route) in routes.iter().enumerate() {
        by_path.entry((route.matches.hosts(), &route.matches.path)).or_default().push(place);
    }
    let line = |place: usize| on_line(" ", routes[place].field.node.place.line);
    let mut left = ROUTE_COMPARISONS_MAX;
    for (place, route) in routes.iter().enumerate() {
        match same.entry(MatchKey::from_route(route, listeners)) {
            Entry::Occupied(other) => {
                let (name, other) = (route.name, *other.get());
                let (other, line) = (routes[other].name, line(other));
                route.field.problem(
                    format!("route `{name}` matches exactly what route `{other}`{line} matches"),
                    Some("remove one, or change its match".into()),
                );
                continue;
            }
            Entry::Vacant(entry) => entry.insert(place),
        };
        let paths = covering_path_patterns(&route.matches.path);
        let mut others = paths
            .iter()
            .filter_map(|path| by_path.get(&(route.matches.hosts(), path)))
            .flatten()
            .copied()
            .take(left)
            .inspect(|_| left -= 1);
        let hides = |other: &usize| {
            let before = &routes[*other];
            *other != place
                && covers_listeners(before, route, listeners)
                && covers_conditions(before.matches, route.matches)
                && route_takes_precedence([*other, place], routes, &by_path, listeners)
        };
        if let Some(other) = others.find(hides) {
            let (name, line) = (routes[other].name, line(other));
            let suggestion = match (&routes[other].matches.path, &route.matches.path) {
                (PathPattern::Prefix(path), PathPattern::Any | PathPattern::Regex(_)) if path == "/" => {
                    format!("leave `path_prefix: /` out of `{name}`: a route without a path comes last")
                }
                (PathPattern::Prefix(_), PathPattern::Regex(_)) => format!(
                    "a prefix comes before every expression: write `path_prefix` here, or `path_regex` in `{name}`, behind this route"
                ),
                _ => format!("put it before `{name}`, or remove it"),
            };
            route.field.problem_unless_stored(
                format!("no request reaches this route: route `{name}`{line} takes all of them before"),
                Some(suggestion),
            );
        }
    }
}

/// Returns the path patterns that could shadow `path`, including `path` itself.
fn covering_path_patterns(path: &PathPattern) -> Vec<PathPattern> {
    let mut all = vec![path.clone()];
    let everything = || ["/.*", ".*"].map(|text| PathPattern::Regex(text.into()));
    match path {
        PathPattern::Exact(_) | PathPattern::Prefix(_) => {}
        PathPattern::Any => {
            all.push(PathPattern::Prefix("/".into()));
            all.extend(everything());
        }
        PathPattern::Regex(text) => {
            all.push(PathPattern::Prefix("/".into()));
            all.extend(everything().into_iter().filter(|other| other != path));
            all.extend(path_regex::prefixes(text).into_iter().map(PathPattern::Prefix));
        }
    }
    all
}

fn covers_listeners(one: &Route<'_>, other: &Route<'_>, listeners: usize) -> bool {
    one.listeners.is_empty()
        || one.listeners.len() == listeners
        || (!other.listeners.is_empty() && other.listeners.iter().all(|name| one.listeners.contains(name)))
}

/// Returns whether every request that meets the conditions of `other` also meets those of `one`, ignoring
/// `host` and the path.
fn covers_conditions(one: &Match, other: &Match) -> bool {
    let includes = |one: &[(String, Wanted)], other: &[(String, Wanted)]| {
        one.iter().all(|(name, wanted)| {
            let same = |(known, value): &(String, Wanted)| {
                known == name && (*wanted == Wanted::Present || wanted == value)
            };
            other.iter().any(same)
        })
    };
    let has_methods = one.methods.is_empty()
        || (!other.methods.is_empty() && other.methods.iter().all(|method| one.methods.contains(method)));
    has_methods
        && includes(&one.headers, &other.headers)
        && includes(&one.query, &other.query)
        && includes(&one.cookies, &other.cookies)
        && (one.host_regex.is_none() || one.host_regex == other.host_regex)
        && one.not.iter().all(|excluded| other.not.contains(excluded))
}

/// Returns whether the router tries route `one` before route `other`. The path of `one` must be among the
/// patterns that [`covering_path_patterns`] returns for the path of `other`.
fn route_takes_precedence(
    [place, other_place]: [usize; 2],
    routes: &[Route<'_>],
    by_path: &RouteIndexesByHostAndPath<'_>,
    listeners: usize,
) -> bool {
    let (one, other) = (&routes[place], &routes[other_place]);
    let [own_rank, other_rank] =
        [one, other].map(|route| (route.matches.priority, route.matches.effective_path_rank()));
    if own_rank != other_rank {
        return own_rank > other_rank;
    }
    if one.matches.path == other.matches.path {
        let rank = |route: &Route<'_>| Reverse(route.matches.specificity());
        return (rank(one), place) < (rank(other), other_place);
    }
    // The router tries a repeated regex together with an earlier route that has the same regex on the same listener.
    let first = |route: &Route<'_>, counts: &dyn Fn(&Route<'_>) -> bool| {
        let mut same_regex = by_path[&(route.matches.hosts(), &route.matches.path)].iter().copied();
        same_regex.find(|own| {
            counts(&routes[*own]) && moves_up_to(route.matches, routes[*own].matches.specificity())
        })
    };
    match (&one.matches.path, &other.matches.path) {
        (PathPattern::Regex(_), PathPattern::Regex(_)) => {
            first(one, &|earlier| covers_listeners(earlier, other, listeners)) < first(other, &|_| true)
        }
        _ => true,
    }
}

impl<'a> MatchKey<'a> {
    fn from_route(route: &Route<'a>, listeners: usize) -> Self {
        static EVERY_PATH: PathPattern = PathPattern::Any;
        let sorted = |names: &'a [String]| {
            let mut names: Vec<&String> = names.iter().collect();
            names.sort_unstable();
            names
        };
        let Match { path, methods, headers, query, host_regex, cookies, not, .. } = route.matches;
        Self {
            // Naming all listeners is equivalent to omitting the list.
            listeners: if route.listeners.len() == listeners { Vec::new() } else { sorted(route.listeners) },
            hosts: route.matches.hosts(),
            path: if path.is_any() { &EVERY_PATH } else { path },
            path_rank: route.matches.path_rank,
            methods: sorted(methods),
            host_regex: host_regex.as_ref(),
            cookies,
            not,
            headers,
            query,
        }
    }
}
