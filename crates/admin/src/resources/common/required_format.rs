//! Refuses a feature until the cluster's storage format supports it.

use std::time::Duration;

use gogate_cluster::state::State;
use tokio::time::Instant;

use crate::{
    call::{invocation::Invocation, query::time_left},
    error::ApiError,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Catches up with the leader, and fails unless the cluster uses at least `format`. Waits for up to half of the
/// call's time, because a new cluster raises its format shortly after the first election.
pub(crate) async fn require_format(call: Invocation<'_>, format: u8, feature: &str) -> Result<(), ApiError> {
    let until = Instant::now() + time_left(call.deadline) / 2;
    loop {
        call.context.cluster.linearizable(time_left(call.deadline)).await?;
        if call.context.cluster.read(State::format) >= format {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(ApiError::Refused(format!(
                "{feature} require the storage format {format}: upgrade every node and run \
                 `gogate cluster upgrade --finish`; nothing was changed"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
