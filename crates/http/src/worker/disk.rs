//! Runs file system calls on other threads, so that a slow disk never blocks a worker.

use std::{io, sync::Arc, time::Duration};

use tokio::sync::Semaphore;

const CONCURRENT_CALLS_MAX: usize = 32;

/// Timeout for a call, including its time in the queue.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the threads that one route occupies, so that a hanging file system does not delay other routes.
#[derive(Debug, Clone)]
pub struct DiskQueue(Arc<Semaphore>);

impl Default for DiskQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX)))
    }
}

impl DiskQueue {
    /// Runs `call` on a blocking thread, after waiting for its turn in the queue.
    pub async fn run<T: Send + 'static>(
        self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let queued = async {
            let permit = self.0.acquire_owned().await.map_err(io::Error::other)?;
            // The thread holds the permit, because it continues even if the request is cancelled.
            let running = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                call()
            });
            running.await?
        };
        tokio::time::timeout(CALL_TIMEOUT, queued).await?
    }
}
