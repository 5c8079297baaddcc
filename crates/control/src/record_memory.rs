//! Estimates the memory of instances and consumers, and keeps new ones from exhausting it.
//!
//! Every node holds all records, so too many of them would get all nodes killed at once, and again at each restart.

use gogate_cluster::state::State;
use gogate_http::memory::{memory_max, pressure::is_full_without_traffic};

/// An instance or a consumer, with its indexes and its share of the snapshot.
pub const BYTES_PER_RECORD: usize = 1 << 10;
/// Records may always use the limit divided by this number, so that a deployment can register at a node that something else fills.
const GUARANTEED_DIVISOR: usize = 32;

/// Returns the memory of all instances and consumers.
#[must_use]
pub fn estimate(state: &State) -> usize {
    (state.registry().len() + state.consumers().catalog().directory.count()) * BYTES_PER_RECORD
}

/// Checks that this node has room for `added` more records.
pub fn check_room(state: &State, added: usize) -> Result<(), String> {
    let bytes = added * BYTES_PER_RECORD;
    if added == 0
        || estimate(state) + bytes <= memory_max() / GUARANTEED_DIVISOR
        || !is_full_without_traffic(bytes)
    {
        return Ok(());
    }
    Err(format!(
        "not enough memory: further instances or consumers do not fit into the node's {} MiB; remove some, or raise the memory \
         limit of all nodes; nothing was changed",
        memory_max() >> 20
    ))
}
