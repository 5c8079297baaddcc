//! Detects that an API key has expired while requests with that key may still be running.
//!
//! Only the earliest expiry of the keys in use is stored. When that time has come, the workers check all their running requests,
//! and each request that continues registers its own key's expiry again.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The expiry of a key that does not expire.
const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct KeyExpiries {
    earliest_ms: AtomicU64,
    /// The number of times that `earliest_ms` has passed.
    revision: AtomicU64,
}

impl KeyExpiries {
    pub(crate) fn new() -> Self {
        Self { earliest_ms: AtomicU64::new(NEVER), revision: AtomicU64::new(0) }
    }

    /// Registers the expiry of a key that a running request has presented.
    #[inline]
    pub(crate) fn register(&self, expires_ms: u64) {
        // Most requests only read, so that the workers do not compete for the cache line.
        if expires_ms < self.earliest_ms.load(SeqCst) {
            self.earliest_ms.fetch_min(expires_ms, SeqCst);
        }
    }

    /// Returns a number that changes when a registered expiry has passed.
    pub(crate) fn revision(&self, now_ms: u64) -> u64 {
        if self
            .earliest_ms
            .try_update(SeqCst, SeqCst, |earliest| (earliest <= now_ms).then_some(NEVER))
            .is_ok()
        {
            self.revision.fetch_add(1, SeqCst);
        }
        self.revision.load(SeqCst)
    }
}
