//! How calls that take long leave others their turn.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::error::ApiError;

/// A check that takes so long is the reason if its call has no time left.
const SLOW_CHECK: Duration = Duration::from_secs(1);

/// The turn of a call that reads all instances or endpoints: they run one at a time, and others, probes too, come in
/// between. One thread serves all calls, and reads have no rate limit.
pub(crate) async fn turn() -> SemaphorePermit<'static> {
    static TURN: Semaphore = Semaphore::const_new(1);
    TURN.acquire().await.expect("it is never closed")
}

/// Runs what takes long off the threads that serve calls.
pub(crate) async fn blocking<T: Send + 'static>(
    failed: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| ApiError::Unavailable(format!("{failed}: {error}; nothing was written")))
}

/// Refuses a call whose time has gone into checking its document since `begun`, so that the cluster is not blamed.
pub(crate) fn checked_in_time(begun: Instant, deadline: Instant) -> Result<(), ApiError> {
    if begun.elapsed() < SLOW_CHECK || Instant::now() < deadline {
        return Ok(());
    }
    Err(ApiError::Unavailable(format!(
        "the call's time was over after {:.1} s of checking the document; nothing was changed: add `timeout=60s` to the query",
        begun.elapsed().as_secs_f64()
    )))
}
