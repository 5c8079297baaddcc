//! An index of the Docker container labels that the cluster stores. The index decides which definition
//! applies when several containers define the same router, service or middleware.
//!
//! A label set is all the routing labels of one container, identified by their hash (digest). Containers with
//! identical labels share one [`Entry`]. In a conflict, older labels win over newer labels as long as their
//! container runs or may restart, so that a new container cannot break working routes. Within one Docker
//! Compose service the newer labels win once they are healthy, so that a redeployment takes effect.
//!
//! Containers that run on different machines and have different rules never conflict, because each machine
//! would have its own Traefik.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use gogate_cluster::{Cluster, state::State};
use gogate_config::docker::DERIVED_ROUTES_SINCE;

use super::{
    labels::{Labels, Middleware},
    names::{self, document_name},
    records::{self, Record},
};
use crate::secrets::Secrets;

#[derive(Debug, Default)]
pub(super) struct LabelCatalog {
    /// Container labels are kept in the cluster's secret store. This is the store's revision at the last
    /// successful refresh.
    revision: u64,
    /// Whether the cluster's storage format lets each node derive the routes. Until then, labels must be
    /// interpreted as the nodes of the previous release interpret them.
    pub(super) derives_routes: bool,
    /// Maps the name of each secret that contains container labels to the secret's revision and the size of
    /// the labels in bytes.
    stored: BTreeMap<Arc<str>, (u64, usize)>,
    bytes: usize,
    entries: BTreeMap<String, Entry>,
    /// An index for finding conflicts between containers. Maps each router, rule, service or middleware to
    /// the hashes of the container labels that define it.
    defining_digests: BTreeMap<(DefinitionKind, String), BTreeSet<String>>,
}

/// One distinct set of container labels, which containers on several Docker engines may share.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) digest: String,
    pub(super) labels: Arc<Labels>,
    pub(super) rules_hash: String,
    /// Each Docker engine's copy of these container labels, as (storage revision, record), keyed by engine
    /// id. The map is never empty.
    pub(super) records: BTreeMap<String, (u64, Record)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DefinitionKind {
    Router,
    Middleware,
    /// A middleware's name together with its options.
    MiddlewareVariant,
    Service,
    /// A router's matching rule, such as ``Host(`example.com`)``.
    Rule,
}

/// The changes to container labels that [`LabelCatalog::refresh`] found.
#[derive(Debug, Default)]
pub(super) struct LabelChanges {
    /// The hashes of the container labels that changed. Labels of other containers are included if they
    /// define the same router, rule or service, because a conflict may now have a different winner.
    pub(super) digests: BTreeSet<String>,
    /// Whether the routes must be regenerated from the container labels. Stopping or restarting a container
    /// requires this only if another container defines the same router, service or middleware.
    pub(super) needs_route_rebuild: bool,
    pub(super) has_removals: bool,
}

fn defined_names(labels: &Labels) -> impl Iterator<Item = (DefinitionKind, String)> {
    let routers = labels.routers.iter();
    let routers = routers
        .flat_map(|(name, router)| [(DefinitionKind::Router, name), (DefinitionKind::Rule, &router.rule)]);
    let middlewares = labels.middlewares.keys().map(|name| (DefinitionKind::Middleware, name));
    let services = labels.services.keys().map(|name| (DefinitionKind::Service, name));
    let variants = labels.middlewares.iter().map(middleware_variant);
    routers.chain(middlewares).chain(services).map(|(kind, name)| (kind, name.clone())).chain(variants)
}

fn middleware_variant((name, middleware): (&String, &Middleware)) -> (DefinitionKind, String) {
    (DefinitionKind::MiddlewareVariant, format!("{name} {middleware:?}"))
}

/// Normalizes a Traefik-style reference to a service or middleware: `NAME`, `NAME@docker` or `NAME@swarm`.
/// Returns `None` for any other suffix, such as `@file`, because container labels do not define those.
pub(super) fn name_in_docker_provider(reference: &str) -> Option<String> {
    match reference.rsplit_once('@') {
        None => Some(document_name(reference)),
        Some((name, "docker" | "swarm")) => Some(document_name(name)),
        Some(_) => None,
    }
}

impl LabelCatalog {
    /// Reloads the container labels that have changed in the cluster, and notes them in `changed`. After an
    /// error, some labels remain out of date.
    pub(super) fn refresh(
        &mut self,
        cluster: &Cluster,
        secrets: &Secrets,
        changed: &mut LabelChanges,
    ) -> Result<(), String> {
        if !self.derives_routes && cluster.read(State::format) >= DERIVED_ROUTES_SINCE {
            self.derives_routes = true;
            changed.digests.extend(self.entries.keys().cloned());
            changed.needs_route_rebuild |= !self.entries.is_empty();
        }
        let (revision, names) =
            cluster.read(|state| (state.sealed().revision(), self.changed_label_secret_names(state)));
        let mut has_later_record = false;
        for name in names {
            let loaded = records::load_label_set(secrets, &name).map_err(|_| {
                secrets.problem().unwrap_or_else(|| "labels of a newer gogate cannot be read".into())
            })?;
            has_later_record |= loaded.as_ref().is_some_and(|(own, _)| *own > revision);
            self.update_label_set(name, loaded, changed);
        }
        self.revision = revision;
        // A record that was written during the load must be covered by `revision`. Otherwise the leader would announce
        // a revision below the record's, and the container that waits for that announcement would never be registered.
        if has_later_record { self.refresh(cluster, secrets, changed) } else { Ok(()) }
    }

    /// Returns the names of the secrets with container labels that were added, removed or updated since the
    /// last refresh.
    fn changed_label_secret_names(&self, state: &State) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        if state.sealed().revision() == self.revision {
            return names;
        }
        let from = (Bound::Included(records::SECRET_NAME_PREFIX), Bound::Unbounded);
        let all = state.sealed().values().range::<str, _>(from);
        let mut known = self.stored.iter().peekable();
        for (name, value) in all.take_while(|(name, _)| name.starts_with(records::SECRET_NAME_PREFIX)) {
            // Skip a secret that has not changed since the last refresh. Comparing revisions is enough,
            // because every write to the secret store gets a unique revision.
            if known.next_if(|(_, (revision, _))| *revision == value.revision).is_some() {
                continue;
            }
            while let Some((removed, _)) = known.next_if(|(own, _)| *own < name) {
                names.push(removed.clone());
            }
            let same = known.next_if(|(own, _)| *own == name);
            if same.is_none_or(|(_, (revision, _))| *revision != value.revision) {
                names.push(name.clone());
            }
        }
        names.extend(known.map(|(removed, _)| removed.clone()));
        names
    }

    pub(super) fn update_label_set(
        &mut self,
        name: Arc<str>,
        loaded: Option<(u64, Record)>,
        changed: &mut LabelChanges,
    ) {
        let Some((engine, digest)) = records::split_record_name(&name) else { return };
        let before =
            self.entries.get(digest).map(|entry| (entry.labels.clone(), entry.conflict_precedence()));
        let size =
            loaded.as_ref().map(|(revision, record)| (*revision, records::digest_and_size(&record.labels).1));
        if let Some((revision, record)) = loaded {
            let labels = record.labels.clone();
            let new = || Entry {
                digest: digest.to_owned(),
                rules_hash: labels.rules_hash(),
                labels,
                records: BTreeMap::new(),
            };
            let entry = self.entries.entry(digest.to_owned()).or_insert_with(new);
            entry.records.insert(engine.to_owned(), (revision, record));
            for key in defined_names(&entry.labels) {
                self.defining_digests.entry(key).or_default().insert(digest.to_owned());
            }
        } else if let Some(entry) = self.entries.get_mut(digest) {
            entry.records.remove(engine);
            if entry.records.is_empty() {
                self.remove_entry(digest);
                changed.has_removals = true;
            }
        }
        let after = self.entries.get(digest).map(|entry| (entry.labels.clone(), entry.conflict_precedence()));
        changed.digests.insert(digest.to_owned());
        let [was, is] = [&before, &after].map(|entry| entry.as_ref().map(|(_, precedence)| *precedence));
        if let Some((labels, _)) = after.or(before).filter(|_| was != is) {
            let only_started_or_stopped = was.map(|(since, _)| since) == is.map(|(since, _)| since);
            changed.needs_route_rebuild |= !only_started_or_stopped;
            self.mark_entries_sharing_names_as_changed(digest, &labels, changed);
        }
        self.bytes -= self.stored.remove(&name).map_or(0, |(_, bytes)| bytes);
        self.bytes += size.map_or(0, |(_, bytes)| bytes);
        self.stored.extend(size.map(|size| (name, size)));
    }

    fn remove_entry(&mut self, digest: &str) {
        let Some(entry) = self.entries.remove(digest) else { return };
        for key in defined_names(&entry.labels) {
            let Some(defining_digests) = self.defining_digests.get_mut(&key) else { continue };
            defining_digests.remove(digest);
            if defining_digests.is_empty() {
                self.defining_digests.remove(&key);
            }
        }
    }

    fn mark_entries_sharing_names_as_changed(
        &self,
        digest: &str,
        labels: &Labels,
        changed: &mut LabelChanges,
    ) {
        let count = |key: &(DefinitionKind, String)| self.defining_digests.get(key).map_or(0, BTreeSet::len);
        let has_other_variant = |own: (&String, &Middleware)| {
            count(&(DefinitionKind::Middleware, own.0.clone())) != count(&middleware_variant(own))
        };
        changed.needs_route_rebuild |= labels.middlewares.iter().any(has_other_variant);
        for (kind, name) in defined_names(labels) {
            if matches!(kind, DefinitionKind::Middleware | DefinitionKind::MiddlewareVariant) {
                continue;
            }
            for other in self.entries_defining(kind, &name).filter(|other| other.digest != digest) {
                changed.needs_route_rebuild = true;
                changed.digests.insert(other.digest.clone());
            }
        }
    }

    /// Returns the revision of the cluster's secret store from which the container labels were last loaded.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Checks whether containers with different labels define the same service as `entry`. If so, returns the
    /// secret store revision of the latest write to any of these labels, including those of `entry`.
    ///
    /// The containers of `entry` must not be registered until the routes include that write. Otherwise,
    /// another container's route to the shared service could reach them without the authentication that their
    /// own labels require.
    pub(super) fn latest_revision_sharing_service(&self, entry: &Entry) -> Option<u64> {
        let candidates = entry
            .labels
            .services
            .keys()
            .flat_map(|name| self.entries_defining(DefinitionKind::Service, name));
        let others: Vec<&Entry> = candidates.filter(|other| other.digest != entry.digest).collect();
        let records = others.iter().flat_map(|other| other.records.values().chain(entry.records.values()));
        records.map(|(revision, _)| *revision).max()
    }

    /// Returns how many sets of container labels the cluster stores, and their total size in bytes.
    pub(super) fn label_set_count_and_bytes(&self) -> (usize, usize) {
        (self.stored.len(), self.bytes)
    }

    pub(super) fn get(&self, digest: &str) -> Option<&Entry> {
        self.entries.get(digest)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub(super) fn entries_defining(
        &self,
        kind: DefinitionKind,
        name: &str,
    ) -> impl Iterator<Item = &Entry> + Clone + use<'_> {
        let digests = self.defining_digests.get(&(kind, name.to_owned())).into_iter().flatten();
        digests.filter_map(|digest| self.entries.get(digest))
    }

    /// Chooses whose labels apply when several containers define the router, service or middleware `name`.
    /// The result may run on any machine; see [`Self::definition_for`].
    pub(super) fn winning_definition(&self, kind: DefinitionKind, name: &str) -> Option<&Entry> {
        self.winner_among(self.entries_defining(kind, name), kind, name)
    }

    fn winner_among<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Entry> + Clone,
        kind: DefinitionKind,
        name: &str,
    ) -> Option<&'a Entry> {
        let first = candidates.clone().min_by_key(|entry| (!entry.holds_names(), entry.since_ms()))?;
        let related = candidates.filter(|other| self.share_names(first, other));
        let winner = first.newest_of_same_compose_service(related.clone());
        if winner.is_serving() {
            return Some(winner);
        }
        let substitutes =
            related.filter(|other| other.is_serving() && other.has_same_definition(winner, kind, name));
        Some(substitutes.min_by_key(|other| other.since_ms()).unwrap_or(winner))
    }

    /// Returns the labels that define `name` for `entry`. That is the cluster-wide `winner`, unless the winner
    /// belongs to another machine and the machine of `entry` has its own definition.
    pub(super) fn definition_for<'a>(
        &'a self,
        entry: &Entry,
        winner: &'a Entry,
        kind: DefinitionKind,
        name: &str,
    ) -> &'a Entry {
        let is_equivalent =
            kind == DefinitionKind::Middleware && entry.has_same_definition(winner, kind, name);
        if is_equivalent || self.share_names(entry, winner) {
            return winner;
        }
        let related = self.entries_defining(kind, name).filter(|other| self.share_names(entry, other));
        self.winner_among(related, kind, name).unwrap_or(winner)
    }

    /// Returns whether equal names in two sets of labels refer to the same router, service or middleware.
    pub(super) fn share_names(&self, one: &Entry, other: &Entry) -> bool {
        !self.derives_routes
            || one.rules_hash == other.rules_hash
            || one.records.keys().any(|engine| other.records.contains_key(engine))
    }

    /// Returns the container labels that define the middleware `name`, for use by other containers that only
    /// refer to it. Stopped containers are considered too, so that a middleware cannot be taken over while
    /// its container restarts.
    pub(super) fn middleware_owner(&self, name: &str) -> Option<&Entry> {
        let candidates = self.entries_defining(DefinitionKind::Middleware, name);
        let first = candidates.clone().min_by_key(|entry| entry.since_ms())?;
        Some(first.newest_of_same_compose_service(candidates))
    }

    /// Returns the services for which `entry` lost a naming conflict with another container's labels. The
    /// containers of `entry` must not be registered in these services, because they would receive the other
    /// container's requests.
    pub(super) fn services_blocked_by_conflicts(&self, entry: &Entry) -> BTreeSet<String> {
        let Labels { routers, services, .. } = &*entry.labels;
        let rival = |kind, name: &str| {
            let winner = self.definition_for(entry, self.winning_definition(kind, name)?, kind, name);
            (!winner.is_same_compose_service(entry)).then_some(winner)
        };
        let by_service = services.iter().filter(|(name, own)| {
            rival(DefinitionKind::Service, name)
                .is_some_and(|rival| rival.labels.services.get(*name) != Some(*own))
        });
        let by_router = routers.iter().filter_map(|(name, own)| {
            let rival = rival(DefinitionKind::Router, name)
                .filter(|rival| rival.labels.routers.get(name) != Some(own))?;
            name_in_docker_provider(&own.service)
                .filter(|service| rival.labels.services.contains_key(service))
        });
        by_service
            .map(|(name, _)| name.clone())
            .chain(by_router)
            .map(|name| names::http_service_name(&name))
            .collect()
    }
}

impl Entry {
    pub(super) fn is_present(&self) -> bool {
        self.records.values().any(|(_, record)| record.is_present)
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.records.values().map(|(_, record)| record.since_ms).min().unwrap_or(0)
    }

    /// Returns whether a container with these labels can receive requests.
    pub(super) fn is_serving(&self) -> bool {
        self.records.values().any(|(_, record)| record.is_serving())
    }

    pub(super) fn holds_names(&self) -> bool {
        self.records.values().any(|(_, record)| record.is_present || record.may_restart)
    }

    /// Returns the age of the labels, and the other properties that decide conflicts.
    fn conflict_precedence(&self) -> (u64, (bool, bool, bool, usize)) {
        (self.since_ms(), (self.holds_names(), self.is_present(), self.is_serving(), self.records.len()))
    }

    fn has_same_definition(&self, other: &Self, kind: DefinitionKind, name: &str) -> bool {
        let (own, other) = (&self.labels, &other.labels);
        match kind {
            DefinitionKind::Router => own.routers.get(name) == other.routers.get(name),
            DefinitionKind::Middleware => own.middlewares.get(name) == other.middlewares.get(name),
            DefinitionKind::Service => own.services.get(name) == other.services.get(name),
            DefinitionKind::Rule | DefinitionKind::MiddlewareVariant => true,
        }
    }

    /// Returns the name of a container with these labels, preferring one that is running.
    pub(super) fn container(&self) -> &str {
        let records = self.records.values().map(|(_, record)| record);
        records.min_by_key(|record| !record.is_present).map_or("", |record| &record.container)
    }

    /// Returns whether two containers have identical labels or belong to the same Docker Compose service.
    pub(super) fn is_same_compose_service(&self, other: &Self) -> bool {
        self.digest == other.digest
            || self.labels.compose.is_some() && self.labels.compose == other.labels.compose
    }

    /// Returns the labels of the latest deployment of this Docker Compose service. Healthy containers are
    /// preferred, and then running containers.
    fn newest_of_same_compose_service<'a>(&'a self, all: impl Iterator<Item = &'a Self>) -> &'a Self {
        let versions = all.filter(|other| other.is_same_compose_service(self));
        versions
            .max_by_key(|other| (other.is_serving(), other.is_present(), other.since_ms()))
            .unwrap_or(self)
    }
}
