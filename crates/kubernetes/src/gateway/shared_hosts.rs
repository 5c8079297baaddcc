//! Keeps the regular expressions and the denials of a route away from the prefixes of older routes in other namespaces.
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
use self::overlap::{Overlap, Prefix, is_below};
use super::matches::{PathRank, translate_match};
use crate::{
    part::values::normalize_path,
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// The routes of each host, by the node's port and the host's name.
#[derive(Default)]
pub(super) struct SharedHosts<'a>(HashMap<(u16, &'a str), SharedHost<'a>>);

#[derive(Default)]
pub(super) struct SharedHost<'a> {
    routes: Vec<&'a Object<Route>>,
    paths: OnceCell<Paths<'a>>,
}

#[derive(Default)]
struct Paths<'a> {
    prefixes: Vec<Prefix<'a>>,
    /// The exact paths, each with its namespace.
    exact: HashSet<(&'a str, String)>,
}

/// What a route does with the requests of a match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Serve,
    /// The route responds with 500 in place of an invalid match, so that its requests reach no rule with less protection.
    Deny,
}

impl<'a> SharedHosts<'a> {
    /// Records that `route` serves a host. Routes must be added oldest first.
    pub fn add(&mut self, node_port: u16, host: &'a str, route: &'a Object<Route>) {
        let routes = &mut self.0.entry((node_port, host)).or_default().routes;
        if routes.last().is_none_or(|last| last.revision != route.revision) {
            routes.push(route);
        }
    }

    /// Forgets the hosts of a single namespace. Returns the inputs that the other hosts add to the translation of their routes, by
    /// the revision of each route.
    pub fn finish(&mut self) -> HashMap<u64, BTreeSet<(usize, u64)>> {
        self.0
            .retain(|_, host| host.routes.windows(2).any(|pair| pair[0].namespace() != pair[1].namespace()));
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for SharedHost { routes, .. } in self.0.values() {
            // A new or changed route has the highest revision so far, and a removal changes the number of routes. A change of a Gateway
            // invalidates all translations.
            let state = (routes.len(), routes.iter().map(|route| route.revision).max().unwrap_or_default());
            for route in routes {
                inputs.entry(route.revision).or_default().insert(state);
            }
        }
        inputs
    }

    pub fn get<'s>(&'s self, node_port: u16, host: &'a str) -> Option<&'s SharedHost<'a>> {
        self.0.get(&(node_port, host))
    }
}

impl<'a> SharedHost<'a> {
    /// Removes the requests of older namespaces' prefixes from a match of `route`.
    pub fn yield_to_older(
        &self,
        route: &Object<Route>,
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
        let (own, mut older): (Vec<_>, Vec<_>) = prefixes
            .iter()
            .filter(overlaps)
            .partition(|prefix| prefix.route.namespace() == route.namespace());
        // An expression may take requests with a longer path, as a prefix could. A denial serves nobody, so it must not.
        older.retain(|Prefix { route: other, path, conditions }| {
            let is_reached = |text: &String| {
                path.starts_with(text)
                    || text.strip_suffix('/') == Some(path)
                    || (purpose == Purpose::Deny && is_below(text, path))
            };
            conditions.is_some() && other.seniority() < route.seniority() && beginnings.iter().any(is_reached)
        });
        Overlap { beginnings, own, older }.divide(conditions)
    }

    /// Invalid matches are left out, because they receive no requests.
    fn find_paths(&self) -> Paths<'a> {
        let (mut paths, match_all) = (Paths::default(), [Match::default()]);
        for &route in &self.routes {
            let of_rules = route
                .spec
                .rules
                .iter()
                .map(|rule| if rule.matches.is_empty() { &match_all[..] } else { &rule.matches });
            for source in of_rules.flatten() {
                match translate_match(source).ok().filter(|(conditions, _)| has_valid_regexes(conditions)) {
                    Some((MatchSpec { path_regex: Some(regex), .. }, PathRank::Regex)) => {
                        let beginnings = path_regex::beginnings(&regex).into_iter();
                        paths.prefixes.extend(beginnings.map(|path| Prefix {
                            route,
                            path,
                            conditions: None,
                        }));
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
                        paths.prefixes.extend(path.map(|path| Prefix { route, path, conditions }));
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
