//! Property tests that compare the state machine with a model that knows the real time.
//!
//! Two replicas with the same log stay identical, although one is repeatedly restarted from a snapshot. A
//! snapshot plus the remaining log gives the same state as the whole log. The invariants hold after every
//! step, and no instance expires early, regardless of leader changes.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use gogate_cluster::{
    state::{
        ActivationStatus, Change, ChangeKind, Command, ELAPSED_MS_MAX, FORMAT, HISTORY, Heartbeat,
        HoldReason, Instance, NewDocument, NewNode, NodeId, OLDEST, Outcome, Refusal, Registrar,
        Registration, RestoreStep, State, Version,
    },
    storage::codec::{decode_state, encode_state, format_of},
};
use proptest::{collection::vec, option, prelude::*};

/// A generated event. Ids come from small ranges, so that events often affect the same object.
#[derive(Debug, Clone)]
enum Event {
    Wait {
        ms: u64,
    },
    Tick,
    /// The leader proposes an update of the replicated clock that is never committed.
    LoseTick,
    /// A new leader takes over. The pending heartbeats are either resent to it or lost.
    ChangeLeader {
        keeps_heartbeats: bool,
    },
    Register {
        id: u8,
        name: u8,
        ttl_ms: u64,
    },
    Deregister {
        id: u8,
    },
    /// An operator disables an instance.
    Hold {
        id: u8,
        for_ms: Option<u64>,
    },
    Release {
        id: u8,
    },
    /// A heartbeat arrives. If it is `stale`, it comes from the previous registration.
    Heartbeat {
        id: u8,
        stale: bool,
    },
    Put {
        expected: Option<u64>,
        content: u8,
    },
    /// One of the two chunks of a document is uploaded.
    Store {
        upload: u64,
        part: u32,
    },
    PutStored {
        upload: u64,
    },
    Rollback {
        to: u64,
    },
    /// The pending configuration version is activated or rejected. With `late`, the command is stale and
    /// refers to the active version instead.
    Decide {
        ready: bool,
        late: bool,
    },
    /// A registration with an idempotency key, which may be a retry.
    Repeat {
        key: u8,
        id: u8,
    },
    Admit {
        incarnation: u64,
        id: Option<NodeId>,
    },
    Retire {
        node: NodeId,
    },
    /// The replicated clock advances repeatedly, so that abandoned uploads and restores expire.
    Idle {
        ticks: usize,
    },
    /// One command of a backup restore. `off` is added to its sequence number, to simulate a duplicate (-1)
    /// or a gap (1).
    Restore {
        restore: u64,
        off: i64,
        payload: RestorePayload,
    },
    Raise {
        to: u8,
    },
    /// One of the two replicas is started again, from a snapshot.
    Restart,
}

#[derive(Debug, Clone)]
enum RestorePayload {
    Begin {
        force: bool,
    },
    /// The id, epoch and TTL of each instance.
    Instances(Vec<(u8, u64, u64)>),
    /// A configuration version whose number is the previous number plus `gap`. With a gap of 0, it is a
    /// further chunk of the previous version.
    Document {
        gap: u64,
    },
    /// The command that finishes a restore. If `whole` is false, it announces more instances than were sent.
    /// `index` is the backup's change counter.
    Finish {
        whole: bool,
        index: u64,
    },
}

fn restore_payload_strategy() -> impl Strategy<Value = RestorePayload> {
    let ttl_ms = prop_oneof![Just(0), 1..8000u64];
    prop_oneof![
        2 => any::<bool>().prop_map(|force| RestorePayload::Begin { force }),
        2 => vec((0..6u8, 1..200u64, ttl_ms), 0..3).prop_map(RestorePayload::Instances),
        2 => (0..3u64).prop_map(|gap| RestorePayload::Document { gap }),
        2 => (prop::bool::weighted(0.8), 0..200u64).prop_map(|(whole, index)| RestorePayload::Finish { whole, index }),
    ]
}

fn event_strategy() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (0..3500u64).prop_map(|ms| Event::Wait { ms }),
        6 => Just(Event::Tick),
        1 => Just(Event::LoseTick),
        1 => any::<bool>().prop_map(|keeps_heartbeats| Event::ChangeLeader { keeps_heartbeats }),
        4 => (0..6u8, 0..3u8, prop_oneof![Just(0), 1..8000u64])
            .prop_map(|(id, name, ttl_ms)| Event::Register { id, name, ttl_ms }),
        1 => (0..6u8).prop_map(|id| Event::Deregister { id }),
        2 => (0..6u8, option::of(1..8000u64)).prop_map(|(id, for_ms)| Event::Hold { id, for_ms }),
        1 => (0..6u8).prop_map(|id| Event::Release { id }),
        4 => (0..6u8, any::<bool>()).prop_map(|(id, stale)| Event::Heartbeat { id, stale }),
        2 => (option::of(0..80u64), 0..3u8).prop_map(|(expected, content)| Event::Put { expected, content }),
        2 => (0..2u64, 0..2u32).prop_map(|(upload, part)| Event::Store { upload, part }),
        1 => (0..2u64).prop_map(|upload| Event::PutStored { upload }),
        1 => (0..80u64).prop_map(|to| Event::Rollback { to }),
        3 => (any::<bool>(), prop::bool::weighted(0.1)).prop_map(|(ready, late)| Event::Decide { ready, late }),
        2 => (0..8u8, 0..2u8).prop_map(|(key, id)| Event::Repeat { key, id }),
        2 => (0..8u64, option::of(0..4u64)).prop_map(|(incarnation, id)| Event::Admit { incarnation, id }),
        1 => (0..6u64).prop_map(|node| Event::Retire { node }),
        1 => prop_oneof![9 => 1..40usize, 1 => Just(310)].prop_map(|ticks| Event::Idle { ticks }),
        8 => (0..2u64, prop_oneof![8 => Just(0i64), 1 => Just(-1), 1 => Just(1)], restore_payload_strategy())
            .prop_map(|(restore, off, payload)| Event::Restore { restore, off, payload }),
        1 => (OLDEST..=FORMAT).prop_map(|to| Event::Raise { to }),
        2 => Just(Event::Restart),
    ]
}

#[derive(Debug, Clone)]
struct ModelInstance {
    epoch: u64,
    ttl_ms: u64,
    received_ms: u64,
    /// The instance's remaining TTL after the previous command, used to check that the replicated clock never
    /// goes backwards.
    expires_in_ms: Option<u64>,
    /// The client whose quota the instance counts towards, if any.
    registrar: Option<u8>,
    bytes: u64,
}

/// The reference model, with the real time, the pending heartbeats and the expected state.
#[derive(Default)]
struct Model {
    now_ms: u64,
    ticked_ms: Option<u64>,
    /// The instance id, registration number and arrival time of each heartbeat that is not in the log yet.
    pending: Vec<(u8, u64, u64)>,
    registrations: BTreeMap<u8, ModelInstance>,
    epochs: BTreeMap<u8, Vec<u64>>,
    /// The disabled instances, each with the time at which it is enabled again, if any.
    held: BTreeMap<u8, Option<u64>>,
    admitted: BTreeMap<NodeId, u64>,
    retired: BTreeSet<NodeId>,
    /// The expected value of the state machine's replicated clock.
    clock_ms: u64,
    index: u64,
    format: u8,
    /// The active version of the document.
    version: u64,
    versions: Vec<u64>,
    staged: Option<u64>,
    last_version: u64,
    /// The most recently refused versions, with their reasons.
    refused: VecDeque<(u64, &'static str)>,
    /// The chunk numbers that each upload has received, and when its last chunk arrived.
    stored: BTreeMap<u64, (BTreeSet<u32>, u64)>,
    /// The restore in progress.
    gathered: Option<PendingRestore>,
    restored: Option<(u64, u64)>,
    /// The instances that were registered with an idempotency key.
    kept: BTreeSet<u8>,
    /// The instance and the first outcome for each idempotency key.
    replies: BTreeMap<u8, (u8, Outcome)>,
}

/// The data that an unfinished restore has received so far.
#[derive(Debug, Clone)]
struct PendingRestore {
    restore: u64,
    next: u64,
    active_ms: u64,
    force: bool,
    instances: Vec<(u8, u64, u64)>,
    versions: Vec<u64>,
}

/// These limits mirror private constants in `state::{config, restore, uploads}`.
const REFUSED_VERSIONS_MAX: usize = 16;
const RESTORE_TIMEOUT_MS: u64 = 10 * 60 * 1000;
const UPLOAD_TTL_MS: u64 = 60_000;

/// Returns the smallest multiple of `step` that is greater than `number`.
fn next_multiple(number: u64, step: u64) -> u64 {
    (number / step + 1) * step
}

const REGISTRAR_INSTANCES_MAX: u64 = 2;
const REGISTRAR_BYTES_MAX: u64 = 60;

const NOT_READY_REASON: &str = "n1: a test";
const REPLACED_BY_RESTORE_REASON: &str = "a backup was restored";

fn instance_id(number: u8) -> Arc<str> {
    format!("i{number}").into()
}

fn registration(number: u8, name: u8, ttl_ms: u64) -> Registration {
    Registration {
        id: instance_id(number),
        name: format!("s{name}").into(),
        address: "10.0.0.1:80".to_owned(),
        ttl_ms,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: vec!["x".repeat(ttl_ms as usize % 40)],
    }
}

fn expected_quota_bytes(ttl_ms: u64) -> u64 {
    ("i0".len() + "s0".len() + "10.0.0.1:80".len()) as u64 + ttl_ms % 40
}

impl Model {
    /// Returns the command that the leader proposes for `event`, and the time since the leader last advanced
    /// the replicated clock.
    fn command_for_event(&mut self, event: &Event) -> Option<(Command, u64)> {
        let since_tick_ms = self.ticked_ms.map_or(0, |ticked_ms| self.now_ms - ticked_ms);
        let command = match *event {
            Event::Wait { ms } => {
                self.now_ms += ms;
                return None;
            }
            Event::LoseTick => {
                self.ticked_ms = Some(self.now_ms);
                return None;
            }
            Event::ChangeLeader { keeps_heartbeats } => {
                self.ticked_ms = None;
                if !keeps_heartbeats {
                    self.pending.clear();
                }
                return None;
            }
            Event::Heartbeat { id, stale } => {
                let mut epochs = self.epochs.get(&id).into_iter().flatten().rev();
                if let Some(epoch) = epochs.nth(usize::from(stale)) {
                    self.pending.push((id, *epoch, self.now_ms));
                }
                return None;
            }
            Event::Tick => {
                self.ticked_ms = Some(self.now_ms);
                let heartbeats = self.pending.iter().map(|(number, epoch, received_ms)| Heartbeat {
                    id: instance_id(*number),
                    epoch: *epoch,
                    age_ms: self.now_ms - received_ms,
                });
                Command::Tick { elapsed_ms: since_tick_ms, heartbeats: heartbeats.collect() }
            }
            Event::Register { id: number, name, ttl_ms } => {
                let registration = registration(number, name, ttl_ms);
                match self.registrar_of_service(name) {
                    Some(registrar) => Command::RegisterLimited {
                        registration,
                        registrar: Registrar {
                            name: format!("r{registrar}").into(),
                            instances_max: REGISTRAR_INSTANCES_MAX,
                            bytes_max: REGISTRAR_BYTES_MAX,
                            is_checked: ttl_ms == 0,
                        },
                    },
                    None => Command::Register(registration),
                }
            }
            Event::Deregister { id: number } => Command::Deregister { id: instance_id(number) },
            // Skip disabling and enabling instances, because those commands require storage format 6.
            Event::Hold { .. } | Event::Release { .. } if self.format < 6 => return None,
            Event::Hold { id: number, for_ms } => Command::HoldBack {
                id: instance_id(number),
                reason: HoldReason::Disabled,
                for_ms,
                at_ms: self.now_ms,
            },
            Event::Release { id: number } => {
                Command::Release { id: instance_id(number), reason: HoldReason::Disabled }
            }
            Event::Put { expected, content } => Command::PutDocument(NewDocument {
                expected,
                content: format!("routes: {content}").into(),
                by: "a test".to_owned(),
                at_ms: self.now_ms,
            }),
            Event::Store { upload, part } => {
                Command::StorePart { upload, part, bytes: bytes::Bytes::from(vec![b'#'; 3]) }
            }
            Event::PutStored { upload } => Command::PutUploaded {
                upload,
                parts: 2,
                document: NewDocument {
                    expected: None,
                    content: "".into(),
                    by: "a test".to_owned(),
                    at_ms: self.now_ms,
                },
            },
            Event::Rollback { to } => {
                Command::RollbackDocument { to, expected: None, by: "a test".to_owned(), at_ms: self.now_ms }
            }
            Event::Decide { ready, late } => {
                let version = if late { self.version } else { self.staged.unwrap_or(0) };
                match ready {
                    true => Command::ActivateDocument { version },
                    false => Command::RefuseDocument { version, reason: NOT_READY_REASON.to_owned() },
                }
            }
            Event::Repeat { key, id: number } => Command::Once {
                key: format!("k{key}").into(),
                fingerprint: [number; 16],
                command: Box::new(Command::Register(Registration {
                    id: format!("kept{number}").into(),
                    name: "kept".into(),
                    address: "10.0.0.1:80".to_owned(),
                    ttl_ms: 0,
                    weight: 1,
                    metadata: BTreeMap::new(),
                    tags: Vec::new(),
                })),
            },
            Event::Admit { incarnation, id } => {
                Command::AdmitNode(NewNode { name: format!("n{incarnation}"), incarnation, id })
            }
            Event::Retire { node } => Command::RetireNode { node },
            Event::Restore { restore, off, ref payload } => {
                let (part, step) = self.restore_step(restore, off, payload);
                Command::Restore { restore, part, step }
            }
            Event::Raise { to } => Command::RaiseFormat { to },
            Event::Idle { .. } | Event::Restart => return None,
        };
        Some((command, since_tick_ms))
    }

    /// Returns the client under whose quota the service `name` is registered. Only services 0 and 1 have a
    /// quota, and only from storage format 5 on.
    fn registrar_of_service(&self, name: u8) -> Option<u8> {
        Some(name).filter(|name| *name < 2 && self.format >= 5)
    }

    /// Returns the quota error that a registration should get, if any. A client may always renew an unchanged
    /// instance, unless another client owns it.
    fn expected_quota_refusal(&self, number: u8, registrar: u8, bytes: u64) -> Option<Refusal> {
        let others =
            self.registrations.iter().filter(|(other, _)| **other != number).map(|(_, modelled)| modelled);
        let others: Vec<_> = others.filter(|modelled| modelled.registrar == Some(registrar)).collect();
        let bytes_of_others: u64 = others.iter().map(|modelled| modelled.bytes).sum();
        let renewed = self.registrations.get(&number);
        let renewed = renewed.filter(|modelled| modelled.registrar.is_none_or(|known| known == registrar));
        let name: Arc<str> = format!("r{registrar}").into();
        if renewed.is_none() && others.len() as u64 >= REGISTRAR_INSTANCES_MAX {
            return Some(Refusal::TooManyInstances { registrar: name, max: REGISTRAR_INSTANCES_MAX });
        }
        let grows = renewed.is_none_or(|modelled| modelled.bytes < bytes);
        (grows && bytes_of_others + bytes > REGISTRAR_BYTES_MAX)
            .then_some(Refusal::TooManyBytes { registrar: name, max: REGISTRAR_BYTES_MAX })
    }

    fn pending_restore(&mut self, restore: u64) -> Option<&mut PendingRestore> {
        self.gathered.as_mut().filter(|gathered| gathered.restore == restore)
    }

    /// Builds a restore step and returns it with its number.
    fn restore_step(&mut self, restore: u64, off: i64, payload: &RestorePayload) -> (u64, RestoreStep) {
        let gathered = self.pending_restore(restore);
        let next = gathered.as_ref().map_or(1, |gathered| gathered.next);
        let part = next.saturating_add_signed(off);
        let step = match payload {
            RestorePayload::Begin { force } => return (0, RestoreStep::Begin { force: *force }),
            RestorePayload::Instances(instances) => {
                let instance = |(number, epoch, ttl_ms): &(u8, u64, u64)| Instance {
                    id: instance_id(*number),
                    name: "restored".into(),
                    address: "10.0.0.2:80".to_owned(),
                    ttl_ms: *ttl_ms,
                    weight: 1,
                    metadata: BTreeMap::new(),
                    tags: Vec::new(),
                    epoch: *epoch,
                    held: None,
                };
                RestoreStep::Instances(instances.iter().map(instance).collect())
            }
            RestorePayload::Document { gap } => RestoreStep::Document(Version {
                version: next_restored_version(gathered.as_deref(), *gap),
                content: "restored".into(),
                sha256: String::new(),
                by: "a test".to_owned(),
                at_ms: 0,
            }),
            RestorePayload::Finish { whole, index } => {
                let counts = gathered.map_or((0, 0), |all| (all.instances.len(), all.versions.len()));
                let (instances, versions) = (counts.0 as u64 + u64::from(!whole), counts.1 as u64);
                RestoreStep::Finish { instances, versions, index: *index }
            }
        };
        (part, step)
    }

    /// Asserts that the model allows `outcome`, and updates the model.
    fn check_outcome(&mut self, event: &Event, since_tick_ms: u64, outcome: &Outcome, changes: &[Change]) {
        let now_ms = self.clock_ms + since_tick_ms.min(ELAPSED_MS_MAX);
        for change in changes.iter().filter(|change| change.kind != ChangeKind::Reset) {
            self.index += 1;
            assert_eq!(change.index, self.index, "changes are numbered without gaps");
        }
        match (event, outcome) {
            (Event::Tick, Outcome::Ticked) => self.advance_clock_and_check_expiries(since_tick_ms, changes),
            (Event::Restore { restore, off, payload }, outcome) => {
                self.check_restore(*restore, *off, payload, now_ms, outcome, changes);
            }
            (Event::Retire { node }, Outcome::Retired { node: retired }) => {
                assert_eq!(node, retired);
                assert!(self.admitted.contains_key(node));
                self.retired.insert(*node);
            }
            (Event::Retire { node }, Outcome::Refused(refusal)) => {
                assert_eq!(*refusal, Refusal::UnknownNode { node: *node });
                assert!(!self.admitted.contains_key(node));
            }
            (Event::Raise { to }, Outcome::Raised { format }) => {
                self.format = self.format.max(*to);
                if self.format >= 6 {
                    self.index = self.index.max(1);
                }
                assert_eq!(*format, self.format, "the format never decreases");
            }
            (Event::Register { id, name, ttl_ms }, Outcome::Refused(refusal)) => {
                let registrar = self.registrar_of_service(*name).expect("only a registrar has a quota");
                let expected = self.expected_quota_refusal(*id, registrar, expected_quota_bytes(*ttl_ms));
                assert_eq!(Some(refusal), expected.as_ref());
            }
            (Event::Register { id, name, ttl_ms }, Outcome::Registered { instance, created, .. }) => {
                let (registrar, bytes) = (self.registrar_of_service(*name), expected_quota_bytes(*ttl_ms));
                let refusal =
                    registrar.and_then(|registrar| self.expected_quota_refusal(*id, registrar, bytes));
                assert_eq!(refusal, None);
                assert_eq!(
                    instance.epoch, changes[0].index,
                    "the epoch is the change index of the registration"
                );
                let modelled = ModelInstance {
                    epoch: instance.epoch,
                    ttl_ms: *ttl_ms,
                    received_ms: self.now_ms,
                    expires_in_ms: None,
                    registrar,
                    bytes,
                };
                assert_eq!(self.registrations.insert(*id, modelled).is_none(), *created);
                self.epochs.entry(*id).or_default().push(instance.epoch);
            }
            (Event::Deregister { id }, Outcome::Deregistered { index }) => {
                assert_eq!(*index, self.index);
                assert!(self.registrations.remove(id).is_some());
            }
            (Event::Deregister { id }, Outcome::Refused(_)) => assert!(!self.registrations.contains_key(id)),
            (Event::Hold { id, for_ms }, Outcome::Held { .. }) => {
                assert!(self.registrations.contains_key(id));
                self.held.insert(*id, for_ms.map(|for_ms| now_ms + for_ms));
            }
            (Event::Release { id }, Outcome::Held { .. }) => {
                assert!(self.held.remove(id).is_some() || self.registrations.contains_key(id));
            }
            (Event::Hold { id, .. }, Outcome::Refused(_)) => assert!(!self.registrations.contains_key(id)),
            (Event::Release { id }, Outcome::Refused(_)) => {
                assert!(!self.held.contains_key(id) && !self.registrations.contains_key(id));
            }
            (Event::Store { upload, part }, Outcome::Stored) => {
                let stored = self.stored.entry(*upload).or_default();
                stored.0.insert(*part);
                stored.1 = now_ms;
            }
            (Event::PutStored { upload }, outcome) => {
                let whole = self.stored.remove(upload).is_some_and(|(parts, _)| parts.len() == 2);
                match outcome {
                    Outcome::Refused(Refusal::UploadGone) => assert!(!whole),
                    Outcome::Staged { version } => {
                        assert!(whole);
                        self.record_staged_version(*version);
                    }
                    Outcome::Documented { changed: false, .. }
                    | Outcome::Refused(Refusal::Staging { .. }) => assert!(whole),
                    other => panic!("{other:?}"),
                }
            }
            (Event::Put { .. } | Event::Rollback { .. }, Outcome::Refused(Refusal::Staging { version })) => {
                assert_eq!(self.staged, Some(*version));
            }
            (Event::Put { expected, .. }, Outcome::Staged { version }) => {
                assert!(expected.is_none_or(|expected| expected == self.version));
                self.record_staged_version(*version);
            }
            (Event::Put { .. } | Event::Rollback { .. }, Outcome::Documented { version, changed }) => {
                assert_eq!((*version, *changed), (self.version, false));
            }
            (Event::Put { expected, .. }, Outcome::Refused(_)) => assert_ne!(*expected, Some(self.version)),
            (Event::Rollback { .. }, Outcome::Staged { version }) => self.record_staged_version(*version),
            (Event::Rollback { to }, Outcome::Refused(_)) => {
                let kept = self.versions.iter().rev().take(HISTORY);
                assert!(!kept.copied().any(|version| version == *to));
            }
            (Event::Decide { ready, .. }, Outcome::Documented { version, changed: true }) => {
                assert_eq!(self.staged.take(), Some(*version));
                match ready {
                    true => {
                        self.version = *version;
                        self.versions.push(*version);
                    }
                    false => self.record_refused_version(*version, NOT_READY_REASON),
                }
            }
            (Event::Decide { late, .. }, Outcome::Refused(_)) => assert!(*late || self.staged.is_none()),
            (Event::Repeat { key, id }, outcome) => match self.replies.get(key) {
                Some((of, reply)) if of == id => assert_eq!(outcome, reply, "a retry gets the first outcome"),
                Some(_) => assert_eq!(*outcome, Outcome::Refused(Refusal::KeyReused)),
                None => {
                    assert!(!changes.is_empty(), "the first attempt is executed");
                    self.replies.insert(*key, (*id, outcome.clone()));
                    self.kept.insert(*id);
                }
            },
            (Event::Admit { incarnation, .. }, Outcome::Admitted { node }) => {
                assert_eq!(
                    *self.admitted.entry(*node).or_insert(*incarnation),
                    *incarnation,
                    "an id is given once"
                );
                assert_ne!(*node, 0);
            }
            (Event::Admit { id, .. }, Outcome::Refused(_)) => {
                assert!(id.is_some_and(|id| id == 0 || self.admitted.contains_key(&id)));
            }
            (event, outcome) => panic!("{event:?} made {outcome:?}"),
        }
    }

    fn record_staged_version(&mut self, version: u64) {
        assert_eq!((self.staged, version), (None, self.last_version + 1), "numbers count up by one");
        (self.staged, self.last_version) = (Some(version), version);
    }

    fn record_refused_version(&mut self, version: u64, reason: &'static str) {
        self.refused.push_back((version, reason));
        if self.refused.len() > REFUSED_VERSIONS_MAX {
            self.refused.pop_front();
        }
    }

    /// Returns the expected refusal of a restore without `force`, if the model is not empty.
    fn refusal_if_not_empty(&self) -> Option<Outcome> {
        let instances = (self.registrations.len() + self.kept.len()) as u64;
        let version = self.staged.unwrap_or(self.version);
        (instances > 0 || version > 0).then_some(Outcome::Refused(Refusal::NotEmpty { instances, version }))
    }

    fn check_restore(
        &mut self,
        restore: u64,
        off: i64,
        payload: &RestorePayload,
        now_ms: u64,
        outcome: &Outcome,
        changes: &[Change],
    ) {
        let lost = Outcome::Refused(Refusal::RestoreLost);
        let (refusal_if_not_empty, format) = (self.refusal_if_not_empty(), self.format);
        let expected = if let RestorePayload::Begin { force } = *payload {
            match refusal_if_not_empty.filter(|_| !force) {
                Some(refused) => refused,
                None => {
                    if self.pending_restore(restore).is_none() {
                        let (instances, versions) = (Vec::new(), Vec::new());
                        self.gathered = Some(PendingRestore {
                            restore,
                            next: 1,
                            active_ms: now_ms,
                            force,
                            instances,
                            versions,
                        });
                    }
                    Outcome::Gathered
                }
            }
        } else if let Some((_, index)) = self.restored.filter(|(restored, _)| *restored == restore) {
            Outcome::Restored { index }
        } else {
            match (self.pending_restore(restore), off) {
                (None, _) | (Some(_), 1..) => lost,
                (Some(_), ..=-1) => Outcome::Gathered,
                (Some(gathered), 0) => {
                    gathered.next += 1;
                    if format >= 8 {
                        gathered.active_ms = now_ms;
                    }
                    match payload {
                        RestorePayload::Begin { .. } => unreachable!("`Begin` is handled above"),
                        RestorePayload::Instances(instances) => {
                            gathered.instances.extend(instances);
                            Outcome::Gathered
                        }
                        RestorePayload::Document { gap } => {
                            let version = next_restored_version(Some(gathered), *gap);
                            if gathered.versions.last() != Some(&version) {
                                gathered.versions.push(version);
                            }
                            Outcome::Gathered
                        }
                        RestorePayload::Finish { whole, index } => {
                            let gathered = self.gathered.take().expect("a restore is in progress");
                            match refusal_if_not_empty.filter(|_| !gathered.force) {
                                _ if !whole => lost,
                                Some(refused) => refused,
                                None => self.apply_finished_restore(gathered, *index, changes),
                            }
                        }
                    }
                }
            }
        };
        assert_eq!(*outcome, expected);
    }

    /// Replaces the model's instances and documents with those of the backup.
    fn apply_finished_restore(
        &mut self,
        gathered: PendingRestore,
        index: u64,
        changes: &[Change],
    ) -> Outcome {
        // Since storage format 7, a registration with a TTL takes precedence over the backup's instance of the same id.
        let mut running = std::mem::take(&mut self.registrations);
        running.retain(|number, own| {
            self.format >= 7 && own.ttl_ms > 0 && gathered.instances.iter().any(|(id, ..)| id == number)
        });
        let newest = gathered.instances.iter().map(|(_, epoch, _)| *epoch).max().unwrap_or(0);
        let leaves_old = self.format >= 6;
        self.index = self.index.max(newest).max(index);
        if leaves_old {
            self.index += 1_000_000_000_000;
        }
        self.index += 1;
        assert_eq!(changes, [Change { index: self.index, kind: ChangeKind::Reset }]);
        self.kept.clear();
        for (number, epoch, ttl_ms) in gathered.instances {
            if running.contains_key(&number) {
                continue;
            }
            let modelled = ModelInstance {
                epoch,
                ttl_ms,
                received_ms: self.now_ms,
                expires_in_ms: None,
                registrar: None,
                bytes: ("i0".len() + "restored".len() + "10.0.0.2:80".len()) as u64,
            };
            self.registrations.insert(number, modelled);
            self.epochs.entry(number).or_default().push(epoch);
        }
        for (number, own) in running {
            self.registrations
                .insert(number, ModelInstance { received_ms: self.now_ms, expires_in_ms: None, ..own });
        }
        if let Some(staged) = self.staged.take() {
            self.record_refused_version(staged, REPLACED_BY_RESTORE_REASON);
        }
        self.versions = gathered.versions;
        let current = self.versions.last().copied();
        // The restored configuration's version must exceed this number. Since storage format 3, rejected
        // versions count too.
        let given = if self.format >= 3 { self.last_version } else { self.version };
        self.last_version = self.last_version.max(current.unwrap_or(0));
        if leaves_old {
            self.last_version = next_multiple(self.last_version, 1_000_000);
        }
        if current.is_some_and(|current| current <= given) {
            self.last_version += 1;
            self.versions.push(self.last_version);
        }
        self.version = self.versions.last().copied().unwrap_or(0);
        let refused = self.refused.iter().any(|(refused, _)| *refused == self.version);
        assert!(self.format < 3 || !refused, "a refused version is never active");
        self.restored = Some((gathered.restore, self.index));
        Outcome::Restored { index: self.index }
    }

    fn advance_clock_and_check_expiries(&mut self, elapsed_ms: u64, changes: &[Change]) {
        self.clock_ms += elapsed_ms.min(ELAPSED_MS_MAX);
        let clock_ms = self.clock_ms;
        self.stored.retain(|_, (_, at_ms)| *at_ms + UPLOAD_TTL_MS > clock_ms);
        self.gathered.take_if(|gathered| gathered.active_ms + RESTORE_TIMEOUT_MS <= clock_ms);
        for (number, epoch, received_ms) in std::mem::take(&mut self.pending) {
            if let Some(modelled) =
                self.registrations.get_mut(&number).filter(|modelled| modelled.epoch == epoch)
            {
                modelled.received_ms = modelled.received_ms.max(received_ms);
                modelled.expires_in_ms = None;
            }
        }
        self.held.retain(|_, end_ms| end_ms.is_none_or(|end_ms| end_ms > clock_ms));
        for change in changes {
            let instance = match &change.kind {
                ChangeKind::Expired(instance) => instance,
                // Ignore the end of an instance's exclusion from load balancing, which a timeout or a
                // heartbeat can cause.
                ChangeKind::Updated { was, now } if was.held.is_some() && was.held != now.held => continue,
                other => panic!("a tick made {other:?}"),
            };
            let number = instance.id[1..].parse().unwrap();
            let modelled = self.registrations.remove(&number).expect("the expired instance was registered");
            let due_ms = modelled.received_ms + modelled.ttl_ms;
            assert!(self.now_ms >= due_ms, "{} expired {} ms early", instance.id, due_ms - self.now_ms);
            assert_ne!(modelled.ttl_ms, 0, "an instance without a TTL expired");
        }
    }
}

fn next_restored_version(gathered: Option<&PendingRestore>, gap: u64) -> u64 {
    match gathered.and_then(|gathered| gathered.versions.last()) {
        Some(last) => last + gap,
        None => 1 + gap,
    }
}

fn invariant_instances_match_the_model(state: &State, model: &Model) {
    let living = state.registry().iter().filter(|instance| &*instance.name != "kept");
    let registrations: Vec<_> = living.map(|instance| (instance.id.clone(), instance.epoch)).collect();
    let expected: Vec<_> =
        model.registrations.iter().map(|(number, modelled)| (instance_id(*number), modelled.epoch)).collect();
    assert_eq!(registrations, expected);
    // A disabled instance stays disabled when it registers again or a backup is restored.
    for number in model.registrations.keys() {
        let instance = state.registry().get(&instance_id(*number)).unwrap();
        let is_disabled = instance.held.is_some_and(|held| held.reason == HoldReason::Disabled);
        assert_eq!(is_disabled, model.held.contains_key(number), "{instance:?}");
    }
}

fn invariant_indexes_match_the_instances(state: &State) {
    let registry = state.registry();
    let mut listed = 0;
    for (name, count) in registry.services() {
        let instances: Vec<_> = registry.of_service(name).collect();
        assert_eq!(instances.len(), count);
        assert!(count > 0, "a service without instances is not listed");
        assert!(instances.iter().all(|instance| instance.name == *name));
        listed += count;
    }
    assert_eq!(listed, registry.len());
    for instance in registry.iter() {
        assert_eq!(state.expires_in_ms(&instance.id).is_some(), instance.ttl_ms > 0);
    }
    // Snapshots omit the indexes. The rebuilt indexes must equal the incrementally maintained ones.
    assert_eq!(decode_state(&encoded_state(state)).unwrap(), *state);
}

fn invariant_the_clock_never_goes_back(state: &State, model: &mut Model) {
    for (number, modelled) in &mut model.registrations {
        let left = state.expires_in_ms(&instance_id(*number));
        if let (Some(before), Some(now)) = (modelled.expires_in_ms, left) {
            assert!(now <= before, "i{number} had {before} ms left, and has {now}");
        }
        modelled.expires_in_ms = left;
    }
}

fn invariant_documents_match_the_model(state: &State, model: &Model) {
    let documents = state.documents();
    let versions: Vec<_> = documents.iter().map(|document| document.version).collect();
    assert_eq!(versions, model.versions[model.versions.len().saturating_sub(HISTORY)..]);
    assert_eq!(documents.current_version(), model.version);
    assert_eq!(documents.staged().map(|staged| staged.version), model.staged);
    assert!(versions.is_sorted_by(|earlier, later| earlier < later), "{versions:?}");
    for version in model.last_version.saturating_sub(3)..=model.last_version {
        let refused = model.refused.iter().find(|(refused, _)| *refused == version);
        let expected = match refused {
            _ if model.staged == Some(version) => ActivationStatus::Staged,
            Some((_, reason)) => ActivationStatus::Refused { reason: (*reason).to_owned() },
            None if versions.contains(&version) => ActivationStatus::Activated,
            None => ActivationStatus::Unknown,
        };
        assert_eq!(documents.activation_status(version), expected);
    }
}

fn invariant_node_ids_match_the_model(state: &State, model: &Model) {
    let members = state.members();
    assert!(members.ids().eq(model.admitted.keys().copied()));
    assert!(members.retired().eq(model.retired.iter().copied()));
    for (node, incarnation) in &model.admitted {
        assert!(members.knows(*node));
        assert_eq!(members.by_incarnation(*incarnation), Some(*node));
        assert_eq!(members.is_retired(*node), model.retired.contains(node));
    }
}

fn invariant_snapshots_use_the_clusters_format(state: &State, model: &Model) {
    assert_eq!(state.format(), model.format.max(OLDEST));
    assert_eq!(format_of(&encoded_state(state)), state.format());
}

fn encoded_state(state: &State) -> bytes::Bytes {
    encode_state(&state.freeze())
}

#[derive(Default)]
struct ReplicasUnderTest {
    model: Model,
    log: Vec<(Command, u64)>,
    state: State,
    twin: State,
}

impl ReplicasUnderTest {
    fn apply_event(&mut self, event: &Event) {
        match event {
            Event::Idle { ticks } => {
                for _ in 0..*ticks {
                    self.apply_event(&Event::Wait { ms: ELAPSED_MS_MAX });
                    self.apply_event(&Event::Tick);
                }
            }
            Event::Restart => self.twin = decode_state(&encoded_state(&self.twin)).unwrap(),
            event => self.apply_and_check_invariants(event),
        }
    }

    fn apply_and_check_invariants(&mut self, event: &Event) {
        let Some((command, since_tick_ms)) = self.model.command_for_event(event) else { return };
        let (mut changes, mut twins) = (Vec::new(), Vec::new());
        let outcome = self.state.apply(command.clone(), since_tick_ms, &mut changes);
        assert_eq!(self.twin.apply(command.clone(), since_tick_ms, &mut twins), outcome);
        assert_eq!(changes, twins);
        self.log.push((command, since_tick_ms));
        self.model.check_outcome(event, since_tick_ms, &outcome, &changes);
        assert_eq!(self.state.index(), self.model.index);
        assert_eq!(
            encoded_state(&self.state),
            encoded_state(&self.twin),
            "two replicas with one log hold equal bytes"
        );
        invariant_instances_match_the_model(&self.state, &self.model);
        invariant_indexes_match_the_instances(&self.state);
        invariant_the_clock_never_goes_back(&self.state, &mut self.model);
        invariant_documents_match_the_model(&self.state, &self.model);
        invariant_node_ids_match_the_model(&self.state, &self.model);
        invariant_snapshots_use_the_clusters_format(&self.state, &self.model);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn invariants_hold_for_any_event_sequence(events in vec(event_strategy(), 1..150), cut in 0..150usize) {
        let mut run = ReplicasUnderTest::default();
        let mut snapshot = None;
        for (at, event) in events.iter().enumerate() {
            if at == cut {
                snapshot = Some((run.log.len(), encoded_state(&run.state)));
            }
            run.apply_event(event);
        }
        if let Some((len, snapshot)) = snapshot {
            let mut restored = decode_state(&snapshot).unwrap();
            for (command, since_tick_ms) in run.log.split_off(len) {
                restored.apply(command, since_tick_ms, &mut Vec::new());
            }
            prop_assert_eq!(encoded_state(&restored), encoded_state(&run.state), "snapshot plus replay gives the same state");
        }
    }
}
