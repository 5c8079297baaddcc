//! Tells the protections that other sources have added from those that the source of an automatic change has added itself.

use std::collections::BTreeSet;

use gogate_config::{
    access::{Loss, Opening, Subject, find_openings},
    document::Document,
};

/// The differences between the active document and the document as one source has last left it.
#[derive(Default)]
pub(crate) struct ForeignProtections {
    /// The access that going back to the source's document would open.
    pub(crate) added: Vec<Opening>,
    /// The routes and listeners of the source's document.
    known: BTreeSet<Subject>,
    /// The policies of the listeners in the source's document. A foreign route that inherits one has not added it.
    inherited: BTreeSet<String>,
    /// The active routes that name one of those policies themselves, each with that policy.
    chosen: BTreeSet<(Subject, String)>,
}

pub(crate) fn subjects_of(document: &Document) -> BTreeSet<Subject> {
    let routes = document.routes.iter().map(|route| Subject::Route(route.name.clone()));
    routes
        .chain(document.listeners.keys().cloned().map(Subject::Listener))
        .chain([Subject::Document])
        .collect()
}

impl ForeignProtections {
    /// If a document is unknown, all protections count as foreign.
    pub(crate) fn new(active: Option<&Document>, as_left: Option<&Document>) -> Self {
        let Some((active, as_left)) = active.zip(as_left) else {
            return Self::default();
        };
        let inherited: BTreeSet<_> =
            as_left.listeners.values().flat_map(|listener| listener.policies.iter().cloned()).collect();
        let chosen = active.routes.iter().flat_map(|route| {
            let policies = route.policies.iter().filter(|name| inherited.contains(*name));
            policies.map(|name| (Subject::Route(route.name.clone()), name.clone()))
        });
        Self {
            added: find_openings(active, as_left),
            known: subjects_of(as_left),
            chosen: chosen.collect(),
            inherited,
        }
    }

    /// Returns whether the subject of an opening has its protection only from a listener of the source.
    pub(crate) fn is_inherited(&self, opening: &Opening) -> bool {
        self.inherited.contains(&opening.protection)
            && !self.chosen.contains(&(opening.subject.clone(), opening.protection.clone()))
    }

    /// Returns whether an opening of the active document undoes a foreign protection.
    pub(crate) fn is_undone_by(&self, opening: &Opening) -> bool {
        let is_of_foreign_entry = match opening.loss {
            Loss::Credential(_) => false,
            Loss::Unknown => true,
            _ if opening.served_by.is_none() && self.is_inherited(opening) => false,
            _ => !self.known.contains(&opening.subject),
        };
        is_of_foreign_entry || self.added.iter().any(|added| added.may_overlap(opening))
    }
}
