//! Replicas have equal state at equal indexes. The comparison covers every byte that a snapshot would contain.

use std::{cell::RefCell, collections::BTreeMap};

use gogate_cluster::{Cluster, storage::codec};

use super::workload::{SimulationView, Workload};
use crate::timeline::{now, violation};

/// Replicas are compared only at log indexes that are multiples of this number, because encoding the state at
/// every index would be too slow.
const ENTRIES_BETWEEN_COMPARISONS: u64 = 8;

#[derive(Default)]
pub struct ReplicaEqualityChecker {
    /// For each log index, the first machine that reached it and the checksum of that machine's state.
    checksums: RefCell<BTreeMap<u64, (usize, u32)>>,
    /// For each machine, the log index at which its state was last compared with the other replicas.
    compared: RefCell<BTreeMap<usize, u64>>,
}

fn state_checksum(cluster: &Cluster) -> u32 {
    crc32c::crc32c(&codec::encode_state(&cluster.read(|state| state.freeze())))
}

impl Workload for ReplicaEqualityChecker {
    fn check_invariants(&self, view: &SimulationView<'_>) {
        if view.may_have_diverged_since(now()) {
            return self.checksums.borrow_mut().clear();
        }
        for machine in view.machines {
            let Some(index) = machine.inspect(Cluster::applied) else { continue };
            if index == 0
                || index % ENTRIES_BETWEEN_COMPARISONS != 0
                || self.compared.borrow_mut().insert(machine.index, index) == Some(index)
            {
                continue;
            }
            let own = machine.inspect(state_checksum).unwrap();
            let (first, expected) = *self.checksums.borrow_mut().entry(index).or_insert((machine.index, own));
            if own != expected {
                violation(
                    "replicas are equal",
                    format_args!("m{first} and m{} differ at index {index}", machine.index),
                );
            }
        }
    }
}
