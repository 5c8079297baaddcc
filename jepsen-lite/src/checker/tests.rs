//! Tests the checker with synthetic histories, both valid and invalid.

use super::*;
use crate::history::Observation;

mod certificates;
mod membership;
mod progress;
mod start_first;
mod watches;
mod work;

/// Builds a synthetic history. Each event advances the clock by one millisecond.
#[derive(Default)]
struct History {
    events: Vec<Event>,
    clock_us: u64,
    ops: u64,
}

impl History {
    fn begin_operation(&mut self, client: &str, node: &str, call: Call) -> u64 {
        self.clock_us += 1000;
        self.ops += 1;
        let (client, node) = (client.to_owned(), node.to_owned());
        self.events.push(Event::Invoke { at_us: self.clock_us, op: self.ops, client, node, call });
        self.ops
    }

    fn end_operation(&mut self, op: u64, outcome: Outcome) {
        self.clock_us += 1000;
        self.events.push(Event::Done { at_us: self.clock_us, op, outcome });
    }

    fn record_call(&mut self, client: &str, node: &str, call: Call, outcome: Outcome) {
        let op = self.begin_operation(client, node, call);
        self.end_operation(op, outcome);
    }

    fn record_write(&mut self, call: Call, outcome: Outcome) {
        self.record_call("c1", "n1", call, outcome);
    }

    fn record_fault(&mut self, kind: FaultKind, node: &str) {
        self.clock_us += 1000;
        let fault =
            Fault { kind, nodes: vec![node.to_owned()], status: FaultStatus::Installed, note: String::new() };
        self.events.push(Event::Fault { at_us: self.clock_us, fault });
    }

    fn record_leader_status(&mut self, node: &str, leader: Option<&str>, term: u64) {
        let id = leader.and_then(|name| name.strip_prefix('n')?.parse().ok());
        let seen = Observation::Leader { leader: leader.map(str::to_owned), id, term, applied: 1 };
        self.record_call("observer", node, Call::Status, ok_with(seen));
    }

    /// Adds final reads in which both nodes return `instances`, and checks the history.
    fn check_with_final_instances(mut self, instances: &[(&str, &str)]) -> CheckResult {
        self.record_final_read("n1", instances);
        self.record_final_read("n2", instances);
        self.run_checker()
    }

    fn record_final_read(&mut self, node: &str, instances: &[(&str, &str)]) {
        for stale in [false, true] {
            self.record_call(
                FINAL_CLIENT,
                node,
                Call::List { stale },
                ok_with(instance_list_observation(instances)),
            );
        }
    }

    fn record_final_document(&mut self, node: &str, version: u64, marker: Option<&str>) {
        let seen = Observation::Document { version, marker: marker.map(str::to_owned) };
        self.record_call(FINAL_CLIENT, node, Call::GetConfig { stale: false, version: None }, ok_with(seen));
    }

    fn run_checker(self) -> CheckResult {
        check(&self.events, &requirements())
    }
}

fn requirements() -> Requirements {
    let nodes = vec!["n1".to_owned(), "n2".to_owned()];
    Requirements {
        nodes,
        changes_min: 0,
        acknowledged_min: 0,
        faults: vec![FaultKind::Kill],
        all_must_take_effect: false,
        faults_min: 0,
        keeps_disks: true,
    }
}

fn ok() -> Outcome {
    ok_with(Observation::Nothing)
}

fn ok_with(seen: Observation) -> Outcome {
    Outcome::Ok { seen }
}

fn failed_outcome(status: u16) -> Outcome {
    Outcome::Fail { status: Some(status), reason: String::new() }
}

fn unknown_outcome() -> Outcome {
    Outcome::Unknown { status: None, reason: String::new() }
}

fn register_call(id: &str, content: &str) -> Call {
    Call::Register { id: id.to_owned(), content: content.to_owned(), ttl_ms: 0, flaw: None }
}

fn invalid_registration(id: &str, content: &str) -> Call {
    let flaw = Some("it is flawed".to_owned());
    Call::Register { id: id.to_owned(), content: content.to_owned(), ttl_ms: 0, flaw }
}

fn deregister_call(id: &str) -> Call {
    Call::Deregister { id: id.to_owned() }
}

fn put_config(marker: &str, if_match: u64) -> Call {
    Call::PutConfig { marker: marker.to_owned(), if_match, flaw: None }
}

fn ok_with_version(version: u64) -> Outcome {
    ok_with(Observation::Version { version })
}

fn instance_list_observation(instances: &[(&str, &str)]) -> Observation {
    let instances = instances.iter().map(|(id, content)| ((*id).to_owned(), (*content).to_owned())).collect();
    Observation::Instances { index: 1, instances }
}

#[track_caller]
fn assert_valid(judgement: &CheckResult) {
    assert_eq!(judgement.verdict(), Verdict::Valid, "{:?} {:?}", judgement.violations, judgement.doubts);
}

#[track_caller]
fn assert_violates(judgement: &CheckResult, rule: &str) {
    let rules: Vec<_> = judgement.violations.iter().map(|violation| violation.rule).collect();
    assert_eq!(rules, [rule], "{:?}", judgement.violations);
    assert_eq!(judgement.verdict(), Verdict::Violated);
}

#[test]
fn history_is_valid_when_exactly_the_acknowledged_writes_remain() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_write(register_call("b", "1"), ok());
    history.record_write(deregister_call("b"), ok());
    history.record_write(register_call("c", "1"), failed_outcome(503));
    history.record_write(invalid_registration("d", "1"), failed_outcome(422));
    history.record_write(register_call("e", "1"), ok());
    history.record_write(register_call("e", "2"), ok());
    assert_valid(&history.check_with_final_instances(&[("a", "1"), ("e", "2")]));
}

#[test]
fn missing_registration_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    assert_violates(&history.check_with_final_instances(&[]), "an acknowledged registration is missing");
}

#[test]
fn registration_missing_on_one_node_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_final_read("n1", &[("a", "1")]);
    history.record_final_read("n2", &[]);
    assert_violates(&history.run_checker(), "an acknowledged registration is missing");
}

#[test]
fn registration_missing_from_an_up_to_date_stale_read_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_final_read("n1", &[("a", "1")]);
    history.record_call(
        FINAL_CLIENT,
        "n2",
        Call::List { stale: false },
        ok_with(instance_list_observation(&[("a", "1")])),
    );
    history.record_call(
        FINAL_CLIENT,
        "n2",
        Call::List { stale: true },
        ok_with(instance_list_observation(&[])),
    );
    assert_violates(&history.run_checker(), "an acknowledged registration is missing");
}

#[test]
fn outdated_stale_read_is_reported_as_lag_and_not_as_data_loss() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_final_read("n1", &[("a", "1")]);
    history.record_final_read("n2", &[("a", "1")]);
    let old = Observation::Instances { index: 0, instances: BTreeMap::new() };
    history.record_call(FINAL_CLIENT, "n2", Call::List { stale: true }, ok_with(old));
    assert_violates(&history.run_checker(), "a node is behind at the end");
}

#[test]
fn history_with_only_stale_final_reads_is_inconclusive() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    for node in ["n1", "n2"] {
        history.record_call(
            FINAL_CLIENT,
            node,
            Call::List { stale: true },
            ok_with(instance_list_observation(&[])),
        );
    }
    assert_eq!(history.run_checker().verdict(), Verdict::Inconclusive);
}

#[test]
fn reappearing_deregistered_instance_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_write(deregister_call("a"), ok());
    assert_violates(&history.check_with_final_instances(&[("a", "1")]), "an acknowledged removal is undone");
}

#[test]
fn overwritten_content_in_the_final_read_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_write(register_call("a", "2"), ok());
    assert_violates(
        &history.check_with_final_instances(&[("a", "1")]),
        "an acknowledged registration is undone",
    );
}

#[test]
fn visible_rejected_write_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), failed_outcome(503));
    assert_violates(&history.check_with_final_instances(&[("a", "1")]), "a refused write appears");
}

#[test]
fn visible_invalid_write_is_a_violation_even_with_an_unknown_outcome() {
    let mut history = History::default();
    history.record_write(invalid_registration("a", "1"), unknown_outcome());
    assert_violates(&history.check_with_final_instances(&[("a", "1")]), "a refused write appears");
}

#[test]
fn acknowledged_invalid_write_is_a_violation() {
    let mut history = History::default();
    history.record_write(invalid_registration("a", "1"), ok());
    assert_violates(&history.check_with_final_instances(&[]), "an invalid write is acknowledged");
}

#[test]
fn data_that_no_client_wrote_is_a_violation() {
    let history = History::default();
    let judgement = history.check_with_final_instances(&[("a", "1")]);
    assert!(
        judgement.violations.iter().all(|violation| violation.rule == "data appears that no client wrote")
    );
    assert_eq!(judgement.verdict(), Verdict::Violated);

    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    assert_violates(&history.check_with_final_instances(&[("a", "x")]), "data appears that no client wrote");
}

#[test]
fn write_with_an_unknown_outcome_may_or_may_not_take_effect() {
    for end in [&[("a", "1"), ("b", "2")][..], &[("b", "1")], &[("a", "1")], &[]] {
        let mut history = History::default();
        history.record_write(register_call("a", "1"), unknown_outcome());
        history.record_write(register_call("b", "1"), ok());
        history.record_write(register_call("b", "2"), unknown_outcome());
        history.record_write(deregister_call("b"), unknown_outcome());
        assert_valid(&history.check_with_final_instances(end));
    }
}

#[test]
fn write_with_an_unknown_outcome_may_take_effect_after_a_later_write() {
    for end in [&[("a", "1")][..], &[]] {
        let mut history = History::default();
        history.record_write(register_call("a", "1"), unknown_outcome());
        history.record_write(deregister_call("a"), ok());
        assert_valid(&history.check_with_final_instances(end));
    }
}

#[test]
fn unfinished_write_has_an_unknown_outcome() {
    for end in [&[("a", "1")][..], &[]] {
        let mut history = History::default();
        history.begin_operation("c1", "n1", register_call("a", "1"));
        assert_valid(&history.check_with_final_instances(end));
    }
}

#[test]
fn nodes_must_agree_on_a_write_with_an_unknown_outcome() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), unknown_outcome());
    history.record_final_read("n1", &[("a", "1")]);
    history.record_final_read("n2", &[]);
    assert_violates(&history.run_checker(), "nodes disagree at the end");
}

#[test]
fn status_404_for_an_acknowledged_registration_is_a_violation() {
    let id = || "a".to_owned();
    for call in [Call::Heartbeat { id: id() }, Call::Get { id: id() }, Call::Deregister { id: id() }] {
        let mut history = History::default();
        history.record_write(register_call("a", "1"), ok());
        history.record_write(call, failed_outcome(404));
        assert_violates(
            &history.check_with_final_instances(&[("a", "1")]),
            "a response contradicts an acknowledgement",
        );
    }
}

#[test]
fn reading_overwritten_content_is_a_violation() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_write(register_call("a", "2"), ok());
    history.record_write(
        Call::Get { id: "a".to_owned() },
        ok_with(Observation::Instance { content: "1".to_owned(), epoch: 1 }),
    );
    assert_violates(
        &history.check_with_final_instances(&[("a", "2")]),
        "a response contradicts an acknowledgement",
    );
}

#[test]
fn increasing_document_versions_are_valid() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 0), failed_outcome(412));
    history.record_write(put_config("m3", 1), unknown_outcome());
    history.record_write(put_config("m4", 2), ok_with_version(3));
    for node in ["n1", "n2"] {
        let seen = Observation::Document { version: 2, marker: Some("m3".to_owned()) };
        let old = Call::GetConfig { stale: false, version: Some(2) };
        history.record_call(FINAL_CLIENT, node, old, ok_with(seen));
        history.record_final_document(node, 3, Some("m4"));
    }
    assert_valid(&history.check_with_final_instances(&[]));
}

#[test]
fn duplicate_document_version_is_a_violation() {
    let mut history = History::default();
    let first = history.begin_operation("c1", "n1", put_config("m1", 0));
    let second = history.begin_operation("c2", "n2", put_config("m2", 0));
    history.end_operation(first, ok_with_version(1));
    history.end_operation(second, ok_with_version(1));
    assert_violates(&history.check_with_final_instances(&[]), "a document version is not unique");
}

#[test]
fn decreasing_document_version_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(2));
    history.record_write(put_config("m2", 0), ok_with_version(1));
    assert_violates(&history.check_with_final_instances(&[]), "document versions do not increase");
}

#[test]
fn reading_an_outdated_document_version_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 1), ok_with_version(2));
    let seen = Observation::Document { version: 1, marker: Some("m1".to_owned()) };
    history.record_call("c2", "n2", Call::GetConfig { stale: false, version: None }, ok_with(seen));
    assert_violates(&history.check_with_final_instances(&[]), "document versions do not increase");
}

#[test]
fn concurrent_writes_may_be_acknowledged_in_any_order() {
    let mut history = History::default();
    let first = history.begin_operation("c1", "n1", put_config("m1", 0));
    let second = history.begin_operation("c2", "n2", put_config("m2", 1));
    history.end_operation(second, ok_with_version(2));
    history.end_operation(first, ok_with_version(1));
    assert_valid(&history.check_with_final_instances(&[]));
}

#[test]
fn visible_rejected_document_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), failed_outcome(412));
    history.record_final_document("n1", 1, Some("m1"));
    assert_violates(&history.check_with_final_instances(&[]), "a refused write appears");
}

#[test]
fn missing_acknowledged_document_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_call(
        FINAL_CLIENT,
        "n1",
        Call::GetConfig { stale: true, version: None },
        ok_with(Observation::Document { version: 0, marker: None }),
    );
    assert_violates(&history.check_with_final_instances(&[]), "an acknowledged document is missing");
}

#[test]
fn document_version_with_two_contents_is_a_violation() {
    let mut history = History::default();
    history.record_write(put_config("m1", 0), ok_with_version(1));
    history.record_write(put_config("m2", 1), unknown_outcome());
    history.record_final_document("n1", 1, Some("m2"));
    assert_violates(&history.check_with_final_instances(&[]), "a document version has two contents");
}

fn check_partition_and_rejoin(during: Option<(&str, u64)>, returned: (&str, u64)) -> CheckResult {
    let mut history = History::default();
    history.record_leader_status("n1", Some("n1"), 4);
    history.record_fault(FaultKind::Cut, "n2");
    history.record_leader_status("n2", None, 4);
    history.record_leader_status("n1", during.map(|(leader, _)| leader), during.map_or(4, |(_, term)| term));
    history.record_fault(FaultKind::Heal, "n2");
    history.record_leader_status("n2", Some(returned.0), returned.1);
    history.record_fault(FaultKind::Settled, "n2");
    history.check_with_final_instances(&[])
}

#[test]
fn unchanged_leader_after_a_follower_rejoins_is_valid() {
    assert_valid(&check_partition_and_rejoin(Some(("n1", 4)), ("n1", 4)));
    assert_valid(&check_partition_and_rejoin(None, ("n1", 4)));
}

#[test]
fn new_term_after_a_follower_rejoins_is_a_violation() {
    let rule = "a returning follower deposed the leader";
    assert_violates(&check_partition_and_rejoin(Some(("n3", 5)), ("n3", 5)), rule);
    assert_violates(&check_partition_and_rejoin(Some(("n1", 5)), ("n1", 5)), rule);
    assert_violates(&check_partition_and_rejoin(Some(("n1", 4)), ("n2", 5)), rule);
}

/// Returns a history in which n1 reports term 4, restarts, and then reports `terms`.
fn history_with_terms_after_a_restart(terms: &[u64]) -> History {
    let mut history = History::default();
    history.record_leader_status("n1", None, 4);
    history.record_fault(FaultKind::Kill, "n1");
    history.record_fault(FaultKind::Start, "n1");
    for term in terms {
        history.record_leader_status("n1", None, *term);
    }
    history
}

#[test]
fn lower_term_after_a_restart_is_a_violation() {
    let check_terms = |terms| history_with_terms_after_a_restart(terms).check_with_final_instances(&[]);
    assert_valid(&check_terms(&[0, 4, 5]));
    assert_violates(&check_terms(&[0, 1, 1, 2]), "a node's term decreased");
}

#[test]
fn lower_term_is_valid_if_disks_are_restored() {
    let mut history = history_with_terms_after_a_restart(&[1]);
    history.record_final_read("n1", &[]);
    history.record_final_read("n2", &[]);
    assert_valid(&check(&history.events, &Requirements { keeps_disks: false, ..requirements() }));
}

#[test]
fn lower_term_in_a_concurrent_response_is_valid() {
    let mut history = History::default();
    let slow_request = history.begin_operation("probe", "n1", Call::Status);
    history.record_leader_status("n1", None, 4);
    let seen = Observation::Leader { leader: None, id: None, term: 5, applied: 1 };
    history.end_operation(slow_request, ok_with(seen));
    assert_valid(&history.check_with_final_instances(&[]));
}

#[test]
fn election_after_a_clock_jump_is_a_violation_unless_there_are_other_faults() {
    let jumps = |term, other: Option<FaultKind>| {
        let mut history = History::default();
        history.record_leader_status("n1", Some("n1"), 4);
        history.record_fault(FaultKind::ClockOff, "n1");
        other.into_iter().for_each(|kind| history.record_fault(kind, "n2"));
        history.record_leader_status("n2", Some("n1"), term);
        history.record_fault(FaultKind::ClockRight, "n1");
        history.check_with_final_instances(&[])
    };
    assert_valid(&jumps(4, None));
    assert_violates(&jumps(5, None), "a clock jump caused an election");
    assert_valid(&jumps(5, Some(FaultKind::Delay)));
}

#[test]
fn failover_time_ends_with_the_first_successful_write_started_after_the_kill() {
    let mut history = History::default();
    let open = history.begin_operation("w1", "n2", register_call("a", "1"));
    history.record_fault(FaultKind::Kill, "n1");
    let killed_us = history.clock_us;
    history.end_operation(open, ok());
    history.record_call("w1", "n2", register_call("b", "1"), unknown_outcome());
    history.record_call("w1", "n2", register_call("c", "1"), ok());
    let acknowledged_us = history.clock_us;
    history.record_fault(FaultKind::Start, "n1");
    history.record_call("w2", "n3", register_call("d", "1"), ok());
    let nodes = ["n1", "n2", "n3"].map(str::to_owned);
    let failovers = failovers(&history.events, &history::operations(&history.events), &nodes);
    let took: Vec<_> = failovers.iter().map(|failover| (&*failover.asked, failover.took_us)).collect();
    assert_eq!(took, [("n2", Some(acknowledged_us - killed_us)), ("n3", None)]);
}

#[test]
fn run_with_too_few_reads_writes_or_faults_is_inconclusive() {
    let mut history = History::default();
    history.record_write(register_call("a", "1"), ok());
    history.record_final_read("n1", &[("a", "1")]);
    let run_checker =
        |history: &History, requirements: Requirements| check(&history.events, &requirements).verdict();
    assert_eq!(run_checker(&history, requirements()), Verdict::Inconclusive, "n2 was not read");
    history.record_final_read("n2", &[("a", "1")]);
    assert_eq!(run_checker(&history, requirements()), Verdict::Valid);
    assert_eq!(
        run_checker(&history, Requirements { acknowledged_min: 2, ..requirements() }),
        Verdict::Inconclusive
    );
    assert_eq!(
        run_checker(&history, Requirements { faults_min: 1, ..requirements() }),
        Verdict::Inconclusive
    );
    history.record_fault(FaultKind::Kill, "n1");
    assert_eq!(run_checker(&history, Requirements { faults_min: 1, ..requirements() }), Verdict::Valid);
}

#[test]
fn fault_without_effect_is_not_counted() {
    let mut history = History::default();
    for status in [FaultStatus::Skipped, FaultStatus::Indeterminate] {
        let fault = Fault { kind: FaultKind::Kill, nodes: vec![], status, note: String::new() };
        history.events.push(Event::Fault { at_us: 0, fault });
    }
    let judgement = check(&history.events, &Requirements { faults_min: 1, nodes: vec![], ..requirements() });
    assert_eq!((judgement.faults, judgement.verdict()), (0, Verdict::Inconclusive));
}

#[test]
fn unexpected_status_makes_the_run_inconclusive() {
    for outcome in [failed_outcome(422), Outcome::Unknown { status: Some(500), reason: String::new() }] {
        let mut history = History::default();
        history.record_write(register_call("a", "1"), outcome);
        assert_eq!(history.check_with_final_instances(&[]).verdict(), Verdict::Inconclusive);
    }
}

#[test]
fn unexpected_process_exit_is_a_violation() {
    let mut history = History::default();
    let (node, problem, log) = ("n1".to_owned(), "it ended".to_owned(), "log".to_owned());
    history.events.push(Event::Finding { at_us: 1, node, problem, log });
    assert_violates(&history.check_with_final_instances(&[]), "a process failed");
}

#[test]
fn concurrent_writes_to_a_single_writer_id_make_the_run_inconclusive() {
    let mut history = History::default();
    let first = history.begin_operation("c1", "n1", register_call("a", "1"));
    let second = history.begin_operation("c2", "n1", register_call("a", "2"));
    history.end_operation(first, ok());
    history.end_operation(second, ok());
    assert_eq!(history.check_with_final_instances(&[("a", "2")]).verdict(), Verdict::Inconclusive);
}
