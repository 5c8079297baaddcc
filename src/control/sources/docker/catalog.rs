//! The labels of all engines, as this node last read their records, and whose definition of a name counts.
//!
//! Equal labels are one [`Entry`]. Where entries define a name differently, one with a running container comes before one
//! without, and then the older one: a newcomer cannot break what works. Within one service of compose it is the newer one, which
//! replaces the other. Invariant: a change reads the records that changed, and no others.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use gogate_cluster::{Cluster, state::State};

use super::{
    labels::Labels,
    names::{self, plain},
    records::{self, Record},
};
use crate::control::secrets::Secrets;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// Of all secrets, when they were read.
    revision: u64,
    /// The name of each record, its revision and its size.
    stored: BTreeMap<Arc<str>, (u64, usize)>,
    bytes: usize,
    entries: BTreeMap<String, Entry>,
    /// The digests of those that define a name.
    holders: BTreeMap<(Kind, String), BTreeSet<String>>,
}

/// The records with one digest.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) digest: String,
    pub(super) labels: Arc<Labels>,
    /// By engine, with the revision; never empty.
    pub(super) records: BTreeMap<String, (u64, Record)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Router,
    Middleware,
    Service,
    /// The text of a router's rule.
    Rule,
}

/// What [`Catalog::refresh`] found.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// Those whose records changed, and those that share a router or a service with them.
    pub(super) digests: BTreeSet<String>,
    /// Whether routes may differ. They do not when labels that concern no others stop or start again.
    pub(super) concerns_routes: bool,
    pub(super) has_removals: bool,
}

fn defined(labels: &Labels) -> impl Iterator<Item = (Kind, String)> {
    let routers = labels.routers.iter();
    let routers = routers.flat_map(|(name, router)| [(Kind::Router, name), (Kind::Rule, &router.rule)]);
    let middlewares = labels.middlewares.keys().map(|name| (Kind::Middleware, name));
    let services = labels.services.keys().map(|name| (Kind::Service, name));
    routers.chain(middlewares).chain(services).map(|(kind, name)| (kind, name.clone()))
}

/// The name of what containers define; none: `NAME@file` and the like.
pub(super) fn local(reference: &str) -> Option<String> {
    match reference.rsplit_once('@') {
        None => Some(plain(reference)),
        Some((name, "docker" | "swarm")) => Some(plain(name)),
        Some(_) => None,
    }
}

// === impl Catalog ===

impl Catalog {
    /// Reads what has changed, and adds that to `changed`. After an error, some records are not as the cluster has them.
    pub(super) fn refresh(
        &mut self,
        cluster: &Cluster,
        secrets: &Secrets,
        changed: &mut Changed,
    ) -> Result<(), String> {
        let (revision, names) = cluster.read(|state| (state.sealed().revision(), self.differences(state)));
        for name in names {
            let loaded = records::load(secrets, &name);
            if loaded.is_none() && secrets.revision(&name).is_some() {
                return Err(secrets
                    .problem()
                    .unwrap_or_else(|| "labels of a newer gogate cannot be read".into()));
            }
            self.set(name, loaded, changed);
        }
        self.revision = revision;
        Ok(())
    }

    /// The names of the records that came, went or changed.
    fn differences(&self, state: &State) -> Vec<Arc<str>> {
        let mut names = Vec::new();
        if state.sealed().revision() == self.revision {
            return names;
        }
        let from = (Bound::Included(records::PREFIX), Bound::Unbounded);
        let all = state.sealed().values().range::<str, _>(from);
        let mut known = self.stored.iter().peekable();
        for (name, value) in all.take_while(|(name, _)| name.starts_with(records::PREFIX)) {
            // No two records have one revision.
            if known.next_if(|(_, (revision, _))| *revision == value.revision).is_some() {
                continue;
            }
            while let Some((gone, _)) = known.next_if(|(own, _)| *own < name) {
                names.push(gone.clone());
            }
            let same = known.next_if(|(own, _)| *own == name);
            if same.is_none_or(|(_, (revision, _))| *revision != value.revision) {
                names.push(name.clone());
            }
        }
        names.extend(known.map(|(gone, _)| gone.clone()));
        names
    }

    pub(super) fn set(&mut self, name: Arc<str>, loaded: Option<(u64, Record)>, changed: &mut Changed) {
        let Some((engine, digest)) = records::split(&name) else { return };
        let before = self.entries.get(digest).map(|entry| (entry.labels.clone(), entry.standing()));
        let size = loaded.as_ref().map(|(revision, record)| (*revision, records::digest(&record.labels).1));
        if let Some((revision, record)) = loaded {
            let labels = record.labels.clone();
            let new = || Entry { digest: digest.to_owned(), labels, records: BTreeMap::new() };
            let entry = self.entries.entry(digest.to_owned()).or_insert_with(new);
            entry.records.insert(engine.to_owned(), (revision, record));
            for key in defined(&entry.labels) {
                self.holders.entry(key).or_default().insert(digest.to_owned());
            }
        } else if let Some(entry) = self.entries.get_mut(digest) {
            entry.records.remove(engine);
            if entry.records.is_empty() {
                self.forget(digest);
                changed.has_removals = true;
            }
        }
        let after = self.entries.get(digest).map(|entry| (entry.labels.clone(), entry.standing()));
        changed.digests.insert(digest.to_owned());
        let [was, is] = [&before, &after].map(|entry| entry.as_ref().map(|(_, standing)| *standing));
        if let Some((labels, _)) = after.or(before).filter(|_| was != is) {
            let is_flip = was.map(|(since, _)| since) == is.map(|(since, _)| since);
            changed.concerns_routes |= !is_flip;
            self.note_neighbours(digest, &labels, changed);
        }
        self.bytes -= self.stored.remove(&name).map_or(0, |(_, bytes)| bytes);
        self.bytes += size.map_or(0, |(_, bytes)| bytes);
        self.stored.extend(size.map(|size| (name, size)));
    }

    fn forget(&mut self, digest: &str) {
        let Some(entry) = self.entries.remove(digest) else { return };
        for key in defined(&entry.labels) {
            let Some(holders) = self.holders.get_mut(&key) else { continue };
            holders.remove(digest);
            if holders.is_empty() {
                self.holders.remove(&key);
            }
        }
    }

    fn note_neighbours(&self, digest: &str, labels: &Labels, changed: &mut Changed) {
        for (kind, name) in defined(labels) {
            for other in self.holders(kind, &name).filter(|other| other.digest != digest) {
                if kind == Kind::Middleware {
                    changed.concerns_routes |=
                        other.labels.middlewares.get(&name) != labels.middlewares.get(&name);
                } else {
                    changed.concerns_routes = true;
                    changed.digests.insert(other.digest.clone());
                }
            }
        }
    }

    /// Of all secrets, when they were last read.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// The revision of the last change among the entries that have a service of this one; none: it shares no service. Until the
    /// document has that change, the routes of another entry may lead to the service, without the logins of this one.
    pub(super) fn shared_until(&self, entry: &Entry) -> Option<u64> {
        let holders = entry.labels.services.keys().flat_map(|name| self.holders(Kind::Service, name));
        let others: Vec<&Entry> = holders.filter(|other| other.digest != entry.digest).collect();
        let records = others.iter().flat_map(|other| other.records.values().chain(entry.records.values()));
        records.map(|(revision, _)| *revision).max()
    }

    /// How many records there are, and their bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.stored.len(), self.bytes)
    }

    pub(super) fn get(&self, digest: &str) -> Option<&Entry> {
        self.entries.get(digest)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub(super) fn holders(&self, kind: Kind, name: &str) -> impl Iterator<Item = &Entry> + Clone + use<'_> {
        let digests = self.holders.get(&(kind, name.to_owned())).into_iter().flatten();
        digests.filter_map(|digest| self.entries.get(digest))
    }

    /// Whose definition of a name counts.
    pub(super) fn winner(&self, kind: Kind, name: &str) -> Option<&Entry> {
        let holders = self.holders(kind, name);
        let first = holders.clone().min_by_key(|entry| (!entry.is_present(), entry.since_ms()))?;
        Some(first.successor(holders))
    }

    /// The same for those who only use a middleware: while its container restarts, no other one takes its place.
    pub(super) fn first_holder(&self, name: &str) -> Option<&Entry> {
        let holders = self.holders(Kind::Middleware, name);
        let first = holders.clone().min_by_key(|entry| entry.since_ms())?;
        Some(first.successor(holders))
    }

    /// The services of the registry that the containers of an entry must not join: there they would get the requests of a
    /// rival's router.
    pub(super) fn withheld(&self, entry: &Entry) -> BTreeSet<String> {
        let Labels { routers, services, .. } = &*entry.labels;
        let rival = |kind, name: &str| self.winner(kind, name).filter(|winner| !winner.is_kin(entry));
        let by_service = services.iter().filter(|(name, own)| {
            rival(Kind::Service, name).is_some_and(|rival| rival.labels.services.get(*name) != Some(*own))
        });
        let by_router = routers.iter().filter_map(|(name, own)| {
            let rival =
                rival(Kind::Router, name).filter(|rival| rival.labels.routers.get(name) != Some(own))?;
            local(&own.service).filter(|service| rival.labels.services.contains_key(service))
        });
        by_service
            .map(|(name, _)| name.clone())
            .chain(by_router)
            .map(|name| names::http_service(&name))
            .collect()
    }
}

// === impl Entry ===

impl Entry {
    pub(super) fn is_present(&self) -> bool {
        self.records.values().any(|(_, record)| record.is_present)
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.records.values().map(|(_, record)| record.since_ms).min().unwrap_or(0)
    }

    fn standing(&self) -> (u64, bool) {
        (self.since_ms(), self.is_present())
    }

    /// The name of one of its containers.
    pub(super) fn container(&self) -> &str {
        let records = self.records.values().map(|(_, record)| record);
        records.min_by_key(|record| !record.is_present).map_or("", |record| &record.container)
    }

    /// Whether both are versions of one service of compose, or the same.
    pub(super) fn is_kin(&self, other: &Self) -> bool {
        self.digest == other.digest
            || self.labels.compose.is_some() && self.labels.compose == other.labels.compose
    }

    /// The newest version of it.
    fn successor<'a>(&'a self, all: impl Iterator<Item = &'a Self>) -> &'a Self {
        let versions = all.filter(|other| other.is_kin(self));
        versions.max_by_key(|other| (other.is_present(), other.since_ms())).unwrap_or(self)
    }
}
