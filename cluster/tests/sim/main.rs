//! A deterministic simulation of the cluster (cluster/tests/sim/README.md).
//!
//! The real nodes run on virtual time, with a simulated network and simulated disks, all on one thread. A seed decides the
//! [`plan`] and every random choice, so a run can be repeated exactly. [`run`] is the best place to start reading.
#![allow(clippy::unwrap_used, reason = "a panic ends the run and is reported with its seed")]

mod faults;
mod machine;
mod network;
mod operator;
mod plan;
mod real_clock;
mod regressions;
mod run;
mod settling;
mod sweep;
mod timeline;
mod workloads;
mod world;

use std::{collections::BTreeSet, str::FromStr, thread, time::Duration};

use gogate_cluster::state::{Command, FORMAT};
use serde::{
    Deserialize,
    de::value::{self, StrDeserializer},
};

use crate::{
    plan::{FEATURES, Fault, Feature, Operation, SimulationPlan},
    run::{simulate, simulate_until},
    sweep::sweep,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// When at least this many seeds are simulated, every code path in `RARE_CODE_PATHS` must be reached by some run.
const COVERAGE_CHECK_SEEDS_MIN: u64 = 500;

#[expect(clippy::disallowed_methods, reason = "a test has no other way to receive arguments")]
fn parse_env_var<T: FromStr>(name: &str) -> T {
    let value = std::env::var(name).ok().and_then(|value| value.parse().ok());
    value.unwrap_or_else(|| panic!("{name} is missing or invalid; `.ci/simulate` sets it"))
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = || simulate_until(SimulationPlan::from_seed(1), Duration::from_secs(15)).timeline;
    // Run both simulations concurrently, to expose any dependence on real time or on other threads.
    let (first, second) = thread::scope(|scope| {
        let first = scope.spawn(run);
        let second = run();
        (first.join().unwrap(), second)
    });
    assert_eq!(first.lines, second.lines);
    assert_eq!(first.traffic_checksum, second.traffic_checksum);
    assert_eq!(first.violation, None);
}

#[test]
fn a_few_seeds_keep_the_invariants() {
    let summary = sweep(2..5, 1, SimulationPlan::from_seed);
    assert!(summary.failures.is_empty(), "{}", summary.failures[0]);
}

/// With this seed, a node saves a snapshot while it is behind, loses its leader, and then restarts Raft after a disk failure.
#[test]
fn a_node_does_not_serve_a_replayed_snapshot_after_a_disk_failure() {
    let timeline = simulate_until(SimulationPlan::from_seed(789), Duration::from_secs(32)).timeline;
    assert_eq!(timeline.violation, None);
    assert!(timeline.lines.iter().any(|line| line.contains("this node has rejoined the consensus")));
}

#[test]
fn the_rollout_controller_decides_correctly_under_faults() {
    let mut missing = vec!["promoted", "failed", "reverted"];
    for seed in 0..3 {
        let report = simulate(SimulationPlan {
            duration: Duration::from_secs(40),
            step: Duration::from_millis(10),
            voters: 3,
            learners: 0,
            grows: false,
            format: FORMAT,
            operations: vec![Operation::TransferLeadership],
            features: vec![Feature::Releases],
            ..SimulationPlan::with_one_operator(seed)
        });
        assert_eq!(report.timeline.violation, None, "{report}");
        missing.retain(|verdict| {
            !report.timeline.lines.iter().any(|line| line.ends_with(&format!("has decided: {verdict}")))
        });
    }
    assert!(missing.is_empty(), "no run has the verdicts {missing:?}");
}

/// Returns the names of all commands, which serde lists in its error for an unknown name.
fn all_command_names() -> BTreeSet<String> {
    let error = Command::deserialize(StrDeserializer::<value::Error>::new("")).unwrap_err().to_string();
    let names: BTreeSet<_> = error.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    assert!(names.contains("Tick"), "{error}");
    names
}

#[test]
fn every_command_has_a_workload_and_every_script_finishes() {
    let mut missing_commands = all_command_names();
    let mut unfinished = vec![
        Feature::Records,
        Feature::Secrets,
        Feature::ConsulChecks,
        Feature::InstanceSets,
        Feature::Holds,
    ];
    for seed in 0..10 {
        let report = simulate(SimulationPlan {
            duration: Duration::from_secs(40),
            step: Duration::from_millis(10),
            voters: 3,
            learners: 0,
            grows: false,
            format: FORMAT,
            document_bytes: 500_000,
            faults: Vec::new(),
            operations: vec![Operation::Add, Operation::Remove, Operation::RestoreBackup],
            features: FEATURES.to_vec(),
            shows_entries: true,
            ..SimulationPlan::with_one_operator(seed)
        });
        assert_eq!(report.timeline.violation, None, "{report}");
        missing_commands.retain(|name| !report.commands.contains(name));
        unfinished.retain(|feature| {
            let finished = format!("{feature:?} has finished its script");
            !report.timeline.lines.iter().any(|line| line.contains(&finished))
        });
        if missing_commands.is_empty() && unfinished.is_empty() {
            return;
        }
    }
    panic!("no workload proposes {missing_commands:?}, or finishes the scripts of {unfinished:?}");
}

#[test]
fn quotas_revocations_and_bills_hold_with_and_without_faults() {
    for faults in [vec![], vec![Fault::Kill, Fault::Partition, Fault::OneWayPartition, Fault::PowerCutOfAll]]
    {
        let has_faults = !faults.is_empty();
        let report = simulate(SimulationPlan {
            features: vec![Feature::Consumers],
            duration: Duration::from_secs(23),
            step: Duration::from_millis(10),
            voters: 3,
            learners: 0,
            grows: false,
            format: FORMAT,
            document_bytes: 100,
            faults,
            operations: Vec::new(),
            ..SimulationPlan::with_one_operator(58)
        });
        assert_eq!(report.timeline.violation, None, "{report}");
        assert!(
            has_faults || report.timeline.lines.iter().any(|line| line.contains("had no fault")),
            "{report}"
        );
        for event in ["is final with", "the repeated credit", "tokens, with a peak of"] {
            assert!(has_faults || report.timeline.lines.iter().any(|line| line.contains(event)), "{report}");
        }
    }
}

#[test]
fn revocations_survive_the_restore_of_a_backup() {
    let report = simulate(SimulationPlan {
        features: vec![Feature::Consumers],
        duration: Duration::from_secs(30),
        step: Duration::from_millis(10),
        voters: 3,
        learners: 0,
        grows: false,
        format: FORMAT,
        document_bytes: 100,
        faults: Vec::new(),
        operations: vec![Operation::RestoreBackup],
        ..SimulationPlan::with_one_operator(58)
    });
    assert_eq!(report.timeline.violation, None, "{report}");
    assert!(report.timeline.lines.iter().any(|line| line.contains("a backup of index")), "{report}");
}

#[test]
fn trials_and_canary_steps_have_exactly_one_decision() {
    let mut unseen = vec!["is accepted", "is reverted", "is promoted", "is failed"];
    // The timing of a run decides which decisions occur, so further seeds may be needed to see them all.
    for seed in 2..10 {
        let report = simulate(SimulationPlan {
            voters: 3,
            learners: 0,
            faults: vec![Fault::Kill, Fault::PowerCutOfAll, Fault::Partition, Fault::Pause],
            operations: Vec::new(),
            format: FORMAT,
            features: vec![Feature::Rollouts],
            step: Duration::from_millis(10),
            document_bytes: 100,
            ..SimulationPlan::with_one_operator(seed)
        });
        assert!(report.timeline.violation.is_none(), "{report}");
        unseen.retain(|decision| !report.timeline.lines.iter().any(|line| line.contains(decision)));
        if unseen.is_empty() {
            return;
        }
    }
    panic!("no run has these decisions: {unseen:?}");
}

#[test]
#[ignore = "`.ci/simulate sweep` runs this with an optimised build"]
fn a_range_of_seeds_keeps_the_invariants() {
    let (first, count) = (parse_env_var("SIM_FIRST_SEED"), parse_env_var::<u64>("SIM_SEEDS"));
    assert!(count > 0, "a sweep needs at least one seed");
    let summary = sweep(first..first + count, parse_env_var("SIM_FAILURES_MAX"), SimulationPlan::from_seed);
    if let Some(report) = summary.failures.first() {
        println!("\n{report}");
    }
    println!("{summary}");
    assert!(summary.failures.is_empty());
    assert!(
        count < COVERAGE_CHECK_SEEDS_MIN || summary.unreached_paths().is_empty(),
        "no run has reached {:?}",
        summary.unreached_paths()
    );
}

#[test]
#[ignore = "`.ci/simulate replay` runs this to print the timeline of a seed"]
fn one_seed_keeps_the_invariants() {
    let report = simulate(SimulationPlan {
        shows_entries: parse_env_var("SIM_ENTRIES"),
        ..SimulationPlan::from_seed(parse_env_var("SIM_SEED"))
    });
    println!("{report}");
    assert_eq!(report.timeline.violation, None);
}
