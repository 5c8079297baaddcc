//! Turns a valid gateway file into a change of the document, unless that change would undo a protection from another source.
//!
//! A protection is the file's own if the content that the file had when it was last applied has that protection too.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::state::VersionSource;
use gogate_config::{
    Problem,
    access::{Loss, Opening, Subject, overwritten_restrictions},
    check,
    document::generated::GeneratedPart,
    named_parts::{Entries, sweeping_removals, truncation},
};

use super::{default_part::merge_file_into_document, returning_routes::EarlierVersions};
use crate::{
    change::{
        AccessChange, DescribedChange, MergeBase, Scope, ValidChange, Versions,
        foreign::{ForeignProtections, subjects_of},
    },
    compile,
};

/// The reason why a valid file is not proposed.
pub(super) enum Obstacle {
    Truncated(Problem),
    /// The file does not fit together with the other parts.
    Conflict(Vec<Problem>),
    ForeignProtections(Vec<Opening>),
}

/// Returns the change, and warnings about large removals. `last_applied` is empty if it is unknown. Call it on a blocking thread.
pub(super) fn prepare(
    base: &MergeBase,
    history: &EarlierVersions,
    content: Arc<str>,
    last_applied: &Arc<str>,
) -> Result<(DescribedChange, Vec<String>), Obstacle> {
    if let Some(problem) = truncation(&content).filter(|_| base.version() > 0) {
        return Err(Obstacle::Truncated(problem));
    }
    let current = base.text().render();
    let (merged, document) = merge_file_into_document(&current, content).map_err(Obstacle::Conflict)?;
    let document = document.map(compile::ensure_document_compiles).transpose().map_err(Obstacle::Conflict)?;
    let removals = sweeping_removals(&current, &merged);
    let change = ValidChange::whole(base.clone(), Scope::Whole, merged, document).authorise_as_node();
    let comparison = change.compare(&GeneratedPart::default());
    let foreign = foreign_openings(base, history, change.versions(), &comparison.access, last_applied);
    if !foreign.is_empty() {
        return Err(Obstacle::ForeignProtections(foreign));
    }
    let mut change = change.describe(VersionSource::File, comparison);
    // The publisher needs this memory while the proposal waits for the activation.
    drop(change.take_parsed());
    Ok((change, removals))
}

fn foreign_openings(
    base: &MergeBase,
    history: &EarlierVersions,
    versions: &Versions,
    access: &AccessChange,
    last_applied: &Arc<str>,
) -> Vec<Opening> {
    let active = versions.text_before();
    if active.is_empty()
        || (active == last_applied
            && !history.has_other_sources()
            && access.openings.iter().all(|own| own.credential().is_none()))
    {
        return Vec::new();
    }
    let parse = |text: &str| check::stored_document(text).ok().map(|(document, _)| document);
    let own = Some(&**last_applied).filter(|text| !text.is_empty()).and_then(parse);
    // The old content may no longer fit the other parts, but it still shows its own protections.
    let as_left =
        own.as_ref().and_then(|_| parse(&merge_file_into_document(active, last_applied.clone()).ok()?.0));
    let foreign = ForeignProtections::new(versions.before(), as_left.as_ref().or(own.as_ref()));
    let [own_entries, remaining] =
        [own.as_ref(), versions.after()].map(|document| document.map(subjects_of).unwrap_or_default());
    let undone = access.openings.iter().filter(|opening| match (&opening.subject, opening.credential()) {
        (Subject::NewRoute(_), Some(credential)) if !credential.is_secret => false,
        (_, Some(credential)) => {
            let is_foreign =
                |source| own.is_none() || (credential.is_secret && source != VersionSource::File);
            let withdrawn_by = base.withdrawn_by(credential);
            withdrawn_by.is_some_and(is_foreign)
                || (!matches!(opening.subject, Subject::Policy(_)) && foreign.is_undone_by(opening))
        }
        (subject, None) => {
            // The file may widen its own policy, but the policy must go on protecting the routes that have chosen it.
            let loses_chosen_policy =
                matches!(opening.loss, Loss::Public | Loss::Removed) && !foreign.is_inherited(opening);
            foreign.is_undone_by(opening)
                || ((opening.served_by.is_some() || loses_chosen_policy) && !own_entries.contains(subject))
        }
    });
    // Deleting an entry opens nothing, but its protection would be gone when the file has the entry again.
    let deleted = foreign
        .added
        .iter()
        .filter(|added| own_entries.contains(&added.subject) && !remaining.contains(&added.subject));
    let mut openings: BTreeSet<_> = undone.chain(deleted).cloned().collect();
    if let Some((active, next)) = versions.before().zip(versions.after()) {
        // If the file's earlier content is unknown, every restriction that the file lacks now counts as foreign.
        let as_left = as_left.as_ref().or(own.as_ref()).unwrap_or(next);
        let reported: BTreeSet<_> = openings.iter().map(|own| own.protection.clone()).collect();
        let overwritten = overwritten_restrictions(as_left, active, next);
        openings.extend(overwritten.into_iter().filter(|own| !reported.contains(&own.protection)));
        let entries = Entries::parse(last_applied).unwrap_or_default();
        let file_parts = entries.parts().into_keys().map(str::to_owned).collect();
        openings.extend(history.lost_protections([as_left, active, next], &file_parts));
    }
    openings.into_iter().collect()
}

/// Returns the protections that the file has and the `active` document lacks. Call it on a blocking thread.
pub(super) fn missing_protections(active: Arc<str>, content: Arc<str>) -> Vec<Opening> {
    let Ok((merged, _)) = merge_file_into_document(&active, content) else { return Vec::new() };
    let openings = Versions::new([merged, active], None).compare_access(&GeneratedPart::default()).openings;
    openings.into_iter().filter(|opening| opening.credential().is_none()).collect()
}
