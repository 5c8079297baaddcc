//! The activated versions of the gateway document, and the rules by which old versions are dropped.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use super::{
    edit::EDITS_SINCE, revisions::VersionNote, shared_text::SharedText, stored_version::StoredVersion,
    types::Version,
};

/// The number of the newest document versions that the history retains.
pub const HISTORY: usize = 64;

/// The number of versions that the history retains for each part, however many versions other parts create.
pub const PART_HISTORY: usize = 8;

/// Maximum number of versions of all parts together.
const VERSIONS_MAX: usize = 1024;

/// Maximum size of the history. The newest two versions are always retained, so that a rollback is possible.
const BYTES_MAX: usize = 64 << 20;

/// The activated versions, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct History(Vec<Retained>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Retained {
    version: RenderedOnDemand,
    /// The size of the text that this version does not share with the version before it.
    own_bytes: usize,
    note: Arc<VersionNote>,
}

/// A version with a cache of its whole text.
#[derive(Debug, Clone)]
pub(super) struct RenderedOnDemand {
    pub(super) stored: Arc<StoredVersion>,
    whole: OnceLock<Arc<Version>>,
}

impl RenderedOnDemand {
    pub(super) fn new(stored: StoredVersion) -> Self {
        Self { stored: Arc::new(stored), whole: OnceLock::new() }
    }

    pub(super) fn whole(&self) -> &Arc<Version> {
        self.whole.get_or_init(|| self.stored.render())
    }
}

impl PartialEq for RenderedOnDemand {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl Eq for RenderedOnDemand {}

impl History {
    /// Stores whole versions, oldest first, without dropping any.
    pub(super) fn from_whole_versions(versions: impl IntoIterator<Item = Arc<Version>>) -> Self {
        let mut history = Self::default();
        for version in versions {
            history.push(RenderedOnDemand::new(StoredVersion::new(&version, &history.newest_text())));
        }
        history
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &RenderedOnDemand> {
        self.0.iter().map(|retained| &retained.version)
    }

    pub(super) fn newest(&self) -> Option<&RenderedOnDemand> {
        self.iter().next_back()
    }

    /// Returns an empty text if there is no version.
    pub(super) fn newest_text(&self) -> SharedText {
        self.newest().map(|newest| newest.stored.text.clone()).unwrap_or_default()
    }

    pub(super) fn get(&self, version: u64) -> Option<&RenderedOnDemand> {
        self.iter().rfind(|retained| retained.stored.version == version)
    }

    /// Returns the newest versions whose whole texts fit into the size limit together, oldest first.
    pub(super) fn recent(&self) -> impl DoubleEndedIterator<Item = &RenderedOnDemand> {
        self.0[self.0.len() - self.recent_count()..].iter().map(|retained| &retained.version)
    }

    fn recent_count(&self) -> usize {
        let sizes = self.iter().rev().take(HISTORY).scan(0, |bytes, version| {
            *bytes += version.stored.text.len();
            Some(*bytes)
        });
        sizes.enumerate().take_while(|(newer, bytes)| *newer < 2 || *bytes <= BYTES_MAX).count()
    }

    /// Appends a version, and frees the whole texts of the older versions.
    pub(super) fn push(&mut self, version: RenderedOnDemand) {
        self.0.iter_mut().for_each(|older| drop(older.version.whole.take()));
        let own_bytes = version.stored.text.bytes_not_in(&self.newest_text());
        self.0.push(Retained { version, own_bytes, note: Arc::default() });
    }

    pub(super) fn notes(&self) -> impl DoubleEndedIterator<Item = (&Arc<StoredVersion>, &Arc<VersionNote>)> {
        self.0.iter().map(|retained| (&retained.version.stored, &retained.note))
    }

    /// Sets the notes of the newest versions. `notes` is ordered oldest first.
    pub(super) fn set_notes(&mut self, notes: Vec<Arc<VersionNote>>) {
        self.0
            .iter_mut()
            .rev()
            .zip(notes.into_iter().rev())
            .for_each(|(retained, note)| retained.note = note);
    }

    /// Returns for each version whether it is among the last [`PART_HISTORY`] changes of any part.
    fn recent_revisions(&self) -> Vec<bool> {
        let (mut counts, mut flags) = (BTreeMap::<&str, usize>::new(), vec![false; self.0.len()]);
        for (retained, is_recent) in self.0.iter().zip(&mut flags).rev() {
            for part in retained.note.parts.iter().flat_map(BTreeMap::keys) {
                let count = counts.entry(part).or_default();
                *count += 1;
                *is_recent |= *count <= PART_HISTORY;
            }
        }
        flags
    }

    /// Drops the oldest versions until at most `count` remain.
    pub(super) fn truncate(&mut self, count: usize) {
        while self.0.len() > count {
            self.remove(0);
        }
    }

    /// Drops the versions that a cluster with this storage format does not retain.
    pub(super) fn drop_excess(&mut self, format: u8) {
        if format < EDITS_SINCE {
            return self.truncate(self.recent_count());
        }
        self.trim(BYTES_MAX);
    }

    /// Drops versions until their changed text fits into `bytes_max`.
    pub(super) fn trim(&mut self, bytes_max: usize) {
        while let Some(position) = self.next_to_drop(bytes_max) {
            self.remove(position);
        }
    }

    /// Replacements of the whole document count as the versions of one more part. If the history is full, the part with
    /// the most versions loses its oldest, so that a busy part cannot displace the versions of the others.
    pub(super) fn next_to_drop(&self, bytes_max: usize) -> Option<usize> {
        let parts = || self.iter().map(|version| version.stored.part.as_deref());
        let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        parts().for_each(|part| *counts.entry(part).or_default() += 1);
        let older_than = |newest: usize| {
            parts().map(|part| counts[&part]).take(self.0.len().saturating_sub(newest)).enumerate()
        };
        // The oldest version is not counted, because a history of a single version would need as much.
        let bytes: usize = self.0.iter().skip(1).map(|retained| retained.own_bytes).sum();
        let dropped = if bytes > bytes_max || self.0.len() > VERSIONS_MAX {
            older_than(2).max_by_key(|(position, count)| (*count, Reverse(*position)))
        } else {
            let is_recent_revision = self.recent_revisions();
            older_than(HISTORY)
                .find(|(position, count)| *count > PART_HISTORY && !is_recent_revision[*position])
        };
        dropped.map(|(position, _)| position)
    }

    fn remove(&mut self, position: usize) {
        let dropped = self.0.remove(position);
        let before = self.0[..position].last().map(|before| before.version.stored.text.clone());
        if let Some(next) = self.0.get_mut(position) {
            Arc::make_mut(&mut next.note).inherit(Arc::unwrap_or_clone(dropped.note));
            next.own_bytes = next.version.stored.text.bytes_not_in(&before.unwrap_or_default());
        }
    }
}
