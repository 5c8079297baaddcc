//! The scripts of the features that [`LifecycleWorkload`](super::lifecycles::LifecycleWorkload) tests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_cluster::state::{
    Agent, CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, ConsulDetails, HoldReason,
    InstanceSet, NewCheck, NodeId, Probe, ProbeOptions, ProbeProtocol, RecordWrite, Registrar, Seal,
    SetMember, State, Table,
};

use super::{lifecycles::Script, workload::registration};

pub const RECORD: Script = Script { prepare: no_preparation, steps: record_steps, describe: describe_record };
pub const SECRET: Script = Script { prepare: exchange_key, steps: secret_steps, describe: describe_secret };
pub const CONSUL_CHECKS: Script =
    Script { prepare: no_preparation, steps: check_steps, describe: describe_checks };
pub const INSTANCE_SET: Script = Script { prepare: no_preparation, steps: set_steps, describe: describe_set };
pub const HOLD: Script = Script { prepare: no_preparation, steps: hold_steps, describe: describe_hold };

/// Every table except `PastWithdrawals`, which exists only in backups.
const TABLES: [Table; 8] = [
    Table::VersionNotes,
    Table::GeneratedParts,
    Table::CachePurges,
    Table::Sites,
    Table::Sessions,
    Table::Canaries,
    Table::PastCanaries,
    Table::SecretWatches,
];

/// The id of the cluster's encryption key.
const KEY: u64 = 7;

fn no_preparation(_: NodeId) -> Vec<Command> {
    Vec::new()
}

fn item_name(kind: &str, number: usize) -> Arc<str> {
    format!("{kind}-{number}").into()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn record_steps(number: usize, state: &State) -> Vec<(Command, &'static str)> {
    let (table, key) = (TABLES[number % TABLES.len()], item_name("record", number));
    let revision = state.records().get(table, &key).map_or(0, |record| record.revision);
    let put = |value: &'static str| RecordWrite::put(table, key.clone(), value).if_revision(revision);
    let expiring =
        RecordWrite::put(table, item_name("expiring", number), "x").expiring_in(Duration::from_secs(3));
    vec![
        (Command::WriteRecords(vec![put("first"), expiring]), "first"),
        (Command::WriteRecords(vec![put("second")]), "second"),
        (Command::WriteRecords(vec![RecordWrite::remove(table, key.clone())]), ""),
    ]
}

fn describe_record(number: usize, state: &State) -> String {
    let record = state.records().get(TABLES[number % TABLES.len()], &item_name("record", number));
    record.map(|record| text(&record.value)).unwrap_or_default()
}

/// Creates the encryption key unless the cluster has one, and passes that key to `node`.
fn exchange_key(node: NodeId) -> Vec<Command> {
    let changes = [
        Seal::NewKey { key: KEY, node, wraps: vec!["first".into()], expected: 0 },
        Seal::Request { key: KEY, node, public: "public".into() },
        Seal::Grant { key: KEY, node, public: "public".into(), wrap: "granted".into() },
        Seal::Wrap { key: KEY, node, wraps: vec!["own".into()] },
    ];
    changes.map(Command::Seal).into()
}

fn secret_steps(number: usize, state: &State) -> Vec<(Command, &'static str)> {
    let name = item_name("secret", number);
    let expected = Some(state.sealed().values().get(&name).map_or(0, |value| value.revision));
    let put = |value: &'static str| {
        let is_backed_up = number.is_multiple_of(2);
        (
            Command::Seal(Seal::Put {
                key: KEY,
                name: name.clone(),
                bytes: value.into(),
                is_backed_up,
                expected,
            }),
            value,
        )
    };
    vec![put("first"), put("second"), (Command::Seal(Seal::Remove { name: name.clone(), expected }), "")]
}

fn describe_secret(number: usize, state: &State) -> String {
    state
        .sealed()
        .values()
        .get(&item_name("secret", number))
        .map(|value| text(&value.bytes))
        .unwrap_or_default()
}

fn passing_probe(id: &str) -> NewCheck {
    let probe = Probe {
        protocol: ProbeProtocol::Tcp,
        port: 80,
        tls: None,
        interval_ms: 1000,
        timeout_ms: 1000,
        successes: 1,
        failures: 1,
    };
    let definition = CheckDefinition {
        id: id.into(),
        name: String::new(),
        notes: String::new(),
        kind: CheckKind::Probe(probe),
        deregister_after_ms: None,
    };
    NewCheck { definition: definition.into(), status: Some(CheckStatus::Passing) }
}

fn check_steps(number: usize, _: &State) -> Vec<(Command, &'static str)> {
    let id = || item_name("checked", number);
    let agent = Some(Agent::Client { node: "n1".to_owned(), host: "10.0.0.1".to_owned() });
    let register = CheckChange::RegisterAtAgent {
        registration: registration(&id(), Duration::ZERO),
        registrar: None,
        checks: vec![passing_probe("a")],
        keeps_others: false,
        details: Box::new(ConsulDetails { agent, ..ConsulDetails::default() }),
    };
    let add = CheckChange::AddWithOptions {
        id: id(),
        registrar: None,
        check: passing_probe("b"),
        options: ProbeOptions::default(),
    };
    let (status, output) = (CheckStatus::Critical, "refused".to_owned());
    let changes = [
        (register, "a Passing"),
        (CheckChange::Report { id: id(), epoch: None, check: "a".into(), status, output }, "a Critical"),
        (add, "a Critical, b Passing"),
        (CheckChange::Remove { id: id(), check: "a".into() }, "b Passing"),
        (CheckChange::Maintain { id: id(), note: Some("repair".into()) }, "b Passing, repair"),
        (CheckChange::Deregister { id: id() }, ""),
    ];
    changes.map(|(change, description)| (Command::Check(change), description)).into()
}

fn describe_checks(number: usize, state: &State) -> String {
    let Some(health) = state.registry().listed(&item_name("checked", number)) else { return String::new() };
    let checks = health.checks().iter().map(|check| format!("{} {:?}", check.definition.id, check.status));
    checks.chain(health.note.as_deref().map(str::to_owned)).collect::<Vec<_>>().join(", ")
}

fn set_steps(number: usize, _: &State) -> Vec<(Command, &'static str)> {
    let replace = |ports: &'static str| {
        let member = || SetMember { weight: 1, metadata: BTreeMap::new(), tags: Vec::new() };
        let members =
            ports.split_whitespace().map(|port| (format!("member-{number}:{port}"), member())).collect();
        let set = InstanceSet { name: item_name("set", number), members };
        (Command::ReplaceInstances { set, registrar: None }, ports)
    };
    ["1", "1 2 3", "3 4", ""].map(replace).into()
}

fn describe_set(number: usize, state: &State) -> String {
    let name = item_name("set", number);
    let ports = state.registry().of_service(&name).map(|member| member.address.split_once(':').unwrap().1);
    ports.collect::<Vec<_>>().join(" ")
}

fn hold_steps(number: usize, state: &State) -> Vec<(Command, &'static str)> {
    let (id, reason) = (|| item_name("held", number), HoldReason::Disabled);
    let registration = || registration(&id(), Duration::ZERO);
    let registrar =
        Registrar { name: "team".into(), instances_max: 1000, bytes_max: 1 << 20, is_checked: false };
    let command = Box::new(Command::RegisterLimited { registration: registration(), registrar });
    let register_once = Command::Once { key: id(), fingerprint: [0; 16], command };
    let epoch = state.registry().get(&id()).map_or(0, |instance| instance.epoch);
    vec![
        (register_once.clone(), "enabled"),
        (Command::HoldBack { id: id(), reason, for_ms: None, at_ms: 0 }, "disabled"),
        (Command::Release { id: id(), reason }, "enabled"),
        (Command::DeregisterEpoch { id: id(), epoch }, ""),
        // A retry with the same idempotency key must not register the instance again.
        (register_once, ""),
        (Command::Register(registration()), "enabled"),
        (Command::Deregister { id: id() }, ""),
    ]
}

fn describe_hold(number: usize, state: &State) -> String {
    let instance = state.registry().get(&item_name("held", number));
    instance.map_or("", |instance| instance.held.map_or("enabled", |hold| hold.reason.word())).to_owned()
}
