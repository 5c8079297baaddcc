//! Checks that a healthy, connected majority acknowledges writes, whatever happens to the other nodes.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use gogate_cluster::storage::codec::{LogPosition, MembershipRecord, PayloadRecord};

use super::{
    workload::{SimulationView, Workload},
    writes::ReadWriteWorkload,
};
use crate::{
    machine::{DiskEvent, Machine},
    network,
    timeline::{now, violation},
};

/// The time within which a healthy majority must commit a write. It allows for one request that times out
/// after 5 s, and for the client's 2 s pause between requests.
const WRITE_DEADLINE: Duration = Duration::from_secs(12);

/// The time within which a write must succeed if a link or a disk of the majority is slow.
const SLOW_WRITE_DEADLINE: Duration = Duration::from_secs(20);

const CHECK_PERIOD: Duration = Duration::from_millis(500);

pub struct WriteProgressChecker {
    writes: Rc<ReadWriteWorkload>,
    /// For each machine, the last membership that it appended to its log.
    memberships: RefCell<BTreeMap<usize, (LogPosition, MembershipRecord)>>,
    /// The newest Raft membership in any node's log. It is tracked separately, because a node that installs a
    /// snapshot never appends the membership entry.
    newest: RefCell<Option<(LogPosition, MembershipRecord)>>,
    last_membership_change: Cell<Duration>,
    next_check: Cell<Duration>,
}

/// Returns whether `machines` are a majority of each set of voters in `membership`.
fn is_majority(machines: &[&Machine], membership: &MembershipRecord) -> bool {
    let addresses: BTreeSet<_> = machines.iter().map(|machine| network::address(machine.index)).collect();
    membership.voters.iter().all(|voters| {
        2 * voters.iter().filter(|id| addresses.contains(&membership.nodes[id].peer)).count() > voters.len()
    })
}

fn holds_for_all_pairs(machines: &[&Machine], holds: impl Fn(usize, usize) -> bool) -> bool {
    machines.iter().all(|one| machines.iter().all(|other| holds(one.index, other.index)))
}

impl WriteProgressChecker {
    pub fn new(writes: Rc<ReadWriteWorkload>) -> Self {
        Self {
            writes,
            memberships: RefCell::default(),
            newest: RefCell::default(),
            last_membership_change: Cell::default(),
            next_check: Cell::new(WRITE_DEADLINE),
        }
    }

    /// Forgets the newest membership if only `machine` has it, because that machine discards its diverged log. A
    /// restored node can write a membership with a higher term than that of the cluster's real membership.
    fn forget_discarded_membership(&self, machine: usize) {
        let (mut memberships, mut newest) = (self.memberships.borrow_mut(), self.newest.borrow_mut());
        let holders = memberships.iter().filter(|(_, last)| Some(*last) == newest.as_ref());
        if holders.map(|(holder, _)| *holder).eq([machine]) {
            memberships.remove(&machine);
            *newest = memberships.values().max_by_key(|(position, _)| *position).cloned();
        }
    }

    /// Returns whether `machines` were a healthy, connected majority for so long that one of them should have written.
    fn is_healthy_majority_stalled(&self, machines: &[&Machine], view: &SimulationView<'_>) -> bool {
        let since = now() - WRITE_DEADLINE;
        let is_fast = machines.iter().all(|machine| machine.last_slow <= since)
            && holds_for_all_pairs(machines, |one, other| {
                view.network.had_no_slowdown_since(one, other, since)
            });
        let since = if is_fast { since } else { now().saturating_sub(SLOW_WRITE_DEADLINE) };
        let memberships = self.memberships.borrow();
        // Require a majority under every machine's latest membership, because nodes disagree about the voters
        // during a membership change.
        let mut views = machines.iter().filter_map(|machine| memberships.get(&machine.index));
        machines
            .iter()
            .all(|machine| machine.last_down.max(self.writes.last_acknowledged(machine.index)) < since)
            && !view.may_have_diverged_since(since)
            && self.last_membership_change.get() < since
            && holds_for_all_pairs(machines, |one, other| view.network.was_connected(one, other, since))
            && self.newest.borrow().as_ref().is_some_and(|(_, newest)| is_majority(machines, newest))
            && views.all(|(_, membership)| is_majority(machines, membership))
    }
}

impl Workload for WriteProgressChecker {
    fn observe_disk_writes(&self, machine: usize, event: &DiskEvent) {
        if let DiskEvent::SetAside(_) = event {
            self.forget_discarded_membership(machine);
        }
        if let DiskEvent::Appended(entry) = event
            && let PayloadRecord::Membership(membership) = &entry.payload
        {
            self.memberships.borrow_mut().insert(machine, (entry.position, membership.clone()));
            let mut newest = self.newest.borrow_mut();
            if newest.as_ref().is_none_or(|(position, _)| *position < entry.position) {
                *newest = Some((entry.position, membership.clone()));
            }
            self.last_membership_change.set(now());
        }
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        if now() < self.next_check.get() {
            return;
        }
        self.next_check.set(now() + CHECK_PERIOD);
        let is_idle = |machine: &&Machine| {
            !machine.is_retired
                && machine.last_down.max(self.writes.last_acknowledged(machine.index))
                    < now() - WRITE_DEADLINE
        };
        let idle: Vec<_> = view.machines.iter().filter(is_idle).collect();
        for subset in 1..1_u32 << idle.len() {
            let machines: Vec<_> =
                (0..idle.len()).filter(|bit| subset & 1 << bit != 0).map(|bit| idle[bit]).collect();
            if self.is_healthy_majority_stalled(&machines, view) {
                let indexes: Vec<_> = machines.iter().map(|machine| machine.index).collect();
                violation(
                    "P10, a healthy majority makes progress",
                    format_args!("machines {indexes:?} acknowledge no write"),
                );
            }
        }
    }
}
