//! Translates the matches of HTTPRoutes and GRPCRoutes.

use std::{collections::BTreeSet, sync::LazyLock};

use gogate_config::{
    path_regex,
    spec::{Map, MatchSpec},
};

use super::precedence::PathRank;
use crate::{
    part::values::{exact_path, literal_start, normalize_path, path_prefix},
    resources::routes::{GrpcMethod, Match, MethodMatch, Route, Rule, ValueMatch},
};

/// Returns whether any match of the route has a regular expression. An invalid one counts too, because a denial replaces it.
pub(super) fn has_expression(route: &Route) -> bool {
    route.rules.iter().flat_map(|rule| &rule.matches).any(|source| {
        source.headers.iter().chain(&source.query_params).any(|own| own.r#type == "RegularExpression")
            || translate_path(source).is_ok_and(|(conditions, _)| conditions.path_regex.is_some())
    })
}

/// Returns whether a match accepts every request.
pub(super) fn is_catch_all(Match { path, method, headers, query_params }: &Match) -> bool {
    matches!((&*path.r#type, &*path.value), ("" | "PathPrefix", "" | "/"))
        && method.is_none()
        && headers.is_empty()
        && query_params.is_empty()
}

/// Returns the matches of a rule. A rule without matches accepts every request.
pub(super) fn matches_of_rule(rule: &Rule) -> &[Match] {
    static MATCH_ALL: LazyLock<[Match; 1]> = LazyLock::new(Default::default);
    if rule.matches.is_empty() { &*MATCH_ALL } else { &rule.matches }
}

/// Returns the text with which every path of a match begins.
pub(super) fn beginning_of(MatchSpec { path, path_prefix, path_regex, .. }: &MatchSpec) -> String {
    let literal = path.clone().or_else(|| path_prefix.clone());
    literal.unwrap_or_else(|| literal_start(path_regex.as_deref().unwrap_or_default()))
}

/// Returns whether a path can have both beginnings.
pub(super) fn overlap(one: &str, other: &str) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Returns one small match that accepts at least the requests of all `sources`, or `None` if there are none.
pub(super) fn covering_match<'a>(sources: impl Iterator<Item = &'a Match>) -> Option<MatchSpec> {
    const SEGMENTS_MAX: usize = 16;
    let segments: BTreeSet<_> = sources.map(first_segment).collect();
    let known = segments.iter().cloned().collect::<Option<Vec<_>>>().filter(|all| all.len() <= SEGMENTS_MAX);
    let regex = known.map_or_else(|| "/.*".to_owned(), |all| format!("/(?:{}).*", all.join("|")));
    (!segments.is_empty()).then(|| path_regex(regex))
}

/// Returns the text with which the first segment of every path of a match begins, unless that text is empty.
pub(super) fn first_segment(source: &Match) -> Option<String> {
    let (conditions, _) = translate_path(source).ok()?;
    let path = conditions.path.or(conditions.path_prefix).map(|path| regex::escape(&path));
    let start = literal_start(&path.or(conditions.path_regex)?);
    Some(start.split('/').nth(1)?.to_owned()).filter(|segment| !segment.is_empty())
}

pub(super) fn translate_match(source: &Match) -> Result<(MatchSpec, PathRank), String> {
    let (mut conditions, rank) = translate_path(source)?;
    if let Some(MethodMatch::Http(method)) = &source.method {
        conditions.methods = vec![method.clone()];
    }
    (conditions.headers, conditions.headers_regex) =
        translate_values(&source.headers, str::to_ascii_lowercase)?;
    (conditions.query, conditions.query_regex) = translate_values(&source.query_params, str::to_owned)?;
    Ok((conditions, rank))
}

/// Replaces the regular expressions of an invalid match with conditions that accept at least the same requests.
pub(super) fn widen(mut conditions: MatchSpec) -> MatchSpec {
    let any_value = |(name, _)| (name, "*".to_owned());
    conditions.headers.extend(conditions.headers_regex.drain(..).map(any_value));
    conditions.query.extend(conditions.query_regex.drain(..).map(any_value));
    let is_invalid = |regex: &str| path_regex::check(regex).is_err() || path_regex::matches_no_path(regex);
    if let Some(regex) = conditions.path_regex.as_mut().filter(|regex| is_invalid(regex)) {
        *regex = format!("{}.*", literal_start(regex.trim_start_matches('^')));
    }
    conditions
}

/// Returns the numbers by which the gateway orders the matches of one path. The highest is first.
pub(super) fn specificity_of(
    MatchSpec { methods, headers, headers_regex, query, query_regex, .. }: &MatchSpec,
) -> [usize; 3] {
    [methods.len(), headers.len() + headers_regex.len(), query.len() + query_regex.len()]
}

fn translate_path(source: &Match) -> Result<(MatchSpec, PathRank), String> {
    if let Some(MethodMatch::Grpc(method)) = &source.method {
        return translate_grpc_method(method);
    }
    let path = &source.path.value;
    match source.path.r#type.as_str() {
        "" | "PathPrefix" => {
            Ok((path_prefix(path)?, PathRank::Prefix(normalize_path(path)?.trim_end_matches('/').len())))
        }
        "Exact" => Ok((exact_path(path)?, PathRank::Exact)),
        "RegularExpression" => Ok((path_regex(path.clone()), PathRank::Regex)),
        other => Err(unknown_type(other)),
    }
}

fn translate_grpc_method(source: &GrpcMethod) -> Result<(MatchSpec, PathRank), String> {
    const ANY_NAME: &str = "[^/]+";
    match (source.r#type.as_str(), source.service.as_deref(), source.method.as_deref()) {
        ("" | "Exact", Some(service), Some(method)) => {
            Ok((exact_path(&format!("/{service}/{method}"))?, PathRank::Exact))
        }
        ("" | "Exact", Some(service), None) => {
            Ok((path_prefix(&format!("/{service}"))?, PathRank::Prefix(service.len() + 1)))
        }
        // A match on the service takes precedence over a match on the method alone.
        ("" | "Exact", None, method) => {
            let method = method.map_or(ANY_NAME.into(), regex::escape);
            Ok((path_regex(format!("/{ANY_NAME}/{method}")), PathRank::Prefix(1)))
        }
        ("RegularExpression", service, method) => {
            let [service, method] = [service, method]
                .map(|regex| regex.unwrap_or(ANY_NAME).trim_start_matches('^').trim_end_matches('$'));
            Ok((path_regex(format!("/(?:{service})/(?:{method})")), PathRank::Regex))
        }
        (other, ..) => Err(unknown_type(other)),
    }
}

fn path_regex(regex: String) -> MatchSpec {
    MatchSpec { path_regex: Some(regex), ..MatchSpec::default() }
}

/// Returns the exact conditions and the regular expressions. Only the first condition for each name counts.
fn translate_values(
    sources: &[ValueMatch],
    normalize: fn(&str) -> String,
) -> Result<(Map<String>, Map<String>), String> {
    let (mut exact, mut regexes) = (Map::new(), Map::new());
    for ValueMatch { r#type, name, value } in sources {
        let name = normalize(name);
        if exact.contains_key(&name) || regexes.contains_key(&name) {
            continue;
        }
        match r#type.as_str() {
            // In the gateway document, `*` accepts any value.
            "" | "Exact" if value == "*" => regexes.insert(name, regex::escape(value)),
            "" | "Exact" => exact.insert(name, value.clone()),
            "RegularExpression" => regexes.insert(name, value.clone()),
            other => return Err(unknown_type(other)),
        };
    }
    Ok((exact, regexes))
}

fn unknown_type(name: &str) -> String {
    format!("the match type {name} is not supported")
}
