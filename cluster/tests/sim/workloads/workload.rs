//! The interface between the simulation and a workload.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Registration, State},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::{
    machine::{DiskEvent, Machine},
    network::Network,
};

/// The timeout of a client's call, which is that of the admin API.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub trait Workload {
    /// Spawns the workload's clients in a process whose node has just started. The tasks end with that process, while the
    /// workload lives for the whole run.
    fn start(self: Rc<Self>, _client: Client) {}

    /// Receives each entry, vote and backup file that a machine has written in the last step.
    fn observe_disk_writes(&self, _machine: usize, _event: &DiskEvent) {}

    /// Checks the invariants after each step.
    fn check_invariants(&self, _view: &SimulationView<'_>) {}

    /// Checks the final state. It must contain every write that was acknowledged before `read_at`.
    fn check_final_state(&self, _state: &State, _read_at: Duration) {}
}

/// A simulated client that runs inside a node's process and calls the cluster API, as the gateway's control
/// plane does.
pub struct Client {
    pub cluster: Cluster,
    pub machine: usize,
    pub rng: SmallRng,
}

/// The global state of the simulation, which the invariant checks can see but the nodes cannot.
pub struct SimulationView<'a> {
    pub machines: &'a [Machine],
    pub network: &'a Network,
    pub exemptions: InvariantExemptions,
}

/// The times of the latest operator actions that suspend the cluster's guarantees.
#[derive(Debug, Clone, Copy, Default)]
pub struct InvariantExemptions {
    /// The last time at which the logs may have diverged, because a node with a restored disk had voted.
    pub forked: Option<Duration>,
    /// The last time at which the restore of a backup was in progress.
    pub restored_backup: Option<Duration>,
}

impl Client {
    /// Returns another client of the same node, with its own random numbers.
    pub fn clone_with_new_rng(&mut self) -> Self {
        Self { cluster: self.cluster.clone(), machine: self.machine, rng: SmallRng::from_rng(&mut self.rng) }
    }

    /// Sleeps for a random time up to `max`.
    pub async fn sleep_up_to(&mut self, max: Duration) {
        tokio::time::sleep(self.rng.random_range(Duration::from_millis(1)..=max)).await;
    }
}

impl SimulationView<'_> {
    /// Returns whether a restored disk may have made the nodes' logs diverge at any time since `since`. Most
    /// invariants do not hold then.
    pub fn may_have_diverged_since(&self, since: Duration) -> bool {
        self.exemptions.forked >= Some(since)
    }

    /// Returns whether a backup may have replaced the state at any time since `since`.
    pub fn was_backup_restored(&self, since: Duration) -> bool {
        self.exemptions.restored_backup >= Some(since)
    }

    /// Returns the machines that are in service, or were at some time since `since`.
    pub fn machines_in_service_since(&self, since: Duration) -> impl Iterator<Item = &Machine> + Clone {
        self.machines.iter().filter(move |machine| !machine.is_retired || machine.last_down >= since)
    }
}

/// Returns a registration with an address of its own, because the registry treats instances at the same address specially.
pub fn registration(id: &str, ttl: Duration) -> Registration {
    Registration {
        id: id.into(),
        name: "api".into(),
        address: format!("{id}:80"),
        ttl_ms: ttl.as_millis() as u64,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: Vec::new(),
    }
}
