//! Tests of the effect of each command on the state.

use std::collections::BTreeMap;

use super::*;

fn register(id: &str, ttl_ms: u64) -> Command {
    Command::Register(Registration {
        id: id.into(),
        name: "api".into(),
        address: "10.0.0.1:80".to_owned(),
        ttl_ms,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: Vec::new(),
    })
}

fn heartbeat(id: &str, epoch: u64, age_ms: u64) -> Heartbeat {
    Heartbeat { id: id.into(), epoch, age_ms }
}

fn put_document_command(content: &str, expected: Option<u64>) -> Command {
    Command::PutDocument(NewDocument { expected, content: content.into(), by: "a test".to_owned(), at_ms: 0 })
}

fn admit_node(incarnation: u64, id: Option<NodeId>) -> Command {
    Command::AdmitNode(NewNode { name: format!("n{incarnation}"), incarnation, id })
}

fn state_after(commands: impl IntoIterator<Item = Command>) -> State {
    let mut state = State::default();
    commands.into_iter().for_each(|command| {
        state.apply(command, 0, &mut Vec::new());
    });
    state
}

/// Advances the replicated clock and returns the ids of the instances that expired.
fn tick(state: &mut State, elapsed_ms: u64, heartbeats: Vec<Heartbeat>) -> Vec<String> {
    let mut changes = Vec::new();
    state.apply(Command::Tick { elapsed_ms, heartbeats }, 0, &mut changes);
    let expired = changes.into_iter().map(|change| match change.kind {
        ChangeKind::Expired(instance) => instance.id.to_string(),
        other => panic!("a tick made {other:?}"),
    });
    expired.collect()
}

#[test]
fn an_instance_expires_once_its_ttl_has_passed_and_not_before() {
    let mut state = state_after([register("a", 1500), register("b", 1500), register("for-ever", 0)]);
    assert_eq!(tick(&mut state, 1499 + EXPIRY_GRACE_MS, vec![]), [""; 0]);
    assert_eq!(tick(&mut state, 1, vec![]), ["a", "b"]);
    assert_eq!(tick(&mut state, 2000, vec![]), [""; 0]);
    assert_eq!(state.registry().len(), 1);
}

#[test]
fn a_tick_moves_the_clock_by_two_periods_at_most() {
    let mut state = state_after([register("a", ELAPSED_MS_MAX + 1 - EXPIRY_GRACE_MS)]);
    assert_eq!(tick(&mut state, u64::MAX, vec![]), [""; 0]);
    assert_eq!(tick(&mut state, 1, vec![]), ["a"]);
}

#[test]
fn a_ttl_starts_at_the_registration_and_not_at_the_last_tick() {
    let mut state = State::default();
    state.apply(register("a", 1000), 900, &mut Vec::new());
    assert_eq!(tick(&mut state, 1899, vec![]), [""; 0]);
    assert_eq!(tick(&mut state, EXPIRY_GRACE_MS, vec![]), [""; 0]);
    assert_eq!(tick(&mut state, 1, vec![]), ["a"]);
}

#[test]
fn a_heartbeat_renews_the_ttl_from_its_arrival_time() {
    let mut state = state_after([register("a", 1500)]);
    assert_eq!(tick(&mut state, 1000, vec![heartbeat("a", 1, 400)]), [""; 0]);
    assert_eq!(state.expires_in_ms("a"), Some(1100));
    assert_eq!(tick(&mut state, 0, vec![heartbeat("a", 1, 900)]), [""; 0]);
    assert_eq!(state.expires_in_ms("a"), Some(1100), "a heartbeat never shortens a deadline");
    assert_eq!(
        tick(&mut state, 2000, vec![heartbeat("a", 1, 0)]),
        [""; 0],
        "a heartbeat comes before the expiry"
    );
}

#[test]
fn a_heartbeat_restarts_the_instance_ttl_even_if_the_cluster_clock_does_not_advance() {
    let mut state = state_after([register("a", 1500)]);
    let tick = Command::Tick { elapsed_ms: 0, heartbeats: vec![heartbeat("a", 1, 100)] };
    state.apply(tick, 900, &mut Vec::new());
    assert_eq!(state.expires_in_ms("a"), Some(900 - 100 + 1500));
}

#[test]
fn a_heartbeat_delivered_within_the_grace_period_prevents_expiry() {
    let mut state = state_after([register("a", 1500)]);
    assert_eq!(tick(&mut state, 1500, vec![]), [""; 0]);
    assert_eq!(tick(&mut state, EXPIRY_GRACE_MS, vec![heartbeat("a", 1, EXPIRY_GRACE_MS)]), [""; 0]);
    assert_eq!(state.expires_in_ms("a"), Some(1500 - EXPIRY_GRACE_MS));
}

#[test]
fn a_heartbeat_of_an_earlier_registration_renews_nothing() {
    let mut state = state_after([register("a", 1500), register("a", 1500)]);
    assert_eq!(tick(&mut state, 1000, vec![heartbeat("a", 1, 0), heartbeat("unknown", 1, 0)]), [""; 0]);
    assert_eq!(state.expires_in_ms("a"), Some(500));
    assert_eq!(tick(&mut state, 500 + EXPIRY_GRACE_MS, vec![heartbeat("a", 1, 0)]), ["a"]);
}

#[test]
fn deregistering_an_old_epoch_does_not_remove_the_new_registration() {
    let mut state = state_after([register("a", 1500), register("a", 1500)]);
    let mut deregister =
        |epoch| state.apply(Command::DeregisterEpoch { id: "a".into(), epoch }, 0, &mut Vec::new());
    let replaced = Refusal::Replaced { id: "a".into(), epoch: 2 };
    assert_eq!(deregister(1), Outcome::Refused(replaced));
    let unknown = Outcome::Refused(Refusal::UnknownInstance { id: "a".into() });
    assert_eq!(deregister(3), unknown, "a backup was restored");
    assert_eq!(deregister(2), Outcome::Deregistered { index: 3 });
    assert_eq!(deregister(2), unknown);
}

#[test]
fn a_traffic_hold_on_an_instance_survives_reregistration_until_expired_or_released() {
    let mut state = state_after([Command::RaiseFormat { to: FORMAT }, register("a", 0), register("b", 0)]);
    let reason = HoldReason::Disabled;
    let hold = |id: &str, for_ms| Command::HoldBack { id: id.into(), reason, for_ms, at_ms: 7_000_000 };
    let endpoints = |state: &State| -> Vec<String> {
        state.registry().endpoints_of("api").map(|(instance, _)| instance.id.to_string()).collect()
    };
    let mut changes = Vec::new();
    assert_eq!(state.apply(hold("a", Some(1500)), 0, &mut changes), Outcome::Held { index: 4 });
    assert!(matches!(&changes[..], [Change { index: 4, kind: ChangeKind::Updated { .. } }]));
    let held = state.registry().get("a").unwrap().held;
    assert_eq!(held, Some(Hold { reason, until_ms: Some(7_001_500) }));
    state.apply(Command::Deregister { id: "a".into() }, 0, &mut changes);
    state.apply(register("a", 0), 0, &mut changes);
    assert_eq!(endpoints(&state), ["b"]);
    let bytes = encode_state(&state.freeze());
    assert_eq!(decode_state(&bytes), Ok(state.clone()));
    state.apply(Command::Tick { elapsed_ms: 1500, heartbeats: vec![] }, 0, &mut changes);
    assert_eq!(endpoints(&state), ["a", "b"]);

    state.apply(hold("a", None), 0, &mut changes);
    state.apply(Command::Deregister { id: "a".into() }, 0, &mut changes);
    let release = || Command::Release { id: "a".into(), reason };
    assert!(
        matches!(state.apply(release(), 0, &mut changes), Outcome::Held { .. }),
        "an unregistered id can be released"
    );
    let unknown = Outcome::Refused(Refusal::UnknownInstance { id: "a".into() });
    assert_eq!(state.apply(release(), 0, &mut changes), unknown);
    assert_eq!(state.apply(hold("a", None), 0, &mut changes), unknown);
}

#[test]
fn an_instance_whose_address_is_reused_gets_no_traffic_until_its_next_heartbeat() {
    let register = |id: &str, name: &str, address: &str, ttl_ms| {
        let Command::Register(registration) = register(id, ttl_ms) else { unreachable!() };
        Command::Register(Registration { name: name.into(), address: address.to_owned(), ..registration })
    };
    let mut state = state_after([
        Command::RaiseFormat { to: FORMAT },
        register("static", "static", "10.0.0.1:80", 0),
        register("hello", "hello", "10.0.0.1:80", 9000),
        register("hello-2", "hello", "10.0.0.1:80", 9000),
        register("other", "other", "10.0.0.1:8", 9000),
    ]);
    let held = |state: &State| -> Vec<String> {
        let held = state.registry().iter().filter(|instance| instance.held.is_some());
        held.map(|instance| instance.id.to_string()).collect()
    };
    assert_eq!(held(&state), [""; 0], "instances of one service may share an address");
    let apply = |state: &mut State, command, since_tick_ms| {
        let mut changes = Vec::new();
        state.apply(command, since_tick_ms, &mut changes);
        changes.len()
    };
    assert_eq!(apply(&mut state, register("time", "time", "10.0.0.1:80", 9000), 500), 3);
    assert_eq!(held(&state), ["hello", "hello-2"], "an instance without a TTL is not held");
    assert_eq!(apply(&mut state, register("time", "time", "10.0.0.1:80", 9000), 600), 1);
    let tick = |heartbeats| Command::Tick { elapsed_ms: 1000, heartbeats };
    assert_eq!(
        apply(&mut state, tick(vec![heartbeat("hello", 3, 500)]), 0),
        0,
        "the heartbeat predates the hold"
    );
    assert_eq!(apply(&mut state, tick(vec![heartbeat("hello", 3, 500)]), 0), 1);
    assert_eq!(held(&state), ["hello-2"]);
    // Registering again excludes other instances only if the instance had lost its address.
    assert_eq!(apply(&mut state, register("time", "time", "10.0.0.1:80", 9000), 0), 1);
    apply(&mut state, register("hello-2", "hello", "10.0.0.1:80", 9000), 0);
    assert_eq!(held(&state), ["time"]);
    let bytes = encode_state(&state.freeze());
    assert_eq!(decode_state(&bytes), Ok(state));
}

#[test]
fn registering_the_same_id_replaces_the_instance() {
    let mut state = state_after([register("a", 1500)]);
    let Command::Register(registration) = register("a", 0) else { unreachable!() };
    let moved = Registration { name: "web".into(), ..registration };
    let outcome = state.apply(Command::Register(moved), 0, &mut Vec::new());
    let Outcome::Registered { instance, created: false, expires_in_ms: None } = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((&*instance.name, instance.epoch), ("web", 2));
    assert_eq!(state.registry().of_service("api").count(), 0);
    assert_eq!(state.registry().of_service("web").count(), 1);
    assert_eq!(tick(&mut state, 2000, vec![]), [""; 0], "the old deadline is removed");
}

fn activate(state: &mut State, content: &str, expected: Option<u64>) -> Outcome {
    match state.apply(put_document_command(content, expected), 0, &mut Vec::new()) {
        Outcome::Staged { version } => state.apply(Command::ActivateDocument { version }, 0, &mut Vec::new()),
        other => other,
    }
}

#[test]
fn the_newest_64_versions_are_kept() {
    let mut state = State::default();
    for version in 1..=70 {
        activate(&mut state, &format!("document {version}"), None);
    }
    let versions: Vec<_> = state.documents().iter().map(|document| document.version).collect();
    assert_eq!(versions, (7..=70).collect::<Vec<_>>());
    let rollback = |to| Command::RollbackDocument { to, expected: None, by: String::new(), at_ms: 0 };
    let refused = Refusal::UnknownVersion { version: 6, oldest: 7, newest: 70 };
    assert_eq!(state.apply(rollback(6), 0, &mut Vec::new()), Outcome::Refused(refused));
    let outcome = state.apply(rollback(7), 0, &mut Vec::new());
    assert_eq!(outcome, Outcome::Staged { version: 71 });
    state.apply(Command::ActivateDocument { version: 71 }, 0, &mut Vec::new());
    assert_eq!(&*state.documents().current().unwrap().content, "document 7");
}

#[test]
fn a_documents_hash_is_retained_after_it_leaves_the_history() {
    let sha256 = |state: &State| state.documents().current().unwrap().sha256.clone();
    let mut state = State::default();
    activate(&mut state, "before the format", None);
    let before = sha256(&state);
    state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
    activate(&mut state, "first", None);
    let first = sha256(&state);
    for version in 3..=200 {
        activate(&mut state, &format!("document {version}"), None);
    }
    let bytes = encode_state(&state.freeze());
    let state = decode_state(&bytes).unwrap();
    let known = [&before, &first, &"0".repeat(64)].map(|sha256| state.documents().last_version_of(sha256));
    assert_eq!(known, [Some(1), Some(2), None]);
}

#[test]
fn a_document_is_refused_if_the_expected_version_is_stale() {
    let mut state = State::default();
    activate(&mut state, "one", Some(0));
    activate(&mut state, "two", Some(1));
    let refused = |expected| Outcome::Refused(Refusal::StaleDocument { current: 2, expected });
    assert_eq!(state.apply(put_document_command("three", Some(1)), 0, &mut Vec::new()), refused(1));
    assert_eq!(state.apply(put_document_command("two", Some(0)), 0, &mut Vec::new()), refused(0));
    let unchanged = Outcome::Documented { version: 2, changed: false };
    let mut changes = Vec::new();
    assert_eq!(state.apply(put_document_command("two", Some(2)), 0, &mut changes), unchanged);
    assert_eq!(changes, []);
    let changed = Outcome::Documented { version: 3, changed: true };
    assert_eq!(activate(&mut state, "three", Some(2)), changed);
}

#[test]
fn a_staged_document_runs_once_it_is_activated_and_never_if_it_is_refused() {
    let mut state = state_after([put_document_command("one", None)]);
    assert_eq!(state.documents().current_version(), 0);
    assert_eq!(state.documents().activation_status(1), ActivationStatus::Staged);
    let mut apply = |command| state.apply(command, 0, &mut Vec::new());
    assert_eq!(apply(put_document_command("two", None)), Outcome::Refused(Refusal::Staging { version: 1 }));
    let reason = "n2: the port is in use".to_owned();
    let refuse = |version| Command::RefuseDocument { version, reason: reason.clone() };
    assert_eq!(apply(refuse(2)), Outcome::Refused(Refusal::NotStaged { version: 2 }));
    assert_eq!(apply(refuse(1)), Outcome::Documented { version: 1, changed: true });
    let activate = |version| Command::ActivateDocument { version };
    assert_eq!(apply(activate(1)), Outcome::Refused(Refusal::NotStaged { version: 1 }));
    assert_eq!(
        apply(put_document_command("two", Some(0))),
        Outcome::Staged { version: 2 },
        "version numbers are not reused"
    );
    assert_eq!(apply(activate(2)), Outcome::Documented { version: 2, changed: true });
    assert_eq!(state.documents().activation_status(1), ActivationStatus::Refused { reason });
    assert_eq!(state.documents().activation_status(2), ActivationStatus::Activated);
    assert_eq!(state.documents().current_version(), 2);
}

#[test]
fn a_retry_with_an_idempotency_key_returns_the_first_outcome() {
    let once = |key: &str, print: u8, command| Command::Once {
        key: key.into(),
        fingerprint: [print; 16],
        command: Box::new(command),
    };
    let mut state = State::default();
    let first = state.apply(once("k", 1, register("a", 1500)), 0, &mut Vec::new());
    tick(&mut state, 1000, vec![heartbeat("a", 1, 0)]);
    let mut changes = Vec::new();
    assert_eq!(state.apply(once("k", 1, register("a", 1500)), 0, &mut changes), first);
    assert_eq!(changes, []);
    let reused = state.apply(once("k", 2, register("b", 0)), 0, &mut changes);
    assert_eq!(reused, Outcome::Refused(Refusal::KeyReused));
    assert_eq!(state.registry().len(), 1);
    state.apply(Command::Deregister { id: "a".into() }, 0, &mut Vec::new());
    assert_eq!(
        state.apply(once("k", 1, register("a", 1500)), 0, &mut changes),
        first,
        "the retry returns the cached outcome"
    );
    assert!(state.registry().is_empty());
}

#[test]
fn the_idempotency_cache_omits_tags_but_a_retried_registration_still_returns_them() {
    let Command::Register(registration) = register("a", 0) else { unreachable!() };
    let registration = Registration { tags: vec!["x".repeat(10_000)], ..registration };
    let registrar = Registrar { name: "shop".into(), instances_max: 1, bytes_max: 20_000, is_checked: true };
    let mut state = state_after([Command::RaiseFormat { to: FORMAT }]);
    let mut once = |key: &str| {
        let command =
            Command::RegisterLimited { registration: registration.clone(), registrar: registrar.clone() };
        let command = Command::Once { key: key.into(), fingerprint: [1; 16], command: Box::new(command) };
        state.apply(command, 0, &mut Vec::new())
    };
    let first = once("k0");
    for number in 1..100 {
        once(&format!("k{number}"));
    }
    assert_eq!(once("k0"), first);
    let bytes = encode_state(&state.freeze());
    assert!(bytes.len() < 20_000, "{} bytes", bytes.len());
    assert_eq!(decode_state(&bytes), Ok(state));
}

#[test]
fn loopback_instances_from_before_the_upgrade_may_register_again() {
    let at = |id: &str, address: &str| match register(id, 0) {
        Command::Register(registration) => {
            Command::Register(Registration { address: address.to_owned(), ..registration })
        }
        _ => unreachable!(),
    };
    let near = ["127.0.0.1:1", "localhost:1", "[::1]:1"];
    let mut state = state_after(near.iter().map(|address| at(address, address)));
    let raise = || Command::RaiseFormat { to: FORMAT };
    let gone = |id: &str| Command::Deregister { id: id.into() };
    for command in [at("far", "10.0.0.1:1"), raise(), at("new", "127.0.0.1:2"), raise(), gone(near[0])] {
        state.apply(command, 0, &mut Vec::new());
    }
    let name = state.registry().get("far").unwrap().name.clone();
    let state = decode_state(&encode_state(&state.freeze()));
    let state = state.unwrap();
    assert!(near.iter().all(|address| state.is_legacy_loopback(&name, address)));
    assert!(!["10.0.0.1:1", "127.0.0.1:2"].iter().any(|address| state.is_legacy_loopback(&name, address)));
    assert!(!state.is_legacy_loopback("another", near[0]));
}

#[test]
fn a_node_id_is_assigned_only_once() {
    let mut state = state_after([admit_node(10, Some(1)), admit_node(20, Some(3))]);
    let mut admit_node = |incarnation, id| state.apply(admit_node(incarnation, id), 0, &mut Vec::new());
    assert_eq!(admit_node(10, None), Outcome::Admitted { node: 1 }, "the same incarnation keeps its id");
    assert_eq!(admit_node(30, None), Outcome::Admitted { node: 4 });
    for node in [0, 1, 3, 4] {
        assert_eq!(admit_node(40, Some(node)), Outcome::Refused(Refusal::UsedNode { node }));
    }
    assert_eq!(admit_node(50, Some(NodeId::MAX)), Outcome::Admitted { node: NodeId::MAX });
    assert_eq!(admit_node(60, None), Outcome::Refused(Refusal::UsedNode { node: NodeId::MAX }));
}

#[test]
fn the_id_of_a_retired_node_is_never_reused() {
    let mut state = state_after([admit_node(10, Some(1)), admit_node(20, Some(2))]);
    let mut retire = |node| state.apply(Command::RetireNode { node }, 0, &mut Vec::new());
    assert_eq!(retire(2), Outcome::Retired { node: 2 });
    assert_eq!(retire(2), Outcome::Retired { node: 2 });
    assert_eq!(retire(3), Outcome::Refused(Refusal::UnknownNode { node: 3 }));
    assert!(state.members().is_retired(2) && !state.members().is_retired(1));
    assert_eq!(state.apply(admit_node(30, None), 0, &mut Vec::new()), Outcome::Admitted { node: 3 });
}
