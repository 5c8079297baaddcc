//! Builds the items of `match.not`.

use gogate_config::spec::{ExclusionSpec, MatchSpec};

/// The gateway's limit for `match.not`.
pub(super) const EXCLUSIONS_MAX: usize = 64;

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
