//! Checks that the replicated state fits into the memory of all nodes.

use gogate_cluster::state::State;
use gogate_control::state_memory;

use crate::{context::Context, error::ApiError};

/// Refuses a change that does not fit into the memory of every node. `growth` returns by how many bytes the change enlarges the state.
pub(crate) async fn check_state_growth(
    context: &Context,
    growth: impl FnOnce(&State) -> usize,
) -> Result<(), ApiError> {
    let bytes = context.cluster.read(growth);
    if bytes == 0 {
        return Ok(());
    }
    state_memory::check_growth(&context.cluster, bytes).map_err(ApiError::Unavailable)?;
    context.views.peer_capacity.reserve(&context.cluster, bytes).await.map_err(ApiError::Unavailable)
}
