//! Commands have the same effect as in release 0.3.0, because nodes of both builds apply the same log during an upgrade.

use std::{collections::BTreeMap, sync::Arc};

use gogate_cluster::{
    state::{
        Change, ChangeKind, CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, Heartbeat,
        HoldReason, NewCheck, NewDocument, NewNode, Probe, ProbeProtocol, Registration, Seal, State,
    },
    storage::codec,
};

/// The stored format of release 0.3.0.
const RELEASED_FORMAT: u8 = 6;

/// The checksum that the state machine of release 0.3.0 computes in this test. It changes only if the workload does.
const RELEASED_CHECKSUM: u32 = 2_086_153_915;

/// Generates commands on few ids, services and addresses, so that they often affect each other. It has its own
/// generator of random numbers, because the sequence must not change with the version of a library.
struct Workload {
    seed: u64,
}

impl Workload {
    fn below(&mut self, bound: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % bound
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn name(&mut self, prefix: &str, count: u64) -> Arc<str> {
        format!("{prefix}{}", self.below(count)).into()
    }

    fn id(&mut self) -> Arc<str> {
        self.name("instance-", 24)
    }

    fn status(&mut self) -> CheckStatus {
        self.one_of(&[CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical])
    }

    fn reason(&mut self) -> HoldReason {
        self.one_of(&[HoldReason::Disabled, HoldReason::AddressTaken, HoldReason::CheckFailed])
    }

    fn registration(&mut self) -> Registration {
        Registration {
            id: self.id(),
            name: self.one_of(&["api", "api-2", "ap", "web"]).into(),
            address: self.one_of(&["h:1", "h:10", "h:2", "h:0"]).to_owned(),
            ttl_ms: self.one_of(&[0, 2_000, 20_000]),
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        }
    }

    fn check(&mut self) -> NewCheck {
        let probe = CheckKind::Probe(Probe {
            protocol: ProbeProtocol::Tcp,
            port: 1,
            tls: None,
            interval_ms: 2_000,
            timeout_ms: 1_000,
            successes: 0,
            failures: 0,
        });
        let definition = CheckDefinition {
            id: self.name("check-", 4),
            name: String::new(),
            notes: String::new(),
            kind: if self.below(2) == 0 { probe } else { CheckKind::Ttl(2_000) },
            deregister_after_ms: self.one_of(&[None, None, Some(5_000)]),
        };
        NewCheck { definition: Arc::new(definition), status: (self.below(2) == 0).then(|| self.status()) }
    }

    fn check_change(&mut self) -> CheckChange {
        match self.below(10) {
            0..4 => CheckChange::Register {
                registration: self.registration(),
                registrar: None,
                checks: (0..=self.below(2)).map(|_| self.check()).collect(),
                keeps_others: self.below(2) == 0,
            },
            4 => CheckChange::Add { id: self.id(), registrar: None, check: self.check() },
            5 => CheckChange::Remove { id: self.id(), check: self.name("check-", 4) },
            6 => CheckChange::Maintain {
                id: self.id(),
                note: self.one_of(&[None, Some("why")]).map(Arc::from),
            },
            7 => CheckChange::Deregister { id: self.id() },
            _ => CheckChange::Report {
                id: self.id(),
                epoch: None,
                check: self.name("check-", 4),
                status: self.status(),
                output: String::new(),
            },
        }
    }

    fn seal(&mut self, state: &State) -> Seal {
        match self.below(20) {
            0 => Seal::NewKey { key: 1, node: 1, wraps: Vec::new(), expected: state.sealed().revision() },
            1..6 => Seal::Remove { name: self.name("secret-", 4), expected: None },
            _ => Seal::Put {
                key: 1,
                name: self.name("secret-", 4),
                bytes: vec![0; self.one_of(&[1, 100, 70_000])].into(),
                is_backed_up: true,
                expected: None,
            },
        }
    }

    fn command(&mut self, state: &State) -> Command {
        match self.below(24) {
            0..3 => {
                let renewed = state.registry().iter().filter(|_| self.below(4) == 0);
                let heartbeats = renewed.map(|instance| Heartbeat {
                    id: instance.id.clone(),
                    epoch: instance.epoch,
                    age_ms: 300,
                });
                Command::Tick { elapsed_ms: 1_000, heartbeats: heartbeats.collect() }
            }
            3..6 => Command::Register(self.registration()),
            6 => Command::Deregister { id: self.id() },
            7 | 8 => Command::HoldBack {
                id: self.id(),
                reason: self.reason(),
                for_ms: self.one_of(&[None, Some(1_000), Some(4_000), Some(15_000)]),
                at_ms: 0,
            },
            9 => Command::Release { id: self.id(), reason: self.reason() },
            10 => Command::AdmitNode(NewNode { name: String::new(), incarnation: self.below(30), id: None }),
            11 => Command::Seal(self.seal(state)),
            12 => match state.documents().staged() {
                Some(staged) => Command::ActivateDocument { version: staged.version },
                None => Command::PutDocument(NewDocument {
                    expected: None,
                    content: self.name("document ", 100),
                    by: String::new(),
                    at_ms: 0,
                }),
            },
            _ => Command::Check(self.check_change()),
        }
    }
}

/// Returns the parts of a change that watchers depend on.
fn summarize(change: &Change) -> String {
    let (kind, instance) = match &change.kind {
        ChangeKind::Registered(instance) => ("registered", instance),
        ChangeKind::Updated { now, .. } => ("updated", now),
        ChangeKind::Deregistered(instance) => ("deregistered", instance),
        ChangeKind::Expired(instance) => ("expired", instance),
        ChangeKind::Checked(instance) => ("checked", instance),
        _ => return change.index.to_string(),
    };
    let hold = instance.held.map_or("", |hold| hold.reason.word());
    format!("{} {kind} {} {hold}", change.index, instance.id)
}

#[test]
fn commands_yield_the_outcomes_changes_and_snapshots_of_the_release() {
    let mut state = State::default();
    state.apply(Command::RaiseFormat { to: RELEASED_FORMAT }, 0, &mut Vec::new());
    let (mut workload, mut checksum) = (Workload { seed: 1 }, 0);
    for step in 0..30_000 {
        let mut changes = Vec::new();
        let outcome = state.apply(workload.command(&state), workload.below(1_000), &mut changes);
        checksum = crc32c::crc32c_append(checksum, &codec::encode(&outcome));
        for change in &changes {
            checksum = crc32c::crc32c_append(checksum, summarize(change).as_bytes());
        }
        if step % 25 == 0 {
            let snapshot = codec::encode_state(&state.freeze());
            checksum = crc32c::crc32c_append(checksum, &snapshot);
            assert_eq!(codec::decode_state(&snapshot).unwrap(), state, "the indexes are rebuilt on load");
        }
    }
    assert_eq!(checksum, RELEASED_CHECKSUM);
}
