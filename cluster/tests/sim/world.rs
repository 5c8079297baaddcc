//! The machines, the network and the workloads of one run, and the step that advances all of them.
//!
//! Faults and operations are ordinary async functions that change the world and wait for true time. They are polled once after
//! each step, outside of any process.

use std::{
    cell::{Cell, RefCell, RefMut},
    future::poll_fn,
    ops::RangeInclusive,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use gogate_cluster::{Cluster, ClusterConfig, PeerSecret, Timers, storage::codec::LogPosition};
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use crate::{
    machine::{DATA_DIR, DiskEvent, Machine, Settings, SimDisk},
    network::{self, Network},
    plan::Plan,
    timeline::{self, now},
    workloads::{Client, Exemptions, View, Workloads},
};

pub struct World {
    pub plan: Plan,
    pub workloads: Workloads,
    /// Declared before the network, because a process closes its sockets when it is dropped.
    pub machines: RefCell<Vec<Machine>>,
    pub network: RefCell<Network>,
    /// The node that has lost votes or acknowledged entries through a disk restore and has not caught up yet.
    pub amnesiac: Cell<Option<RestoredNode>>,
    pub is_forked: Cell<bool>,
    pub is_restoring_backup: Cell<bool>,
    exemptions: Cell<Exemptions>,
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
    pub fn new(plan: Plan) -> Self {
        let mut rng = SmallRng::seed_from_u64(plan.seed);
        Self {
            workloads: Workloads::new(&plan),
            machines: RefCell::default(),
            network: RefCell::new(Network::new(plan.jitter, SmallRng::from_rng(&mut rng))),
            amnesiac: Cell::default(),
            is_forked: Cell::default(),
            is_restoring_backup: Cell::default(),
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
        timeline::advance(self.plan.step);
        self.network.borrow_mut().step();
        let machines = self.machines.borrow();
        machines.iter().for_each(|machine| self.observe_disk(machine, &machines));
        let Exemptions { forked, restored_backup } = self.exemptions.get();
        self.exemptions.set(Exemptions {
            forked: self.is_forked.get().then(now).or(forked),
            restored_backup: self.is_restoring_backup.get().then(now).or(restored_backup),
        });
        let view =
            View { machines: &machines, network: &self.network.borrow(), exemptions: self.exemptions.get() };
        self.workloads.all.iter().for_each(|workload| workload.check(&view));
    }

    fn observe_disk(&self, machine: &Machine, machines: &[Machine]) {
        let events = machine.disk.take_events();
        for event in &events {
            if self.plan.shows_entries {
                timeline::note(format_args!("m{} {event}", machine.index));
            }
            self.workloads.all.iter().for_each(|workload| workload.observe_disk(machine.index, event));
        }
        let Some(amnesiac) = self.amnesiac.get().filter(|amnesiac| amnesiac.machine == machine.index) else {
            return;
        };
        if events.iter().any(|event| matches!(event, DiskEvent::Voted(vote) if !vote.committed)) {
            timeline::note(format_args!(
                "m{} votes before it has caught up, so the history may fork",
                machine.index
            ));
            let in_service = machines.iter().filter(|machine| !machine.is_retired);
            let position = |other: &Machine| match other.index == machine.index {
                true => amnesiac.recovered,
                false => other.durable_position(),
            };
            let voters = in_service.clone().filter(|machine| machine.is_voter).map(position);
            self.workloads.writes.begin_fork(voters.collect(), in_service.filter_map(position).max());
            self.is_forked.set(true);
            self.amnesiac.set(None);
        } else if amnesiac.has_caught_up(machine) {
            self.amnesiac.set(None);
        } else {
            self.amnesiac.set(Some(RestoredNode { recovered: machine.durable_position(), ..amnesiac }));
        }
    }

    fn start(&self, machine: &mut Machine) {
        let Settings { name, expect, peers, learner, format } = machine.settings.clone();
        let config = ClusterConfig {
            name,
            data_dir: DATA_DIR.into(),
            cluster_name: "simulated".to_owned(),
            expect,
            peers: peers.into_iter().map(network::address).collect(),
            learner,
            temporary: false,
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
                replacement: Duration::from_secs(3),
                ..Timers::default()
            },
            waits_for: Default::default(),
        };
        let (workloads, index, rng) = (self.workloads.all.clone(), machine.index, self.new_rng());
        let start_workloads = move |cluster: &Cluster| {
            let mut client = Client { cluster: cluster.clone(), machine: index, rng };
            workloads.into_iter().for_each(|workload| workload.start(client.fork()));
        };
        self.network.borrow_mut().forget_connections(index);
        machine.start(config, self.network.borrow().host(index), self.new_rng(), start_workloads);
    }

    /// Adds a machine, whose process starts with the next step. Returns its index.
    pub fn add_machine(&self, settings: Settings, disk: SimDisk) -> usize {
        let mut machines = self.machines.borrow_mut();
        let index = machines.len();
        timeline::note(format_args!("m{index} is set up at {} with {settings:?}", network::address(index)));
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

    pub fn in_service(&self) -> Vec<usize> {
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
    pub fn victim(&self) -> usize {
        if self.chance(0.5) { self.leader() } else { self.choose(&self.in_service()).unwrap() }
    }

    /// Runs `call` on a machine's node. Returns `None` if the node is not running, or stops before the call
    /// returns.
    pub async fn call<T: 'static>(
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
        options.choose_multiple(&mut *self.rng.borrow_mut(), count).copied().collect()
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.rng.borrow_mut().random_bool(probability)
    }

    pub fn number(&self, range: RangeInclusive<u64>) -> u64 {
        self.rng.borrow_mut().random_range(range)
    }

    pub fn millis(&self, range: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.number(range))
    }

    fn new_rng(&self) -> SmallRng {
        SmallRng::from_rng(&mut *self.rng.borrow_mut())
    }
}
