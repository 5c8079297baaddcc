//! The replicated record of a site, and the rules for retaining its versions.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use gogate_cluster::state::{RecordWrite, State, Table};
use gogate_site::manifest::Content;
use serde::{Deserialize, Serialize};

use crate::records::{RecordTable, Stored, Unreadable};

/// The sites, by name.
const SITES: RecordTable<SiteRecord> = RecordTable::new(Table::Sites);

/// How long the files of a replaced version are still served.
const REPLACED_LIFETIME_MS: u64 = 24 * 3_600_000;
/// How long nodes retain a version whose publication has not finished.
const ANNOUNCED_LIFETIME_MS: u64 = 3_600_000;
/// The number of versions that are retained for rollbacks regardless of their age.
const VERSIONS_MIN: usize = 10;
const VERSIONS_MAX: usize = 100;

/// The replicated record of a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    /// The part of the gateway document to which the site belongs.
    pub part: String,
    /// The number of the current version, or `None` until the first publication has finished.
    pub current: Option<u64>,
    /// The retained versions, by number.
    pub versions: BTreeMap<u64, SiteVersion>,
    last_number: u64,
    /// The record's revision in its table, or 0 if the record is new.
    #[serde(skip)]
    revision: u64,
}

/// The records of all sites, by name.
#[derive(Debug, Default)]
pub struct SiteRecords {
    /// The sites that this node can serve.
    pub readable: BTreeMap<Arc<str>, SiteRecord>,
    /// The sites that may belong to any part, and may need any stored file.
    pub unreadable: BTreeMap<Arc<str>, Unreadable>,
}

/// One version of a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteVersion {
    /// The files and the author of the version.
    pub publication: Publication,
    /// Whether the version has ever been current, which implies that a majority has stored it.
    pub was_current: bool,
    /// Whether no node has the files of this old version, for example after `gogate cluster recover`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// The version that this one first replaced, to which a rollback returns.
    predecessor: Option<u64>,
    /// The time at which the version was last announced or replaced.
    used_at_ms: u64,
}

/// The immutable description of a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The hash and the size of the manifest, which lists the files.
    pub manifest: Content,
    /// The number of files.
    pub files: u64,
    /// The total size of the files in bytes.
    pub size: u64,
    /// The Unix time of the publication.
    pub at_ms: u64,
    /// The author of the publication.
    pub by: String,
}

impl SiteVersion {
    /// Returns whether browsers may still request the files of this version, even if it is not current.
    pub(super) fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.used_at_ms)
            < if self.was_current { REPLACED_LIFETIME_MS } else { ANNOUNCED_LIFETIME_MS }
    }
}

impl SiteRecord {
    /// Creates the record of a site without versions.
    pub fn new(part: String) -> Self {
        Self { part, current: None, versions: BTreeMap::new(), last_number: 0, revision: 0 }
    }

    /// Returns a record without versions that stands in for `unreadable`, so that an operator can remove the site.
    pub fn for_removal(unreadable: &Unreadable) -> Self {
        Self { revision: unreadable.revision, ..Self::new(String::new()) }
    }

    /// Returns the record of the site `name`, or `None` if there is no such site.
    pub fn read(state: &State, name: &str) -> Result<Option<Self>, Unreadable> {
        Ok(SITES.get(state.records(), name)?.map(|Stored { revision, value }| Self { revision, ..value }))
    }

    /// Returns the records of all sites.
    pub fn read_all(state: &State) -> SiteRecords {
        let mut all = SiteRecords::default();
        for (name, record) in SITES.list(state.records(), "") {
            match record {
                Ok(Stored { revision, value }) => {
                    all.readable.insert(name, Self { revision, ..value });
                }
                Err(unreadable) => {
                    all.unreadable.insert(name, unreadable);
                }
            }
        }
        all
    }

    /// Returns a write that fails if the record has changed since it was read.
    pub(super) fn to_write(&self, name: &str) -> RecordWrite {
        SITES.put(name, self).if_revision(self.revision)
    }

    pub(super) fn to_removal(&self, name: &str) -> RecordWrite {
        SITES.remove(name).if_revision(self.revision)
    }

    /// Returns the version that the current one replaced, or `None` if there is none.
    pub fn rollback_target(&self) -> Option<u64> {
        self.versions.get(&self.current?)?.predecessor
    }

    /// Returns the manifest of the latest publication that has not finished.
    pub fn announced_manifest(&self, now_ms: u64) -> Option<Content> {
        let mut versions = self.stored_versions(now_ms).into_iter().map(|(_, version)| version);
        versions.find(|version| !version.was_current).map(|version| version.publication.manifest)
    }

    /// Returns the manifests of the versions that have been current, and are not lost.
    pub fn published_manifests(&self) -> impl Iterator<Item = Content> {
        self.versions
            .values()
            .filter(|version| version.was_current && !version.is_lost)
            .map(|version| version.publication.manifest)
    }

    /// Returns the versions that nodes store, with the current one first and then the most recently used.
    pub(super) fn stored_versions(&self, now_ms: u64) -> Vec<(u64, &SiteVersion)> {
        let stored =
            self.versions.iter().filter(|(_, version)| version.was_current || version.is_recent(now_ms));
        let mut stored: Vec<_> = stored.map(|(number, version)| (*number, version)).collect();
        stored.sort_by_key(|(number, version)| {
            Reverse((Some(*number) == self.current, version.used_at_ms, *number))
        });
        stored
    }

    /// Adds a version and returns its number. A repeated publication gets the same number.
    pub fn add(&mut self, publication: Publication) -> u64 {
        let same = self.versions.iter().find(|(number, version)| {
            version.publication.manifest == publication.manifest
                && (!version.was_current || Some(**number) == self.current)
        });
        if let Some((number, _)) = same {
            return *number;
        }
        self.last_number += 1;
        let version = SiteVersion {
            used_at_ms: publication.at_ms,
            publication,
            was_current: false,
            is_lost: false,
            predecessor: None,
        };
        self.versions.insert(self.last_number, version);
        self.last_number
    }

    /// Marks a version as about to become current, drops expired versions, and returns the version's manifest.
    pub(super) fn announce(&mut self, number: u64, now_ms: u64) -> Option<Content> {
        self.versions.get_mut(&number)?.used_at_ms = now_ms;
        let stored = self.stored_versions(now_ms).into_iter().take(VERSIONS_MAX).enumerate();
        let retained =
            stored.filter(|(index, (_, version))| *index < VERSIONS_MIN || version.is_recent(now_ms));
        self.versions = retained.map(|(_, (number, version))| (number, version.clone())).collect();
        Some(self.versions.get(&number)?.publication.manifest)
    }

    /// Makes a version current. Returns `None` if the record no longer has that version with that manifest.
    pub(super) fn activate(mut self, number: u64, manifest: Content, now_ms: u64) -> Option<Self> {
        let version =
            self.versions.get_mut(&number).filter(|version| version.publication.manifest == manifest)?;
        version.is_lost = false;
        if !version.was_current {
            (version.was_current, version.predecessor) = (true, self.current);
        }
        if let Some(replaced) =
            self.current.replace(number).and_then(|replaced| self.versions.get_mut(&replaced))
        {
            replaced.used_at_ms = now_ms;
        }
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::state_with;

    fn publish(mut record: SiteRecord, at_ms: u64) -> SiteRecord {
        let manifest = Content::from_bytes(&at_ms.to_be_bytes());
        let number = record.add(Publication { manifest, files: 1, size: 1, at_ms, by: String::new() });
        record.announce(number, at_ms);
        record.activate(number, manifest, at_ms).unwrap()
    }

    #[test]
    fn an_unreadable_site_is_reported_and_can_be_removed() {
        let writes =
            [SiteRecord::new("default".into()).to_write("blog"), RecordWrite::put(Table::Sites, "shop", "?")];
        let SiteRecords { readable, unreadable } = SiteRecord::read_all(&state_with(writes.clone()));
        assert_eq!((readable.len(), readable["blog"].revision), (1, 1));
        let removal = SiteRecord::for_removal(&unreadable["shop"]).to_removal("shop");
        assert_eq!(SiteRecord::read(&state_with(writes.into_iter().chain([removal])), "shop"), Ok(None));
    }

    #[test]
    fn a_version_is_served_for_a_day_after_it_was_replaced() {
        let day = REPLACED_LIFETIME_MS;
        let record = (0..150).fold(SiteRecord::new("default".into()), publish);
        assert_eq!(record.versions.len(), VERSIONS_MAX);
        let record = publish(record, 7 * day);
        assert_eq!(record.versions.len(), VERSIONS_MIN);
        assert!(record.versions[&150].is_recent(8 * day - 1));
        assert!(!record.versions[&150].is_recent(8 * day));
    }
}
