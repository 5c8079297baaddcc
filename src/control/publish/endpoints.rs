//! Keeps the endpoints of the table in force as the registry and DNS have them.
//!
//! Invariants: nothing here waits for a document to be compiled; a change touches the services that it concerns and no other;
//! a new table gets the endpoints of the moment at which it comes into force, whenever it was compiled: those of the table
//! before where a service is unchanged. Neighbours: `publish`
//! says what changed, and brings new tables.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{ChangeKind, Instance},
};
use tokio::sync::Mutex;

use super::compile;
use crate::{
    control::sources::dns::Discovery,
    proxy::{Proxy, PublishError, Reserved, RoutingTable},
};

pub(super) struct Endpoints {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    discovery: Discovery,
    /// Those of the table in force. Held from reading the registry until the table has it, so that nothing older follows.
    services: Mutex<Arc<BTreeSet<String>>>,
}

/// Whose endpoints are to be looked at.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// Those of every service.
    pub(super) all: bool,
    /// Those that have names.
    pub(super) named: bool,
    services: BTreeSet<String>,
    /// Registered again as they were, which some clients do in place of heartbeats.
    repeated: Vec<Arc<Instance>>,
}

// === impl Changed ===

impl Changed {
    pub(super) fn add(&mut self, change: &ChangeKind) {
        match change {
            ChangeKind::Registered(instance)
            | ChangeKind::Deregistered(instance)
            | ChangeKind::Expired(instance) => self.touch(&instance.name),
            ChangeKind::Updated { was, now } if was.held.is_some() && now.held.is_some() => {}
            ChangeKind::Updated { was, now } if is_same_endpoint(was, now) => self.repeated.push(now.clone()),
            ChangeKind::Updated { was, now } => {
                self.touch(&was.name);
                self.touch(&now.name);
            }
            ChangeKind::Reset => self.all = true,
            ChangeKind::Checked(_) => {}
            ChangeKind::Document(_) | ChangeKind::Staged(_) | ChangeKind::Refused(_) => {}
        }
    }

    fn touch(&mut self, service: &str) {
        if !self.services.contains(service) {
            self.services.insert(service.to_owned());
        }
    }
}

fn is_same_endpoint(was: &Instance, now: &Instance) -> bool {
    (&was.name, &was.address, was.weight, was.held.is_some())
        == (&now.name, &now.address, now.weight, now.held.is_some())
        && (&was.tags, &was.metadata) == (&now.tags, &now.metadata)
}

/// Those of `services` that instances of this name may be endpoints of: the service itself, and its subsets.
fn with_subsets<'a>(
    services: &'a BTreeSet<String>,
    name: &str,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let prefix = format!("{name}[");
    let subsets = services.range(prefix.clone()..).take_while(move |subset| subset.starts_with(&prefix));
    services.get(name).into_iter().chain(subsets)
}

// === impl Endpoints ===

impl Endpoints {
    pub(super) fn new(cluster: Cluster, proxy: Arc<Proxy>, discovery: Discovery) -> Self {
        Self { cluster, proxy, discovery, services: Mutex::default() }
    }

    /// Swaps the endpoints of those services that changed and that requests are sent to; false if there are none.
    pub(super) async fn publish(&self, mut changed: Changed) -> bool {
        let in_force = self.services.lock().await;
        let before = self.proxy.table();
        for instance in std::mem::take(&mut changed.repeated) {
            let Instance { id, name, address, epoch, tags, metadata, .. } = &*instance;
            let is_checked = self.cluster.read(|state| state.registry().is_checked(id));
            let has_it =
                |service: &&String| before.subset_of(service).is_none_or(|subset| subset.has(tags, metadata));
            let mut services = with_subsets(&in_force, name).filter(has_it);
            if !services.all(|service| before.note_registration(service, address, *epoch, is_checked)) {
                changed.touch(name);
            }
        }
        if changed.named {
            changed.services.extend(before.names().into_values().flatten());
        }
        let services: BTreeSet<&String> = match changed.all {
            true => in_force.iter().collect(),
            false => changed.services.iter().flat_map(|name| with_subsets(&in_force, name)).collect(),
        };
        if services.is_empty() {
            return false;
        }
        let registered = self.cluster.read(|state| {
            compile::registered(state.registry(), services.iter().copied(), |name| before.subset_of(name))
        });
        let change = |table: RoutingTable| {
            let table = table.with_names(self.discovery.names());
            registered
                .into_iter()
                .fold(table, |table, (service, endpoints)| table.with_endpoints(&service, endpoints))
        };
        self.proxy.publish_endpoints(change).await;
        let now = self.proxy.table();
        if services.iter().any(|service| before.names_of(service) != now.names_of(service)) {
            self.discovery.follow(now.names()).await;
        }
        true
    }

    /// Puts the table of another document into force, which sends requests to `services`.
    pub(super) async fn put_in_force(
        &self,
        table: RoutingTable,
        reserved: Reserved,
        services: Arc<BTreeSet<String>>,
    ) -> Result<(), PublishError> {
        let mut in_force = self.services.lock().await;
        let before = self.proxy.table();
        let changed: Vec<&String> =
            services.iter().filter(|name| table.differs_from(&before, name)).collect();
        let registered = self
            .cluster
            .read(|state| compile::registered(state.registry(), changed, |name| table.subset_of(name)));
        let table = table.with_names(self.discovery.names()).following(&before, &registered);
        self.proxy.publish_reserved(table, reserved).await?;
        *in_force = services;
        self.discovery.follow(self.proxy.table().names()).await;
        Ok(())
    }

    /// Has the names looked up again whose endpoints have failed within `time`.
    pub(super) async fn look_up_failed(&self, time: Duration) {
        self.discovery.note_failed(self.proxy.failed_within(time)).await;
    }
}
