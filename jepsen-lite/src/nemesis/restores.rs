//! Faults in which nodes with restored disks vote before they have caught up, so that the cluster's history
//! forks (guarantee P2 in docs/design/guarantees.md).
//!
//! The majority's branch must survive, so its writes are recorded as usual. The other branch is discarded,
//! and the node that has its writes must save them to a file. These "doomed" writes are not recorded, so that
//! the checker reports any node that still serves them at the end. No other client may write during these
//! faults.

use std::{io, thread, time::Duration};

use rand::{RngExt, rngs::StdRng};

use super::{
    context::{FaultContext, kill_each, start_with_links},
    saved_states::SavedStates,
};
use crate::{
    client::Instance,
    history::FaultKind,
    links::HealMode,
    processes::{DiskCopy, JoinMode},
};

/// The index of the node that starts as a single-node cluster, which the other nodes then join.
pub const FIRST_NODE: usize = 0;

/// The maximum number of writes in one batch. The number is random, so that either side of a forked Raft
/// history can have the longer log.
const WRITES_PER_BATCH_MAX: usize = 20;

/// Maximum number of leadership transfers before old disks are restored. Each transfer raises the Raft term,
/// so that the node that keeps its disk has a higher term than the restored nodes.
const LEADERSHIP_TRANSFERS_MAX: usize = 3;

/// The maximum time for which a restored node stays partitioned after its last write. A random time varies
/// which side reconnects first.
const PARTITIONED_MS_MAX: u64 = 1000;

/// Forms a cluster by starting the first node alone and letting the others join. `prepare` runs in between, while the first
/// node is down. Returns false if the cluster does not form.
pub fn grow_from_first(
    context: &mut FaultContext<'_>,
    prepare: impl FnOnce(&mut FaultContext<'_>) -> io::Result<()>,
) -> io::Result<bool> {
    context.processes.make_standalone(FIRST_NODE)?;
    start_with_links(context, &[FIRST_NODE])?;
    if context.write_until_acknowledged(FIRST_NODE).is_none() {
        return Ok(false);
    }
    context.processes.kill(&[FIRST_NODE])?;
    context.processes.reap(&[FIRST_NODE])?;
    prepare(context)?;
    join_first(context)
}

/// Starts the first node, and lets the others join it with empty disks. Returns false if the cluster does not form.
pub fn join_first(context: &mut FaultContext<'_>) -> io::Result<bool> {
    for node in context.other_nodes(FIRST_NODE) {
        context.processes.reset_node(node, JoinMode::Automatic)?;
    }
    let all = context.nodes.clone();
    start_with_links(context, &all)?;
    Ok(context.await_serving(&all) && context.await_all_voters())
}

/// Restores the disks of all nodes except `newest`. They acknowledge new writes before `newest` starts again.
pub(super) fn restore_majority(
    context: &mut FaultContext<'_>,
    newest: usize,
    rng: &mut StdRng,
) -> io::Result<()> {
    let (all, others) = (context.nodes.clone(), context.other_nodes(newest));
    let mut probe = context.probe_client();
    kill_each(context, &all, "the disks of a majority are copied")?;
    others.iter().try_for_each(|node| context.processes.copy_disk(*node, DiskCopy::Recent))?;
    start_with_links(context, &all)?;
    let mut doomed =
        register_instances_to_be_discarded(context, newest, rng.random_range(1..=WRITES_PER_BATCH_MAX));
    for _ in 0..rng.random_range(0..=LEADERSHIP_TRANSFERS_MAX) {
        probe.send_unrecorded(newest, "POST", "/v1/cluster/transfer-leader", None);
    }
    if rng.random() {
        probe.send_unrecorded(newest, "POST", "/v1/cluster/snapshot", None);
    }
    // Kill a minority and write once more. The write needs every remaining node for its quorum, which proves
    // that the node `newest` has all writes on its disk.
    let (minority, rest) = others.split_at((all.len() - 1) / 2);
    kill_each(context, minority, "the node's disk is restored")?;
    doomed.extend(register_instances_to_be_discarded(context, newest, 1));
    let applied = probe.json(newest, "GET", "/v1/cluster?timeout=50ms")["applied"].as_u64();
    kill_each(context, &[newest], "the disks of the others are restored")?;
    kill_each(context, rest, "the node's disk is restored")?;
    others.iter().try_for_each(|node| context.processes.restore_disk(*node, DiskCopy::Recent))?;
    start_with_links(context, &others)?;
    let saved = SavedStates::read_from_node(context.processes, newest)?;
    let surviving = register_instances_that_must_survive(context, others[0], rng);
    start_with_links(context, &[newest])?;
    if await_rejoin(context, newest, surviving, applied) {
        saved.verify_lost_writes_were_saved(context, &doomed)?;
    }
    Ok(())
}

/// Restores the first node to the time when it was a cluster of one. It leads that cluster behind a partition, with a higher
/// term than the healthy majority, and in half of the rounds acknowledges writes there. Then the partition heals.
pub(super) fn restore_first_node(
    context: &mut FaultContext<'_>,
    heal: HealMode,
    rng: &mut StdRng,
) -> io::Result<()> {
    let (first, healthy) = (FIRST_NODE, context.other_nodes(FIRST_NODE)[0]);
    kill_each(context, &[first], "the node's disk from a cluster of one is restored")?;
    context.record(FaultKind::Partition, &[first], true, String::new());
    context.links.isolate_node(first);
    context.processes.restore_disk(first, DiskCopy::Standalone)?;
    let saved = SavedStates::read_from_node(context.processes, first)?;
    let surviving = register_instances_that_must_survive(context, healthy, rng);
    raise_term(context, healthy)?;
    let writes = if rng.random() { rng.random_range(1..=WRITES_PER_BATCH_MAX) } else { 0 };
    let doomed = register_instances_to_be_discarded(context, first, writes);
    thread::sleep(Duration::from_millis(rng.random_range(0..=PARTITIONED_MS_MAX)));
    let applied = context.probe_client().json(first, "GET", "/v1/cluster")["applied"].as_u64();
    context.links.reconnect_node(first, heal);
    context.record(FaultKind::Rejoin, &[first], true, format!("{heal:?}"));
    if await_rejoin(context, first, surviving, applied) && !doomed.is_empty() {
        saved.verify_lost_writes_were_saved(context, &doomed)?;
    }
    Ok(())
}

/// Restarts the first node until its term is higher than that of `healthy`, or until a restart no longer raises it.
fn raise_term(context: &mut FaultContext<'_>, healthy: usize) -> io::Result<()> {
    let mut probe = context.probe_client();
    let mut term = |node| probe.json(node, "GET", "/v1/cluster?timeout=50ms")["term"].as_u64();
    let (target, mut previous) = (term(healthy), None);
    loop {
        start_with_links(context, &[FIRST_NODE])?;
        if !context.await_serving(&[FIRST_NODE]) {
            return Ok(());
        }
        let current = term(FIRST_NODE);
        if current > target || current <= previous {
            return Ok(());
        }
        previous = current;
        kill_each(context, &[FIRST_NODE], "the node restarts as a cluster of one")?;
        // Save the disk with its raised Raft term, because each later round would otherwise need more
        // restarts to exceed the cluster's term.
        context.processes.copy_disk(FIRST_NODE, DiskCopy::Standalone)?;
    }
}

/// Registers `count` instances at `node` that the cluster will later discard, and returns them. They are not
/// recorded in the history.
fn register_instances_to_be_discarded(
    context: &FaultContext<'_>,
    node: usize,
    count: usize,
) -> Vec<Instance> {
    let mut probe = context.probe_client();
    let write = |instance: Instance| {
        let body = instance.body().to_string();
        let acknowledged = context.wait_for(node, "the node acknowledged no write", || {
            matches!(probe.send_unrecorded(node, "POST", "/v1/services", Some(&body)), Some((200 | 201, _)))
        });
        acknowledged.then_some(instance)
    };
    (0..count).map(|_| Instance::unique("doomed")).map_while(write).collect()
}

/// Registers a batch of instances at `node` that must survive the fault, and returns the last one.
fn register_instances_that_must_survive(
    context: &FaultContext<'_>,
    node: usize,
    rng: &mut StdRng,
) -> Option<Instance> {
    (0..rng.random_range(1..=WRITES_PER_BATCH_MAX))
        .map_while(|_| context.write_until_acknowledged(node))
        .last()
}

/// Waits until the diverged `node` has adopted the majority's state, which contains the instance `surviving`.
/// Returns false on a timeout.
///
/// `applied` is the last index of the Raft log that the node discarded. The node may refuse to vote until its
/// new log is as long, so this function also extends the log beyond that index before the next fault.
fn await_rejoin(
    context: &FaultContext<'_>,
    node: usize,
    surviving: Option<Instance>,
    applied: Option<u64>,
) -> bool {
    let Some(surviving) = surviving else { return false };
    let (mut probe, path) = (context.probe_client(), format!("/v1/services/{}?timeout=500ms", surviving.id));
    context.wait_for(node, "the node does not serve the writes of the majority", || {
        probe.get_returns_200(node, &path)
    }) && context.wait_for(node, "the node did not catch up", || {
        probe.register(node, &Instance::unique("nemesis"));
        probe.json(node, "GET", "/v1/cluster")["applied"].as_u64() > applied
    })
}
