//! Replicas have equal state at equal indexes. The comparison covers every byte that a snapshot would contain, and the
//! snapshot files that the nodes really write.

use std::{cell::RefCell, collections::BTreeMap};

use bytes::{Buf, Bytes};
use gogate_cluster::{Cluster, storage::codec};

use super::workload::{SimulationView, Workload};
use crate::{
    machine::DiskEvent,
    timeline::{now, violation},
};

/// Replicas are compared only at log indexes that are multiples of this number, because encoding the state at
/// every index would be too slow.
const ENTRIES_BETWEEN_COMPARISONS: u64 = 8;

#[derive(Default)]
pub struct ReplicaEqualityChecker {
    /// For each log index, the first machine that reached it and the checksum of that machine's state.
    checksums: RefCell<BTreeMap<u64, (usize, u32)>>,
    /// For each machine, the log index at which its state was last compared with the other replicas.
    compared: RefCell<BTreeMap<usize, u64>>,
    /// The snapshot files of this simulation step, each with its machine.
    snapshots: RefCell<Vec<(usize, Bytes)>>,
}

fn state_checksum(cluster: &Cluster) -> u32 {
    crc32c::crc32c(&codec::encode_state(&cluster.read(|state| state.freeze())))
}

/// Returns the log index and the encoded state of a snapshot file, whose layout `storage::snapshot` describes.
pub(super) fn parse_snapshot(mut file: &[u8]) -> (u64, &[u8]) {
    file.advance(b"gogatesn".len() + 1);
    let (index, metadata_bytes, state_bytes) = (file.get_u64_le(), file.get_u32_le(), file.get_u64_le());
    (index, &file[metadata_bytes as usize..][..state_bytes as usize])
}

impl ReplicaEqualityChecker {
    fn compare(&self, rule: &str, machine: usize, index: u64, checksum: u32) {
        let (first, expected) = *self.checksums.borrow_mut().entry(index).or_insert((machine, checksum));
        if checksum != expected {
            violation(rule, format_args!("m{first} and m{machine} differ at index {index}"));
        }
    }
}

impl Workload for ReplicaEqualityChecker {
    fn observe_disk_writes(&self, machine: usize, event: &DiskEvent) {
        if let DiskEvent::Snapshot(file) = event {
            self.snapshots.borrow_mut().push((machine, file.clone()));
        }
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let snapshots = self.snapshots.take();
        if view.may_have_diverged_since(now()) {
            return self.checksums.borrow_mut().clear();
        }
        for (machine, file) in snapshots {
            let (index, state) = parse_snapshot(&file);
            self.compare("snapshots are equal", machine, index, crc32c::crc32c(state));
        }
        for machine in view.machines {
            let Some(index) = machine.inspect(Cluster::applied) else { continue };
            if index != 0
                && index % ENTRIES_BETWEEN_COMPARISONS == 0
                && self.compared.borrow_mut().insert(machine.index, index) != Some(index)
            {
                self.compare(
                    "replicas are equal",
                    machine.index,
                    index,
                    machine.inspect(state_checksum).unwrap(),
                );
            }
        }
    }
}
