//! Helpers that keep expensive calls from delaying other calls.

use std::time::Duration;

use gogate_http::memory::{Ceiling, Claim};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::error::ApiError;

/// If a call times out after validation took at least this long, the error names validation as the cause.
const SLOW_VALIDATION_THRESHOLD: Duration = Duration::from_secs(1);

/// Acquires the permit for iterating over all instances or endpoints. All admin calls share one thread, so
/// these scans run one at a time to let other calls, including health probes, run in between.
pub(crate) async fn acquire_full_scan_permit() -> SemaphorePermit<'static> {
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    CONCURRENCY_LIMIT.acquire().await.expect("the semaphore is never closed")
}

/// Runs `work` on a blocking thread. `failed` begins the error message if the task panics, or if a document exhausts the memory.
pub(crate) async fn run_on_blocking_thread<T: Send + 'static>(
    failed: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = Ceiling::Optional.run_blocking(work).await;
    done.map_err(|error| ApiError::Unavailable(format!("{failed}: {error}; nothing was written")))
}

/// Makes room for `bytes`. `failed` begins the error message if they do not fit.
pub(crate) async fn claim_memory(failed: &str, bytes: usize) -> Result<Claim, ApiError> {
    Claim::new(bytes).await.map_err(|error| ApiError::OutOfMemory(format!("{failed}: {error}")))
}

/// Like [`run_on_blocking_thread`], but fails if the node cannot make room for the `bytes` that `work` allocates.
pub(crate) async fn run_with_memory<T: Send + 'static>(
    failed: &str,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let memory = claim_memory(failed, bytes).await?;
    run_on_blocking_thread(failed, move || {
        let _memory = memory;
        work()
    })
    .await
}

/// Returns an error if the validation that started at `begun` used up the call's time, so that the timeout is
/// not blamed on the cluster.
pub(crate) fn check_validation_deadline(begun: Instant, deadline: Instant) -> Result<(), ApiError> {
    if begun.elapsed() < SLOW_VALIDATION_THRESHOLD || Instant::now() < deadline {
        return Ok(());
    }
    Err(ApiError::Unavailable(format!(
        "the call's time was over after {:.1} s of checking the document; nothing was changed: add `timeout=60s` to the query",
        begun.elapsed().as_secs_f64()
    )))
}
