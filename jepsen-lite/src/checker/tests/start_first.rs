//! Tests the checker's rules for a process that is replaced by a new process with the same instance id.

use super::*;

/// Registers the instance `a` twice (epochs 1 and 2), records `call`, and asserts that the checker reports
/// the `expected` violations.
fn assert_call_violates(call: Call, outcome: Outcome, expected: &[&str]) {
    let mut history = History::default();
    for epoch in [1, 2] {
        let call = Call::Register { id: "a".into(), content: "x".into(), ttl_ms: 0, flaw: None };
        history.record_write(call, ok_with(Observation::Registered { created: epoch == 1, epoch }));
    }
    history.record_write(call, outcome);
    let judgement = check_workload(WorkloadKind::StartFirst, &history.events, &requirements());
    assert_eq!(judgement.violations.iter().map(|violation| violation.rule).collect::<Vec<_>>(), expected);
}

fn outcome_with_status(status: u16) -> Outcome {
    Outcome::Fail { status: Some(status), reason: String::new() }
}

#[test]
fn calls_with_an_outdated_epoch_must_be_rejected() {
    for call in [
        Call::HeartbeatEpoch { id: "a".into(), epoch: 1 },
        Call::DeregisterEpoch { id: "a".into(), epoch: 1 },
    ] {
        assert_call_violates(call.clone(), outcome_with_status(409), &[]);
        assert_call_violates(call.clone(), outcome_with_status(503), &[]);
        assert_call_violates(call, ok(), &["a call of a replaced process is acknowledged"]);
    }
}

#[test]
fn losing_the_newer_registration_is_a_violation() {
    let gone = ["the new registration is gone"];
    assert_call_violates(Call::HeartbeatEpoch { id: "a".into(), epoch: 2 }, ok(), &[]);
    assert_call_violates(Call::HeartbeatEpoch { id: "a".into(), epoch: 2 }, outcome_with_status(409), &gone);
    assert_call_violates(Call::Get { id: "a".into() }, outcome_with_status(404), &gone);
    assert_call_violates(
        Call::Get { id: "a".into() },
        ok_with(Observation::Instance { content: "x".into(), epoch: 1 }),
        &gone,
    );
}
