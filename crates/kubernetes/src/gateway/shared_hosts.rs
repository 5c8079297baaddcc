//! Keeps the regular expressions of a route away from the prefixes of older namespaces.
//!
//! The Gateway API leaves the precedence of expressions to the implementation, and gogate tries them before all prefixes. On a host
//! that namespaces share, an expression such as `/.*` would therefore take another team's requests. If another namespace has an older
//! route for the host, an expression instead has the rank of its literal beginning, as a prefix would. A copy of the expression for each
//! longer path of its own namespace keeps these paths from bypassing its policies.

mod claims;

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
};

use gogate_config::{document::ValueRegex, path_regex, spec::MatchSpec};

use self::claims::Claim;
use super::{matches::translate_match, precedence::PathRank};
use crate::{
    part::values::normalize_path,
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// Maximum number of copies of one expression at one host.
const COPIES_MAX: usize = 64;

/// The routes of each host, by the node's port and the host's name.
#[derive(Default)]
pub(super) struct SharedHosts<'a>(HashMap<(u16, &'a str), SharedHost<'a>>);

#[derive(Default)]
pub(super) struct SharedHost<'a> {
    /// The oldest route is first.
    routes: Vec<&'a Object<Route>>,
    has_several_namespaces: bool,
    claims: OnceCell<Vec<Claim<'a>>>,
}

/// The reason why a match cannot be served.
pub(super) struct Collision {
    pub problem: String,
    /// Whether other rules of the namespace may now receive the requests of the match.
    pub exposes_requests: bool,
}

impl<'a> SharedHosts<'a> {
    /// Records that `route` serves a host. Routes must be added oldest first.
    pub fn add(&mut self, node_port: u16, host: &'a str, route: &'a Object<Route>) {
        let SharedHost { routes, has_several_namespaces, .. } = self.0.entry((node_port, host)).or_default();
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
    pub fn get<'s>(&'s self, node_port: u16, host: &'a str) -> Option<&'s SharedHost<'a>> {
        self.0.get(&(node_port, host)).filter(|host| host.has_several_namespaces)
    }
}

impl<'a> SharedHost<'a> {
    /// Returns the matches that replace an expression of `route`, each with its rank.
    pub fn rank_expression(
        &self,
        route: &'a Object<Route>,
        conditions: &MatchSpec,
    ) -> Result<Vec<(MatchSpec, PathRank)>, Collision> {
        let mut older = self.routes.iter().take_while(|other| other.revision != route.revision);
        // The gateway reports an invalid expression.
        let regex = conditions.path_regex.as_deref().filter(|regex| path_regex::check(regex).is_ok());
        let Some(regex) = regex.filter(|_| older.any(|other| other.namespace() != route.namespace())) else {
            return Ok(vec![(conditions.clone(), PathRank::Regex)]);
        };
        let expression = Claim::of_expression(route, regex);
        let (own, others): (Vec<_>, Vec<_>) = (self.claims.get_or_init(|| self.find_claims()).iter())
            .filter(|claim| claim.overlaps(&expression))
            .partition(|claim| claim.route.namespace() == route.namespace());
        let mut matches = Vec::from_iter(expression.share_of(conditions.clone(), &others)?);
        for claim in own.into_iter().filter(|claim| claim.may_outrank(&expression, &others)) {
            let Some(copy) = claim.restrict(conditions) else { continue };
            // The gateway refuses two routes with the same conditions, whatever their ranks.
            matches.extend(
                claim
                    .share_of(copy, &others)?
                    .filter(|(new, _)| matches.iter().all(|(known, _)| known != new)),
            );
            if matches.len() > COPIES_MAX {
                let problem = format!(
                    "on a host that namespaces share, an expression may overlap with {COPIES_MAX} paths of its own namespace; begin it \
                     with a longer path"
                );
                return Err(Collision { problem, exposes_requests: true });
            }
        }
        match others.into_iter().find(|other| expression.is_hidden_by(other)) {
            Some(Claim { route, paths, .. }) if matches.is_empty() => {
                let problem = format!(
                    "the older {} of another namespace receives all these requests with its prefix `{}/`; begin the expression with \
                     a longer path",
                    route.id,
                    paths.concat()
                );
                Err(Collision { problem, exposes_requests: false })
            }
            _ => Ok(matches),
        }
    }

    /// Invalid matches are left out, because they receive no requests.
    fn find_claims(&self) -> Vec<Claim<'a>> {
        let (mut claims, match_all) = (Vec::new(), [Match::default()]);
        for &route in &self.routes {
            let rules = route.spec.rules.iter();
            for source in
                rules.flat_map(|rule| if rule.matches.is_empty() { &match_all[..] } else { &rule.matches })
            {
                match translate_match(source).ok().filter(|(conditions, _)| has_valid_regexes(conditions)) {
                    Some((MatchSpec { path_regex: Some(regex), .. }, PathRank::Regex)) => {
                        claims.push(Claim::of_expression(route, &regex));
                    }
                    Some((conditions, PathRank::Prefix(_))) => {
                        // A prefix with special characters has become an expression. So has a gRPC method without a service.
                        let path = match conditions.path_regex {
                            Some(_) => normalize_path(source.path.value.trim_end_matches('/'))
                                .ok()
                                .filter(|path| path.len() > 1),
                            None => Some(conditions.path_prefix.clone().unwrap_or_default()),
                        };
                        claims.extend(path.map(|path| Claim::of_prefix(route, path, conditions)));
                    }
                    _ => {}
                }
            }
        }
        claims
    }
}

fn has_valid_regexes(conditions: &MatchSpec) -> bool {
    let mut values = conditions.headers_regex.values().chain(conditions.query_regex.values());
    conditions.path_regex.iter().all(|regex| path_regex::check(regex).is_ok())
        && values.all(|regex| ValueRegex::new(regex, false).is_ok())
}
