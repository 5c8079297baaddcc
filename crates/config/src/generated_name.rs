//! The names of the entries that the short forms of the gateway document generate.

/// Separates the name of a written entry from the rest of a generated name. No written name can contain it.
pub(crate) const SEPARATOR: char = ':';

/// Returns whether a name belongs to an entry that a short form has generated.
pub(crate) fn is_generated(name: &str) -> bool {
    name.contains(SEPARATOR)
}

/// Returns the name of the written entry to which an entry belongs, such as `api` for `api:www.example.com`.
#[doc(hidden)]
#[must_use]
pub fn written_name(name: &str) -> &str {
    name.split_once(SEPARATOR).map_or(name, |(written, _)| written)
}
