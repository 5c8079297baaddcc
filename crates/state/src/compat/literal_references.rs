//! Migrates gateway documents from before `${secret:NAME}` and `${var:NAME}` had a meaning.
//!
//! In storage formats 4 to 6, such text is literal. A cluster that leaves these formats for format 8 or later escapes
//! the text in all its versions. Until then, nodes escape a version each time that they compile it.

use crate::{Change, ChangeKind, State, config::content_hash, types::Version};

/// The text that later formats interpret. This list is part of the effect of a command, and must not change.
const REFERENCE_OPENERS: [&str; 2] = ["${secret:", "${var:"];

/// The first storage format that migrates documents. Release 0.4.0 raises the format to 7 without doing so.
const MIGRATED_SINCE: u8 = 8;

impl Version {
    /// Returns this version with every `${secret:` and `${var:` escaped, or `None` if the content has neither.
    #[must_use]
    pub fn with_escaped_references(&self) -> Option<Self> {
        REFERENCE_OPENERS.iter().any(|opener| self.content.contains(opener)).then(|| {
            let escape = |text: String, opener: &&str| text.replace(opener, &format!("${opener}"));
            let content = REFERENCE_OPENERS.iter().fold(self.content.to_string(), escape);
            Self { sha256: content_hash(&content), content: content.into(), ..self.clone() }
        })
    }
}

impl State {
    /// Returns whether `${secret:` and `${var:` are literal text in the stored documents. A format below 4 belongs to
    /// a cluster that has just been created, whose documents have today's syntax.
    #[must_use]
    pub fn has_literal_references(&self) -> bool {
        (4..=6).contains(&self.format())
    }

    /// Migrates the stored documents. Call it before the format is raised to `new_format`.
    pub(crate) fn escape_literal_references(&mut self, new_format: u8, changes: &mut Vec<Change>) {
        if !self.has_literal_references() || new_format < MIGRATED_SINCE {
            return;
        }
        let by = format!("the upgrade to storage format {new_format}");
        let (refused, activated) = self.documents.migrate(Version::with_escaped_references, by, new_format);
        for kind in refused.map(ChangeKind::Refused).into_iter().chain(activated.map(ChangeKind::Document)) {
            self.record_change(kind, changes);
        }
    }
}
