//! The machines, the network and the workloads of one run, and the step that advances all of them.
//!
//! Faults and operations are ordinary async functions that change the world and wait for true time. They are polled once after
//! each step, outside of any process.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::BTreeSet,
    future::poll_fn,
    ops::RangeInclusive,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use gogate_cluster::{
    Cluster, ClusterConfig, PeerSecret, Timers,
    storage::codec::{EntryRecord, LogPosition, PayloadRecord},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use crate::{
    machine::{DATA_DIR, DiskEvent, Machine, NodeSettings, SimDisk},
    network::{self, Network},
    plan::SimulationPlan,
    timeline::{self, now},
    workloads::{Client, InvariantExemptions, SimulationView, Workloads},
};

pub struct World {
    pub plan: SimulationPlan,
    pub workloads: Workloads,
    /// Declared before the network, because a process closes its sockets when it is dropped.
    pub machines: RefCell<Vec<Machine>>,
    pub network: RefCell<Network>,
    /// The node that has lost votes or acknowledged entries through a disk restore and has not caught up yet.
    pub restored_node: Cell<Option<RestoredNode>>,
    pub is_forked: Cell<bool>,
    pub is_restoring_backup: Cell<bool>,
    /// The number of times that any node has appended a membership to its log.
    pub appended_memberships: Cell<u64>,
    pub appended_commands: RefCell<BTreeSet<String>>,
    exemptions: Cell<InvariantExemptions>,
    rng: RefCell<SmallRng>,
}

/// A node with a restored disk, which has forgotten votes or entries that it acknowledged. If it votes, the
/// nodes' logs may diverge.
#[derive(Debug, Clone, Copy)]
pub struct RestoredNode {
    pub machine: usize,
    /// The position of the last log entry that the node had before its disk was restored.
    position: Option<LogPosition>,
    vote: Option<(u64, u64)>,
    /// How far the restored node's log had caught up at the end of the previous simulation step, before it
    /// could have diverged.
    recovered: Option<LogPosition>,
}

impl RestoredNode {
    /// Records the log position and vote that `machine` loses when the disk `lost` is replaced.
    pub fn new(machine: usize, lost: &SimDisk) -> Self {
        let position = lost.with_log(|log| log.visible.last_position());
        Self { machine, position, vote: lost.with_log(|log| log.visible.vote()), recovered: None }
    }

    fn has_caught_up(&self, machine: &Machine) -> bool {
        machine.durable_position() >= self.position
            && machine.disk.with_log(|log| log.durable.vote()) >= self.vote
    }
}

impl World {
    pub fn new(plan: SimulationPlan) -> Self {
        let mut rng = SmallRng::seed_from_u64(plan.seed);
        Self {
            workloads: Workloads::new(&plan),
            machines: RefCell::default(),
            network: RefCell::new(Network::new(plan.jitter, SmallRng::from_rng(&mut rng))),
            restored_node: Cell::default(),
            is_forked: Cell::default(),
            is_restoring_backup: Cell::default(),
            appended_memberships: Cell::default(),
            appended_commands: RefCell::default(),
            exemptions: Cell::default(),
            rng: RefCell::new(rng),
            plan,
        }
    }

    /// Runs every process for one step, carries the packets, and checks the invariants.
    pub fn step(&self) {
        for machine in self.machines.borrow_mut().iter_mut().filter(|machine| !machine.is_retired) {
            if machine.should_start() {
                self.start(machine);
            }
            machine.step(self.plan.step);
        }
        timeline::advance_time(self.plan.step);
        self.network.borrow_mut().step();
        let machines = self.machines.borrow();
        machines.iter().for_each(|machine| self.observe_disk_writes(machine, &machines));
        let InvariantExemptions { forked, restored_backup } = self.exemptions.get();
        self.exemptions.set(InvariantExemptions {
            forked: self.is_forked.get().then(now).or(forked),
            restored_backup: self.is_restoring_backup.get().then(now).or(restored_backup),
        });
        let view = SimulationView {
            machines: &machines,
            network: &self.network.borrow(),
            exemptions: self.exemptions.get(),
        };
        self.workloads.all.iter().for_each(|workload| workload.check_invariants(&view));
    }

    fn observe_disk_writes(&self, machine: &Machine, machines: &[Machine]) {
        let events = machine.disk.take_events();
        for event in &events {
            if self.plan.shows_entries {
                timeline::log_event(format_args!("m{} {event}", machine.index));
                self.appended_commands.borrow_mut().extend(event.command_names());
            }
            if let DiskEvent::Appended(EntryRecord { payload: PayloadRecord::Membership(_), .. }) = event {
                self.appended_memberships.update(|count| count + 1);
            }
            self.workloads.all.iter().for_each(|workload| workload.observe_disk_writes(machine.index, event));
        }
        let Some(restored_node) =
            self.restored_node.get().filter(|restored_node| restored_node.machine == machine.index)
        else {
            return;
        };
        if events.iter().any(|event| matches!(event, DiskEvent::Voted(vote) if !vote.committed)) {
            timeline::log_event(format_args!(
                "m{} votes before it has caught up, so the history may fork",
                machine.index
            ));
            let in_service = machines.iter().filter(|machine| !machine.is_retired);
            let position = |other: &Machine| match other.index == machine.index {
                true => restored_node.recovered,
                false => other.durable_position(),
            };
            let voters = in_service.clone().filter(|machine| machine.is_voter).map(position);
            self.workloads
                .writes
                .begin_log_divergence(voters.collect(), in_service.filter_map(position).max());
            self.is_forked.set(true);
            self.restored_node.set(None);
        } else if restored_node.has_caught_up(machine) {
            self.restored_node.set(None);
        } else {
            self.restored_node
                .set(Some(RestoredNode { recovered: machine.durable_position(), ..restored_node }));
        }
    }

    fn start(&self, machine: &mut Machine) {
        let NodeSettings { name, expect, peers, learner, temporary, format } = machine.settings.clone();
        let config = ClusterConfig {
            name,
            data_dir: DATA_DIR.into(),
            cluster_name: "simulated".to_owned(),
            expect,
            peers: peers.into_iter().map(network::address).collect(),
            learner,
            temporary,
            listener: None,
            unauthenticated_connections_max: 64,
            advertise: network::address(machine.index),
            admin: String::new(),
            secret: self.plan.has_secret.then(|| Arc::new(PeerSecret::new("secret").unwrap())),
            tls: None,
            build: "simulated".to_owned(),
            format,
            timers: Timers {
                snapshot_entries: self.plan.snapshot_entries,
                snapshot_bytes: self.plan.snapshot_bytes,
                replacement: Duration::from_secs(3),
                silence: Duration::from_secs(5),
                ..Timers::default()
            },
            waits_for: Default::default(),
        };
        let (workloads, index, rng) = (self.workloads.all.clone(), machine.index, self.new_rng());
        let start_workloads = move |cluster: &Cluster| {
            let mut client = Client { cluster: cluster.clone(), machine: index, rng };
            workloads.into_iter().for_each(|workload| workload.start(client.clone_with_new_rng()));
        };
        self.network.borrow_mut().forget_connections(index);
        machine.start(config, self.network.borrow().host(index), self.new_rng(), start_workloads);
    }

    /// Adds a machine, whose process starts with the next step. Returns its index.
    pub fn add_machine(&self, settings: NodeSettings, disk: SimDisk) -> usize {
        let mut machines = self.machines.borrow_mut();
        let index = machines.len();
        timeline::log_event(format_args!(
            "m{index} is set up at {} with {settings:?}",
            network::address(index)
        ));
        machines.push(Machine::new(index, settings, disk));
        index
    }

    pub fn new_disk(&self) -> SimDisk {
        SimDisk::new(self.plan.disk_latency, self.new_rng())
    }

    pub fn machine(&self, index: usize) -> RefMut<'_, Machine> {
        RefMut::map(self.machines.borrow_mut(), |machines| &mut machines[index])
    }

    /// Returns the machines in service that `filter` accepts.
    pub fn machines_where(&self, filter: impl Fn(&Machine) -> bool) -> Vec<usize> {
        let machines = self.machines.borrow();
        machines
            .iter()
            .filter(|machine| !machine.is_retired && filter(machine))
            .map(|machine| machine.index)
            .collect()
    }

    pub fn machines_in_service(&self) -> Vec<usize> {
        self.machines_where(|_| true)
    }

    pub fn voters(&self) -> Vec<usize> {
        self.machines_where(|machine| machine.is_voter)
    }

    /// Returns a machine that considers itself the leader, or any voter if there is none.
    pub fn leader(&self) -> usize {
        let leaders = self.machines_where(|machine| machine.inspect(Cluster::leads) == Some(true));
        self.choose(&leaders).or_else(|| self.choose(&self.voters())).unwrap()
    }

    /// Returns the leader half of the time, and otherwise any machine.
    pub fn pick_fault_target(&self) -> usize {
        if self.random_bool(0.5) { self.leader() } else { self.choose(&self.machines_in_service()).unwrap() }
    }

    /// Runs `call` on a machine's node. Returns `None` if the node is not running, or stops before the call
    /// returns.
    pub async fn call_on_machine<T: 'static>(
        &self,
        machine: usize,
        call: impl AsyncFnOnce(Cluster) -> T + 'static,
    ) -> Option<T> {
        let task = self.machine(machine).spawn(call)?;
        task.await.ok()
    }

    pub async fn sleep(&self, duration: Duration) {
        let end = now() + duration;
        self.wait_until(|| now() >= end).await;
    }

    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    pub fn choose<T: Copy>(&self, options: &[T]) -> Option<T> {
        options.choose(&mut *self.rng.borrow_mut()).copied()
    }

    /// Returns `count` of the `options`, or all if there are fewer.
    pub fn choose_several(&self, options: &[usize], count: usize) -> Vec<usize> {
        options.sample(&mut *self.rng.borrow_mut(), count).copied().collect()
    }

    pub fn random_bool(&self, probability: f64) -> bool {
        self.rng.borrow_mut().random_bool(probability)
    }

    pub fn random_number(&self, range: RangeInclusive<u64>) -> u64 {
        self.rng.borrow_mut().random_range(range)
    }

    pub fn random_duration_ms(&self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.random_number(range))
    }

    fn new_rng(&self) -> SmallRng {
        SmallRng::from_rng(&mut *self.rng.borrow_mut())
    }
}
