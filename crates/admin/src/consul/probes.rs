//! Schedules the probes of all HTTP, TCP and gRPC checks on the leader, and proposes status changes to the
//! cluster.
//!
//! Each check has one task, which ends with the check, its instance or the leadership. An unchanged status
//! adds no log entry. Concurrency is also limited per service, so that hanging instances cannot starve other
//! services.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use gogate_cluster::{
    Cluster,
    state::{
        ChangeKind, Check, CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, Instance, Outcome,
    },
};
use gogate_proxy::Proxy;
use tokio::{sync::Semaphore, task::AbortHandle, time::Instant};
use tracing::info;

use super::probe::Prober;

/// Interval for checking whether this node is the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of concurrent health probes across all services. The limit applies separately to passing
/// and to failing checks.
const CONCURRENT_PROBES_MAX: usize = 128;
const CONCURRENT_PROBES_PER_SERVICE_MAX: usize = 32;

/// Separate concurrency limits for the probes of passing and of failing health checks, so that probes that
/// hang on dead instances cannot delay those of healthy instances.
type ProbePermits = [Semaphore; 2];

/// Timeout for proposing a status change. After a failure, the check is probed again within `RETRY_INTERVAL`.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct ProbeContext {
    cluster: Cluster,
    prober: Prober,
    permits: ProbePermits,
}

/// The probe tasks that run while this node is the leader.
struct ProbeScheduler {
    shared: Arc<ProbeContext>,
    /// The probe tasks, by instance id.
    running: HashMap<Arc<str>, Vec<ProbeTask>>,
    /// The concurrency limits, by service name.
    permits: HashMap<Arc<str>, Weak<ProbePermits>>,
}

/// The task that probes one check. It is aborted on drop.
struct ProbeTask {
    instance: Arc<Instance>,
    definition: Arc<CheckDefinition>,
    task: AbortHandle,
}

/// Runs the probes whenever this node leads, until the cluster is shut down.
pub async fn run(cluster: Cluster, proxy: Arc<Proxy>, dns_servers: Vec<SocketAddr>) {
    let prober = Prober::new(proxy, dns_servers);
    let shared = Arc::new(ProbeContext {
        cluster: cluster.clone(),
        prober,
        permits: [CONCURRENT_PROBES_MAX; 2].map(Semaphore::new),
    });
    let leads = || cluster.leads();
    loop {
        while !leads() {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
        let mut changes = cluster.changes();
        let mut probes =
            ProbeScheduler { shared: shared.clone(), running: HashMap::new(), permits: HashMap::new() };
        probes.reconcile_all();
        let mut leader_poll = tokio::time::interval(LEADER_POLL_INTERVAL);
        loop {
            tokio::select! {
                changes = changes.next() => {
                    let Some(changes) = changes else { return };
                    changes.iter().for_each(|change| probes.handle_change(&change.kind));
                }
                _ = leader_poll.tick() => {
                    if !leads() {
                        break;
                    }
                    probes.permits.retain(|_, permits| permits.strong_count() > 0);
                }
            }
        }
    }
}

/// Probes one check periodically and proposes its status changes.
async fn probe_loop(
    shared: Arc<ProbeContext>,
    id: Arc<str>,
    definition: Arc<CheckDefinition>,
    permits: Arc<ProbePermits>,
) {
    let CheckKind::Probe(probe) = &definition.kind else { return };
    let read_instance = || shared.cluster.read(|state| state.registry().listed(&id));
    let has_failed = |check: &Check| check.status == CheckStatus::Critical && !check.output.is_empty();
    let has_failed =
        read_instance().is_some_and(|listed| listed.check(&definition.id).is_some_and(has_failed));
    let (mut good, mut bad, mut due) = (0_u32, u32::from(has_failed), Instant::now());
    loop {
        tokio::time::sleep_until(due).await;
        let pool = usize::from(bad > 0);
        // Acquiring cannot fail, because the semaphores are never closed.
        let permit = (permits[pool].acquire().await, shared.permits[pool].acquire().await);
        due = Instant::now() + Duration::from_millis(probe.interval_ms);
        // Skip the probe if the health check has been changed or removed, which can happen shortly before
        // this task is aborted.
        let is_same = |check: &&Check| check.definition == definition;
        let Some(listed) = read_instance() else { continue };
        let Some(current) = listed.check(&definition.id).filter(is_same) else {
            continue;
        };
        let Some((status, output)) = shared.prober.run_probe(&listed, &definition.id, probe).await else {
            continue;
        };
        drop(permit);
        let is_bad = status == CheckStatus::Critical;
        (good, bad) = if is_bad { (0, bad.saturating_add(1)) } else { (good.saturating_add(1), 0) };
        let is_enough = if is_bad { bad >= probe.failures } else { good >= probe.successes };
        if (status == current.status && !current.output.is_empty()) || !is_enough {
            continue;
        }
        let (check, epoch) = (definition.id.clone(), Some(listed.instance.epoch));
        let report = CheckChange::Report { id: id.clone(), epoch, check, status, output: output.clone() };
        match shared.cluster.propose(Command::Check(report), PROPOSE_TIMEOUT).await {
            Ok(Outcome::Checked) => {
                info!(instance = %id, check = %definition.id, ?status, output, "health check status changed");
            }
            _ => due = due.min(Instant::now() + RETRY_INTERVAL),
        }
    }
}

impl ProbeScheduler {
    fn handle_change(&mut self, change: &ChangeKind) {
        match change {
            ChangeKind::Registered(instance)
            | ChangeKind::Updated { now: instance, .. }
            | ChangeKind::Deregistered(instance)
            | ChangeKind::Expired(instance) => self.reconcile_instance(&instance.id),
            ChangeKind::Reset => self.reconcile_all(),
            ChangeKind::Checked(_)
            | ChangeKind::Document(_)
            | ChangeKind::Staged(_)
            | ChangeKind::Refused(_) => {}
        }
    }

    fn reconcile_all(&mut self) {
        let mut ids: Vec<Arc<str>> = self.running.keys().cloned().collect();
        self.shared.cluster.read(|state| ids.extend(state.registry().all_checks().map(|(id, _)| id.clone())));
        ids.iter().for_each(|id| self.reconcile_instance(id));
    }

    /// Starts and stops probe tasks to match an instance's checks. An identical re-registration keeps its
    /// tasks.
    fn reconcile_instance(&mut self, id: &Arc<str>) {
        let mut before = self.running.remove(id).unwrap_or_default();
        let listed = self.shared.cluster.read(|state| state.registry().listed(id));
        let Some(listed) = listed.filter(|listed| !listed.is_lapsed) else { return };
        let instance = &listed.instance;
        let definitions = listed.checks().iter().map(|check| &check.definition);
        for definition in definitions.filter(|definition| definition.ttl_ms().is_none()) {
            let same = before.iter().position(|own| {
                own.definition == *definition
                    && (&own.instance.name, &own.instance.address) == (&instance.name, &instance.address)
            });
            let running = same.map_or_else(
                || self.spawn_probe_task(instance, definition),
                |index| before.swap_remove(index),
            );
            self.running.entry(id.clone()).or_default().push(running);
        }
    }

    fn spawn_probe_task(&mut self, instance: &Arc<Instance>, definition: &Arc<CheckDefinition>) -> ProbeTask {
        let current = self.permits.entry(instance.name.clone()).or_default();
        let permits = current
            .upgrade()
            .unwrap_or_else(|| Arc::new([CONCURRENT_PROBES_PER_SERVICE_MAX; 2].map(Semaphore::new)));
        *current = Arc::downgrade(&permits);
        let task =
            tokio::spawn(probe_loop(self.shared.clone(), instance.id.clone(), definition.clone(), permits));
        ProbeTask { instance: instance.clone(), definition: definition.clone(), task: task.abort_handle() }
    }
}

impl Drop for ProbeTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
