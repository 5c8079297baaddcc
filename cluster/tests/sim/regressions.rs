//! Regression tests for bugs that the simulation found. Each test failed before its fix.
//!
//! The runs are short, so that they fit into `cargo test`. Each plan has only the relevant faults, and a seed
//! with which that plan failed.

use std::time::Duration;

use crate::{
    plan::{Fault, Operation, Plan},
    run::simulate,
};

fn assert_no_violation(plan: Plan) {
    let report = simulate(plan);
    assert!(report.timeline.violation.is_none(), "{report}");
}

/// Returns a short plan for three voters with the given faults and operations.
fn short_plan(seed: u64, faults: &[Fault], operations: &[Operation]) -> Plan {
    Plan {
        duration: Duration::from_secs(12),
        step: Duration::from_millis(10),
        voters: 3,
        learners: 0,
        grows: operations.contains(&Operation::RestoreFirstNode),
        format: gogate_cluster::state::FORMAT,
        document_bytes: 100,
        faults: faults.to_vec(),
        operations: operations.to_vec(),
        ..Plan::from_seed(seed)
    }
}

#[test]
fn a_tick_behind_a_retried_write_does_not_advance_the_clock_by_two_seconds() {
    assert_no_violation(short_plan(73, &[Fault::Kill], &[]));
}

#[test]
fn a_clone_that_takes_over_waits_for_the_lease_of_the_original() {
    assert_no_violation(short_plan(66, &[Fault::FullDisk], &[Operation::Clone]));
}

#[test]
fn a_former_leader_passes_on_the_heartbeats_in_its_inbox() {
    assert_no_violation(Plan {
        concurrent_faults: 1,
        ..short_plan(19, &[Fault::Kill], &[Operation::TransferLeadership])
    });
}

#[test]
fn a_learner_is_asked_about_a_document_after_the_disk_of_the_only_voter_hung() {
    let plan = short_plan(9, &[Fault::HangingDisk], &[]);
    assert_no_violation(Plan { voters: 1, learners: 2, duration: Duration::from_secs(30), ..plan });
}

/// A node with a restored disk checks each leader message for a diverged log before handling it. The node
/// must not elect itself between those two steps, nor skip the check during shutdown.
#[test]
fn a_restored_first_node_handles_only_checked_messages_of_the_leader() {
    assert_no_violation(short_plan(34, &[Fault::SlowDisks], &[Operation::RestoreFirstNode]));
}

#[test]
fn writes_are_saved_before_the_snapshot_of_a_leader_that_leads_its_term_twice() {
    let plan = short_plan(362, &[Fault::Kill], &[Operation::RestoreDiskBesideLaggingNodes]);
    assert_no_violation(Plan { snapshot_entries: Some(10), ..plan });
}

#[test]
fn a_leader_behind_a_firewall_hands_over_although_one_voter_is_partitioned_from_it() {
    assert_no_violation(Plan::from_seed(1462));
}
