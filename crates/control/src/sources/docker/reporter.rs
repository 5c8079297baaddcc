//! Watches one Docker engine, registers its containers as service instances, and stores their labels in the
//! cluster.
//!
//! A container is registered once it is healthy, and deregistered when it receives its stop signal.
//! Deregistrations are written first, because Docker may give a stopped container's address to a new
//! container. A Docker event causes work only for the container that it names, and for the containers in its
//! network namespace. Registrations stay unchanged while Docker is unreachable.
//!
//! Several nodes may watch the same engine. Each node writes only missing data, and corrects another node's
//! writes only every few seconds, so that two nodes that disagree cannot flood the cluster with writes.

mod instances;
mod wanted;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_cluster::{
    Cluster,
    state::{Command, Instance},
};
use gogate_config::{docker::DockerConfig, node::NodeConfig};
use gogate_telemetry::clock::wall_clock_ms;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

use self::{
    instances::{DesiredInstance, InstanceBuilder},
    wanted::{DesiredState, SWARM_MESSAGE},
};
use super::{
    address::NodeLocation,
    catalog::{LabelCatalog, LabelChanges},
    container::Container,
    engine::{Engine, Event, EventKind},
    names, network_namespace,
    records::{self, Record},
    status::{Notice, Status},
};
use crate::{
    secrets::Secrets,
    sources::source::{CONCURRENT_WRITES_MAX, Sink},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for comparing the running containers with the instances and labels that the cluster stores.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// How often all running containers are listed, in case a Docker event was missed.
const CONTAINER_LIST_INTERVAL: Duration = Duration::from_secs(15);
const CLUSTER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits on the container labels that the cluster stores: (number of label sets, total bytes). Labels share
/// the secret store with TLS certificates, so they may fill only a quarter of it.
const LABEL_SET_COUNT_AND_BYTES_MAX: (usize, usize) = (5000, 8 << 20);

const WARNING_SOURCE_NAME: &str = "docker engine";
const LABEL_STORAGE_FULL_MESSAGE: &str =
    "the container is left out: the cluster stores at most 5000 different sets of labels, and 8 MiB in all";

/// The task that watches the Docker engine configured in `discovery.docker`.
pub struct Reporter {
    sink: Sink,
    config: DockerConfig,
    node: String,
    /// This machine's host name. Inside a container, it is a prefix of the container id or its `hostname`.
    host: String,
    /// The address at which other cluster nodes reach this node, or `None` on a standalone node.
    advertise: Option<String>,
}

/// The state kept during one connection to Docker's event stream.
struct EngineSession<'a> {
    reporter: &'a Reporter,
    engine: Engine,
    wanted: DesiredState<'a>,
    catalog: LabelCatalog,
    /// The ids of the containers whose details must be fetched from Docker again.
    changed: BTreeSet<String>,
    failed_inspections: BTreeSet<String>,
    /// The hashes of the container labels for which the leader has yet to generate routes. Registration of
    /// those containers is delayed until the routes exist.
    labels_awaiting_routes: BTreeSet<String>,
    /// Maps the id of each container that received a stop signal to a deadline. A container that is still
    /// running at its deadline is registered again.
    stopping: &'a mut BTreeMap<String, Instant>,
    /// The error of the last write to the cluster, if it failed.
    failure: Option<String>,
}

impl Reporter {
    /// Creates the task that watches Docker. Returns `None` if the node's configuration has no
    /// `discovery.docker` section.
    #[must_use]
    pub fn new(node: &NodeConfig, cluster: Cluster, secrets: Secrets, status: Arc<Status>) -> Option<Self> {
        Self::with_sink(node, Sink { cluster, secrets, status, published: Arc::default() })
    }

    pub(super) fn with_sink(node: &NodeConfig, sink: Sink) -> Option<Self> {
        let config = node.docker.clone()?;
        Some(Self {
            sink,

            config,
            node: node.name.clone(),
            host: node.host.clone(),
            advertise: node.cluster.as_ref().map(|_| node.peer_advertise.clone()),
        })
    }

    /// Watches the Docker engine and reconnects after errors, until the task is dropped.
    pub async fn run(self) {
        let mut stopping = BTreeMap::new();
        loop {
            let start = Instant::now();
            let Err(error) = self.watch_engine(&mut stopping).await;
            // Warn the operator only if the connection to Docker failed soon after it was opened. A later
            // disconnect is normal, because Docker socket proxies close every connection after a few minutes.
            if start.elapsed() < RECONCILE_INTERVAL {
                // Forget which containers have received a stop signal, because they may restart unnoticed
                // while Docker is unreachable.
                stopping.clear();
                let text = format!(
                    "the engine at {} cannot be read, so its containers stay as they are: {error}",
                    self.config.endpoint
                );
                self.sink.report(WARNING_SOURCE_NAME, BTreeSet::from([Notice::new("", text)]));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn watch_engine(&self, stopping: &mut BTreeMap<String, Instant>) -> Result<Infallible, String> {
        let engine = Engine::connect(self.config.endpoint.clone(), &self.node).await?;
        self.sink.status.set_engine(&engine.id);
        // Subscribe to events before listing the containers, so that no change is missed.
        let mut events = engine.subscribe_to_events().await?;
        let mut secrets = self.sink.secrets.changes();
        let mut session = EngineSession::from_running_containers(self, engine, stopping).await?;
        let mut ticks = tokio::time::interval(RETRY_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut repaired, mut listed) = (None::<Instant>, Instant::now());
        loop {
            let mut next = None;
            tokio::select! {
                biased;
                event = events.queue.recv() => next = Some(event.unwrap_or_else(|| Err(String::new()))),
                _ = ticks.tick() => session.queue_reinspections(),
                _ = secrets.changed() => {}
            }
            while let Some(Ok(event)) = &next {
                session.handle_event(event);
                next = events.queue.try_recv().ok();
            }
            // Deregister stopping containers first, because inspecting the others may be slow.
            session.flush_pending_changes().await;
            next.transpose()?;
            if listed.elapsed() >= CONTAINER_LIST_INTERVAL {
                session.reconcile_with_container_list().await?;
                listed = Instant::now();
            }
            if session.failure.is_none() && repaired.is_none_or(|at| at.elapsed() >= RECONCILE_INTERVAL) {
                session.reconcile_with_cluster();
                repaired = Some(Instant::now());
            }
            if !session.changed.is_empty() {
                session.inspect_changed_containers().await;
                session.flush_pending_changes().await;
            }
        }
    }

    async fn detect_node_location(
        &self,
        engine: &Engine,
        containers: &[Container],
    ) -> Result<NodeLocation, String> {
        let mut advertised = None;
        if let Some(address) = &self.advertise {
            let found = tokio::net::lookup_host(address.as_str()).await;
            let mut found = found.map_err(|error| format!("peer.advertise: {error}"))?;
            advertised = found.next().map(|address| address.ip());
        }
        let mut location = NodeLocation { advertised, ..NodeLocation::default() };
        let own = containers.iter().find(|container| location.is_own_container(&self.host, container));
        location.networks = own.map(|own| own.networks.clone()).unwrap_or_default();
        self.with_shared_networks(engine, location).await
    }

    async fn with_shared_networks(
        &self,
        engine: &Engine,
        mut location: NodeLocation,
    ) -> Result<NodeLocation, String> {
        if location.may_have_remote_peers() {
            let detected = engine.list_multi_host_networks().await?;
            location.shared_networks =
                detected.into_iter().chain(self.config.shared_networks.clone()).collect();
        }
        Ok(location)
    }

    fn registered_instance(&self, id: &str) -> Option<Arc<Instance>> {
        self.sink.cluster.read(|state| state.registry().get(id).cloned())
    }
}

/// Removes a container's addresses if the owner of its network namespace has received a stop signal. The engine
/// reports the owner as running until it has exited, and may then reassign its addresses at once.
fn disconnect_if_owner_stops(mut container: Container, stopping: &BTreeMap<String, Instant>) -> Container {
    if container.network_owner.as_ref().is_some_and(|owner| stopping.contains_key(owner)) {
        network_namespace::disconnect(&mut container);
    }
    container
}

impl<'a> EngineSession<'a> {
    async fn from_running_containers(
        reporter: &'a Reporter,
        engine: Engine,
        stopping: &'a mut BTreeMap<String, Instant>,
    ) -> Result<Self, String> {
        let ids = engine.list_running_containers().await?.into_iter().map(|listed| listed.id).collect();
        let (read, failed_inspections) = engine.inspect_containers(ids).await;
        let containers: Vec<Container> = read
            .into_iter()
            .filter_map(|(_, found)| found)
            .filter(|container| container.is_running)
            .collect();
        let location = reporter.detect_node_location(&engine, &containers).await?;
        info!(endpoint = %reporter.config.endpoint, containers = containers.len(), "connected to the Docker engine; watching its containers");
        let mut wanted = DesiredState::new(
            &reporter.config,
            InstanceBuilder::new(engine.id.clone(), reporter.node.clone(), location),
        );
        containers
            .into_iter()
            .filter(|container| !stopping.contains_key(&container.id))
            .for_each(|container| wanted.insert(disconnect_if_owner_stops(container, stopping)));
        let (changed, labels_awaiting_routes) = Default::default();
        let catalog = LabelCatalog::default();
        let mut session = Self {
            reporter,
            engine,
            wanted,
            catalog,
            changed,
            failed_inspections,
            labels_awaiting_routes,
            stopping,
            failure: None,
        };
        // Deregister the containers that stopped while Docker was unreachable, because new containers may
        // reuse their addresses. Finding them requires an up-to-date registry, so catch up with the Raft
        // leader first.
        let _ = reporter.sink.cluster.linearizable(CLUSTER_READ_TIMEOUT).await;
        session.reconcile_with_cluster();
        session.changed.clear();
        Ok(session)
    }

    fn handle_event(&mut self, Event { container: id, kind }: &Event) {
        let time = match kind {
            EventKind::Started | EventKind::Changed => {
                if matches!(kind, EventKind::Started) {
                    self.stopping.remove(id);
                }
                self.changed.insert(id.clone());
                return;
            }
            EventKind::Signalled(signal) => match self.wanted.container(id) {
                Some(container) if container.is_stop_signal(signal) => {
                    container.stop_timeout + RECONCILE_INTERVAL
                }
                // The signalled container has not been inspected yet, so its configured stop signal is
                // unknown. Assume Docker's default.
                None if self.changed.contains(id) && Container::default().is_stop_signal(signal) => {
                    RECONCILE_INTERVAL
                }
                _ => return,
            },
            EventKind::Ended => 2 * RETRY_INTERVAL,
        };
        self.stopping.insert(id.clone(), Instant::now() + time);
        self.wanted.stop(id);
    }

    /// Queues another inspection for containers whose inspection failed or whose stop timeout has passed.
    fn queue_reinspections(&mut self) {
        let now = Instant::now();
        self.changed.extend(self.failed_inspections.iter().cloned());
        self.changed.extend(self.stopping.iter().filter(|(_, end)| **end <= now).map(|(id, _)| id.clone()));
        self.stopping.retain(|_, end| *end > now);
    }

    async fn inspect_changed_containers(&mut self) {
        let mut ids = mem::take(&mut self.changed);
        let members = self.wanted.network_members(|owner| ids.contains(owner));
        let members: Vec<String> = members.map(|member| member.id.clone()).collect();
        ids.extend(members);
        self.failed_inspections.retain(|id| !ids.contains(id));
        ids.retain(|id| !self.stopping.contains_key(id));
        let (read, failed_inspections) = self.engine.inspect_containers(ids.into_iter().collect()).await;
        self.failed_inspections.extend(failed_inspections);
        for (id, found) in read {
            match found {
                Some(container) if container.is_running => {
                    if self.wanted.location().is_own_container(&self.reporter.host, &container) {
                        let location = NodeLocation {
                            networks: container.networks.clone(),
                            ..self.wanted.location().clone()
                        };
                        self.wanted.set_location(location);
                    }
                    self.wanted.insert(disconnect_if_owner_stops(container, self.stopping));
                }
                Some(_) => self.wanted.stop(&id),
                None => self.wanted.destroy(&id),
            }
        }
    }

    async fn reconcile_with_container_list(&mut self) -> Result<(), String> {
        let mut unlisted: BTreeSet<String> = self.wanted.container_ids().cloned().collect();
        for listed in self.engine.list_running_containers().await? {
            unlisted.remove(&listed.id);
            if self.wanted.container(&listed.id).is_none_or(|known| known.may_differ_from(&listed)) {
                self.changed.insert(listed.id);
            }
        }
        self.changed.extend(unlisted);
        let location =
            self.reporter.with_shared_networks(&self.engine, self.wanted.location().clone()).await?;
        self.wanted.set_location(location);
        Ok(())
    }

    /// Compares this Docker engine's running containers with the instances and labels that the cluster
    /// stores, and queues the corrections.
    fn reconcile_with_cluster(&mut self) {
        let start = names::engine_instance_id_prefix(&self.engine.id);
        let registered: BTreeSet<Arc<str>> = self.reporter.sink.cluster.read(|state| {
            state.registry().with_id_prefix(&start).map(|instance| instance.id.clone()).collect()
        });
        let (lacking, mut surplus) = self.wanted.diff_against_registered(registered);
        // A container may be missing from the registry because another node saw it stop first. Check with
        // Docker that it still runs before registering it again.
        self.changed.extend(lacking);
        for id in self.failed_inspections.iter().chain(&self.changed) {
            let start = names::container_instance_id_prefix(&self.engine.id, id);
            surplus.retain(|instance| !instance.starts_with(&start));
        }
        self.wanted.pending.obsolete.extend(surplus);
        let _ = self.reload_stored_labels();
        let stored = self.catalog.entries().filter(|entry| entry.records.contains_key(&self.engine.id));
        // If any container could not be inspected, do not mark stored labels as unused, because that
        // container may still have them.
        let stored = stored.map(|entry| &entry.digest).filter(|_| self.failed_inspections.is_empty());
        let all = stored.chain(self.wanted.label_digests());
        let wrong: Vec<String> =
            all.filter(|digest| self.label_set_to_store(digest).is_some()).cloned().collect();
        self.wanted.pending.digests.extend(wrong);
    }

    /// Reloads the container labels from the cluster's secret store. If the labels of a running container
    /// were deleted from the store, queues a write to restore them.
    fn reload_stored_labels(&mut self) -> Result<(), String> {
        let mut changed = LabelChanges::default();
        let read =
            self.catalog.refresh(&self.reporter.sink.cluster, &self.reporter.sink.secrets, &mut changed);
        changed.digests.append(&mut self.labels_awaiting_routes);
        changed.digests.iter().for_each(|digest| self.allow_registration_if_labels_stored(digest));
        read
    }

    fn allow_registration_if_labels_stored(&mut self, digest: &str) {
        let entry = self.catalog.get(digest).filter(|entry| entry.records.contains_key(&self.engine.id));
        match entry {
            Some(entry) => {
                let until = self.catalog.latest_revision_sharing_service(entry);
                // The routers of a waiting container yield to those of the other containers in its service, which may
                // lack its authentication. It must therefore be reported as healthy before it is registered.
                if until.is_some() && entry.records[&self.engine.id].1.is_waiting {
                    self.wanted.suspend_registration(digest);
                    if self.wanted.has_healthy_container(digest, false) {
                        self.wanted.pending.digests.insert(digest.into());
                    }
                    return;
                }
                let is_routed = until.is_none_or(|revision| {
                    revision <= records::load_label_revision_of_active_routes(&self.reporter.sink.secrets)
                });
                self.wanted.allow_registration(
                    digest,
                    self.catalog.services_blocked_by_conflicts(entry),
                    is_routed,
                );
                self.labels_awaiting_routes.extend((!is_routed).then(|| digest.to_owned()));
            }
            None if self.wanted.labels(digest).is_some() => {
                self.wanted.pending.digests.insert(digest.into());
            }
            None => {}
        }
    }

    /// Prepares a write of the container labels with the hash `digest` to the secret store. Returns the new
    /// record and the revision to overwrite (0 for a first write), or `None` if no write is needed.
    fn label_set_to_store(&self, digest: &str) -> Option<(Record, u64)> {
        let entry = self.catalog.get(digest);
        let stored = entry.and_then(|entry| entry.records.get(&self.engine.id));
        // Routers take requests from other containers only after registration, so that no request finds an empty service.
        let must_be_registered = !stored.is_some_and(|(_, stored)| stored.is_serving())
            && entry.is_none_or(|entry| self.catalog.latest_revision_sharing_service(entry).is_none());
        let is_tracked = self.catalog.derives_routes;
        let record = match (self.wanted.labels(digest), stored) {
            (Some((labels, container)), _) => Record {
                labels: labels.clone(),
                container: container.to_owned(),
                since_ms: entry.map_or_else(wall_clock_ms, |entry| entry.since_ms()),
                is_present: true,
                is_waiting: is_tracked && !self.wanted.has_healthy_container(digest, must_be_registered),
                may_restart: false,
            },
            (None, Some((_, stored))) => Record {
                is_present: false,
                is_waiting: false,
                may_restart: is_tracked
                    && (stored.is_present || stored.may_restart)
                    && self.wanted.may_restart(digest),
                ..stored.clone()
            },
            (None, None) => return None,
        };
        let revision = stored.map_or(0, |(revision, _)| *revision);
        stored.is_none_or(|(_, stored)| *stored != record).then_some((record, revision))
    }

    /// Writes the queued container registrations, deregistrations and labels to the cluster. Failed writes
    /// stay queued for a retry.
    async fn flush_pending_changes(&mut self) {
        self.wanted.refresh();
        let failure = match self.reload_stored_labels() {
            Ok(()) if self.wanted.pending.is_empty() => None,
            _ => self.write_changes_to_cluster().await.err(),
        };
        // Warn the operator only if the previous write to the cluster failed too, because a single failure is
        // usually caused by an election or a race with another node.
        let lasting = failure.as_ref().filter(|_| self.failure.is_some());
        let lasting = lasting
            .map(|why| Notice::new("", format!("cannot write container changes to the cluster: {why}")));
        self.failure = failure;
        let swarm = self.engine.is_in_swarm.then(|| Notice::new("", SWARM_MESSAGE));
        self.reporter.sink.report(
            WARNING_SOURCE_NAME,
            self.wanted.notices().cloned().chain(lasting).chain(swarm).collect(),
        );
    }

    async fn write_changes_to_cluster(&mut self) -> Result<(), String> {
        let reporter = self.reporter;
        // Catch up with the leader first, because the local replica is used to decide which instances and
        // labels must be written.
        reporter.sink.cluster.linearizable(CLUSTER_READ_TIMEOUT).await.map_err(|error| error.reason)?;
        self.deregister_obsolete_instances().await?;
        self.reload_stored_labels()?;
        let stored = self.store_pending_label_sets().await;
        self.reload_stored_labels()?;
        self.deregister_obsolete_instances().await?;
        let instances = self.wanted.pending_instances().filter(|desired| {
            reporter
                .registered_instance(&desired.registration.id)
                .is_none_or(|existing| !desired.is_registered_as(&existing))
        });
        let commands = instances.map(DesiredInstance::registration_command).collect();
        reporter.sink.update_instances(commands).await?;
        self.wanted.confirm_registrations();
        stored?;
        self.store_pending_label_sets().await
    }

    async fn deregister_obsolete_instances(&mut self) -> Result<(), String> {
        let existing =
            self.wanted.pending.obsolete.iter().filter(|id| self.reporter.registered_instance(id).is_some());
        let commands = existing.map(|id| Command::Deregister { id: id.clone() }).collect();
        self.reporter.sink.update_instances(commands).await?;
        self.wanted.pending.obsolete.clear();
        Ok(())
    }

    async fn store_pending_label_sets(&mut self) -> Result<(), String> {
        let (mut count, mut bytes) = self.catalog.label_set_count_and_bytes();
        let mut writes = Vec::new();
        for digest in mem::take(&mut self.wanted.pending.digests) {
            let Some((record, revision)) = self.label_set_to_store(&digest) else {
                self.allow_registration_if_labels_stored(&digest);
                continue;
            };
            if revision == 0 {
                let size = records::digest_and_size(&record.labels).1;
                if count >= LABEL_SET_COUNT_AND_BYTES_MAX.0 || bytes + size > LABEL_SET_COUNT_AND_BYTES_MAX.1
                {
                    self.wanted.report_rejected_labels(&digest, LABEL_STORAGE_FULL_MESSAGE);
                    continue;
                }
                (count, bytes) = (count + 1, bytes + size);
            }
            writes.push((records::label_secret_name(&self.engine.id, &digest), record, revision, digest));
        }
        let (secrets, mut result) = (&self.reporter.sink.secrets, Ok(()));
        for writes in writes.chunks(CONCURRENT_WRITES_MAX) {
            let calls =
                writes.iter().map(|write| records::store_label_set(secrets, &write.0, &write.1, write.2));
            let calls: Vec<_> = calls.collect();
            for (stored, (.., digest)) in join_all(calls).await.into_iter().zip(writes) {
                if stored.is_err() {
                    self.wanted.pending.digests.insert(digest.clone());
                    result = stored;
                }
            }
        }
        result
    }
}
