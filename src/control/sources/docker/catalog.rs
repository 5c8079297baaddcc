//! This node's index of the container labels that the cluster stores for all Docker engines. It decides which
//! definition applies when several containers define the same router, service or middleware.
//!
//! Containers with identical labels share one [`Entry`]. An entry with a running container takes precedence,
//! and then the older entry, so that a new container cannot break working routes. Within one Compose service,
//! the newer entry replaces the older. A refresh loads only the labels that changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use gogate_cluster::{Cluster, state::State};

use super::{
    labels::Labels,
    names::{self, document_name},
    records::{self, Record},
};
use crate::control::secrets::Secrets;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The revision of the secret store, which holds the container labels, when they were last loaded.
    revision: u64,
    /// The revision and size in bytes of each secret that stores container labels, by secret name.
    stored: BTreeMap<Arc<str>, (u64, usize)>,
    bytes: usize,
    entries: BTreeMap<String, Entry>,
    /// For each router, rule, service or middleware name, the digests of the label sets that define it.
    holders: BTreeMap<(DefinitionKind, String), BTreeSet<String>>,
}

/// One distinct set of container labels, which containers on several Docker engines may share.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) digest: String,
    pub(super) labels: Arc<Labels>,
    /// The stored copy of these labels and its revision, by Docker engine id. The map is never empty.
    pub(super) records: BTreeMap<String, (u64, Record)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DefinitionKind {
    Router,
    Middleware,
    Service,
    /// The text of a router's rule.
    Rule,
}

/// The changes that [`Catalog::refresh`] found.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// The digests of the label sets that changed, and of those that define the same router, rule or service
    /// as a changed set.
    pub(super) digests: BTreeSet<String>,
    /// Whether the container routes must be rebuilt. A container that merely stops or restarts needs no
    /// rebuild, unless other labels define the same router, service or middleware.
    pub(super) concerns_routes: bool,
    pub(super) has_removals: bool,
}

fn defined_names(labels: &Labels) -> impl Iterator<Item = (DefinitionKind, String)> {
    let routers = labels.routers.iter();
    let routers = routers
        .flat_map(|(name, router)| [(DefinitionKind::Router, name), (DefinitionKind::Rule, &router.rule)]);
    let middlewares = labels.middlewares.keys().map(|name| (DefinitionKind::Middleware, name));
    let services = labels.services.keys().map(|name| (DefinitionKind::Service, name));
    routers.chain(middlewares).chain(services).map(|(kind, name)| (kind, name.clone()))
}

/// Returns the normalized name if `reference` refers to a definition in labels, and `None` for other
/// providers such as `NAME@file`.
pub(super) fn name_in_docker_provider(reference: &str) -> Option<String> {
    match reference.rsplit_once('@') {
        None => Some(document_name(reference)),
        Some((name, "docker" | "swarm")) => Some(document_name(name)),
        Some(_) => None,
    }
}

impl Catalog {
    /// Reloads the container labels that have changed in the cluster, and notes them in `changed`. After an
    /// error, some labels remain out of date.
    pub(super) fn refresh(
        &mut self,
        cluster: &Cluster,
        secrets: &Secrets,
        changed: &mut Changed,
    ) -> Result<(), String> {
        let (revision, names) =
            cluster.read(|state| (state.sealed().revision(), self.changed_label_secret_names(state)));
        for name in names {
            let loaded = records::load_label_set(secrets, &name);
            if loaded.is_none() && secrets.revision(&name).is_some() {
                return Err(secrets
                    .problem()
                    .unwrap_or_else(|| "labels of a newer gogate cannot be read".into()));
            }
            self.update_label_set(name, loaded, changed);
        }
        self.revision = revision;
        Ok(())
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
            // Skip a secret that is already cached. Its name need not be compared, because no two secrets
            // have the same revision.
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
        changed: &mut Changed,
    ) {
        let Some((engine, digest)) = records::split_record_name(&name) else { return };
        let before =
            self.entries.get(digest).map(|entry| (entry.labels.clone(), entry.conflict_precedence()));
        let size =
            loaded.as_ref().map(|(revision, record)| (*revision, records::digest_and_size(&record.labels).1));
        if let Some((revision, record)) = loaded {
            let labels = record.labels.clone();
            let new = || Entry { digest: digest.to_owned(), labels, records: BTreeMap::new() };
            let entry = self.entries.entry(digest.to_owned()).or_insert_with(new);
            entry.records.insert(engine.to_owned(), (revision, record));
            for key in defined_names(&entry.labels) {
                self.holders.entry(key).or_default().insert(digest.to_owned());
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
            let is_flip = was.map(|(since, _)| since) == is.map(|(since, _)| since);
            changed.concerns_routes |= !is_flip;
            self.mark_entries_sharing_names_as_changed(digest, &labels, changed);
        }
        self.bytes -= self.stored.remove(&name).map_or(0, |(_, bytes)| bytes);
        self.bytes += size.map_or(0, |(_, bytes)| bytes);
        self.stored.extend(size.map(|size| (name, size)));
    }

    fn remove_entry(&mut self, digest: &str) {
        let Some(entry) = self.entries.remove(digest) else { return };
        for key in defined_names(&entry.labels) {
            let Some(holders) = self.holders.get_mut(&key) else { continue };
            holders.remove(digest);
            if holders.is_empty() {
                self.holders.remove(&key);
            }
        }
    }

    fn mark_entries_sharing_names_as_changed(&self, digest: &str, labels: &Labels, changed: &mut Changed) {
        for (kind, name) in defined_names(labels) {
            for other in self.entries_defining(kind, &name).filter(|other| other.digest != digest) {
                if kind == DefinitionKind::Middleware {
                    changed.concerns_routes |=
                        other.labels.middlewares.get(&name) != labels.middlewares.get(&name);
                } else {
                    changed.concerns_routes = true;
                    changed.digests.insert(other.digest.clone());
                }
            }
        }
    }

    /// Returns the revision of the secret store, which holds the container labels, when they were last
    /// loaded.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the highest storage revision among `entry` and the other label sets that define one of its
    /// services, or `None` if there are no such sets.
    ///
    /// The containers of `entry` must not be registered until the routes have been rebuilt from that
    /// revision. Otherwise, another container's route could reach them without the authentication that their
    /// labels require.
    pub(super) fn latest_revision_sharing_service(&self, entry: &Entry) -> Option<u64> {
        let holders = entry
            .labels
            .services
            .keys()
            .flat_map(|name| self.entries_defining(DefinitionKind::Service, name));
        let others: Vec<&Entry> = holders.filter(|other| other.digest != entry.digest).collect();
        let records = others.iter().flat_map(|other| other.records.values().chain(entry.records.values()));
        records.map(|(revision, _)| *revision).max()
    }

    /// Returns the number of stored label sets and their total size in bytes.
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
        let digests = self.holders.get(&(kind, name.to_owned())).into_iter().flatten();
        digests.filter_map(|digest| self.entries.get(digest))
    }

    /// Returns the label set whose definition takes effect when several containers define `name`.
    pub(super) fn winner(&self, kind: DefinitionKind, name: &str) -> Option<&Entry> {
        let holders = self.entries_defining(kind, name);
        let first = holders.clone().min_by_key(|entry| (!entry.is_present(), entry.since_ms()))?;
        Some(first.newest_of_same_compose_service(holders))
    }

    /// Returns the label set whose definition of the middleware `name` applies to containers that use the
    /// middleware without defining it. Labels of stopped containers count too, so that no other container can
    /// redefine the middleware during a restart.
    pub(super) fn middleware_owner(&self, name: &str) -> Option<&Entry> {
        let holders = self.entries_defining(DefinitionKind::Middleware, name);
        let first = holders.clone().min_by_key(|entry| entry.since_ms())?;
        Some(first.newest_of_same_compose_service(holders))
    }

    /// Returns the services in which the containers with these labels must not be registered, because they
    /// would receive requests meant for another container's conflicting router.
    pub(super) fn services_blocked_by_conflicts(&self, entry: &Entry) -> BTreeSet<String> {
        let Labels { routers, services, .. } = &*entry.labels;
        let rival = |kind, name: &str| {
            self.winner(kind, name).filter(|winner| !winner.is_same_compose_service(entry))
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

    fn conflict_precedence(&self) -> (u64, bool) {
        (self.since_ms(), self.is_present())
    }

    /// Returns the name of a container with these labels, preferring one that is running.
    pub(super) fn container(&self) -> &str {
        let records = self.records.values().map(|(_, record)| record);
        records.min_by_key(|record| !record.is_present).map_or("", |record| &record.container)
    }

    /// Returns whether two label sets are identical or belong to the same Docker Compose service.
    pub(super) fn is_same_compose_service(&self, other: &Self) -> bool {
        self.digest == other.digest
            || self.labels.compose.is_some() && self.labels.compose == other.labels.compose
    }

    /// Returns the newest label set of the same Docker Compose service, preferring one with a running
    /// container.
    fn newest_of_same_compose_service<'a>(&'a self, all: impl Iterator<Item = &'a Self>) -> &'a Self {
        let versions = all.filter(|other| other.is_same_compose_service(self));
        versions.max_by_key(|other| (other.is_present(), other.since_ms())).unwrap_or(self)
    }
}
