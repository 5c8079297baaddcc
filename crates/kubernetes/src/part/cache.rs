//! Reuses the translation of each Ingress host and each HTTP route for as long as its inputs stay the same.
//!
//! Such a unit is translated into a part of its own, which is then added to every translation. A unit depends on the
//! objects that its caller names, on the Services, Secrets and ConfigMaps that it looks up, and on the inputs that all
//! units share.

use std::{
    any::Any,
    collections::BTreeSet,
    hash::{BuildHasher, Hash, RandomState},
    rc::Rc,
};

use gogate_config::spec::DocumentSpec;
use hashbrown::HashMap;

use super::{
    entries::{SharedEntries, SharedEntry},
    output::Part,
    rejections::Rejections,
    route_list::IndexedRoute,
};
use crate::resources::{ObjectId, Snapshot};

/// The results of the latest translation. A cache must always be used with the same snapshot and settings.
#[derive(Default)]
pub struct TranslationCache {
    /// The units of the previous translation that the current one has not used yet, by the hash of their inputs.
    pub(super) previous: HashMap<u64, TranslatedUnit>,
    pub(super) current: HashMap<u64, TranslatedUnit>,
    pub(super) entries: SharedEntries,
    /// Random keys, so that no tenant can produce the hash of another tenant's inputs.
    hasher: RandomState,
    shared_inputs: u64,
    /// The number of the current translation, which begins with 1.
    pub(super) translation: u64,
    pub(super) translated_units: usize,
    /// An empty document with the capacity of an earlier one.
    pub(super) spare: DocumentSpec,
}

pub(super) struct TranslatedUnit {
    pub(super) routes: Box<[IndexedRoute]>,
    pub(super) entries: Box<[Rc<SharedEntry>]>,
    /// Everything but the routes, services and policies. Is `None` if there is nothing else.
    pub(super) remainder: Option<Box<Part>>,
    /// The objects that the translation looked up, with their revisions at that time.
    pub(super) lookups: Box<[(ObjectId, Option<u64>)]>,
    /// The snapshot's `lookup_revision` at which `lookups` were last checked.
    pub(super) checked_at: u64,
    pub(super) result: Box<dyn Any>,
}

impl TranslatedUnit {
    /// Returns whether the objects that the unit has looked up are unchanged.
    pub(super) fn revalidate(&mut self, snapshot: &Snapshot) -> bool {
        let is_checked =
            std::mem::replace(&mut self.checked_at, snapshot.lookup_revision) == snapshot.lookup_revision;
        let mut outages = self.remainder.iter().flat_map(|part| &part.assumed_outages);
        (is_checked || self.lookups.iter().all(|(id, revision)| snapshot.revision_of(id) == *revision))
            && outages.all(|(source, is_down)| snapshot.lacks_endpoints(source) == *is_down)
    }
}

impl TranslationCache {
    /// Returns the number of hosts and routes that the latest translation could not reuse.
    #[must_use]
    pub fn translated_units(&self) -> usize {
        self.translated_units
    }

    /// Keeps the memory of a document that is no longer needed. Services are large, and fresh pages for thousands of
    /// them would delay the next translation by milliseconds.
    pub(crate) fn recycle(&mut self, DocumentSpec { mut services, .. }: DocumentSpec) {
        services.clear();
        self.spare = DocumentSpec { services, ..DocumentSpec::default() };
    }

    pub(super) fn key(&self, inputs: impl Hash) -> u64 {
        self.hasher.hash_one(inputs)
    }

    /// Starts a translation. Units that the previous translation did not use are dropped.
    pub(crate) fn begin(
        &mut self,
        snapshot: &Snapshot,
        shared_policies: &BTreeSet<String>,
        rejections: &Rejections,
    ) {
        let active = (rejections.active.lacks_format_9, &rejections.active.buffering_policies);
        let shared_inputs =
            self.hasher.hash_one((snapshot.shared_revision, shared_policies, rejections.revision, active));
        self.previous.clear();
        std::mem::swap(&mut self.previous, &mut self.current);
        if std::mem::replace(&mut self.shared_inputs, shared_inputs) != shared_inputs {
            self.previous.clear();
        }
        self.entries.remove_unused();
        self.translation += 1;
        self.translated_units = 0;
    }
}
