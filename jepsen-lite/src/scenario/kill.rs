//! Kills nodes with SIGKILL at random moments while clients write through all nodes.
//!
//! Rounds come in pairs: a running node is killed, and then killed again during its restart. Some pairs hit
//! all nodes at once. At the end, all nodes are killed and restarted, so that the final reads show what was
//! on the disks.

use std::{io, thread};

use rand::{SeedableRng, rngs::StdRng};

use super::Testbed;
use crate::{
    history::Event,
    nemesis::{self, PlannedKill},
    workload::Workload,
};

/// Maximum pause between a client's operations. It gives about 100,000 writes in 200 rounds.
const CLIENT_PAUSE_MS_MAX: u64 = 20;

/// The number of rounds between two progress lines.
const ROUNDS_PER_PROGRESS_LINE: usize = 10;

pub(super) fn run(mut testbed: Testbed, clients: usize, seed: u64, rounds: usize) -> io::Result<Vec<Event>> {
    let all = testbed.processes.initial_members();
    if !testbed.form_cluster(|_| ())? {
        return testbed.finish();
    }
    let nodes = testbed.processes.admin_addresses();
    let workload = Workload::start(clients, CLIENT_PAUSE_MS_MAX, &nodes, &testbed.recorder, seed);
    let plan = nemesis::plan(rounds, all.len(), &mut StdRng::seed_from_u64(seed));
    let mut is_healthy = true;
    for (round, kill) in plan.iter().enumerate() {
        let starts_next = plan.get(round + 1).is_some_and(|next| next.starting);
        is_healthy = kill_and_restart(&mut testbed, kill, starts_next)?;
        if (round + 1) % ROUNDS_PER_PROGRESS_LINE == 0 || !is_healthy {
            testbed.print_progress(&format!("round {}/{rounds}", round + 1));
        }
        if !is_healthy {
            break;
        }
    }
    if !workload.stop() {
        return Err(io::Error::other("a workload client panicked"));
    }
    // Waiting for a leader records every term that the nodes report. A node that has forgotten its term reports a
    // lower one only until it has caught up, so the second wait must come before the wait for serving.
    if is_healthy && testbed.await_agreed_leader().is_some() {
        nemesis::kill(&mut testbed.processes, &testbed.recorder, &all, "all at once, at the end")?;
        nemesis::start(&mut testbed.processes, &testbed.recorder, &all)?;
        testbed.await_agreed_leader();
        testbed.await_serving(&all);
    }
    testbed.finish()
}

/// Kills and restarts nodes. Unless the next kill is to interrupt their startup, waits until they serve, and
/// returns false if they do not.
fn kill_and_restart(testbed: &mut Testbed, kill: &PlannedKill, starts_next: bool) -> io::Result<bool> {
    thread::sleep(kill.after);
    let note = match (kill.starting, kill.nodes.len()) {
        (true, _) => format!("{} ms after its start", kill.after.as_millis()),
        (false, 1) => "while it ran".to_owned(),
        (false, _) => "all at once".to_owned(),
    };
    nemesis::kill(&mut testbed.processes, &testbed.recorder, &kill.nodes, &note)?;
    nemesis::start(&mut testbed.processes, &testbed.recorder, &kill.nodes)?;
    Ok(starts_next || testbed.await_serving(&kill.nodes))
}
