//! Checks that a node stops taking part in Raft only after a disk error, or to discard a diverged log.
//!
//! A node rejoins automatically, so an internal Raft error would otherwise go unnoticed.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use gogate_cluster::Cluster;

use super::workload::{SimulationView, Workload};
use crate::timeline::{now, violation};

/// Maximum time between a disk error and the node leaving Raft because of it. It allows for a hanging disk or
/// a paused process.
const DISK_ERROR_REACTION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct RaftParticipationChecker {
    /// The machines whose nodes were not taking part in Raft at the previous check.
    absent: RefCell<BTreeSet<usize>>,
}

impl Workload for RaftParticipationChecker {
    fn check_invariants(&self, view: &SimulationView<'_>) {
        let (mut absent, since) =
            (self.absent.borrow_mut(), now().saturating_sub(DISK_ERROR_REACTION_TIMEOUT));
        for machine in view.machines {
            let Some(reason) = machine.inspect(Cluster::absence).flatten() else {
                absent.remove(&machine.index);
                continue;
            };
            let has_cause =
                machine.disk.device().last_error >= Some(since) || view.may_have_diverged_since(since);
            if absent.insert(machine.index) && !has_cause {
                violation(
                    "a healthy node stays in the consensus",
                    format_args!("m{} has left: {reason}", machine.index),
                );
            }
        }
    }
}
