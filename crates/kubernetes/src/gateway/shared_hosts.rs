//! Keeps the regular expressions and the denials of a route away from the prefixes of other namespaces.
//!
//! The Gateway API leaves the precedence of expressions to the implementation, and gogate tries them before all prefixes. On a host
//! that namespaces share, an expression such as `/.*` would therefore take another team's requests. An expression takes requests from
//! an older prefix of another namespace only if it lies below that prefix, as a longer prefix would.

mod exclusions;
mod overlap;

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap, HashSet},
};

use gogate_config::{document::ValueRegex, path_regex, spec::MatchSpec};

pub(super) use self::overlap::{Collision, Remainder};
use self::overlap::{Overlap, Prefix};
use super::{matches::translate_match, precedence::PathRank};
use crate::{
    part::values::normalize_path,
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// The routes of each host, by the node's port and the host's name. The name of a wildcard has no asterisk.
#[derive(Default)]
pub(super) struct SharedHosts<'a>(HashMap<(u16, &'a str), SharedHost<'a>>);

#[derive(Default)]
pub(super) struct SharedHost<'a> {
    pub name: &'a str,
    routes: Vec<&'a Object<Route>>,
    /// The revisions of the routes that are too large to be served.
    unserved: HashSet<u64>,
    paths: OnceCell<Paths<'a>>,
}

#[derive(Default)]
struct Paths<'a> {
    prefixes: Vec<Prefix<'a>>,
    /// The exact paths, each with its namespace.
    exact: HashSet<(&'a str, String)>,
}

/// Whether a generated route serves or denies its requests, which decides the requests that it leaves to other namespaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Serve,
    /// The route responds with 500 in place of an invalid match, so that its requests reach no rule with less protection. Only the
    /// rules of its own namespace can lead to the same Service, so the denial covers no other requests.
    Deny,
    /// Like `Deny`, for the requests that would go on to the rules of a less specific host.
    DenyAtWiderHost,
}

impl<'a> SharedHosts<'a> {
    /// Records that `route` serves a host, or only denies requests for it. Routes must be added oldest first.
    pub fn add(&mut self, node_port: u16, host: &'a str, route: &'a Object<Route>, is_served: bool) {
        let key = (node_port, host.trim_start_matches('*'));
        let SharedHost { routes, unserved, .. } =
            self.0.entry(key).or_insert_with(|| SharedHost { name: host, ..SharedHost::default() });
        unserved.extend((!is_served).then_some(route.revision));
        if routes.last().is_none_or(|last| last.revision != route.revision) {
            routes.push(route);
        }
    }

    /// Returns the inputs that the neighbours of each route add to its translation, by the revision of the route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(usize, u64)>> {
        // A new or changed route has the highest revision so far, and a removal changes the number of routes. A change of a Gateway
        // invalidates all translations.
        let state = |own: &SharedHost<'_>| {
            (
                own.routes.len() - own.unserved.len(),
                own.routes.iter().map(|route| route.revision).max().unwrap_or_default(),
            )
        };
        let states: HashMap<_, _> = self.0.iter().map(|(key, host)| (*key, state(host))).collect();
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for (&(port, name), host) in &self.0 {
            let levels = self.levels(port, name);
            for route in host.routes.iter().filter(|_| !levels.is_empty()) {
                let of_levels = levels.iter().map(|own| states[&(port, own.name.trim_start_matches('*'))]);
                inputs.entry(route.revision).or_default().extend(of_levels);
            }
        }
        inputs
    }

    /// Returns the hosts whose routes can receive the requests for `host`, most specific first. Returns none if all these routes belong
    /// to one namespace.
    pub fn levels<'s>(&'s self, node_port: u16, host: &'a str) -> Vec<&'s SharedHost<'a>> {
        let name = host.trim_start_matches('*');
        let wider = name.match_indices('.').filter(|(start, _)| *start > 0).map(|(start, _)| &name[start..]);
        let names = [name].into_iter().chain(wider).chain((!name.is_empty()).then_some(""));
        let levels = names.filter_map(|name| self.0.get(&(node_port, name)));
        let mut namespaces = levels.clone().flat_map(|own| &own.routes).map(|route| route.namespace());
        let first = namespaces.next();
        if namespaces.any(|other| Some(other) != first) { levels.collect() } else { Vec::new() }
    }
}

impl<'a> SharedHost<'a> {
    /// Removes the requests that belong to other namespaces from a match of `route`.
    pub fn yield_to_others(
        &self,
        route: &'a Object<Route>,
        conditions: &MatchSpec,
        rank: PathRank,
        purpose: Purpose,
    ) -> Result<Remainder, Collision> {
        let unchanged = || Ok(Remainder { general: Some(conditions.clone()), contested: Vec::new() });
        let beginnings = match (&conditions.path_regex, rank, purpose) {
            (_, PathRank::Exact | PathRank::Prefix(_), Purpose::Serve) => return unchanged(),
            (Some(regex), ..) if path_regex::check(regex).is_err() => return unchanged(),
            (Some(regex), ..) => path_regex::beginnings(regex),
            (None, ..) => {
                let path = conditions.path.as_ref().or(conditions.path_prefix.as_ref());
                vec![format!("{}/", path.map_or("", |path| path.trim_end_matches('/')))]
            }
        };
        let Paths { prefixes, exact } = self.paths.get_or_init(|| self.find_paths());
        // The namespace's own exact match precedes every prefix, and so would receive the requests that a denial yields.
        if conditions.path.as_ref().is_some_and(|path| exact.contains(&(route.namespace(), path.clone()))) {
            return unchanged();
        }
        let overlaps = |prefix: &&Prefix<'_>| {
            beginnings.iter().any(|text| prefix.path.starts_with(text) || text.starts_with(&prefix.path))
        };
        let (mut own, mut others): (Vec<_>, Vec<_>) = prefixes
            .iter()
            .filter(overlaps)
            .partition(|prefix| prefix.route.namespace() == route.namespace());
        // An expression may take requests from a newer route, or with a longer path, as a prefix could. A denial serves nobody.
        others.retain(|Prefix { route: other, path, conditions, .. }| {
            let is_reached = |text: &String| path.starts_with(text) || text.strip_suffix('/') == Some(path);
            let is_older = other.seniority() < route.seniority() && beginnings.iter().any(is_reached);
            conditions.is_some() && (purpose != Purpose::Serve || is_older)
        });
        // At a wider host, the denial also precedes exact paths and expressions.
        let is_wider = purpose == Purpose::DenyAtWiderHost;
        let own_exact = exact.iter().filter(|(namespace, _)| is_wider && *namespace == route.namespace());
        let mut own_exact: Vec<_> =
            own_exact.map(|(_, path)| Prefix::new(route, path.clone(), None)).collect();
        own_exact.sort_by(|one, other| one.path.cmp(&other.path));
        own.extend(own_exact.iter().filter(overlaps));
        let may_reach_any_path =
            is_wider && own.iter().any(|own| own.conditions.is_none() && own.path.len() <= 1);
        let rest =
            Prefix { is_fallback: true, ..Prefix::new(route, String::new(), Some(MatchSpec::default())) };
        others.extend((purpose != Purpose::Serve && !may_reach_any_path).then_some(&rest));
        Overlap { beginnings, own, others }.divide(conditions)
    }

    /// Invalid matches are left out, because they receive no requests.
    fn find_paths(&self) -> Paths<'a> {
        let (mut paths, match_all) = (Paths::default(), [Match::default()]);
        for &route in self.routes.iter().filter(|route| !self.unserved.contains(&route.revision)) {
            let of_rules = route
                .spec
                .rules
                .iter()
                .map(|rule| if rule.matches.is_empty() { &match_all[..] } else { &rule.matches });
            for source in of_rules.flatten() {
                match translate_match(source).ok().filter(|(conditions, _)| has_valid_regexes(conditions)) {
                    Some((MatchSpec { path_regex: Some(regex), .. }, PathRank::Regex)) => {
                        let beginnings = path_regex::beginnings(&regex).into_iter();
                        paths.prefixes.extend(beginnings.map(|path| Prefix::new(route, path, None)));
                    }
                    Some((MatchSpec { path: Some(path), .. }, _)) => {
                        paths.exact.insert((route.namespace(), path));
                    }
                    Some((conditions, PathRank::Prefix(_))) => {
                        // A prefix with special characters has become an expression. So has a gRPC method without a service.
                        let path = match conditions.path_regex {
                            Some(_) => normalize_path(source.path.value.trim_end_matches('/'))
                                .ok()
                                .filter(|path| path.len() > 1),
                            None => Some(conditions.path_prefix.clone().unwrap_or_default()),
                        };
                        let conditions = Some(conditions);
                        paths.prefixes.extend(path.map(|path| Prefix::new(route, path, conditions)));
                    }
                    _ => {}
                }
            }
        }
        paths
    }
}

fn has_valid_regexes(conditions: &MatchSpec) -> bool {
    let mut values = conditions.headers_regex.values().chain(conditions.query_regex.values());
    conditions.path_regex.iter().all(|regex| path_regex::check(regex).is_ok())
        && values.all(|regex| ValueRegex::new(regex, false).is_ok())
}
