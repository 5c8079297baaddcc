//! The version history of the gateway document.
//!
//! A document takes effect on all nodes or on none. [`Documents::stage`] stores it while every live node
//! checks that it can run it. Then [`Documents::activate`] makes it current at one log index, or
//! [`Documents::refuse`] discards it.
//!
//! Version numbers increase and are never reused, even after a refusal. At most one document is staged. The
//! history holds at most [`HISTORY`] versions and about 64 MiB. A document that equals the current one
//! creates no version. Documents are opaque text here, because they are validated before they are proposed.

use std::{collections::VecDeque, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{
    command::{NewDocument, Refusal},
    contents::DocumentHashes,
    delta::DocumentDelta,
    next_multiple,
    types::Version,
};

/// Maximum number of document versions in the history.
pub const HISTORY: usize = 64;

/// Maximum total size of the history. The newest two versions are always retained, so that a rollback is
/// possible.
const HISTORY_BYTES_MAX: usize = 64 << 20;

/// After a backup is restored, configuration version numbers jump to the next multiple of this value. That
/// avoids the numbers that the old cluster assigned after the backup.
const RESTORE_VERSION_GAP: u64 = 1_000_000;

/// The number of rejected document versions whose errors are retained for callers that still wait for the
/// result.
const REFUSED_VERSIONS_MAX: usize = 16;

/// The activation status of a document version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ActivationStatus {
    /// The nodes are checking whether they can run the version.
    Staged,
    /// The version is or was current.
    Activated,
    /// The version was discarded without being activated.
    Refused {
        /// An error message that names the node that rejected the configuration, and the cause.
        reason: String,
    },
    /// The version never existed, or has been dropped from the history.
    Unknown,
}

/// The recent versions of the gateway document, oldest first, and the staged version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Documents {
    versions: VecDeque<Arc<Version>>,
    staged: Option<Arc<Version>>,
    refused: VecDeque<(u64, String)>,
    /// The last version number that was assigned.
    last: u64,
    /// The hashes of past configurations. Serde skips them, because they are appended to snapshots
    /// separately.
    #[serde(skip)]
    contents: DocumentHashes,
}

/// Returns the SHA-256 of a document in hexadecimal.
pub(super) fn content_hash(content: &str) -> String {
    digest(&SHA256, content.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Documents {
    /// Returns the active version, if there is one.
    #[must_use]
    pub fn current(&self) -> Option<&Arc<Version>> {
        self.versions.back()
    }

    /// Returns the number of the active version, or 0 if there is none.
    #[must_use]
    pub fn current_version(&self) -> u64 {
        self.current().map_or(0, |document| document.version)
    }

    /// The version that is to become the current one if every live node can run it.
    #[must_use]
    pub fn staged(&self) -> Option<&Arc<Version>> {
        self.staged.as_ref()
    }

    /// Returns the version with this number, if it is still in the history.
    #[must_use]
    pub fn get(&self, version: u64) -> Option<&Arc<Version>> {
        self.versions.iter().find(|document| document.version == version)
    }

    /// Iterates over the activated versions in the history, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Version>> {
        self.versions.iter()
    }

    /// Returns the last version whose content had this hexadecimal SHA-256, even if that version has left the
    /// history.
    #[must_use]
    pub fn last_version_of(&self, sha256: &str) -> Option<u64> {
        let kept = self.versions.iter().rev().find(|version| version.sha256 == sha256);
        kept.map(|version| version.version).or_else(|| self.contents.last_version_with_hash(sha256))
    }

    pub(super) fn record_document_hashes(&mut self) {
        for version in &self.versions {
            self.contents.record(&version.sha256, version.version);
        }
    }

    pub(super) fn document_hashes(&self) -> &DocumentHashes {
        &self.contents
    }

    pub(super) fn set_document_hashes(&mut self, contents: DocumentHashes) {
        self.contents = contents;
    }

    /// Returns the activation status of `version`.
    #[must_use]
    pub fn activation_status(&self, version: u64) -> ActivationStatus {
        if self.staged.as_ref().is_some_and(|staged| staged.version == version) {
            return ActivationStatus::Staged;
        }
        match self.refused.iter().find(|(refused, _)| *refused == version) {
            Some((_, reason)) => ActivationStatus::Refused { reason: reason.clone() },
            None if self.get(version).is_some() => ActivationStatus::Activated,
            None => ActivationStatus::Unknown,
        }
    }

    /// Stores a configuration that awaits activation, and returns `(new_version, true)`. Returns
    /// `(current_version, false)` if the content is unchanged.
    pub(super) fn stage(&mut self, document: NewDocument) -> Result<(u64, bool), Refusal> {
        let NewDocument { expected, content, by, at_ms } = document;
        self.check_may_stage(expected)?;
        if self.current().is_some_and(|document| document.content == content) {
            return Ok((self.current_version(), false));
        }
        self.last += 1;
        let version = self.last;
        let sha256 = content_hash(&content);
        self.staged = Some(Arc::new(Version { version, content, sha256, by, at_ms }));
        Ok((version, true))
    }

    fn check_may_stage(&self, expected: Option<u64>) -> Result<(), Refusal> {
        let current = self.current_version();
        if let Some(staged) = &self.staged {
            return Err(Refusal::Staging { version: staged.version });
        }
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(Refusal::StaleDocument { current, expected });
        }
        Ok(())
    }

    /// Like [`Self::stage`], with the content that results from applying `delta` to the current version.
    pub(super) fn stage_delta(
        &mut self,
        delta: &DocumentDelta,
        document: NewDocument,
    ) -> Result<(u64, bool), Refusal> {
        self.check_may_stage(document.expected)?;
        // The expected version can have other content only if the proposer's replica has diverged.
        let content =
            self.current().and_then(|current| delta.apply_to(current)).ok_or(Refusal::UploadGone)?;
        self.stage(NewDocument { content: content.into(), ..document })
    }

    pub(super) fn stage_rollback(
        &mut self,
        to: u64,
        expected: Option<u64>,
        by: String,
        at_ms: u64,
    ) -> Result<(u64, bool), Refusal> {
        let Some(document) = self.get(to) else {
            let oldest = self.versions.front().map_or(0, |document| document.version);
            return Err(Refusal::UnknownVersion { version: to, oldest, newest: self.current_version() });
        };
        let content = document.content.clone();
        self.stage(NewDocument { expected, content, by, at_ms })
    }

    /// Makes the staged version the current one.
    pub(super) fn activate(&mut self, version: u64) -> Result<(), Refusal> {
        let staged = self.take_staged(version)?;
        self.add_to_history(staged);
        Ok(())
    }

    fn add_to_history(&mut self, version: Arc<Version>) {
        self.versions.push_back(version);
        let mut bytes: usize = self.versions.iter().map(|version| version.content.len()).sum();
        while self.versions.len() > HISTORY || (bytes > HISTORY_BYTES_MAX && self.versions.len() > 2) {
            bytes -= self.versions.pop_front().map_or(0, |oldest| oldest.content.len());
        }
    }

    pub(super) fn last_assigned_version(&self) -> u64 {
        self.last
    }

    /// Skips ahead in the configuration version numbers after a restore, to avoid those that the original
    /// cluster may have assigned since the backup.
    pub(super) fn skip_used_numbers(&mut self) {
        self.last = next_multiple(self.last, RESTORE_VERSION_GAP);
    }

    /// Replaces the configuration history with the `versions` of a backup.
    ///
    /// The active version number must increase, so the newest version is added again under a new number
    /// unless it is above `last_assigned`. With `skips_old_numbers`, new numbers start after a large gap.
    pub(super) fn replace(
        &mut self,
        versions: Vec<Arc<Version>>,
        last_assigned: u64,
        skips_old_numbers: bool,
    ) {
        if let Some(staged) = self.staged.take() {
            self.refused.push_back((staged.version, "a backup was restored".to_owned()));
        }
        self.versions = versions.into();
        self.last = self.last.max(self.current_version());
        if skips_old_numbers {
            self.skip_used_numbers();
        }
        if let Some(current) = self.current().filter(|current| current.version <= last_assigned) {
            let again = Version { version: self.last + 1, ..Version::clone(current) };
            self.last += 1;
            self.versions.push_back(Arc::new(again));
        }
        while self.versions.len() > HISTORY {
            self.versions.pop_front();
        }
        while self.refused.len() > REFUSED_VERSIONS_MAX {
            self.refused.pop_front();
        }
    }

    /// Replaces each version for which `convert` returns another. Returns the numbers of the versions that this
    /// refuses and activates.
    ///
    /// If the active version changes, it is added again under a new number, because callers cache a version by its
    /// number. A staged version is refused if it or the active version changes, because it was checked in the old form.
    pub(super) fn migrate(
        &mut self,
        convert: impl Fn(&Version) -> Option<Version>,
        by: String,
    ) -> (Option<u64>, Option<u64>) {
        let active = self.current().and_then(|current| convert(current));
        let is_outdated = |staged: &&Arc<Version>| active.is_some() || convert(staged).is_some();
        let refused = self.staged().filter(is_outdated).map(|staged| staged.version);
        let reason = "the cluster was upgraded meanwhile: apply the document again";
        let refused = refused.filter(|version| self.refuse(*version, reason.to_owned()).is_ok());
        for version in &mut self.versions {
            if let Some(converted) = convert(version) {
                *version = Arc::new(converted);
            }
        }
        let activated = active.map(|active| {
            self.last += 1;
            self.add_to_history(Arc::new(Version { version: self.last, by, ..active }));
            self.last
        });
        (refused, activated)
    }

    /// Discards the configuration version that awaits activation, and records why.
    pub(super) fn refuse(&mut self, version: u64, reason: String) -> Result<(), Refusal> {
        self.take_staged(version)?;
        self.refused.push_back((version, reason));
        if self.refused.len() > REFUSED_VERSIONS_MAX {
            self.refused.pop_front();
        }
        Ok(())
    }

    fn take_staged(&mut self, version: u64) -> Result<Arc<Version>, Refusal> {
        self.staged.take_if(|staged| staged.version == version).ok_or(Refusal::NotStaged { version })
    }
}
