//! The probes of all HTTP, TCP and gRPC checks: the leader runs them, and proposes each change of a status.
//!
//! Invariants: a check has one task, which ends with the check, its instance or the leadership; probes that change nothing cost
//! no log entry; a service whose instances hang does not take the places of all others. Neighbours: `probe` asks once.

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
use tokio::{sync::Semaphore, task::AbortHandle, time::Instant};
use tracing::info;

use super::probe::Prober;
use crate::proxy::Proxy;

/// Between two looks at who leads.
const LEADER_PERIOD: Duration = Duration::from_secs(1);

/// Probes of each of the [`Places`] at one time, and those of one service among them; more wait for their turn.
const PROBES_MAX: usize = 128;
const SERVICE_PROBES_MAX: usize = 32;

/// For checks that have not failed, and for those that have: dead instances stay, and may take their whole timeout.
type Places = [Semaphore; 2];

/// For a change of a status. One that is lost is proposed again after the next probe, which comes soon.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_secs(1);

struct Shared {
    cluster: Cluster,
    prober: Prober,
    places: Places,
}

/// What runs while this node leads.
struct Probes {
    shared: Arc<Shared>,
    /// By the ids of instances.
    running: HashMap<Arc<str>, Vec<Running>>,
    /// By service.
    places: HashMap<Arc<str>, Weak<Places>>,
}

/// The task of a check; dropped, it ends.
struct Running {
    instance: Arc<Instance>,
    definition: Arc<CheckDefinition>,
    task: AbortHandle,
}

/// Runs the probes whenever this node leads, until the cluster is shut down.
pub async fn run(cluster: Cluster, proxy: Arc<Proxy>, dns_servers: Vec<SocketAddr>) {
    let prober = Prober::new(proxy, dns_servers);
    let shared =
        Arc::new(Shared { cluster: cluster.clone(), prober, places: [PROBES_MAX; 2].map(Semaphore::new) });
    let leads = || cluster.leads();
    loop {
        while !leads() {
            tokio::time::sleep(LEADER_PERIOD).await;
        }
        let mut changes = cluster.changes();
        let mut probes = Probes { shared: shared.clone(), running: HashMap::new(), places: HashMap::new() };
        probes.follow_all();
        let mut looks = tokio::time::interval(LEADER_PERIOD);
        loop {
            tokio::select! {
                changes = changes.next() => {
                    let Some(changes) = changes else { return };
                    changes.iter().for_each(|change| probes.hear(&change.kind));
                }
                _ = looks.tick() => {
                    if !leads() {
                        break;
                    }
                    probes.places.retain(|_, places| places.strong_count() > 0);
                }
            }
        }
    }
}

/// The life of a check's task.
async fn attend(shared: Arc<Shared>, id: Arc<str>, definition: Arc<CheckDefinition>, places: Arc<Places>) {
    let CheckKind::Probe(probe) = &definition.kind else { return };
    let look = || shared.cluster.read(|state| state.registry().listed(&id));
    let has_failed = |check: &Check| check.status == CheckStatus::Critical && !check.output.is_empty();
    let has_failed = look().is_some_and(|listed| listed.check(&definition.id).is_some_and(has_failed));
    let (mut good, mut bad, mut due) = (0_u32, u32::from(has_failed), Instant::now());
    loop {
        tokio::time::sleep_until(due).await;
        let pool = usize::from(bad > 0);
        // They are never closed.
        let place = (places[pool].acquire().await, shared.places[pool].acquire().await);
        due = Instant::now() + Duration::from_millis(probe.interval_ms);
        // The state may be ahead of the changes that end this task.
        let is_same = |check: &&Check| check.definition == definition;
        let Some(listed) = look() else { continue };
        let Some(known) = listed.check(&definition.id).filter(is_same) else {
            continue;
        };
        let Some((status, output)) = shared.prober.ask(&listed, probe).await else { continue };
        drop(place);
        let is_bad = status == CheckStatus::Critical;
        (good, bad) = if is_bad { (0, bad.saturating_add(1)) } else { (good.saturating_add(1), 0) };
        let is_enough = if is_bad { bad >= probe.failures } else { good >= probe.successes };
        if (status == known.status && !known.output.is_empty()) || !is_enough {
            continue;
        }
        let (check, epoch) = (definition.id.clone(), Some(listed.instance.epoch));
        let report = CheckChange::Report { id: id.clone(), epoch, check, status, output: output.clone() };
        match shared.cluster.propose(Command::Check(report), PROPOSE_TIMEOUT).await {
            Ok(Outcome::Checked) => {
                info!(instance = %id, check = %definition.id, ?status, output, "a check has changed");
            }
            _ => due = due.min(Instant::now() + AGAIN),
        }
    }
}

// === impl Probes ===

impl Probes {
    fn hear(&mut self, change: &ChangeKind) {
        match change {
            ChangeKind::Registered(instance)
            | ChangeKind::Updated { now: instance, .. }
            | ChangeKind::Deregistered(instance)
            | ChangeKind::Expired(instance) => self.follow(&instance.id),
            ChangeKind::Reset => self.follow_all(),
            ChangeKind::Checked(_)
            | ChangeKind::Document(_)
            | ChangeKind::Staged(_)
            | ChangeKind::Refused(_) => {}
        }
    }

    fn follow_all(&mut self) {
        let mut ids: Vec<Arc<str>> = self.running.keys().cloned().collect();
        self.shared.cluster.read(|state| ids.extend(state.registry().all_checks().map(|(id, _)| id.clone())));
        ids.iter().for_each(|id| self.follow(id));
    }

    /// Starts what is missing of an instance, and stops what is left over. One that registers again as it was keeps its tasks.
    fn follow(&mut self, id: &Arc<str>) {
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
            let running =
                same.map_or_else(|| self.begin(instance, definition), |place| before.swap_remove(place));
            self.running.entry(id.clone()).or_default().push(running);
        }
    }

    fn begin(&mut self, instance: &Arc<Instance>, definition: &Arc<CheckDefinition>) -> Running {
        let known = self.places.entry(instance.name.clone()).or_default();
        let places = known.upgrade().unwrap_or_else(|| Arc::new([SERVICE_PROBES_MAX; 2].map(Semaphore::new)));
        *known = Arc::downgrade(&places);
        let task = tokio::spawn(attend(self.shared.clone(), instance.id.clone(), definition.clone(), places));
        Running { instance: instance.clone(), definition: definition.clone(), task: task.abort_handle() }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}
