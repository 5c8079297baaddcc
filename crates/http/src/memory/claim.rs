//! Makes room for work that allocates much memory at once, such as compiling a document.

use std::{
    fmt,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    allocator::release_free_pages,
    ledger::{self, Kind},
    limit::memory_max,
    pressure::{CLAIMED_BYTES, Relief, guaranteed_traffic_bytes, percent_bytes},
};

/// How long a claim waits while caches shrink, idle connections close and other claims end.
const RELIEF_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A claim of up to this percentage of the limit always succeeds, so that an operator can reconfigure an overloaded node.
pub(super) const GUARANTEED_PERCENT: usize = 2;

pub(super) const RETRY_ADVICE: &str = ", or try again when it has less traffic; requests that began before a change of the document \
    keep their version in memory until they end";

/// The sum of the claims that have succeeded.
static GRANTED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Keeps caches, idle connections and other claims from using some memory, until it is dropped.
#[derive(Debug)]
pub struct Claim {
    bytes: usize,
    is_granted: bool,
}

/// The error of a [`Claim`] that does not fit.
#[derive(Debug, Clone, Copy)]
pub struct MemoryShortage {
    needed_mib: usize,
    free_mib: usize,
    limit_mib: usize,
    /// Whether the claim could fit on an idle node.
    is_possible: bool,
}

impl fmt::Display for MemoryShortage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { needed_mib, free_mib, limit_mib, is_possible } = self;
        let alternative = if *is_possible { RETRY_ADVICE } else { "" };
        write!(
            formatter,
            "not enough memory: about {needed_mib} MiB are needed, but only {free_mib} of the node's {limit_mib} MiB are \
             available; raise its memory limit{alternative}"
        )
    }
}

impl std::error::Error for MemoryShortage {}

impl Claim {
    /// Returns whether a claim of `bytes` succeeds however full the memory is.
    pub fn is_guaranteed(bytes: usize) -> bool {
        bytes <= GUARANTEED_PERCENT * percent_bytes()
    }

    /// Returns whether work that any client can cause, such as checking a password, may allocate `bytes` now. Such work must not
    /// make the node close the transfers of other clients.
    pub fn fits_beside_clients(bytes: usize) -> bool {
        let has_transfers = ledger::reserved_bytes(Kind::is_client_data) > guaranteed_traffic_bytes();
        bytes <= if has_transfers { Relief::Degrade } else { Relief::Refuse }.bytes_until_needed()
    }

    /// Blocks the thread briefly while the node makes room for `bytes`. The caller must then check [`Self::fits_beside_clients`].
    pub fn make_room_blocking(bytes: usize) {
        let fits = || Self::fits_beside_clients(bytes);
        if fits() || bytes >= Relief::Refuse.threshold_bytes() {
            return;
        }
        CLAIMED_BYTES.fetch_add(bytes, Relaxed);
        let _claim = Self { bytes, is_granted: false };
        let started = std::time::Instant::now();
        while !fits() && started.elapsed() < RELIEF_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits briefly until `bytes` can be allocated without making the node refuse requests.
    pub async fn new(bytes: usize) -> Result<Self, MemoryShortage> {
        // A claim that can never fit must not empty the caches.
        let is_possible = bytes < Relief::Refuse.threshold_bytes();
        let mut claim = Self { bytes: if is_possible { bytes } else { 0 }, is_granted: false };
        CLAIMED_BYTES.fetch_add(claim.bytes, Relaxed);
        let deadline = Instant::now() + RELIEF_TIMEOUT;
        loop {
            let is_small = Self::is_guaranteed(bytes);
            if !is_small {
                ledger::measure();
            }
            let free = Relief::Refuse.bytes_until_needed();
            let grant = |granted| {
                (is_small || (is_possible && granted + bytes <= free)).then_some(granted + claim.bytes)
            };
            let Err(granted) = GRANTED_BYTES.try_update(Relaxed, Relaxed, grant) else {
                claim.is_granted = true;
                return Ok(claim);
            };
            if !is_possible || Instant::now() >= deadline {
                let (needed_mib, free_mib) = (bytes.div_ceil(1 << 20), free.saturating_sub(granted) >> 20);
                return Err(MemoryShortage {
                    needed_mib,
                    free_mib,
                    limit_mib: memory_max() >> 20,
                    is_possible,
                });
            }
            release_free_pages();
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // Only the thread that did the work can return its free pages.
        if Relief::ReleaseFreePages.is_needed() {
            release_free_pages();
        }
        CLAIMED_BYTES.fetch_sub(self.bytes, Relaxed);
        GRANTED_BYTES.fetch_sub(if self.is_granted { self.bytes } else { 0 }, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Reservation, *};

    #[test]
    fn work_that_a_client_causes_leaves_room_for_the_transfers_of_other_clients() {
        // The work would take the node to 87%, and to 89% beside the transfers.
        let bytes = Relief::CloseSlow.bytes_until_needed();
        assert!(Claim::fits_beside_clients(bytes));
        let _transfers = Reservation::new(Kind::Bodies, 2 * percent_bytes());
        assert!(!Claim::fits_beside_clients(bytes));
    }
}
