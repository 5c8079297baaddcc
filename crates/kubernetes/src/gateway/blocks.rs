//! Finds the requests that a route keeps from its application by not forwarding them.
//!
//! The Gateway API has no filter that blocks requests. People instead write a rule without backends, with the weight 0, with a Service
//! that does not exist, or with a redirect. While such a rule is not served, the requests that it would receive are denied.

use gogate_config::{path_regex, spec::MatchSpec};

use super::{
    backends::{find_backend, weighted_backends},
    hostnames::{covers, specificity},
    matches::{
        beginning_of, first_segment, is_catch_all, matches_of_rule, specificity_of, translate_match, widen,
    },
    precedence::PathRank,
    rules::{has_policies, is_block, redirect_of},
};
use crate::{
    part::{PartBuilder, values::is_valid_match},
    resources::{
        object::Object,
        routes::{Match, Route, Rule},
    },
};

/// The blocking matches of one route that differ only in their paths. They share one expression, because a route can exclude only a few
/// denials.
#[derive(Clone)]
pub(super) struct BlockedPaths {
    /// The conditions other than the path.
    conditions: MatchSpec,
    paths: Vec<BlockedPath>,
}

#[derive(Clone)]
struct BlockedPath {
    regex: String,
    rank: PathRank,
    beginning: String,
}

/// Returns whether `route` keeps the requests of one of a rule's matches from its application.
pub(super) fn blocks(builder: &PartBuilder<'_>, route: &Object<Route>, rule: &Rule, source: &Match) -> bool {
    if is_block(rule) {
        return true;
    }
    // A route that does nothing else than redirect or fail is not protecting an application.
    if route.spec.rules.len() == 1 && is_catch_all(source) {
        return false;
    }
    if redirect_of(rule).is_some() {
        let leads_to_start_page = source.path.r#type == "Exact" && source.path.value == "/";
        return !leads_to_start_page;
    }
    weighted_backends(rule).all(|(own, _)| find_backend(builder, route, &own.reference).is_err())
}

/// Returns the matches that [block](blocks) requests. The rules with policies are left out, because all their requests are denied.
pub(super) fn blocking_matches<'a>(
    builder: &PartBuilder<'_>,
    route: &'a Object<Route>,
) -> impl Iterator<Item = &'a Match> {
    let rules = route.spec.rules.iter().filter(|rule| !has_policies(route, rule));
    rules.flat_map(move |rule| {
        matches_of_rule(rule).iter().filter(move |own| blocks(builder, route, rule, own))
    })
}

/// Returns whether some requests of a route must be denied while the route is not served.
pub(super) fn needs_denials(builder: &PartBuilder<'_>, route: &Object<Route>) -> bool {
    route.spec.rules.iter().any(|rule| has_policies(route, rule))
        || blocking_matches(builder, route).next().is_some()
}

/// Returns whether the requests of an invalid blocking match are denied. Without a known beginning, that would close the whole host.
pub(super) fn can_be_widened(source: &Match) -> bool {
    first_segment(source).is_some()
}

impl BlockedPaths {
    pub fn group<'a>(sources: impl Iterator<Item = &'a Match>) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        for (mut conditions, rank) in sources.filter_map(denied_match) {
            let path =
                BlockedPath { beginning: beginning_of(&conditions), rank, regex: take_path(&mut conditions) };
            match groups.iter_mut().find(|group| group.conditions == conditions) {
                Some(group) => group.paths.push(path),
                None => groups.push(Self { conditions, paths: vec![path] }),
            }
        }
        // Valid expressions can be too large together, or use the same name for a group.
        let separate = |group: Self| {
            if group.to_match().path_regex.is_some_and(|regex| path_regex::check(&regex).is_ok()) {
                return vec![group];
            }
            let single = |path| Self { conditions: group.conditions.clone(), paths: vec![path] };
            group.paths.iter().cloned().map(single).collect()
        };
        groups.into_iter().flat_map(separate).collect()
    }

    pub fn to_match(&self) -> MatchSpec {
        let regexes = Vec::from_iter(self.paths.iter().map(|path| path.regex.as_str()));
        MatchSpec { path_regex: Some(format!("(?:{})", regexes.join("|"))), ..self.conditions.clone() }
    }

    /// Returns the paths of `owner` that precede a match of the route `rival` on a listener that serves both routes for `host`.
    pub fn preceding(
        &self,
        owner: &Object<Route>,
        (rival, conditions): (&Object<Route>, &MatchSpec),
        host: &str,
        merges_namespaces: bool,
    ) -> Option<Self> {
        let name_of = |route: &Object<Route>| {
            route.spec.hostnames.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max()
        };
        let (own_name, rival_name) = (name_of(owner), name_of(rival));
        if let Some((own, other)) = own_name.zip(rival_name).filter(|(own, other)| own != other) {
            return (own > other).then(|| self.clone());
        }
        let is_foreign = !merges_namespaces && owner.namespace() != rival.namespace();
        let is_older = owner.seniority() < rival.seniority();
        let mut rival_rank = PathRank::value_in(conditions);
        if conditions.path_regex.is_some() && is_foreign && is_older {
            rival_rank = rival_rank.min(PathRank::of_beginning(&beginning_of(conditions)).value());
        }
        let precedes = |path: &&BlockedPath| {
            let rank = match path.rank {
                PathRank::Regex if is_foreign && !is_older => PathRank::of_beginning(&path.beginning),
                rank => rank,
            };
            // Of two equal matches for `/`, the one whose route names the host wins.
            let names_host = |name| rank.value() == 0 && name == Some(specificity(host));
            // Within one route the order of the rules decides, which is not known here.
            let wins_tie = is_older || owner.id == rival.id;
            (rank.value(), specificity_of(&self.conditions), names_host(own_name), wins_tie)
                > (rival_rank, specificity_of(conditions), names_host(rival_name), false)
        };
        let paths = Vec::from_iter(self.paths.iter().filter(precedes).cloned());
        (!paths.is_empty()).then(|| Self { conditions: self.conditions.clone(), paths })
    }
}

fn denied_match(source: &Match) -> Option<(MatchSpec, PathRank)> {
    let (conditions, rank) = translate_match(source).ok()?;
    if is_valid_match(&conditions) {
        return Some((conditions, rank));
    }
    Some((widen(conditions), rank)).filter(|(wider, _)| can_be_widened(source) && is_valid_match(wider))
}

/// Removes the path from `conditions`, and returns it as an expression.
fn take_path(conditions: &mut MatchSpec) -> String {
    match (conditions.path.take(), conditions.path_prefix.take(), conditions.path_regex.take()) {
        (Some(path), ..) => regex::escape(&path),
        (_, Some(prefix), _) => format!("{}(?:/.*)?", regex::escape(&prefix)),
        (.., Some(regex)) => format!("(?:{regex})"),
        _ => "/.*".to_owned(),
    }
}
