//! Nodes that come back after a power cut, with an old disk, at another address or twice, while clients write.
//! The scenarios `restarts`, `restores` and `clones` differ only in their faults.
//!
//! One fault follows the other as soon as all nodes serve and vote. The clients and the rules are those of `kill`, which notice
//! each single write that is lost.

use std::{collections::BTreeMap, io, thread, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{Stage, faults::victims, membership::leads};
use crate::{
    history::Event,
    links::Links,
    nemesis::{FIRST_NODE, Nemesis, SavedStates, Victims, grow_from_first},
    processes::DiskCopy,
    workload::Workload,
};

/// A fault, and how often it occurs in the default number of rounds.
pub type Share = (Nemesis, usize);

pub const RESTARTS: [Share; 6] = [
    (Nemesis::Power, 130),
    (Nemesis::PowerAll, 70),
    (Nemesis::DiskPutBack, 50),
    (Nemesis::NewAddress, 50),
    (Nemesis::MajorityPutBack, 10),
    (Nemesis::Clone, 1),
];

pub const RESTORES: [Share; 3] =
    [(Nemesis::DiskPutBack, 20), (Nemesis::FirstPutBack, 15), (Nemesis::MajorityPutBack, 15)];

pub const CLONES: [Share; 1] = [(Nemesis::ClonePartitioned, 20)];

/// The longest pause of a client.
const PAUSE_MS_MAX: u64 = 20;

/// Between two faults.
const QUIET_MS: std::ops::RangeInclusive<u64> = 200..=600;

/// A progress line comes every so many rounds.
const PROGRESS_ROUNDS: usize = 10;

pub(super) fn run(
    mut stage: Stage,
    shares: &[Share],
    nemeses: &[Nemesis],
    clients: usize,
    seed: u64,
    rounds: usize,
) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut plan = plan(shares, nemeses, rounds);
    plan.shuffle(&mut rng);
    if nemeses.iter().any(|nemesis| nemesis.cuts_power()) {
        stage.processes.make_disks();
    }
    let links = stage.links()?;
    let serves = if nemeses.contains(&Nemesis::FirstPutBack) {
        let founders = stage.processes.founders();
        let copy = |victims: &mut Victims<'_>| victims.processes.copy_disk(FIRST_NODE, DiskCopy::Standalone);
        grow_from_first(&mut victims(&mut stage, &links, &founders, None, false), copy)?
    } else {
        stage.form_behind(&links)?
    };
    if !serves {
        return stage.finish();
    }
    let workload = Workload::start(clients, PAUSE_MS_MAX, &stage.processes.admin(), &stage.recorder, seed);
    let mut done: BTreeMap<Nemesis, usize> = BTreeMap::new();
    for (nemesis, number) in plan.into_iter().zip(1..) {
        thread::sleep(Duration::from_millis(rng.random_range(QUIET_MS)));
        let _pause = nemesis.forks_history().then(|| workload.pause());
        let stands = round(&mut stage, &links, nemesis, &mut rng)?;
        *done.entry(nemesis).or_default() += 1;
        if number % PROGRESS_ROUNDS == 0 || number == rounds || !stands {
            stage.progress(&format!("round {number}/{rounds} {done:?}"));
        }
        if !stands {
            break;
        }
    }
    if !workload.stop() {
        return Err(io::Error::other("a client of the harness failed"));
    }
    stage.finish()
}

/// Each of `nemeses` once, and then always the one that is furthest behind its share.
fn plan(shares: &[Share], nemeses: &[Nemesis], rounds: usize) -> Vec<Nemesis> {
    let shares = shares.iter().copied().filter(|(nemesis, _)| nemeses.contains(nemesis));
    let mut turns: Vec<_> = shares
        .flat_map(|(nemesis, share)| (0..rounds).map(move |turn| (turn * 1000 / share, nemesis)))
        .collect();
    turns.sort_unstable();
    turns.into_iter().take(rounds).map(|(_, nemesis)| nemesis).collect()
}

/// One fault; false: the cluster did not come back from it.
fn round(stage: &mut Stage, links: &Links, nemesis: Nemesis, rng: &mut StdRng) -> io::Result<bool> {
    let (all, leader) = (stage.all(), leads(stage));
    let saved = all.iter().map(|node| SavedStates::of(&stage.processes, *node));
    let saved = saved.collect::<io::Result<Vec<_>>>()?;
    // None of these faults leaves anything to undo.
    let fault = nemesis.inject(
        &mut Victims { may_replace_document: true, ..victims(stage, links, &all, leader, false) },
        rng,
    )?;
    let serves = stage.serve(&all);
    let victims = victims(stage, links, &all, leader, false);
    // A node that takes the majority's state would hide from the clients that its own was wrong.
    for (node, saved) in all.iter().zip(saved) {
        if fault.diverged() != Some(*node) && saved.has_discarded(victims.processes)? {
            let problem =
                format!("it discarded its state after {nemesis:?}, although it agreed with the majority");
            victims.finding(*node, &problem);
        }
    }
    Ok(serves && victims.all_vote())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_run_has_every_fault_and_a_whole_one_has_their_shares() {
        let all = RESTARTS.map(|(nemesis, _)| nemesis);
        let counts =
            |plan: Vec<Nemesis>| all.map(|nemesis| plan.iter().filter(|one| **one == nemesis).count());
        assert_eq!(counts(plan(&RESTARTS, &all, 6)), [1; 6]);
        assert_eq!(counts(plan(&RESTARTS, &all, 311)), RESTARTS.map(|(_, share)| share));
        assert_eq!(plan(&RESTARTS, &[Nemesis::Clone], 2), [Nemesis::Clone; 2]);
    }
}
