//! Deregisters the containers of Docker engines that no gogate node watches any more. It acts only on the
//! leader.
//!
//! A container with a published TCP port stays registered while that port accepts connections, because its
//! machine may have outlived the node. A container with only a container network address is deregistered
//! after 30 s, because the reuse of that address by another container would go unnoticed. Stored labels are
//! kept while a container with those labels is registered. When the node returns, it registers its containers
//! again.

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
use gogate_config::docker::is_udp_service_name;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tracing::info;

use super::{
    names,
    records::{self, Record},
    status::query_sources_of_members,
};
use crate::secrets::Secrets;

/// Interval between checks for orphaned containers, and the connect timeout of a probe.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the containers of a Docker engine stay registered after no gogate node watches it, which gives
/// the node time to restart.
const NODE_RESTART_GRACE_PERIOD: Duration = Duration::from_secs(30);
const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent TCP probes.
const CONCURRENT_PROBES_MAX: usize = 128;

#[derive(Default)]
struct OrphanCleaner {
    /// The unwatched engines, each with the time at which that was first noticed.
    engines: BTreeMap<String, Instant>,
    /// The instances whose last probe failed.
    unreachable: BTreeSet<Arc<str>>,
}

/// Removes orphaned containers while this node is the leader. Runs until dropped.
pub async fn run(cluster: Cluster, secrets: Secrets) {
    let mut orphans = OrphanCleaner::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if cluster.leads() {
            orphans.clean_up(&cluster, &secrets).await;
        } else {
            orphans = OrphanCleaner::default();
        }
    }
}

fn address_kind(instance: &Instance) -> &str {
    instance.metadata.get(names::ADDRESS_KIND_METADATA_KEY).map_or("", String::as_str)
}

/// Returns the instances that were registered for a Docker engine's containers. Excludes instances registered
/// with a restricted token, whose holder could imitate a container's id to make the leader probe a forbidden
/// address.
fn registered_instances_of_engine(cluster: &Cluster, engine: &str) -> Vec<Arc<Instance>> {
    cluster.read(|state| {
        let (registry, start) = (state.registry(), names::engine_instance_id_prefix(engine));
        let is_ours = |instance: &&Arc<Instance>| {
            address_kind(instance) == names::ADDRESS_KIND_FORWARD_AUTH || !registry.is_checked(&instance.id)
        };
        registry.with_id_prefix(&start).filter(is_ours).cloned().collect()
    })
}

async fn accepts_connections(instance: &Instance) -> bool {
    matches!(timeout(CHECK_INTERVAL, TcpStream::connect(instance.address.as_str())).await, Ok(Ok(_)))
}

impl OrphanCleaner {
    async fn clean_up(&mut self, cluster: &Cluster, secrets: &Secrets) {
        let mut engines: BTreeSet<String> = cluster.read(|state| {
            let instances = state.registry().with_id_prefix(names::INSTANCE_ID_PREFIX);
            let of_instances = instances
                .filter_map(|instance| instance.metadata.get(names::ENGINE_METADATA_KEY).map(String::as_str));
            let of_records =
                state.sealed().values().keys().filter_map(|name| Some(records::split_record_name(name)?.0));
            of_instances.chain(of_records).collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
        });
        if !engines.is_empty() {
            let reported =
                query_sources_of_members(cluster).await.into_iter().filter_map(|duties| duties?.engine);
            for engine in reported {
                engines.remove(&engine);
            }
        }
        self.engines.retain(|engine, _| engines.contains(engine));
        let was_unreachable = std::mem::take(&mut self.unreachable);
        for engine in engines {
            let is_overdue = self.engines.entry(engine.clone()).or_insert_with(Instant::now).elapsed()
                >= NODE_RESTART_GRACE_PERIOD;
            let (published, others): (Vec<_>, Vec<_>) =
                registered_instances_of_engine(cluster, &engine).into_iter().partition(|instance| {
                    // A UDP port cannot be probed, so it is treated like an address on a container network.
                    address_kind(instance) == names::ADDRESS_KIND_PUBLISHED
                        && !is_udp_service_name(&instance.name)
                        && !instance.metadata.contains_key(names::LOCAL_TO_METADATA_KEY)
                });
            let mut gone = self.find_unreachable_instances(&published, &was_unreachable).await;
            let is_needed = |instance: &Instance| {
                address_kind(instance) == names::ADDRESS_KIND_FORWARD_AUTH && !published.is_empty()
            };
            gone.extend(others.into_iter().filter(|instance| is_overdue && !is_needed(instance)));
            for instance in gone {
                info!(
                    id = &*instance.id,
                    "deregistering a container because no gateway node watches its Docker engine any more"
                );
                let command = Command::DeregisterEpoch { id: instance.id.clone(), epoch: instance.epoch };
                if cluster.propose(command, CLUSTER_CALL_TIMEOUT).await.is_err() {
                    return;
                }
            }
            if is_overdue {
                mark_unused_labels_absent(secrets, &engine, &published).await;
            }
        }
    }

    /// Probes the instances and returns those that have failed twice in a row.
    async fn find_unreachable_instances(
        &mut self,
        all: &[Arc<Instance>],
        was_unreachable: &BTreeSet<Arc<str>>,
    ) -> Vec<Arc<Instance>> {
        let mut gone = Vec::new();
        for batch in all.chunks(CONCURRENT_PROBES_MAX) {
            let probes: Vec<_> = batch.iter().map(|instance| accepts_connections(instance)).collect();
            for (_, instance) in join_all(probes).await.into_iter().zip(batch).filter(|(accepts, _)| !accepts)
            {
                self.unreachable.insert(instance.id.clone());
                gone.extend(was_unreachable.contains(&instance.id).then(|| instance.clone()));
            }
        }
        gone
    }
}

/// Marks an engine's stored label sets as having no running container if none of their instances is left.
/// Label sets that define middlewares stay while the engine has any instance that may need them.
async fn mark_unused_labels_absent(secrets: &Secrets, engine: &str, living: &[Arc<Instance>]) {
    let services: BTreeSet<&str> = living.iter().map(|instance| &*instance.name).collect();
    for (name, _) in secrets.names(&records::label_secret_name(engine, "")) {
        let Ok(Some((revision, record))) = records::load_label_set(secrets, &name) else { continue };
        let labels = &record.labels;
        let is_used =
            labels.services.keys().any(|own| services.contains(names::http_service_name(own).as_str()))
                || !labels.middlewares.is_empty() && !living.is_empty();
        let is_due = record.is_present && !is_used;
        if is_due
            && records::store_label_set(secrets, &name, &Record { is_present: false, ..record }, revision)
                .await
                .is_err()
        {
            return;
        }
        tokio::task::coop::consume_budget().await;
    }
}
