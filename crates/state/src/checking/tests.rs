//! Tests of how health checks expire and how they affect their instances.

use std::collections::BTreeMap;

use CheckStatus::{Critical, Passing, Warning};

use super::super::{
    ChangeKind, CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, Heartbeat, HoldReason,
    Instance, NewCheck, Outcome, Probe, ProbeProtocol, Refusal, Registrar, Registration, RestoreStep, State,
    TAGGED_ADDRESSES_SINCE, TaggedAddresses,
};

fn new_state() -> State {
    let mut state = State::default();
    state.apply(Command::RaiseFormat { to: 6 }, 0, &mut Vec::new());
    state
}

fn ttl_check(id: &str, ttl_ms: u64, deregister_after_ms: Option<u64>) -> NewCheck {
    let (name, notes, kind) = (String::new(), String::new(), CheckKind::Ttl(ttl_ms));
    NewCheck {
        definition: CheckDefinition { id: id.into(), name, notes, kind, deregister_after_ms }.into(),
        status: None,
    }
}

fn register_command_with_quota(id: &str, registrar: Option<Registrar>, checks: Vec<NewCheck>) -> Command {
    let (address, metadata, tags) = ("127.0.0.1:80".into(), BTreeMap::new(), Vec::new());
    let registration =
        Registration { id: id.into(), name: "api".into(), address, ttl_ms: 0, weight: 1, metadata, tags };
    Command::Check(CheckChange::Register { registration, registrar, checks, keeps_others: true })
}

fn register_command(checks: Vec<NewCheck>) -> Command {
    register_command_with_quota("a", None, checks)
}

fn status_report_command(check: &str, status: CheckStatus) -> Command {
    Command::Check(CheckChange::Report {
        id: "a".into(),
        epoch: None,
        check: check.into(),
        status,
        output: String::new(),
    })
}

fn tick_command(heartbeats: Vec<Heartbeat>) -> Command {
    Command::Tick { elapsed_ms: 1000, heartbeats }
}

/// Applies a command and returns the kinds of its changes. Also asserts that the state survives a snapshot
/// round trip.
#[track_caller]
fn apply_and_list_changes(state: &mut State, command: Command) -> Vec<&'static str> {
    let mut changes = Vec::new();
    let outcome = state.apply(command, 0, &mut changes);
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    assert_eq!(crate::decode_state(&crate::encode_state(&state.freeze())).as_ref(), Ok(&*state));
    let name = |kind: &ChangeKind| match kind {
        ChangeKind::Registered(_) => "registered",
        ChangeKind::Updated { now, .. } if now.held.is_some() => "held",
        ChangeKind::Updated { .. } => "serves",
        ChangeKind::Deregistered(_) => "deregistered",
        ChangeKind::Expired(_) => "expired",
        ChangeKind::Checked(_) => "checked",
        _ => "other",
    };
    changes.iter().map(|change| name(&change.kind)).collect()
}

fn advance_seconds(state: &mut State, seconds: usize) -> Vec<&'static str> {
    (0..seconds).flat_map(|_| apply_and_list_changes(state, tick_command(Vec::new()))).collect()
}

/// Returns the check status of instance `a`, and whether the instance gets requests.
fn status_and_is_routable(state: &State) -> (Option<CheckStatus>, bool) {
    let registry = state.registry();
    (registry.listed("a").map(|listed| listed.status()), registry.endpoints_of("api").count() > 0)
}

#[test]
fn a_health_check_starts_critical_expires_after_its_ttl_and_recovers_on_a_passing_report() {
    let mut state = new_state();
    assert_eq!(
        apply_and_list_changes(&mut state, register_command(vec![ttl_check("c", 2000, None)])),
        ["registered"]
    );
    assert_eq!(status_and_is_routable(&state), (Some(Critical), false));
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Passing)), ["serves"]);
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Passing)), [""; 0]);
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Warning)), ["checked"]);
    assert_eq!(
        apply_and_list_changes(&mut state, register_command(vec![ttl_check("c", 2000, None)])),
        ["serves"]
    );
    assert_eq!(status_and_is_routable(&state), (Some(Warning), true), "a new registration keeps the status");
    assert_eq!((advance_seconds(&mut state, 2), advance_seconds(&mut state, 100)), (vec![], vec!["expired"]));
    assert_eq!((status_and_is_routable(&state), state.registry().len()), ((Some(Critical), false), 0));
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Critical)), [""; 0]);
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Passing)), ["registered"]);
    assert_eq!(
        (status_and_is_routable(&state), state.expires_in_ms("a")),
        ((Some(Passing), true), Some(2000))
    );
}

#[test]
fn an_instance_that_is_critical_for_too_long_is_removed() {
    let mut state = new_state();
    apply_and_list_changes(&mut state, register_command(vec![ttl_check("c", 5000, Some(1000))]));
    assert_eq!(advance_seconds(&mut state, 4), [""; 0], "a new check has one TTL for its first report");
    apply_and_list_changes(&mut state, status_report_command("c", Critical));
    assert_eq!(advance_seconds(&mut state, 3), ["deregistered"]);
    apply_and_list_changes(&mut state, register_command(vec![ttl_check("c", 1000, Some(3000))]));
    apply_and_list_changes(&mut state, status_report_command("c", Passing));
    assert_eq!(
        (advance_seconds(&mut state, 5), advance_seconds(&mut state, 1)),
        (vec!["expired"], vec!["checked"])
    );
    assert_eq!(state.registry(), new_state().registry());
}

#[test]
fn each_check_has_its_own_ttl() {
    let mut state = new_state();
    apply_and_list_changes(
        &mut state,
        register_command(vec![ttl_check("first", 60_000, None), ttl_check("second", 2000, None)]),
    );
    apply_and_list_changes(&mut state, status_report_command("first", Passing));
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("second", Passing)), ["serves"]);
    let listed = state.registry().listed("a").unwrap();
    let id = listed.check("second").unwrap().heartbeat_id(&listed.instance.id);
    let heartbeat = Heartbeat { id, epoch: listed.instance.epoch, age_ms: 0 };
    assert!(state.registry().takes(&heartbeat));
    for _ in 0..5 {
        assert_eq!(apply_and_list_changes(&mut state, tick_command(vec![heartbeat.clone()])), [""; 0]);
    }
    assert_eq!((advance_seconds(&mut state, 2), advance_seconds(&mut state, 1)), (vec![], vec!["held"]));
    let remove = Command::Check(CheckChange::Remove { id: "a".into(), check: "second".into() });
    assert_eq!(apply_and_list_changes(&mut state, remove), ["serves"]);
}

#[test]
fn an_instance_with_an_expired_health_check_counts_towards_the_quota_but_frees_its_check_id() {
    let mut state = new_state();
    let by = || Some(Registrar { name: "shop".into(), instances_max: 1, bytes_max: 100, is_checked: true });
    apply_and_list_changes(
        &mut state,
        register_command_with_quota("a", by(), vec![ttl_check("c", 1000, None)]),
    );
    assert_eq!(advance_seconds(&mut state, 2), ["expired"]);
    for (command, refusal) in [
        (
            register_command_with_quota("b", by(), vec![]),
            Refusal::TooManyInstances { registrar: "shop".into(), max: 1 },
        ),
        (
            register_command_with_quota("a", by(), vec![ttl_check(&"c".repeat(99), 1, None)]),
            Refusal::TooManyBytes { registrar: "shop".into(), max: 100 },
        ),
        (
            register_command((0..8).map(|id| ttl_check(&id.to_string(), 1, None)).collect()),
            Refusal::TooManyChecks { max: 8 },
        ),
    ] {
        assert_eq!(state.apply(command, 0, &mut Vec::new()), Outcome::Refused(refusal));
    }
    apply_and_list_changes(&mut state, status_report_command("c", Passing));
    assert!(state.registry().is_checked("a"), "it is revived as it was registered");
    let successor = || register_command_with_quota("b", None, vec![ttl_check("c", 1, None)]);
    let taken = Outcome::Refused(Refusal::CheckTaken { check: "c".into() });
    assert_eq!(state.apply(successor(), 0, &mut Vec::new()), taken);
    assert_eq!(advance_seconds(&mut state, 2), ["expired"]);
    assert_eq!(apply_and_list_changes(&mut state, successor()), ["registered"]);
}

#[test]
fn deregistration_ends_maintenance_but_not_an_operators_disable() {
    let mut state = new_state();
    let maintain = || Command::Check(CheckChange::Maintain { id: "a".into(), note: Some("why".into()) });
    let disable = Command::HoldBack { id: "a".into(), reason: HoldReason::Disabled, for_ms: None, at_ms: 0 };
    apply_and_list_changes(&mut state, register_command(vec![]));
    for (holds, afterwards) in [(vec![maintain()], Passing), (vec![disable, maintain()], Critical)] {
        for command in holds.into_iter().chain([register_command(vec![])]) {
            apply_and_list_changes(&mut state, command);
        }
        assert_eq!(status_and_is_routable(&state), (Some(Critical), false));
        apply_and_list_changes(&mut state, Command::Check(CheckChange::Deregister { id: "a".into() }));
        apply_and_list_changes(&mut state, register_command(vec![]));
        assert_eq!(status_and_is_routable(&state).0, Some(afterwards));
    }
}

#[test]
fn a_failed_instance_is_not_revived_by_another_service_at_its_address() {
    let protocol = ProbeProtocol::Tcp;
    let probe =
        Probe { protocol, port: 80, tls: None, interval_ms: 1000, timeout_ms: 1, successes: 0, failures: 0 };
    let definition =
        CheckDefinition { kind: CheckKind::Probe(probe), ..(*ttl_check("c", 1, None).definition).clone() };
    let probed = || register_command(vec![NewCheck { definition: definition.clone().into(), status: None }]);
    let other = |id: &str| {
        let (address, metadata, tags) = ("127.0.0.1:80".into(), BTreeMap::new(), Vec::new());
        Command::Register(Registration {
            id: id.into(),
            name: id.into(),
            address,
            ttl_ms: 0,
            weight: 1,
            metadata,
            tags,
        })
    };
    let mut state = new_state();
    for (commands, serves) in [
        (vec![probed(), other("sibling")], true),
        (vec![status_report_command("c", Critical), other("successor")], false),
        (vec![probed()], true),
    ] {
        for command in commands.into_iter().chain([status_report_command("c", Passing)]) {
            apply_and_list_changes(&mut state, command);
        }
        assert_eq!(status_and_is_routable(&state).1, serves);
    }
}

#[test]
fn a_restored_instance_has_its_checks() {
    let (mut old, mut state) = (new_state(), new_state());
    apply_and_list_changes(&mut old, register_command(vec![ttl_check("c", 2000, None)]));
    let instances =
        old.registry().iter().map(|instance| Instance { held: None, ..(**instance).clone() }).collect();
    let checks = old.registry().all_checks().map(|(id, checks)| (id.clone(), checks.clone())).collect();
    let finish = RestoreStep::Finish { instances: 1, versions: 0, index: 9 };
    let steps = [
        RestoreStep::Begin { force: false },
        RestoreStep::Instances(instances),
        RestoreStep::Checks(checks),
        finish,
    ];
    for (part, step) in (0..).zip(steps) {
        apply_and_list_changes(&mut state, Command::Restore { restore: 1, part, step });
    }
    assert_eq!(status_and_is_routable(&state), (Some(Critical), false));
    assert_eq!(apply_and_list_changes(&mut state, status_report_command("c", Passing)), ["serves"]);
}

#[test]
fn tagged_addresses_survive_snapshots_and_a_restore() {
    let (mut old, mut state) = (new_state(), new_state());
    for one in [&mut old, &mut state] {
        one.apply(Command::RaiseFormat { to: TAGGED_ADDRESSES_SINCE }, 0, &mut Vec::new());
    }
    let mut addresses = TaggedAddresses::default();
    addresses.service.insert("wan".into(), ("192.0.2.1".into(), 80));
    let Command::Check(CheckChange::Register { registration, .. }) = register_command(Vec::new()) else {
        panic!("the command is not a registration")
    };
    let register = CheckChange::RegisterWithAddresses {
        registration,
        registrar: None,
        checks: Vec::new(),
        keeps_others: false,
        details: Box::default(),
        addresses: Box::new(addresses.clone()),
    };
    apply_and_list_changes(&mut old, Command::Check(register));
    let details = old.registry().consul_details();
    let steps = [
        RestoreStep::Begin { force: false },
        RestoreStep::Instances(old.registry().iter().map(|instance| (**instance).clone()).collect()),
        RestoreStep::ConsulDetails(details.clone()),
        RestoreStep::TaggedAddresses(TaggedAddresses::extract(&details)),
        RestoreStep::Finish { instances: 1, versions: 0, index: 9 },
    ];
    for (part, step) in (0..).zip(steps) {
        apply_and_list_changes(&mut state, Command::Restore { restore: 1, part, step });
    }
    assert_eq!(state.registry().consul_details()[0].1.tagged_addresses, addresses);
}
