//! Regular expressions over paths: how they are read, and how large they may be.
//!
//! Job: one way to build them, for `check`, which judges each alone, and for the data plane, which puts all of a
//! host's together. Invariants: an expression matches a whole path, and its time is linear in the path's length;
//! a path in normal form is ASCII, so that `\d` and `.` mean ASCII too and stay small.

mod automaton;

use regex_automata::util::syntax::parse_with;
use regex_syntax::hir::literal::{Extractor, Literal};

pub use self::automaton::{Automaton, BuildError, syntax};
use super::Refusal;

/// Bytes that one expression may take when built.
const ONE_BYTES_MAX: usize = 256 << 10;

/// Whether an expression can be used.
pub fn check(text: &str) -> Result<(), Refusal> {
    match automaton::states([text], ONE_BYTES_MAX) {
        Ok(_) => Ok(()),
        Err(BuildError::TooLarge) => {
            let suggestion = "use smaller repetitions, or `path_prefix`".to_owned();
            Err(("the expression is too large".into(), Some(suggestion)))
        }
        Err(BuildError::Syntax(reason)) => {
            // Its last line says what is wrong; those before draw the expression.
            let reason = reason.lines().last().unwrap_or_default();
            let reason = reason.strip_prefix("error: ").unwrap_or(reason);
            Err((format!("not a regular expression: {reason}"), None))
        }
    }
}

/// Whether an expression that can be used matches nothing that begins with `/`, as every path does.
#[must_use]
pub fn matches_no_path(text: &str) -> bool {
    let begins_else = |found: &Literal| match found.as_bytes() {
        [] => found.is_exact(),
        [first, ..] => *first != b'/',
    };
    !text.starts_with('/') && beginnings(text).is_some_and(|found| found.iter().all(begins_else))
}

/// The prefixes below which everything is that an expression matches, but for `/`.
#[must_use]
pub fn prefixes(text: &str) -> Vec<String> {
    let Some(found) = beginnings(text) else { return Vec::new() };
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

/// Whether every `|` is within parentheses.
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

/// The text with which everything begins that an expression matches, or a part of it: quick, for many comparisons.
#[must_use]
pub fn start(regex: &str) -> String {
    let mut text = String::new();
    let mut characters = if is_grouped(regex) { regex } else { "" }.chars().peekable();
    while let Some(c) = characters.next() {
        let escaped = characters.next_if(|next| c == '\\' && next.is_ascii_punctuation());
        if escaped.is_none() && "\\.[]()*+?{}|$^".contains(c) {
            // What is repeated or left out may be missing.
            if matches!(c, '*' | '?' | '{') {
                text.pop();
            }
            break;
        }
        text.push(escaped.unwrap_or(c));
    }
    text
}

/// All texts that an expression matches; none: they cannot be listed.
#[must_use]
pub fn texts(text: &str) -> Option<Vec<String>> {
    let found = beginnings(text)?;
    let text = |found: &Literal| {
        std::str::from_utf8(found.as_bytes()).ok().filter(|_| found.is_exact()).map(str::to_owned)
    };
    found.iter().map(text).collect()
}

/// What the texts begin with that an expression matches, or are if they are exact; none: that cannot be listed.
fn beginnings(text: &str) -> Option<Vec<Literal>> {
    let expression = parse_with(text, &syntax()).ok()?;
    Extractor::new().extract(&expression).literals().map(<[Literal]>::to_vec)
}
