//! Parses the rules of Traefik routers into conditions.

use std::collections::BTreeSet;

use gogate_config::{
    Refusal,
    traefik_expression::{self, Expression, Parser},
};

use super::{
    alternatives::flatten,
    patterns::{is_template, template_regex, whole_value_regex},
    tree::Tree,
};
use crate::{
    cases::{Condition, FieldKind},
    output::Note,
    paths::Path,
    values::{self, hosts_from_regex, normalize_networks, whole_path_regex},
};

pub(super) fn router_condition(router: &Tree) -> Condition {
    let rule = router.get("rule");
    parse(rule.map_or("", |rule| &rule.text), &rule.unwrap_or(router).position)
}

/// Parses a Traefik rule. A malformed rule becomes [`Condition::Unknown`], because it could be meant for any request.
pub(super) fn parse(rule: &str, position: &str) -> Condition {
    flatten(parse_as_written(rule, position))
}

/// Like [`parse`], but the result needs only the `match` keys of release 0.3.
pub(super) fn parse_for_basic_matches(rule: &str) -> Condition {
    without_value_regexes(parse_as_written(rule, ""), &Note::new("", rule, ""))
}

fn without_value_regexes(condition: Condition, note: &Note) -> Condition {
    let convert =
        |all: Vec<Condition>| all.into_iter().map(|one| without_value_regexes(one, note)).collect::<Vec<_>>();
    let is_regex = |kind: FieldKind| !matches!(kind, FieldKind::Header | FieldKind::Query);
    match condition {
        Condition::Is(matches) if matches.fields.iter().any(|(kind, ..)| is_regex(*kind)) => {
            Condition::Unknown(note.clone())
        }
        Condition::Not(inner) => without_value_regexes(*inner, note).not(),
        Condition::All(all) => Condition::all(convert(all)),
        Condition::Any(any) => Condition::Any(convert(any)),
        other => other,
    }
}

fn parse_as_written(rule: &str, position: &str) -> Condition {
    let note = Note::new(position, rule, "");
    let condition =
        traefik_expression::parse::<Condition>(rule, None, &|parser| parse_matcher(parser, &note));
    condition.unwrap_or(Condition::Unknown(note))
}

/// Returns the hosts that a condition mentions outside of negations.
pub(super) fn named_hosts(condition: &Condition) -> Vec<String> {
    match condition {
        Condition::Is(matches) if !matches.host.is_empty() => vec![matches.host.clone()],
        Condition::All(all) | Condition::Any(all) => {
            let mut seen = BTreeSet::new();
            all.iter().flat_map(named_hosts).filter(|host| seen.insert(host.clone())).collect()
        }
        Condition::Is(_) | Condition::Not(_) | Condition::Client(..) | Condition::Unknown(_) => Vec::new(),
    }
}

impl Expression for Condition {
    fn negation(operand: Self) -> Self {
        operand.not()
    }

    fn conjunction(operands: Vec<Self>) -> Self {
        Self::all(operands)
    }

    fn disjunction(operands: Vec<Self>) -> Self {
        Self::Any(operands)
    }
}

fn parse_matcher(parser: &mut Parser<'_>, note: &Note) -> Result<Condition, Refusal> {
    let name = parser.take_until("(")?.trim().to_ascii_lowercase();
    let mut arguments = Vec::new();
    while !parser.consume(")") {
        arguments.push(parser.string(&["`", "\"", "'"])?);
        parser.consume(",");
    }
    Ok(translate_matcher(&name, &arguments, note))
}

/// Translates one matcher. As in Traefik 2, several arguments are alternatives.
fn translate_matcher(name: &str, arguments: &[String], note: &Note) -> Condition {
    let unknown = || Condition::Unknown(note.clone());
    match name {
        "host" | "hostheader" => {
            Condition::matches_any_value(arguments, Condition::host_with_single_label_wildcard)
        }
        "hostregexp" => Condition::matches_any_value(arguments, |text| {
            // Only Traefik 2 accepts several arguments, and it reads each as a template.
            if arguments.len() == 1 && !is_template(text) {
                return translate_host_regexp(text, note);
            }
            template_regex(text, "[^.]+")
                .map_or_else(unknown, |regex| translate_host_regexp(&format!("^{regex}$"), note))
        }),
        "path" | "pathprefix" => Condition::matches_any_value(arguments, |text| {
            translate_path(text, name == "path").map_or_else(unknown, Condition::path)
        }),
        "pathregexp" => Condition::matches_any_value(arguments, |regex| {
            whole_path_regex(regex, false).map(Path::Regex).map_or_else(unknown, Condition::path)
        }),
        "method" => Condition::methods(arguments),
        "headerregexp" | "headersregexp" | "queryregexp" => match arguments {
            [key, regex] => {
                let kind = if name == "queryregexp" { FieldKind::QueryRegex } else { FieldKind::HeaderRegex };
                whole_value_regex(regex)
                    .map_or_else(unknown, |regex| Condition::header_or_query(kind, key, &regex))
            }
            _ => unknown(),
        },
        "query" if arguments.len() == 1 || arguments.first().is_some_and(|first| first.contains('=')) => {
            Condition::all(
                arguments.iter().map(|pair| translate_query_pair(pair).unwrap_or_else(unknown)).collect(),
            )
        }
        "header" | "headers" | "query" => match arguments {
            [key, value] => Condition::header_or_query(
                if name == "query" { FieldKind::Query } else { FieldKind::Header },
                key,
                value,
            ),
            _ => unknown(),
        },
        "clientip" => {
            normalize_networks(arguments).map_or_else(unknown, |all| Condition::Client(all, note.clone()))
        }
        _ => unknown(),
    }
}

fn translate_path(text: &str, is_exact: bool) -> Option<Path> {
    if text.contains('{') {
        let regex = format!("^{}{}", template_regex(text, "[^/]+")?, if is_exact { "$" } else { "" });
        return whole_path_regex(&regex, false).map(Path::Regex);
    }
    let path = values::percent_encode_path(text);
    Some(if is_exact { Path::Exact(path) } else { Path::prefix(&path) })
}

/// Translates Traefik 2's `name=value`, and Traefik 3's `name`, which requires an empty value.
fn translate_query_pair(pair: &str) -> Option<Condition> {
    let (name, regex) = match pair.split_once('=') {
        None => (pair, "(?:)".to_owned()),
        Some((name, "")) => return Some(Condition::header_or_query(FieldKind::Query, name, "*")),
        Some((name, value)) if is_template(value) => {
            (name, whole_value_regex(&format!("^{}$", template_regex(value, ".*")?))?)
        }
        Some((name, value)) => return Some(Condition::header_or_query(FieldKind::Query, name, value)),
    };
    Some(Condition::header_or_query(FieldKind::QueryRegex, name, &regex))
}

fn translate_host_regexp(regex: &str, note: &Note) -> Condition {
    if matches!(regex.trim_matches(['^', '$', '(', ')']), ".*" | ".+") {
        return Condition::constant(true);
    } else if let Some(names) = hosts_from_regex(regex) {
        return Condition::matches_any_value(&names, Condition::host);
    }
    // If the expression ends with a literal domain, add its wildcard, so that only requests for that domain
    // evaluate the expression.
    let is_end = |c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '.');
    let has_end = regex.ends_with('$') && !regex.contains('|');
    let end = regex.trim_end_matches('$').replace("\\.", ".");
    let (_, domain) = end.rsplit(is_end).next().and_then(|end| end.split_once('.')).unwrap_or_default();
    let below = (has_end && domain.contains('.')).then(|| Condition::host(&format!("*.{domain}")));
    let own = match whole_value_regex(regex) {
        Some(regex) => Condition::header_or_query(FieldKind::HostRegex, "", &regex),
        None => Condition::Unknown(note.clone()),
    };
    Condition::All(below.into_iter().chain([own]).collect())
}
