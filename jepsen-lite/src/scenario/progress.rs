//! Impairs links or disks, and writes at the nodes of the healthy majority while the impairment lasts.
//!
//! Each round lasts for a minimum time, and then until every such node acknowledges writes or a timeout
//! expires. The workload of the `kill` scenario runs in the background, so that the checker also detects lost
//! writes.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{Testbed, faults::fault_context};
use crate::{
    checker::{PROGRESS_CLIENT, PROGRESS_TIMEOUT, WRITES_IN_A_ROW},
    client::{Client, DOCUMENT_MARKER_PREFIX, Instance, Timeouts},
    history::{Event, Observation, Outcome},
    links::{HealMode, Links},
    nemesis::Impairment,
    workload::Workload,
};

/// Maximum pause between two operations of a background client.
const CLIENT_PAUSE_MS_MAX: u64 = 100;

/// The pause between two writes at one node.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

/// The size of the gateway document that is written over throttled links. At 2 Mbit/s it takes one second to
/// send, which exceeds the election timeout.
const LARGE_DOCUMENT_BYTES: usize = 250_000;

pub(super) fn run(
    mut testbed: Testbed,
    plan: &[Impairment],
    duration_min: Duration,
    clients: usize,
    seed: u64,
) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    if plan.iter().any(|impairment| impairment.slows_disks()) {
        testbed.processes.enable_simulated_disks();
    }
    let links = testbed.start_link_relays()?;
    if !testbed.form_with_links(&links)? {
        return testbed.finish();
    }
    let workload = Workload::start(
        clients,
        CLIENT_PAUSE_MS_MAX,
        &testbed.processes.admin_addresses(),
        &testbed.recorder,
        seed,
    );
    for &impairment in plan {
        // Pause the background clients while links are throttled. Otherwise their quick document updates
        // would always make the slow upload of the large document fail its version check.
        let _pause = (impairment == Impairment::ThinLinks).then(|| workload.pause());
        if !run_impairment_round(&mut testbed, &links, impairment, duration_min, &mut rng)? {
            break;
        }
    }
    if !workload.stop() {
        return Err(io::Error::other("a workload client panicked"));
    }
    testbed.finish()
}

/// Runs one impairment. Returns false if the cluster does not recover after the repair.
fn run_impairment_round(
    testbed: &mut Testbed,
    links: &Links,
    impairment: Impairment,
    duration_min: Duration,
    rng: &mut StdRng,
) -> io::Result<bool> {
    let all = testbed.running_nodes();
    let Some(leader) = testbed.await_agreed_leader() else { return Ok(false) };
    testbed.print_progress(&impairment.to_string());
    let active =
        impairment.inject(&mut fault_context(testbed, links, &all, Some(leader), false), leader, rng)?;
    let timeout = impairment.write_timeout();
    let client = || testbed.client(PROGRESS_CLIENT, Timeouts { server: Some(timeout), client: 2 * timeout });
    thread::scope(|scope| {
        let mut duration_min = duration_min;
        if impairment == Impairment::ThinLinks {
            let (client, node) = (client(), all[rng.random_range(0..all.len())]);
            scope.spawn(move || write_large_document(client, node));
            // Allow 3 s for the large document to reach the leader and then the followers over the slow
            // links.
            duration_min = duration_min.max(Duration::from_secs(3));
        }
        for &node in &active.writable {
            let client = client();
            scope.spawn(move || write_until_progress(client, node, duration_min));
        }
    });
    let heal = if rng.random() { HealMode::Resume } else { HealMode::Reset };
    active.repair(&mut fault_context(testbed, links, &all, None, false), heal)?;
    Ok(testbed.await_serving(&all))
}

fn write_until_progress(mut client: Client, node: usize, duration_min: Duration) {
    let began = Instant::now();
    let (mut in_a_row, mut last_progress) = (0, began);
    while last_progress.elapsed() <= PROGRESS_TIMEOUT {
        in_a_row =
            if client.register(node, &Instance::unique("progress")).is_ok() { in_a_row + 1 } else { 0 };
        if in_a_row >= WRITES_IN_A_ROW {
            if began.elapsed() >= duration_min {
                return;
            }
            last_progress = Instant::now();
        }
        thread::sleep(WRITE_PAUSE);
    }
}

fn write_large_document(mut client: Client, node: usize) {
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    while Instant::now() < deadline {
        // Get the document's version with a stale read, which needs no quorum, so that the write below is
        // attempted even if the cluster is stuck.
        if let Outcome::Ok { seen: Observation::Document { version, .. } } =
            client.get_config(node, true, None)
        {
            let marker = format!("{DOCUMENT_MARKER_PREFIX}large-{}", rand::random::<u64>());
            if client.put_large_config(node, &marker, version, LARGE_DOCUMENT_BYTES).is_ok() {
                return;
            }
        }
        thread::sleep(WRITE_PAUSE);
    }
}
