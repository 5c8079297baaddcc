//! Compiles the regexes with which policies rewrite paths and header values.

use std::sync::Arc;

use regex::{Error, Regex, RegexBuilder};

use crate::weak_cache::{WeakCache, source_hash};

/// Maximum compiled size of a regex.
const REGEX_BYTES_MAX: usize = 256 << 10;

/// Compiles a regex, unless a routing table already holds it.
///
/// # Errors
/// Fails if the regex is malformed or too large.
pub fn compile(text: &str) -> Result<Arc<Regex>, Error> {
    static COMPILED: WeakCache<Regex> = WeakCache::new();
    COMPILED.get_or_build(source_hash([text]), || RegexBuilder::new(text).size_limit(REGEX_BYTES_MAX).build())
}
