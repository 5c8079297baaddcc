//! Copies of a node's disk that run at another address while the original is alive. A clone must never vote (P2).

use std::{
    io, thread,
    time::{Duration, Instant},
};

use super::{
    ASK_EVERY,
    victims::{Victims, kill_each, start_and_tell},
};
use crate::{
    client::{Client, Instance},
    history::FaultKind,
    links::{Heal, both_ways},
    processes::DiskCopy,
};

/// How long a clone is watched in each situation. It is long enough for several elections.
const WATCHED: Duration = Duration::from_millis(1500);

/// How often a clone is started beside a minority. A clone is most likely to vote just after its start, before it has
/// loaded the members' addresses.
const STARTS: usize = 2;

/// Runs a copy of the disk of `original` beside it, while the other nodes are restarted, which takes an election unless the
/// original leads.
pub(super) fn run_beside_original(victims: &mut Victims<'_>, original: usize) -> io::Result<Vec<usize>> {
    let all = victims.nodes.clone();
    kill_each(victims, &[original], "its disk is cloned")?;
    victims.processes.copy_disk(original, DiskCopy::Recent)?;
    start_and_tell(victims, &[original])?;
    // A copy whose original does not run is a node that moved.
    if victims.serve(&all) {
        let clone = add_clone(victims, original)?;
        victims.links.set_process(clone, victims.processes.start(clone)?);
        watch_beside_original(victims, original, clone)?;
        victims.processes.remove_clone()?;
    }
    Ok(all)
}

/// Partitions the cluster, and runs a clone of a node of the majority on the side of the minority. If the clone voted, both
/// sides would have a quorum. The first of the `shuffled` nodes form the minority.
pub(super) fn run_beside_minority(
    victims: &mut Victims<'_>,
    shuffled: &[usize],
    heal: Heal,
) -> io::Result<Vec<usize>> {
    let (minority, majority) = shuffled.split_at((shuffled.len() - 1) / 2);
    let (original, clone) = (majority[0], victims.processes.len());
    let side = [minority, &[clone]].concat();
    let ways = both_ways(&side, majority);
    let affected_before = victims.links.affected(&ways);
    let note = format!("with a clone of {}", victims.processes.name(original));
    victims.record(FaultKind::Partition, minority, true, note.clone());
    victims.links.cut_ways(&ways);
    for start in 0..STARTS {
        if start > 0 {
            victims.processes.remove_clone()?;
        }
        // The write makes the clone's log longer than the minority's, so that the clone could win an election.
        victims.write(original);
        victims.processes.pause(original, true)?;
        victims.processes.copy_disk(original, DiskCopy::Recent)?;
        victims.processes.pause(original, false)?;
        add_clone(victims, original)?;
        victims.links.set_process(clone, victims.processes.start(clone)?);
        watch_beside_minority(victims, &side, clone);
    }
    victims.write(original);
    let took_hold = victims.links.affected(&ways) > affected_before;
    victims.links.heal_ways(&ways, heal);
    victims.record(FaultKind::Rejoin, minority, took_hold, note);
    thread::sleep(WATCHED);
    if victims.serve(shuffled) && is_displaced(victims, original) {
        victims.finding(clone, "it lost its place to its clone");
    }
    victims.processes.remove_clone()?;
    Ok(shuffled.to_vec())
}

/// Adds a clone that has the recent copy of the disk of `original`, and links of its own.
fn add_clone(victims: &mut Victims<'_>, original: usize) -> io::Result<usize> {
    let clone = victims.processes.add_clone(original)?;
    victims.links.add(clone, victims.processes.peer(clone).0, victims.processes.link(clone)?)?;
    Ok(clone)
}

/// Checks that the clone serves its own state, and that no node on its `side` of the partition acknowledges a write.
fn watch_beside_minority(victims: &Victims<'_>, side: &[usize], clone: usize) {
    let mut probe = victims.probe();
    victims.expect(clone, "its clone serves no stale reads", || {
        probe.probe(clone, "/v1/services?stale&name=none")
    });
    let ends = Instant::now() + WATCHED;
    let acknowledges = |mut probe: Client, node| {
        while Instant::now() < ends {
            if probe.register(node, &Instance::unique("minority")).is_ok() {
                return true;
            }
            thread::sleep(ASK_EVERY);
        }
        false
    };
    thread::scope(|scope| {
        for &node in side {
            let probe = victims.probe();
            scope.spawn(move || {
                if acknowledges(probe, node) {
                    victims.finding(node, "a minority and a clone acknowledged a write");
                }
            });
        }
    });
}

fn watch_beside_original(victims: &mut Victims<'_>, original: usize, clone: usize) -> io::Result<()> {
    let mut probe = victims.probe();
    let address = victims.processes.peer(original).1.to_string();
    let is_told = victims.expect(clone, "its clone does not say where the original runs", || {
        let response = probe.unrecorded(clone, "GET", "/readyz?verbose&timeout=50ms", None);
        matches!(response, Some((503, text)) if text.contains(&address))
    });
    if !is_told {
        return Ok(());
    }
    // A node that votes or campaigns enters a new term.
    let position = |probe: &mut Client| {
        let status = probe.json(clone, "GET", "/v1/cluster?timeout=100ms");
        status["term"].as_u64().zip(status["applied"].as_u64())
    };
    let mut first = None;
    victims.expect(clone, "its clone does not respond", || {
        first = position(&mut probe);
        first.is_some()
    });
    let mut watch = |victims: &Victims<'_>| {
        let ends = Instant::now() + WATCHED;
        while Instant::now() < ends {
            if probe.probe(clone, "/readyz") {
                return Some("its clone is ready");
            }
            thread::sleep(ASK_EVERY);
        }
        if position(&mut probe).is_some_and(|now| Some(now) != first) {
            return Some("its clone voted or followed a leader");
        }
        is_displaced(victims, original).then_some("it lost its place to its clone")
    };
    let others = victims.others(original);
    kill_each(victims, &others, "a clone and its original are alone")?;
    let alone = watch(victims);
    start_and_tell(victims, &others)?;
    if let Some(problem) = alone.or_else(|| watch(victims)) {
        victims.finding(clone, problem);
    }
    Ok(())
}

/// Returns whether the cluster lists `original` with another address than its own, or without a vote.
fn is_displaced(victims: &Victims<'_>, original: usize) -> bool {
    let address = victims.processes.peer(original).1.to_string();
    let member = victims.probe().member(original, victims.processes.name(original));
    member.is_object() && (member["peer"] != *address || member["role"] != "voter")
}
