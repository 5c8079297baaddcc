//! Routes that change the path, and what becomes of conditions on it.

use super::{
    cases::{Action, Case, Cases, Match, Outcome, closed},
    output::Note,
    paths::Path,
    policies::Policy,
};
use gogate_config::spec::{PolicySpec, ReplacePathSpec};

pub(super) enum Change {
    StripPrefix(String),
    AddPrefix(String),
    Replace(ReplacePathSpec),
}

pub(super) fn replace_path(regex: &str, with: &str) -> Change {
    Change::Replace(ReplacePathSpec { regex: Some(regex.into()), with: Some(with.into()) })
}

/// Cases whose conditions are on a changed path, with conditions on the path as it came.
pub(super) fn moved(cases: Cases, change: &Change, note: &Note) -> Cases {
    let mut result = Vec::new();
    let prefix =
        if let Change::StripPrefix(prefix) = change { Some(prefix.to_ascii_lowercase()) } else { None };
    for Case { when, then } in cases {
        let path = match (&prefix, &when.path) {
            (_, Path::Any) => Some(Path::Any),
            (Some(prefix), Path::Exact(path)) => Some(Path::Exact(format!("{prefix}{path}"))),
            (Some(prefix), Path::Folder(path)) => Some(Path::Folder(format!("{prefix}{path}"))),
            (Some(prefix), Path::Prefix(path)) => Some(Path::Prefix(format!("{prefix}{path}"))),
            _ => None,
        };
        let Some((path, then)) = path.zip(changed(then, change)) else {
            return [result, closed(note.clone())].concat();
        };
        result.push(Case { when: Match { path, ..when }, then });
    }
    result
}

/// A route whose path is changed before what it does itself; none: one route cannot do both.
pub(super) fn changed(mut outcome: Outcome, change: &Change) -> Option<Outcome> {
    if let Action::Respond(_) = outcome.action {
        return Some(outcome);
    }
    let is_rewrite = |policy: &Policy| matches!(policy, Policy::Inline { hint, .. } if hint == "path");
    let mut spec = match outcome.policies.iter().position(is_rewrite).map(|at| outcome.policies.remove(at)) {
        Some(Policy::Inline { spec, .. }) => PolicySpec::clone(&spec),
        _ => PolicySpec::default(),
    };
    match (change, &mut spec.strip_prefix, &mut spec.add_prefix, &mut spec.replace_path) {
        (Change::StripPrefix(prefix), strip, _, None) => strip.get_or_insert_default().insert_str(0, prefix),
        (Change::AddPrefix(prefix), None, add, None) => add.get_or_insert_default().push_str(prefix),
        (Change::Replace(new), None, None, replace @ None) => *replace = Some(new.clone()),
        _ => return None,
    }
    outcome.policies.insert(0, Policy::new("path", spec));
    Some(outcome)
}
