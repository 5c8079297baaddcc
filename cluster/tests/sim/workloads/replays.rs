//! Checks that a node which returns after an interruption serves its own last state, and then a current one.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, time::Duration};

use gogate_cluster::Cluster;

use super::workload::{SimulationView, Workload};
use crate::timeline::{now, violation};

/// A node may still apply the entries from the beginning of an interruption, which were already on their way.
const LATE_ENTRIES_TIME: Duration = Duration::from_secs(4);
/// The commit index that a node has reached can be this old.
const COMMIT_AGE_MAX: Duration = Duration::from_secs(6);

#[derive(Default)]
pub struct ReplayChecker {
    /// The highest index that any node had served at each time.
    highest: RefCell<BTreeMap<Duration, u64>>,
    machines: RefCell<BTreeMap<usize, ServedHistory>>,
}

#[derive(Default)]
struct ServedHistory {
    /// The highest index that the machine has served, and when it began to do so.
    index: u64,
    since: Duration,
    /// The entries that were committed and superseded during the machine's last interruption.
    missed: Range<u64>,
}

impl Workload for ReplayChecker {
    fn check_invariants(&self, view: &SimulationView<'_>) {
        let (mut highest, mut machines) = (self.highest.borrow_mut(), self.machines.borrow_mut());
        // Indexes of different histories cannot be compared.
        if view.may_have_diverged_since(now()) {
            highest.clear();
            machines.clear();
            return;
        }
        for machine in view.machines.iter().filter(|machine| !machine.is_retired) {
            let served = |cluster: &Cluster| cluster.is_current().then(|| cluster.applied());
            let Some(index) = machine.inspect(served).flatten() else { continue };
            let highest_at = |time| highest.range(..=time).next_back().map_or(0, |(_, index)| *index);
            let history = machines.entry(machine.index).or_insert_with(|| ServedHistory {
                index,
                since: now(),
                missed: 0..0,
            });
            if index > history.index {
                let missed = highest_at(history.since + LATE_ENTRIES_TIME) + 1
                    ..highest_at(now().saturating_sub(COMMIT_AGE_MAX));
                if !missed.is_empty() {
                    history.missed = missed;
                }
                (history.index, history.since) = (index, now());
            }
            if history.missed.contains(&index) {
                let (machine, missed) = (machine.index, &history.missed);
                violation(
                    "a node never serves a replayed state",
                    format_args!("m{machine} serves entry {index}, and has missed {missed:?}"),
                );
            }
            if index > highest_at(now()) {
                highest.insert(now(), index);
            }
        }
    }
}
