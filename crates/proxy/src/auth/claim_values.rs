//! Finds a claim of a token, and compares it with the values that a policy accepts.

use serde_json::{Map, Value};

/// Finds a claim by its exact name, or else by a path whose names are joined with dots. The names may contain dots too.
pub(super) fn find_claim<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        let find_below = |(dot, _)| find_claim(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
        path.match_indices('.').find_map(find_below)
    })
}

/// Returns whether a claim is one of the `accepted` values, or is a list that contains one.
pub(super) fn is_or_contains_accepted(claim: &Value, accepted: &[String]) -> bool {
    match claim {
        Value::Array(values) => values.iter().any(|value| is_accepted(value, accepted)),
        value => is_accepted(value, accepted),
    }
}

pub(super) fn is_accepted(value: &Value, accepted: &[String]) -> bool {
    match value {
        Value::String(text) => accepted.contains(text),
        Value::Bool(_) | Value::Number(_) => accepted.contains(&value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    }
}
