//! Computes the instances and labels that the cluster should store for the containers of one Docker engine,
//! and tracks the changes that have not been written yet.
//!
//! This module does no I/O. A container is registered only once the cluster has stored its labels and they
//! conflict with no other container's. No instance is queued for both registration and deregistration.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_cluster::state::{Command, Registrar, Registration};

use crate::{
    config::docker::DockerConfig,
    control::sources::docker::{
        address::NodeLocation,
        container::Container,
        labels::{self, Labels, ParsedLabels},
        names, records,
        status::Notice,
    },
};

/// Maximum size of the routing labels of one container.
const LABEL_BYTES_MAX: usize = 32 << 10;
const LABELS_TOO_LARGE_MESSAGE: &str = "the container is left out: its labels have more than 32 KiB";

#[derive(Debug)]
pub(super) struct DesiredState<'a> {
    config: &'a DockerConfig,
    engine_id: String,
    location: NodeLocation,
    /// The running containers, by id.
    containers: BTreeMap<String, RunningContainer>,
    /// The groups of containers with equal labels, by label digest.
    groups: BTreeMap<String, LabelGroup>,
    /// The current warnings for the operator, by container id or label digest.
    notices: BTreeMap<String, Vec<Notice>>,
    pub(super) pending: PendingChanges,
}

#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    /// The ids of containers whose instances may need to be registered.
    pub(super) containers: BTreeSet<String>,
    /// The digests of the label sets whose copy in the cluster may be outdated.
    pub(super) digests: BTreeSet<String>,
    /// The ids of the instances to deregister.
    pub(super) obsolete: BTreeSet<Arc<str>>,
}

/// An instance that should be registered.
#[derive(Debug)]
pub(super) struct DesiredInstance {
    pub(super) registration: Registration,
    /// Whether the address comes from an untrusted label, and must be checked against the forbidden
    /// addresses.
    is_checked: bool,
}

#[derive(Debug)]
struct RunningContainer {
    container: Container,
    /// The digest of the container's labels, or `None` if the gateway ignores the container.
    digest: Option<String>,
    instances: Vec<DesiredInstance>,
}

/// The containers with equal labels.
#[derive(Debug)]
struct LabelGroup {
    labels: Arc<Labels>,
    /// The name and id of each container.
    containers: BTreeSet<(String, String)>,
    /// The services in which these containers must not be registered, for example because of a label
    /// conflict. It is `None` until the cluster has stored the labels.
    withheld: Option<BTreeSet<String>>,
}

impl PendingChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.containers.is_empty() && self.digests.is_empty() && self.obsolete.is_empty()
    }
}

impl DesiredInstance {
    pub(super) fn registration_command(&self) -> Command {
        let registration = self.registration.clone();
        if !self.is_checked {
            return Command::Register(registration);
        }
        let (instances_max, bytes_max) = (u64::MAX, u64::MAX);
        let registrar =
            Registrar { name: "docker labels".into(), instances_max, bytes_max, is_checked: true };
        Command::RegisterLimited { registration, registrar }
    }
}

impl<'a> DesiredState<'a> {
    pub(super) fn new(config: &'a DockerConfig, engine_id: String, location: NodeLocation) -> Self {
        let (containers, groups, notices, pending) = Default::default();
        Self { config, engine_id, location, containers, groups, notices, pending }
    }

    /// Adds a running container, or replaces its previous entry.
    pub(super) fn insert(&mut self, container: Container) {
        let id = container.id.clone();
        let previous =
            self.containers.get(&id).and_then(|previous| self.groups.get(previous.digest.as_ref()?));
        let previous = previous.map(|group| (group.labels.clone(), group.withheld.clone()));
        self.remove(&id);
        let (mut notices, mut instances, mut digest) = (Vec::new(), Vec::new(), None);
        if let Some(reading) = labels::parse_container_labels(&container, self.config) {
            let (own, bytes) = records::digest_and_size(&reading.labels);
            if bytes > LABEL_BYTES_MAX {
                notices.push(Notice::new(&container.name, LABELS_TOO_LARGE_MESSAGE));
            } else {
                instances = self.build_container_instances(&container, &reading, &mut notices);
                let withheld =
                    previous.filter(|(labels, _)| **labels == reading.labels).and_then(|previous| previous.1);
                let new =
                    || LabelGroup { labels: Arc::new(reading.labels), containers: BTreeSet::new(), withheld };
                let group = self.groups.entry(own.clone()).or_insert_with(new);
                group.containers.insert((container.name.clone(), id.clone()));
                self.pending.digests.insert(own.clone());
                digest = Some(own);
            }
        }
        if !notices.is_empty() {
            self.notices.insert(id.clone(), notices);
        }
        self.containers.insert(id.clone(), RunningContainer { container, digest, instances });
        self.queue_instances(&id);
    }

    pub(super) fn remove(&mut self, id: &str) {
        let Some(RunningContainer { container, digest, instances }) = self.containers.remove(id) else {
            return;
        };
        self.notices.remove(id);
        self.pending.containers.remove(id);
        self.pending.obsolete.extend(instances.into_iter().map(|desired| desired.registration.id));
        let Some(digest) = digest else { return };
        if let Some(group) = self.groups.get_mut(&digest) {
            group.containers.remove(&(container.name, container.id));
            if group.containers.is_empty() {
                self.groups.remove(&digest);
                self.notices.remove(&digest);
            }
        }
        self.pending.digests.insert(digest);
    }

    fn build_container_instances(
        &self,
        container: &Container,
        reading: &ParsedLabels,
        notices: &mut Vec<Notice>,
    ) -> Vec<DesiredInstance> {
        let start = names::container_instance_id_prefix(&self.engine_id, &container.id);
        let desired = |service: &str, address: String, reached_by: &str| {
            let metadata = [
                ("container", container.name.as_str()),
                (names::ENGINE_METADATA_KEY, self.engine_id.as_str()),
                (names::ADDRESS_KIND_METADATA_KEY, reached_by),
            ];
            let registration = Registration {
                id: format!("{start}{service}").into(),
                name: service.into(),
                address,
                ttl_ms: 0,
                weight: 1,
                metadata: metadata
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                    .collect(),
                tags: Vec::new(),
            };
            DesiredInstance {
                registration,
                is_checked: reached_by == names::ADDRESS_KIND_FORWARD_AUTH && !container.shares_loopback(),
            }
        };
        let logins = reading
            .logins
            .iter()
            .map(|(name, address)| desired(name, address.clone(), names::ADDRESS_KIND_FORWARD_AUTH));
        let mut instances: Vec<DesiredInstance> = logins.collect();
        for (service, port) in &reading.ports {
            let mut report = |text: &str| notices.push(Notice::new(&container.name, text));
            let Some(port) = port.or(container.ports.keys().next().copied()) else {
                report(
                    "the container exposes no port: name one with the label `gogate.port` or `….loadbalancer.server.port`",
                );
                continue;
            };
            let Some(reached) = self.location.reachable_address(container, port, reading.network.as_deref())
            else {
                report("the container has no address: add it to a network, or publish its port");
                continue;
            };
            reached.warning.into_iter().for_each(report);
            if container.is_healthy {
                let reached_by = if reached.is_published {
                    names::ADDRESS_KIND_PUBLISHED
                } else {
                    names::ADDRESS_KIND_NETWORK
                };
                instances.push(desired(service, reached.address.to_string(), reached_by));
            }
        }
        instances
    }

    /// Allows the containers with the label set `digest` to be registered in all their services except those
    /// in `withheld`. While `is_routed` is false, their routes are not active yet, so they are not added to
    /// any new service.
    pub(super) fn allow_registration(
        &mut self,
        digest: &str,
        mut withheld: BTreeSet<String>,
        is_routed: bool,
    ) {
        let Some(group) = self.groups.get_mut(digest) else { return };
        if !is_routed {
            let Some(before) = &group.withheld else { return };
            withheld.extend(before.iter().cloned());
        }
        if group.withheld.as_ref() == Some(&withheld) {
            return;
        }
        group.withheld = Some(withheld);
        self.notices.remove(digest);
        let ids: Vec<String> = group.containers.iter().map(|(_, id)| id.clone()).collect();
        ids.iter().for_each(|id| self.queue_instances(id));
    }

    /// Adds a warning for the operator that explains why a container's labels are not stored in the cluster.
    pub(super) fn report_rejected_labels(&mut self, digest: &str, why: &str) {
        if let Some((_, container)) = self.labels(digest) {
            self.notices.insert(digest.to_owned(), vec![Notice::new(container, why)]);
        }
    }

    /// Queues the instances of a container for registration, or for deregistration if the container is not
    /// allowed in their service.
    fn queue_instances(&mut self, id: &str) {
        let Some(RunningContainer { digest: Some(digest), instances, .. }) = self.containers.get(id) else {
            return;
        };
        let withheld = self.groups.get(digest).and_then(|group| group.withheld.as_ref());
        for DesiredInstance { registration, .. } in instances {
            if withheld.is_some_and(|withheld| withheld.contains(&*registration.name)) {
                self.pending.obsolete.insert(registration.id.clone());
            } else {
                self.pending.obsolete.remove(&registration.id);
            }
        }
        self.pending.containers.insert(id.to_owned());
    }

    /// Returns the instances of a container, each with whether it may be registered. That flag is `None`
    /// until the cluster has stored the container's labels.
    fn instances_with_eligibility<'b>(
        &'b self,
        running: &'b RunningContainer,
    ) -> impl Iterator<Item = (&'b DesiredInstance, Option<bool>)> {
        let withheld = running.digest.as_ref().and_then(|digest| self.groups.get(digest)?.withheld.as_ref());
        running
            .instances
            .iter()
            .map(move |desired| (desired, withheld.map(|all| !all.contains(&*desired.registration.name))))
    }

    pub(super) fn pending_instances(&self) -> impl Iterator<Item = &DesiredInstance> {
        let running = self.pending.containers.iter().filter_map(|id| self.containers.get(id));
        let instances = running.flat_map(|running| self.instances_with_eligibility(running));
        instances.filter(|(_, is_admitted)| *is_admitted == Some(true)).map(|(desired, _)| desired)
    }

    /// Returns the running containers that are missing from the registry, and the registered instances that
    /// should be removed.
    pub(super) fn diff_against_registered(
        &self,
        mut registered: BTreeSet<Arc<str>>,
    ) -> (Vec<String>, BTreeSet<Arc<str>>) {
        let mut lacking = Vec::new();
        for (id, running) in &self.containers {
            for (desired, is_admitted) in self
                .instances_with_eligibility(running)
                .filter(|(_, is_admitted)| *is_admitted != Some(false))
            {
                if !registered.remove(&desired.registration.id) && is_admitted.is_some() {
                    lacking.push(id.clone());
                }
            }
        }
        (lacking, registered)
    }

    pub(super) fn container(&self, id: &str) -> Option<&Container> {
        self.containers.get(id).map(|running| &running.container)
    }

    pub(super) fn container_ids(&self) -> impl Iterator<Item = &String> {
        self.containers.keys()
    }

    pub(super) fn label_digests(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// Returns the labels with this digest and the name of one container that has them, or `None` if no such
    /// container runs.
    pub(super) fn labels(&self, digest: &str) -> Option<(&Arc<Labels>, &str)> {
        let group = self.groups.get(digest)?;
        Some((&group.labels, &group.containers.first()?.0))
    }

    pub(super) fn notices(&self) -> impl Iterator<Item = &Notice> {
        self.notices.values().flatten()
    }
}
