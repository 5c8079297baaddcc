//! Regression tests for bugs that the simulation found. Each test failed before its fix.
//!
//! The runs are short, so that they fit into `cargo test`. Each plan has only the relevant faults, and a seed
//! with which that plan failed.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    plan::{Fault, Feature, Operation, SimulationPlan},
    run::simulate,
};

fn assert_no_violation(plan: SimulationPlan) {
    let report = simulate(plan);
    assert!(report.timeline.violation.is_none(), "{report}");
}

fn plan_without_features(seed: u64) -> SimulationPlan {
    SimulationPlan {
        features: Vec::new(),
        loses_leader_during_moves: false,
        ..SimulationPlan::with_one_operator(seed)
    }
}

/// Returns a short plan for three voters with the given faults and operations.
fn short_plan(seed: u64, faults: &[Fault], operations: &[Operation]) -> SimulationPlan {
    SimulationPlan {
        duration: Duration::from_secs(12),
        step: Duration::from_millis(10),
        voters: 3,
        learners: 0,
        grows: operations.contains(&Operation::RestoreFirstNode),
        format: gogate_cluster::state::FORMAT,
        document_bytes: 100,
        faults: faults.to_vec(),
        operations: operations.to_vec(),
        ..plan_without_features(seed)
    }
}

#[test]
fn a_retried_write_does_not_make_the_replicated_clock_jump_ahead() {
    assert_no_violation(short_plan(73, &[Fault::Kill], &[]));
}

#[test]
fn a_cloned_node_waits_for_the_original_nodes_rate_limit_lease() {
    assert_no_violation(short_plan(66, &[Fault::FullDisk], &[Operation::Clone]));
}

#[test]
fn a_former_leader_forwards_its_pending_instance_heartbeats() {
    assert_no_violation(SimulationPlan {
        concurrent_faults: 1,
        ..short_plan(19, &[Fault::Kill], &[Operation::TransferLeadership])
    });
}

#[test]
fn config_activation_waits_for_learners_after_the_only_voters_disk_hangs() {
    let plan = short_plan(9, &[Fault::HangingDisk], &[]);
    assert_no_violation(SimulationPlan { voters: 1, learners: 2, duration: Duration::from_secs(30), ..plan });
}

/// A node with a restored disk checks each leader message for a diverged log before handling it. The node
/// must not elect itself between those two steps, nor skip the check during shutdown.
#[test]
fn a_restored_node_checks_every_leader_message_for_log_divergence() {
    assert_no_violation(short_plan(34, &[Fault::SlowDisks], &[Operation::RestoreFirstNode]));
}

#[test]
fn diverged_writes_are_backed_up_before_installing_a_snapshot_from_a_reused_term() {
    let plan = short_plan(362, &[Fault::Kill], &[Operation::RestoreDiskBesideLaggingNodes]);
    assert_no_violation(SimulationPlan { snapshot_entries: Some(10), ..plan });
}

#[test]
fn a_leader_behind_a_firewall_hands_over_although_one_voter_is_partitioned_from_it() {
    assert_no_violation(plan_without_features(1462));
}

#[test]
fn three_healthy_voters_elect_a_leader_beside_a_hanging_and_a_failed_disk() {
    assert_no_violation(plan_without_features(4863));
}

#[test]
fn a_voter_with_a_hanging_disk_does_not_keep_quotas_from_noticing_the_lost_quorum() {
    assert_no_violation(SimulationPlan::from_seed(358));
}

#[test]
fn two_voters_of_three_recover_when_the_leader_dies_during_a_move() {
    for seed in 0..4 {
        assert_no_violation(SimulationPlan {
            loses_leader_during_moves: true,
            ..short_plan(seed, &[], &[Operation::Move])
        });
    }
}

/// The first node is restored to when it was the only voter, and gives the consumers other serial numbers than the majority has.
#[test]
fn usage_from_a_discarded_history_is_not_charged_to_another_consumer() {
    let mut has_forked = false;
    for seed in [2, 3, 13] {
        let plan = short_plan(seed, &[], &[Operation::RestoreFirstNode]);
        let report = simulate(SimulationPlan { features: vec![Feature::Consumers], ..plan });
        assert!(report.timeline.violation.is_none(), "{report}");
        let lines = &report.timeline.lines;
        let creations = lines.iter().filter_map(|line| line.split_once("the consumers are created"));
        let orders: BTreeSet<_> = creations.map(|(_, order)| order).collect();
        has_forked |= orders.len() > 1 && lines.iter().any(|line| line.contains("replica diverged"));
    }
    assert!(has_forked, "no run creates the consumers in two histories; choose other seeds");
}

#[test]
fn token_limits_keep_their_bound_while_several_reports_in_a_row_are_slow() {
    assert_no_violation(SimulationPlan {
        features: vec![Feature::Consumers],
        voters: 5,
        ..short_plan(1, &[Fault::SlowDisks], &[])
    });
}

#[test]
fn a_leader_whose_disk_was_stalled_does_not_serve_its_old_commits() {
    assert_no_violation(SimulationPlan::from_seed(94));
}

#[test]
fn a_node_that_is_briefly_behind_after_an_election_can_refuse_a_document() {
    assert_no_violation(SimulationPlan::from_seed(229));
}

#[test]
fn a_node_that_has_just_installed_a_snapshot_can_refuse_a_document() {
    assert_no_violation(SimulationPlan::from_seed(997));
}
