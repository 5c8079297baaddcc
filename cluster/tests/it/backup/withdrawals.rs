//! Tests that a restore keeps withdrawn access withdrawn, in the state machine.

use std::{collections::BTreeMap, sync::Arc};

use gogate_cluster::{
    ClusterConfig, ManageError, RestoreOptions, RestoreTimeout,
    state::{
        Command, FORMAT, Outcome, RecordWrite, Refusal, RestoreReport, RestoreStep, RestoreTerms, Seal,
        State, Table,
    },
    storage::codec,
};
use gogate_consumers::{
    BANS_MAX, Ban, BanTarget, Catalog, ConsumerChange, ConsumerRefusal, ConsumerUpdate, Key,
};
use proptest::prelude::*;

use crate::harness::{TIMEOUT, eventually, node_fixtures};

const NEVER: u64 = u64::MAX;
const OWN_BACKUP: RestoreTerms = RestoreTerms { revives_withdrawn: false, is_own_backup: true };

fn key(number: u8, expires_ms: u64) -> Key {
    Key { id: number.into(), sha256: [number; 32], created_s: 0, expires_ms }
}

fn put(name: &str, is_disabled: Option<bool>, keys: &[Key]) -> ConsumerChange {
    let update = ConsumerUpdate {
        name: name.into(),
        plan: "free".into(),
        metadata: None,
        is_disabled,
        keys: keys.into(),
    };
    ConsumerChange::Put { updates: vec![update], document_version: 0 }
}

fn ban(subject: &str) -> Ban {
    let target = BanTarget::Subject(subject.into());
    Ban { target, reason: "".into(), by: "".into(), created_ms: 0, expires_ms: NEVER }
}

fn put_secret(name: &str, value: &'static str) -> Command {
    Command::Seal(Seal::Put {
        key: 1,
        name: name.into(),
        bytes: value.into(),
        is_backed_up: true,
        expected: None,
    })
}

struct Replica {
    state: State,
    restore: u64,
    part: u64,
}

impl Replica {
    fn in_format(format: u8) -> Self {
        let mut replica = Self { state: State::default(), restore: 0, part: 0 };
        replica.apply(Command::RaiseFormat { to: format });
        replica.apply(Command::Seal(Seal::NewKey { key: 1, node: 1, wraps: Vec::new(), expected: 0 }));
        replica
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.state.apply(command, 0, &mut Vec::new())
    }

    /// Returns whether the change was applied.
    fn change(&mut self, change: ConsumerChange) -> bool {
        matches!(self.apply(Command::Consumers(change)), Outcome::ConsumersChanged(_))
    }

    fn catalog(&self) -> Catalog {
        self.state.consumers().catalog().clone()
    }

    fn step(&mut self, step: RestoreStep) -> Outcome {
        self.part += 1;
        self.apply(Command::Restore { restore: self.restore, part: self.part, step })
    }

    fn upload(&mut self, backup: &Catalog) {
        self.restore += 1;
        self.step(RestoreStep::Begin { force: true });
        self.step(RestoreStep::Consumers(backup.restore_items().collect()));
    }

    fn try_finish(&mut self) -> Outcome {
        self.step(RestoreStep::Finish { instances: 0, versions: 0, index: 0 })
    }

    fn finish(&mut self) -> Option<RestoreReport> {
        self.check_snapshot();
        let Outcome::Restored { index } = self.try_finish() else { panic!("the restore was refused") };
        self.check_snapshot();
        self.state.restore_report(index).cloned()
    }

    fn restore(&mut self, backup: &Catalog, terms: RestoreTerms) -> Option<RestoreReport> {
        self.upload(backup);
        self.step(RestoreStep::Terms(terms));
        self.finish()
    }

    fn check_snapshot(&self) {
        assert_eq!(codec::decode_state(&codec::encode_state(&self.state.freeze())).as_ref(), Ok(&self.state));
    }

    fn accepts(&self, number: u8) -> bool {
        expiry(&self.catalog(), number) > 0
    }
}

/// Returns the expiry time of a key, or 0 if no consumer has it.
fn expiry(catalog: &Catalog, number: u8) -> u64 {
    let owner = catalog.directory.owner_of_key(&[number; 32], 0);
    owner.map_or(0, |owner| owner.key(&[number; 32]).unwrap().expires_ms)
}

fn is_enabled(catalog: &Catalog, name: &str) -> bool {
    catalog.directory.get(name).is_some_and(|consumer| !consumer.is_disabled)
}

const KEYS: u8 = 6;

/// Each consumer has two of the keys.
fn owner(number: u8) -> Arc<str> {
    format!("c{}", number / 2).into()
}

/// An operator's action. The number selects a key, and thereby its consumer.
#[derive(Debug, Clone)]
enum Action {
    Import(u8),
    SetDisabled(u8, bool),
    Delete(u8),
    AddKey(u8, u64),
    Revoke(u8),
    Ban,
    Backup,
    Upload(prop::sample::Index),
    Finish,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        3 => (0..KEYS).prop_map(Action::Import),
        2 => (0..KEYS, any::<bool>()).prop_map(|(number, is_disabled)| Action::SetDisabled(number, is_disabled)),
        1 => (0..KEYS).prop_map(Action::Delete),
        2 => (0..KEYS, prop::sample::select(vec![5, 9, NEVER])).prop_map(|(number, end)| Action::AddKey(number, end)),
        2 => (0..KEYS).prop_map(Action::Revoke),
        1 => Just(Action::Ban),
        2 => Just(Action::Backup),
        2 => any::<prop::sample::Index>().prop_map(Action::Upload),
        2 => Just(Action::Finish),
    ]
}

#[derive(Clone, Copy, PartialEq)]
enum Decision {
    /// Access is permitted until this time.
    Until(u64),
    Refused,
    /// Access is refused until an import creates the consumer or the key again.
    Deleted,
}

/// The operator's latest decisions, which no restore changes.
#[derive(Default)]
struct Decisions {
    keys: BTreeMap<u8, Decision>,
    consumers: BTreeMap<Arc<str>, Decision>,
    bans: usize,
}

impl Decisions {
    fn perform(&mut self, action: &Action, replica: &mut Replica) {
        let before = replica.catalog();
        match *action {
            Action::Import(number) => {
                assert!(replica.change(put(&owner(number), None, &[key(number, NEVER)])));
                let consumer = self.consumers.entry(owner(number)).or_insert(Decision::Deleted);
                for decision in [consumer, self.keys.entry(number).or_insert(Decision::Deleted)] {
                    if *decision == Decision::Deleted {
                        *decision = Decision::Until(NEVER);
                    }
                }
            }
            Action::SetDisabled(number, is_disabled) => {
                assert!(replica.change(put(&owner(number), Some(is_disabled), &[])));
                let decision = if is_disabled { Decision::Refused } else { Decision::Until(NEVER) };
                self.consumers.insert(owner(number), decision);
            }
            Action::Delete(number) if replica.change(ConsumerChange::Delete(owner(number))) => {
                self.consumers.insert(owner(number), Decision::Deleted);
                for key in &before.directory.get(&owner(number)).unwrap().keys {
                    self.keys.insert(key.sha256[0], Decision::Deleted);
                }
            }
            Action::AddKey(number, end)
                if replica.change(ConsumerChange::AddKey(owner(number), key(number, end))) =>
            {
                self.keys.insert(number, Decision::Until(end));
            }
            Action::Revoke(number)
                if replica.change(ConsumerChange::RevokeKey(owner(number), number.into())) =>
            {
                self.keys.insert(number, Decision::Refused);
            }
            Action::Ban => {
                assert!(replica.change(ConsumerChange::AddBans(vec![ban(&self.bans.to_string())])));
                self.bans += 1;
            }
            _ => {}
        }
    }

    fn check(&self, catalog: &Catalog) {
        for (number, decision) in &self.keys {
            let permitted = if let Decision::Until(end) = decision { *end } else { 0 };
            assert!(expiry(catalog, *number) <= permitted, "key {number}");
        }
        for (name, decision) in &self.consumers {
            assert!(matches!(decision, Decision::Until(_)) || !is_enabled(catalog, name), "consumer {name}");
        }
        assert_eq!(catalog.bans.count(), self.bans);
    }
}

proptest! {
    #[test]
    fn no_sequence_of_restores_and_imports_undoes_a_withdrawal(actions in prop::collection::vec(action(), 0..80)) {
        let (mut replica, mut decisions) = (Replica::in_format(FORMAT), Decisions::default());
        let (mut backups, mut uploaded) = (vec![Catalog::default()], None);
        for action in &actions {
            match action {
                Action::Backup => backups.push(replica.catalog()),
                Action::Upload(index) => replica.upload(uploaded.insert(index.get(&backups).clone())),
                Action::Finish => {
                    let Some(backup) = uploaded.take() else { continue };
                    let before = replica.catalog();
                    replica.finish().unwrap();
                    let after = replica.catalog();
                    // Access that both the cluster and the backup grant must remain.
                    for number in 0..KEYS {
                        assert!(expiry(&after, number) >= expiry(&before, number).min(expiry(&backup, number)));
                        let name = owner(number);
                        assert!(is_enabled(&after, &name) || !is_enabled(&before, &name) || !is_enabled(&backup, &name));
                    }
                }
                action => decisions.perform(action, &mut replica),
            }
            decisions.check(&replica.catalog());
        }
    }
}

#[test]
fn a_key_does_not_return_to_its_previous_consumer() {
    let mut replica = Replica::in_format(FORMAT);
    replica.change(put("ann", None, &[key(1, NEVER)]));
    let backup = replica.catalog();
    replica.change(ConsumerChange::RevokeKey("ann".into(), 1));
    replica.change(put("bob", None, &[]));
    assert!(replica.change(ConsumerChange::AddKey("bob".into(), key(1, NEVER))));
    assert_eq!(
        replica.restore(&backup, OWN_BACKUP).unwrap().consumers.revoked_keys.examples,
        ["00000001 of ann"]
    );
    assert!(!replica.accepts(1));
}

#[test]
fn a_later_backup_returns_the_consumers_that_an_earlier_backup_removed() {
    let mut replica = Replica::in_format(FORMAT);
    replica.change(put("ann", None, &[key(1, NEVER)]));
    let later = replica.catalog();
    replica.restore(&Catalog::default(), OWN_BACKUP);
    assert_eq!(replica.restore(&later, OWN_BACKUP).unwrap().consumers.unknown_consumers.examples, ["ann"]);
    assert!(replica.accepts(1));
}

#[test]
fn the_bans_of_two_clusters_are_combined_up_to_the_limit() {
    let (mut other, mut replica) = (Replica::in_format(FORMAT), Replica::in_format(FORMAT));
    other.change(ConsumerChange::AddBans(vec![ban("eve")]));
    replica.change(ConsumerChange::AddBans(vec![ban("mallory")]));
    for _ in 0..2 {
        let report = replica.restore(&other.catalog(), RestoreTerms::default()).unwrap();
        assert_eq!(report.consumers.bans.examples, ["subject mallory"]);
        assert_eq!(replica.catalog().bans.count(), 2);
    }
    other.change(ConsumerChange::AddBans(vec![ban("eve"); BANS_MAX - 1]));
    let before = replica.catalog();
    replica.upload(&other.catalog());
    let refusal = Refusal::Consumer(ConsumerRefusal::TooManyBans { max: BANS_MAX });
    assert_eq!(replica.try_finish(), Outcome::Refused(refusal));
    assert_eq!(replica.catalog(), before);
}

#[test]
fn secrets_and_logouts_that_change_during_the_upload_are_kept() {
    let mut replica = Replica::in_format(FORMAT);
    let names = ["stored/replaced", "stored/deleted", "stored/unknown", "certificates/web"];
    for name in [names[0], names[1], names[3]] {
        replica.apply(put_secret(name, "old"));
    }
    replica.upload(&Catalog::default());
    replica
        .step(RestoreStep::Sealed { key: 1, values: names.map(|name| (name.into(), "old".into())).into() });
    replica.apply(put_secret(names[0], "new"));
    for name in [names[1], names[3]] {
        replica.apply(Command::Seal(Seal::Remove { name: name.into(), expected: None }));
    }
    replica.apply(Command::WriteRecords(vec![RecordWrite::put(Table::Sessions, "ended/1", "")]));
    let report = replica.finish().unwrap();
    assert_eq!(
        [report.replaced_secrets, report.deleted_secrets, report.unknown_secrets].map(|tally| tally.examples),
        [["replaced"], ["deleted"], ["unknown"]]
    );
    let values = names.map(|name| replica.state.sealed().values().get(name).map(|value| value.bytes.clone()));
    assert_eq!(values, [Some("new".into()), None, Some("old".into()), Some("old".into())]);
    assert_eq!(replica.state.records().count(Table::Sessions), 1);
}

#[test]
fn a_restore_in_format_7_has_the_effect_of_the_release() {
    let mut replica = Replica::in_format(7);
    replica.change(put("ann", None, &[key(1, NEVER)]));
    let backup = replica.catalog();
    replica.change(ConsumerChange::Delete("ann".into()));
    replica.change(ConsumerChange::AddBans(vec![ban("eve")]));
    replica.upload(&backup);
    assert_eq!(replica.finish(), None);
    assert!(replica.accepts(1) && replica.catalog().bans.count() == 0);
}

#[test]
fn deletions_in_format_7_survive_restores_after_the_upgrade() {
    let mut replica = Replica::in_format(7);
    replica.change(put("ann", None, &[key(1, NEVER)]));
    replica.change(put("bob", None, &[key(2, NEVER)]));
    let backup = replica.catalog();
    replica.change(ConsumerChange::Delete("ann".into()));
    replica.apply(Command::RaiseFormat { to: FORMAT });
    for _ in 0..2 {
        assert_eq!(
            replica.restore(&backup, OWN_BACKUP).unwrap().consumers.deleted_consumers.examples,
            ["ann"]
        );
        assert!(!replica.accepts(1) && replica.accepts(2));
    }
    assert_eq!(replica.restore(&backup, RestoreTerms { revives_withdrawn: true, ..OWN_BACKUP }), None);
    assert!(replica.accepts(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_in_format_7_revives_access_only_on_request() {
    let fixtures = node_fixtures(1);
    let config = ClusterConfig { format: 7, ..fixtures[0].config(&fixtures) };
    let node = gogate_cluster::Cluster::start(config).await.unwrap();
    eventually("format 7 is in use", || (node.read(State::format) == 7).then_some(())).await;
    let (backup, options) = (node.backup(0), RestoreOptions { force: true, revives_withdrawn: false });
    node.restore_with(backup.clone(), options, RestoreTimeout::Total(TIMEOUT)).await.unwrap();
    node.propose(Command::Consumers(ConsumerChange::AddBans(vec![ban("eve")])), TIMEOUT).await.unwrap();
    node.linearizable(TIMEOUT).await.unwrap();
    let refused = node.restore_with(backup.clone(), options, RestoreTimeout::Total(TIMEOUT)).await;
    assert!(
        matches!(&refused, Err(ManageError::Refused(why)) if why.contains("--revive-withdrawn")),
        "{refused:?}"
    );
    node.restore_with(
        backup,
        RestoreOptions { revives_withdrawn: true, ..options },
        RestoreTimeout::Total(TIMEOUT),
    )
    .await
    .unwrap();
    assert!(node.read(|state| state.consumers().catalog().is_empty()));
    node.shutdown().await;
}
