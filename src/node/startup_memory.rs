//! Estimates the memory that a second process needs until it has taken over from this one.

use gogate_cluster::Cluster;
use gogate_control::{document_memory, state_memory};

/// The program with its store and the end of its log.
const BASE_BYTES: usize = 12 << 20;
const BYTES_PER_WORKER: usize = 256 << 10;

pub(super) fn estimate(cluster: &Cluster, workers: usize) -> usize {
    let (document, record_bytes) =
        cluster.read(|state| (state.documents().stored_current().cloned(), state_memory::estimate(state)));
    let document_bytes =
        document.map_or(0, |document| document_memory::for_compiling(&document.text.render()));
    BASE_BYTES + workers * BYTES_PER_WORKER + record_bytes + document_bytes
}
