//! Tests the checker's rules for the workloads of the `faults` scenario.

use super::*;

impl History {
    fn record_fault_after(&mut self, kind: FaultKind, node: &str, after_ms: u64) {
        self.clock_us += after_ms * 1000;
        self.record_fault(kind, node);
    }

    /// Asserts that the history violates exactly the `expected` rules, ignoring whether it is conclusive.
    #[track_caller]
    fn assert_violations(self, work: WorkloadKind, expected: &[&str]) {
        let judgement = check_workload(work, &self.events, &requirements());
        let rules: Vec<_> = judgement.violations.iter().map(|violation| violation.rule).collect();
        assert_eq!(rules, expected, "{:?}", judgement.violations);
    }
}

fn get_instance_call(id: &str) -> Call {
    Call::Get { id: id.to_owned() }
}

fn registered_outcome(created: bool, epoch: u64) -> Outcome {
    ok_with(Observation::Registered { created, epoch })
}

fn read_result(content: &str, epoch: u64) -> Outcome {
    ok_with(Observation::Instance { content: content.to_owned(), epoch })
}

#[test]
fn concurrent_writes_may_take_effect_in_any_order() {
    let mut history = History::default();
    let one = history.begin_operation("c1", "n1", register_call("a", "1"));
    let other = history.begin_operation("c2", "n2", register_call("a", "2"));
    history.record_call("c3", "n2", get_instance_call("a"), failed_outcome(404));
    history.record_call("c3", "n2", get_instance_call("a"), read_result("2", 5));
    history.end_operation(one, registered_outcome(false, 6));
    history.end_operation(other, registered_outcome(true, 5));
    history.record_call("c3", "n1", get_instance_call("a"), read_result("1", 6));
    history.record_write(deregister_call("a"), ok());
    history.record_write(deregister_call("a"), failed_outcome(404));
    history.assert_violations(WorkloadKind::Registry, &[]);
}

#[test]
fn write_with_an_unknown_outcome_may_apply_late_but_a_rejected_write_never_applies() {
    let begin = || {
        let mut history = History::default();
        history.record_write(register_call("a", "1"), unknown_outcome());
        history.record_write(register_call("a", "2"), registered_outcome(true, 3));
        history.record_write(register_call("a", "3"), failed_outcome(503));
        history
    };
    let mut history = begin();
    history.record_call("c2", "n1", get_instance_call("a"), read_result("1", 4));
    history.record_write(deregister_call("a"), ok());
    history.assert_violations(WorkloadKind::Registry, &[]);

    let mut history = begin();
    history.record_call("c2", "n1", get_instance_call("a"), read_result("1", 4));
    history.record_call("c2", "n1", get_instance_call("a"), read_result("2", 3));
    history.assert_violations(WorkloadKind::Registry, &["not linearizable", "epochs do not increase"]);

    let mut history = begin();
    history.record_call("c2", "n1", get_instance_call("a"), read_result("3", 4));
    history.assert_violations(WorkloadKind::Registry, &["not linearizable"]);
}

#[test]
fn list_counts_as_a_read_of_each_instance() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), registered_outcome(true, 1));
    history.record_call("c2", "n2", Call::List { stale: false }, ok_with(instance_list_observation(&[])));
    history.record_write(deregister_call("a"), ok());
    history.assert_violations(WorkloadKind::Registry, &["not linearizable"]);
}

#[test]
fn two_registrations_with_the_same_epoch_are_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), registered_outcome(true, 4));
    history.record_write(register_call("a", "2"), registered_outcome(false, 4));
    history.record_write(deregister_call("a"), ok());
    history
        .assert_violations(WorkloadKind::Registry, &["an epoch has two contents", "epochs do not increase"]);
}

#[test]
fn registration_applied_twice_is_a_violation_even_if_linearizable() {
    let mut history = History::default();
    let twice = history.begin_operation("c1", "n1", register_call("a", "1"));
    history.record_call("c2", "n2", get_instance_call("a"), read_result("1", 4));
    history.end_operation(twice, registered_outcome(true, 5));
    history.record_write(deregister_call("a"), ok());
    history.assert_violations(WorkloadKind::Registry, &["a registration is applied twice"]);
}

fn register_with_ttl(id: &str) -> Call {
    Call::Register { id: id.to_owned(), content: "1".to_owned(), ttl_ms: 3000, flaw: None }
}

fn heartbeat_call(id: &str) -> Call {
    Call::Heartbeat { id: id.to_owned() }
}

/// Returns a history with a registration, a heartbeat and a list, separated by the given delays. `is_listed`
/// specifies whether the list contains the instance.
fn lease_history(beat_after_ms: u64, list_after_ms: u64, is_listed: bool) -> History {
    let mut history = History::default();
    history.record_leader_status("n1", Some("n1"), 1);
    history.record_write(register_with_ttl("a"), registered_outcome(true, 1));
    history.clock_us += beat_after_ms * 1000;
    history.record_write(heartbeat_call("a"), ok());
    history.clock_us += list_after_ms * 1000;
    let read_result: &[(&str, &str)] = if is_listed { &[("a", "1")] } else { &[] };
    history.record_call(
        "c2",
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(read_result)),
    );
    history
}

#[test]
fn expiry_shortly_after_the_ttl_is_valid() {
    lease_history(2000, 2000, true).assert_violations(WorkloadKind::Leases, &[]);
    lease_history(2000, 3500, false).assert_violations(WorkloadKind::Leases, &[]);
    lease_history(2000, 5000, true).assert_violations(WorkloadKind::Leases, &[]);
}

#[test]
fn early_expiry_is_a_violation() {
    lease_history(2000, 2900, false).assert_violations(WorkloadKind::Leases, &["an instance expires early"]);
    let mut history = History::default();
    history.record_write(register_with_ttl("a"), registered_outcome(true, 1));
    history.record_write(heartbeat_call("a"), failed_outcome(404));
    history.assert_violations(WorkloadKind::Leases, &["an instance expires early"]);
}

#[test]
fn late_expiry_is_a_violation_unless_elections_or_faults_explain_it() {
    lease_history(0, 6000, true).assert_violations(WorkloadKind::Leases, &["an instance outlives its TTL"]);

    let mut history = lease_history(0, 0, true);
    history.record_leader_status("n1", Some("n2"), 2);
    history.clock_us += 6_000_000;
    history.record_call(
        "c2",
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(&[("a", "1")])),
    );
    history.assert_violations(WorkloadKind::Leases, &[]);

    let mut history = lease_history(0, 0, true);
    history.record_fault_after(FaultKind::Pause, "n1", 0);
    history.record_fault_after(FaultKind::Continue, "n1", 4000);
    history.clock_us += 5_000_000;
    history.record_call(
        "c2",
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(&[("a", "1")])),
    );
    history.clock_us += 2_000_000;
    history.record_call(
        "c2",
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(&[("a", "1")])),
    );
    history.assert_violations(WorkloadKind::Leases, &["an instance outlives its TTL"]);
}

#[test]
fn instance_may_outlive_its_ttl_after_a_registration_with_an_unknown_outcome() {
    let mut history = lease_history(0, 0, true);
    history.record_write(register_with_ttl("a"), unknown_outcome());
    history.clock_us += 20_000_000;
    history.record_call(
        "c2",
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(&[("a", "1")])),
    );
    history.assert_violations(WorkloadKind::Leases, &[]);
}

fn ok_with_served_marker(marker: &str) -> Outcome {
    ok_with(Observation::Served { marker: marker.to_owned() })
}

#[test]
fn lost_update_is_a_violation() {
    let mut history = History::default();
    let one = history.begin_operation("c1", "n1", put_config("m1", 0));
    let other = history.begin_operation("c2", "n2", put_config("m2", 0));
    history.end_operation(one, ok_with_version(1));
    history.end_operation(other, ok_with_version(2));
    history.assert_violations(WorkloadKind::Documents, &["an update is lost"]);
}

#[test]
fn versions_may_have_gaps() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 1), failed_outcome(409));
    history.record_write(put_config("m3", 1), ok_with_version(3));
    history.assert_violations(WorkloadKind::Documents, &[]);
}

#[test]
fn proxy_reverting_to_an_older_document_is_a_violation() {
    let mut history = History::default();
    let one = history.begin_operation("c1", "n1", put_config("m1", 0));
    history.record_call("look", "n1", Call::Serve, ok_with_served_marker("m1"));
    history.end_operation(one, ok_with_version(1));
    let other = history.begin_operation("c1", "n1", put_config("m2", 1));
    history.record_call("look", "n1", Call::Serve, ok_with_served_marker("m2"));
    // Another proxy may still serve the old document until the write is acknowledged.
    history.record_call("look", "n2", Call::Serve, ok_with_served_marker("m1"));
    history.record_call("look", "n1", Call::Serve, ok_with_served_marker("m1"));
    history.end_operation(other, ok_with_version(2));
    history.assert_violations(WorkloadKind::Documents, &["a proxy reverts to an older document"]);
}

#[test]
fn acknowledged_document_must_be_served_by_all_nodes_unless_a_fault_is_active() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 1), ok_with_version(2));
    history.record_call("look", "n2", Call::Serve, ok_with_served_marker("m1"));
    history.assert_violations(WorkloadKind::Documents, &["an acknowledged document is not served"]);

    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_fault(FaultKind::Partition, "n2");
    history.record_write(put_config("m2", 1), ok_with_version(2));
    history.record_call("look", "n2", Call::Serve, ok_with_served_marker("m1"));
    history.record_fault(FaultKind::Rejoin, "n2");
    history.assert_violations(WorkloadKind::Documents, &[]);
}

#[test]
fn serving_a_rejected_document_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), failed_outcome(409));
    history.record_call("look", "n1", Call::Serve, ok_with_served_marker("m1"));
    history.record_call("look", "n1", Call::Serve, ok_with_served_marker("m9"));
    history.assert_violations(
        WorkloadKind::Documents,
        &["a refused document is served", "data appears that no client wrote"],
    );
}

#[test]
fn proxy_with_an_outdated_final_document_is_a_violation() {
    let mut history = History::default();
    history.record_fault(FaultKind::Partition, "n2");
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 1), ok_with_version(2));
    history.record_call(FINAL_CLIENT, "n1", Call::Serve, ok_with_served_marker("m2"));
    history.record_call(FINAL_CLIENT, "n2", Call::Serve, ok_with_served_marker("m1"));
    history.assert_violations(WorkloadKind::Documents, &["nodes disagree at the end"]);
}

#[test]
fn a_request_may_fail_only_while_its_own_node_is_down() {
    let mut history = History::default();
    history.record_fault_after(FaultKind::Pause, "n1", 1000);
    history.record_call("r1", "n1", Call::Request, unknown_outcome());
    history.record_call("r2", "n2", Call::Request, failed_outcome(502));
    history.record_fault_after(FaultKind::Continue, "n1", 1000);
    history.record_fault_after(FaultKind::Partition, "n1", 1000);
    history.record_call("r1", "n1", Call::Request, failed_outcome(503));
    history.record_fault_after(FaultKind::Rejoin, "n1", 1000);
    history.record_fault_after(FaultKind::Kill, "n2", 1000);
    history.record_call("r2", "n2", Call::Request, failed_outcome(503));
    history.record_fault_after(FaultKind::Start, "n2", 1000);
    history.record_call("r2", "n2", Call::Request, failed_outcome(503));
    history.record_fault_after(FaultKind::Serves, "n2", 1000);
    history.record_call("r2", "n2", Call::Request, failed_outcome(503));
    history.assert_violations(WorkloadKind::Traffic, &["a request is lost"; 3]);
}

/// Returns a history with 20 s of requests to two nodes, one every `pace_us`, of which one in
/// `admitted_one_in` is admitted. A burst of `at_once` admitted requests follows.
fn rate_limit_history(pace_us: u64, admitted_one_in: u64, at_once: u64) -> History {
    let mut history = History::default();
    for request in 0..20_000_000 / pace_us {
        history.clock_us = request * pace_us;
        let outcome = if request % admitted_one_in == 0 { ok() } else { failed_outcome(429) };
        history.record_call("r1", ["n1", "n2"][request as usize % 2], Call::Request, outcome);
    }
    history.clock_us += 1_000_000;
    let open: Vec<u64> = (0..at_once).map(|_| history.begin_operation("r1", "n1", Call::Request)).collect();
    open.into_iter().for_each(|op| history.end_operation(op, ok()));
    history
}

#[test]
fn fully_used_rate_limit_is_valid() {
    // Admit 200 requests per second, then a burst of 20 within 40 ms, in which the limit allows 28.
    rate_limit_history(2500, 2, 20).assert_violations(WorkloadKind::Budgets, &[]);
}

#[test]
fn brief_or_slight_excess_over_the_rate_limit_is_a_violation() {
    rate_limit_history(2500, 2, 40).assert_violations(WorkloadKind::Budgets, &["a budget is exceeded"]);
    // Admit 202 requests per second, which is 40 too many in 20 s.
    rate_limit_history(4950, 1, 0).assert_violations(WorkloadKind::Budgets, &["a budget is exceeded"]);
}

#[test]
fn requests_with_uncertain_admission_times_do_not_count_as_a_burst() {
    let mut history = rate_limit_history(2500, 2, 0);
    let open: Vec<u64> = (0..90).map(|_| history.begin_operation("r1", "n1", Call::Request)).collect();
    history.clock_us += 400_000;
    open.into_iter().for_each(|op| history.end_operation(op, ok()));
    (0..90).for_each(|_| history.record_call("r1", "n2", Call::Request, unknown_outcome()));
    history.assert_violations(WorkloadKind::Budgets, &[]);
}

#[test]
fn underused_rate_limit_is_a_violation_unless_a_fault_is_active() {
    rate_limit_history(2500, 3, 0).assert_violations(WorkloadKind::Budgets, &["a budget is underused"]);
    let mut history = History::default();
    history.record_fault(FaultKind::Partition, "n2");
    history.events.extend(rate_limit_history(2500, 3, 0).events);
    history.assert_violations(WorkloadKind::Budgets, &[]);
}

#[test]
fn ineffective_fault_or_unread_node_makes_the_run_inconclusive() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), registered_outcome(true, 1));
    history.record_write(deregister_call("a"), ok());
    let fault = |status| Event::Fault {
        at_us: 5_000_000,
        fault: Fault { kind: FaultKind::Rejoin, nodes: vec![], status, note: String::new() },
    };
    let requirements = Requirements {
        faults: vec![FaultKind::Rejoin],
        faults_min: 1,
        all_must_take_effect: true,
        ..requirements()
    };
    let run_checker =
        |events: &[Event]| check_workload(WorkloadKind::Registry, events, &requirements).verdict();
    history.events.push(fault(FaultStatus::Installed));
    assert_eq!(run_checker(&history.events), Verdict::Inconclusive, "no node was read");
    for node in ["n1", "n2"] {
        history.record_call(
            FINAL_CLIENT,
            node,
            Call::List { stale: false },
            ok_with(instance_list_observation(&[])),
        );
    }
    assert_eq!(run_checker(&history.events), Verdict::Valid);
    history.events.push(fault(FaultStatus::Indeterminate));
    assert_eq!(run_checker(&history.events), Verdict::Inconclusive);
}
