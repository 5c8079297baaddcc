//! Computes the instances and labels that the cluster should store for the containers of one Docker engine,
//! and tracks the changes that have not been written yet.
//!
//! This module does no I/O. A container is registered only once the cluster has stored its labels and they
//! conflict with no other container's. No instance is queued for both registration and deregistration.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_config::docker::DockerConfig;

use super::instances::{DesiredInstance, InstanceBuilder};
use crate::sources::docker::{
    address::NodeLocation,
    container::Container,
    labels::{self, Labels},
    network_namespace, records,
    status::Notice,
};

/// Maximum size of the routing labels of one container.
const LABEL_BYTES_MAX: usize = 32 << 10;
const LABELS_TOO_LARGE_MESSAGE: &str = "the container is left out: its labels have more than 32 KiB";
pub(super) const SWARM_MESSAGE: &str = "Docker Swarm is not supported: gogate reads the labels of containers, but not `deploy.labels` of services";

/// How long a stopped container is remembered. The leader deletes its stored labels sooner, which releases its names.
const STOPPED_CONTAINER_MEMORY: Duration = Duration::from_secs(60);
/// How long a deleted container keeps its names, because Docker Compose deletes it before it starts the successor.
const COMPOSE_RECREATION_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct DesiredState<'a> {
    config: &'a DockerConfig,
    addresses: InstanceBuilder,
    /// The containers that have stopped recently, by id.
    stopped: BTreeMap<String, StoppedContainer>,
    has_changed_containers: bool,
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

#[derive(Debug)]
struct RunningContainer {
    container: Container,
    /// The digest of the container's labels, or `None` if the gateway ignores the container.
    digest: Option<String>,
    instances: Vec<DesiredInstance>,
    is_registered: bool,
    /// The `HOST:PORT` of each `forwardAuth` address that may name another container.
    auth_hosts: BTreeSet<String>,
}

#[derive(Debug)]
struct StoppedContainer {
    name: String,
    digest: String,
    is_of_compose: bool,
    /// The time at which the container's labels lose their names.
    until: Instant,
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

impl<'a> DesiredState<'a> {
    pub(super) fn new(config: &'a DockerConfig, addresses: InstanceBuilder) -> Self {
        let (containers, groups, notices, pending) = Default::default();
        Self {
            config,
            addresses,
            stopped: BTreeMap::new(),
            has_changed_containers: false,
            containers,
            groups,
            notices,
            pending,
        }
    }

    /// Adds a running container, or replaces its previous entry.
    pub(super) fn insert(&mut self, container: Container) {
        let id = container.id.clone();
        let previous =
            self.containers.get(&id).and_then(|previous| self.groups.get(previous.digest.as_ref()?));
        let previous = previous.map(|group| (group.labels.clone(), group.withheld.clone()));
        self.remove(&id);
        self.release_names(|stopped| stopped.name == container.name);
        self.has_changed_containers = true;
        let mut auth_hosts = BTreeSet::new();
        let (mut notices, mut instances, mut digest) = (Vec::new(), Vec::new(), None);
        notices.extend(container.uses_swarm().then(|| Notice::new(&container.name, SWARM_MESSAGE)));
        if let Some(reading) = labels::parse_container_labels(&container, self.config) {
            let (own, bytes) = records::digest_and_size(&reading.labels);
            if bytes > LABEL_BYTES_MAX {
                notices.push(Notice::new(&container.name, LABELS_TOO_LARGE_MESSAGE));
            } else {
                instances = self.addresses.build(&container, &reading, &mut notices);
                auth_hosts = reading.auth_hosts;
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
        self.containers.insert(
            id.clone(),
            RunningContainer { container, digest, instances, is_registered: false, auth_hosts },
        );
        self.queue_instances(&id);
    }

    fn remove(&mut self, id: &str) {
        let Some(RunningContainer { container, digest, instances, .. }) = self.containers.remove(id) else {
            return;
        };
        self.notices.remove(id);
        self.has_changed_containers = true;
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

    /// Removes a container that has stopped or is stopping. Its labels keep their names in case it restarts. The
    /// containers in its network namespace lose their addresses.
    pub(super) fn stop(&mut self, id: &str) {
        if let Some(RunningContainer { container, digest: Some(digest), .. }) = self.containers.get(id) {
            let stopped = StoppedContainer {
                name: container.name.clone(),
                digest: digest.clone(),
                is_of_compose: container.compose_service().is_some(),
                until: Instant::now() + STOPPED_CONTAINER_MEMORY,
            };
            self.stopped.insert(id.to_owned(), stopped);
        }
        self.remove(id);
        self.disconnect_network_members(id);
    }

    /// Returns the containers that have joined the network namespace of a container for which `is_owner` is true.
    pub(super) fn network_members(
        &self,
        is_owner: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = &Container> {
        let containers = self.containers.values().map(|running| &running.container);
        containers.filter(move |container| container.network_owner.as_deref().is_some_and(&is_owner))
    }

    fn disconnect_network_members(&mut self, owner: &str) {
        let members = self.network_members(|id| id == owner).filter(|member| !member.has_lost_network);
        let members: Vec<Container> = members.cloned().collect();
        for mut member in members {
            network_namespace::disconnect(&mut member);
            self.insert(member);
        }
    }

    /// Removes a container that no longer exists.
    pub(super) fn destroy(&mut self, id: &str) {
        self.stop(id);
        if let Some(stopped) = self.stopped.get_mut(id) {
            let delay = if stopped.is_of_compose { COMPOSE_RECREATION_TIME } else { Duration::ZERO };
            stopped.until = stopped.until.min(Instant::now() + delay);
        }
    }

    fn release_names(&mut self, is_due: impl Fn(&StoppedContainer) -> bool) {
        let due = self.stopped.values().filter(|stopped| is_due(stopped));
        self.pending.digests.extend(due.map(|stopped| stopped.digest.clone()));
        self.stopped.retain(|_, stopped| !is_due(stopped));
    }

    pub(super) fn may_restart(&self, digest: &str) -> bool {
        self.stopped.values().any(|stopped| stopped.digest == digest)
    }

    pub(super) fn location(&self) -> &NodeLocation {
        &self.addresses.location
    }

    /// Chooses all addresses again if the node's networks have changed.
    pub(super) fn set_location(&mut self, location: NodeLocation) {
        if location != self.addresses.location {
            self.addresses.location = location;
            self.reinsert(|_| true);
        }
    }

    /// Updates the state that depends on the time or on several containers.
    pub(super) fn refresh(&mut self) {
        let now = Instant::now();
        self.release_names(|stopped| stopped.until <= now);
        if !mem::take(&mut self.has_changed_containers) {
            return;
        }
        let names = self.containers.values().flat_map(|running| &running.auth_hosts).collect();
        let containers = self.containers.values().map(|running| &running.container);
        if self.addresses.resolve_auth_hosts(names, &containers, self.config.network.as_deref()) {
            self.reinsert(|running| !running.auth_hosts.is_empty());
        }
    }

    fn reinsert(&mut self, filter: fn(&RunningContainer) -> bool) {
        let selected = self.containers.values().filter(|running| filter(running));
        let containers: Vec<Container> = selected.map(|running| running.container.clone()).collect();
        containers.into_iter().for_each(|container| self.insert(container));
    }

    /// Records that the pending instances have been registered.
    pub(super) fn confirm_registrations(&mut self) {
        for id in mem::take(&mut self.pending.containers) {
            if let Some(RunningContainer { digest: Some(digest), is_registered, .. }) =
                self.containers.get_mut(&id)
                && self.groups.get(&*digest).is_some_and(|group| group.withheld.is_some())
            {
                *is_registered = true;
                self.pending.digests.insert(digest.clone());
            }
        }
    }

    /// Returns whether a container with these labels is healthy and, if that is required, registered.
    pub(super) fn has_healthy_container(&self, digest: &str, must_be_registered: bool) -> bool {
        let ids = self.groups.get(digest).into_iter().flat_map(|group| &group.containers);
        let mut all = ids.filter_map(|(_, id)| self.containers.get(id));
        all.any(|running| running.container.is_healthy && (running.is_registered || !must_be_registered))
    }

    /// Stops registering the containers with these labels until [`Self::allow_registration`] is called.
    pub(super) fn suspend_registration(&mut self, digest: &str) {
        if let Some(group) = self.groups.get_mut(digest) {
            group.withheld = None;
        }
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
