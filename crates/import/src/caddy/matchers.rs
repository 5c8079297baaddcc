//! Translates Caddy's request matchers into conditions.
//!
//! Caddy matches paths case-insensitively. Paths are lowercased here, and `routes` turns them into
//! case-insensitive expressions.

use crate::{
    cases::{Condition, FieldKind, Match},
    output::Note,
    paths::Path,
    syntax::Directive,
    values::{self, escape_regex, whole_path_regex},
};

const PRIVATE_RANGES: &str = "192.168.0.0/16 172.16.0.0/12 10.0.0.0/8 127.0.0.0/8 fd00::/8 ::1";

pub(super) struct MatchedDirective<'a> {
    pub(super) directive: &'a Directive,
    pub(super) condition: Condition,
    /// The arguments of the directive that follow its matcher.
    pub(super) arguments: &'a [String],
    /// Whether the directive has a matcher. Caddy sorts directives by this flag and by the matcher's single
    /// `path`.
    pub(super) has_matcher: bool,
    pub(super) path: Option<&'a str>,
}

/// Splits a directive into its matcher and arguments. Named matchers are looked up in the enclosing `blocks`.
pub(super) fn split_off_matcher<'a>(
    directive: &'a Directive,
    blocks: &[&'a [Directive]],
) -> MatchedDirective<'a> {
    let arguments = directive.arguments.as_slice();
    let first = directive.argument(0);
    let rest = arguments.get(1..).unwrap_or_default();
    let unconditional = MatchedDirective {
        directive,
        condition: Condition::constant(true),
        arguments: rest,
        has_matcher: false,
        path: None,
    };
    match first.get(..1) {
        _ if directive.name == "try_files" => MatchedDirective { arguments, ..unconditional },
        _ if first == "*" => unconditional,
        // The only argument of `rewrite /to` or `root /srv` is a path, not a matcher.
        Some("/") if !matches!(directive.name.as_str(), "rewrite" | "root") || !rest.is_empty() => {
            MatchedDirective {
                condition: translate_path_pattern(first, &directive.note("")),
                has_matcher: true,
                path: Some(first),
                ..unconditional
            }
        }
        Some("@") => {
            let definition = blocks.iter().rev().copied().flatten().find(|other| other.name == first);
            let condition = definition.map(|one| translate_matcher_set(&one.arguments, one));
            let paths = definition.map(|one| match one.arguments.as_slice() {
                [kind, path] if kind == "path" => vec![path],
                _ => one
                    .children_named("path")
                    .flat_map(|line| &line.arguments)
                    .filter(|_| !one.has_argument("not"))
                    .collect(),
            });
            let path = paths.filter(|paths| paths.len() == 1).map(|paths| paths[0].as_str());
            let condition = condition.unwrap_or_else(|| Condition::Unknown(directive.note("")));
            MatchedDirective { condition, has_matcher: true, path, ..unconditional }
        }
        _ => MatchedDirective { arguments, ..unconditional },
    }
}

/// Translates a matcher definition: either a single matcher on one line, or a block of matchers that must all
/// match.
fn translate_matcher_set(words: &[String], definition: &Directive) -> Condition {
    if let Some((name, arguments)) = words.split_first() {
        return translate_single_matcher(name, arguments, definition);
    }
    definition.mark();
    // Group the matchers by type, and header matchers by header name, because Caddy ORs the matchers within
    // such a group and ANDs the groups.
    let mut groups: Vec<(String, Vec<Condition>)> = Vec::new();
    let is = |line: &Directive, name| line.name == "header" && line.argument(0).eq_ignore_ascii_case(name);
    let is_upgrade = definition.children().iter().any(|line| is(line, "upgrade"));
    for (index, line) in definition.children().iter().enumerate() {
        let key = match line.name.as_str() {
            // Skip the `Connection` matcher, because `Upgrade` implies it and an exact match would fail when
            // the header has several values.
            _ if is_upgrade && is(line, "connection") => {
                line.mark();
                continue;
            }
            "header" => line.argument(0).to_ascii_lowercase(),
            "not" | "expression" => index.to_string(),
            name => name.to_owned(),
        };
        let condition = translate_single_matcher(&line.name, &line.arguments, line);
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, group)) => group.push(condition),
            None => groups.push((key, vec![condition])),
        }
    }
    if let [(_, one), (_, other)] = &groups[..]
        && let Some(merged) = path_with_exclusion(one, other).or_else(|| path_with_exclusion(other, one))
    {
        return merged;
    }
    Condition::all(groups.into_iter().map(|(_, group)| Condition::Any(group)).collect())
}

/// Merges a matcher and a `not path_regexp` into one match, so that later routes need not be combined with both expressions.
fn path_with_exclusion(included: &[Condition], negated: &[Condition]) -> Option<Condition> {
    let ([Condition::Is(when)], [Condition::Not(inner)]) = (included, negated) else { return None };
    let Condition::Is(excluded) = &**inner else { return None };
    (when.has_only_path() && excluded.has_only_path())
        .then(|| Condition::Is(Match { not: vec![excluded.clone()], ..when.clone() }))
}

fn translate_single_matcher(name: &str, arguments: &[String], line: &Directive) -> Condition {
    let unknown = || Condition::Unknown(line.note(""));
    let condition = match (name, arguments) {
        ("not", _) => translate_matcher_set(arguments, line).not(),
        ("vars", [placeholder, values @ ..]) if header_name_in_placeholder(placeholder).is_some() => {
            Condition::matches_any_value(values, |value| {
                Condition::header_or_query(
                    FieldKind::Header,
                    header_name_in_placeholder(placeholder).unwrap_or_default(),
                    value,
                )
            })
        }
        ("path_regexp", [.., regex]) => {
            let regex = whole_path_regex(regex, false).map(|regex| Path::Regex(format!("(?-i){regex}")));
            regex.map_or_else(unknown, Condition::path)
        }
        _ if arguments.iter().any(|text| text.contains('{')) => unknown(),
        ("host", _) => Condition::matches_any_value(arguments, translate_host_pattern),
        ("path", _) => {
            Condition::matches_any_value(arguments, |pattern| translate_path_pattern(pattern, &line.note("")))
        }
        ("method", _) => Condition::methods(arguments),
        ("header", [name]) if name.starts_with('!') => {
            Condition::header_or_query(FieldKind::Header, &name[1..], "*").not()
        }
        ("header", [name]) => Condition::header_or_query(FieldKind::Header, name, "*"),
        ("header", [name, values @ ..]) => {
            Condition::matches_any_value(values, |value| translate_header_value(name, value))
        }
        ("remote_ip" | "client_ip", ranges) => parse_ip_ranges(ranges)
            .map_or_else(unknown, |all| Condition::Client(all, line.note("see `ip_allow`"))),
        _ => unknown(),
    };
    if !condition.may_fail_closed() || matches!(condition, Condition::Client(..)) {
        line.mark();
    }
    condition
}

/// Translates the value of a header, in which a `*` at either end stands for any text.
fn translate_header_value(name: &str, value: &str) -> Condition {
    let (start, rest) = value.strip_prefix('*').map_or(("", value), |rest| (".*", rest));
    let (literal, end) = rest.strip_suffix('*').map_or((rest, ""), |rest| (rest, ".*"));
    if value == "*" || value == literal {
        return Condition::header_or_query(FieldKind::Header, name, value);
    }
    Condition::header_or_query(
        FieldKind::HeaderRegex,
        name,
        &format!("{start}{}{end}", escape_regex(literal)),
    )
}

/// Translates a host in which each `*` stands for one label.
fn translate_host_pattern(pattern: &str) -> Condition {
    if !pattern.strip_prefix("*.").unwrap_or(pattern).contains('*') {
        return Condition::host_with_single_label_wildcard(pattern);
    }
    Condition::header_or_query(FieldKind::HostRegex, "", &escape_regex(pattern).replace("\\*", "[^.]+"))
}

/// Returns the header name in a `{header.NAME}` placeholder.
pub(super) fn header_name_in_placeholder(placeholder: &str) -> Option<&str> {
    let inner = placeholder.strip_prefix('{')?.strip_suffix('}')?;
    inner.strip_prefix("header.").or_else(|| inner.strip_prefix("http.request.header."))
}

pub(super) fn parse_ip_ranges(ranges: &[String]) -> Option<Vec<String>> {
    let ranges = ranges.iter().map(|range| if range == "private_ranges" { PRIVATE_RANGES } else { range });
    values::normalize_networks(&ranges.flat_map(|range| range.split(' ')).collect::<Vec<_>>())
}

/// Translates a Caddy path pattern. `/api` is exact, `/api/*` is a prefix, and a `*` in the middle matches
/// within one segment.
pub(super) fn translate_path_pattern(pattern: &str, note: &Note) -> Condition {
    let pattern = values::percent_encode_path(&pattern.to_ascii_lowercase().replace("\\.", "."));
    let plain = pattern.trim_matches('*');
    let path = match (pattern.starts_with('*'), pattern.ends_with('*')) {
        // Relative patterns are unsupported, as are patterns that contain `[`, `//`, `?`, `\` or `{`.
        _ if !pattern.starts_with(['/', '*']) => None,
        _ if ["[", "//", "%3F", "%5C", "%7B"].iter().any(|sign| pattern.contains(sign)) => None,
        _ if plain.contains('*') => {
            let parts: Vec<String> = pattern.split('*').map(escape_regex).collect();
            whole_path_regex(&format!("^{}$", parts.join("[^/]*")), true).map(Path::Regex)
        }
        (false, false) => Some(Path::Exact(plain.to_owned())),
        (false, true) => Some(Path::prefix(plain)),
        (true, _) if plain.is_empty() => Some(Path::Any),
        (true, true) => Some(Path::Regex(format!("(?i).*{}.*", escape_regex(plain)))),
        (true, false) => Some(Path::Regex(format!("(?i).*{}", escape_regex(plain)))),
    };
    path.map_or_else(|| Condition::Unknown(note.clone()), Condition::path)
}
