//! Measures failover time. The leader is killed repeatedly, while a client of each surviving node retries
//! writes until one succeeds.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::Testbed;
use crate::{
    client::{Client, Instance, Timeouts},
    history::{Event, Outcome},
    nemesis,
};

/// The timeout of one write attempt.
const ATTEMPT_TIMEOUTS: Timeouts = Timeouts { server: None, client: Duration::from_millis(250) };

/// The pause between a rejected write and the next attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The time for the cluster to stabilize before the next kill.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Maximum time for which the clients write before the leader is killed.
const LOAD_BEFORE_KILL_MS_MAX: u64 = 500;

pub(super) fn run(mut testbed: Testbed, seed: u64, rounds: usize) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut is_healthy = testbed.form_cluster(|_| ())?;
    for round in 0..rounds {
        if !is_healthy {
            break;
        }
        thread::sleep(SETTLE_TIME);
        let Some(leader) = testbed.await_agreed_leader() else { break };
        let writing = Duration::from_millis(rng.random_range(0..=LOAD_BEFORE_KILL_MS_MAX));
        is_healthy = kill_and_restart_leader(&mut testbed, round, leader, writing)?;
        testbed.print_progress(&format!("round {}/{rounds}", round + 1));
    }
    testbed.finish()
}

/// Kills and restarts the leader once. Returns false if the cluster does not recover.
fn kill_and_restart_leader(
    testbed: &mut Testbed,
    round: usize,
    leader: usize,
    writing: Duration,
) -> io::Result<bool> {
    let killed = Arc::new(AtomicBool::new(false));
    let survivors = testbed.running_nodes().into_iter().filter(|node| *node != leader);
    let writers: Vec<_> = survivors
        .map(|node| {
            let client = testbed.client(&format!("w{node}-{round}"), ATTEMPT_TIMEOUTS);
            let killed = killed.clone();
            (node, thread::spawn(move || write_until_failover(client, node, &killed)))
        })
        .collect();
    thread::sleep(writing);
    nemesis::kill(&mut testbed.processes, &testbed.recorder, &[leader], "the leader")?;
    killed.store(true, Ordering::Relaxed);
    for (node, writer) in writers {
        let written = writer.join().map_err(|_| io::Error::other("a workload client panicked"))?;
        if !written {
            let problem =
                format!("no write was acknowledged within {:?} of the kill", nemesis::RECOVERY_TIMEOUT);
            let log = testbed.processes.log_tail(node);
            testbed.recorder.record_violation(testbed.processes.name(node), problem, log);
        }
    }
    nemesis::start(&mut testbed.processes, &testbed.recorder, &[leader])?;
    Ok(testbed.await_serving(&[leader]))
}

/// Writes continuously until a write that started after the kill is acknowledged. Returns false on a timeout.
fn write_until_failover(mut client: Client, node: usize, killed: &AtomicBool) -> bool {
    let mut deadline = None;
    for number in 0_u64.. {
        let begins_after = killed.load(Ordering::Relaxed);
        let id = format!("{}-{number}", client.name());
        let instance = Instance {
            payload: id.clone(),
            id,
            name: "failover".into(),
            address: "127.0.0.1:9000".into(),
            ttl_ms: 0,
        };
        let outcome = client.register(node, &instance);
        if begins_after {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + nemesis::RECOVERY_TIMEOUT);
            match outcome {
                Outcome::Ok { .. } => return true,
                _ if Instant::now() > deadline => return false,
                _ => {}
            }
        }
        if let Outcome::Fail { .. } = outcome {
            thread::sleep(RETRY_PAUSE);
        }
    }
    false
}
