//! Restarts nodes after a power cut, with an old disk, at a new address or with a clone, while clients write.
//! The scenarios `restarts`, `restores` and `clones` differ only in their faults.
//!
//! The next fault is injected as soon as all nodes serve and vote. The workload and the checks are those of
//! the `kill` scenario, which detect every lost write. Before a power cut, a site is published too.

use std::{collections::BTreeMap, io, thread, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{Testbed, faults::fault_context, membership::current_leader, sites};
use crate::{
    history::Event,
    links::Links,
    nemesis::{FIRST_NODE, FaultContext, Nemesis, SavedStates, grow_from_first},
    processes::DiskCopy,
    workload::Workload,
};

/// A fault, and how often it occurs in the default number of rounds.
pub type FaultWeight = (Nemesis, usize);

pub const RESTART_FAULT_WEIGHTS: [FaultWeight; 6] = [
    (Nemesis::Power, 130),
    (Nemesis::PowerAll, 70),
    (Nemesis::DiskPutBack, 50),
    (Nemesis::NewAddress, 50),
    (Nemesis::MajorityPutBack, 10),
    (Nemesis::Clone, 1),
];

pub const RESTORE_FAULT_WEIGHTS: [FaultWeight; 3] =
    [(Nemesis::DiskPutBack, 20), (Nemesis::FirstPutBack, 15), (Nemesis::MajorityPutBack, 15)];

pub const CLONE_FAULT_WEIGHTS: [FaultWeight; 1] = [(Nemesis::ClonePartitioned, 20)];

/// Maximum pause between two operations of a client.
const CLIENT_PAUSE_MS_MAX: u64 = 20;

/// The pause between two faults.
const PAUSE_BETWEEN_FAULTS_MS: std::ops::RangeInclusive<u64> = 200..=600;

/// The number of rounds between two progress lines.
const ROUNDS_PER_PROGRESS_LINE: usize = 10;

pub(super) fn run(
    mut testbed: Testbed,
    fault_weights: &[FaultWeight],
    nemeses: &[Nemesis],
    clients: usize,
    seed: u64,
    rounds: usize,
) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut plan = plan_faults(fault_weights, nemeses, rounds);
    plan.shuffle(&mut rng);
    if nemeses.iter().any(|nemesis| nemesis.cuts_power()) {
        testbed.processes.enable_simulated_disks();
    }
    let links = testbed.start_link_relays()?;
    let serves = if nemeses.contains(&Nemesis::FirstPutBack) {
        let initial_members = testbed.processes.initial_members();
        let copy =
            |context: &mut FaultContext<'_>| context.processes.copy_disk(FIRST_NODE, DiskCopy::Standalone);
        grow_from_first(&mut fault_context(&mut testbed, &links, &initial_members, None, false), copy)?
    } else {
        testbed.form_with_links(&links)?
    };
    if !serves {
        return testbed.finish();
    }
    let workload = Workload::start(
        clients,
        CLIENT_PAUSE_MS_MAX,
        &testbed.processes.admin_addresses(),
        &testbed.recorder,
        seed,
    );
    let mut done: BTreeMap<Nemesis, usize> = BTreeMap::new();
    for (nemesis, number) in plan.into_iter().zip(1..) {
        thread::sleep(Duration::from_millis(rng.random_range(PAUSE_BETWEEN_FAULTS_MS)));
        let _pause = nemesis.forks_history().then(|| workload.pause());
        let is_healthy = run_fault_round(&mut testbed, &links, nemesis, &mut rng)?;
        *done.entry(nemesis).or_default() += 1;
        if number % ROUNDS_PER_PROGRESS_LINE == 0 || number == rounds || !is_healthy {
            testbed.print_progress(&format!("round {number}/{rounds} {done:?}"));
        }
        if !is_healthy {
            break;
        }
    }
    if !workload.stop() {
        return Err(io::Error::other("a workload client panicked"));
    }
    testbed.finish()
}

/// Plans `rounds` faults: each of `nemeses` once, and the rest in proportion to their default counts.
fn plan_faults(fault_weights: &[FaultWeight], nemeses: &[Nemesis], rounds: usize) -> Vec<Nemesis> {
    let fault_weights = fault_weights.iter().copied().filter(|(nemesis, _)| nemeses.contains(nemesis));
    let mut turns: Vec<_> = fault_weights
        .flat_map(|(nemesis, weight)| (0..rounds).map(move |turn| (turn * 1000 / weight, nemesis)))
        .collect();
    turns.sort_unstable();
    turns.into_iter().take(rounds).map(|(_, nemesis)| nemesis).collect()
}

/// Injects one fault. Returns false if the cluster does not recover.
fn run_fault_round(
    testbed: &mut Testbed,
    links: &Links,
    nemesis: Nemesis,
    rng: &mut StdRng,
) -> io::Result<bool> {
    let (all, leader) = (testbed.running_nodes(), current_leader(testbed));
    let saved = all.iter().map(|node| SavedStates::read_from_node(&testbed.processes, *node));
    let saved = saved.collect::<io::Result<Vec<_>>>()?;
    let site_version = match nemesis.cuts_power() {
        true => sites::publish(&fault_context(testbed, links, &all, leader, false), rng)?,
        false => None,
    };
    // The fault needs no `undo` call, because the faults of this scenario are over when `inject` returns.
    let fault = nemesis.inject(
        &mut FaultContext {
            may_replace_document: true,
            ..fault_context(testbed, links, &all, leader, false)
        },
        rng,
    )?;
    let serves = testbed.await_serving(&all);
    let context = fault_context(testbed, links, &all, leader, false);
    // Report any node that unexpectedly replaced its state with the majority's. Such a self-repair points to
    // corruption that clients would never observe.
    for (node, saved) in all.iter().zip(saved) {
        if fault.diverged_node() != Some(*node) && saved.has_discarded_state(context.processes)? {
            let problem = format!(
                "the node discarded its state after {nemesis:?}, although it agreed with the majority"
            );
            context.record_violation(*node, &problem);
        }
    }
    match site_version {
        Some(version) if serves => sites::check(&context, version),
        None if nemesis.cuts_power() => {
            context.record_violation(all[0], "a healthy cluster did not publish the site");
        }
        _ => {}
    }
    Ok(serves && context.await_all_voters())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_plan_has_every_fault_and_full_plan_has_the_default_counts() {
        let all = RESTART_FAULT_WEIGHTS.map(|(nemesis, _)| nemesis);
        let counts =
            |plan: Vec<Nemesis>| all.map(|nemesis| plan.iter().filter(|one| **one == nemesis).count());
        assert_eq!(counts(plan_faults(&RESTART_FAULT_WEIGHTS, &all, 6)), [1; 6]);
        assert_eq!(
            counts(plan_faults(&RESTART_FAULT_WEIGHTS, &all, 311)),
            RESTART_FAULT_WEIGHTS.map(|(_, weight)| weight)
        );
        assert_eq!(plan_faults(&RESTART_FAULT_WEIGHTS, &[Nemesis::Clone], 2), [Nemesis::Clone; 2]);
    }
}
