//! Parses the rules of Traefik routers into conditions.

use super::tree::Tree;
use crate::{
    cases::{Condition, FieldKind},
    output::Note,
    paths::Path,
    values::{self, hosts_from_regex, normalize_networks, whole_path_regex},
};

const DEPTH_MAX: usize = 32;

struct RuleParser<'a> {
    rest: &'a str,
    depth: usize,
    note: &'a Note,
}

pub(super) fn router_condition(router: &Tree) -> Condition {
    let rule = router.get("rule");
    parse(rule.map_or("", |rule| &rule.text), &rule.unwrap_or(router).position)
}

/// Parses a Traefik rule. A malformed rule becomes [`Condition::Unknown`], because it could be meant for any request.
pub(super) fn parse(rule: &str, position: &str) -> Condition {
    let note = Note::new(position, rule, "");
    let mut parser = RuleParser { rest: rule, depth: 0, note: &note };
    let condition = parser.parse_expression().filter(|_| parser.rest.trim().is_empty());
    condition.unwrap_or_else(|| Condition::Unknown(note.clone()))
}

/// Returns the hosts that a condition mentions outside of negations.
pub(super) fn named_hosts(condition: &Condition) -> Vec<String> {
    match condition {
        Condition::Is(matches) if !matches.host.is_empty() => vec![matches.host.clone()],
        Condition::All(all) | Condition::Any(all) => all.iter().flat_map(named_hosts).collect(),
        Condition::Is(_) | Condition::Not(_) | Condition::Client(..) | Condition::Unknown(_) => Vec::new(),
    }
}

impl RuleParser<'_> {
    fn consume_token(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Parses an expression such as `a && b || c`, in which `&&` binds more tightly.
    fn parse_expression(&mut self) -> Option<Condition> {
        let (mut any, mut all) = (Vec::new(), vec![self.parse_operand()?]);
        loop {
            if !self.consume_token("&&") {
                any.push(Condition::all(std::mem::take(&mut all)));
                if !self.consume_token("||") {
                    return Some(Condition::Any(any));
                }
            }
            all.push(self.parse_operand()?);
        }
    }

    fn parse_operand(&mut self) -> Option<Condition> {
        self.depth += 1;
        let condition = if self.depth > DEPTH_MAX {
            return None;
        } else if self.consume_token("!") {
            self.parse_operand()?.not()
        } else if self.consume_token("(") {
            self.parse_expression().filter(|_| self.consume_token(")"))?
        } else {
            let (name, rest) = self.rest.trim_start().split_once('(')?;
            self.rest = rest;
            let mut arguments = Vec::new();
            while !self.consume_token(")") {
                let quote = ["`", "\"", "'"].into_iter().find(|quote| self.consume_token(quote))?;
                let (argument, rest) = self.rest.split_once(quote)?;
                let is_raw = quote != "\"";
                arguments.push(if is_raw { argument.into() } else { argument.replace("\\\\", "\\") });
                self.rest = rest;
                self.consume_token(",");
            }
            translate_matcher(&name.trim().to_ascii_lowercase(), &arguments, self.note)
        };
        self.depth -= 1;
        Some(condition)
    }
}

/// Translates one matcher. As in Traefik 2, several arguments are alternatives.
fn translate_matcher(name: &str, arguments: &[String], note: &Note) -> Condition {
    let unknown = || Condition::Unknown(note.clone());
    match name {
        "host" => Condition::matches_any_value(arguments, Condition::host_with_single_label_wildcard),
        "hostregexp" => Condition::matches_any_value(arguments, |regex| translate_host_regexp(regex, note)),
        // Traefik 2 path templates such as `/users/{id:[0-9]+}` are unsupported.
        "path" | "pathprefix" if arguments.iter().any(|text| text.contains('{')) => unknown(),
        "path" => Condition::matches_any_value(arguments, |text| {
            Condition::path(Path::Exact(values::percent_encode_path(text)))
        }),
        "pathprefix" => Condition::matches_any_value(arguments, |text| {
            Condition::path(Path::prefix(&values::percent_encode_path(text)))
        }),
        "pathregexp" => Condition::matches_any_value(arguments, |regex| {
            whole_path_regex(regex, false).map(Path::Regex).map_or_else(unknown, Condition::path)
        }),
        "method" => Condition::methods(arguments),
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

/// Translates `HostRegexp`. The Traefik 2 form `{name:.+}.example.com` is accepted too, because it could
/// match no host in Traefik 3.
fn translate_host_regexp(regex: &str, note: &Note) -> Condition {
    let old = regex.strip_prefix('{').and_then(|old| old.split_once(':')?.1.split_once('}'));
    let old = old.map(|(inner, rest)| format!("^({inner}){}$", rest.replace('.', "\\.")));
    let regex = old.as_deref().unwrap_or(regex);
    if matches!(regex.trim_matches(['^', '$', '(', ')']), ".*" | ".+") {
        return Condition::constant(true);
    } else if let Some(names) = hosts_from_regex(regex) {
        return Condition::matches_any_value(&names, Condition::host);
    }
    // The host regex is unsupported, so the requests that it might match get a 503. If it ends with a literal
    // domain, limit that to the domain's subdomains.
    let is_end = |c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '.');
    let has_end = regex.ends_with('$') && !regex.contains('|');
    let end = regex.trim_end_matches('$').replace("\\.", ".");
    let (_, domain) = end.rsplit(is_end).next().and_then(|end| end.split_once('.')).unwrap_or_default();
    let below = (has_end && domain.contains('.')).then(|| Condition::host(&format!("*.{domain}")));
    Condition::All(below.into_iter().chain([Condition::Unknown(note.clone())]).collect())
}
