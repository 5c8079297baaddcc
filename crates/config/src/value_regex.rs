//! Regular expressions for hosts, and for the values of headers, query parameters and container labels.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
    sync::Arc,
};

use regex::bytes::{Regex, RegexBuilder};

use super::{
    path_regex,
    problem::Refusal,
    weak_cache::{WeakCache, source_hash},
};

/// Maximum size of a compiled expression, and of its cache on each thread.
const REGEX_BYTES_MAX: usize = 512 << 10;

/// A compiled regular expression that must match a whole value. Matching takes linear time.
#[derive(Debug, Clone)]
pub struct ValueRegex(Arc<(String, Regex)>);

impl ValueRegex {
    /// Compiles an expression in the syntax of `path_regex`.
    ///
    /// # Errors
    /// Fails if the expression is malformed or too large.
    pub fn new(text: &str, ignore_case: bool) -> Result<Self, Refusal> {
        static COMPILED: WeakCache<(String, Regex)> = WeakCache::new();
        let source = source_hash([text, if ignore_case { "i" } else { "" }]);
        COMPILED.get_or_build(source, || Ok((text.to_owned(), Self::compile(text, ignore_case)?))).map(Self)
    }

    fn compile(text: &str, ignore_case: bool) -> Result<Regex, Refusal> {
        // Check the text alone first, because an unbalanced `)` could otherwise escape the anchors.
        path_regex::check(text).map_err(|(problem, _)| (problem, None))?;
        RegexBuilder::new(&format!("^(?:{text})$"))
            .unicode(false)
            .case_insensitive(ignore_case)
            .dot_matches_new_line(true)
            .size_limit(REGEX_BYTES_MAX)
            .dfa_size_limit(REGEX_BYTES_MAX)
            .build()
            .map_err(|_| ("the expression is too large, or ends in a comment".to_owned(), None))
    }

    /// Returns the expression as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.0
    }

    /// Returns whether the expression matches all of `value`.
    #[must_use]
    pub fn is_match(&self, value: &[u8]) -> bool {
        self.0.1.is_match(value)
    }
}

impl PartialEq for ValueRegex {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for ValueRegex {}

impl PartialOrd for ValueRegex {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ValueRegex {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl Hash for ValueRegex {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}
