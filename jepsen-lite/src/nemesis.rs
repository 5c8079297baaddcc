//! Fault injection. As in Jepsen, the component that injects faults is called the nemesis.
//!
//! This module plans and executes kills, and its submodules implement the other faults. Each fault is
//! recorded with whether it took effect. A fault without effect does not count towards a conclusive run, but
//! is not a violation.

mod clones;
mod context;
mod fault;
mod impairment;
mod power;
mod restores;
mod saved_states;

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::StdRng};

use crate::{
    client::Client,
    history::{Fault, FaultKind, FaultStatus, Recorder},
    processes::Processes,
};

pub use context::{FaultContext, start_with_links};
pub use fault::Nemesis;
pub use impairment::Impairment;
pub use restores::{FIRST_NODE, grow_from_first, join_first};
pub use saved_states::SavedStates;

/// Maximum time that a node runs before it is killed.
const UPTIME_BEFORE_KILL_MS_MAX: u64 = 1000;

/// Maximum delay from a node's start to a kill that is meant to interrupt its startup.
const STARTUP_KILL_DELAY_MS_MAX: u64 = 300;

/// The odds of killing all nodes at once. The choice is made once for every two consecutive kills.
const KILL_ALL_ONE_IN: u32 = 10;

/// Maximum time from a node's start until it serves requests. Taking longer is a violation.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// One planned kill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedKill {
    /// The delay from the end of the previous round to this kill.
    pub after: Duration,
    /// Whether the kill interrupts the restart after the previous kill.
    pub starting: bool,
    pub nodes: Vec<usize>,
}

/// Plans kills in pairs. The first hits running nodes, and the second hits the same nodes during their
/// restart.
pub fn plan(rounds: usize, nodes: usize, rng: &mut StdRng) -> Vec<PlannedKill> {
    let mut plan = Vec::with_capacity(rounds);
    while plan.len() < rounds {
        let all = rng.random_ratio(1, KILL_ALL_ONE_IN);
        let targets = if all { (0..nodes).collect() } else { vec![rng.random_range(0..nodes)] };
        let mut kill = |starting, ms_max| PlannedKill {
            after: Duration::from_millis(rng.random_range(0..=ms_max)),
            starting,
            nodes: targets.clone(),
        };
        plan.extend([kill(false, UPTIME_BEFORE_KILL_MS_MAX), kill(true, STARTUP_KILL_DELAY_MS_MAX)]);
    }
    plan.truncate(rounds);
    plan
}

/// Kills the nodes simultaneously and records the fault. Records a violation for any node that had already
/// exited.
pub fn kill(processes: &mut Processes, recorder: &Recorder, nodes: &[usize], note: &str) -> io::Result<()> {
    let mut failed = Vec::new();
    for &node in nodes {
        if let Some(status) = processes.exit_status(node) {
            failed.push((node, status));
        }
    }
    processes.kill(nodes)?;
    // Take the time after sending the signal, so that the killed nodes cannot have served any operation that
    // starts later.
    let at_us = recorder.now_us();
    let installed = processes.reap(nodes)?;
    let status = match (installed, failed.is_empty()) {
        (true, _) => FaultStatus::Installed,
        (false, false) => FaultStatus::Skipped,
        (false, true) => FaultStatus::Indeterminate,
    };
    let names = nodes.iter().map(|node| processes.name(*node).to_owned()).collect();
    recorder
        .record_fault_at(at_us, Fault { kind: FaultKind::Kill, nodes: names, status, note: note.to_owned() });
    for (node, status) in failed {
        recorder.record_violation(
            processes.name(node),
            format!("the process exited unexpectedly ({status}) before it was killed"),
            processes.log_tail(node),
        );
    }
    Ok(())
}

/// Starts the nodes, records the start, and returns their process ids.
pub fn start(processes: &mut Processes, recorder: &Recorder, nodes: &[usize]) -> io::Result<Vec<u32>> {
    let pids = nodes.iter().map(|node| processes.start(*node)).collect::<io::Result<_>>()?;
    recorder.fault(Fault {
        kind: FaultKind::Start,
        nodes: nodes.iter().map(|node| processes.name(*node).to_owned()).collect(),
        status: FaultStatus::Installed,
        note: String::new(),
    });
    Ok(pids)
}

/// The polling interval while waiting for a node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the nodes serve a linearizable read. Records a violation and returns false on a timeout or if
/// any node exits.
pub fn await_serving(
    processes: &mut Processes,
    recorder: &Recorder,
    probe: &mut Client,
    nodes: &[usize],
) -> bool {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let mut waiting = nodes.to_vec();
    loop {
        waiting.retain(|node| !probe.get_returns_200(*node, "/v1/services?name=none"));
        let Some(node) = waiting.first().copied() else { return true };
        // Check all nodes for an exit, because the awaited nodes may need the others for a quorum.
        let ended = (0..processes.len()).find_map(|node| Some((node, processes.exit_status(node)?)));
        let (node, problem) = match ended {
            Some((node, status)) if waiting.contains(&node) => {
                (node, format!("the store failed to open: the process ended ({status})"))
            }
            Some((node, status)) => (node, format!("the process exited unexpectedly ({status})")),
            None if Instant::now() < deadline => {
                thread::sleep(POLL_INTERVAL);
                continue;
            }
            None => {
                (node, format!("the node did not serve within {} s of its start", RECOVERY_TIMEOUT.as_secs()))
            }
        };
        recorder.record_violation(processes.name(node), problem, processes.log_tail(node));
        return false;
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn kill_plan_is_deterministic_and_half_of_the_kills_interrupt_startup() {
        let of = |seed| plan(200, 3, &mut StdRng::seed_from_u64(seed));
        let kills = of(7);
        assert_eq!(kills.len(), 200);
        assert_eq!(kills.iter().filter(|kill| kill.starting).count(), 100);
        assert!(kills.chunks(2).all(|pair| pair[1].starting && pair[0].nodes == pair[1].nodes));
        assert!(kills.iter().any(|kill| kill.nodes.len() == 3));
        assert_eq!(kills, of(7));
        assert_ne!(kills, of(8));
    }
}
