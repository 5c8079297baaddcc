//! Runs a clone of a node, made from a copy of its disk, at another address while the original is running. A
//! clone must never vote in Raft elections (guarantee P2 in docs/design/guarantees.md).

use std::{
    io, thread,
    time::{Duration, Instant},
};

use super::{
    POLL_INTERVAL,
    context::{FaultContext, kill_each, start_with_links},
};
use crate::{
    client::{Client, Instance},
    history::FaultKind,
    links::{HealMode, edges_between},
    processes::DiskCopy,
};

/// How long a cloned node is observed to verify that it does not vote. It is long enough for several
/// elections.
const OBSERVATION_TIME: Duration = Duration::from_millis(1500);

/// How often the clone is started in the minority partition. A clone is most likely to vote just after its
/// start, before it has loaded the members' addresses.
const CLONE_START_COUNT: usize = 2;

/// Runs a clone concurrently with `original` while the other nodes restart. The restart forces an election
/// unless the original is the leader.
pub(super) fn run_beside_original(context: &mut FaultContext<'_>, original: usize) -> io::Result<Vec<usize>> {
    let all = context.nodes.clone();
    kill_each(context, &[original], "the node's disk is cloned")?;
    context.processes.copy_disk(original, DiskCopy::Recent)?;
    start_with_links(context, &[original])?;
    // Start the clone only once the original node serves. Otherwise the cluster would conclude that the
    // original has moved to the clone's address.
    if context.await_serving(&all) {
        let clone = add_clone(context, original)?;
        context.links.set_node_pid(clone, context.processes.start(clone)?);
        verify_clone_does_not_vote(context, original, clone)?;
        context.processes.remove_clone()?;
    }
    Ok(all)
}

/// Partitions the cluster, clones a node of the majority, and runs the clone on the minority's side. If the
/// clone voted, both sides would have a quorum. The minority is taken from the start of `shuffled`.
pub(super) fn run_beside_minority(
    context: &mut FaultContext<'_>,
    shuffled: &[usize],
    heal: HealMode,
) -> io::Result<Vec<usize>> {
    let (minority, majority) = shuffled.split_at((shuffled.len() - 1) / 2);
    let (original, clone) = (majority[0], context.processes.len());
    let side = [minority, &[clone]].concat();
    let edges = edges_between(&side, majority);
    let affected_before = context.links.blocked_or_delayed_count(&edges);
    let note = format!("with a clone of {}", context.processes.name(original));
    context.record(FaultKind::Partition, minority, true, note.clone());
    context.links.cut_edges(&edges);
    for start in 0..CLONE_START_COUNT {
        if start > 0 {
            context.processes.remove_clone()?;
        }
        // The write makes the clone's log longer than the minority's, so that the clone could win an election.
        context.write_until_acknowledged(original);
        context.processes.pause(original, true)?;
        context.processes.copy_disk(original, DiskCopy::Recent)?;
        context.processes.pause(original, false)?;
        add_clone(context, original)?;
        context.links.set_node_pid(clone, context.processes.start(clone)?);
        verify_clone_gives_minority_no_quorum(context, &side, clone);
    }
    context.write_until_acknowledged(original);
    let took_effect = context.links.blocked_or_delayed_count(&edges) > affected_before;
    context.links.heal_edges(&edges, heal);
    context.record(FaultKind::Rejoin, minority, took_effect, note);
    thread::sleep(OBSERVATION_TIME);
    if context.await_serving(shuffled) && original_lost_address_or_vote(context, original) {
        context.record_violation(clone, "the clone displaced the original member");
    }
    context.processes.remove_clone()?;
    Ok(shuffled.to_vec())
}

/// Adds a node that starts from the latest disk copy of `original` and has its own network relay. Returns the
/// new node's index.
fn add_clone(context: &mut FaultContext<'_>, original: usize) -> io::Result<usize> {
    let clone = context.processes.add_clone(original)?;
    context.links.add(
        clone,
        context.processes.peer_and_advertised_address(clone).0,
        context.processes.relay_listener(clone)?,
    )?;
    Ok(clone)
}

/// Checks that the clone serves its own state, and that no node on its `side` of the partition acknowledges a write.
fn verify_clone_gives_minority_no_quorum(context: &FaultContext<'_>, side: &[usize], clone: usize) {
    let mut probe = context.probe_client();
    context.wait_for(clone, "the clone serves no stale reads", || {
        probe.get_returns_200(clone, "/v1/services?stale&name=none")
    });
    let ends = Instant::now() + OBSERVATION_TIME;
    let acknowledges = |mut probe: Client, node| {
        while Instant::now() < ends {
            if probe.register(node, &Instance::unique("minority")).is_ok() {
                return true;
            }
            thread::sleep(POLL_INTERVAL);
        }
        false
    };
    thread::scope(|scope| {
        for &node in side {
            let probe = context.probe_client();
            scope.spawn(move || {
                if acknowledges(probe, node) {
                    context.record_violation(node, "a minority and a clone acknowledged a write");
                }
            });
        }
    });
}

fn verify_clone_does_not_vote(
    context: &mut FaultContext<'_>,
    original: usize,
    clone: usize,
) -> io::Result<()> {
    let mut probe = context.probe_client();
    let address = context.processes.peer_and_advertised_address(original).1.to_string();
    let reports_original =
        context.wait_for(clone, "the clone does not report the original's address", || {
            let response = probe.send_unrecorded(clone, "GET", "/readyz?verbose&timeout=50ms", None);
            matches!(response, Some((503, text)) if text.contains(&address))
        });
    if !reports_original {
        return Ok(());
    }
    // Read the clone's Raft position, because a higher term would show that the clone voted or started an
    // election.
    let position = |probe: &mut Client| {
        let status = probe.json(clone, "GET", "/v1/cluster?timeout=100ms");
        status["term"].as_u64().zip(status["applied"].as_u64())
    };
    let mut first = None;
    context.wait_for(clone, "the clone does not respond", || {
        first = position(&mut probe);
        first.is_some()
    });
    let mut watch = |context: &FaultContext<'_>| {
        let ends = Instant::now() + OBSERVATION_TIME;
        while Instant::now() < ends {
            if probe.get_returns_200(clone, "/readyz") {
                return Some("the clone is ready");
            }
            thread::sleep(POLL_INTERVAL);
        }
        if position(&mut probe).is_some_and(|now| Some(now) != first) {
            return Some("the clone voted or followed a leader");
        }
        original_lost_address_or_vote(context, original).then_some("the clone displaced the original member")
    };
    let others = context.other_nodes(original);
    kill_each(context, &others, "to leave only the clone and its original running")?;
    let alone = watch(context);
    start_with_links(context, &others)?;
    if let Some(problem) = alone.or_else(|| watch(context)) {
        context.record_violation(clone, problem);
    }
    Ok(())
}

/// Returns whether the cluster lists `original` with another address than its own, or without a vote.
fn original_lost_address_or_vote(context: &FaultContext<'_>, original: usize) -> bool {
    let address = context.processes.peer_and_advertised_address(original).1.to_string();
    let member = context.probe_client().fetch_member_status(original, context.processes.name(original));
    member.is_object() && (member["peer"] != *address || member["role"] != "voter")
}
