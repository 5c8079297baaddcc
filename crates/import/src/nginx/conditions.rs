//! Translates nginx's `if` tests, `map` keys and location expressions into conditions.

use super::scope::Scope;
use crate::{
    cases::{Condition, FieldKind},
    path_search::{Constraint, PathSearch},
    paths::Path,
    syntax::Directive,
    values::{self, whole_path_regex},
};
use gogate_config::{document::ValueRegex, path_regex};

pub(super) fn location_path(location: &Directive) -> String {
    values::percent_encode_path(location.arguments.last().map_or("", String::as_str))
}

/// Converts an nginx regular expression to the simplest equivalent path pattern. Returns `None` if its syntax
/// is unsupported.
pub(super) fn regex_to_path(regex: &str, ignore_case: bool) -> Option<Path> {
    let whole = whole_path_regex(regex, ignore_case)?;
    // Simplify trailing capture groups, so that plain prefixes are recognized. `/a(/.*)` matches the same
    // paths as `/a/.*`, and `/a/?(.*)` the same as `/a.*`.
    let same = whole.replace("(/.*)", "/.*").replace("/?(.*)", ".*");
    let start = ["(.*).*", "(.*)", ".*.*", ".*"].iter().find_map(|end| same.strip_suffix(end));
    Some(match path_regex::texts(start.unwrap_or(&whole)).as_deref() {
        Some([text]) if start.is_some() => Path::prefix(text),
        Some([text]) => Path::Exact(text.clone()),
        _ if start.is_some() && matches_all_paths_with_its_start(&whole) => {
            Path::prefix(&path_regex::start(&whole))
        }
        _ => Path::Regex(whole),
    })
}

/// Recognizes expressions such as `/static/(v1/)?(.*)`, whose groups only capture.
fn matches_all_paths_with_its_start(regex: &str) -> bool {
    let start = path_regex::start(regex);
    start.starts_with('/')
        && regex.contains(")?")
        && !PathSearch::default()
            .may_exist(&[Constraint::matches(&Path::prefix(&start).regex()), Constraint::avoids(regex)])
}

/// Translates the test of an `if` directive.
pub(super) fn translate_if_condition(directive: &Directive, scope: &Scope<'_>) -> Condition {
    let known = match test_words(directive).as_slice() {
        [variable] => scope
            .expand_variables(variable)
            .map(|value| Condition::constant(!matches!(value.as_str(), "" | "0"))),
        [variable, operator, rest @ ..] => {
            translate_comparison(scope, variable, operator, rest.first().map_or("", String::as_str))
        }
        [] => None,
    };
    known.unwrap_or_else(|| Condition::Unknown(directive.note("")))
}

/// Translates a comparison such as `$variable = value`. Returns `None` if gogate cannot evaluate it.
pub(super) fn translate_comparison(
    scope: &Scope<'_>,
    variable: &str,
    operator: &str,
    value: &str,
) -> Option<Condition> {
    if let Some(operator) = operator.strip_prefix('!') {
        return translate_comparison(scope, variable, operator, value).map(Condition::not);
    }
    let name = variable.strip_prefix('$').filter(|_| matches!(operator, "=" | "~" | "~*"))?;
    if let Some(known) = scope.expand_variables(variable) {
        let regex =
            regex::RegexBuilder::new(value).case_insensitive(operator == "~*").size_limit(1 << 20).build();
        let holds = if operator == "=" { known == value } else { regex.ok()?.is_match(&known) };
        return Some(Condition::constant(holds));
    }
    if let Some(header) = name.strip_prefix("request_method:").filter(|_| operator != "=") {
        return translate_method_and_header(scope, header, operator, value);
    }
    match (name, operator) {
        ("host" | "http_host", "=") => Some(Condition::host(value)),
        ("host" | "http_host", _) => {
            values::hosts_from_regex(value).map(|names| Condition::matches_any_value(&names, Condition::host))
        }
        ("request_method", _) => {
            let methods: Vec<&str> = value.trim_matches(['^', '$', '(', ')']).split('|').collect();
            let is_method = |name: &&str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_uppercase());
            methods.iter().all(is_method).then(|| Condition::methods(methods))
        }
        // Translate the comparison to an exact path match, unless the value contains a query or a variable.
        ("uri" | "document_uri" | "request_uri", "=") => (!value.contains(['?', '$']))
            .then(|| Condition::path(Path::Exact(values::percent_encode_path(value)))),
        ("request_uri", _) if !value.starts_with("^/") || value.contains(['?', '=', '&']) => None,
        ("uri" | "document_uri" | "request_uri", _) => {
            regex_to_path(value, operator == "~*").map(Condition::path)
        }
        (_, "=") if !value.is_empty() && !value.contains('$') => match name.split_once('_')? {
            ("http", name) => {
                Some(Condition::header_or_query(FieldKind::Header, &name.replace('_', "-"), value))
            }
            ("arg", name) => Some(Condition::header_or_query(FieldKind::Query, name, value)),
            _ => None,
        },
        (_, "~" | "~*") => header_regex(name.strip_prefix("http_")?, value, operator == "~*"),
        _ => None,
    }
}

/// Translates an expression for a value such as `$request_method:$http_accept`, with which a `map` tests two variables at once.
fn translate_method_and_header(
    scope: &Scope<'_>,
    header: &str,
    operator: &str,
    regex: &str,
) -> Option<Condition> {
    let regex = regex.strip_prefix('^').filter(|regex| path_regex::is_grouped(regex))?.replace("(?:", "(");
    let (methods, value) = regex.split_once(':')?;
    let methods = match methods.strip_prefix("(?!").and_then(|rest| rest.strip_suffix(").*")) {
        Some(excluded) => translate_comparison(scope, "$request_method", "!~", excluded)?,
        None => translate_comparison(scope, "$request_method", "~", methods)?,
    };
    if value.is_empty() {
        return Some(methods);
    }
    Some(Condition::All(vec![methods, translate_comparison(scope, header, operator, &format!("^{value}"))?]))
}

/// Returns `None` if the expression matches an empty value, by which nginx also means a missing header.
fn header_regex(variable: &str, regex: &str, ignore_case: bool) -> Option<Condition> {
    let whole = format!("{}.*(?:{}).*", if ignore_case { "(?i)" } else { "" }, regex.replace("\\/", "/"));
    ValueRegex::new(&whole, false).ok().filter(|regex| !regex.is_match(b""))?;
    let is_name = variable.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_name.then(|| Condition::header_or_query(FieldKind::HeaderRegex, &variable.replace('_', "-"), &whole))
}

/// Returns the words between the parentheses of an `if` directive.
pub(super) fn test_words(directive: &Directive) -> Vec<String> {
    let text = directive.arguments.join("\u{1}");
    let text = text.strip_prefix('(').and_then(|text| text.strip_suffix(')')).unwrap_or(&text);
    text.split('\u{1}').filter(|word| !word.is_empty()).map(str::to_owned).collect()
}
