//! Routes that change the path, and what becomes of conditions on it.

use super::{
    cases::{Case, Cases, Match, Outcome, closed},
    document::{Json, Note, json},
    paths::Path,
};

/// `strip_prefix`, `add_prefix` or `replace_path`, and its value.
pub(super) type Change = (&'static str, Json);

pub(super) fn replace_path(regex: &str, with: &str) -> Change {
    ("replace_path", json!({ "regex": regex, "with": with }))
}

/// Cases whose conditions are on a changed path, with conditions on the path as it came.
pub(super) fn moved(cases: Cases, change: &Change, note: &Note) -> Cases {
    let mut result = Vec::new();
    let prefix = change.1.as_str().filter(|_| change.0 == "strip_prefix").map(str::to_ascii_lowercase);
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
    if outcome.action.get("respond").is_some() {
        return Some(outcome);
    }
    let (key, value) = change;
    let known = outcome.policies.iter().position(|(name, _)| name == "path");
    let mut policy = known.map_or_else(|| json!({}), |known| outcome.policies.remove(known).1);
    let own = ["strip_prefix", "add_prefix", "replace_path"].map(|key| policy.get(key));
    policy[*key] = match (*key, own) {
        (_, [None, None, None]) | ("strip_prefix", [None, Some(_), None]) => value.clone(),
        ("strip_prefix", [Some(own), _, None]) => format!("{}{}", value.as_str()?, own.as_str()?).into(),
        ("add_prefix", [None, Some(own), None]) => format!("{}{}", own.as_str()?, value.as_str()?).into(),
        _ => return None,
    };
    outcome.policies.insert(0, ("path".to_owned(), policy));
    Some(outcome)
}
