//! Combines the gateway file with a document that has named parts. The file replaces the default part and
//! every part that it mentions.
//!
//! Call these functions on a blocking thread, because they are slow for a large document.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::state::StoredVersion;
use gogate_config::{
    Problem, check,
    document::Document,
    named_parts::{
        DEFAULT_PART, Entries, Rights, has_named_parts, keep_parts, replace_part, with_other_parts,
    },
};
use serde_json::{Value, json};

/// Whether and when the gateway file's content was active, in a configuration that is divided into named
/// parts. Only the parts that the file defines are compared.
pub(super) enum HistoryMatch {
    /// The active configuration already contains exactly what the gateway file defines.
    Current,
    /// The gateway file is applied for the first time, because the configuration parts that it defines are
    /// empty in all retained versions.
    First,
    /// The gateway file's content was last active in this configuration version.
    Was(u64),
    /// No matching version was found, so the caller falls back to comparing the hashes of whole documents.
    Inconclusive,
}

/// Searches the configuration `versions`, newest first, for one in which the content of the gateway `file`
/// was active.
pub(super) fn find_file_in_history(versions: &[Arc<StoredVersion>], file: &str) -> HistoryMatch {
    let is_divided = versions.first().is_some_and(|current| has_named_parts(&current.text.render()));
    let Some(file) = is_divided.then(|| Entries::parse(file).ok()).flatten() else {
        return HistoryMatch::Inconclusive;
    };
    let parts: Vec<&str> = file.parts().into_keys().chain([DEFAULT_PART]).collect();
    let own_of =
        |entries: &Entries| -> Vec<Value> { parts.iter().map(|part| entries.json_of(part)).collect() };
    let (wanted, mut is_first) = (own_of(&file), true);
    for (index, version) in versions.iter().enumerate() {
        let Ok(had) = Entries::parse(&version.text.render()).map(|entries| own_of(&entries)) else {
            return HistoryMatch::Inconclusive;
        };
        if had == wanted {
            return if index == 0 { HistoryMatch::Current } else { HistoryMatch::Was(version.version) };
        }
        is_first &= had.iter().all(|part| *part == json!({}));
    }
    if is_first { HistoryMatch::First } else { HistoryMatch::Inconclusive }
}

/// Returns whether applying the gateway `file` leaves all of these `parts` as they are.
pub(super) fn replaces_none_of(file: &str, parts: &BTreeSet<Arc<str>>) -> bool {
    let Ok(entries) = Entries::parse(file) else { return false };
    let mentioned = entries.parts();
    !parts.contains(DEFAULT_PART) && mentioned.keys().all(|part| !parts.contains(*part))
}

/// Returns the document that results from applying a valid `file` to `current`. A text that merging has produced comes with its parsed form.
pub(super) fn merge_file_into_document(
    current: &Arc<str>,
    file: Arc<str>,
) -> Result<(Arc<str>, Option<Document>), Vec<Problem>> {
    if !has_named_parts(current) {
        return Ok((file, None));
    }
    if has_named_parts(&file) {
        let all = with_other_parts(&file, current);
        let whole = keep_parts(&all, current);
        return check::document(&whole).map(|document| (whole.as_ref().into(), Some(document)));
    }
    let replaced = replace_part(current, DEFAULT_PART, &file, &Rights::All)?;
    Ok(replaced.map_or_else(|| (current.clone(), None), |(whole, document)| (whole.into(), Some(document))))
}
