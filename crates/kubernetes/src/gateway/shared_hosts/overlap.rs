//! Divides the requests of one match between its namespace and the prefixes of other namespaces.
//!
//! A match may yield only those requests that the other prefix really receives. Any other request would go on to a prefix of the
//! match's own namespace, and so bypass the match's policies.

use gogate_config::{
    path_regex,
    spec::{ExclusionSpec, Map, MatchSpec},
};

use super::exclusions::{KeptPath, exclusion};
use crate::resources::{object::Object, routes::Route};

/// The gateway's limit for `match.not`.
const EXCLUSIONS_MAX: usize = 64;

/// Each contested prefix needs a copy of the route.
const CONTESTED_PREFIXES_MAX: usize = 16;

/// One match of the type `PathPrefix`, or one of the literal beginnings of a regular expression.
pub(super) struct Prefix<'a> {
    pub route: &'a Object<Route>,
    /// A `PathPrefix` has no trailing slash, so that it is empty for `/`.
    pub path: String,
    /// The conditions of a `PathPrefix`, or `None` for an expression.
    pub conditions: Option<MatchSpec>,
    /// Whether this stands for all requests that no route of the host matches.
    pub is_fallback: bool,
}

/// The prefixes that share requests with a match.
pub(super) struct Overlap<'s, 'a> {
    /// Every path of the match begins with one of these.
    pub beginnings: Vec<String>,
    pub own: Vec<&'s Prefix<'a>>,
    /// The prefixes to which the match yields.
    pub others: Vec<&'s Prefix<'a>>,
}

/// The requests that a match keeps.
pub(in crate::gateway) struct Remainder {
    /// The match without the other namespaces' prefixes, or `None` if nothing is left.
    pub general: Option<MatchSpec>,
    /// The match with the conditions of each own prefix that takes precedence over an equal prefix of another namespace.
    pub contested: Vec<MatchSpec>,
}

/// The reason why a match cannot be served.
pub(in crate::gateway) struct Collision {
    pub problem: String,
    /// The prefixes of the match's own namespace that now receive some of its requests, each with the length of its path.
    pub exposed: Vec<(MatchSpec, usize)>,
}

impl<'a> Prefix<'a> {
    pub fn new(route: &'a Object<Route>, path: String, conditions: Option<MatchSpec>) -> Self {
        Self { route, path, conditions, is_fallback: false }
    }

    /// Returns whether this prefix receives the requests that also match `other`, which has the same path.
    fn precedes(&self, other: &Self) -> bool {
        let (Some(own), Some(others)) = (&self.conditions, &other.conditions) else { return false };
        let rank = |MatchSpec { methods, headers, headers_regex, query, query_regex, .. }: &MatchSpec| {
            (!methods.is_empty(), headers.len() + headers_regex.len(), query.len() + query_regex.len())
        };
        self.path == other.path
            && !self.is_fallback
            && (other.is_fallback
                || (rank(own), other.route.seniority()) > (rank(others), self.route.seniority()))
    }
}

impl Overlap<'_, '_> {
    pub fn divide(&self, conditions: &MatchSpec) -> Result<Remainder, Collision> {
        let general = self.exclude_others(conditions.clone(), None)?;
        let mut contested = Vec::new();
        for own in self.own.iter().filter(|own| self.others.iter().any(|older| own.precedes(older))) {
            let Some(both) = own.conditions.as_ref().and_then(|own| combine(conditions, own)) else {
                continue;
            };
            contested.extend(self.exclude_others(both, Some(own))?);
            if contested.len() > CONTESTED_PREFIXES_MAX {
                return Err(self.excess());
            }
        }
        match self.others.iter().find(|older| self.covers_everything(older)) {
            Some(Prefix { route, path, .. }) if contested.is_empty() => {
                let problem = format!(
                    "the older {} of another namespace receives all these requests with its prefix `{path}/`; begin the expression \
                     with a longer path",
                    route.id
                );
                Err(Collision { problem, exposed: Vec::new() })
            }
            _ => Ok(Remainder { general, contested }),
        }
    }

    /// Excludes the other namespaces' prefixes, except those that lose against `winner`. Returns `None` if no request is left.
    fn exclude_others(
        &self,
        mut conditions: MatchSpec,
        winner: Option<&Prefix<'_>>,
    ) -> Result<Option<MatchSpec>, Collision> {
        let applicable = || self.others.iter().filter(|older| winner.is_none_or(|own| !own.precedes(older)));
        if applicable().any(|older| self.covers_everything(older)) {
            return Ok(None);
        }
        for exclusion in applicable().filter_map(|older| self.exclusion_of(older)) {
            let is_valid = exclusion.path_regex.iter().all(|regex| path_regex::check(regex).is_ok());
            if !conditions.not.contains(&exclusion) {
                conditions.not.push(exclusion);
            }
            if !is_valid || conditions.not.len() > EXCLUSIONS_MAX {
                return Err(self.excess());
            }
        }
        Ok(Some(conditions))
    }

    /// The requests of the namespace's own longer paths never reach the older route, so the exclusion leaves them out.
    fn exclusion_of(&self, older: &Prefix<'_>) -> Option<ExclusionSpec> {
        let longer =
            self.own.iter().filter_map(|own| KeptPath::new(&older.path, &own.path, own.conditions.is_some()));
        Some(exclusion(&older.path, older.conditions.as_ref()?, &longer.collect::<Vec<_>>()))
    }

    fn covers_everything(&self, older: &Prefix<'_>) -> bool {
        let is_plain_prefix = |own: ExclusionSpec| {
            own == ExclusionSpec { path_prefix: own.path_prefix.clone(), ..ExclusionSpec::default() }
        };
        (older.path.is_empty() || self.beginnings.iter().all(|text| is_below(text, &older.path)))
            && self.exclusion_of(older).is_some_and(is_plain_prefix)
    }

    fn excess(&self) -> Collision {
        let exposed = self.own.iter().filter_map(|own| {
            let winners = self.others.iter().filter(|older| older.precedes(own));
            let not =
                winners.filter_map(|older| Some(exclusion(&older.path, older.conditions.as_ref()?, &[])));
            let conditions = MatchSpec { not: not.take(EXCLUSIONS_MAX).collect(), ..own.conditions.clone()? };
            Some((conditions, own.path.len()))
        });
        let problem =
            "the expression overlaps with too many paths of other namespaces; begin it with a longer path";
        Collision { problem: problem.into(), exposed: exposed.collect() }
    }
}

fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'))
}

/// Adds the conditions of a prefix to a match. Returns `None` if their methods exclude each other. If both have a condition of one type
/// for a header or a parameter, that of the prefix applies, so that the result never has requests of another namespace.
fn combine(conditions: &MatchSpec, prefix: &MatchSpec) -> Option<MatchSpec> {
    let mut both = conditions.clone();
    if both.methods.is_empty() {
        both.methods.clone_from(&prefix.methods);
    } else if !prefix.methods.is_empty() && prefix.methods != both.methods {
        return None;
    }
    let add = |own: &mut Map<String>, other: &Map<String>| own.extend(other.clone());
    add(&mut both.headers, &prefix.headers);
    add(&mut both.headers_regex, &prefix.headers_regex);
    add(&mut both.query, &prefix.query);
    add(&mut both.query_regex, &prefix.query_regex);
    Some(both)
}
