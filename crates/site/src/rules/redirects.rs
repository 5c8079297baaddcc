//! The file `_redirects`, with lines of the form `SOURCE DESTINATION [STATUS[!]]`.
//!
//! Where the two hosts differ, the rules are those of Netlify: the default status is 301, and an existing file takes precedence
//! over a rule without `!`. Otherwise, the usual rule `/* /index.html 200` would hide every script.

use std::collections::HashMap;

use http::StatusCode;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::{
    IgnoredLine, PATTERNS_MAX, parse_lines,
    pattern::{CanonicalPath, Captures, Pattern, is_name_character},
    protections::restricts_access,
};

const DESTINATION_BYTES_MAX: usize = 2048;

/// The characters that are ordinary in a path, but would end or change a value in a query.
const QUERY_DELIMITERS: &AsciiSet = &CONTROLS.add(b'&').add(b'+').add(b'=').add(b';');

/// Maximum number of placeholders in a destination. Each can repeat a long path.
const SUBSTITUTIONS_MAX: usize = 16;

/// The redirects and rewrites of a site.
#[derive(Debug, Default)]
pub struct RedirectRules {
    /// The rules without a splat or a placeholder, by their path without a final slash.
    exact: HashMap<String, Vec<Rule>>,
    patterns: Vec<(Pattern, Rule)>,
    count: usize,
}

#[derive(Debug)]
struct Rule {
    /// The position in the file. The first matching rule applies.
    position: usize,
    destination: String,
    status: StatusCode,
    is_forced: bool,
}

/// The result of a matching rule.
#[derive(Debug, PartialEq, Eq)]
pub struct Redirect {
    /// A URL or a path, with the placeholders filled in. It consists of visible ASCII characters.
    pub destination: String,
    /// A redirect's status, or else the status with which the file at `destination` is served.
    pub status: StatusCode,
}

impl RedirectRules {
    /// Parses the file, and also returns the lines that have no effect.
    pub fn parse(bytes: &[u8]) -> (Self, Vec<IgnoredLine>) {
        let mut rules = Self::default();
        let ignored = parse_lines(bytes, |line| rules.add(line));
        (rules, ignored)
    }

    fn add(&mut self, line: &str) -> Result<(), String> {
        let words: Vec<&str> = line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
        if restricts_access(&words) {
            return Err("conditions on who may see a path are not supported, so `pages` refuses this path with 403; replace the line with a route that has an authentication policy".into());
        }
        let is_condition =
            |word: &&str| word.contains('=') && !word.starts_with('/') && !word.contains("://");
        if words.iter().skip(1).any(is_condition) {
            return Err("conditions on the query, country, language, cookies or roles are not supported, and restrict nothing".into());
        }
        let (source, destination, status) = match words[..] {
            [source, destination] => (source, destination, "301"),
            [source, destination, status] => (source, destination, status),
            _ => {
                return Err(
                    "the line is not SOURCE DESTINATION [STATUS]; write a space in a path as %20".into()
                );
            }
        };
        let pattern = Pattern::parse(source)?;
        let (status, is_forced) = status.strip_suffix('!').map_or((status, false), |status| (status, true));
        let status = match status.parse::<StatusCode>() {
            Ok(status) if matches!(status.as_u16(), 200 | 301..=303 | 307 | 308 | 404 | 410 | 451) => status,
            _ => return Err("the status is not 200, 301, 302, 303, 307, 308, 404, 410 or 451".into()),
        };
        check_destination(destination, status, &pattern)?;
        let destination = utf8_percent_encode(destination, CONTROLS).to_string();
        let rule = Rule { position: self.count, destination, status, is_forced };
        self.check_reachable(&pattern, source, &rule)?;
        match pattern.exact_path() {
            Some(path) => self.exact.entry(path).or_default().push(rule),
            None if self.patterns.len() < PATTERNS_MAX => self.patterns.push((pattern, rule)),
            None => {
                return Err(format!(
                    "only the first {PATTERNS_MAX} rules with a splat or a placeholder apply"
                ));
            }
        }
        self.count += 1;
        Ok(())
    }

    /// Fails if a rule leads to its own path, or if an earlier rule takes all of its requests.
    fn check_reachable(&self, pattern: &Pattern, source: &str, rule: &Rule) -> Result<(), String> {
        let path = CanonicalPath::new(source);
        let (is_exact, is_redirect) = (pattern.exact_path().is_some(), rule.status.is_redirection());
        if is_exact && is_redirect && !source.ends_with('/') && rule.destination == source {
            return Err("the rule redirects a path to itself".into());
        }
        // A redirect is skipped where it would lead to itself, so a later rule can still apply to that path.
        let precedes = |earlier: &Rule| {
            (earlier.is_forced || !rule.is_forced)
                && (!earlier.status.is_redirection() || !earlier.destination.starts_with(source))
        };
        let mut patterns = self
            .patterns
            .iter()
            .filter(|(earlier, own)| earlier.matches_all() && !own.status.is_redirection());
        let mut same = self.exact.get(path.trimmed()).into_iter().flatten().filter(|_| is_exact);
        if patterns.any(|(_, earlier)| precedes(earlier)) || same.any(precedes) {
            return Err("an earlier rule matches the same paths; move this rule above it".into());
        }
        Ok(())
    }

    /// Returns the result of the first rule that matches. If the site has a file for the path, only rules with `!` match.
    pub fn find(&self, path: &CanonicalPath, has_file: bool) -> Option<Redirect> {
        let apply = |rule: &Rule, captures: &Captures<'_>| {
            let destination = fill_in(&rule.destination, captures);
            // Rules ignore a final slash, so `/docs /docs/` would otherwise redirect `/docs/` to itself.
            let is_loop = rule.status.is_redirection()
                && destination.starts_with('/')
                && CanonicalPath::new(&destination) == *path;
            (!is_loop).then_some((rule.position, Redirect { destination, status: rule.status }))
        };
        let may_apply = |rule: &Rule| rule.is_forced || !has_file;
        let mut exact = self.exact.get(path.trimmed()).into_iter().flatten().filter(|rule| may_apply(rule));
        let exact = exact.find_map(|rule| apply(rule, &Vec::new()));
        let limit = exact.as_ref().map_or(usize::MAX, |(position, _)| *position);
        let earlier = self.patterns.iter().take_while(|(_, rule)| rule.position < limit);
        let by_pattern = earlier
            .filter(|(_, rule)| may_apply(rule))
            .find_map(|(pattern, rule)| apply(rule, &pattern.captures(path)?));
        by_pattern.or(exact).map(|(_, redirect)| redirect)
    }

    /// Returns the paths whose only rules give way to an existing file. The paths have no final slash.
    pub fn unforced_exact_paths(&self) -> impl Iterator<Item = &str> {
        let unforced = self
            .exact
            .iter()
            .filter(|(_, rules)| rules.iter().all(|rule| !rule.is_forced && rule.status.is_redirection()));
        unforced.map(|(path, _)| path.as_str())
    }
}

fn check_destination(destination: &str, status: StatusCode, pattern: &Pattern) -> Result<(), String> {
    let authority = ["https://", "http://"].into_iter().find_map(|scheme| destination.strip_prefix(scheme));
    let authority = authority.map(|rest| rest.split(['/', '?', '#']).next().unwrap_or(rest));
    let names = |text| placeholder_names(text).filter(|name| pattern.has_name(name));
    if destination.len() > DESTINATION_BYTES_MAX || names(destination).count() > SUBSTITUTIONS_MAX {
        return Err(format!(
            "the destination has more than {DESTINATION_BYTES_MAX} bytes or {SUBSTITUTIONS_MAX} placeholders"
        ));
    }
    match authority {
        None if !destination.starts_with('/') || destination.starts_with("//") => {
            Err("the destination must be a path such as /new, or a URL with https:// or http://".into())
        }
        Some(_) if !status.is_redirection() => {
            Err("a rule cannot proxy to another host; use a route with a service".into())
        }
        None if destination.split('/').any(|segment| {
            segment.strip_prefix(':').is_some_and(|name| {
                !name.is_empty() && name.chars().all(is_name_character) && !pattern.has_name(name)
            })
        }) =>
        {
            Err("the destination has a placeholder that the path lacks".into())
        }
        Some(authority) if names(authority).next().is_some() => {
            Err("a placeholder cannot be part of the destination's host".into())
        }
        _ => Ok(()),
    }
}

fn placeholder_names(text: &str) -> impl Iterator<Item = &str> {
    text.split(':')
        .skip(1)
        .map(|rest| rest.split(|character| !is_name_character(character)).next().unwrap_or(rest))
}

fn fill_in(destination: &str, captures: &Captures<'_>) -> String {
    let mut pieces = destination.split(':');
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for (piece, name) in pieces.zip(placeholder_names(destination)) {
        match captures.iter().find(|(captured, _)| *captured == name) {
            Some((_, value)) if result.contains('?') => {
                result.extend(utf8_percent_encode(value, QUERY_DELIMITERS).chain([&piece[name.len()..]]));
            }
            Some((_, value)) => result.extend([value, &piece[name.len()..]]),
            None => result.extend([":", piece]),
        }
    }
    // A browser would read the text after two leading slashes as a host.
    if result.starts_with("//") { format!("/{}", result.trim_start_matches('/')) } else { result }
}
