//! Checks that acknowledged writes are durable, reads are linearizable, refused writes have no effect, and
//! only one leader per term acknowledges writes.
//!
//! Each write adds a new number to a set. Such a history is linearizable if every read contains all numbers
//! that were acknowledged, or seen by another read, before that read began.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{
    Backup, ProposeError, Status,
    state::{Command, Instance, NodeId, State},
    storage::codec::{self, Batch, LogPosition, PayloadRecord},
};
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload, registration};
use crate::{
    machine::DiskEvent,
    timeline::{now, violation},
};

pub struct ReadWriteWorkload {
    pause: Duration,
    history: RefCell<OperationHistory>,
}

#[derive(Default)]
struct OperationHistory {
    writes: Vec<RecordedWrite>,
    /// A counter that gives each start and end of a call a sequence number, to order them within a simulation
    /// step.
    events: u64,
    /// The value of the event counter when the current simulation step began.
    step_began_at: u64,
    /// The writes that were acknowledged or refused in this step.
    completed: Vec<usize>,
    /// The reads that ended in this simulation step. They are checked after the step, when it is known
    /// whether the nodes' logs may have diverged.
    reads: Vec<RecordedRead>,
    leaders: BTreeMap<u64, NodeId>,
    /// The event sequence number from which the logs may have diverged, or `None` if they cannot differ now.
    forked_at: Option<u64>,
    is_restoring_backup: bool,
    /// For each machine, the time at which it last acknowledged a write.
    last_acknowledged: BTreeMap<usize, Duration>,
}

#[derive(Default)]
struct RecordedWrite {
    /// The position of the Raft log entry that contains the write.
    position: Option<LogPosition>,
    /// The event sequence number at which the write was acknowledged.
    acknowledged_at: Option<u64>,
    acknowledged_time: Option<Duration>,
    /// The event sequence number at which the write was acknowledged or first read.
    visible_at: Option<u64>,
    was_refused: bool,
    guarantee: DurabilityGuarantee,
    is_in_file: bool,
}

struct RecordedRead {
    machine: usize,
    /// The event sequence number at which the read began.
    began: u64,
    ended: u64,
    seen: BTreeSet<usize>,
    /// The node's view of the cluster at the end of the read.
    status: Status,
}

/// The guarantee that applies to a write once it is acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum DurabilityGuarantee {
    #[default]
    Survives,
    /// The write survives or is saved to a backup file. This applies if a node with a restored disk voted
    /// while no majority had the write.
    SurvivesOrIsSaved,
    /// The write may be lost, because a disk restore destroyed its last copy or a backup was being restored.
    None,
    /// The write must be absent, because an older backup was restored after it was acknowledged.
    Disappears,
}

fn parse_write_number(id: &str) -> Option<usize> {
    id.strip_prefix('w')?.parse().ok()
}

fn describe_position(position: Option<LogPosition>) -> String {
    position.map_or("in no entry".to_owned(), |at| {
        format!("entry {} of node {} in term {}", at.index, at.node, at.term)
    })
}

/// Returns the sequence numbers of the test writes that registered `instances`.
pub fn write_numbers_in<'a>(instances: impl IntoIterator<Item = &'a Arc<Instance>>) -> BTreeSet<usize> {
    instances.into_iter().filter_map(|instance| parse_write_number(&instance.id)).collect()
}

impl OperationHistory {
    fn next_event_number(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    fn begin_write(&mut self) -> usize {
        let guarantee = match self.forked_at {
            _ if self.is_restoring_backup => DurabilityGuarantee::None,
            Some(_) => DurabilityGuarantee::SurvivesOrIsSaved,
            None => DurabilityGuarantee::Survives,
        };
        self.writes.push(RecordedWrite { guarantee, ..RecordedWrite::default() });
        self.writes.len() - 1
    }

    fn check_read(&mut self, RecordedRead { machine, began, ended, seen, status }: RecordedRead) {
        let forked_at = self.forked_at;
        // Skip the linearizability check for a node whose restored disk lists it as the only voter, because
        // it serves reads without consulting other nodes.
        if forked_at.is_some() && status.members.iter().filter(|member| member.voter).count() == 1 {
            return;
        }
        for (number, write) in self.writes.iter_mut().enumerate() {
            if seen.contains(&number) {
                write.visible_at = Some(write.visible_at.map_or(ended, |at| at.min(ended)));
                continue;
            }
            // Even while the nodes' logs have diverged, a read must include the writes that the reading
            // node's own leader has acknowledged.
            let is_from_leader = write
                .position
                .is_some_and(|at| Some(at.node) == status.leader && at.term >= status.term)
                && forked_at.zip(write.acknowledged_at).is_some_and(|(forked, at)| forked < at && at < began);
            let is_required = match write.guarantee {
                DurabilityGuarantee::Survives => write.visible_at.is_some_and(|at| at < began),
                DurabilityGuarantee::SurvivesOrIsSaved => is_from_leader,
                DurabilityGuarantee::None | DurabilityGuarantee::Disappears => false,
            };
            if is_required {
                violation(
                    "P4, reads are linearizable",
                    format_args!(
                        "a read on m{machine} lacks w{number}, which is {}",
                        describe_position(write.position)
                    ),
                );
            }
        }
    }

    fn check_outcome(&mut self, number: usize) {
        let write = &self.writes[number];
        let Some(LogPosition { term, node, .. }) = write.position else {
            if write.acknowledged_at.is_some() {
                violation("P2, writes are durable", format_args!("w{number} is acknowledged, but in no log"));
            }
            return;
        };
        if write.was_refused {
            violation(
                "P5, outcomes are honest",
                format_args!("w{number} is in a log, but was reported as not written"),
            );
        }
        if write.acknowledged_at.is_some() && write.guarantee == DurabilityGuarantee::Survives {
            let first = *self.leaders.entry(term).or_insert(node);
            if first != node {
                violation(
                    "one leader per term",
                    format_args!("nodes {first} and {node} acknowledge writes in term {term}"),
                );
            }
        }
    }
}

impl ReadWriteWorkload {
    pub fn new(pause: Duration) -> Self {
        Self { pause, history: RefCell::default() }
    }

    /// Returns the last time at which `machine` acknowledged a write.
    pub fn last_acknowledged(&self, machine: usize) -> Duration {
        self.history.borrow().last_acknowledged.get(&machine).copied().unwrap_or_default()
    }

    pub fn acknowledged_count(&self) -> usize {
        self.history.borrow().writes.iter().filter(|write| write.acknowledged_at.is_some()).count()
    }

    /// Relaxes the durability expected of earlier writes, because a node with a restored disk has voted and
    /// the logs may diverge. `voters` has each voter's last log position, and `longest` is the highest on any
    /// disk.
    pub fn begin_log_divergence(&self, mut voters: Vec<Option<LogPosition>>, longest: Option<LogPosition>) {
        voters.sort_unstable();
        let on_majority = voters[(voters.len() - 1) / 2];
        let history = &mut *self.history.borrow_mut();
        history.forked_at = Some(history.next_event_number());
        history.leaders.clear();
        for write in &mut history.writes {
            let is_safe = write.visible_at.is_some_and(|at| at <= history.step_began_at)
                && write.position <= on_majority;
            write.guarantee = write.guarantee.max(match write.position {
                _ if is_safe => DurabilityGuarantee::Survives,
                position if position > longest && write.acknowledged_at.is_some() => {
                    DurabilityGuarantee::None
                }
                _ => DurabilityGuarantee::SurvivesOrIsSaved,
            });
        }
    }

    pub fn end_log_divergence(&self) {
        self.history.borrow_mut().forked_at = None;
    }

    /// Drops the durability guarantee of writes that are not in `backup`, which is about to replace the
    /// state. Returns the affected writes that were already visible.
    pub fn begin_backup_restore(&self, backup: &BTreeSet<usize>) -> Vec<usize> {
        let history = &mut *self.history.borrow_mut();
        history.is_restoring_backup = true;
        let mut replaced = Vec::new();
        for (number, write) in
            history.writes.iter_mut().enumerate().filter(|(number, _)| !backup.contains(number))
        {
            write.guarantee = write.guarantee.max(DurabilityGuarantee::None);
            replaced.extend(write.visible_at.map(|_| number));
        }
        replaced
    }

    /// Requires the `replaced` writes, as returned by [`Self::begin_backup_restore`], to be absent from now
    /// on.
    pub fn end_backup_restore(&self, replaced: &[usize]) {
        let history = &mut *self.history.borrow_mut();
        history.is_restoring_backup = false;
        replaced
            .iter()
            .for_each(|number| history.writes[*number].guarantee = DurabilityGuarantee::Disappears);
    }

    async fn write_forever(self: Rc<Self>, mut client: Client) {
        loop {
            client.sleep_up_to(self.pause).await;
            let number = self.history.borrow_mut().begin_write();
            let command = Command::Register(registration(&format!("w{number}"), Duration::ZERO));
            let result = client.cluster.propose(command, CALL_TIMEOUT).await;
            let history = &mut *self.history.borrow_mut();
            let event = history.next_event_number();
            let write = &mut history.writes[number];
            match result {
                Ok(_) => {
                    (write.acknowledged_at, write.acknowledged_time) = (Some(event), Some(now()));
                    write.visible_at.get_or_insert(event);
                    history.last_acknowledged.insert(client.machine, now());
                }
                Err(ProposeError::NotDone { .. }) => write.was_refused = true,
                Err(ProposeError::Unknown { .. }) => {}
            }
            history.completed.push(number);
        }
    }

    /// Makes linearizable reads. The first one begins as soon as the node has started, when its state is least likely to be current.
    async fn read_forever(self: Rc<Self>, mut client: Client) {
        loop {
            let began = self.history.borrow_mut().next_event_number();
            if client.cluster.linearizable(CALL_TIMEOUT).await.is_ok() {
                let status = client.cluster.status();
                let seen = client.cluster.read(|state| write_numbers_in(state.registry().iter()));
                let mut history = self.history.borrow_mut();
                let ended = history.next_event_number();
                history.reads.push(RecordedRead { machine: client.machine, began, ended, seen, status });
            }
            client.sleep_up_to(2 * self.pause).await;
        }
    }
}

impl Workload for ReadWriteWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        spawn_local(self.clone().write_forever(client.clone_with_new_rng()));
        spawn_local(self.read_forever(client));
    }

    fn observe_disk_writes(&self, _: usize, event: &DiskEvent) {
        let history = &mut *self.history.borrow_mut();
        match event {
            DiskEvent::Appended(entry) => {
                let PayloadRecord::Batch(batch) = &entry.payload else { return };
                for command in codec::decode::<Batch>("a batch", batch).unwrap().commands {
                    let Command::Register(registration) = command else { continue };
                    let Some(number) = parse_write_number(&registration.id) else { continue };
                    let first = *history.writes[number].position.get_or_insert(entry.position);
                    if first != entry.position {
                        violation(
                            "P5, a write is proposed once",
                            format_args!(
                                "w{number} is {} and {}",
                                describe_position(Some(first)),
                                describe_position(Some(entry.position))
                            ),
                        );
                    }
                    history.completed.push(number);
                }
            }
            DiskEvent::SetAside(file) => {
                for number in write_numbers_in(&Backup::decode(file).unwrap().instances) {
                    history.writes[number].is_in_file = true;
                }
            }
            DiskEvent::Voted(_) | DiskEvent::Snapshot(_) => {}
        }
    }

    fn check_invariants(&self, _: &SimulationView<'_>) {
        let history = &mut *self.history.borrow_mut();
        while let Some(number) = history.completed.pop() {
            history.check_outcome(number);
        }
        std::mem::take(&mut history.reads).into_iter().for_each(|read| history.check_read(read));
        history.step_began_at = history.events;
    }

    fn check_final_state(&self, state: &State, read_at: Duration) {
        let present = write_numbers_in(state.registry().iter());
        for (number, write) in self.history.borrow().writes.iter().enumerate() {
            let is_lost =
                write.acknowledged_time.is_some_and(|time| time < read_at) && !present.contains(&number);
            let problem = match write.guarantee {
                DurabilityGuarantee::Survives if is_lost => "is lost",
                DurabilityGuarantee::SurvivesOrIsSaved if is_lost && !write.is_in_file => {
                    "is lost, and in no saved file"
                }
                DurabilityGuarantee::Disappears if present.contains(&number) => {
                    "has survived the restore of an older backup"
                }
                _ => continue,
            };
            violation(
                "P2, writes are durable",
                format_args!("w{number}, which is {}, {problem}", describe_position(write.position)),
            );
        }
    }
}
