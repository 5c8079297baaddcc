//! Finds the requests that a route keeps from its application by not forwarding them.
//!
//! The Gateway API has no filter that blocks requests. People instead write a rule without backends, with the weight 0, with a Service
//! that does not exist, or with a redirect. While such a rule is not served, exactly its requests are denied.

use gogate_config::{path_regex, spec::MatchSpec};

use super::{
    backends::{find_backend, weighted_backends},
    matches::{covering_match, first_segment, is_catch_all, matches_of_rule, translate_match, widen},
    rules::{has_policies, is_block, is_redirect},
};
use crate::{
    part::{PartBuilder, values::is_valid_match},
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// Returns whether some requests of a route must be denied while the route is not served.
pub(super) fn needs_denials(builder: &PartBuilder<'_>, route: &Object<Route>) -> bool {
    route.spec.rules.iter().any(|rule| has_policies(route, rule))
        || blocking_matches(builder, route).next().is_some()
}

/// Returns the matches whose requests `route` does not forward. The rules with policies are left out, because they are denied anyway.
pub(super) fn blocking_matches<'a>(
    builder: &PartBuilder<'_>,
    route: &'a Object<Route>,
) -> impl Iterator<Item = &'a Match> {
    let rules = route.spec.rules.iter().filter(|rule| !has_policies(route, rule));
    rules.flat_map(move |rule| {
        let is_block = is_block(rule);
        let forwards = !is_redirect(rule)
            && weighted_backends(rule).any(|(own, _)| find_backend(builder, route, &own.reference).is_ok());
        matches_of_rule(rule).iter().filter(move |source| match (is_block, forwards) {
            // The API server gives a route without rules one catch-all without backends.
            (true, _) => !is_catch_all(source) || route.spec.rules.len() > 1,
            // At the root, a redirect leads to HTTPS or to a start page, and a missing Service is a mistake.
            (false, false) => !accepts_root(source),
            (false, true) => false,
        })
    })
}

/// Returns matches that accept the requests of `sources`. Paths with equal further conditions share one expression, because a route can
/// exclude only a few denials.
pub(super) fn merge_matches<'a>(sources: impl Iterator<Item = &'a Match>) -> Vec<MatchSpec> {
    let mut groups: Vec<(MatchSpec, Vec<&Match>, Vec<String>)> = Vec::new();
    for source in sources {
        let Some(mut conditions) = denied_conditions(source) else { continue };
        let regex = take_path(&mut conditions);
        if let Some((_, sources, regexes)) = groups.iter_mut().find(|(own, ..)| *own == conditions) {
            sources.push(source);
            regexes.push(regex);
        } else {
            groups.push((conditions, vec![source], vec![regex]));
        }
    }
    let merge = |(conditions, sources, regexes): (MatchSpec, Vec<&Match>, Vec<String>)| {
        // Valid expressions can be too large together.
        let regex = Some(format!("(?:{})", regexes.join("|")))
            .filter(|regex| path_regex::check(regex).is_ok())
            .or_else(|| covering_match(sources.into_iter())?.path_regex);
        MatchSpec { path_regex: regex, ..conditions }
    };
    groups.into_iter().map(merge).collect()
}

/// An invalid expression counts only if its path has a known beginning, because its denial would otherwise close the whole host.
fn denied_conditions(source: &Match) -> Option<MatchSpec> {
    let (conditions, _) = translate_match(source).ok()?;
    if is_valid_match(&conditions) {
        return Some(conditions);
    }
    first_segment(source).map(|_| widen(conditions)).filter(is_valid_match)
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

fn accepts_root(source: &Match) -> bool {
    let Some(mut conditions) = denied_conditions(source) else { return false };
    let regex = take_path(&mut conditions);
    // Only an expression that may begin with nothing but a slash is worth compiling.
    path_regex::beginnings(&regex).iter().any(|beginning| beginning.len() <= 1)
        && regex::Regex::new(&format!("^{regex}$")).is_ok_and(|regex| regex.is_match("/"))
}
