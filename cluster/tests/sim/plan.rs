//! Derives the shape of a run from its seed: the cluster, the load, and which faults may happen.
//!
//! Each run enables a random subset of the faults and the workloads (swarm testing). If all were always enabled, the frequent ones
//! would keep the cluster from reaching the states in which the rare ones do harm.

use std::{sync::LazyLock, time::Duration};

use gogate_cluster::state::FORMAT;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// A crash or a network, disk or clock fault that the simulation injects. Several faults may overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Kill,
    PowerCut,
    PowerCutDuringWrite,
    PowerCutOfAll,
    Restart,
    Pause,
    FullDisk,
    FailingDisk,
    SlowDisks,
    HangingDisk,
    Partition,
    OneWayPartition,
    PartialPartition,
    Firewall,
    Delay,
    Loss,
    ThinLinks,
    ClockDrift,
    WallClockJump,
}

/// Something that an operator does. The operator waits for the cluster to settle after each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Add,
    Promote,
    Remove,
    ReplaceDisk,
    Move,
    Clone,
    RestoreDisk,
    RestoreDiskBesideLaggingNodes,
    RestoreFirstNode,
    TransferLeadership,
    Snapshot,
    RestoreBackup,
    Upgrade,
}

/// Something that a second operator does, while an [`Operation`] may be in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SideOperation {
    Add,
    RunTemporaryNode,
    TransferLeadership,
    Snapshot,
}

/// A feature whose workload runs in addition to those that every run has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Consumers,
    Rollouts,
    /// The real rollout controller. It needs valid documents, so it replaces the random documents, and is not in [`FEATURES`].
    Releases,
    /// Deltas and rollbacks of the document.
    DocumentEdits,
    /// The tables of sites, sessions, cache purges and other features.
    Records,
    Secrets,
    ConsulChecks,
    InstanceSets,
    /// Registrations with a quota and an idempotency key, which are disabled and removed.
    Holds,
}

#[rustfmt::skip]
pub const FEATURES: &[Feature] = {
    use Feature::*;
    &[Consumers, Rollouts, DocumentEdits, Records, Secrets, ConsulChecks, InstanceSets, Holds]
};

#[rustfmt::skip]
const FAULTS: &[Fault] = {
    use Fault::*;
    &[
        Kill, PowerCut, PowerCutDuringWrite, PowerCutOfAll, Restart, Pause, FullDisk, FailingDisk, SlowDisks, HangingDisk,
        Partition, OneWayPartition, PartialPartition, Firewall, Delay, Loss, ThinLinks, ClockDrift, WallClockJump,
    ]
};

#[rustfmt::skip]
const OPERATIONS: &[Operation] = {
    use Operation::*;
    &[
        Add, Promote, Remove, ReplaceDisk, Move, Clone, RestoreDisk, RestoreDiskBesideLaggingNodes, RestoreFirstNode,
        TransferLeadership, Snapshot, RestoreBackup, Upgrade,
    ]
};

const SIDE_OPERATIONS: &[SideOperation] = {
    use SideOperation::*;
    &[Add, RunTemporaryNode, TransferLeadership, Snapshot]
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimulationPlan {
    pub seed: u64,
    /// How long new faults are injected. The simulation then continues until the cluster has recovered.
    pub duration: Duration,
    /// The length of one simulation step, which is also the minimum network latency.
    pub step: Duration,
    pub jitter: Duration,
    pub disk_latency: Duration,
    pub voters: usize,
    pub learners: usize,
    /// The first node starts alone and the others join it. Otherwise all voters form the cluster together.
    pub grows: bool,
    pub has_secret: bool,
    /// The newest format that the nodes understand at the start.
    pub format: u8,
    pub snapshot_entries: Option<u64>,
    /// The number of log bytes between two compactions, if the run is to have any.
    pub snapshot_bytes: Option<u64>,
    /// The longest pause between two calls of a client.
    pub client_pause: Duration,
    pub document_bytes: usize,
    pub faults: Vec<Fault>,
    pub concurrent_faults: usize,
    pub operations: Vec<Operation>,
    pub features: Vec<Feature>,
    /// The leader dies while a voter moves, and stays down until the other voters work without it.
    pub loses_leader_during_moves: bool,
    pub side_operations: Vec<SideOperation>,
    /// All machines but one are lost for good, and the operator recovers the cluster from the last disk.
    pub recovers: bool,
    /// Adds every log entry and every vote to the timeline. This does not change the run.
    pub shows_entries: bool,
}

/// Returns the name of the deliberately injected bug that `GOGATE_BUG` enables (see `cluster/src/bugs.rs`).
#[expect(clippy::disallowed_methods, reason = "the cluster reads the same variable")]
pub fn enabled_bug() -> Option<&'static str> {
    static ENABLED_BUG: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("GOGATE_BUG").ok());
    ENABLED_BUG.as_deref().filter(|bug| cfg!(feature = "bugs") && !bug.is_empty())
}

fn choose<T: Copy>(rng: &mut impl RngExt, options: &[T]) -> T {
    *options.choose(rng).unwrap()
}

fn random_subset<T: Copy>(rng: &mut impl RngExt, all: &[T], sizes: &[usize]) -> Vec<T> {
    let size = choose(rng, sizes);
    all.sample(rng, size).copied().collect()
}

impl SimulationPlan {
    /// Returns the plan of `seed` without a second operator and without a recovery.
    pub fn with_one_operator(seed: u64) -> Self {
        Self { side_operations: Vec::new(), recovers: false, ..Self::from_seed(seed) }
    }

    /// Returns whether the log's size or an operator can make a node write a snapshot, in addition to the periodic ones.
    pub fn forces_snapshots(&self) -> bool {
        self.snapshot_bytes.is_some()
            || self.operations.contains(&Operation::Snapshot)
            || self.side_operations.contains(&SideOperation::Snapshot)
    }

    pub fn from_seed(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let millis = Duration::from_millis;
        let operations = random_subset(rng, OPERATIONS, &[0, 1, 2, 2, 3, 5]);
        let plan = Self {
            seed,
            duration: Duration::from_secs(60),
            step: millis(choose(rng, &[2, 5, 5, 5, 10, 10])),
            jitter: millis(choose(rng, &[0, 0, 5, 20])),
            disk_latency: millis(choose(rng, &[1, 5, 30])),
            voters: choose(rng, &[1, 2, 3, 3, 3, 3, 3, 4, 5, 5]),
            learners: choose(rng, &[0, 0, 0, 1, 1, 2]),
            grows: rng.random_bool(0.2) || operations.contains(&Operation::RestoreFirstNode),
            has_secret: rng.random(),
            format: if operations.contains(&Operation::Upgrade) {
                rng.random_range(4..FORMAT)
            } else {
                FORMAT
            },
            snapshot_entries: choose(rng, &[None, Some(10), Some(60)]),
            snapshot_bytes: None,
            client_pause: millis(choose(rng, &[500, 1000, 2000])),
            document_bytes: choose(rng, &[100, 100, 100, 100, 60_000, 300_000]),
            faults: random_subset(rng, FAULTS, &[1, 2, 3, 5, 8, FAULTS.len()]),
            concurrent_faults: choose(rng, &[1, 1, 2, 2, 3]),
            operations,
            features: random_subset(rng, FEATURES, &[0, 1, 2, 3, 5, FEATURES.len()]),
            loses_leader_during_moves: rng.random(),
            side_operations: random_subset(rng, SIDE_OPERATIONS, &[0, 0, 1, 2]),
            recovers: rng.random_bool(0.08),
            shows_entries: false,
        };
        // As in a real node, the step is a multiple of the state, which has several versions of the document.
        Self {
            snapshot_bytes: rng.random_bool(0.5).then_some(8_000.max(4 * plan.document_bytes as u64)),
            ..plan
        }
    }
}
