//! What becomes of the containers of an engine that no node reports any more.
//!
//! The leader decides. A published port stays in use while it accepts connections: the node may have died, and not its machine.
//! An address in a network goes after [`PATIENCE`], since nobody would hear that another container has it. Labels stay as long
//! as one of their instances. A node that returns adds what is missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_cluster::{
    Cluster,
    state::{Command, Instance},
};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tracing::info;

use super::{
    names,
    records::{self, Record},
    status::duties_of_all,
};
use crate::control::secrets::Secrets;

/// Between two looks; also how long a port may take to accept.
const PERIOD: Duration = Duration::from_secs(2);
/// How long a node may take to restart.
const PATIENCE: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Concurrent probes.
const PROBES: usize = 128;

#[derive(Default)]
struct Orphans {
    /// Since when nobody reports each engine.
    engines: BTreeMap<String, Instant>,
    /// The instances whose last probe failed.
    silent: BTreeSet<Arc<str>>,
}

/// Ends by being dropped.
pub async fn run(cluster: Cluster, secrets: Secrets) {
    let mut orphans = Orphans::default();
    loop {
        tokio::time::sleep(PERIOD).await;
        if cluster.leads() {
            orphans.look(&cluster, &secrets).await;
        } else {
            orphans = Orphans::default();
        }
    }
}

fn reached_by(instance: &Instance) -> &str {
    instance.metadata.get(names::REACHED_BY).map_or("", String::as_str)
}

/// Those of one engine. Whoever may register can choose any id, but not have the leader connect to what is forbidden to it.
fn instances(cluster: &Cluster, engine: &str) -> Vec<Arc<Instance>> {
    cluster.read(|state| {
        let (registry, start) = (state.registry(), names::instances_of(engine));
        let is_ours = |one: &&Arc<Instance>| reached_by(one) == names::LOGIN || !registry.is_checked(&one.id);
        registry.beginning_with(&start).filter(is_ours).cloned().collect()
    })
}

async fn accepts(instance: &Instance) -> bool {
    matches!(timeout(PERIOD, TcpStream::connect(instance.address.as_str())).await, Ok(Ok(_)))
}

impl Orphans {
    async fn look(&mut self, cluster: &Cluster, secrets: &Secrets) {
        let mut engines: BTreeSet<String> = cluster.read(|state| {
            let instances = state.registry().beginning_with(names::INSTANCES);
            let of_instances =
                instances.filter_map(|one| one.metadata.get(names::ENGINE).map(String::as_str));
            let of_records = state.sealed().values().keys().filter_map(|name| Some(records::split(name)?.0));
            of_instances.chain(of_records).collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
        });
        if !engines.is_empty() {
            let reported = duties_of_all(cluster).await.into_iter().filter_map(|duties| duties?.engine);
            for engine in reported {
                engines.remove(&engine);
            }
        }
        self.engines.retain(|engine, _| engines.contains(engine));
        let was_silent = std::mem::take(&mut self.silent);
        for engine in engines {
            let is_overdue =
                self.engines.entry(engine.clone()).or_insert_with(Instant::now).elapsed() >= PATIENCE;
            let (published, others): (Vec<_>, Vec<_>) =
                instances(cluster, &engine).into_iter().partition(|one| reached_by(one) == names::PUBLISHED);
            let mut gone = self.probe(&published, &was_silent).await;
            let is_needed = |one: &Instance| reached_by(one) == names::LOGIN && !published.is_empty();
            gone.extend(others.into_iter().filter(|one| is_overdue && !is_needed(one)));
            for instance in gone {
                info!(id = &*instance.id, "no node reports this container any more: it is removed");
                let command = Command::DeregisterEpoch { id: instance.id.clone(), epoch: instance.epoch };
                if cluster.propose(command, TIMEOUT).await.is_err() {
                    return;
                }
            }
            if is_overdue {
                retire_labels(secrets, &engine, &published).await;
            }
        }
    }

    /// Those that have failed twice in a row.
    async fn probe(&mut self, all: &[Arc<Instance>], was_silent: &BTreeSet<Arc<str>>) -> Vec<Arc<Instance>> {
        let mut gone = Vec::new();
        for some in all.chunks(PROBES) {
            let probes: Vec<_> = some.iter().map(|instance| accepts(instance)).collect();
            for (_, instance) in join_all(probes).await.into_iter().zip(some).filter(|(accepts, _)| !accepts)
            {
                self.silent.insert(instance.id.clone());
                gone.extend(was_silent.contains(&instance.id).then(|| instance.clone()));
            }
        }
        gone
    }
}

/// Notes of labels without an instance that no container has them. Those that define middlewares stay while any instance may
/// need them.
async fn retire_labels(secrets: &Secrets, engine: &str, living: &[Arc<Instance>]) {
    let services: BTreeSet<&str> = living.iter().map(|instance| &*instance.name).collect();
    for (name, _) in secrets.names(&records::name(engine, "")) {
        let Some((revision, record)) = records::load(secrets, &name) else { continue };
        let labels = &record.labels;
        let is_used = labels.services.keys().any(|own| services.contains(names::http_service(own).as_str()))
            || !labels.middlewares.is_empty() && !living.is_empty();
        let is_due = record.is_present && !is_used;
        if is_due
            && records::store(secrets, &name, &Record { is_present: false, ..record }, revision)
                .await
                .is_err()
        {
            return;
        }
        tokio::task::coop::consume_budget().await;
    }
}
