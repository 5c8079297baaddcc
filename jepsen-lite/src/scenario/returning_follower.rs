//! Partitions a follower and reconnects it. The leader and the term must not change.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{PROBE_TIMEOUTS, Testbed};
use crate::{
    client::Client,
    history::{Event, Fault, FaultKind, FaultStatus, Observation, Outcome},
    links::{HealMode, Links},
    workload::Workload,
};

const PARTITION_TIME: Duration = Duration::from_secs(5);

/// The time allowed for applying entries that passed the relay before the partition began.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(500);

/// How long the leader is watched after the follower has caught up.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);

/// The interval at which each node's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum time for the reconnected follower to catch up. Taking longer is a violation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum pause between a client's operations. The load is low, because ten clusters share the machine and
/// this scenario tests leadership.
const CLIENT_PAUSE_MS_MAX: u64 = 200;

/// The result of polling each node's status once.
struct NodeStatuses {
    /// The applied log index of each node, or `None` if the node did not respond.
    applied: Vec<Option<u64>>,
}

pub(super) fn run(mut testbed: Testbed, clients: usize, seed: u64, rounds: usize) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let all = testbed.processes.initial_members();
    let links = testbed.start_link_relays()?;
    if !testbed.form_with_links(&links)? {
        return testbed.finish();
    }
    let nodes = testbed.processes.admin_addresses();
    let workload = Workload::start(clients, CLIENT_PAUSE_MS_MAX, &nodes, &testbed.recorder, seed);
    for round in 0..rounds {
        let Some(leader) = testbed.await_agreed_leader() else { break };
        let cut = (leader + rng.random_range(1..all.len())) % all.len();
        let heal = if rng.random() { HealMode::Resume } else { HealMode::Reset };
        let caught_up = partition_and_reconnect_follower(&mut testbed, &links, leader, cut, heal);
        let unattributed = links.unidentified_connection_count();
        testbed.print_progress(&format!(
            "round {}/{rounds} ({unattributed} connections from unidentified processes)",
            round + 1
        ));
        if !caught_up {
            break;
        }
    }
    let clients_ok = workload.stop();
    let events = testbed.finish();
    if clients_ok { events } else { Err(io::Error::other("a workload client panicked")) }
}

/// Partitions and reconnects one follower. Returns false if it does not catch up.
fn partition_and_reconnect_follower(
    testbed: &mut Testbed,
    links: &Links,
    leader: usize,
    cut: usize,
    heal: HealMode,
) -> bool {
    let mut client = testbed.client("observer", PROBE_TIMEOUTS);
    let fault = |kind, status, note: String| Fault {
        kind,
        nodes: vec![testbed.processes.name(cut).to_owned()],
        status,
        note,
    };
    links.isolate_node(cut);
    testbed.recorder.fault(fault(FaultKind::Cut, FaultStatus::Installed, String::new()));
    let healed_at = Instant::now() + PARTITION_TIME;
    // Wait for in-flight entries. After that, the follower's applied index must not advance.
    thread::sleep(IN_FLIGHT_GRACE);
    let mut statuses = poll_statuses(&mut client, testbed.processes.len());
    let at_first = statuses.applied[cut];
    while Instant::now() < healed_at {
        thread::sleep(POLL_INTERVAL);
        statuses = poll_statuses(&mut client, testbed.processes.len());
    }
    let (follower_index, leader_index) = (statuses.applied[cut], statuses.applied[leader]);
    let held = follower_index.is_some() && follower_index == at_first && follower_index < leader_index;
    let status = if held { FaultStatus::Installed } else { FaultStatus::Indeterminate };
    links.reconnect_node(cut, heal);
    let note = format!(
        "{heal:?}; the follower was at index {at_first:?}, then at {follower_index:?}, the leader at {leader_index:?}"
    );
    testbed.recorder.fault(fault(FaultKind::Heal, status, note));

    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while statuses.applied[cut] < leader_index {
        if Instant::now() > deadline {
            let problem =
                format!("the node did not catch up within {CATCH_UP_TIMEOUT:?} after the partition healed");
            testbed.recorder.record_violation(
                testbed.processes.name(cut),
                problem,
                testbed.processes.log_tail(cut),
            );
            return false;
        }
        thread::sleep(POLL_INTERVAL);
        statuses = poll_statuses(&mut client, testbed.processes.len());
    }
    let watched = Instant::now() + OBSERVATION_TIME;
    while Instant::now() < watched {
        thread::sleep(POLL_INTERVAL);
        poll_statuses(&mut client, testbed.processes.len());
    }
    testbed.recorder.fault(fault(FaultKind::Settled, FaultStatus::Installed, String::new()));
    true
}

fn poll_statuses(client: &mut Client, nodes: usize) -> NodeStatuses {
    let applied = (0..nodes)
        .map(|node| match client.status(node) {
            Outcome::Ok { seen: Observation::Leader { applied, .. } } => Some(applied),
            _ => None,
        })
        .collect();
    NodeStatuses { applied }
}
