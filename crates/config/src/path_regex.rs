//! Compiles and analyzes path regexes, for both validation and routing.
//!
//! A regex must match the whole path, and matching takes linear time. Normalized paths are ASCII, so classes
//! such as `\d` are ASCII-only, which keeps automata small.

mod automaton;

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use regex_automata::util::syntax::parse_with;
use regex_syntax::hir::literal::{Extractor, Literal};

pub use self::automaton::{Automaton, BuildError, syntax};
use super::{
    Refusal,
    weak_cache::{SourceHash, source_hash},
};

/// Maximum compiled size of a single regex.
const REGEX_BYTES_MAX: usize = 256 << 10;

/// Maximum number of cached analyses. A full cache is emptied.
const CACHED_ANALYSES_MAX: usize = 20_000;

/// The properties of a regex that validation needs for every version of the document.
struct Analysis {
    validity: Result<(), Refusal>,
    matches_no_path: bool,
    prefixes: Vec<String>,
}

fn analyze(text: &str) -> Arc<Analysis> {
    static ANALYSES: Mutex<BTreeMap<SourceHash, Arc<Analysis>>> = Mutex::new(BTreeMap::new());
    let source = source_hash([text]);
    if let Some(cached) = ANALYSES.lock().get(&source) {
        return Arc::clone(cached);
    }
    let validity = check_syntax_and_size(text);
    let literals = validity.is_ok().then(|| literal_prefixes(text)).flatten();
    let analysis = Arc::new(Analysis {
        validity,
        matches_no_path: literals.as_ref().is_some_and(|found| !found.iter().any(may_begin_path)),
        prefixes: common_path_prefixes(&literals.unwrap_or_default()),
    });
    let mut analyses = ANALYSES.lock();
    if analyses.len() >= CACHED_ANALYSES_MAX {
        analyses.clear();
    }
    analyses.insert(source, Arc::clone(&analysis));
    analysis
}

/// Checks a regex's syntax and compiled size.
pub fn check(text: &str) -> Result<(), Refusal> {
    analyze(text).validity.clone()
}

fn check_syntax_and_size(text: &str) -> Result<(), Refusal> {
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
    !text.starts_with('/') && analyze(text).matches_no_path
}

fn may_begin_path(literal: &Literal) -> bool {
    literal.as_bytes().first().map_or(!literal.is_exact(), |first| *first == b'/')
}

/// Returns the path prefixes, other than `/`, under which all paths that match the regex lie.
#[must_use]
pub fn prefixes(text: &str) -> Vec<String> {
    analyze(text).prefixes.clone()
}

fn common_path_prefixes(found: &[Literal]) -> Vec<String> {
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

/// Returns texts with one of which every match begins. The only text is empty if the beginnings cannot be enumerated.
#[doc(hidden)]
#[must_use]
pub fn beginnings(regex: &str) -> Vec<String> {
    let text =
        |found: &Literal| found.as_bytes().utf8_chunks().next().map_or("", |own| own.valid()).to_owned();
    literal_prefixes(regex).map_or_else(|| vec![String::new()], |found| found.iter().map(text).collect())
}

/// Extracts the literal prefixes of the regex's matches. Returns `None` if they cannot be enumerated.
fn literal_prefixes(text: &str) -> Option<Vec<Literal>> {
    let expression = parse_with(text, &syntax()).ok()?;
    Extractor::new().extract(&expression).literals().map(<[Literal]>::to_vec)
}
