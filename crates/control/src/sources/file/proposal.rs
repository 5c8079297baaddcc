//! Turns a valid gateway file into a change of the document, unless that change would undo a protection from another source.
//!
//! A protection is the file's own if the content that the file had when it was last applied has that protection too. If this
//! node has missed a version of the file, the version that another node has applied must have the protection as well.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::state::VersionSource;
use gogate_config::{
    Problem,
    access::{Loss, Opening, Subject, overwritten_restrictions, routes_missing_from},
    check,
    document::generated::GeneratedPart,
    named_parts::{DEFAULT_PART, Entries, has_named_parts, sweeping_removals, text_of_part, truncation},
};

use super::{default_part::merge_file_into_document, returning_routes::EarlierVersions};
use crate::{
    change::{
        AccessChange, DescribedChange, MergeBase, Scope, ValidChange, Versions,
        foreign::{ForeignProtections, subjects_of},
        with_generated,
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

/// Returns the change, and warnings about large removals. `last_applied` is the content of the file as of `last_version`,
/// or empty if it is unknown. Call it on a blocking thread.
pub(super) fn prepare(
    base: &MergeBase,
    history: &EarlierVersions,
    generated: &GeneratedPart,
    content: Arc<str>,
    (last_applied, last_version): (&Arc<str>, u64),
) -> Result<(DescribedChange, Vec<String>), Obstacle> {
    if let Some(problem) = truncation(&content).filter(|_| base.version() > 0) {
        return Err(Obstacle::Truncated(problem));
    }
    let current = base.text().render();
    let missed = history.latest_file_after(last_version).and_then(|whole| match has_named_parts(&content) {
        true => Some(whole),
        false => text_of_part(&whole, DEFAULT_PART).ok().map(Arc::from),
    });
    let (merged, document) = merge_file_into_document(&current, content).map_err(Obstacle::Conflict)?;
    let document = document.map(compile::ensure_document_compiles).transpose().map_err(Obstacle::Conflict)?;
    let removals = sweeping_removals(&current, &merged);
    let change = ValidChange::whole(base.clone(), Scope::Whole, merged, document).authorise_as_node();
    let comparison = change.compare(generated);
    for earlier in [last_applied].into_iter().chain(&missed) {
        let foreign =
            foreign_openings(base, history, generated, change.versions(), &comparison.access, earlier);
        if !foreign.is_empty() {
            return Err(Obstacle::ForeignProtections(foreign));
        }
    }
    let mut change = change.describe(VersionSource::File, comparison);
    // The publisher needs this memory while the proposal waits for the activation.
    drop(change.take_parsed());
    Ok((change, removals))
}

fn foreign_openings(
    base: &MergeBase,
    history: &EarlierVersions,
    generated: &GeneratedPart,
    versions: &Versions,
    access: &AccessChange,
    last_applied: &Arc<str>,
) -> Vec<Opening> {
    let active = versions.text_before();
    if active.is_empty()
        || (active == last_applied
            && generated.is_empty()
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
    let [served, served_as_left] = [versions.before(), as_left.as_ref().or(own.as_ref())]
        .map(|document| Some(with_generated(document?, generated)));
    let foreign = ForeignProtections::new(served.as_deref(), served_as_left.as_deref());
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
    let gone =
        versions.before().zip(versions.after()).map(|(active, next)| routes_missing_from(active, next));
    let is_renamed = |subject: &Subject| matches!((subject, &gone), (Subject::Route(name), Some(gone)) if !gone.contains(name.as_str()));
    let deleted = foreign.added.iter().filter(|added| {
        own_entries.contains(&added.subject)
            && !remaining.contains(&added.subject)
            && !is_renamed(&added.subject)
    });
    let mut openings: BTreeSet<_> = undone.chain(deleted).cloned().collect();
    if let Some((active, next)) = versions.before().zip(versions.after()) {
        // If the file's earlier content is unknown, every restriction that the file lacks now counts as foreign.
        let as_left = as_left.as_ref().or(own.as_ref()).unwrap_or(next);
        let reported: BTreeSet<_> = openings.iter().map(|own| own.protection.clone()).collect();
        let overwritten = overwritten_restrictions(as_left, active, next);
        openings.extend(overwritten.into_iter().filter(|own| !reported.contains(&own.protection)));
        let entries = Entries::parse(last_applied).unwrap_or_default();
        let file_parts = entries.parts().into_keys().map(str::to_owned).collect();
        openings.extend(history.lost_protections(
            [as_left, active, next],
            versions.text_before(),
            &file_parts,
        ));
    }
    openings.into_iter().collect()
}

/// Returns the protections that the file has and the `active` document lacks, including the withdrawal of the credentials that the
/// file had when it was last applied. Call it on a blocking thread.
pub(super) fn missing_protections(
    active: Arc<str>,
    content: Arc<str>,
    last_applied: Arc<str>,
) -> Vec<Opening> {
    let Ok((merged, _)) = merge_file_into_document(&active, content) else { return Vec::new() };
    let compare = |texts| Versions::new(texts, None).compare_access(&GeneratedPart::default());
    let as_left =
        merge_file_into_document(&active, last_applied.clone()).map_or(last_applied, |(text, _)| text);
    let withdrawn = compare([as_left, merged.clone()]).withdrawn;
    let mut openings = compare([merged, active]).openings;
    openings.retain(|opening| opening.credential().is_none_or(|own| withdrawn.contains(&own.fingerprint)));
    openings
}

/// Returns all access that the `active` document allows and the file would not. Call it on a blocking thread.
pub(super) fn openings_without_file(active: Arc<str>, content: Arc<str>) -> Vec<Opening> {
    let Ok((merged, _)) = merge_file_into_document(&active, content) else { return Vec::new() };
    Versions::new([merged, active], None).compare_access(&GeneratedPart::default()).openings
}
