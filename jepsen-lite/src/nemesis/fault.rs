//! Temporary faults, which are injected into a running cluster and undone a few seconds later.
//!
//! A fault is recorded at its start and at its end. The second record is `Installed` only with evidence of an
//! effect: the kernel reports the process as stopped, a relay blocked traffic, or libfaketime is loaded. All
//! choices derive from the seed, except which node is the leader.

use std::{io, thread, time::Duration};

use rand::{RngExt, rngs::StdRng, seq::SliceRandom};
use rustix::process::Rlimit;

use super::{
    clones,
    context::{FaultContext, start_with_links},
    kill, power, restores,
};
use crate::{
    history::FaultKind,
    links::{Edge, HealMode, Latency, edges_between},
    processes::{DiskCopy, LimitedResource},
};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Nemesis {
    /// pause a random node with SIGSTOP, then resume it
    Pause,
    /// pause the leader, then resume it
    PauseLeader,
    /// pause a majority of the nodes at once, then resume them
    PauseMajority,
    /// kill and restart several nodes in quick succession
    Storm,
    /// partition a minority from the majority
    Halves,
    /// partition a random node from all others
    One,
    /// partition the leader from all others
    Leader,
    /// block one direction of the link between the leader and another node
    OneWay,
    /// connect five nodes in a ring, so that each node reaches a different majority
    Ring,
    /// partition and reconnect one node several times in quick succession
    Flapping,
    /// delay all traffic between nodes
    Delay,
    /// skew a node's wall clock by up to an hour (needs Debian's package faketime)
    Clock,
    /// skew the leader's wall clock by up to an hour (needs faketime)
    ClockLeader,
    /// set each node's wall clock an hour ahead and then an hour behind, starting with the leader (needs
    /// faketime)
    Hour,
    /// make all disk writes of one node fail temporarily
    DiskFull,
    /// temporarily prevent one node from opening files and connections
    NoDescriptors,
    /// restart a node with a copy of its disk that is a few seconds old
    DiskPutBack,
    /// restart a node at a different address
    NewAddress,
    /// cut a node's power, so that unsynced writes are lost, torn or reordered (needs /dev/fuse)
    Power,
    /// cut the power of all nodes at once (needs /dev/fuse)
    PowerAll,
    /// run a second node from a copy of a running node's disk
    Clone,
    /// restore older disks on all nodes but one, and write to them before that node restarts (restarts and
    /// restores only)
    MajorityPutBack,
    /// restore the first node's disk from when it was a single-node cluster (restores only)
    FirstPutBack,
    /// run a copy of a node in the minority side of a partition (clones only)
    ClonePartitioned,
}

/// An injected fault that has not been undone yet.
pub struct ActiveFault {
    undo: UndoAction,
    nodes: Vec<usize>,
    note: String,
    /// Whether the injection succeeded.
    took_effect: bool,
}

enum UndoAction {
    /// The fault has already ended.
    Nothing,
    /// The fault is over, and it left this node with another state than the majority's.
    Diverged(usize),
    Continue,
    Rejoin {
        edges: Vec<Edge>,
        affected_before: u64,
        heal: HealMode,
    },
    RemoveDelay {
        edges: Vec<Edge>,
        affected_before: u64,
    },
    SetClock,
    /// Restore this resource limit to its previous value.
    Limit(LimitedResource, Rlimit),
}

/// The number of kills in the `storm` fault, and the maximum pause between them.
const KILLS_PER_STORM: usize = 6;
const STORM_PAUSE_MS: u64 = 400;

/// The number of partitions in the `flapping` fault, and the maximum duration of each partition and each
/// pause.
const FLAPPING_PARTITION_COUNT: usize = 5;
const FLAP_MS_MAX: u64 = 700;

/// The base latencies of the `delay` fault. They give round trips both below and above the election timeout.
const LATENCIES_MS: [u64; 3] = [20, 80, 200];

/// Maximum clock skew, in seconds.
const CLOCK_SKEW_S_MAX: i64 = 3600;

/// Minimum clock skew, in seconds.
const CLOCK_SKEW_S_MIN: i64 = 60;

/// The age of a disk copy when it is restored.
const RESTORED_DISK_AGE_MS: std::ops::RangeInclusive<u64> = 100..=3000;

/// The pause between two jumps of a node's wall clock. It spans several Raft heartbeats, and two pauses
/// exceed the 1 s interval at which the leader replicates the time.
const CLOCK_JUMP_INTERVAL: Duration = Duration::from_millis(700);

impl Nemesis {
    /// Returns whether the fault skews a clock, which requires libfaketime.
    pub fn skews_clock(self) -> bool {
        matches!(self, Self::Clock | Self::ClockLeader | Self::Hour)
    }

    /// Returns whether the fault lowers a resource limit of a process.
    pub fn limits_resources(self) -> bool {
        matches!(self, Self::DiskFull | Self::NoDescriptors)
    }

    /// Whether the nodes need disks whose power can be cut.
    pub fn cuts_power(self) -> bool {
        matches!(self, Self::Power | Self::PowerAll)
    }

    /// Returns whether the fault must not overlap with other faults. A restored disk combined with another
    /// fault can lose acknowledged writes, and a clone can identify its original only while that node is
    /// reachable.
    pub fn must_run_alone(self) -> bool {
        matches!(self, Self::DiskPutBack | Self::Clone)
    }

    /// Returns whether this fault lets nodes with outdated disks vote. Raft can then lose acknowledged
    /// writes, so the clients must pause during the fault.
    pub fn forks_history(self) -> bool {
        matches!(self, Self::MajorityPutBack | Self::FirstPutBack)
    }

    /// Returns whether the fault starts a node from an earlier copy of a disk.
    pub fn uses_an_old_disk(self) -> bool {
        self.forks_history() || matches!(self, Self::DiskPutBack | Self::Clone | Self::ClonePartitioned)
    }

    /// Returns the minimum cluster size for this fault.
    pub fn nodes_min(self) -> u8 {
        match self {
            // A ring of three nodes would be fully connected.
            Self::Ring => 5,
            _ => 3,
        }
    }

    /// Injects the fault, choosing the affected nodes with `rng`.
    pub fn inject(self, context: &mut FaultContext<'_>, rng: &mut StdRng) -> io::Result<ActiveFault> {
        let count = context.nodes.len();
        let mut all = context.nodes.clone();
        all.shuffle(rng);
        let one = all[0];
        let leader = context.leader.filter(|leader| all.contains(leader)).unwrap_or(one);
        let heal = if rng.random() { HealMode::Resume } else { HealMode::Reset };
        let cut = |edges: Vec<Edge>, nodes: Vec<usize>| (edges, nodes, heal);
        let (edges, nodes, heal) = match self {
            Self::Pause => return pause(self, context, &[one]),
            Self::PauseLeader => return pause(self, context, &[leader]),
            Self::PauseMajority => return pause(self, context, &all[..=count / 2]),
            Self::Storm => return kill_repeatedly(context, &all, rng),
            Self::Flapping => return inject_flapping_partition(context, one, rng),
            Self::Delay => return Ok(inject_latency(context, rng)),
            Self::Clock => return skew_clock_randomly(context, one, rng),
            Self::ClockLeader => return skew_clock_randomly(context, leader, rng),
            Self::Hour => return jump_clocks(context, leader),
            Self::DiskPutBack => return restore_disk(context, if rng.random() { leader } else { one }, rng),
            Self::NewAddress => {
                return restart_at_new_address(context, if rng.random() { leader } else { one });
            }
            Self::Power => {
                let node = if rng.random() { leader } else { one };
                return power::cut_power(context, &[node], rng).map(ActiveFault::ended_with_restart);
            }
            Self::PowerAll => {
                return power::cut_power(context, &all, rng).map(ActiveFault::ended_with_restart);
            }
            Self::Clone => {
                return clones::run_beside_original(context, one).map(ActiveFault::ended_with_restart);
            }
            Self::ClonePartitioned => {
                return clones::run_beside_minority(context, &all, heal).map(ActiveFault::ended_with_restart);
            }
            Self::FirstPutBack => {
                restores::restore_first_node(context, heal, rng)?;
                return Ok(ActiveFault {
                    undo: UndoAction::Diverged(restores::FIRST_NODE),
                    ..ActiveFault::ended_with_restart(all)
                });
            }
            Self::MajorityPutBack => {
                restores::restore_majority(context, one, rng)?;
                return Ok(ActiveFault {
                    undo: UndoAction::Diverged(one),
                    ..ActiveFault::ended_with_restart(all)
                });
            }
            // Target the leader at least half of the time.
            Self::DiskFull | Self::NoDescriptors => {
                return exhaust_resource(self, context, if rng.random() { leader } else { one });
            }
            Self::Halves => {
                let (minority, majority) = all.split_at((count - 1) / 2);
                cut(edges_between(minority, majority), minority.to_vec())
            }
            Self::One => cut(edges_between(&[one], &all[1..]), vec![one]),
            Self::Leader => {
                all.retain(|node| *node != leader);
                cut(edges_between(&[leader], &all), vec![leader])
            }
            Self::OneWay => {
                all.retain(|node| *node != leader);
                let other = all[rng.random_range(0..all.len())];
                let edge = if rng.random() { (leader, other) } else { (other, leader) };
                cut(vec![edge], vec![edge.0, edge.1])
            }
            Self::Ring => {
                let position = |node: usize| all.iter().position(|other| *other == node).unwrap_or_default();
                let apart = |(from, to): &Edge| {
                    let steps = position(*from).abs_diff(position(*to));
                    steps > 1 && steps < count - 1
                };
                let edges = all.iter().flat_map(|from| all.iter().map(|to| (*from, *to))).filter(apart);
                cut(edges.collect(), all.clone())
            }
        };
        Ok(partition(self, context, edges, nodes, heal))
    }
}

fn pause(nemesis: Nemesis, context: &mut FaultContext<'_>, nodes: &[usize]) -> io::Result<ActiveFault> {
    // Record the fault before pausing, so that the record covers every request that the pause blocks.
    let note = format!("{nemesis:?}");
    context.record(FaultKind::Pause, nodes, true, note.clone());
    let mut took_effect = true;
    for node in nodes {
        took_effect &= context.processes.pause(*node, true)?;
    }
    Ok(ActiveFault { undo: UndoAction::Continue, nodes: nodes.to_vec(), note, took_effect })
}

fn partition(
    nemesis: Nemesis,
    context: &mut FaultContext<'_>,
    edges: Vec<Edge>,
    nodes: Vec<usize>,
    heal: HealMode,
) -> ActiveFault {
    let names: Vec<String> = edges
        .iter()
        .map(|(from, to)| format!("{} → {}", context.processes.name(*from), context.processes.name(*to)))
        .collect();
    let note = format!("{nemesis:?}: {}", names.join(", "));
    context.record(FaultKind::Partition, &nodes, true, note.clone());
    let affected_before = context.links.blocked_or_delayed_count(&edges);
    context.links.cut_edges(&edges);
    let undo = UndoAction::Rejoin { edges, affected_before, heal };
    ActiveFault { undo, nodes, note, took_effect: true }
}

fn inject_flapping_partition(
    context: &mut FaultContext<'_>,
    node: usize,
    rng: &mut StdRng,
) -> io::Result<ActiveFault> {
    let edges = edges_between(&[node], &context.other_nodes(node));
    let nemesis = Nemesis::Flapping;
    for flap in 1..=FLAPPING_PARTITION_COUNT {
        let fault = partition(nemesis, context, edges.clone(), vec![node], HealMode::Resume);
        thread::sleep(Duration::from_millis(rng.random_range(FLAP_MS_MAX / 2..=FLAP_MS_MAX)));
        // Leave the last partition active for the caller to undo.
        if flap == FLAPPING_PARTITION_COUNT {
            return Ok(fault);
        }
        fault.undo(context)?;
        thread::sleep(Duration::from_millis(rng.random_range(0..=FLAP_MS_MAX)));
    }
    unreachable!("the last flap returns")
}

fn inject_latency(context: &mut FaultContext<'_>, rng: &mut StdRng) -> ActiveFault {
    let all = context.nodes.clone();
    let edges = edges_between(&all, &all);
    let base = Duration::from_millis(LATENCIES_MS[rng.random_range(0..LATENCIES_MS.len())]);
    let latency = Latency { base, jitter: base, bits_per_second: None };
    let note = format!("{latency:?}");
    context.record(FaultKind::Delay, &all, true, note.clone());
    let affected_before = context.links.blocked_or_delayed_count(&edges);
    context.links.add_latency(&edges, latency);
    ActiveFault {
        undo: UndoAction::RemoveDelay { edges, affected_before },
        nodes: all,
        note,
        took_effect: true,
    }
}

fn skew_clock_randomly(
    context: &mut FaultContext<'_>,
    node: usize,
    rng: &mut StdRng,
) -> io::Result<ActiveFault> {
    let offset_s = rng.random_range(CLOCK_SKEW_S_MIN..=CLOCK_SKEW_S_MAX) * if rng.random() { 1 } else { -1 };
    let note = format!("by {offset_s} s");
    context.record(FaultKind::ClockOff, &[node], true, note.clone());
    context.processes.set_clock(node, offset_s)?;
    Ok(ActiveFault { undo: UndoAction::SetClock, nodes: vec![node], note, took_effect: true })
}

fn exhaust_resource(
    nemesis: Nemesis,
    context: &mut FaultContext<'_>,
    node: usize,
) -> io::Result<ActiveFault> {
    let limited =
        if nemesis == Nemesis::DiskFull { LimitedResource::FileSize } else { LimitedResource::Descriptors };
    let note = format!("{nemesis:?}");
    context.record(FaultKind::Exhaust, &[node], true, note.clone());
    let before = context.processes.set_resource_limit(node, limited, None)?;
    Ok(ActiveFault { undo: UndoAction::Limit(limited, before), nodes: vec![node], note, took_effect: true })
}

/// Sets each node's clock an hour ahead and then an hour behind, starting with the leader. All clocks stay
/// behind until the fault is undone.
fn jump_clocks(context: &mut FaultContext<'_>, leader: usize) -> io::Result<ActiveFault> {
    let others = context.nodes.iter().copied().filter(|node| *node != leader);
    let nodes: Vec<usize> = std::iter::once(leader).chain(others).collect();
    let note = format!("by {CLOCK_SKEW_S_MAX} s and by -{CLOCK_SKEW_S_MAX} s, one after the other");
    context.record(FaultKind::ClockOff, &nodes, true, note.clone());
    for node in &nodes {
        for offset_s in [CLOCK_SKEW_S_MAX, -CLOCK_SKEW_S_MAX] {
            context.processes.set_clock(*node, offset_s)?;
            thread::sleep(CLOCK_JUMP_INTERVAL);
        }
    }
    Ok(ActiveFault { undo: UndoAction::SetClock, nodes, note, took_effect: true })
}

/// Kills and restarts nodes so quickly that some kills interrupt a startup, and some hit a cluster without a
/// quorum.
fn kill_repeatedly(
    context: &mut FaultContext<'_>,
    nodes: &[usize],
    rng: &mut StdRng,
) -> io::Result<ActiveFault> {
    let nodes = &nodes[..=nodes.len() / 2];
    for number in 0..KILLS_PER_STORM {
        let node = [nodes[number % nodes.len()]];
        kill(context.processes, context.recorder, &node, "storm")?;
        start_with_links(context, &node)?;
        thread::sleep(Duration::from_millis(rng.random_range(0..=STORM_PAUSE_MS)));
    }
    Ok(ActiveFault::ended_with_restart(nodes.to_vec()))
}

fn restore_disk(context: &mut FaultContext<'_>, node: usize, rng: &mut StdRng) -> io::Result<ActiveFault> {
    kill(context.processes, context.recorder, &[node], "the node's disk is copied")?;
    context.processes.copy_disk(node, DiskCopy::Recent)?;
    start_with_links(context, &[node])?;
    thread::sleep(Duration::from_millis(rng.random_range(RESTORED_DISK_AGE_MS)));
    kill(context.processes, context.recorder, &[node], "the node's disk is restored")?;
    // Wait until the other nodes have caught up. Otherwise the restored node and a lagging node could form a
    // quorum that lacks an acknowledged write.
    let took_effect = context.await_serving(&context.other_nodes(node));
    context.processes.restore_disk(node, DiskCopy::Recent)?;
    start_with_links(context, &[node])?;
    Ok(ActiveFault { undo: UndoAction::Nothing, nodes: vec![node], note: String::new(), took_effect })
}

fn restart_at_new_address(context: &mut FaultContext<'_>, node: usize) -> io::Result<ActiveFault> {
    kill(context.processes, context.recorder, &[node], "to change its address")?;
    context.links.move_relay(node, context.processes.move_node(node)?)?;
    start_with_links(context, &[node])?;
    Ok(ActiveFault::ended_with_restart(vec![node]))
}

impl ActiveFault {
    /// Returns a fault that has already ended with a restart of these nodes.
    fn ended_with_restart(nodes: Vec<usize>) -> Self {
        Self { undo: UndoAction::Nothing, nodes, note: String::new(), took_effect: true }
    }

    /// Returns the node that had to discard its state because of the fault, if there is one.
    pub fn diverged_node(&self) -> Option<usize> {
        match self.undo {
            UndoAction::Diverged(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the nodes that the fault has restarted, and that may still be starting.
    pub fn restarted_nodes(&self) -> &[usize] {
        if matches!(self.undo, UndoAction::Nothing | UndoAction::Diverged(_)) { &self.nodes } else { &[] }
    }

    /// Returns the nodes that must not be killed before the fault is undone.
    pub fn pinned_nodes(&self) -> &[usize] {
        match self.undo {
            UndoAction::Continue | UndoAction::SetClock | UndoAction::Limit(..) => &self.nodes,
            UndoAction::Nothing
            | UndoAction::Diverged(_)
            | UndoAction::Rejoin { .. }
            | UndoAction::RemoveDelay { .. } => &[],
        }
    }

    /// Undoes the fault. Returns the restarted or resource-limited nodes, whose recovery the caller must
    /// await.
    pub fn undo(self, context: &mut FaultContext<'_>) -> io::Result<Vec<usize>> {
        let Self { undo, nodes, note, took_effect } = self;
        let (kind, affected) = match undo {
            UndoAction::Nothing | UndoAction::Diverged(_) => return Ok(nodes),
            UndoAction::Continue => {
                let mut resumed = true;
                for node in &nodes {
                    resumed &= context.processes.pause(*node, false)?;
                }
                (FaultKind::Continue, resumed)
            }
            UndoAction::Rejoin { edges, affected_before, heal } => {
                let affected = context.links.blocked_or_delayed_count(&edges) > affected_before;
                context.links.heal_edges(&edges, heal);
                (FaultKind::Rejoin, affected)
            }
            UndoAction::RemoveDelay { edges, affected_before } => {
                let affected = context.links.blocked_or_delayed_count(&edges) > affected_before;
                context.links.remove_latency(&edges);
                (FaultKind::DelayEnd, affected)
            }
            UndoAction::SetClock => {
                let mut affected = true;
                for node in &nodes {
                    affected &= context.processes.has_faketime_loaded(*node)?;
                    context.processes.set_clock(*node, 0)?;
                }
                (FaultKind::ClockRight, affected)
            }
            UndoAction::Limit(limited, before) => {
                for node in &nodes {
                    context.processes.set_resource_limit(*node, limited, Some(before))?;
                }
                context.record(FaultKind::ExhaustEnd, &nodes, took_effect, note);
                // Return the nodes whose resource limit was lifted, so that the caller checks that they
                // recover without a restart.
                return Ok(nodes);
            }
        };
        context.record(kind, &nodes, took_effect && affected, note);
        Ok(Vec::new())
    }
}
