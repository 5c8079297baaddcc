//! The list of scenarios and their common steps: forming a cluster, creating clients and reading the final
//! state.
//!
//! Every run ends by reading all running nodes. The verdict is computed from the recorded history alone.

mod compaction;
mod failover;
mod faults;
mod kill;
mod membership;
mod progress;
mod restarts;
mod returning_follower;
mod sites;
mod upgrade;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::{
    checker::{self, CheckResult, FINAL_CLIENT, Failover, Requirements},
    client::{Client, Timeouts},
    history::{Event, FaultKind, Observation, Outcome, Recorder},
    links::Links,
    nemesis::{self, Impairment, Nemesis},
    processes::Processes,
    workload::{self, WorkloadKind},
};

/// Timeouts for the final reads, after all faults have ended.
const FINAL_READ_TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_secs(20)), client: Duration::from_secs(30) };

/// Timeouts for the calls with which the harness checks a node's status.
const PROBE_TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_secs(1)), client: Duration::from_secs(2) };

/// A conclusive membership run needs one acknowledged change per this many seconds.
const SECONDS_PER_MEMBERSHIP_CHANGE: usize = 10;

/// The number of most recent document versions that are read at the end of a run.
const DOCUMENT_VERSIONS_TO_READ: u64 = 32;

/// The number of spare nodes that can join during the membership workload.
const SPARE_NODE_COUNT: u8 = 2;

/// The name of the history file in each cluster's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// A kind of test, selected with `--scenario`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// kill -9 at random moments while clients write; half of the kills hit a node that is starting
    Kill,
    /// partition a follower for 5 s and reconnect it; the leader must not change
    ReturningFollower,
    /// kill the leader repeatedly, and measure the time until writes are acknowledged again
    Failover,
    /// run a workload (see --workload) under faults of many kinds
    Faults,
    /// power cuts, old disks, new addresses and a clone, one right after the other, while clients write
    Restarts,
    /// slow links, partial partitions and slow disks (see --impairment): a healthy majority has to acknowledge writes
    Progress,
    /// disks are restored to older states: a write survives, or is saved to a file if restored disks voted
    Restores,
    /// run a copy of a node in a partitioned minority, which must not gain a quorum
    Clones,
    /// a rolling upgrade from --old-bin to --bin under load, with leaders of both versions
    Upgrade,
}

/// The options of a run, with defaults applied.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The path of the gogate executable.
    pub program: PathBuf,
    /// The older release with which the scenario `upgrade` begins.
    pub old_program: Option<PathBuf>,
    pub scenario: Scenario,
    /// The total number of faults to inject.
    pub rounds: usize,
    /// The number of writing clients per cluster.
    pub clients: usize,
    /// The number of parallel clusters, among which the rounds are divided.
    pub parallel: usize,
    /// The number of nodes per cluster.
    pub nodes: u8,
    pub faults: FaultSettings,
    /// The seed for the random choice of faults and operations.
    pub seed: u64,
    /// The directory for data, logs and histories.
    pub dir: PathBuf,
}

/// The options that select the faults and the workload.
#[derive(Debug, Clone)]
pub struct FaultSettings {
    pub work: WorkloadKind,
    /// The kinds of faults to inject.
    pub nemeses: Vec<Nemesis>,
    /// The faults of the scenario `progress`.
    pub impairments: Vec<Impairment>,
    /// The duration of the scenario `faults`, or the minimum duration of each impairment.
    pub time: Duration,
    /// The number of simultaneous faults.
    pub at_once: usize,
    /// Whether the nodes compact their logs all the time.
    pub compacts: bool,
}

/// The result of running a scenario on one cluster.
pub struct Run {
    /// The directory with the cluster's data, logs and history.
    pub dir: PathBuf,
    /// The recorded history.
    pub events: Vec<Event>,
    pub judgement: CheckResult,
    /// The measured failover times. Empty in scenarios other than `failover`.
    pub failovers: Vec<Failover>,
}

/// A cluster under test, with the recorder of its history.
struct Testbed {
    processes: Processes,
    recorder: Arc<Recorder>,
    dir: PathBuf,
    label: String,
}

impl Scenario {
    pub fn supports(self, nemesis: Nemesis) -> bool {
        match self {
            // The `faults` scenario excludes two kinds of faults. Those that fork the Raft log need clients
            // that can pause, and `ClonePartitioned` needs a copy of a running node's simulated disk.
            Self::Faults => !nemesis.forks_history() && nemesis != Nemesis::ClonePartitioned,
            _ => self.fault_weights().iter().any(|(one, _)| *one == nemesis),
        }
    }

    /// Returns the scenario's faults with their default counts, or an empty list if it has no fixed mix.
    fn fault_weights(self) -> &'static [restarts::FaultWeight] {
        match self {
            Self::Restarts => &restarts::RESTART_FAULT_WEIGHTS,
            Self::Restores => &restarts::RESTORE_FAULT_WEIGHTS,
            Self::Clones => &restarts::CLONE_FAULT_WEIGHTS,
            _ => &[],
        }
    }

    /// Returns whether the fault is used without `--nemesis`. The `faults` scenario leaves out power cuts,
    /// which need FUSE, and clones, which take too long.
    pub fn injects_by_default(self, nemesis: Nemesis) -> bool {
        self.supports(nemesis)
            && (self != Self::Faults || !(nemesis.cuts_power() || nemesis == Nemesis::Clone))
    }

    /// Returns the default number of rounds.
    pub fn default_rounds(self, faults: &FaultSettings) -> usize {
        match self {
            Self::Kill => 200,
            Self::ReturningFollower => 100,
            Self::Failover => 50,
            Self::Restarts | Self::Restores | Self::Clones => {
                self.fault_weights().iter().map(|(_, weight)| weight).sum()
            }
            Self::Progress => faults.impairments.len(),
            Self::Upgrade => 1,
            // This scenario runs for a fixed time, which counts as a single round.
            Self::Faults => 1,
        }
    }

    /// Returns the default number of clients.
    pub fn default_client_count(self) -> usize {
        match self {
            Self::Kill => 16,
            Self::ReturningFollower => 2,
            // One client for each node that survives the leader's kill.
            Self::Failover => 2,
            Self::Faults | Self::Restarts => 8,
            Self::Progress | Self::Restores | Self::Clones | Self::Upgrade => 3,
        }
    }

    /// Returns the default number of parallel clusters.
    pub fn default_cluster_count(self) -> usize {
        match self {
            Self::ReturningFollower => 10,
            _ => 1,
        }
    }
}

impl Settings {
    /// Returns the minimum activity for a conclusive run of `rounds` rounds. The thresholds are well below
    /// those of a healthy run.
    pub fn requirements(&self, rounds: usize) -> Requirements {
        let seconds = usize::try_from(self.faults.time.as_secs()).unwrap_or(usize::MAX);
        let (faults, faults_min, acknowledged_min) = match self.scenario {
            Scenario::Kill => (vec![FaultKind::Kill], rounds, 20 * rounds),
            Scenario::ReturningFollower => (vec![FaultKind::Heal], rounds, 5 * rounds),
            Scenario::Restarts | Scenario::Restores => (vec![FaultKind::Kill], rounds, 5 * rounds),
            Scenario::Progress => (vec![FaultKind::Repair], rounds, checker::WRITES_IN_A_ROW * rounds),
            Scenario::Clones => (vec![FaultKind::Rejoin], rounds, 3 * rounds),
            // Expect one stop for the upgrade of each of the 3 nodes, plus 2 per round (an old-version and a
            // new-version leader).
            Scenario::Upgrade => (vec![FaultKind::Stop], 3 + 2 * rounds, 100 * rounds),
            Scenario::Failover => (vec![FaultKind::Kill], rounds, 2 * rounds),
            Scenario::Faults => {
                let acknowledged = self.faults.work.acknowledged_per_minute() * seconds / 60;
                (faults::COUNTED_FAULT_KINDS.to_vec(), 1 + seconds / 15, acknowledged)
            }
        };
        let all_must_take_effect = self.scenario == Scenario::Faults;
        let changes_min = match self.scenario {
            Scenario::Faults if self.faults.work == WorkloadKind::Membership => {
                1 + seconds / SECONDS_PER_MEMBERSHIP_CHANGE
            }
            _ => 0,
        };
        Requirements {
            nodes: self.node_names(),
            changes_min,
            acknowledged_min,
            faults,
            faults_min,
            all_must_take_effect,
            keeps_disks: self.keeps_disks(),
        }
    }

    /// Returns false if the run restores or copies a disk, or replaces a node with a new node of the same name.
    fn keeps_disks(&self) -> bool {
        self.faults.work != WorkloadKind::Membership
            && !self.faults.nemeses.iter().any(|nemesis| nemesis.uses_an_old_disk())
    }

    fn node_names(&self) -> Vec<String> {
        (1..=self.nodes).map(|node| format!("n{node}")).collect()
    }
}

/// Serializes cluster startup, so that parallel clusters do not overload the machine by starting at once.
static STARTUP_LOCK: Mutex<()> = Mutex::new(());

/// Runs the scenario on the configured number of clusters, each on its own thread.
pub fn run(settings: &Settings) -> io::Result<Vec<Run>> {
    let clusters = settings.parallel.clamp(1, settings.rounds.max(1));
    thread::scope(|scope| {
        let threads: Vec<_> = (0..clusters)
            .map(|cluster| {
                let rounds = settings.rounds / clusters + usize::from(cluster < settings.rounds % clusters);
                scope.spawn(move || run_cluster(settings, cluster, clusters, rounds))
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().expect("a scenario thread panicked")).collect()
    })
}

fn run_cluster(settings: &Settings, cluster: usize, clusters: usize, rounds: usize) -> io::Result<Run> {
    let dir = settings.dir.join(format!("cluster-{cluster}"));
    let seed = settings.seed.wrapping_add(1000 * cluster as u64);
    let Settings { scenario, clients, faults, .. } = settings;
    let links = !matches!(scenario, Scenario::Kill | Scenario::Failover);
    let testbed = Testbed::create(settings, &dir, format!("cluster {cluster}"), links)?;
    let compactor = testbed.client("compactor", PROBE_TIMEOUTS);
    let run_scenario = || match scenario {
        Scenario::Kill => kill::run(testbed, *clients, seed, rounds),
        Scenario::ReturningFollower => returning_follower::run(testbed, *clients, seed, rounds),
        Scenario::Failover => failover::run(testbed, seed, rounds),
        Scenario::Restarts | Scenario::Restores | Scenario::Clones => {
            restarts::run(testbed, scenario.fault_weights(), &faults.nemeses, *clients, seed, rounds)
        }
        Scenario::Faults => faults::run(testbed, faults, *clients, seed),
        Scenario::Progress => {
            // Assign the link and disk faults to the parallel clusters round-robin, so that together they
            // cover all of them.
            let turns = faults.impairments.iter().copied().cycle().skip(cluster).step_by(clusters);
            progress::run(testbed, &Vec::from_iter(turns.take(rounds)), faults.time, *clients, seed)
        }
        Scenario::Upgrade => {
            let old = settings.old_program.as_ref().expect("the command line requires --old-bin");
            upgrade::run(testbed, old, *clients, seed, rounds)
        }
    };
    if !faults.compacts {
        return Ok(check_history(settings, rounds, dir, run_scenario()?));
    }
    let (events, compactions) = compaction::run_beside(compactor, settings.nodes.into(), run_scenario);
    println!("cluster {cluster}: the log was compacted {compactions} times");
    let mut run = check_history(settings, rounds, dir, events?);
    run.judgement.doubts.extend((compactions == 0).then(|| "the log was never compacted".to_owned()));
    Ok(run)
}

/// Checks the history of the current run or of an earlier run.
pub fn check_history(settings: &Settings, rounds: usize, dir: PathBuf, events: Vec<Event>) -> Run {
    let requirements = settings.requirements(rounds);
    let judgement = match settings.scenario {
        Scenario::Faults => checker::check_workload(settings.faults.work, &events, &requirements),
        Scenario::Upgrade => checker::check_upgrade(&events, &requirements),
        _ => checker::check(&events, &requirements),
    };
    let failovers = match settings.scenario {
        Scenario::Failover => {
            checker::failovers(&events, &crate::history::operations(&events), &requirements.nodes)
        }
        _ => Vec::new(),
    };
    Run { dir, events, judgement, failovers }
}

impl Testbed {
    /// Creates a cluster's directories and configuration, without starting any node.
    fn create(settings: &Settings, dir: &Path, label: String, links: bool) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let spares = match (settings.scenario, settings.faults.work) {
            (Scenario::Faults, WorkloadKind::Membership) => SPARE_NODE_COUNT,
            (Scenario::Upgrade, _) => 1,
            _ => 0,
        };
        let processes = Processes::create(&settings.program, dir, settings.nodes, spares, links)?;
        let recorder = Arc::new(Recorder::create(&dir.join(HISTORY_FILE))?);
        Ok(Self { processes, recorder, dir: dir.to_owned(), label })
    }

    /// Starts the initial members, passes their process ids to `started`, and waits until they serve. Records
    /// a violation and returns false if they do not.
    fn form_cluster(&mut self, started: impl FnOnce(Vec<u32>)) -> io::Result<bool> {
        let guard = STARTUP_LOCK.lock().expect("no thread panics while its cluster forms");
        let all = self.processes.initial_members();
        started(nemesis::start(&mut self.processes, &self.recorder, &all)?);
        let serves = self.await_serving(&all);
        drop(guard);
        if serves {
            self.print_progress("the cluster is ready");
        }
        Ok(serves)
    }

    /// Forms the cluster like [`Self::form_cluster`], and registers the nodes' processes with their links.
    fn form_with_links(&mut self, links: &Links) -> io::Result<bool> {
        self.form_cluster(|pids| {
            pids.into_iter().enumerate().for_each(|(node, pid)| links.set_node_pid(node, pid));
        })
    }

    /// Starts a relay for each node. The caller must register the nodes' process ids with the relays.
    fn start_link_relays(&self) -> io::Result<Links> {
        let ports = (0..self.processes.len()).map(|node| {
            let (peer, _) = self.processes.peer_and_advertised_address(node);
            Ok((peer, self.processes.relay_listener(node)?))
        });
        Links::create(ports.collect::<io::Result<_>>()?)
    }

    fn running_nodes(&self) -> Vec<usize> {
        self.processes.running_nodes()
    }

    fn client(&self, name: &str, timeouts: Timeouts) -> Client {
        Client::new(name.to_owned(), self.processes.admin_addresses(), self.recorder.clone(), timeouts)
    }

    fn print_progress(&self, text: &str) {
        let outcome_counts = self.recorder.outcome_counts();
        let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let (ok, fail, unknown) =
            (count(&outcome_counts.ok), count(&outcome_counts.fail), count(&outcome_counts.unknown));
        let at = checker::seconds(self.recorder.now_us());
        println!("{at:7.1} s  {}: {text}; {ok} ok, {fail} failed or refused, {unknown} unknown", self.label);
    }

    /// Waits until these nodes serve a linearizable read. Records a violation and returns false if they do
    /// not.
    fn await_serving(&mut self, nodes: &[usize]) -> bool {
        let mut probe = self.client("probe", PROBE_TIMEOUTS);
        nemesis::await_serving(&mut self.processes, &self.recorder, &mut probe, nodes)
    }

    /// Waits until all nodes report the same leader, and returns it. Records a violation and returns `None`
    /// on a timeout.
    fn await_agreed_leader(&mut self) -> Option<usize> {
        let mut client = self.client("observer", PROBE_TIMEOUTS);
        let deadline = Instant::now() + nemesis::RECOVERY_TIMEOUT;
        while Instant::now() < deadline {
            let statuses: Vec<_> = self.running_nodes().into_iter().map(|node| client.status(node)).collect();
            let mut leaders = statuses.iter().map(|outcome| match outcome {
                Outcome::Ok { seen: Observation::Leader { leader: Some(leader), term, .. } } => {
                    Some((leader, term))
                }
                _ => None,
            });
            let first = leaders.next().flatten();
            if let Some((leader, _)) = first.filter(|_| leaders.all(|other| other == first)) {
                return self.processes.node_index_by_name(leader);
            }
            thread::sleep(Duration::from_millis(50));
        }
        for node in self.running_nodes() {
            let log = self.processes.log_tail(node);
            self.recorder.record_violation(
                self.processes.name(node),
                "the nodes do not agree on a leader".to_owned(),
                log,
            );
        }
        None
    }

    /// Reads the final state from every running node, and returns the complete history.
    fn finish(mut self) -> io::Result<Vec<Event>> {
        // Wait for one client timeout, because writes with an unknown outcome may still be in flight.
        thread::sleep(workload::TIMEOUTS.client);
        // Use short timeouts if a node has exited, because the run has already failed.
        let down = self.running_nodes().into_iter().any(|node| self.processes.exit_status(node).is_some());
        let mut client = self.client(FINAL_CLIENT, if down { PROBE_TIMEOUTS } else { FINAL_READ_TIMEOUTS });
        let newest = self
            .running_nodes()
            .into_iter()
            .map(|node| observed_cluster_index(&client.list(node, false)))
            .max();
        for node in self.running_nodes() {
            poll_stale_reads_until_index(&mut client, node, newest.unwrap_or_default());
            let version = match client.get_config(node, false, None) {
                Outcome::Ok { seen: Observation::Document { version, .. } } => version,
                _ => 0,
            };
            client.get_config(node, true, None);
            for version in version.saturating_sub(DOCUMENT_VERSIONS_TO_READ) + 1..=version {
                client.get_config(node, false, Some(version));
            }
        }
        for node in self.running_nodes() {
            if let Some(status) = self.processes.exit_status(node) {
                let problem = format!("the process exited unexpectedly ({status})");
                self.recorder.record_violation(
                    self.processes.name(node),
                    problem,
                    self.processes.log_tail(node),
                );
            }
        }
        self.print_progress("finished; checking the history");
        let Self { recorder, dir, .. } = self;
        recorder
            .finish()
            .map_err(|error| io::Error::other(format!("{}: {error}", dir.join(HISTORY_FILE).display())))
    }
}

/// Repeats a stale read until the node has reached the index `newest`, for up to 10 s.
fn poll_stale_reads_until_index(client: &mut Client, node: usize, newest: u64) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while observed_cluster_index(&client.list(node, true)) < newest && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(100));
    }
}

fn observed_cluster_index(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Ok { seen: Observation::Instances { index, .. } } => *index,
        _ => 0,
    }
}
