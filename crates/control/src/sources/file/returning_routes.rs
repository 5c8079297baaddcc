//! Checks the routes that a file brings back after another source, or the file of another node, has deleted them.
//!
//! The active document no longer shows how such a route was protected, so the file is compared with the last version that had the route.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::state::{State, StoredVersion, VersionSource};
use gogate_config::{
    access::{Loss, Opening, Subject, find_openings, overwritten_restrictions, routes_missing_from},
    check,
    document::Document,
    named_parts::DEFAULT_PART,
};

use crate::change::foreign::ForeignProtections;

/// Maximum number of names of routes that are searched in the versions of other parts and of files.
const SEARCHED_NAMES_MAX: usize = 32;

/// The retained versions before the active one, newest first.
pub(super) struct EarlierVersions(Vec<EarlierVersion>);

struct EarlierVersion {
    stored: Arc<StoredVersion>,
    source: Option<VersionSource>,
    /// The source of the next retained version.
    replaced_by: Option<VersionSource>,
    /// The parts that the next retained version has changed, or `None` if they are unknown.
    changed_parts: Option<BTreeSet<Arc<str>>>,
    /// The parts that have had other content in between, which has left the history.
    parts_with_gaps: BTreeSet<Arc<str>>,
}

impl EarlierVersions {
    pub(super) fn of(state: &State) -> Self {
        let history = || state.documents().history_with_notes().rev();
        let versions = history().skip(1).zip(history()).map(|((stored, note), (_, successor))| {
            let with_gaps = successor.parts.iter().flatten().filter(|(_, own)| own.has_lost_predecessor);
            EarlierVersion {
                stored: Arc::clone(stored),
                source: note.source,
                replaced_by: successor.source,
                changed_parts: successor.parts.as_ref().map(|parts| parts.keys().cloned().collect()),
                parts_with_gaps: with_gaps.map(|(part, _)| Arc::clone(part)).collect(),
            }
        });
        Self(versions.collect())
    }

    /// Returns whether anything other than a file has created one of the retained versions.
    pub(super) fn has_other_sources(&self) -> bool {
        self.0.iter().any(|own| own.replaced_by.is_some_and(|source| source != VersionSource::File))
    }

    /// Returns the text of the newest version that a file has created after `version`.
    pub(super) fn latest_file_after(&self, version: u64) -> Option<Arc<str>> {
        // If a file has created the active version, all protections of that version belong to the file.
        self.0.first().filter(|previous| previous.replaced_by != Some(VersionSource::File))?;
        let mut newer = self.0.iter().take_while(|own| own.stored.version > version);
        newer.find(|own| own.source == Some(VersionSource::File)).map(|own| own.stored.text.render())
    }

    /// Returns the foreign protections that the returning routes of `next` have had last, and now lack. `as_left` is the document
    /// as the file has last left it, and `file_parts` are the named parts that the file has.
    pub(super) fn lost_protections(
        &self,
        [as_left, active, next]: [&Document; 3],
        active_text: &str,
        file_parts: &BTreeSet<String>,
    ) -> Vec<Opening> {
        let mut returning = routes_missing_from(next, active);
        let concerns_file = |parts: &BTreeSet<Arc<str>>| {
            parts.iter().any(|part| &**part == DEFAULT_PART || file_parts.contains(&**part))
        };
        let (added_by_file, mut openings) = (routes_missing_from(next, as_left), Vec::new());
        let searched: Vec<_> = returning.iter().copied().take(SEARCHED_NAMES_MAX).collect();
        let mentions =
            |text: &str| searched.iter().map(|name| text.matches(name).count()).collect::<Vec<_>>();
        let mut later_mentions = mentions(active_text);
        for version in &self.0 {
            if returning.is_empty() || concerns_file(&version.parts_with_gaps) {
                break;
            }
            // Parsing every version would take too long, so only those are parsed that may be the last with one of the routes.
            let text = version.stored.text.render();
            let own_mentions = mentions(&text);
            let loses_name = own_mentions.iter().zip(&later_mentions).any(|(own, later)| own > later);
            later_mentions = own_mentions;
            let is_deleted_by_file = version.replaced_by == Some(VersionSource::File);
            if !loses_name
                && (is_deleted_by_file || !version.changed_parts.as_ref().is_none_or(concerns_file))
            {
                continue;
            }
            let Ok((mut earlier, _)) = check::stored_document(&text) else { break };
            let missing = routes_missing_from(next, &earlier);
            let mut found = &returning - &missing;
            // A file can delete only a route whose protections are its own. If this node's file had deleted the route too, the route is new.
            found.retain(|name| !(is_deleted_by_file && added_by_file.contains(name)));
            if !found.is_empty() {
                openings.extend(lost_since(as_left, &earlier, next, &found));
                // A policy may have become stricter after its route was deleted.
                earlier.policies.extend(active.policies.clone());
                openings.extend(lost_since(as_left, &earlier, next, &found));
            }
            returning.retain(|name| missing.contains(name));
        }
        let is_complete = self.0.first().is_none_or(|newest| newest.stored.version == self.0.len() as u64);
        if !is_complete {
            openings.extend(returning.difference(&added_by_file).copied().map(Opening::forgotten));
        }
        openings
    }
}

/// Returns the foreign protections of `earlier` that the given `routes` of `next` lack.
fn lost_since(
    as_left: &Document,
    earlier: &Document,
    next: &Document,
    routes: &BTreeSet<&str>,
) -> Vec<Opening> {
    let mut returned = next.clone();
    returned.routes.retain(|route| routes.contains(route.name.as_str()));
    let unrelated = routes_missing_from(earlier, &returned);
    let foreign = ForeignProtections::new(Some(earlier), Some(as_left));
    let mut openings = find_openings(earlier, next);
    openings.retain(|opening| foreign.is_undone_by(opening));
    openings.extend(overwritten_restrictions(as_left, earlier, next));
    openings.retain(|opening| match (&opening.subject, &opening.served_by) {
        (_, Some(route)) => routes.contains(route.as_str()),
        (Subject::Route(route), None) => !unrelated.contains(route.as_str()),
        _ => opening.loss == Loss::Unknown,
    });
    openings
}
