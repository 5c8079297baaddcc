//! Checks that the cost of applying a command does not grow with the number of registered instances. A slow
//! command would delay all writes, because one thread applies them.
//!
//! Valgrind counts the instructions, so that the result does not depend on the machine's load.

use std::{collections::BTreeMap, env, fs, process, sync::Arc};

use gogate_cluster::state::{
    CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, FORMAT, Heartbeat, HoldReason, NewCheck,
    NewNode, Outcome, Registrar, Registration, State,
};

/// The numbers of instances that are compared. A scan would cost 16 times as much in the larger registry.
const REGISTRY_SIZES: [usize; 2] = [100, 1_600];
/// The allowed cost ratio between the large and the small registry. It leaves a margin for deeper trees.
const COST_RATIO_MAX: f64 = 2.0;
const REPETITIONS: usize = 20;

/// Builds a command about the instance with the given number.
type CommandBuilder = fn(&State, usize) -> Command;

/// The commands to measure, ordered so that each finds the instances that it needs.
const MEASURED_COMMANDS: [(&str, CommandBuilder); 14] = [
    ("register at the shared address", |_, number| {
        Command::Register(registration("shared", number, SHARED_ADDRESS))
    }),
    ("register at a new address", |_, number| {
        Command::Register(registration("own", number, &format!("own:{}", number + 1)))
    }),
    ("replace", |_, number| Command::Register(registration("old", number, SHARED_ADDRESS))),
    ("register with a quota", |_, number| Command::RegisterLimited {
        registration: registration("limited", number, SHARED_ADDRESS),
        registrar: unlimited_registrar(),
    }),
    ("register with a check", |_, number| register_with_check("checked", number)),
    ("tick", |_, _| Command::Tick { elapsed_ms: 1, heartbeats: Vec::new() }),
    ("heartbeat", |state, number| {
        let id = numbered_id("old", number);
        let epoch = state.registry().get(&id).unwrap().epoch;
        Command::Tick { elapsed_ms: 1, heartbeats: vec![Heartbeat { id, epoch, age_ms: 0 }] }
    }),
    ("report a check", |_, number| {
        Command::Check(CheckChange::Report {
            id: numbered_id("checked", number),
            epoch: None,
            check: numbered_id("check-of-checked", number),
            status: CheckStatus::Warning,
            output: String::new(),
        })
    }),
    ("disable", |_, number| Command::HoldBack {
        id: numbered_id("old", number),
        reason: HoldReason::Disabled,
        for_ms: Some(60_000),
        at_ms: 0,
    }),
    ("enable", |_, number| Command::Release { id: numbered_id("old", number), reason: HoldReason::Disabled }),
    ("register once", |_, number| {
        with_idempotency_key(
            numbered_id("new-key", number),
            Command::Register(registration("once", number, SHARED_ADDRESS)),
        )
    }),
    ("deregister", |_, number| Command::Deregister { id: numbered_id("old", number) }),
    ("deregister with a check", |_, number| {
        Command::Check(CheckChange::Deregister { id: numbered_id("checked", number) })
    }),
    ("admit a node", |_, number| {
        Command::AdmitNode(NewNode { name: String::new(), incarnation: number as u64, id: None })
    }),
];

const SHARED_ADDRESS: &str = "shared:1";

fn numbered_id(prefix: &str, number: usize) -> Arc<str> {
    format!("{prefix}-{number}").into()
}

fn registration(prefix: &str, number: usize, address: &str) -> Registration {
    Registration {
        id: numbered_id(prefix, number),
        name: "api".into(),
        address: address.to_owned(),
        ttl_ms: 60_000,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: Vec::new(),
    }
}

fn unlimited_registrar() -> Registrar {
    Registrar { name: "team".into(), instances_max: u64::MAX, bytes_max: u64::MAX, is_checked: false }
}

fn register_with_check(prefix: &str, number: usize) -> Command {
    let definition = CheckDefinition {
        id: numbered_id(&format!("check-of-{prefix}"), number),
        name: String::new(),
        notes: String::new(),
        kind: CheckKind::Ttl(60_000),
        deregister_after_ms: None,
    };
    Command::Check(CheckChange::Register {
        registration: registration(prefix, number, SHARED_ADDRESS),
        registrar: Some(unlimited_registrar()),
        checks: vec![NewCheck { definition: Arc::new(definition), status: Some(CheckStatus::Passing) }],
        keeps_others: false,
    })
}

fn with_idempotency_key(key: Arc<str>, command: Command) -> Command {
    Command::Once { key, fingerprint: [0; 16], command: Box::new(command) }
}

fn apply(state: &mut State, command: Command) {
    let outcome = state.apply(command, 0, &mut Vec::new());
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

/// Applies the commands whose instructions valgrind counts. The valgrind options refer to this function by
/// name.
#[inline(never)]
fn counted_apply(state: &mut State, commands: Vec<Command>) {
    for command in commands {
        apply(state, command);
    }
}

#[test]
#[ignore = "started under valgrind by the next test"]
fn workload() {
    for size in REGISTRY_SIZES {
        let mut state = State::default();
        apply(&mut state, Command::RaiseFormat { to: FORMAT });
        for number in 0..size {
            apply(&mut state, Command::Register(registration("old", number, SHARED_ADDRESS)));
            apply(
                &mut state,
                with_idempotency_key(
                    numbered_id("old-key", number),
                    register_with_check("old-checked", number),
                ),
            );
        }
        for (_, build) in MEASURED_COMMANDS {
            let commands = (0..REPETITIONS).map(|number| build(&state, number)).collect();
            counted_apply(&mut state, commands);
        }
    }
}

#[test]
#[ignore = "needs valgrind: `.ci/run test` runs it"]
fn no_command_costs_more_in_a_larger_registry() {
    let directory = tempfile::tempdir().unwrap();
    let output = process::Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=counts", "--collect-atstart=no"])
        .args(
            ["toggle-collect", "dump-after"]
                .map(|option| format!("--{option}={}::counted_apply", module_path!())),
        )
        .arg(env::current_exe().unwrap())
        .args(["--ignored", "--exact", "apply_cost::workload"])
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    let instructions = |dump: usize| {
        let counts = fs::read_to_string(directory.path().join(format!("counts.{}", dump + 1))).unwrap();
        let total: f64 =
            counts.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap().parse().unwrap();
        total / REPETITIONS as f64
    };
    let mut scans = Vec::new();
    for (index, (name, _)) in MEASURED_COMMANDS.into_iter().enumerate() {
        let (small, large) = (instructions(index), instructions(MEASURED_COMMANDS.len() + index));
        println!("{name}: {small:.0} and {large:.0} instructions");
        assert!(small > 0.0, "valgrind counted nothing for `{name}`");
        scans.extend((large > COST_RATIO_MAX * small).then_some(name));
    }
    assert!(scans.is_empty(), "these commands cost more in a larger registry: {scans:?}");
}
