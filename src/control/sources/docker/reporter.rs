//! Follows one engine, and keeps its containers in the registry and their labels in the catalog.
//!
//! Invariants: a container is an instance from when it is healthy until it is told to stop; who leaves is removed before who
//! comes is added, as Docker hands addresses on; an event costs what its container needs; while the engine cannot be reached,
//! nothing changes. Several nodes may follow one engine: each writes only what is not there yet, and mends what another one
//! wrote only every [`REPAIR`], so that two who disagree do not keep the cluster busy.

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
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

use self::wanted::{Wanted, Wish};
use super::{
    address::Viewpoint,
    catalog::{Catalog, Changed},
    container::Container,
    engine::{Engine, Event, EventKind},
    names,
    records::{self, Record},
    status::{Notice, Status},
};
use crate::{
    config::{docker::DockerConfig, node::NodeConfig},
    control::{
        clock::wall_clock_ms,
        secrets::Secrets,
        sources::source::{Sink, WRITES_MAX},
    },
};

/// Between two tries of what failed.
const TICK: Duration = Duration::from_millis(500);
/// Between two comparisons with what the cluster has.
const REPAIR: Duration = Duration::from_secs(5);
/// Between two comparisons with the engine's list, which finds events that were lost.
const LIST: Duration = Duration::from_secs(30);
/// How long one change of the cluster may take.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Concurrent calls of the engine, and concurrent changes of the cluster.
const INSPECTIONS: usize = 8;
/// Records of all engines, and their bytes: a quarter of what the cluster's secrets may be, so that certificates have room.
const RECORDS_MAX: (usize, usize) = (5000, 8 << 20);

const SOURCE: &str = "docker engine";
const FULL: &str = "it is left out: the cluster keeps 5000 different sets of labels, and 8 MiB in all";

/// The task of a node with `discovery.docker`.
pub struct Reporter {
    sink: Sink,
    config: DockerConfig,
    engine: Engine,
    node: String,
    /// What the machine is called; in a container, the beginning of its id.
    host: String,
    /// None: it is a cluster of one.
    advertise: Option<String>,
}

/// One connection to the engine.
struct Session<'a> {
    reporter: &'a Reporter,
    engine_id: String,
    wanted: Wanted<'a>,
    catalog: Catalog,
    /// The containers to be inspected now, and those that could not be.
    changed: BTreeSet<String>,
    unread: BTreeSet<String>,
    /// The digests of the labels that wait for their routes.
    unrouted: BTreeSet<String>,
    /// Those that were told to stop, and when they count again if they still run.
    stopping: &'a mut BTreeMap<String, Instant>,
    /// Why the cluster does not have all of it.
    failure: Option<String>,
}

// === impl Reporter ===

impl Reporter {
    /// None: this node follows no engine.
    #[must_use]
    pub fn new(node: &NodeConfig, cluster: Cluster, secrets: Secrets, status: Arc<Status>) -> Option<Self> {
        Self::with_sink(node, Sink { cluster, secrets, status, published: Arc::default() })
    }

    pub(super) fn with_sink(node: &NodeConfig, sink: Sink) -> Option<Self> {
        let config = node.docker.clone()?;
        Some(Self {
            sink,
            engine: Engine(config.endpoint.clone()),
            config,
            node: node.name.clone(),
            host: node.host.clone(),
            advertise: node.cluster.as_ref().map(|_| node.peer_advertise.clone()),
        })
    }

    /// Ends by being dropped.
    pub async fn run(self) {
        let mut stopping = BTreeMap::new();
        loop {
            let start = Instant::now();
            let Err(error) = self.follow(&mut stopping).await;
            // Socket proxies end every connection after some minutes.
            if start.elapsed() < REPAIR {
                // Nobody hears whether they start again.
                stopping.clear();
                let text = format!(
                    "the engine at {} cannot be read, so its containers stay as they are: {error}",
                    self.config.endpoint
                );
                self.sink.report(SOURCE, BTreeSet::from([Notice::new("", text)]));
                tokio::time::sleep(TICK).await;
            }
        }
    }

    async fn follow(&self, stopping: &mut BTreeMap<String, Instant>) -> Result<Infallible, String> {
        let engine_id = self.engine.identity(&self.node).await?;
        self.sink.status.set_engine(&engine_id);
        // Before the list, so that nothing falls between.
        let mut events = self.engine.events().await?;
        let mut secrets = self.sink.secrets.changes();
        let mut session = Session::begin(self, engine_id, stopping).await?;
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut repaired, mut listed) = (None::<Instant>, Instant::now());
        loop {
            let mut next = None;
            tokio::select! {
                biased;
                event = events.queue.recv() => next = Some(event.unwrap_or_else(|| Err(String::new()))),
                _ = ticks.tick() => session.look_again(),
                _ = secrets.changed() => {}
            }
            while let Some(Ok(event)) = &next {
                session.note(event);
                next = events.queue.try_recv().ok();
            }
            // What stops does not wait for an engine that is slow to describe others.
            session.settle().await;
            next.transpose()?;
            if listed.elapsed() >= LIST {
                session.compare_list().await?;
                listed = Instant::now();
            }
            if session.failure.is_none() && repaired.is_none_or(|at| at.elapsed() >= REPAIR) {
                session.compare_cluster();
                repaired = Some(Instant::now());
            }
            if !session.changed.is_empty() {
                session.inspect().await;
                session.settle().await;
            }
        }
    }

    /// The containers that could be read, and the ids of the others.
    async fn inspect(&self, ids: Vec<String>) -> (Vec<(String, Option<Container>)>, BTreeSet<String>) {
        let (mut read, mut unread) = (Vec::new(), BTreeSet::new());
        for ids in ids.chunks(INSPECTIONS) {
            let calls: Vec<_> = ids.iter().map(|id| self.engine.inspect(id)).collect();
            for (found, id) in join_all(calls).await.into_iter().zip(ids) {
                match found {
                    Ok(found) => read.push((id.clone(), found.filter(|container| container.is_running))),
                    Err(_) => unread.extend([id.clone()]),
                }
            }
        }
        (read, unread)
    }

    async fn viewpoint(&self, containers: &[Container]) -> Result<Viewpoint, String> {
        let mut advertised = None;
        if let Some(address) = &self.advertise {
            let found = tokio::net::lookup_host(address.as_str()).await;
            let mut found = found.map_err(|error| format!("peer.advertise: {error}"))?;
            advertised = found.next().map(|address| address.ip());
        }
        let is_own = |container: &&Container| {
            let mut addresses = container.networks.values().map(|network| network.address);
            self.host.len() >= 12 && container.id.starts_with(&self.host)
                || addresses.any(|address| Some(address) == advertised && !address.is_loopback())
        };
        let networks = containers.iter().find(is_own).map(|own| own.networks.clone());
        Ok(Viewpoint { advertised, networks: networks.unwrap_or_default() })
    }

    fn instance(&self, id: &str) -> Option<Arc<Instance>> {
        self.sink.cluster.read(|state| state.registry().get(id).cloned())
    }
}

// === impl Session ===

impl<'a> Session<'a> {
    async fn begin(
        reporter: &'a Reporter,
        engine_id: String,
        stopping: &'a mut BTreeMap<String, Instant>,
    ) -> Result<Self, String> {
        let (read, unread) = reporter.inspect(reporter.engine.list().await?).await;
        let containers: Vec<Container> = read.into_iter().filter_map(|(_, found)| found).collect();
        let viewpoint = reporter.viewpoint(&containers).await?;
        info!(endpoint = %reporter.config.endpoint, containers = containers.len(), "following the Docker engine");
        let mut wanted = Wanted::new(&reporter.config, engine_id.clone(), viewpoint);
        containers
            .into_iter()
            .filter(|one| !stopping.contains_key(&one.id))
            .for_each(|one| wanted.insert(one));
        let (changed, unrouted) = Default::default();
        let catalog = Catalog::default();
        let mut session =
            Self { reporter, engine_id, wanted, catalog, changed, unread, unrouted, stopping, failure: None };
        // What stopped while nobody looked goes before its address is registered for another one.
        let _ = reporter.sink.cluster.linearizable(TIMEOUT).await;
        session.compare_cluster();
        session.changed.clear();
        Ok(session)
    }

    fn note(&mut self, Event { container: id, kind }: &Event) {
        let time = match kind {
            EventKind::Started | EventKind::Changed => {
                if matches!(kind, EventKind::Started) {
                    self.stopping.remove(id);
                }
                self.changed.insert(id.clone());
                return;
            }
            EventKind::Signalled(signal) => match self.wanted.container(id) {
                Some(container) if container.stops_at(signal) => container.stop_timeout + REPAIR,
                // It has only just started.
                None if self.changed.contains(id) && Container::default().stops_at(signal) => REPAIR,
                _ => return,
            },
            EventKind::Ended => 2 * TICK,
        };
        self.stopping.insert(id.clone(), Instant::now() + time);
        self.wanted.remove(id);
    }

    /// At those that could not be read, and those that should have stopped by now.
    fn look_again(&mut self) {
        let now = Instant::now();
        self.changed.extend(self.unread.iter().cloned());
        self.changed.extend(self.stopping.iter().filter(|(_, end)| **end <= now).map(|(id, _)| id.clone()));
        self.stopping.retain(|_, end| *end > now);
    }

    async fn inspect(&mut self) {
        let mut ids = mem::take(&mut self.changed);
        self.unread.retain(|id| !ids.contains(id));
        ids.retain(|id| !self.stopping.contains_key(id));
        let (read, unread) = self.reporter.inspect(ids.into_iter().collect()).await;
        self.unread.extend(unread);
        for (id, found) in read {
            match found {
                Some(container) => self.wanted.insert(container),
                None => self.wanted.remove(&id),
            }
        }
    }

    async fn compare_list(&mut self) -> Result<(), String> {
        let listed: BTreeSet<String> = self.reporter.engine.list().await?.into_iter().collect();
        self.changed.extend(listed.symmetric_difference(&self.wanted.ids().cloned().collect()).cloned());
        Ok(())
    }

    /// Finds what the cluster has lost, and what it has of this engine beside what is wanted.
    fn compare_cluster(&mut self) {
        let start = names::instances_of(&self.engine_id);
        let registered: BTreeSet<Arc<str>> = self.reporter.sink.cluster.read(|state| {
            state.registry().beginning_with(&start).map(|instance| instance.id.clone()).collect()
        });
        let (lacking, mut surplus) = self.wanted.compare(registered);
        // The engine is asked first: another node may have heard of a stop sooner.
        self.changed.extend(lacking);
        for id in self.unread.iter().chain(&self.changed) {
            let start = names::instances_of_container(&self.engine_id, id);
            surplus.retain(|instance| !instance.starts_with(&start));
        }
        self.wanted.pending.obsolete.extend(surplus);
        let _ = self.read_catalog();
        let stored = self.catalog.entries().filter(|entry| entry.records.contains_key(&self.engine_id));
        // Of a container that could not be read nobody knows the labels.
        let stored = stored.map(|entry| &entry.digest).filter(|_| self.unread.is_empty());
        let all = stored.chain(self.wanted.digests());
        let wrong: Vec<String> = all.filter(|digest| self.record(digest).is_some()).cloned().collect();
        self.wanted.pending.digests.extend(wrong);
    }

    /// Takes in what became of labels; those that the cluster has lost are stored again.
    fn read_catalog(&mut self) -> Result<(), String> {
        let mut changed = Changed::default();
        let read =
            self.catalog.refresh(&self.reporter.sink.cluster, &self.reporter.sink.secrets, &mut changed);
        changed.digests.append(&mut self.unrouted);
        changed.digests.iter().for_each(|digest| self.admit(digest));
        read
    }

    fn admit(&mut self, digest: &str) {
        let entry = self.catalog.get(digest).filter(|entry| entry.records.contains_key(&self.engine_id));
        match entry {
            Some(entry) => {
                let until = self.catalog.shared_until(entry);
                let is_routed =
                    until.is_none_or(|revision| revision <= records::routed(&self.reporter.sink.secrets));
                self.wanted.admit(digest, self.catalog.withheld(entry), is_routed);
                self.unrouted.extend((!is_routed).then(|| digest.to_owned()));
            }
            None if self.wanted.labels(digest).is_some() => {
                self.wanted.pending.digests.insert(digest.into());
            }
            None => {}
        }
    }

    /// The record that is to be stored, and the revision that it replaces; none: the cluster has it.
    fn record(&self, digest: &str) -> Option<(Record, u64)> {
        let entry = self.catalog.get(digest);
        let stored = entry.and_then(|entry| entry.records.get(&self.engine_id));
        let record = match (self.wanted.labels(digest), stored) {
            (Some((labels, container)), _) => Record {
                labels: labels.clone(),
                container: container.to_owned(),
                since_ms: entry.map_or_else(wall_clock_ms, |entry| entry.since_ms()),
                is_present: true,
            },
            (None, Some((_, stored))) => Record { is_present: false, ..stored.clone() },
            (None, None) => return None,
        };
        let revision = stored.map_or(0, |(revision, _)| *revision);
        stored.is_none_or(|(_, stored)| *stored != record).then_some((record, revision))
    }

    /// Brings the cluster up to date; what fails stays pending.
    async fn settle(&mut self) {
        let failure = match self.read_catalog() {
            Ok(()) if self.wanted.pending.is_empty() => None,
            _ => self.write().await.err(),
        };
        // Once is no news: there was an election, or another node was faster.
        let lasting = failure.as_ref().filter(|_| self.failure.is_some());
        let lasting = lasting.map(|why| Notice::new("", format!("changes of containers wait: {why}")));
        self.failure = failure;
        self.reporter.sink.report(SOURCE, self.wanted.notices().cloned().chain(lasting).collect());
    }

    async fn write(&mut self) -> Result<(), String> {
        let reporter = self.reporter;
        // What is compared with must have all that was written before.
        reporter.sink.cluster.linearizable(TIMEOUT).await.map_err(|error| error.reason)?;
        self.deregister().await?;
        self.read_catalog()?;
        let stored = self.store_records().await;
        self.read_catalog()?;
        self.deregister().await?;
        let wishes = self.wanted.pending_wishes().filter(|wish| {
            reporter
                .instance(&wish.registration.id)
                .is_none_or(|known| known.address != wish.registration.address)
        });
        let commands = wishes.map(Wish::command).collect();
        reporter.sink.update_instances(commands).await?;
        self.wanted.pending.containers.clear();
        stored
    }

    async fn deregister(&mut self) -> Result<(), String> {
        let known = self.wanted.pending.obsolete.iter().filter(|id| self.reporter.instance(id).is_some());
        let commands = known.map(|id| Command::Deregister { id: id.clone() }).collect();
        self.reporter.sink.update_instances(commands).await?;
        self.wanted.pending.obsolete.clear();
        Ok(())
    }

    async fn store_records(&mut self) -> Result<(), String> {
        let (mut count, mut bytes) = self.catalog.size();
        let mut writes = Vec::new();
        for digest in mem::take(&mut self.wanted.pending.digests) {
            let Some((record, revision)) = self.record(&digest) else {
                self.admit(&digest);
                continue;
            };
            if revision == 0 {
                let size = records::digest(&record.labels).1;
                if count >= RECORDS_MAX.0 || bytes + size > RECORDS_MAX.1 {
                    self.wanted.refuse(&digest, FULL);
                    continue;
                }
                (count, bytes) = (count + 1, bytes + size);
            }
            writes.push((records::name(&self.engine_id, &digest), record, revision, digest));
        }
        let (secrets, mut result) = (&self.reporter.sink.secrets, Ok(()));
        for writes in writes.chunks(WRITES_MAX) {
            let calls = writes.iter().map(|write| records::store(secrets, &write.0, &write.1, write.2));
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
