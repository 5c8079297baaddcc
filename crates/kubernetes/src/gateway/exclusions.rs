//! Builds the items of `match.not`.

use std::collections::BTreeSet;

use gogate_config::spec::{ExclusionSpec, MatchSpec};

/// The gateway's limit for `match.not`.
pub(super) const EXCLUSIONS_MAX: usize = 64;

/// Each character of a kept path nests an expression, and the gateway limits the depth. A longer path is kept by its beginning.
const KEPT_PATH_BYTES_MAX: usize = 48;

/// The characters of a path that remain to be compared.
#[derive(Clone, Copy)]
struct KeptPath<'a> {
    rest: &'a str,
    /// Whether `a` covers only `a` and `a/b`, instead of `ab` too.
    has_whole_segments: bool,
}

/// Excludes the requests of a match, whatever their host.
pub(super) fn exclusion_of(conditions: &MatchSpec) -> ExclusionSpec {
    let MatchSpec {
        path, path_prefix, path_regex, methods, headers, query, headers_regex, query_regex, ..
    } = conditions.clone();
    ExclusionSpec {
        path,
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

/// Excludes every path that begins with none of `paths`. Returns `None` if there is no such path.
pub(super) fn exclusion_of_other_paths(paths: &[String], has_whole_segments: bool) -> Option<ExclusionSpec> {
    let kept = paths.iter().map(|path| {
        let path = path.strip_prefix('/').unwrap_or_default();
        let length = path.bytes().take(KEPT_PATH_BYTES_MAX).take_while(u8::is_ascii).count();
        KeptPath {
            rest: &path[..length],
            has_whole_segments: has_whole_segments && length == path.len() && length > 0,
        }
    });
    let others = outside(&kept.collect::<Vec<_>>())?;
    Some(ExclusionSpec { path_regex: Some(format!("/{others}")), ..ExclusionSpec::default() })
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
