//! The kinds of change that the admin API accepts.

use std::sync::Arc;

use gogate_cluster::state::{Refusal, SharedText, StoredVersion};
use gogate_config::{
    Problem,
    named_parts::{DEFAULT_PART, Entries, PartPatch, refuse_empty, text_of_part},
};
use gogate_control::{
    change::{AuthorisedChange, MergeBase},
    document_memory,
};

use crate::{
    call::invocation::Invocation, context::Context, error::ApiError, resources::config::generated_part,
};

/// The portion of the document that a call changes, and where its new content comes from.
#[derive(Clone)]
pub(crate) enum Content {
    Whole(WholeSource),
    Part(Arc<str>, PartSource),
}

#[derive(Clone)]
pub(crate) enum WholeSource {
    Submitted(Arc<str>),
    /// A JSON merge patch.
    Patch(Arc<serde_json::Value>),
    /// A text that has been made from the active version, by a patch or by filling in its secrets.
    Derived(Arc<str>),
    FromVersion(u64),
}

#[derive(Clone)]
pub(crate) enum PartSource {
    Submitted(Arc<str>),
    Patch {
        patch: Arc<PartPatch>,
        /// Whether the patch has placeholders of redacted secrets.
        has_marks: bool,
        /// The memory for compiling the entries that the patch sets.
        memory_bytes: usize,
    },
    FromVersion(OldPart),
    Removed,
}

/// The target of a part's rollback.
#[derive(Clone)]
pub(crate) struct OldPart {
    pub(crate) version: u64,
    /// A whole document in which the part is as in that version.
    pub(crate) text: SharedText,
}

pub(crate) fn part_not_found_error(part: &str) -> ApiError {
    ApiError::NotFound(format!("there is no part `{part}`: `gogate config parts` lists those that there are"))
}

pub(super) fn stored_version(context: &Context, version: u64) -> Result<Arc<StoredVersion>, ApiError> {
    context.cluster.read(|state| {
        let documents = state.documents();
        let (oldest, newest) =
            (documents.history().next().map_or(0, |own| own.version), documents.current_version());
        documents
            .stored(version)
            .cloned()
            .ok_or_else(|| Refusal::UnknownVersion { version, oldest, newest }.into())
    })
}

impl Content {
    pub(super) fn part(&self) -> Option<&Arc<str>> {
        if let Self::Part(part, _) = self { Some(part) } else { None }
    }

    /// Returns the version that a rollback restores.
    pub(super) fn restored_version(&self) -> Option<u64> {
        match self {
            Self::Whole(WholeSource::FromVersion(old)) => Some(*old),
            Self::Part(_, PartSource::FromVersion(old)) => Some(old.version),
            _ => None,
        }
    }

    /// Returns the author that the history shows.
    pub(super) fn author(&self, Invocation { context, caller, .. }: Invocation<'_>) -> String {
        let action = match (self.part(), self.restored_version()) {
            (Some(part), Some(old)) => format!(", rollback of {part} to {old}"),
            (None, Some(old)) => format!(", rollback to {old}"),
            (Some(part), None) if &**part != DEFAULT_PART => format!(", part {part}"),
            _ => String::new(),
        };
        format!("{caller} at {}{action}", context.node)
    }

    /// Returns the result for a part whose new content equals the stored content.
    pub(super) fn unchanged(&self, context: &Context, base: MergeBase) -> Result<AuthorisedChange, ApiError> {
        match self {
            Self::Part(part, PartSource::Removed) if !generated_part::is_generated(context, part) => {
                Err(part_not_found_error(part))
            }
            _ if base.text().is_empty() => {
                Err(ApiError::Invalid(vec![Problem::general("the part has no entries", None)]))
            }
            _ => Ok(AuthorisedChange::unchanged(
                base,
                self.part().cloned().unwrap_or_else(|| DEFAULT_PART.into()),
            )),
        }
    }
}

pub(super) fn refuse_if_empty(text: &str) -> Result<(), Problem> {
    // A text with a section is not empty, which saves parsing a large part.
    let has_section = |line: &str| line.starts_with("routes:") || line.starts_with("services:");
    if text.starts_with("{\"") || text.lines().any(has_section) { Ok(()) } else { refuse_empty(text) }
}

impl PartSource {
    /// Returns the memory for compiling the new content.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Submitted(text) => document_memory::for_compiling(text),
            Self::Patch { memory_bytes, .. } => *memory_bytes,
            Self::FromVersion(old) => document_memory::for_compiling(&old.text.render()),
            Self::Removed => 0,
        }
    }

    pub(super) fn resolve_part_text(&self, current: &str, part: &str) -> Result<String, Problem> {
        let text = match self {
            Self::Submitted(text) => refuse_if_empty(text).map(|()| text.to_string())?,
            Self::Patch { patch, .. } => patch.apply_to_part(current, part)?,
            Self::FromVersion(old) => return part_of_version(old, part),
            Self::Removed => String::new(),
        };
        if !text.contains(gogate_config::MARK) {
            return Ok(text);
        }
        // Replace redaction placeholders with the stored secrets. Use only the configuration part
        // being written, so that a caller cannot copy another team's secrets.
        Ok(gogate_config::keep_secrets(&text, &text_of_part(current, part)?).into_owned())
    }
}

fn part_of_version(old: &OldPart, part: &str) -> Result<String, Problem> {
    let whole = old.text.render();
    if !Entries::parse(&whole)?.parts().contains_key(part) {
        let problem = format!("version {} has no part `{part}`", old.version);
        return Err(Problem::general(
            problem,
            Some(format!("`gogate config log --part {part}` lists its versions")),
        ));
    }
    Ok(text_of_part(&whole, part)?.into_owned())
}
