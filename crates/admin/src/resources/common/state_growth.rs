//! Checks that the replicated state fits into the memory of all nodes.

use gogate_cluster::state::State;
use gogate_control::state_memory;

use crate::{context::Context, error::ApiError};

/// Refuses a change that does not fit into the memory of every node. `growth` returns by how many bytes the change enlarges the state.
pub(crate) fn check_state_growth(
    context: &Context,
    growth: impl FnOnce(&State) -> usize,
) -> Result<(), ApiError> {
    match context.cluster.read(growth) {
        0 => Ok(()),
        bytes => state_memory::check_growth(&context.cluster, bytes)
            .and_then(|()| context.views.peer_capacity.reserve(bytes))
            .map_err(ApiError::Unavailable),
    }
}
