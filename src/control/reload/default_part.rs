//! The gateway file beside named parts: it is the default part, and leaves the others as they are.
//!
//! A file whose entries name parts is the whole document. All of this takes long with a large document: not on a thread
//! that responds to calls.

use std::sync::Arc;

use gogate_cluster::state::Version;
use serde_json::{Value, json};

use crate::{
    config::{
        Problem,
        named_parts::{DEFAULT_PART, Entries, Rights, has_named_parts, keep_parts, replace_part},
    },
    control::compile,
};

/// What the history says of a file, which no version has as it was written.
pub(super) enum History {
    /// It is the default part now.
    Current,
    /// Named parts came first, and there has never been a default part.
    First,
    /// It was the default part in this version, the last time.
    Was(u64),
    /// Nothing that the hashes of versions do not say.
    Silent,
}

/// `kept`: newest first.
pub(super) fn history(kept: &[Arc<Version>], file: &str) -> History {
    if !kept.first().is_some_and(|current| has_named_parts(&current.content)) || has_named_parts(file) {
        return History::Silent;
    }
    let default_of =
        |text: &str| Entries::parse(text).map_or(Value::Null, |entries| entries.json_of(DEFAULT_PART));
    let (wanted, mut is_first) = (default_of(file), true);
    for (index, version) in kept.iter().enumerate() {
        let had = default_of(&version.content);
        if had == wanted {
            return if index == 0 { History::Current } else { History::Was(version.version) };
        }
        is_first &= had == json!({});
    }
    if is_first { History::First } else { History::Silent }
}

/// The document that a valid `file` makes of `current`.
pub(super) fn document(current: &Arc<str>, file: Arc<str>) -> Result<Arc<str>, Vec<Problem>> {
    if !has_named_parts(current) {
        return Ok(file);
    }
    if has_named_parts(&file) {
        let whole = keep_parts(&file, current);
        return compile::check(&whole).map(|_| whole.as_ref().into());
    }
    match replace_part(current, DEFAULT_PART, &file, &Rights::All)? {
        Some((whole, document)) => compile::compiles(document).map(|_| whole.into()),
        None => Ok(current.clone()),
    }
}
