//! Runs a workload under many kinds of faults, sequentially or several at once.
//!
//! Each fault lasts a few seconds. The quiet period after it is sometimes deliberately too short for a full
//! recovery. In the membership workload, members change both during and between faults. All faults are undone
//! before the final reads.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    FINAL_READ_TIMEOUTS, FaultSettings, Testbed,
    membership::{MembershipDriver, current_leader},
};
use crate::{
    checker::FINAL_CLIENT,
    client::Client,
    history::{Event, Fault, FaultKind, FaultStatus, Outcome},
    links::Links,
    nemesis::{FaultContext, Nemesis},
    workload::{Workload, WorkloadEnv, WorkloadKind, certificates},
};

/// The kinds of history records that each count as one completed fault.
pub(super) const COUNTED_FAULT_KINDS: [FaultKind; 6] = [
    FaultKind::Kill,
    FaultKind::Continue,
    FaultKind::Rejoin,
    FaultKind::DelayEnd,
    FaultKind::ClockRight,
    FaultKind::ExhaustEnd,
];

/// The duration of a fault, which may be shorter or longer than an election or an instance's TTL.
const FAULT_DURATION_MS: std::ops::RangeInclusive<u64> = 1000..=5000;

/// The duration of the quiet period after a fault.
const PAUSE_BETWEEN_FAULTS_MS: std::ops::RangeInclusive<u64> = 500..=3000;

/// Minimum number of members for injecting a fault, so that losing one node leaves a majority.
const NODES_MIN: usize = 3;

/// How long the proxies may take to agree on the active document after all faults have ended.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// A path that responds as soon as a node has started, even if the node has no quorum or has never caught up.
const STARTED_PATH: &str = "/backends";

pub(super) fn run(
    mut testbed: Testbed,
    faults: &FaultSettings,
    clients: usize,
    seed: u64,
) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut nemeses = faults.nemeses.clone();
    if nemeses.iter().any(|nemesis| nemesis.skews_clock()) && !testbed.processes.enable_fake_clocks()? {
        testbed.print_progress(
            "skipping clock faults: libfaketime is not installed (Debian's package faketime)",
        );
        nemeses.retain(|nemesis| !nemesis.skews_clock());
    }
    // Leave out disk restores and clones where they would cause false violations. A restored node serves old
    // documents and certificates until it catches up, and during other faults or membership changes the
    // remaining nodes may lack a majority.
    if faults.at_once > 1
        || matches!(
            faults.work,
            WorkloadKind::Documents | WorkloadKind::Certificates | WorkloadKind::Membership
        )
    {
        nemeses.retain(|nemesis| !nemesis.must_run_alone());
    }
    if nemeses.iter().any(|nemesis| nemesis.cuts_power()) {
        testbed.processes.enable_simulated_disks();
    }
    let links = testbed.start_link_relays()?;
    if !testbed.form_with_links(&links)? {
        return testbed.finish();
    }
    let Testbed { processes, recorder, .. } = &testbed;
    let env = WorkloadEnv {
        admin: processes.admin_addresses(),
        web: processes.http_proxy_addresses(),
        secure: processes.tls_proxy_addresses(),
        recorder: recorder.clone(),
        seed,
        clients,
    };
    let workload = Workload::start_kind(faults.work, &env)?;
    let mut members = match faults.work {
        WorkloadKind::Membership => Some(
            MembershipDriver::from_initial_members(&testbed, seed)
                .ok_or_else(|| io::Error::other("cannot read the initial member list"))?,
        ),
        _ => None,
    };
    wait_while_changing_members(&mut testbed, &links, &mut members, &[], faults.work.quiet_period())?;
    let ends = Instant::now() + faults.time;
    let mut bag = Vec::new();
    while Instant::now() < ends && !nemeses.is_empty() {
        let mut chosen = Vec::new();
        while chosen.len() < faults.at_once.min(nemeses.len()) {
            if bag.is_empty() {
                bag.clone_from(&nemeses);
                bag.shuffle(&mut rng);
            }
            // Never inject the same kind of fault twice at once.
            chosen.extend(bag.pop().filter(|nemesis| !chosen.contains(nemesis)));
        }
        if !inject_and_undo_faults(&mut testbed, &links, &mut members, &chosen, faults.work, &mut rng)? {
            break;
        }
        let quiet = Duration::from_millis(rng.random_range(PAUSE_BETWEEN_FAULTS_MS));
        wait_while_changing_members(&mut testbed, &links, &mut members, &[], quiet)?;
    }
    wait_while_changing_members(&mut testbed, &links, &mut members, &[], faults.work.quiet_period())?;
    if let Some(members) = members {
        members.finish_pending_changes(&mut testbed)?;
    }
    let clients_ok = workload.stop();
    let all = testbed.running_nodes();
    if testbed.await_serving(&all) {
        match faults.work {
            WorkloadKind::Documents | WorkloadKind::Traffic => await_same_document(&testbed, &env),
            WorkloadKind::Certificates => certificates::await_same_certificates(&env, FINAL_CLIENT),
            _ => {}
        }
    }
    let events = testbed.finish();
    if clients_ok { events } else { Err(io::Error::other("a workload client panicked")) }
}

/// Waits for `time`. In the membership workload, makes changes in the meantime without killing the `held`
/// nodes.
fn wait_while_changing_members(
    testbed: &mut Testbed,
    links: &Links,
    members: &mut Option<MembershipDriver>,
    held: &[usize],
    time: Duration,
) -> io::Result<()> {
    match members {
        Some(members) => members.change(testbed, links, held, Instant::now() + time),
        None => {
            thread::sleep(time);
            Ok(())
        }
    }
}

/// Injects these faults together and then undoes them. Returns false if the cluster does not recover.
fn inject_and_undo_faults(
    testbed: &mut Testbed,
    links: &Links,
    members: &mut Option<MembershipDriver>,
    nemeses: &[Nemesis],
    work: WorkloadKind,
    rng: &mut StdRng,
) -> io::Result<bool> {
    let nodes = members.as_ref().map_or_else(|| testbed.running_nodes(), MembershipDriver::member_nodes);
    // Skip this round if a pending membership change temporarily leaves too few members.
    if nodes.len() < NODES_MIN {
        return Ok(true);
    }
    testbed.print_progress(&format!("{nemeses:?}"));
    let (leader, overlap) = (current_leader(testbed), nemeses.len() > 1);
    let mut faults = Vec::new();
    for (position, nemesis) in nemeses.iter().enumerate() {
        let mut context = fault_context(testbed, links, &nodes, leader, overlap);
        let fault = nemesis.inject(&mut context, rng)?;
        // No program can start without file descriptors, and a file size limit kills a process that has not yet
        // installed its signal handler. The probe needs no quorum, so it succeeds during the other faults.
        if nemeses[position + 1..].iter().any(|later| later.limits_resources()) {
            context.await_status_200(fault.restarted_nodes(), STARTED_PATH, "the node has not started");
        }
        faults.push(fault);
    }
    let held: Vec<usize> = faults.iter().flat_map(|fault| fault.pinned_nodes().iter().copied()).collect();
    wait_while_changing_members(
        testbed,
        links,
        members,
        &held,
        Duration::from_millis(rng.random_range(FAULT_DURATION_MS)),
    )?;
    let mut killed = Vec::new();
    for fault in faults {
        killed.extend(fault.undo(&mut fault_context(testbed, links, &nodes, leader, overlap))?);
    }
    if let Some(members) = members {
        // A voter that has moved while another voter is dead serves only after the operator has confirmed the move, which
        // is part of retrying the dead voter's replacement.
        if nemeses.contains(&Nemesis::NewAddress) {
            members.complete_pending_change(testbed);
        }
        // Do not wait for nodes that were removed from the cluster during the fault.
        let member_nodes = members.member_nodes();
        killed.retain(|node| member_nodes.contains(node));
    }
    let mut serves = testbed.await_serving(&killed);
    if serves && work == WorkloadKind::Traffic {
        // The admin API responds before the listeners are open. A load balancer waits for `/readyz`.
        let context = fault_context(testbed, links, &nodes, leader, overlap);
        serves = context.await_status_200(&killed, "/readyz", "the node is not ready");
    }
    for node in killed.into_iter().filter(|_| serves) {
        let nodes = vec![testbed.processes.name(node).to_owned()];
        let (kind, status) = (FaultKind::Serves, FaultStatus::Installed);
        testbed.recorder.fault(Fault { kind, nodes, status, note: String::new() });
    }
    Ok(serves)
}

pub(super) fn fault_context<'a>(
    testbed: &'a mut Testbed,
    links: &'a Links,
    nodes: &[usize],
    leader: Option<usize>,
    overlap: bool,
) -> FaultContext<'a> {
    let Testbed { processes, recorder, .. } = testbed;
    FaultContext {
        processes,
        nodes: nodes.to_vec(),
        links,
        recorder,
        leader,
        overlap,
        may_replace_document: false,
    }
}

/// Polls all proxies until they serve the same document, or until a timeout.
fn await_same_document(testbed: &Testbed, env: &WorkloadEnv) {
    let nodes = env.web.clone();
    let mut client =
        Client::new(FINAL_CLIENT.to_owned(), nodes, testbed.recorder.clone(), FINAL_READ_TIMEOUTS);
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        let outcomes: Vec<Outcome> =
            testbed.running_nodes().into_iter().map(|node| client.served_marker(node)).collect();
        if outcomes.windows(2).all(|pair| pair[0] == pair[1]) || Instant::now() > deadline {
            return;
        }
        thread::sleep(Duration::from_millis(200));
    }
}
