//! Path rewrites, and their effect on the path conditions that are evaluated after them.

use super::{
    cases::{Action, CandidateRoute, CandidateRoutes, Match, RouteOutcome, fail_closed},
    output::Note,
    paths::Path,
    policies::Policy,
};
use gogate_config::spec::{PolicySpec, ReplacePathSpec};

pub(super) enum PathRewrite {
    StripPrefix(String),
    AddPrefix(String),
    Replace(ReplacePathSpec),
}

pub(super) fn replace_path(regex: &str, with: &str) -> PathRewrite {
    PathRewrite::Replace(ReplacePathSpec {
        regex: Some(regex.into()),
        with: Some(with.into()),
        ..Default::default()
    })
}

/// Adds a path rewrite that runs before the candidate routes in `cases`, and converts their conditions to
/// match the path before the rewrite. Where that is impossible, requests get a 503.
pub(super) fn prepend_rewrite_to_routes(
    cases: CandidateRoutes,
    change: &PathRewrite,
    note: &Note,
) -> CandidateRoutes {
    let mut result = Vec::new();
    let prefix =
        if let PathRewrite::StripPrefix(prefix) = change { Some(prefix.to_ascii_lowercase()) } else { None };
    let fixed_path = match change {
        PathRewrite::Replace(ReplacePathSpec { regex: Some(regex), with: Some(path), .. })
            if regex.starts_with('^') && regex.ends_with('$') =>
        {
            // Conditions have been converted to lower case.
            Some(path).filter(|path| !path.contains(|c: char| c == '$' || c.is_ascii_uppercase()))
        }
        _ => None,
    };
    for CandidateRoute { mut when, then } in cases {
        if let Some(path) = fixed_path {
            when.not.retain(|excluded| excluded.path.matches_path(path));
        }
        let path = match (&prefix, &when.path) {
            (_, own) if fixed_path.is_some_and(|path| !own.matches_path(path)) => continue,
            _ if fixed_path.is_some() && when.not.iter().any(Match::has_only_path) => continue,
            // The paths of exclusions are not converted.
            _ if when.not.iter().any(|excluded| excluded.path != Path::Any) => None,
            _ if fixed_path.is_some() => Some(Path::Any),
            (_, Path::Any) => Some(Path::Any),
            (Some(prefix), Path::Exact(path)) => Some(Path::Exact(format!("{prefix}{path}"))),
            (Some(prefix), Path::Subtree(path)) => Some(Path::Subtree(format!("{prefix}{path}"))),
            (Some(prefix), Path::Prefix(path)) => Some(Path::Prefix(format!("{prefix}{path}"))),
            _ => None,
        };
        let Some((path, then)) = path.zip(prepend_rewrite_to_outcome(then, change)) else {
            return [result, fail_closed(note.clone())].concat();
        };
        result.push(CandidateRoute { when: Match { path, ..when }, then });
    }
    result
}

/// Adds a path rewrite that runs before the outcome's other policies. Returns `None` if it cannot be merged
/// with a rewrite that the outcome already has.
pub(super) fn prepend_rewrite_to_outcome(
    mut outcome: RouteOutcome,
    change: &PathRewrite,
) -> Option<RouteOutcome> {
    if let Action::Respond(_) = outcome.action {
        return Some(outcome);
    }
    let is_rewrite = |policy: &Policy| matches!(policy, Policy::Inline { hint, .. } if hint == "path");
    let mut spec = match outcome.policies.iter().position(is_rewrite).map(|at| outcome.policies.remove(at)) {
        Some(Policy::Inline { spec, .. }) => PolicySpec::clone(&spec),
        _ => PolicySpec::default(),
    };
    match (change, &mut spec.strip_prefix, &mut spec.add_prefix, &mut spec.replace_path) {
        (PathRewrite::StripPrefix(prefix), strip, _, None) => {
            strip.get_or_insert_default().insert_str(0, prefix);
        }
        (PathRewrite::AddPrefix(prefix), None, add, None) => add.get_or_insert_default().push_str(prefix),
        (PathRewrite::Replace(new), None, None, replace @ None) => *replace = Some(new.clone()),
        _ => return None,
    }
    outcome.policies.insert(0, Policy::new("path", spec));
    Some(outcome)
}
