//! Checks that the files of a node's log stay within a few steps of compaction.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use gogate_cluster::Cluster;

use super::workload::{SimulationView, Workload};
use crate::timeline::{now, violation};

/// The log has the retained step and the current one, and a lagging peer can delay two more.
const STEPS_MAX: u64 = 6;

/// A compaction runs in the background, and may have to wait for a slow or hanging disk.
const EXCESS_DURATION_MAX: Duration = Duration::from_secs(25);

pub struct LogSizeChecker {
    bytes_max: u64,
    /// For each machine, when its log last had an acceptable size or could not be compacted.
    last_excused: RefCell<BTreeMap<usize, Duration>>,
}

impl LogSizeChecker {
    pub fn new(step_bytes: u64) -> Self {
        Self { bytes_max: STEPS_MAX * step_bytes, last_excused: RefCell::default() }
    }
}

impl Workload for LogSizeChecker {
    fn check_invariants(&self, view: &SimulationView<'_>) {
        for machine in view.machines {
            let bytes = machine.disk.with_log(|log| Some(log.disk_bytes)).unwrap_or(0);
            let mut all = self.last_excused.borrow_mut();
            let last_excused = all.entry(machine.index).or_insert_with(now);
            if bytes <= self.bytes_max || machine.inspect(Cluster::absence) != Some(None) {
                *last_excused = now();
            } else if now() > *last_excused + EXCESS_DURATION_MAX {
                let (index, limit) = (machine.index, self.bytes_max);
                violation(
                    "the stored log is bounded",
                    format_args!("m{index} has {bytes} bytes, more than {limit}"),
                );
            }
        }
    }
}
