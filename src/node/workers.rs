//! Chooses the number of proxy workers.

use std::{num::NonZero, thread};

use gogate_http::memory::memory_max;
use tracing::{info, warn};

/// A busy worker retains a few MiB in its buffers, caches and allocator pages, which should be a small share of the memory.
const MEMORY_BYTES_PER_WORKER: usize = 32 << 20;
/// This many workers are affordable with any limit, so that a small node can still use two cores.
const AFFORDABLE_WORKERS_MIN: usize = 2;

/// Returns the number of workers of a node that does not set `node.workers`.
pub(crate) fn default_count() -> usize {
    cores().min(affordable_count(memory_max()))
}

/// Logs the number of workers with the figures that decide its default, and warns if the workers need too much memory.
pub(super) fn log_choice(workers: usize) {
    let (affordable, memory_limit_mib) = (affordable_count(memory_max()), memory_max() >> 20);
    info!(
        workers,
        cores = cores(),
        memory_limit_mib,
        "chose the number of workers; the default is one for each core, but at most one for each 32 MiB"
    );
    if workers > affordable {
        warn!(
            workers,
            recommended = affordable,
            memory_limit_mib,
            "node.workers is high for the memory limit, which leaves less memory for traffic; remove the setting, or raise the limit"
        );
    }
}

fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

fn affordable_count(memory_bytes: usize) -> usize {
    (memory_bytes / MEMORY_BYTES_PER_WORKER).max(AFFORDABLE_WORKERS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_affordable_workers_follow_the_memory() {
        assert_eq!([32, 128, 512, 8_192].map(|mib| affordable_count(mib << 20)), [2, 4, 16, 256]);
    }
}
