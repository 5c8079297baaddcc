//! The names of the entries that the short forms of the gateway document generate.

use serde_json::Value;

/// Separates the name of a written entry from the rest of a generated name. No written name can contain it.
pub(crate) const SEPARATOR: char = ':';

/// Returns whether a name belongs to an entry that a short form has generated.
pub(crate) fn is_generated(name: &str) -> bool {
    name.contains(SEPARATOR)
}

/// Removes the generated names of a route's policies or of a policy's budget from an entry in JSON. These names can change while
/// the entry means the same.
pub(crate) fn remove_generated_names(entry: &mut Value) {
    let remove = |name: &mut Value| {
        if name.as_str().is_some_and(is_generated) {
            *name = Value::Null;
        }
    };
    entry.pointer_mut("/rate_limit/budget").into_iter().for_each(remove);
    entry.get_mut("policies").and_then(Value::as_array_mut).into_iter().flatten().for_each(remove);
}

/// Returns the name of the written entry to which an entry belongs, such as `api` for `api:www.example.com`.
#[doc(hidden)]
#[must_use]
pub fn written_name(name: &str) -> &str {
    name.split_once(SEPARATOR).map_or(name, |(written, _)| written)
}
