//! Checks that a node which reports itself as current never has a state from before it joined, even after a crash.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use gogate_cluster::{Cluster, state::NodeId};

use super::workload::{SimulationView, Workload};
use crate::timeline::{now, violation};

#[derive(Default)]
pub struct CatchUpChecker {
    /// The highest index that a running node had applied at the previous check.
    highest_applied: Cell<u64>,
    /// For each node, the highest index that another node had applied when the node first started.
    required: RefCell<BTreeMap<NodeId, u64>>,
}

impl Workload for CatchUpChecker {
    fn check_invariants(&self, view: &SimulationView<'_>) {
        let (mut required, mut highest_applied) = (self.required.borrow_mut(), 0);
        // Indexes of different histories cannot be compared.
        let is_forked = view.may_have_diverged_since(now());
        if is_forked {
            self.highest_applied.set(0);
            required.values_mut().for_each(|index| *index = 0);
        }
        for machine in view.machines.iter().filter(|machine| !machine.is_retired) {
            let progress = |cluster: &Cluster| (cluster.node_id(), cluster.applied(), cluster.is_current());
            let Some((node, applied, is_current)) = machine.inspect(progress) else { continue };
            let required = *required.entry(node).or_insert(self.highest_applied.get());
            if is_current && applied < required {
                violation(
                    "a new node serves nothing until it has caught up",
                    format_args!(
                        "m{} is current at entry {applied}, but joined after {required}",
                        machine.index
                    ),
                );
            }
            highest_applied = highest_applied.max(applied);
        }
        self.highest_applied.set(if is_forked { 0 } else { highest_applied });
    }
}
