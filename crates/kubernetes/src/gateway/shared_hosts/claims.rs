//! Compares the paths that the namespaces of one host have claimed.

use gogate_config::{
    path_regex,
    spec::{Map, MatchSpec},
};

use super::Collision;
use crate::{
    gateway::{
        exclusions::{EXCLUSIONS_MAX, exclusion_of, exclusion_of_other_paths},
        precedence::PathRank,
    },
    resources::{object::Object, routes::Route},
};

/// A prefix has at most this many characters. The limit keeps a long expression below the expressions of the oldest namespace.
const PATH_LENGTH_MAX: usize = 1024;

/// One match of the type `PathPrefix`, or the literal beginnings of a regular expression.
pub(super) struct Claim<'a> {
    pub route: &'a Object<Route>,
    /// A `PathPrefix` has one path without a trailing slash, so that the path is empty for `/`.
    pub paths: Vec<String>,
    /// The conditions of a `PathPrefix`, or `None` for an expression.
    prefix: Option<MatchSpec>,
}

impl<'a> Claim<'a> {
    pub fn of_prefix(route: &'a Object<Route>, path: String, conditions: MatchSpec) -> Self {
        Self { route, paths: vec![path], prefix: Some(conditions) }
    }

    pub fn of_expression(route: &'a Object<Route>, regex: &str) -> Self {
        Self { route, paths: path_regex::beginnings(regex), prefix: None }
    }

    fn prefixes(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().map(|path| path.trim_end_matches('/'))
    }

    fn length(&self) -> usize {
        self.prefixes().map(str::len).min().unwrap_or_default().min(PATH_LENGTH_MAX)
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.paths
            .iter()
            .any(|own| other.paths.iter().any(|other| own.starts_with(other) || other.starts_with(own)))
    }

    /// Returns whether this claim may receive requests of an `expression` of its namespace, unless the expression has a copy for it.
    pub fn may_outrank(&self, expression: &Self, others: &[&Self]) -> bool {
        self.length() > expression.length()
            || others.iter().any(|other| {
                expression.yields_to(other) && self.paths == other.paths && !self.yields_to(other)
            })
    }

    /// Returns whether `other` is a prefix with the same path that receives the requests which both claims match.
    fn yields_to(&self, other: &Self) -> bool {
        let Some(others) = &other.prefix else { return false };
        let specificity =
            |MatchSpec { methods, headers, headers_regex, query, query_regex, .. }: &MatchSpec| {
                (!methods.is_empty(), headers.len() + headers_regex.len(), query.len() + query_regex.len())
            };
        let own = self.prefix.as_ref().unwrap_or(others);
        self.prefixes().any(|path| other.paths == [path])
            && (specificity(others), self.route.seniority()) > (specificity(own), other.route.seniority())
    }

    /// Returns whether `other` receives all requests of this claim.
    pub fn is_hidden_by(&self, other: &Self) -> bool {
        let is_plain = |own: &MatchSpec| {
            *own == MatchSpec {
                path_prefix: own.path_prefix.clone(),
                path_regex: own.path_regex.clone(),
                ..MatchSpec::default()
            }
        };
        let is_below =
            |path: &String| path.strip_prefix(&other.paths[0]).is_some_and(|rest| rest.starts_with('/'));
        self.yields_to(other)
            && other.prefix.as_ref().is_some_and(is_plain)
            && (self.prefix.is_some() || other.length() == 0 || self.paths.iter().all(is_below))
    }

    /// Restricts an expression to the requests of this claim. Returns `None` if they have none in common.
    pub fn restrict(&self, expression: &MatchSpec) -> Option<MatchSpec> {
        let mut both =
            self.prefix.as_ref().map_or_else(|| Some(expression.clone()), |own| combine(expression, own))?;
        both.not.extend(exclusion_of_other_paths(&self.paths, self.prefix.is_some()));
        Some(both)
    }

    /// Ranks `conditions` just above this claim, without the requests of the equal prefixes among `others` that precede the claim.
    /// Returns `None` if no request is left.
    pub fn share_of(
        &self,
        mut conditions: MatchSpec,
        others: &[&Self],
    ) -> Result<Option<(MatchSpec, PathRank)>, Collision> {
        if others.iter().any(|other| self.is_hidden_by(other)) {
            return Ok(None);
        }
        let preceding =
            others.iter().filter(|other| self.yields_to(other)).filter_map(|other| other.prefix.as_ref());
        conditions.not.extend(preceding.take(EXCLUSIONS_MAX + 1).map(exclusion_of));
        if conditions.not.len() > EXCLUSIONS_MAX {
            let problem = "other namespaces have too many rules for the path with which the expression begins; begin it with a longer path";
            return Err(Collision { problem: problem.into(), exposes_requests: true });
        }
        Ok(Some((conditions, PathRank::Prefix(self.length()).raised())))
    }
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
