//! Compiles and analyzes path regexes, for both validation and routing.
//!
//! A regex must match the whole path, and matching takes linear time. Normalized paths are ASCII, so classes
//! such as `\d` are ASCII-only, which keeps automata small.

mod automaton;

use regex_automata::util::syntax::parse_with;
use regex_syntax::hir::literal::{Extractor, Literal};

pub use self::automaton::{Automaton, BuildError, syntax};
use super::Refusal;

/// Maximum compiled size of a single regex.
const REGEX_BYTES_MAX: usize = 256 << 10;

/// Checks a regex's syntax and compiled size.
pub fn check(text: &str) -> Result<(), Refusal> {
    match automaton::compile_nfa([text], REGEX_BYTES_MAX) {
        Ok(_) => Ok(()),
        Err(BuildError::TooLarge) => {
            let suggestion = "use smaller repetitions, or `path_prefix`".to_owned();
            Err(("the expression is too large".into(), Some(suggestion)))
        }
        Err(BuildError::Syntax(reason)) => {
            // The last line of the error is the reason. The preceding lines only display the regex.
            let reason = reason.lines().last().unwrap_or_default();
            let reason = reason.strip_prefix("error: ").unwrap_or(reason);
            Err((format!("not a regular expression: {reason}"), None))
        }
    }
}

/// Returns whether a valid regex can never match a path, because no match starts with `/`.
#[must_use]
pub fn matches_no_path(text: &str) -> bool {
    let begins_else = |found: &Literal| match found.as_bytes() {
        [] => found.is_exact(),
        [first, ..] => *first != b'/',
    };
    !text.starts_with('/') && literal_prefixes(text).is_some_and(|found| found.iter().all(begins_else))
}

/// Returns the path prefixes, other than `/`, under which all paths that match the regex lie.
#[must_use]
pub fn prefixes(text: &str) -> Vec<String> {
    let Some(found) = literal_prefixes(text) else { return Vec::new() };
    let Some(first) = found.first().and_then(|first| std::str::from_utf8(first.as_bytes()).ok()) else {
        return Vec::new();
    };
    let ends = first.match_indices('/').map(|(end, _)| end).chain([first.len()]);
    let is_below = |prefix: &str, found: &Literal| match found.as_bytes().strip_prefix(prefix.as_bytes()) {
        Some([]) => found.is_exact(),
        Some([next, ..]) => *next == b'/',
        None => false,
    };
    let prefixes = ends.map(|end| &first[..end]).filter(|prefix| prefix.len() > 1);
    prefixes.filter(|prefix| found.iter().all(|found| is_below(prefix, found))).map(str::to_owned).collect()
}

/// Returns whether the regex has no top-level alternation, meaning that every `|` is within parentheses.
#[must_use]
pub fn is_grouped(regex: &str) -> bool {
    let (mut depth, mut escaped, mut in_class) = (0_usize, false, false);
    for c in regex.chars() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            _ if in_class => in_class = c != ']',
            '[' => in_class = true,
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            '|' if depth == 0 => return false,
            _ => {}
        }
    }
    true
}

/// Returns a literal prefix of every match. The scan is fast but may not find the longest prefix.
#[must_use]
pub fn start(regex: &str) -> String {
    let mut text = String::new();
    let mut characters = if is_grouped(regex) { regex } else { "" }.chars().peekable();
    while let Some(c) = characters.next() {
        let escaped = characters.next_if(|next| c == '\\' && next.is_ascii_punctuation());
        if escaped.is_none() && "\\.[]()*+?{}|$^".contains(c) {
            // These quantifiers can make the preceding character optional.
            if matches!(c, '*' | '?' | '{') {
                text.pop();
            }
            break;
        }
        text.push(escaped.unwrap_or(c));
    }
    text
}

/// Returns all strings that the regex matches, or `None` if they cannot be enumerated.
#[must_use]
pub fn texts(text: &str) -> Option<Vec<String>> {
    let found = literal_prefixes(text)?;
    let text = |found: &Literal| {
        std::str::from_utf8(found.as_bytes()).ok().filter(|_| found.is_exact()).map(str::to_owned)
    };
    found.iter().map(text).collect()
}

/// Extracts the literal prefixes of the regex's matches. Returns `None` if they cannot be enumerated.
fn literal_prefixes(text: &str) -> Option<Vec<Literal>> {
    let expression = parse_with(text, &syntax()).ok()?;
    Extractor::new().extract(&expression).literals().map(<[Literal]>::to_vec)
}
