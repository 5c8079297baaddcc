//! Encodes the document versions for snapshots.
//!
//! Formats before [`EDITS_SINCE`] store the whole text of every version. Later formats leave those lists empty, and append a
//! section that stores each version as its differences from the version before.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Documents;
use crate::{
    edit::EDITS_SINCE,
    history::{History, RenderedOnDemand},
    revisions::{Descriptions, VersionNote},
    shared_text::{SharedText, Splice},
    stored_version::StoredVersion,
    types::Version,
};

#[derive(Serialize, Deserialize)]
struct WholeVersions {
    versions: Vec<Arc<Version>>,
    staged: Option<Arc<Version>>,
    refused: Vec<(u64, String)>,
    last: u64,
}

/// The versions that a snapshot stores as differences.
#[derive(Debug, Default)]
pub(crate) struct SharedVersions {
    history: History,
    staged: Option<RenderedOnDemand>,
}

/// The encoding of [`SharedVersions`].
#[derive(Serialize, Deserialize)]
pub(crate) struct VersionDifferences {
    history: Vec<VersionDifference>,
    staged: Option<VersionDifference>,
}

#[derive(Serialize, Deserialize)]
struct VersionDifference {
    version: u64,
    splices: Vec<Splice>,
    part: Option<Arc<str>>,
    by: String,
    at_ms: u64,
    /// The hash of a version that replaced the whole document, which a restarted node need not compute again.
    sha256: Option<String>,
}

impl VersionDifference {
    fn new(stored: &StoredVersion, before: &SharedText) -> Self {
        Self {
            version: stored.version,
            splices: stored.text.splices_from(before),
            part: stored.part.clone(),
            by: stored.by.clone(),
            at_ms: stored.at_ms,
            sha256: stored.part.is_none().then(|| stored.sha256().to_owned()),
        }
    }

    fn apply_to(self, before: &SharedText) -> Option<RenderedOnDemand> {
        let Self { version, splices, part, by, at_ms, sha256 } = self;
        let (text, sha256) = (before.spliced(&splices)?, sha256.map(OnceLock::from).unwrap_or_default());
        Some(RenderedOnDemand::new(StoredVersion { version, text, part, by, at_ms, sha256 }))
    }
}

impl SharedVersions {
    pub(crate) fn differences(&self) -> VersionDifferences {
        let mut before = SharedText::default();
        let mut encode = |version: &RenderedOnDemand| {
            VersionDifference::new(
                &version.stored,
                &std::mem::replace(&mut before, version.stored.text.clone()),
            )
        };
        let history = self.history.iter().map(&mut encode).collect();
        VersionDifferences { history, staged: self.staged.as_ref().map(encode) }
    }
}

impl Documents {
    /// Copies the documents for a snapshot in `format`, and separates the versions that are stored as differences.
    pub(crate) fn freeze(&self, format: u8) -> (Self, SharedVersions) {
        let mut copy = self.clone();
        let shared = (format >= EDITS_SINCE).then(|| SharedVersions {
            history: std::mem::take(&mut copy.history),
            staged: copy.staged.take(),
        });
        (copy, shared.unwrap_or_default())
    }

    /// Returns the section of a snapshot with the descriptions of `versions`.
    pub(crate) fn descriptions(&self, versions: &SharedVersions) -> (Vec<Arc<VersionNote>>, &Descriptions) {
        (versions.history.notes().map(|(_, note)| Arc::clone(note)).collect(), &self.descriptions)
    }

    pub(crate) fn load_descriptions(&mut self, (notes, descriptions): (Vec<Arc<VersionNote>>, Descriptions)) {
        self.history.set_notes(notes);
        self.descriptions = descriptions;
    }

    /// Adds the versions that a snapshot stores as differences. Returns `None` if the differences are inconsistent.
    pub(crate) fn load_differences(&mut self, differences: VersionDifferences) -> Option<()> {
        for difference in differences.history {
            self.history.push(difference.apply_to(&self.history.newest_text())?);
        }
        if let Some(difference) = differences.staged {
            self.staged = Some(difference.apply_to(&self.history.newest_text())?);
        }
        Some(())
    }
}

impl Serialize for Documents {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let whole = WholeVersions {
            versions: self.history.iter().map(|version| version.stored.render()).collect(),
            staged: self.staged.as_ref().map(|version| version.stored.render()),
            refused: self.refused.clone().into(),
            last: self.last,
        };
        whole.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Documents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let WholeVersions { versions, staged, refused, last } = Deserialize::deserialize(deserializer)?;
        let history = History::from_whole_versions(versions);
        let staged =
            staged.map(|staged| RenderedOnDemand::new(StoredVersion::new(&staged, &history.newest_text())));
        Ok(Self { history, staged, refused: refused.into(), last, ..Self::default() })
    }
}
