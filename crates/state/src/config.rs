//! The version history of the gateway document.
//!
//! A document takes effect on all nodes or on none. [`Documents::stage`] stores it while every live node
//! checks that it can run it. Then [`Documents::activate`] makes it current at one log index, or
//! [`Documents::refuse`] discards it.
//!
//! Version numbers increase and are never reused, even after a refusal. At most one document is staged. A document
//! that equals the current one creates no version. Documents are opaque text here, because they are validated
//! before they are proposed.
//!
//! The methods that return a [`Version`] render its whole text, and cache that text until the next activation.
//! Code that runs for every change uses the methods that return a [`StoredVersion`].

mod encoding;

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
};

use aws_lc_rs::digest::{SHA256, digest};

pub(super) use self::encoding::SharedVersions;
use super::{
    command::{NewDocument, Refusal},
    contents::DocumentHashes,
    delta::DocumentDelta,
    edit::DocumentEdit,
    history::{HISTORY, History, RenderedOnDemand},
    next_multiple,
    revisions::{Descriptions, VersionDescription, VersionNote, VersionSource},
    shared_text::SharedText,
    stored_version::StoredVersion,
    types::Version,
};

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

/// The recent versions of the gateway document, and the staged version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Documents {
    history: History,
    staged: Option<RenderedOnDemand>,
    refused: VecDeque<(u64, String)>,
    /// The last version number that was assigned.
    last: u64,
    /// The hashes of past configurations, which are appended to snapshots separately.
    contents: DocumentHashes,
    descriptions: Descriptions,
}

/// The number of a document version, and whether the version is new.
type Staging = Result<(u64, bool), Refusal>;

/// Returns the SHA-256 of a document in hexadecimal.
pub(super) fn content_hash(content: &str) -> String {
    digest(&SHA256, content.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the versions that replaced the whole document. Only their hashes are computed without a request.
fn whole_replacements(history: &History) -> impl DoubleEndedIterator<Item = &StoredVersion> {
    history.iter().map(|version| &*version.stored).filter(|stored| stored.part.is_none())
}

impl Documents {
    /// Returns the active version, if there is one.
    #[must_use]
    pub fn current(&self) -> Option<&Arc<Version>> {
        self.history.newest().map(RenderedOnDemand::whole)
    }

    /// Like [`Self::current`], but does not render the text.
    #[must_use]
    pub fn stored_current(&self) -> Option<&Arc<StoredVersion>> {
        self.history.newest().map(|newest| &newest.stored)
    }

    /// Returns the number of the active version, or 0 if there is none.
    #[must_use]
    pub fn current_version(&self) -> u64 {
        self.stored_current().map_or(0, |document| document.version)
    }

    /// The version that is to become the current one if every live node can run it.
    #[must_use]
    pub fn staged(&self) -> Option<&Arc<Version>> {
        self.staged.as_ref().map(RenderedOnDemand::whole)
    }

    /// Like [`Self::staged`], but does not render the text.
    #[must_use]
    pub fn stored_staged(&self) -> Option<&Arc<StoredVersion>> {
        self.staged.as_ref().map(|staged| &staged.stored)
    }

    /// Returns the number of the staged version, if there is one.
    #[must_use]
    pub fn staged_version(&self) -> Option<u64> {
        self.stored_staged().map(|staged| staged.version)
    }

    /// Returns the version with this number, if it is still in the history.
    #[must_use]
    pub fn get(&self, version: u64) -> Option<&Arc<Version>> {
        self.history.get(version).map(RenderedOnDemand::whole)
    }

    /// Like [`Self::get`], but does not render the text.
    #[must_use]
    pub fn stored(&self, version: u64) -> Option<&Arc<StoredVersion>> {
        self.history.get(version).map(|found| &found.stored)
    }

    /// Iterates over the newest activated versions, oldest first. These are at most [`HISTORY`] versions, with about 64 MiB
    /// of text together.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Version>> {
        self.history.recent().map(RenderedOnDemand::whole)
    }

    /// Like [`Self::iter`], but does not render the texts.
    pub fn stored_recent(&self) -> impl DoubleEndedIterator<Item = &Arc<StoredVersion>> {
        self.history.recent().map(|version| &version.stored)
    }

    /// Iterates over all activated versions in the history, oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &Arc<StoredVersion>> {
        self.history.iter().map(|version| &version.stored)
    }

    /// Like [`Self::history`], with the source and the changed parts of each version.
    #[doc(hidden)]
    pub fn history_with_notes(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&Arc<StoredVersion>, &Arc<VersionNote>)> {
        self.history.notes()
    }

    /// Returns the fingerprints of the credentials that versions have withdrawn, each with the source of its version.
    #[doc(hidden)]
    #[must_use]
    pub fn withdrawn_credentials(&self) -> &Arc<VecDeque<(u64, VersionSource)>> {
        &self.descriptions.withdrawn
    }

    pub(super) fn inherit_withdrawn_credentials(&mut self, credentials: Vec<(u64, VersionSource)>) {
        self.descriptions.inherit_withdrawn(credentials);
    }

    pub(super) fn describe_staged(&mut self, version: u64, description: VersionDescription) {
        self.descriptions.staged = Some((version, description));
    }

    /// Returns the last version that replaced the whole document with content of this hexadecimal SHA-256, even if that
    /// version has left the history.
    #[must_use]
    pub fn last_version_of(&self, sha256: &str) -> Option<u64> {
        let kept = whole_replacements(&self.history).rfind(|version| version.sha256() == sha256);
        kept.map(|version| version.version).or_else(|| self.contents.last_version_with_hash(sha256))
    }

    pub(super) fn record_document_hashes(&mut self) {
        for version in whole_replacements(&self.history) {
            self.contents.record(version.sha256(), version.version);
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
        if self.staged_version() == Some(version) {
            return ActivationStatus::Staged;
        }
        match self.refused.iter().find(|(refused, _)| *refused == version) {
            Some((_, reason)) => ActivationStatus::Refused { reason: reason.clone() },
            None if self.stored(version).is_some() => ActivationStatus::Activated,
            None => ActivationStatus::Unknown,
        }
    }

    /// Stores a configuration that awaits activation, and returns `(new_version, true)`. Returns
    /// `(current_version, false)` if the content is unchanged.
    pub(super) fn stage(&mut self, document: NewDocument) -> Staging {
        self.stage_text(SharedText::new(&document.content, &self.history.newest_text()), None, document)
    }

    /// Like [`Self::stage`], with `text` instead of the content of `document`.
    fn stage_text(&mut self, text: SharedText, part: Option<Arc<str>>, document: NewDocument) -> Staging {
        let NewDocument { expected, by, at_ms, .. } = document;
        self.check_may_stage(expected)?;
        if self.stored_current().is_some_and(|current| current.text == text) {
            return Ok((self.current_version(), false));
        }
        self.last += 1;
        let staged = StoredVersion { version: self.last, text, part, by, at_ms, sha256: OnceLock::new() };
        self.staged = Some(RenderedOnDemand::new(staged));
        Ok((self.last, true))
    }

    fn check_may_stage(&self, expected: Option<u64>) -> Result<(), Refusal> {
        let current = self.current_version();
        if let Some(version) = self.staged_version() {
            return Err(Refusal::Staging { version });
        }
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(Refusal::StaleDocument { current, expected });
        }
        Ok(())
    }

    /// Like [`Self::stage`], with the content that results from applying `delta` to the current version.
    pub(super) fn stage_delta(&mut self, delta: &DocumentDelta, document: NewDocument) -> Staging {
        self.check_may_stage(document.expected)?;
        // The expected version can have other content only if the proposer's replica has diverged.
        let content =
            self.current().and_then(|current| delta.apply_to(current)).ok_or(Refusal::UploadGone)?;
        self.stage(NewDocument { content: content.into(), ..document })
    }

    /// Like [`Self::stage_delta`], for an edit whose replacements are the content of `document`.
    pub(super) fn stage_edit(&mut self, edit: DocumentEdit, document: NewDocument) -> Staging {
        self.check_may_stage(document.expected)?;
        let text =
            edit.apply_to(&self.history.newest_text(), &document.content).ok_or(Refusal::UploadGone)?;
        self.stage_text(text, edit.part, document)
    }

    pub(super) fn stage_rollback(
        &mut self,
        to: u64,
        expected: Option<u64>,
        by: String,
        at_ms: u64,
    ) -> Staging {
        let Some(document) = self.stored(to) else {
            let oldest = self.history().next().map_or(0, |document| document.version);
            return Err(Refusal::UnknownVersion { version: to, oldest, newest: self.current_version() });
        };
        self.stage_text(document.text.clone(), None, NewDocument { expected, content: "".into(), by, at_ms })
    }

    /// Makes the staged version the current one, in a cluster that writes `format`.
    pub(super) fn activate(&mut self, version: u64, format: u8) -> Result<(), Refusal> {
        let staged = self.take_staged(version)?;
        self.history.push(staged);
        self.history.set_notes(vec![Arc::new(self.descriptions.activate(version))]);
        self.history.drop_excess(format);
        Ok(())
    }

    /// Returns whether a history of at most `bytes_max` would have fewer versions.
    #[doc(hidden)]
    #[must_use]
    pub fn can_trim_history(&self, bytes_max: usize) -> bool {
        self.history.next_to_drop(bytes_max).is_some()
    }

    pub(super) fn trim_history(&mut self, bytes_max: usize) {
        self.history.trim(bytes_max);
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
    /// `restored_at_ms` is unknown in the storage formats that do not record the sources of versions.
    pub(super) fn replace(
        &mut self,
        versions: Vec<Arc<Version>>,
        last_assigned: u64,
        skips_old_numbers: bool,
        restored_at_ms: Option<u64>,
    ) {
        if let Some(staged) = self.staged.take() {
            self.refused.push_back((staged.stored.version, "a backup was restored".to_owned()));
        }
        self.history = History::from_whole_versions(versions);
        self.last = self.last.max(self.current_version());
        if skips_old_numbers {
            self.skip_used_numbers();
        }
        if let Some(current) = self.stored_current().filter(|current| current.version <= last_assigned) {
            let at_ms = restored_at_ms.unwrap_or(current.at_ms);
            let again = StoredVersion { version: self.last + 1, at_ms, ..StoredVersion::clone(current) };
            self.last += 1;
            self.history.push(RenderedOnDemand::new(again));
        }
        if restored_at_ms.is_some() {
            self.history
                .set_notes(vec![Arc::new(VersionNote { source: Some(VersionSource::Restore), parts: None })]);
        }
        self.history.truncate(HISTORY);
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
        format: u8,
    ) -> (Option<u64>, Option<u64>) {
        let active = self.current().and_then(|current| convert(current));
        let is_outdated = |staged: &&Arc<Version>| active.is_some() || convert(staged).is_some();
        let refused = self.staged().filter(is_outdated).map(|staged| staged.version);
        let reason = "the cluster was upgraded meanwhile: apply the document again";
        let refused = refused.filter(|version| self.refuse(*version, reason.to_owned()).is_ok());
        let versions = self.history().map(|stored| stored.render());
        self.history = History::from_whole_versions(versions.map(|old| convert(&old).map_or(old, Arc::new)));
        let activated = active.map(|active| {
            self.last += 1;
            let again = StoredVersion::new(
                &Version { version: self.last, by, ..active },
                &self.history.newest_text(),
            );
            self.history.push(RenderedOnDemand::new(again));
            self.history.drop_excess(format);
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

    fn take_staged(&mut self, version: u64) -> Result<RenderedOnDemand, Refusal> {
        self.staged.take_if(|staged| staged.stored.version == version).ok_or(Refusal::NotStaged { version })
    }
}
