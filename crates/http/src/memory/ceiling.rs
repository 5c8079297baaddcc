//! Measures the memory during work on a document, and stops work that needs more than its [claim](super::Claim) has estimated.

use gogate_config::interruption;
use tokio::task::{JoinError, spawn_blocking};

use super::{
    allocator::{release_free_pages, release_free_pages_now},
    claim::{GUARANTEED_PERCENT, RETRY_ADVICE},
    ledger::{self, used_bytes},
    limit::memory_max,
    pressure::{Relief, percent_bytes},
};

/// The percentage of the limit above which the kernel is about to kill the node.
const FATAL_PERCENT: usize = 97;

/// The memory usage at which work on a document stops.
#[derive(Debug, Clone, Copy)]
pub enum Ceiling {
    /// The node can do without the work, which therefore stops before the node must refuse requests.
    Optional,
    /// The cluster has already accepted the document, so the work stops only to save the node from being killed.
    Required,
}

/// The reason why work under a [`Ceiling`] has no result.
#[derive(Debug)]
pub enum WorkError {
    /// The work has reached its ceiling.
    OutOfMemory,
    /// The work has panicked, or the node is shutting down.
    Aborted(JoinError),
}

impl std::fmt::Display for WorkError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::OutOfMemory => write!(
                formatter,
                "not enough memory: the document does not fit into the rest of the node's {} MiB; raise its memory limit{RETRY_ADVICE}",
                memory_max() >> 20
            ),
            Self::Aborted(error) => error.fmt(formatter),
        }
    }
}

impl std::error::Error for WorkError {}

impl Ceiling {
    /// Runs `work` on the calling thread.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> Result<T, WorkError> {
        let fatal = FATAL_PERCENT * percent_bytes();
        let guaranteed = used_bytes() + GUARANTEED_PERCENT * percent_bytes();
        let limit = match self {
            Self::Optional => Relief::Refuse.threshold_bytes().max(guaranteed).min(fatal),
            Self::Required => fatal,
        };
        let measure = || {
            ledger::measure();
            if Relief::ReleaseFreePages.is_needed() {
                release_free_pages();
            }
            used_bytes()
        };
        let result = interruption::run_until(move || measure() > limit, work);
        if Relief::ReleaseFreePages.is_needed() {
            release_free_pages_now();
        }
        result.ok_or(WorkError::OutOfMemory)
    }

    /// Runs `work` on a blocking thread.
    pub async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, WorkError> {
        spawn_blocking(move || self.run(work)).await.map_err(WorkError::Aborted)?
    }
}
