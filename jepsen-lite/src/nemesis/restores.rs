//! Restored disks that vote before they have caught up, so that the history of the cluster forks (P2).
//!
//! The branch of the majority must survive, so its writes are recorded like any others. The writes of the other branch
//! are doomed, and the node that has them must save them to a file. They are not recorded, so that the checker reports
//! any node that still serves them at the end. No other client may write during these faults.

use std::{io, thread, time::Duration};

use rand::{Rng, rngs::StdRng};

use super::{
    saved_states::SavedStates,
    victims::{Victims, kill_each, start_and_tell},
};
use crate::{
    client::Instance,
    history::FaultKind,
    links::Heal,
    processes::{DiskCopy, Joins},
};

/// The node from which [`grow_from_first`] grows a cluster.
pub const FIRST_NODE: usize = 0;

/// The maximum number of writes in one batch. The number is random, so that either branch can have the longer log.
const WRITES_MAX: usize = 20;

/// The maximum number of leadership transfers, which give the doomed branch a higher term than the majority.
const TRANSFERS_MAX: usize = 3;

/// The maximum time for which a restored node stays partitioned after its last write. It varies which side calls the
/// other first.
const PARTITIONED_MS_MAX: u64 = 1000;

/// Forms a cluster by starting the first node alone and letting the others join. `prepare` runs in between, while the first
/// node is down. Returns false if the cluster does not form.
pub fn grow_from_first(
    victims: &mut Victims<'_>,
    prepare: impl FnOnce(&mut Victims<'_>) -> io::Result<()>,
) -> io::Result<bool> {
    victims.processes.make_standalone(FIRST_NODE)?;
    start_and_tell(victims, &[FIRST_NODE])?;
    if victims.write(FIRST_NODE).is_none() {
        return Ok(false);
    }
    victims.processes.kill(&[FIRST_NODE])?;
    victims.processes.reap(&[FIRST_NODE])?;
    prepare(victims)?;
    join_first(victims)
}

/// Starts the first node, and lets the others join it with empty disks. Returns false if the cluster does not form.
pub fn join_first(victims: &mut Victims<'_>) -> io::Result<bool> {
    for node in victims.others(FIRST_NODE) {
        victims.processes.renew(node, Joins::ByItself)?;
    }
    let all = victims.nodes.clone();
    start_and_tell(victims, &all)?;
    Ok(victims.serve(&all) && victims.all_vote())
}

/// Restores the disks of all nodes except `newest`. They acknowledge new writes before `newest` starts again.
pub(super) fn put_majority_back(
    victims: &mut Victims<'_>,
    newest: usize,
    rng: &mut StdRng,
) -> io::Result<()> {
    let (all, others) = (victims.nodes.clone(), victims.others(newest));
    let mut probe = victims.probe();
    kill_each(victims, &all, "the disks of a majority are copied")?;
    others.iter().try_for_each(|node| victims.processes.copy_disk(*node, DiskCopy::Recent))?;
    start_and_tell(victims, &all)?;
    let mut doomed = write_doomed(victims, newest, rng.random_range(1..=WRITES_MAX));
    for _ in 0..rng.random_range(0..=TRANSFERS_MAX) {
        probe.unrecorded(newest, "POST", "/v1/cluster/transfer-leader", None);
    }
    if rng.random() {
        probe.unrecorded(newest, "POST", "/v1/cluster/snapshot", None);
    }
    // With a bare majority left, an acknowledgement proves that `newest` has this write and all earlier ones on its disk.
    let (minority, rest) = others.split_at((all.len() - 1) / 2);
    kill_each(victims, minority, "its disk is put back")?;
    doomed.extend(write_doomed(victims, newest, 1));
    let applied = probe.json(newest, "GET", "/v1/cluster?timeout=50ms")["applied"].as_u64();
    kill_each(victims, &[newest], "the disks of the others are put back")?;
    kill_each(victims, rest, "its disk is put back")?;
    others.iter().try_for_each(|node| victims.processes.put_disk_back(*node, DiskCopy::Recent))?;
    start_and_tell(victims, &others)?;
    let saved = SavedStates::of(victims.processes, newest)?;
    let kept = write_kept(victims, others[0], rng);
    start_and_tell(victims, &[newest])?;
    if rejoins(victims, newest, kept, applied) {
        saved.expect_saved(victims, &doomed)?;
    }
    Ok(())
}

/// Restores the first node to the time when it was a cluster of one. It leads that cluster behind a partition, with a higher
/// term than the healthy majority, and in half of the rounds acknowledges writes there. Then the partition heals.
pub(super) fn put_first_back(victims: &mut Victims<'_>, heal: Heal, rng: &mut StdRng) -> io::Result<()> {
    let (first, healthy) = (FIRST_NODE, victims.others(FIRST_NODE)[0]);
    kill_each(victims, &[first], "its disk from a cluster of one is put back")?;
    victims.record(FaultKind::Partition, &[first], true, String::new());
    victims.links.cut(first);
    victims.processes.put_disk_back(first, DiskCopy::Standalone)?;
    let saved = SavedStates::of(victims.processes, first)?;
    let kept = write_kept(victims, healthy, rng);
    raise_term(victims, healthy)?;
    let writes = if rng.random() { rng.random_range(1..=WRITES_MAX) } else { 0 };
    let doomed = write_doomed(victims, first, writes);
    thread::sleep(Duration::from_millis(rng.random_range(0..=PARTITIONED_MS_MAX)));
    let applied = victims.probe().json(first, "GET", "/v1/cluster")["applied"].as_u64();
    victims.links.heal(first, heal);
    victims.record(FaultKind::Rejoin, &[first], true, format!("{heal:?}"));
    if rejoins(victims, first, kept, applied) && !doomed.is_empty() {
        saved.expect_saved(victims, &doomed)?;
    }
    Ok(())
}

/// Restarts the first node until its term is higher than that of `healthy`, or until a restart no longer raises it.
fn raise_term(victims: &mut Victims<'_>, healthy: usize) -> io::Result<()> {
    let mut probe = victims.probe();
    let mut term = |node| probe.json(node, "GET", "/v1/cluster?timeout=50ms")["term"].as_u64();
    let (target, mut previous) = (term(healthy), None);
    loop {
        start_and_tell(victims, &[FIRST_NODE])?;
        if !victims.serve(&[FIRST_NODE]) {
            return Ok(());
        }
        let current = term(FIRST_NODE);
        if current > target || current <= previous {
            return Ok(());
        }
        previous = current;
        kill_each(victims, &[FIRST_NODE], "it restarts as a cluster of one")?;
        // The next round continues from this term, because it would otherwise need ever more restarts.
        victims.processes.copy_disk(FIRST_NODE, DiskCopy::Standalone)?;
    }
}

/// Has `node` acknowledge `count` unrecorded writes, and returns them.
fn write_doomed(victims: &Victims<'_>, node: usize, count: usize) -> Vec<Instance> {
    let mut probe = victims.probe();
    let write = |instance: Instance| {
        let body = instance.body().to_string();
        let acknowledged = victims.expect(node, "it acknowledged no write", || {
            matches!(probe.unrecorded(node, "POST", "/v1/services", Some(&body)), Some((200 | 201, _)))
        });
        acknowledged.then_some(instance)
    };
    (0..count).map(|_| Instance::unique("doomed")).map_while(write).collect()
}

/// Has `node` acknowledge a batch of recorded writes, and returns the last one.
fn write_kept(victims: &Victims<'_>, node: usize, rng: &mut StdRng) -> Option<Instance> {
    (0..rng.random_range(1..=WRITES_MAX)).map_while(|_| victims.write(node)).last()
}

/// Waits until `node` serves the write `kept` of the majority, and returns whether it does.
///
/// The node may refuse to vote until its log is as long as the one that it discarded, which ended at `applied`. The log is
/// extended beyond that index, so that the next fault meets a cluster in which all nodes vote.
fn rejoins(victims: &Victims<'_>, node: usize, kept: Option<Instance>, applied: Option<u64>) -> bool {
    let Some(kept) = kept else { return false };
    let (mut probe, path) = (victims.probe(), format!("/v1/services/{}?timeout=500ms", kept.id));
    victims.expect(node, "it does not serve the writes of the majority", || probe.probe(node, &path))
        && victims.expect(node, "it did not catch up", || {
            probe.register(node, &Instance::unique("nemesis"));
            probe.json(node, "GET", "/v1/cluster")["applied"].as_u64() > applied
        })
}
