//! Keeps the endpoints of the active routing table in sync with the registry, DNS and the progress of canaries.
//!
//! Updates never wait for a document to compile, and touch only the affected services. A new table receives
//! the endpoints that exist when it is activated, and takes those of unchanged services from the previous
//! table.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use gogate_cluster::{
    Cluster,
    state::{ChangeKind, Instance},
};
use gogate_config::document::is_last_good_service;
use gogate_proxy::{Proxy, PublishError, Reserved, RoutingTable};
use tokio::sync::Mutex;

use crate::{
    compile,
    rollouts::{canaries::ENFORCEMENT_TOPIC, canary_targets::CanaryTargets},
    secrets::stored::StoredSecrets,
    sources::{dns::Discovery, docker::derived::Machine},
};

pub(super) struct Endpoints {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    discovery: Discovery,
    secrets: StoredSecrets,
    machine: OnceLock<Machine>,
    /// Held from reading the registry until the table is swapped, so that older endpoints cannot overwrite newer ones.
    publishing: Mutex<()>,
}

/// The services whose endpoints must be refreshed.
#[derive(Debug, Default)]
pub(super) struct ChangedServices {
    /// Whether to refresh every service.
    pub(super) all: bool,
    /// Whether to refresh the services that have endpoints with DNS names.
    pub(super) named: bool,
    /// Whether to refresh the percentages and the last good releases of all canaries.
    pub(super) canaries: bool,
    services: BTreeSet<String>,
    /// Instances that were registered again without changes, which some clients do instead of sending
    /// heartbeats.
    repeated: Vec<Arc<Instance>>,
}

impl ChangedServices {
    pub(super) fn add(&mut self, change: &ChangeKind) {
        match change {
            ChangeKind::Registered(instance)
            | ChangeKind::Deregistered(instance)
            | ChangeKind::Expired(instance) => self.mark_changed(&instance.name),
            ChangeKind::Updated { was, now } if was.held.is_some() && now.held.is_some() => {}
            ChangeKind::Updated { was, now } if is_same_endpoint(was, now) => self.repeated.push(now.clone()),
            ChangeKind::Updated { was, now } => {
                self.mark_changed(&was.name);
                self.mark_changed(&now.name);
            }
            ChangeKind::Reset => self.all = true,
            ChangeKind::Checked(_) => {}
            ChangeKind::Document(_) | ChangeKind::Staged(_) | ChangeKind::Refused(_) => {}
        }
    }

    fn mark_changed(&mut self, service: &str) {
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

impl Endpoints {
    pub(super) fn new(
        cluster: Cluster,
        proxy: Arc<Proxy>,
        discovery: Discovery,
        secrets: StoredSecrets,
    ) -> Self {
        Self { cluster, proxy, discovery, secrets, machine: OnceLock::new(), publishing: Mutex::default() }
    }

    /// Excludes the instances whose addresses are not valid on `machine`.
    pub(super) fn restrict_to(&self, machine: Machine) {
        self.machine.get_or_init(|| machine);
    }

    fn can_reach(&self, instance: &Instance) -> bool {
        self.machine.get().is_none_or(|machine| machine.can_reach(instance))
    }

    pub(super) async fn publish_all(&self) {
        self.publish(ChangedServices { all: true, ..ChangedServices::default() }).await;
    }

    /// Makes the proxy follow the records of canaries, which have reached `revision`.
    pub(super) async fn publish_canaries(&self, revision: u64) {
        // The first round changes the percentages, and the second removes the releases that they no longer need.
        for _ in 0..2 {
            self.publish(ChangedServices { canaries: true, ..ChangedServices::default() }).await;
        }
        self.cluster.mark_enforced(ENFORCEMENT_TOPIC, revision);
    }

    /// Updates the endpoints of the changed services. Returns `false` if the active table uses none of them.
    pub(super) async fn publish(&self, mut changed: ChangedServices) -> bool {
        let _publishing = self.publishing.lock().await;
        let before = self.proxy.table();
        for instance in std::mem::take(&mut changed.repeated) {
            let Instance { id, name, address, epoch, tags, metadata, .. } = &*instance;
            let is_checked = self.cluster.read(|state| state.registry().is_checked(id));
            let includes_instance =
                |service: &&str| before.subset_of(service).is_none_or(|subset| subset.has(tags, metadata));
            let mut services = before.routing.service_and_subsets(name).filter(includes_instance);
            if !services.all(|service| before.note_registration(service, address, *epoch, is_checked)) {
                changed.mark_changed(name);
            }
        }
        if changed.named {
            changed.services.extend(before.names().into_values().flatten());
        }
        let mut services: BTreeSet<String> = match changed.all {
            true => before.routing.service_names().map(str::to_owned).collect(),
            false => {
                let services =
                    changed.services.iter().flat_map(|name| before.routing.service_and_subsets(name));
                services.map(str::to_owned).collect()
            }
        };
        services.retain(|service| !is_last_good_service(service));
        let refreshes_canaries = changed.all || changed.canaries || changed.named;
        if services.is_empty() && (!refreshes_canaries || before.canaries().is_empty()) {
            return false;
        }
        let (registered, canaries) = self.cluster.read(|state| {
            let can_reach = |instance: &Instance| self.can_reach(instance);
            let is_affected = |service: &str| refreshes_canaries || changed.services.contains(service);
            (
                compile::reachable(state.registry(), &services, |name| before.subset_of(name), &can_reach),
                CanaryTargets::read(state, &before, is_affected, &can_reach),
            )
        });
        let disabled = self.mark_disabled_instances(&before, &services);
        let change = |table: RoutingTable| {
            let table = canaries.add_releases_to(table.with_names(self.discovery.names()), &self.secrets);
            registered
                .into_iter()
                .fold(table, |table, (service, endpoints)| table.with_endpoints(&service, endpoints))
        };
        self.proxy.publish_endpoints(change).await;
        canaries.set_percentages();
        let now = self.proxy.table();
        // An enabled instance loses its mark only after it has become an endpoint again, so that its sessions continue.
        for (service, addresses) in disabled {
            now.set_disabled_instances(service, addresses);
        }
        if !canaries.is_empty()
            || services.iter().any(|service| before.names_of(service) != now.names_of(service))
        {
            self.discovery.follow(now.names()).await;
        }
        true
    }

    /// Marks the disabled instances of `services` and returns their addresses. This must precede the publication of a table without
    /// these instances, because their UDP sessions would otherwise move.
    fn mark_disabled_instances<'a>(
        &self,
        table: &RoutingTable,
        services: impl IntoIterator<Item = &'a String>,
    ) -> Vec<(&'a str, Vec<String>)> {
        let mut disabled = Vec::new();
        for service in services {
            let addresses = self.cluster.read(|state| compile::disabled_addresses(state.registry(), service));
            table.add_disabled_instances(service, &addresses);
            disabled.push((service.as_str(), addresses));
        }
        disabled
    }

    /// Activates the routing table of a new document.
    pub(super) async fn activate(&self, table: RoutingTable, reserved: Reserved) -> Result<(), PublishError> {
        let _publishing = self.publishing.lock().await;
        let before = self.proxy.table();
        let changed = table.services_differing_from(&before);
        let (mut registered, canaries) = self.cluster.read(|state| {
            let can_reach = |instance: &Instance| self.can_reach(instance);
            (
                compile::reachable(state.registry(), &changed, |name| table.subset_of(name), &can_reach),
                CanaryTargets::read(state, &table, |_| true, &can_reach),
            )
        });
        self.mark_disabled_instances(&before, &changed);
        canaries.replace_in(&mut registered);
        let table = table.with_names(self.discovery.names()).following(&before, &registered);
        canaries.set_percentages();
        self.proxy.publish_reserved(canaries.add_releases_to(table, &self.secrets), reserved).await?;
        self.discovery.follow(self.proxy.table().names()).await;
        Ok(())
    }

    /// Returns whether a promoted release has gone down or has recovered, so that the release before it must be added or removed.
    pub(super) fn has_outdated_fallbacks(&self) -> bool {
        let table = self.proxy.table();
        let mut promoted = table.canaries().iter().filter(|split| split.is_promoted());
        promoted.any(|split| {
            split.needs_fallback(&table.upstreams) != split.has_last_good_release(&table.upstreams)
        })
    }

    /// Triggers new DNS lookups for the endpoints that failed within the last `time`.
    pub(super) async fn refresh_dns_of_failed_endpoints(&self, time: Duration) {
        self.discovery.note_failed(self.proxy.failed_within(time)).await;
    }
}
