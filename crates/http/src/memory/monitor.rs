//! The thread that measures the memory periodically, and logs when a shortage begins and ends.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use tracing::{error, info, warn};

use super::{
    allocator,
    ledger::{self, METER, used_bytes},
    limit::{limit, memory_max},
    pressure::Relief,
};

const INTERVAL: Duration = Duration::from_millis(250);
const INTERVAL_UNDER_PRESSURE: Duration = Duration::from_millis(50);
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the thread. The memory limit belongs to the process, so the thread runs for as long as the process does.
pub(super) fn start() {
    if let Err(error) = thread::Builder::new().name("memory".to_owned()).spawn(run) {
        error!(%error, "cannot start the thread that measures memory; the node may notice a shortage too late");
    }
}

fn run() {
    let (mut is_short, mut limit_read_at) = (false, Instant::now());
    loop {
        if limit_read_at.elapsed() >= LIMIT_INTERVAL {
            limit().refresh(Path::new("/"));
            limit_read_at = Instant::now();
        }
        // Workers that are idle tick rarely, and would release too late what the control plane has freed.
        if Relief::ReleaseFreePages.is_needed() {
            allocator::release_free_pages();
        }
        METER.measure_scope(ledger::reserved_by_location());
        ledger::measure();
        let (used_mib, limit_mib) = (used_bytes() >> 20, memory_max() >> 20);
        if !is_short && Relief::CloseStalled.is_needed() {
            is_short = true;
            warn!(
                used_mib,
                limit_mib,
                "memory is nearly exhausted: closing idle and stalled connections, and refusing expensive requests if that is not enough; raise the memory limit of the container or service"
            );
        } else if is_short && !Relief::Shrink.is_needed() {
            is_short = false;
            info!(used_mib, limit_mib, "memory is no longer short");
        }
        thread::sleep(if Relief::ReleaseFreePages.is_needed() { INTERVAL_UNDER_PRESSURE } else { INTERVAL });
    }
}
