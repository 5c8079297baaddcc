//! Runs file system calls on other threads, so that a slow disk never blocks a worker.

use std::{fs::File, io, sync::Arc, time::Duration};

use tokio::{runtime::Handle, sync::Semaphore};

use crate::memory::memory_max;

const CONCURRENT_CALLS_MAX: usize = 32;

/// A worker gets one blocking thread for this much of the node's memory, because no reservation counts a thread.
const MEMORY_BYTES_PER_THREAD: usize = 4 << 20;
const THREADS_MIN: usize = 16;
const THREADS_MAX: usize = 512;

/// It takes at least this many queues with a hanging file system to occupy all blocking threads of a worker.
const QUEUES_PER_POOL_MIN: usize = 4;

/// Timeout for a call, including its time in the queue.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the threads that one route occupies, so that a hanging file system does not delay other routes.
#[derive(Debug, Clone)]
pub struct DiskQueue(Arc<Semaphore>);

/// Returns the size of a worker's pool of blocking threads. The queues alone do not bound the pool, because the runtime
/// starts another thread if the previous one has finished its call but is not idle yet.
pub fn blocking_threads_max() -> usize {
    (memory_max() / MEMORY_BYTES_PER_THREAD).clamp(THREADS_MIN, THREADS_MAX)
}

impl Default for DiskQueue {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX.min(blocking_threads_max() / QUEUES_PER_POOL_MIN))))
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

    /// Closes `file` on a blocking thread, because closing a deleted or remote file waits for the disk. There is no
    /// timeout, which would close the file on the worker.
    pub fn close(&self, file: File) {
        let (Ok(runtime), queue) = (Handle::try_current(), Arc::clone(&self.0)) else { return };
        runtime.spawn(async move {
            let permit = queue.acquire_owned().await;
            tokio::task::spawn_blocking(move || drop((file, permit)));
        });
    }
}
