//! Checks that a leader takes no periodic snapshot just after it has sent one, because that would purge the entries that the
//! receiver needs next.
//!
//! The final check that the cluster settles rarely notices a missing pause, because a node stays behind only while every
//! transfer is slow.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, time::Duration};

use gogate_cluster::{
    Cluster,
    storage::codec::{EntryRecord, PayloadRecord},
};

use super::{
    replicas::parse_snapshot,
    workload::{SimulationView, Workload},
};
use crate::{
    machine::{DiskEvent, Machine},
    timeline::{now, violation},
};

/// The time within which a healthy leader learns that its snapshot is installed, and finishes a snapshot that it has begun.
const REACTION_TIME: Duration = Duration::from_secs(2);

/// The period after a node has installed a snapshot in which the leader must not write another snapshot. It ends before the
/// leader's own pause of 10 s, to leave a margin.
const PAUSE: Range<Duration> = REACTION_TIME..Duration::from_secs(8);

/// The checker is valid only for runs in which neither the log's size nor an operator forces a snapshot.
#[derive(Default)]
pub struct SnapshotTransferChecker {
    machines: RefCell<BTreeMap<usize, LogHistory>>,
    /// The machines that wrote a snapshot of their own state in this simulation step.
    writers: RefCell<Vec<usize>>,
}

#[derive(Default)]
struct LogHistory {
    /// The highest index that the machine has appended or installed, or `None` before its first append.
    highest_index: Option<u64>,
    /// When the machine last installed a snapshot that it had received from a leader.
    installed_at: Option<Duration>,
    /// When the machine last stored a Raft vote or a membership entry. A leader may cancel its snapshot transfers at that moment,
    /// and then never learns that a receiver has installed the snapshot.
    reconfigured_at: Duration,
}

/// Returns whether two machines and the links between them had no fault since `since`.
fn were_healthy(one: &Machine, other: &Machine, since: Duration, view: &SimulationView<'_>) -> bool {
    [one, other].iter().all(|machine| machine.last_down.max(machine.last_slow) < since)
        && view.network.was_connected(one.index, other.index, since)
        && view.network.had_no_slowdown_since(one.index, other.index, since)
        && !view.may_have_diverged_since(since)
}

impl Workload for SnapshotTransferChecker {
    fn observe_disk_writes(&self, machine: usize, event: &DiskEvent) {
        let mut machines = self.machines.borrow_mut();
        let history = machines.entry(machine).or_default();
        match event {
            DiskEvent::Appended(EntryRecord { position, payload }) => {
                history.highest_index = history.highest_index.max(Some(position.index));
                if matches!(payload, PayloadRecord::Membership(_)) {
                    history.reconfigured_at = now();
                }
            }
            DiskEvent::Voted(_) => history.reconfigured_at = now(),
            DiskEvent::Snapshot(file) => {
                let (index, _) = parse_snapshot(file);
                // Only a snapshot from the leader can cover entries that the machine never had.
                if history.highest_index.is_some_and(|highest| highest < index) {
                    (history.highest_index, history.installed_at) = (Some(index), Some(now()));
                } else {
                    self.writers.borrow_mut().push(machine);
                }
            }
            DiskEvent::SetAside(_) => {}
        }
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let machines = self.machines.borrow();
        let is_leader = |cluster: &Cluster| cluster.status().leader == Some(cluster.node_id());
        let writers = self.writers.take().into_iter().map(|writer| &view.machines[writer]);
        for leader in writers.filter(|writer| writer.inspect(is_leader) == Some(true)) {
            for (&receiver, history) in machines.iter() {
                if let Some(installed_at) = history.installed_at
                    && PAUSE.contains(&(now() - installed_at))
                    && machines[&leader.index].reconfigured_at + REACTION_TIME < installed_at
                    && were_healthy(leader, &view.machines[receiver], installed_at, view)
                {
                    violation(
                        "a leader pauses its snapshots after a transfer",
                        format_args!(
                            "m{} writes a snapshot {:?} after m{receiver} has installed one",
                            leader.index,
                            now() - installed_at
                        ),
                    );
                }
            }
        }
    }
}
