//! Expresses a prefix without some of its longer paths as an item of `match.not`.

use std::collections::BTreeSet;

use gogate_config::spec::{ExclusionSpec, MatchSpec};

/// Each character of a kept path nests an expression, and the gateway limits the depth. A longer path is kept by its beginning.
const KEPT_PATH_BYTES_MAX: usize = 48;

/// The part of a path that follows an excluded prefix and its slash.
#[derive(Clone, Copy)]
pub(super) struct KeptPath<'a> {
    rest: &'a str,
    /// Whether `a` covers only `a` and `a/b`, instead of `ab` too.
    has_whole_segments: bool,
}

impl<'a> KeptPath<'a> {
    /// Returns `None` unless `path` is below `prefix`.
    pub fn new(prefix: &str, path: &'a str, has_whole_segments: bool) -> Option<Self> {
        let rest = path
            .strip_prefix(prefix)?
            .strip_prefix('/')
            .filter(|rest| !rest.is_empty() && rest.is_ascii())?;
        Some(Self {
            rest: rest.get(..KEPT_PATH_BYTES_MAX).unwrap_or(rest),
            has_whole_segments: has_whole_segments && rest.len() <= KEPT_PATH_BYTES_MAX,
        })
    }
}

/// Returns the `conditions` of the prefix `path`, without the longer paths in `kept`.
pub(super) fn exclusion(path: &str, conditions: &MatchSpec, kept: &[KeptPath<'_>]) -> ExclusionSpec {
    let MatchSpec {
        mut path_prefix,
        mut path_regex,
        methods,
        headers,
        query,
        headers_regex,
        query_regex,
        ..
    } = conditions.clone();
    if let Some(others) = outside(kept).filter(|_| !kept.is_empty()) {
        (path_prefix, path_regex) = (None, Some(format!("{}(?:/{others})?", regex::escape(path))));
    }
    ExclusionSpec {
        path_prefix,
        path_regex,
        methods,
        headers,
        query,
        headers_regex,
        query_regex,
        ..ExclusionSpec::default()
    }
}

/// Returns an expression for every text that none of `paths` covers, or `None` if there is no such text.
fn outside(paths: &[KeptPath<'_>]) -> Option<String> {
    let mut ended = paths.iter().filter(|path| path.rest.is_empty()).peekable();
    let has_ended = ended.peek().is_some();
    if ended.any(|path| !path.has_whole_segments) {
        return None;
    }
    let mut firsts: BTreeSet<_> = paths.iter().filter_map(|path| path.rest.get(..1)).collect();
    firsts.extend(has_ended.then_some("/"));
    let mut options = vec![format!("[^{}].*", regex::escape(&firsts.iter().copied().collect::<String>()))];
    for first in firsts.into_iter().filter(|first| !has_ended || *first != "/") {
        let rests: Vec<_> = paths
            .iter()
            .filter_map(|path| Some(KeptPath { rest: path.rest.strip_prefix(first)?, ..*path }))
            .collect();
        options.extend(outside(&rests).map(|rest| regex::escape(first) + &rest));
    }
    Some(format!("(?:{}){}", options.join("|"), if has_ended { "" } else { "?" }))
}
