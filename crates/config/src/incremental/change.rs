//! Validates a changed document by validating the entries that the change affects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    candidate::{Candidate, TextSplice},
    entry::EntryId,
    excerpt::Excerpt,
    index::{DocumentIndex, IndexUpdate},
    relations::{EntryRelations, RelationFinder, Topic, TopicId, path_topic},
    text_layout::Section,
};
use crate::{
    address::HostPattern,
    check,
    document::{
        DEFAULT_PART, Document, Listener, Match, PathPattern, Route, SecretReference, SecretReferences,
        declared_name, route_match::parse_route_match,
    },
    field::Field,
    named_parts::rights::parent_domains,
    path_regex,
    problem::{Problem, Report},
    references::{SecretLookup, resolve::Resolver},
    yaml::Node,
};

/// The rules by which a change is validated.
#[derive(Clone, Copy)]
pub enum Validation<'a> {
    /// The rules of [`check::document`], for a submitted change.
    Submitted,
    /// The rules of [`check::resolved_document`], for a change that the cluster has stored.
    Stored(SecretLookup<'a>),
}

/// A valid change of the gateway document.
#[derive(Debug)]
pub struct DocumentChange {
    /// An excerpt of the new document. It has the listeners and the plans, the routes to compile again, and at least the
    /// other entries that `scope` names or that these routes need. Routes that can compete for a request are either all
    /// present or all absent.
    pub document: Document,
    /// The entries that have changed.
    pub scope: ChangeScope,
    /// The warnings about the excerpt, without line numbers.
    pub warnings: Vec<Problem>,
    /// The update to apply to the index if the change takes effect.
    pub update: IndexUpdate,
    /// Whether an entry of a named part has become an entry of the default part.
    pub disowns_entries: bool,
    /// The parts whose entries have changed.
    #[doc(hidden)]
    pub parts: BTreeSet<Arc<str>>,
    /// The stored entries from which the excerpt was made.
    pub(super) examined: Vec<EntryId>,
}

/// The names of the entries that a change adds, removes or affects.
#[derive(Debug, Clone, Default)]
pub struct ChangeScope {
    /// The names of the routes. A route that the excerpt lacks has been removed.
    pub routes: BTreeSet<String>,
    /// The declared names of the services.
    pub services: BTreeSet<String>,
    /// The services among `services` that the new document has or uses, and their subsets.
    pub remaining_services: BTreeSet<String>,
    /// The names of the policies. A policy that the excerpt lacks has been removed.
    pub policies: BTreeSet<String>,
    /// The names of the budgets. A budget that the excerpt lacks has been removed.
    pub budgets: BTreeSet<String>,
}

/// The entries of a changed document that must be validated and compiled again.
pub(super) struct AffectedEntries<'a> {
    candidate: &'a Candidate<'a>,
    pub(super) ids: BTreeSet<EntryId>,
    /// The topics of hosts and paths whose routes are all in `ids`.
    paths: BTreeSet<TopicId>,
}

/// The result of validating the affected entries.
pub(super) struct ValidatedExcerpt {
    pub(super) document: Document,
    scope: ChangeScope,
    warnings: Vec<Problem>,
    relations: BTreeMap<EntryId, EntryRelations>,
    examined: Vec<EntryId>,
}

/// Parses only the conditions of a route.
pub(super) fn conditions_of(route: &Node) -> Match {
    let report = Report::default();
    let route = Field { node: route, path: String::new(), report: &report };
    let allows_slash =
        route.child("allow_encoded_slash").and_then(|field| field.boolean()).unwrap_or_default();
    let conditions = route.child("match").filter(|field| !field.is_null());
    conditions.and_then(|field| parse_route_match(&field, allows_slash)).unwrap_or_default()
}

/// Returns the topics of the routes that a new route can conflict with, hide, or be hidden by.
fn competing_path_topics(route: &Node) -> Vec<TopicId> {
    let matches = conditions_of(route);
    let prefixes =
        if let PathPattern::Regex(text) = &matches.path { path_regex::prefixes(text) } else { Vec::new() };
    let paths = prefixes.into_iter().map(PathPattern::Prefix).chain([PathPattern::Any, matches.path.clone()]);
    paths.map(|path| path_topic(&matches.host, &path)).collect()
}

/// Renumbers the route in a warning's path from its position in the excerpt to its position in the document.
fn locate_in_document(mut warning: Problem, route_positions: &[usize]) -> Problem {
    let number = warning.path.strip_prefix("routes[").and_then(|path| path.split_once(']'));
    if let Some((position, rest)) =
        number.and_then(|(number, rest)| Some((route_positions.get(number.parse::<usize>().ok()?)?, rest)))
    {
        warning.path = format!("routes[{position}]{rest}");
    }
    warning
}

impl<'a> AffectedEntries<'a> {
    /// Finds the added entries, the entries that refer to a changed entry, and the routes that compete with any of these.
    /// Returns `None` if a listener refers to a changed entry, because all routes of the listener may then be affected.
    pub(super) fn new(candidate: &'a Candidate<'a>) -> Option<Self> {
        let index = candidate.index;
        let mut affected = Self { candidate, ids: BTreeSet::new(), paths: BTreeSet::new() };
        let mut pending: Vec<EntryId> = candidate.added.keys().chain(&candidate.removed).copied().collect();
        let mut visited = BTreeSet::new();
        while let Some(id) = pending.pop() {
            let entry = candidate.entry(id);
            if !visited.insert(id) {
                continue;
            }
            affected.ids.extend(Some(id).filter(|id| !candidate.removed.contains(id)));
            match (entry.section, candidate.added.get(&id)) {
                (Section::Routes, Some((_, member))) => {
                    competing_path_topics(&member.1).into_iter().for_each(|topic| affected.add_path(topic));
                }
                (Section::Routes, None) => affected.add_stored_route(id),
                _ if index.names_in_settings.contains(&*entry.name) => return None,
                _ => pending.extend(index.relations.entries(Topic::Name(&entry.name).id())),
            }
        }
        Some(affected)
    }

    fn add_stored_route(&mut self, id: EntryId) {
        self.candidate.index.relations_of(id).path.into_iter().for_each(|topic| self.add_path(topic));
    }

    fn add_path(&mut self, topic: TopicId) {
        if self.paths.insert(topic) {
            let routes = self.candidate.index.relations.entries(topic);
            self.ids.extend(routes.filter(|id| !self.candidate.removed.contains(id)));
        }
    }

    /// Returns whether the change needs the whole document, because its scope cannot name the entries that short forms generate.
    pub(super) fn has_short_forms(&self) -> bool {
        self.ids.iter().chain(&self.candidate.removed).any(|id| self.candidate.entry(*id).has_short_forms)
    }

    /// Returns whether one of the `services` has or gets an address that a route has as a short form. That route then depends on the
    /// service and its routes, although it does not name the service.
    fn shares_short_address(
        &self,
        services: &BTreeSet<String>,
        new: &BTreeMap<EntryId, EntryRelations>,
    ) -> bool {
        let index = self.candidate.index;
        let stored = services
            .iter()
            .filter_map(|name| index.find(Section::Services, name))
            .map(|id| index.relations_of(id));
        let mut addresses = stored.chain(new.values()).flat_map(|own| &own.addresses);
        addresses.any(|topic| index.relations.entries(*topic).next().is_some())
    }

    fn is_unaffected(&self, id: EntryId) -> bool {
        !self.ids.contains(&id) && !self.candidate.removed.contains(&id)
    }

    /// Returns the relations that the affected and the removed entries have in the index.
    fn old_relations(&self) -> impl Iterator<Item = &'a EntryRelations> {
        let (index, added) = (self.candidate.index, &self.candidate.added);
        let stored = self.ids.iter().filter(|id| !added.contains_key(id)).chain(&self.candidate.removed);
        stored.map(|id| index.relations_of(*id))
    }

    fn names_in(&self, section: Section) -> BTreeSet<String> {
        let entries = self.ids.iter().chain(&self.candidate.removed).map(|id| self.candidate.entry(*id));
        entries.filter(|entry| entry.section == section).map(|entry| entry.name.to_string()).collect()
    }

    /// Returns whether a topic gains or loses a variant. `new` has the relations of the affected entries.
    fn changes_variants(&self, topic: TopicId, new: &BTreeSet<(TopicId, u64)>) -> bool {
        let relations = &self.candidate.index.relations;
        let remaining =
            relations.representatives(topic, |id| self.is_unaffected(id)).map(|(variant, _)| variant);
        let after: BTreeSet<u64> =
            new.range((topic, 0)..=(topic, u64::MAX)).map(|own| own.1).chain(remaining).collect();
        !relations.representatives(topic, |_| true).map(|(variant, _)| variant).eq(after)
    }

    /// Returns the entries that complete the derived settings of a service: the service itself, and unaffected routes that
    /// represent all its other routes.
    fn context_of(&self, service: &str) -> Vec<EntryId> {
        let representatives = |topic: Topic<'_>| {
            let found =
                self.candidate.index.relations.representatives(topic.id(), |id| self.is_unaffected(id));
            found.map(|(_, id)| id)
        };
        // The host of a health check depends only on whether there is more than one host.
        let routes = representatives(Topic::ServiceHost(service)).take(2);
        let routes = routes.chain(representatives(Topic::ServiceUse(service)));
        let routes = routes.chain(representatives(Topic::ServiceIdentity(service)));
        routes.chain(self.candidate.find(Section::Services, service)).collect()
    }

    /// Validates the affected entries, and extends them until they include all consequences of the change. Returns `None`
    /// if there is a problem, or if the certificates of a listener change.
    pub(super) fn validate(&mut self, validation: Validation<'_>) -> Option<ValidatedExcerpt> {
        let (candidate, mut excerpt) = (self.candidate, Excerpt::new(self.candidate)?);
        excerpt.include(self.ids.iter().copied())?;
        loop {
            if self.has_short_forms() {
                return None;
            }
            let (tree, route_positions) = excerpt.entry_tree();
            let settings = Some(&candidate.index.parsed_settings);
            let (document, warnings) = match validation {
                Validation::Submitted => {
                    check::read_excerpt(&tree, Report::default(), &mut Resolver::offline(), settings)
                }
                Validation::Stored(lookup) => check::resolve_tree(&tree, lookup, settings),
            }
            .ok()?;
            let finder = RelationFinder::new(&document);
            let relations = self
                .ids
                .iter()
                .map(|id| Some((*id, finder.find(candidate.entry(*id), excerpt.value(*id)?)?)));
            let relations: BTreeMap<_, _> = relations.collect::<Option<_>>()?;
            let topics = relations.values().flat_map(|own| &own.topics).copied().collect();
            let (mut services, mut hosts) = (self.names_in(Section::Services), BTreeSet::new());
            for own in self.old_relations().chain(relations.values()) {
                services.extend(own.services.iter().map(ToString::to_string));
                hosts.extend(own.certified_host);
            }
            if hosts.into_iter().any(|host| self.changes_variants(host, &topics))
                || self.shares_short_address(&services, &relations)
            {
                return None;
            }
            let sizes = (self.ids.len(), excerpt.ids().len());
            self.add_routes_with_other_identities(&services, &topics);
            excerpt.include(self.ids.iter().copied())?;
            excerpt.include(services.iter().flat_map(|service| self.context_of(service)))?;
            if sizes == (self.ids.len(), excerpt.ids().len()) {
                let warnings =
                    warnings.into_iter().map(|own| locate_in_document(own, &route_positions)).collect();
                let examined = excerpt.ids().filter(|id| !candidate.added.contains_key(id));
                let examined = examined.chain(candidate.removed.iter().copied()).collect();
                let scope = self.scope(services, &document);
                return Some(ValidatedExcerpt { document, scope, warnings, relations, examined });
            }
        }
    }

    /// Adds all routes of each service whose identity headers change, because these routes must remove those headers.
    fn add_routes_with_other_identities(
        &mut self,
        services: &BTreeSet<String>,
        new: &BTreeSet<(TopicId, u64)>,
    ) {
        let changed: Vec<_> = services
            .iter()
            .filter(|name| self.changes_variants(Topic::ServiceIdentity(name).id(), new))
            .collect();
        let relations = &self.candidate.index.relations;
        for service in changed {
            relations.entries(Topic::ServiceUse(service).id()).for_each(|id| self.add_stored_route(id));
        }
    }

    fn scope(&self, services: BTreeSet<String>, document: &Document) -> ChangeScope {
        let routed = document.routes.iter().flat_map(Route::services);
        let streamed = document.listeners.values().flat_map(Listener::services);
        let remaining = document.services.keys().chain(routed).chain(streamed);
        ChangeScope {
            routes: self.names_in(Section::Routes),
            remaining_services: remaining
                .filter(|name| services.contains(declared_name(name)))
                .cloned()
                .collect(),
            services,
            policies: self.names_in(Section::Policies),
            budgets: self.names_in(Section::Budgets),
        }
    }
}

impl ChangeScope {
    fn contains(&self, SecretReference { section, entry, .. }: &SecretReference) -> bool {
        match Section::from_key(section) {
            Some(Section::Services) => self.services.contains(entry),
            Some(Section::Routes) => self.routes.contains(entry),
            Some(Section::Policies) => self.policies.contains(entry),
            Some(Section::Budgets) => self.budgets.contains(entry),
            None => false,
        }
    }
}

impl DocumentChange {
    pub(super) fn new(candidate: Candidate<'_>, validated: ValidatedExcerpt) -> Self {
        let ValidatedExcerpt { mut document, scope, warnings, relations, examined } = validated;
        document.routes.retain(|route| scope.routes.contains(&route.name));
        let changed = candidate.added.keys().chain(&candidate.removed);
        let parts = changed.map(|id| Arc::clone(&candidate.entry(*id).part)).collect();
        let Candidate { index, sections, removed, added, reformatted: mut written, totals, .. } = candidate;
        let disowns_entries = added.values().any(|(entry, _)| {
            let old = index.find(entry.section, &entry.name).map(|id| index.entry(id));
            &*entry.part == DEFAULT_PART && old.is_some_and(|old| old.part != entry.part)
        });
        let free_ids_taken = added.len();
        written.extend(added.into_iter().map(|(id, (entry, _))| (id, entry)));
        let update = IndexUpdate { sections, removed, written, relations, free_ids_taken, totals };
        Self { document, scope, warnings, update, disowns_entries, parts, examined }
    }

    /// Checks the size of each part and of the whole document after the change.
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check_sizes(&self) -> Result<(), Problem> {
        self.update.totals.check_sizes()
    }

    /// Returns whether a service, route, policy or budget belongs to a named part after the change.
    #[must_use]
    pub fn has_named_parts(&self) -> bool {
        self.update.totals.has_named_parts()
    }

    /// Updates the references of the old document to those of the new document.
    pub fn update_secret_references(&self, references: &mut SecretReferences) {
        references.0.retain(|own| !self.scope.contains(own));
        references.0.extend(self.changed_secret_references().cloned());
    }

    /// Returns the references to stored secrets in the entries of the scope.
    pub fn changed_secret_references(&self) -> impl Iterator<Item = &SecretReference> {
        self.document.secrets.0.iter().filter(|own| self.scope.contains(own))
    }
}

impl DocumentIndex {
    /// Validates the document that results from `splices`, which must be in ascending order. Returns `None` if the document
    /// has a problem, or if the change cannot be validated without the whole document.
    #[must_use]
    pub fn change(&self, splices: &[TextSplice], validation: Validation<'_>) -> Option<DocumentChange> {
        let candidate = Candidate::new(self, splices)?;
        let validated = AffectedEntries::new(&candidate)?.validate(validation)?;
        Some(DocumentChange::new(candidate, validated))
    }

    /// Returns two small, valid documents: the entries that `change` concerns, before and after its `splices`. Both route
    /// the requests for `hosts` as the whole documents do.
    #[must_use]
    pub fn excerpts_around<'a>(
        &self,
        splices: &[TextSplice],
        change: &DocumentChange,
        hosts: impl Iterator<Item = &'a str>,
    ) -> Option<[String; 2]> {
        let mut topics = BTreeSet::new();
        for host in hosts.map(str::to_ascii_lowercase) {
            let wider = parent_domains(&host).map(|parent| HostPattern::Wildcard(parent.into()));
            let patterns = wider.chain([HostPattern::Exact(host.clone()), HostPattern::Any]);
            topics.extend(patterns.map(|pattern| Topic::HostOwner(&pattern).id()));
        }
        self.excerpts_with(splices, change, &topics)
    }

    /// Returns the entries that `change` concerns and those of `topics`, before and after its `splices`.
    pub(super) fn excerpts_with(
        &self,
        splices: &[TextSplice],
        change: &DocumentChange,
        topics: &BTreeSet<TopicId>,
    ) -> Option<[String; 2]> {
        let text = |splices| {
            let candidate = Candidate::new(self, splices)?;
            let mut excerpt = Excerpt::new(&candidate)?;
            excerpt.include(change.examined.iter().chain(candidate.added.keys()).copied())?;
            excerpt.include(topics.iter().flat_map(|topic| self.relations.entries(*topic)))?;
            Some(excerpt.document_text())
        };
        Some([text(&[])?, text(splices)?])
    }
}
