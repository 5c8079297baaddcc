//! Records which source created each version of the document, and which parts each version changed.
//!
//! The *revision* of a part is the number of the version that last changed it. If the history drops that version, the next
//! retained version inherits the revision, so that no change is forgotten.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

/// The first storage format with descriptions of versions.
#[doc(hidden)]
pub const REVISIONS_SINCE: u8 = 9;

/// A version that stands for the changes of more parts than this counts as undescribed.
const PARTS_MAX: usize = 10_000;

/// Maximum number of remembered credentials. At the limit, a withdrawal evicts the oldest.
const WITHDRAWN_MAX: usize = 10_000;

/// The origin of a version. Variants are stored by position, so a new one goes at the end.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionSource {
    /// A call of the admin API.
    Api,
    /// A rollback through the admin API.
    Rollback,
    /// A node's gateway file, or the flags of `gogate proxy`.
    File,
    /// The automatic revert of a version on trial.
    Revert,
    /// A source of discovery, such as Docker.
    Discovery,
    /// The restore of a backup.
    Restore,
}

/// The facts about a new version that only its proposer can determine, because the state does not parse documents.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionDescription {
    /// The origin of the version.
    pub source: VersionSource,
    /// The parts that differ from the preceding version, or `None` if they are unknown.
    pub parts: Option<BTreeSet<Arc<str>>>,
    /// The fingerprints of the credentials that the version withdraws.
    pub withdrawn: BTreeSet<u64>,
}

/// The last change of a part between two retained versions.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRevision {
    /// The version that made the change, which may have left the history.
    pub version: u64,
    /// Whether no retained version has the content that this change replaced.
    pub has_lost_predecessor: bool,
}

/// The source and the changed parts of a retained version. Both are unknown for versions from earlier storage formats and from backups.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionNote {
    /// The origin of the version.
    pub source: Option<VersionSource>,
    /// The parts that have changed since the preceding retained version, or `None` if they are unknown.
    pub parts: Option<BTreeMap<Arc<str>, PartRevision>>,
}

/// The descriptions that belong to no version in the history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptions {
    /// The number and the description of the version that was staged last.
    pub(super) staged: Option<(u64, VersionDescription)>,
    /// The fingerprints of withdrawn credentials, each with the source that withdrew it last, oldest first.
    pub(super) withdrawn: Arc<VecDeque<(u64, VersionSource)>>,
}

impl VersionSource {
    /// Returns the name in the admin API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Rollback => "rollback",
            Self::File => "file",
            Self::Revert => "revert",
            Self::Discovery => "discovery",
            Self::Restore => "restore",
        }
    }
}

impl VersionNote {
    /// Adds the changes of the preceding version, which the history drops.
    pub(super) fn inherit(&mut self, dropped: Self) {
        let merged = dropped.parts.zip(self.parts.take()).map(|(mut parts, own)| {
            for (part, mut revision) in own {
                revision.has_lost_predecessor |= parts.contains_key(&part);
                parts.insert(part, revision);
            }
            parts
        });
        self.parts = merged.filter(|parts| parts.len() <= PARTS_MAX);
    }
}

impl Descriptions {
    /// Adds the withdrawn credentials of a backup. A file may undo only its own withdrawals, so any other source takes precedence.
    pub(super) fn inherit_withdrawn(&mut self, credentials: Vec<(u64, VersionSource)>) {
        let known = Arc::make_mut(&mut self.withdrawn);
        let mut positions: BTreeMap<_, _> =
            known.iter().map(|(fingerprint, _)| *fingerprint).zip(0..).collect();
        for (fingerprint, source) in credentials {
            let position = *positions.entry(fingerprint).or_insert(known.len());
            match known.get_mut(position) {
                Some((_, own)) if *own == VersionSource::File => *own = source,
                Some(_) => {}
                None => known.push_back((fingerprint, source)),
            }
        }
        known.drain(..known.len().saturating_sub(WITHDRAWN_MAX));
    }

    /// Records the withdrawals of a version that is being activated, and returns its note.
    pub(super) fn activate(&mut self, version: u64) -> VersionNote {
        let Some((_, VersionDescription { source, parts, withdrawn })) =
            self.staged.take().filter(|(staged, _)| *staged == version)
        else {
            return VersionNote::default();
        };
        if !withdrawn.is_empty() {
            let known = Arc::make_mut(&mut self.withdrawn);
            known.retain(|(own, _)| !withdrawn.contains(own));
            known.extend(withdrawn.into_iter().map(|own| (own, source)));
            known.drain(..known.len().saturating_sub(WITHDRAWN_MAX));
        }
        let revision = PartRevision { version, has_lost_predecessor: false };
        let parts = parts.filter(|parts| parts.len() <= PARTS_MAX);
        VersionNote {
            source: Some(source),
            parts: parts.map(|parts| parts.into_iter().map(|part| (part, revision)).collect()),
        }
    }
}
