//! A simulated machine: a disk, a clock, and at most one process that runs a node.

mod device;
mod disk;
mod log;
mod process;
mod socket;

use std::{
    cell::OnceCell,
    path::Path,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use gogate_cluster::{
    Cluster, ClusterConfig, StartError,
    storage::{self, Identity, codec::LogPosition},
};
use rand::rngs::SmallRng;
use tokio::task::JoinHandle;
use turmoil_net::{HostId, shim::tokio::net::TcpListener};

pub use self::{
    device::DiskFault,
    disk::{DATA_DIR, SimDisk},
    log::DiskEvent,
    process::INITIAL_UNIX_TIME,
};
use self::{process::Process, socket::SimListener};
use crate::timeline::{self, now};

/// The maximum drift of a simulated machine's clock, as a fraction of the elapsed time.
pub const CLOCK_DRIFT_MAX: f64 = 0.01;

/// A supervisor starts a process again this long after it has exited.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The startup configuration of a simulated node.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub name: String,
    pub expect: usize,
    pub peers: Vec<usize>,
    pub learner: bool,
    pub temporary: bool,
    /// The newest format that the installed build understands.
    pub format: u8,
}

pub struct Machine {
    pub index: usize,
    pub settings: NodeSettings,
    pub disk: Arc<SimDisk>,
    /// Whether the operator wants this machine's node to vote.
    pub is_voter: bool,
    /// The operator has taken the machine out of service for good.
    pub is_retired: bool,
    /// The node is being added, moved, restored or removed, so the cluster cannot count on it.
    pub is_changing: bool,
    /// The number of active faults that keep the process from starting.
    pub stops: u32,
    pub pauses: u32,
    pub clock_rate: f64,
    pub wall_clock_origin: Arc<Mutex<Duration>>,
    /// The last time at which the node was unavailable because of a stop, a pause, a disk failure or an
    /// operator's action.
    pub last_down: Duration,
    /// The last time at which the node was being added, moved, restored or removed.
    pub last_change: Duration,
    /// The last time at which the disk was slow.
    pub last_slow: Duration,
    node: Option<RunningNode>,
    next_start: Duration,
}

struct RunningNode {
    /// Empty until `Cluster::start` has returned.
    cluster: Rc<OnceCell<Cluster>>,
    start: JoinHandle<()>,
    process: Process,
}

impl Machine {
    pub fn new(index: usize, settings: NodeSettings, disk: SimDisk) -> Self {
        Self {
            index,
            is_voter: !settings.learner,
            settings,
            disk: Arc::new(disk),
            is_retired: false,
            is_changing: false,
            stops: 0,
            pauses: 0,
            clock_rate: 1.0,
            wall_clock_origin: Arc::new(Mutex::new(INITIAL_UNIX_TIME)),
            last_down: now(),
            last_change: now(),
            last_slow: Duration::ZERO,
            node: None,
            next_start: Duration::ZERO,
        }
    }

    pub fn should_start(&self) -> bool {
        self.node.is_none() && self.stops == 0 && !self.is_retired && self.next_start <= now()
    }

    /// Starts a process. `on_start` runs inside it once the node has started.
    pub fn start(
        &mut self,
        config: ClusterConfig,
        host: HostId,
        rng: SmallRng,
        on_start: impl FnOnce(&Cluster) + 'static,
    ) {
        let process = Process::new(self.index, host, self.disk.clone(), self.wall_clock_origin.clone(), rng);
        let cluster = Rc::new(OnceCell::new());
        let started = cluster.clone();
        let start = process.spawn(async move {
            timeline::log_event("the process starts");
            let listener = SimListener(TcpListener::bind(config.advertise.as_str()).await.unwrap());
            match Cluster::start_with_listener(config, Some(Box::new(listener))).await {
                Ok(cluster) => on_start(started.get_or_init(|| cluster)),
                Err(error @ StartError::Damaged { .. }) => {
                    timeline::violation("a crash damages nothing", error);
                }
                Err(error) => timeline::log_event(format_args!("the process exits: {error}")),
            }
        });
        self.node = Some(RunningNode { cluster, start, process });
    }

    /// Ends the process at once, if there is one.
    pub fn kill(&mut self, loses_power: bool) {
        self.node = None;
        self.last_down = now();
        let lost = self.disk.crash(loses_power);
        if lost > 0 {
            timeline::log_event(format_args!("unsynced writes are lost on m{}: {lost}", self.index));
        }
    }

    /// Advances this machine by `step` of simulated time.
    pub fn step(&mut self, step: Duration) {
        let (is_slow, is_broken) = {
            let faults = &self.disk.device().faults;
            let slow = faults.iter().filter(|fault| matches!(fault, DiskFault::Slow(_))).count();
            (slow > 0, slow < faults.len())
        };
        if self.is_changing {
            self.last_change = now();
        }
        if is_slow {
            self.last_slow = now();
        }
        if is_broken || self.node.is_none() || self.pauses > 0 || self.is_changing {
            self.last_down = now();
        }
        let Some(node) = &mut self.node else { return };
        let step = step.mul_f64(self.clock_rate);
        if self.pauses > 0 {
            node.process.advance_while_paused(step);
        } else {
            node.process.run_for(step);
        }
        let has_exited = node.start.is_finished() && node.cluster.get().is_none();
        let has_lost_power = self.disk.device().has_lost_power();
        if has_lost_power {
            timeline::log_event(format_args!("m{} loses power during a write", self.index));
        }
        if has_exited || has_lost_power {
            self.kill(has_lost_power);
            self.next_start = now() + RESTART_DELAY;
        }
    }

    /// Inspects the node. Returns `None` unless it has started.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&Cluster) -> T) -> Option<T> {
        let node = self.node.as_ref()?;
        node.cluster.get().map(|cluster| node.process.enter(|| inspect(cluster)))
    }

    /// Starts a call inside the process, as the admin API would. Returns `None` unless the node has started.
    pub fn spawn<T: 'static>(&self, call: impl AsyncFnOnce(Cluster) -> T + 'static) -> Option<JoinHandle<T>> {
        let node = self.node.as_ref()?;
        let cluster = node.cluster.get()?.clone();
        Some(node.process.spawn(async move { call(cluster).await }))
    }

    /// Returns the identity that is stored on the disk.
    pub fn identity(&self) -> Option<Identity> {
        storage::install_disk(self.disk.clone());
        Identity::load(Path::new(DATA_DIR)).unwrap()
    }

    /// Runs `gogate cluster recover` on the disk. Returns whether the disk now holds a cluster of one node.
    pub fn recover(&mut self) -> bool {
        storage::install_disk(self.disk.clone());
        let result =
            gogate_cluster::recover(Path::new(DATA_DIR)).map(drop).map_err(|error| error.to_string());
        timeline::log_event(format_args!("a recovery from the disk of m{} returns {result:?}", self.index));
        let has_lost_power = self.disk.device().has_lost_power();
        self.kill(has_lost_power);
        result.err().is_none_or(|problem| problem.contains("is the only member"))
    }

    /// Returns the position of the last entry that would survive a power cut.
    pub fn durable_position(&self) -> Option<LogPosition> {
        self.disk.with_log(|log| log.durable.last_position())
    }
}
