//! Faults: what is done to a cluster that runs, for a few seconds, and then undone.
//!
//! Job: choose whom one hits, do it, undo it, and say whether it took effect. Invariants: a fault is recorded
//! when it begins and when it is over; the second record is `Installed` only if there is proof that the
//! nodes felt it (the kernel says that they stood still, something was held up on the way, the library that
//! tells the wrong time is in the process); all of it is from the seed but who leads. Neighbours: `links` and `processes` do it, `scenario`
//! says when.

use std::{io, thread, time::Duration};

use rand::{Rng, rngs::StdRng, seq::SliceRandom};
use rustix::process::Rlimit;

use super::{
    clones, kill, power, restores,
    victims::{Victims, start_and_tell},
};
use crate::{
    history::FaultKind,
    links::{Heal, Latency, Way, both_ways},
    processes::{DiskCopy, Limited},
};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Nemesis {
    /// a node is stopped (SIGSTOP) and goes on
    Pause,
    /// the same with the leader
    PauseLeader,
    /// the same with a majority at once
    PauseMajority,
    /// several nodes are killed and started again, several times, quickly
    Storm,
    /// a minority is cut off from the majority
    Halves,
    /// one node is cut off from all others
    One,
    /// the leader is cut off from all others
    Leader,
    /// one way between the leader and another node is cut
    OneWay,
    /// each of five nodes sees two others: a majority, and no two the same one
    Ring,
    /// one node is cut off and comes back, several times, quickly
    Flapping,
    /// everything between the nodes is late
    Delay,
    /// a node's wall clock is off by up to an hour (needs Debian's package faketime)
    Clock,
    /// the same with the leader's
    ClockLeader,
    /// the wall clocks of the leader and then of each other node jump by an hour, forward and back (needs the same)
    Hour,
    /// every write of a node to its disk fails, and then none does
    DiskFull,
    /// a node can open no file and no connection, and then can again
    NoDescriptors,
    /// a node comes back with the disk that it had seconds before
    DiskPutBack,
    /// a node comes back at another address
    NewAddress,
    /// a node loses its power: what it has not synced is gone, torn or reordered (needs /dev/fuse)
    Power,
    /// the same with all nodes at once
    PowerAll,
    /// a copy of a node's disk runs beside it
    Clone,
    /// all nodes but one come back with older disks, and write on before that one starts (restarts and restores only)
    MajorityPutBack,
    /// the first node comes back with its disk from the time when it was a cluster of one (restores only)
    FirstPutBack,
    /// a copy of a node's disk runs at another address, beside a node that is cut off from the majority (clones only)
    ClonePartitioned,
}

/// A fault that was done and has to be undone.
pub struct ActiveFault {
    undo: Undo,
    nodes: Vec<usize>,
    note: String,
    /// Whatever began it took hold.
    took_hold: bool,
}

enum Undo {
    /// It is over already.
    Nothing,
    /// The fault is over, and it left this node with another state than the majority's.
    Diverged(usize),
    Continue,
    Rejoin {
        ways: Vec<Way>,
        affected_before: u64,
        heal: Heal,
    },
    Hasten {
        ways: Vec<Way>,
        affected_before: u64,
    },
    SetClock,
    /// The limit that the process had before.
    Limit(Limited, Rlimit),
}

/// Kills of a storm, and how long after each other they come.
const STORM_KILLS: usize = 6;
const STORM_PAUSE_MS: u64 = 400;

/// Cuts of a link that flaps, and how long each of them, and each pause between two, lasts.
const FLAPS: usize = 5;
const FLAP_MS_MAX: u64 = 700;

/// What is late is late by so much: less than an election's time, and more.
const LATENCIES_MS: [u64; 3] = [20, 80, 200];

/// So wrong is a clock at most: an hour.
const CLOCK_S_MAX: i64 = 3600;

/// And at least.
const CLOCK_S_MIN: i64 = 60;

/// How old a disk is that is put back.
const DISK_AGE_MS: std::ops::RangeInclusive<u64> = 100..=3000;

/// Between two jumps of clocks: a few heartbeats, and with all jumps of a node more than a tick of the leader's.
const JUMP_PAUSE: Duration = Duration::from_millis(700);

// === impl Nemesis ===

impl Nemesis {
    /// Whether it sets a clock off, which takes a library that may not be there.
    pub fn sets_a_clock(self) -> bool {
        matches!(self, Self::Clock | Self::ClockLeader | Self::Hour)
    }

    /// Whether the nodes need disks whose power can be cut.
    pub fn cuts_power(self) -> bool {
        matches!(self, Self::Power | Self::PowerAll)
    }

    /// Whether others at the same time could lose what was acknowledged: of three nodes one has an old disk then.
    /// A clone can only name its original while that node is reachable.
    pub fn is_alone(self) -> bool {
        matches!(self, Self::DiskPutBack | Self::Clone)
    }

    /// Returns whether a restored disk votes before it has caught up. Raft cannot keep every write then, so the clients
    /// must pause during the fault.
    pub fn forks_history(self) -> bool {
        matches!(self, Self::MajorityPutBack | Self::FirstPutBack)
    }

    /// How many nodes it needs.
    pub fn nodes_min(self) -> u8 {
        match self {
            // Of three nodes, everyone in a ring sees all.
            Self::Ring => 5,
            _ => 3,
        }
    }

    /// Does it.
    pub fn inject(self, victims: &mut Victims<'_>, rng: &mut StdRng) -> io::Result<ActiveFault> {
        let count = victims.nodes.len();
        let mut all = victims.nodes.clone();
        all.shuffle(rng);
        let one = all[0];
        let leader = victims.leader.filter(|leader| all.contains(leader)).unwrap_or(one);
        let heal = if rng.random() { Heal::Resume } else { Heal::Reset };
        let cut = |ways: Vec<Way>, nodes: Vec<usize>| (ways, nodes, heal);
        let (ways, nodes, heal) = match self {
            Self::Pause => return pause(self, victims, &[one]),
            Self::PauseLeader => return pause(self, victims, &[leader]),
            Self::PauseMajority => return pause(self, victims, &all[..=count / 2]),
            Self::Storm => return storm(victims, &all, rng),
            Self::Flapping => return flapping(victims, one, rng),
            Self::Delay => return Ok(delay(victims, rng)),
            Self::Clock => return set_clock(victims, one, rng),
            Self::ClockLeader => return set_clock(victims, leader, rng),
            Self::Hour => return jump(victims, leader),
            Self::DiskPutBack => return put_disk_back(victims, if rng.random() { leader } else { one }, rng),
            Self::NewAddress => return move_node(victims, if rng.random() { leader } else { one }),
            Self::Power => {
                let node = if rng.random() { leader } else { one };
                return power::cut_power(victims, &[node], rng).map(ActiveFault::over);
            }
            Self::PowerAll => return power::cut_power(victims, &all, rng).map(ActiveFault::over),
            Self::Clone => return clones::run_beside_original(victims, one).map(ActiveFault::over),
            Self::ClonePartitioned => {
                return clones::run_beside_minority(victims, &all, heal).map(ActiveFault::over);
            }
            Self::FirstPutBack => {
                restores::put_first_back(victims, heal, rng)?;
                return Ok(ActiveFault {
                    undo: Undo::Diverged(restores::FIRST_NODE),
                    ..ActiveFault::over(all)
                });
            }
            Self::MajorityPutBack => {
                restores::put_majority_back(victims, one, rng)?;
                return Ok(ActiveFault { undo: Undo::Diverged(one), ..ActiveFault::over(all) });
            }
            // The leader as often as all others together.
            Self::DiskFull | Self::NoDescriptors => {
                return exhaust(self, victims, if rng.random() { leader } else { one });
            }
            Self::Halves => {
                let (minority, majority) = all.split_at((count - 1) / 2);
                cut(both_ways(minority, majority), minority.to_vec())
            }
            Self::One => cut(both_ways(&[one], &all[1..]), vec![one]),
            Self::Leader => {
                all.retain(|node| *node != leader);
                cut(both_ways(&[leader], &all), vec![leader])
            }
            Self::OneWay => {
                all.retain(|node| *node != leader);
                let other = all[rng.random_range(0..all.len())];
                let way = if rng.random() { (leader, other) } else { (other, leader) };
                cut(vec![way], vec![way.0, way.1])
            }
            Self::Ring => {
                let place = |node: usize| all.iter().position(|other| *other == node).unwrap_or_default();
                let apart = |(from, to): &Way| {
                    let steps = place(*from).abs_diff(place(*to));
                    steps > 1 && steps < count - 1
                };
                let ways = all.iter().flat_map(|from| all.iter().map(|to| (*from, *to))).filter(apart);
                cut(ways.collect(), all.clone())
            }
        };
        Ok(partition(self, victims, ways, nodes, heal))
    }
}

fn pause(nemesis: Nemesis, victims: &mut Victims<'_>, nodes: &[usize]) -> io::Result<ActiveFault> {
    // Written down first: from then on a node may be silent.
    let note = format!("{nemesis:?}");
    victims.record(FaultKind::Pause, nodes, true, note.clone());
    let mut took_hold = true;
    for node in nodes {
        took_hold &= victims.processes.pause(*node, true)?;
    }
    Ok(ActiveFault { undo: Undo::Continue, nodes: nodes.to_vec(), note, took_hold })
}

fn partition(
    nemesis: Nemesis,
    victims: &mut Victims<'_>,
    ways: Vec<Way>,
    nodes: Vec<usize>,
    heal: Heal,
) -> ActiveFault {
    let names: Vec<String> = ways
        .iter()
        .map(|(from, to)| format!("{} → {}", victims.processes.name(*from), victims.processes.name(*to)))
        .collect();
    let note = format!("{nemesis:?}: {}", names.join(", "));
    victims.record(FaultKind::Partition, &nodes, true, note.clone());
    let affected_before = victims.links.affected(&ways);
    victims.links.cut_ways(&ways);
    let undo = Undo::Rejoin { ways, affected_before, heal };
    ActiveFault { undo, nodes, note, took_hold: true }
}

fn flapping(victims: &mut Victims<'_>, node: usize, rng: &mut StdRng) -> io::Result<ActiveFault> {
    let ways = both_ways(&[node], &victims.others(node));
    let nemesis = Nemesis::Flapping;
    for flap in 1..=FLAPS {
        let fault = partition(nemesis, victims, ways.clone(), vec![node], Heal::Resume);
        thread::sleep(Duration::from_millis(rng.random_range(FLAP_MS_MAX / 2..=FLAP_MS_MAX)));
        // The last one is undone like any other.
        if flap == FLAPS {
            return Ok(fault);
        }
        fault.undo(victims)?;
        thread::sleep(Duration::from_millis(rng.random_range(0..=FLAP_MS_MAX)));
    }
    unreachable!("the last flap returns")
}

fn delay(victims: &mut Victims<'_>, rng: &mut StdRng) -> ActiveFault {
    let all = victims.nodes.clone();
    let ways = both_ways(&all, &all);
    let base = Duration::from_millis(LATENCIES_MS[rng.random_range(0..LATENCIES_MS.len())]);
    let latency = Latency { base, jitter: base, bits_per_second: None };
    let note = format!("{latency:?}");
    victims.record(FaultKind::Delay, &all, true, note.clone());
    let affected_before = victims.links.affected(&ways);
    victims.links.slow_down(&ways, latency);
    ActiveFault { undo: Undo::Hasten { ways, affected_before }, nodes: all, note, took_hold: true }
}

fn set_clock(victims: &mut Victims<'_>, node: usize, rng: &mut StdRng) -> io::Result<ActiveFault> {
    let offset_s = rng.random_range(CLOCK_S_MIN..=CLOCK_S_MAX) * if rng.random() { 1 } else { -1 };
    let note = format!("by {offset_s} s");
    victims.record(FaultKind::ClockOff, &[node], true, note.clone());
    victims.processes.set_clock(node, offset_s)?;
    Ok(ActiveFault { undo: Undo::SetClock, nodes: vec![node], note, took_hold: true })
}

fn exhaust(nemesis: Nemesis, victims: &mut Victims<'_>, node: usize) -> io::Result<ActiveFault> {
    let limited = if nemesis == Nemesis::DiskFull { Limited::FileSize } else { Limited::Descriptors };
    let note = format!("{nemesis:?}");
    victims.record(FaultKind::Exhaust, &[node], true, note.clone());
    let before = victims.processes.limit(node, limited, None)?;
    Ok(ActiveFault { undo: Undo::Limit(limited, before), nodes: vec![node], note, took_hold: true })
}

/// Forward, back by twice as much, and so on with the next: at the end all are behind.
fn jump(victims: &mut Victims<'_>, leader: usize) -> io::Result<ActiveFault> {
    let others = victims.nodes.iter().copied().filter(|node| *node != leader);
    let nodes: Vec<usize> = std::iter::once(leader).chain(others).collect();
    let note = format!("by {CLOCK_S_MAX} s and by -{CLOCK_S_MAX} s, one after the other");
    victims.record(FaultKind::ClockOff, &nodes, true, note.clone());
    for node in &nodes {
        for offset_s in [CLOCK_S_MAX, -CLOCK_S_MAX] {
            victims.processes.set_clock(*node, offset_s)?;
            thread::sleep(JUMP_PAUSE);
        }
    }
    Ok(ActiveFault { undo: Undo::SetClock, nodes, note, took_hold: true })
}

/// Kills come so quickly that some hit a node that is starting, and some a cluster without a quorum.
fn storm(victims: &mut Victims<'_>, nodes: &[usize], rng: &mut StdRng) -> io::Result<ActiveFault> {
    let nodes = &nodes[..=nodes.len() / 2];
    for number in 0..STORM_KILLS {
        let node = [nodes[number % nodes.len()]];
        kill(victims.processes, victims.recorder, &node, "storm")?;
        start_and_tell(victims, &node)?;
        thread::sleep(Duration::from_millis(rng.random_range(0..=STORM_PAUSE_MS)));
    }
    Ok(ActiveFault::over(nodes.to_vec()))
}

fn put_disk_back(victims: &mut Victims<'_>, node: usize, rng: &mut StdRng) -> io::Result<ActiveFault> {
    kill(victims.processes, victims.recorder, &[node], "its disk is copied")?;
    victims.processes.copy_disk(node, DiskCopy::Recent)?;
    start_and_tell(victims, &[node])?;
    thread::sleep(Duration::from_millis(rng.random_range(DISK_AGE_MS)));
    kill(victims.processes, victims.recorder, &[node], "its disk is put back")?;
    // What only this node and one of the others had is on all others' disks then: no quorum knows what two of three lost.
    let took_hold = victims.serve(&victims.others(node));
    victims.processes.put_disk_back(node, DiskCopy::Recent)?;
    start_and_tell(victims, &[node])?;
    Ok(ActiveFault { undo: Undo::Nothing, nodes: vec![node], note: String::new(), took_hold })
}

fn move_node(victims: &mut Victims<'_>, node: usize) -> io::Result<ActiveFault> {
    kill(victims.processes, victims.recorder, &[node], "it moves")?;
    victims.links.move_to(node, victims.processes.move_node(node)?)?;
    start_and_tell(victims, &[node])?;
    Ok(ActiveFault::over(vec![node]))
}

// === impl ActiveFault ===

impl ActiveFault {
    /// One that left nothing to undo, and started these nodes again.
    fn over(nodes: Vec<usize>) -> Self {
        Self { undo: Undo::Nothing, nodes, note: String::new(), took_hold: true }
    }

    /// Returns the node that had to discard its state because of the fault, if there is one.
    pub fn diverged(&self) -> Option<usize> {
        match self.undo {
            Undo::Diverged(node) => Some(node),
            _ => None,
        }
    }

    /// The nodes whose processes have to be there when it is undone.
    pub fn held(&self) -> &[usize] {
        match self.undo {
            Undo::Continue | Undo::SetClock | Undo::Limit(..) => &self.nodes,
            Undo::Nothing | Undo::Diverged(_) | Undo::Rejoin { .. } | Undo::Hasten { .. } => &[],
        }
    }

    /// Undoes it. What it was done to may need a while to recover; the nodes that were killed are returned.
    pub fn undo(self, victims: &mut Victims<'_>) -> io::Result<Vec<usize>> {
        let Self { undo, nodes, note, took_hold } = self;
        let (kind, affected) = match undo {
            Undo::Nothing | Undo::Diverged(_) => return Ok(nodes),
            Undo::Continue => {
                let mut went_on = true;
                for node in &nodes {
                    went_on &= victims.processes.pause(*node, false)?;
                }
                (FaultKind::Continue, went_on)
            }
            Undo::Rejoin { ways, affected_before, heal } => {
                let affected = victims.links.affected(&ways) > affected_before;
                victims.links.heal_ways(&ways, heal);
                (FaultKind::Rejoin, affected)
            }
            Undo::Hasten { ways, affected_before } => {
                let affected = victims.links.affected(&ways) > affected_before;
                victims.links.speed_up(&ways);
                (FaultKind::Hasten, affected)
            }
            Undo::SetClock => {
                let mut affected = true;
                for node in &nodes {
                    affected &= victims.processes.asks_our_clock(*node)?;
                    victims.processes.set_clock(*node, 0)?;
                }
                (FaultKind::ClockRight, affected)
            }
            Undo::Limit(limited, before) => {
                for node in &nodes {
                    victims.processes.limit(*node, limited, Some(before))?;
                }
                victims.record(FaultKind::Relieve, &nodes, took_hold, note);
                // It has to return by itself.
                return Ok(nodes);
            }
        };
        victims.record(kind, &nodes, took_hold && affected, note);
        Ok(Vec::new())
    }
}
