//! Translates the keys of a `map` into conditions.

use super::{conditions::translate_comparison, request_uri, scope::Scope};
use crate::{
    cases::Condition,
    output::Translation,
    syntax::Directive,
    values::{escape_regex, list_contains},
};

/// The variables whose literal keys are translated exactly, because clients do not vary the case of their values.
const VARIABLES_OF_FIXED_CASE: &str = "$http_host $http_origin $http_upgrade $http_x_forwarded_proto";

/// Returns the lines with their conditions, the lowest precedence first. nginx tries literal keys, then the longest wildcards,
/// and then the regular expressions as they are written.
pub(super) fn conditions_by_precedence<'a>(
    output: &mut Translation,
    scope: &Scope<'_>,
    map: &'a Directive,
) -> Vec<(&'a Directive, Condition)> {
    let has_wildcards = map.children_named("hostnames").next().is_some();
    let lines = map.children().iter().filter(|line| !list_contains("default hostnames volatile", &line.name));
    let (expressions, mut texts): (Vec<_>, Vec<_>) = lines.partition(|line| line.name.starts_with('~'));
    let is_wildcard = |key: &str| has_wildcards && (key.starts_with(['.', '*']) || key.ends_with(".*"));
    texts.sort_by_key(|line| {
        if is_wildcard(&line.name) {
            (!line.name.ends_with(".*"), line.name.len())
        } else {
            (true, usize::MAX)
        }
    });
    let with_condition = |line: &'a Directive| {
        let condition = match line.name.as_str() {
            "include" => None,
            key if is_wildcard(key) => wildcard_condition(map.argument(0), key),
            _ => key_condition(output, scope, map.argument(0), line),
        };
        (line, condition.unwrap_or_else(|| Condition::Unknown(map.note(""))))
    };
    expressions.into_iter().rev().chain(texts).map(with_condition).collect()
}

fn wildcard_condition(variable: &str, key: &str) -> Option<Condition> {
    if !list_contains("$host $http_host", variable) || key.ends_with(".*") {
        return None;
    }
    Some(match key.strip_prefix('.') {
        Some(domain) => Condition::Any(vec![Condition::host(domain), Condition::host(&format!("*{key}"))]),
        None => Condition::host(key),
    })
}

fn key_condition(
    output: &mut Translation,
    scope: &Scope<'_>,
    variable: &str,
    line: &Directive,
) -> Option<Condition> {
    let sign = ["~*", "~"].into_iter().find(|sign| line.name.starts_with(sign)).unwrap_or("=");
    let key = line.name.trim_start_matches(if sign == "=" { "\\" } else { sign });
    // Such a value is the target of a redirect, or the address of a service. Any other value may deny the request.
    let value = line.argument(0);
    let is_target = value.starts_with('/') || value.contains("://");
    if variable == "$request_uri" {
        if sign == "=" && is_target && (value.split('?').next() == Some(key) || key.contains(".php")) {
            return Some(request_uri::drop_redirect(output, line));
        }
        if sign != "=" && !is_target {
            return request_uri::translate_restriction(output, line, sign, key);
        }
    }
    let is_path_or_header = list_contains("$uri $document_uri $request_uri", variable)
        || (variable.starts_with("$http_") && !list_contains(VARIABLES_OF_FIXED_CASE, variable));
    // nginx ignores the case of a literal key.
    let ignores_case = sign == "=" && !is_target && is_path_or_header && key.contains(char::is_alphabetic);
    let in_any_case = ignores_case
        .then(|| translate_comparison(scope, variable, "~*", &format!("^{}$", escape_regex(key))));
    in_any_case.flatten().or_else(|| translate_comparison(scope, variable, sign, key))
}
