//! Makes the global allocator return its free pages to the operating system.

use std::{
    cell::Cell,
    sync::OnceLock,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

use super::ledger;

/// After releasing free pages, a thread waits this many times the CPU time of that release, which bounds its share of the CPU.
const PAUSE_FACTOR: u32 = 50;

static RELEASE_FREE_PAGES: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static NEXT_RELEASE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Sets the function that releases the free pages of the calling thread, and those that no thread owns.
pub fn register_allocator(release_free_pages: fn()) {
    RELEASE_FREE_PAGES.get_or_init(|| release_free_pages);
}

/// Releases free pages and measures the result, unless this thread has just done so.
pub(super) fn release_free_pages() {
    if NEXT_RELEASE.get().is_none_or(|next| Instant::now() >= next) {
        release_free_pages_now();
    }
}

/// Releases free pages and measures the result. A thread that is about to become idle has no later chance to do so.
pub(super) fn release_free_pages_now() {
    let cpu_time_before = thread_cpu_time();
    if let Some(release) = RELEASE_FREE_PAGES.get() {
        release();
        ledger::measure();
        NEXT_RELEASE
            .set(Some(Instant::now() + thread_cpu_time().saturating_sub(cpu_time_before) * PAUSE_FACTOR));
    }
}

/// On an overloaded machine, a thread spends most of the wall time waiting for a core, which must not lengthen its pause.
fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
