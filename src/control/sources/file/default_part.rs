//! The gateway file beside named parts: it is the default part and those that its entries name, and leaves the others as they
//! are.
//!
//! All of this takes long with a large document: not on a thread that responds to calls.

use std::sync::Arc;

use gogate_cluster::state::Version;
use serde_json::{Value, json};

use crate::{
    config::{
        Problem,
        named_parts::{
            DEFAULT_PART, Entries, Rights, has_named_parts, keep_parts, replace_part, with_other_parts,
        },
    },
    control::publish::compile,
};

/// What the history says of a file, which no version has as it was written.
pub(super) enum History {
    /// Its parts are in force.
    Current,
    /// Named parts came first, and none of its own has ever been there.
    First,
    /// Its parts were in force in this version, the last time.
    Was(u64),
    /// Nothing that the hashes of versions do not say.
    Silent,
}

/// `kept`: newest first.
pub(super) fn history(kept: &[Arc<Version>], file: &str) -> History {
    let is_divided = kept.first().is_some_and(|current| has_named_parts(&current.content));
    let Some(file) = is_divided.then(|| Entries::parse(file).ok()).flatten() else { return History::Silent };
    let parts: Vec<&str> = file.parts().into_keys().chain([DEFAULT_PART]).collect();
    let own_of =
        |entries: &Entries| -> Vec<Value> { parts.iter().map(|part| entries.json_of(part)).collect() };
    let (wanted, mut is_first) = (own_of(&file), true);
    for (index, version) in kept.iter().enumerate() {
        let Ok(had) = Entries::parse(&version.content).map(|entries| own_of(&entries)) else {
            return History::Silent;
        };
        if had == wanted {
            return if index == 0 { History::Current } else { History::Was(version.version) };
        }
        is_first &= had.iter().all(|part| *part == json!({}));
    }
    if is_first { History::First } else { History::Silent }
}

/// The document that a valid `file` makes of `current`.
pub(super) fn document(current: &Arc<str>, file: Arc<str>) -> Result<Arc<str>, Vec<Problem>> {
    if !has_named_parts(current) {
        return Ok(file);
    }
    if has_named_parts(&file) {
        let all = with_other_parts(&file, current);
        let whole = keep_parts(&all, current);
        return compile::check(&whole).map(|_| whole.as_ref().into());
    }
    match replace_part(current, DEFAULT_PART, &file, &Rights::All)? {
        Some((whole, document)) => compile::compiles(document).map(|_| whole.into()),
        None => Ok(current.clone()),
    }
}
