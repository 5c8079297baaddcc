//! Keeps the regular expressions of a route away from the prefixes of older namespaces.
//!
//! The Gateway API leaves the precedence of expressions to the implementation, and gogate tries them before all prefixes. On a host
//! that namespaces share, an expression such as `/.*` would therefore take another team's requests. If another namespace has an older
//! route for the host, an expression instead has the rank of its literal beginning, as a prefix would. The [overrides](super::overrides)
//! then restore its precedence within its own namespace.

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
};

use gogate_config::{document::ValueRegex, path_regex, spec::MatchSpec};

use super::{
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    matches::{matches_of_rule, specificity_of, translate_match},
    precedence::PathRank,
};
use crate::{
    part::{
        Tier,
        values::{covers_conditions, normalize_path},
    },
    resources::{
        object::Object,
        routes::{Route, Rule},
    },
};

/// A prefix has at most this many characters. The limit keeps a long expression below the expressions of the oldest namespace.
const PATH_LENGTH_MAX: usize = 1024;

/// The routes of each host, by the node's port, the host's name and the [group](super::named_hosts::NamedHost::sharing_group_of).
#[derive(Default)]
pub(super) struct SharedHosts<'a>(HashMap<(u16, &'a str, Tier), SharedHost<'a>>);

#[derive(Default)]
pub(super) struct SharedHost<'a> {
    /// The oldest route is first.
    routes: Vec<&'a Object<Route>>,
    has_several_namespaces: bool,
    claims: OnceCell<Vec<Claim<'a>>>,
    /// The expressions of the routes before which no other namespace has a route.
    leading_expressions: OnceCell<Vec<MatchSpec>>,
}

/// One match of the type `PathPrefix`, or one literal beginning of a regular expression.
struct Claim<'a> {
    route: &'a Object<Route>,
    /// The path without a trailing slash, so that it is empty for `/`.
    path: String,
    /// The conditions of a `PathPrefix`, or `None` for an expression.
    prefix: Option<MatchSpec>,
}

/// The place of an expression among the routes of other namespaces.
pub(super) struct Share {
    pub rank: PathRank,
    /// The match without the older prefixes that equal its beginning, or `None` if these leave it no request.
    pub conditions: Option<MatchSpec>,
}

impl<'a> SharedHosts<'a> {
    /// Records that `route` serves a host. Routes must be added oldest first.
    pub fn add(&mut self, node_port: u16, host: &'a str, tier: Tier, route: &'a Object<Route>) {
        let SharedHost { routes, has_several_namespaces, .. } =
            self.0.entry((node_port, host, tier)).or_default();
        *has_several_namespaces |= routes.first().is_some_and(|first| first.namespace() != route.namespace());
        if routes.last().is_none_or(|last| last.revision != route.revision) {
            routes.push(route);
        }
    }

    /// Returns the inputs that the neighbours of each route add to its translation, by the revision of the route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(usize, u64)>> {
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for SharedHost { routes, .. } in self.0.values().filter(|host| host.has_several_namespaces) {
            // A new or changed route has the highest revision so far, and a removal changes the number of routes. A change of a
            // Gateway invalidates all translations.
            let state = (routes.len(), routes.iter().map(|route| route.revision).max().unwrap_or_default());
            for route in routes {
                inputs.entry(route.revision).or_default().insert(state);
            }
        }
        inputs
    }

    /// Returns `None` unless several namespaces have routes for the host.
    pub fn get<'s>(&'s self, node_port: u16, host: &'a str, tier: Tier) -> Option<&'s SharedHost<'a>> {
        self.0.get(&(node_port, host, tier)).filter(|host| host.has_several_namespaces)
    }
}

impl<'a> SharedHost<'a> {
    /// Returns the share of an expression of `route`, or `None` if the expression keeps its usual precedence. Fails if the expression
    /// cannot receive any request.
    pub fn share_of(
        &self,
        route: &'a Object<Route>,
        conditions: &MatchSpec,
    ) -> Result<Option<Share>, String> {
        let mut older = self.routes.iter().take_while(|other| other.revision != route.revision);
        // The gateway reports an invalid expression.
        let regex = conditions.path_regex.as_deref().filter(|_| {
            older.any(|other| other.namespace() != route.namespace())
                && has_valid_regexes(conditions)
                && !self.narrows_leading_expression(route, conditions)
        });
        let Some(beginnings) = regex.map(path_regex::beginnings) else { return Ok(None) };
        let paths = || beginnings.iter().map(|text| text.trim_end_matches('/'));
        let length = paths().map(str::len).min().unwrap_or_default().min(PATH_LENGTH_MAX);
        let claims = self.claims.get_or_init(|| self.find_claims());
        let mut conditions = conditions.clone();
        let mut hiding = None;
        for claim @ Claim { route: other, path, prefix } in claims {
            let is_older = other.namespace() != route.namespace() && other.seniority() < route.seniority();
            let Some(prefix) = prefix.as_ref().filter(|_| is_older && paths().any(|own| own == path)) else {
                continue;
            };
            conditions.not.push(exclusion_of(prefix));
            if claim.covers(&beginnings) || conditions.not.len() > EXCLUSIONS_MAX {
                hiding = Some(claim);
                break;
            }
        }
        let is_own_and_longer = |own: &Claim<'_>| {
            own.route.namespace() == route.namespace()
                && (own.prefix.is_some() || own.path.len() > length)
                && paths().any(|path| own.path.starts_with(path))
        };
        match hiding {
            Some(claim @ Claim { route: other, path, .. }) if !claims.iter().any(is_own_and_longer) => {
                let cause = match claim.covers(&beginnings) {
                    true => format!(
                        "the older {} of another namespace receives all these requests with its",
                        other.id
                    ),
                    false => {
                        format!("other namespaces have more than {EXCLUSIONS_MAX} older matches with the")
                    }
                };
                Err(format!("{cause} prefix `{path}/`; begin the expression with a longer path"))
            }
            _ => Ok(Some(Share {
                rank: PathRank::Prefix(length).raised(),
                conditions: hiding.is_none().then_some(conditions),
            })),
        }
    }

    /// Returns whether an expression of `route` only adds conditions to an expression of its namespace that has the usual precedence,
    /// as a canary does. No request of another namespace can match then.
    fn narrows_leading_expression(&self, route: &Object<Route>, conditions: &MatchSpec) -> bool {
        let leading = || self.routes.iter().take_while(|other| other.namespace() == route.namespace());
        let find_expressions = || {
            let matches = leading().flat_map(|other| &other.spec.rules).flat_map(valid_matches);
            matches.filter(|(.., rank)| matches!(rank, PathRank::Regex)).map(|(_, own, _)| own).collect()
        };
        leading().next().is_some()
            && self
                .leading_expressions
                .get_or_init(find_expressions)
                .iter()
                .any(|wide| wide.path_regex == conditions.path_regex && covers_conditions(wide, conditions))
    }

    fn find_claims(&self) -> Vec<Claim<'a>> {
        let mut claims = Vec::new();
        for &route in &self.routes {
            for (written_path, conditions, rank) in route.spec.rules.iter().flat_map(valid_matches) {
                match (&conditions.path_regex, rank) {
                    (Some(regex), PathRank::Regex) => {
                        let paths = path_regex::beginnings(regex)
                            .into_iter()
                            .map(|text| text.trim_end_matches('/').to_owned());
                        claims.extend(paths.map(|path| Claim { route, path, prefix: None }));
                    }
                    (regex, PathRank::Prefix(_)) => {
                        // A prefix with special characters has become an expression. So has a gRPC method without a service.
                        let path = match regex {
                            Some(_) => normalize_path(written_path.trim_end_matches('/'))
                                .ok()
                                .filter(|path| path.len() > 1),
                            None => Some(conditions.path_prefix.clone().unwrap_or_default()),
                        };
                        claims.extend(path.map(|path| Claim { route, path, prefix: Some(conditions) }));
                    }
                    _ => {}
                }
            }
        }
        claims
    }
}

/// Returns the path as it is written, the conditions and the rank of each match. Invalid matches are left out, because they receive no
/// requests.
pub(super) fn valid_matches(rule: &Rule) -> impl Iterator<Item = (&str, MatchSpec, PathRank)> {
    matches_of_rule(rule).iter().filter_map(|source| {
        let (conditions, rank) = translate_match(source).ok()?;
        has_valid_regexes(&conditions).then_some((source.path.value.as_str(), conditions, rank))
    })
}

impl Claim<'_> {
    /// Returns whether this is a prefix that receives every request whose path has one of the `beginnings`.
    fn covers(&self, beginnings: &[String]) -> bool {
        let is_below =
            |text: &String| text.strip_prefix(&self.path).is_some_and(|rest| rest.starts_with('/'));
        self.prefix.as_ref().is_some_and(|own| specificity_of(own) == [0; 3])
            && (self.path.is_empty() || beginnings.iter().all(is_below))
    }
}

fn has_valid_regexes(conditions: &MatchSpec) -> bool {
    let mut values = conditions.headers_regex.values().chain(conditions.query_regex.values());
    conditions.path_regex.iter().all(|regex| path_regex::check(regex).is_ok())
        && values.all(|regex| ValueRegex::new(regex, false).is_ok())
}
