//! Accounts for the memory of the cache.
//!
//! Memory is reserved before it is allocated and released when it is freed. The limit therefore also covers
//! bodies that are still arriving, and evicted bodies that slow clients are still reading.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use gogate_http::memory::{
    self, Kind, memory_max,
    pressure::{self, Relief},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const DEFAULT_BYTES_MAX: usize = 256 << 20;
/// The default share of the node's memory limit, as a divisor.
const DEFAULT_SHARE_DIVISOR: usize = 8;
/// Copies for `sendfile` have a small share of the cache, because they do not cause evictions.
const FILE_COPY_SHARE_DIVISOR: usize = 16;

#[derive(Debug)]
pub(super) struct CacheMemory {
    pub(super) limit: usize,
    used: AtomicUsize,
    file_copy_bytes: Arc<Semaphore>,
}

/// Counts bytes against `cache.memory` and the node's memory limit until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) memory: Arc<CacheMemory>,
    node: memory::Reservation,
}

/// Collects a response body in reserved memory.
#[derive(Debug)]
pub(crate) struct BodyBuffer {
    bytes: Vec<u8>,
    bytes_max: usize,
    reservation: Reservation,
}

impl CacheMemory {
    pub(super) fn new(configured: Option<u64>) -> Arc<Self> {
        let share = pressure::share_of(Kind::Cache);
        let default = DEFAULT_BYTES_MAX.min(memory_max() / DEFAULT_SHARE_DIVISOR);
        let requested = configured.map_or(default, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let limit = requested.min(share);
        if limit < requested {
            tracing::warn!(
                requested,
                limit,
                "cache.memory exceeds its maximum, which is a quarter of the node's memory limit; using the maximum"
            );
        }
        let file_copy_bytes = Arc::new(Semaphore::new(limit / FILE_COPY_SHARE_DIVISOR));
        Arc::new(Self { limit, used: AtomicUsize::new(0), file_copy_bytes })
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns `None` if the cache or the node does not have that much memory left.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        if Relief::Degrade.is_needed() {
            return None;
        }
        let add = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= self.limit);
        self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Reservation { memory: Arc::clone(self), node: memory::Reservation::new(Kind::Cache, bytes) })
    }

    pub(super) fn reserve_file_copy(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Option<(OwnedSemaphorePermit, Reservation)> {
        let share =
            Arc::clone(&self.file_copy_bytes).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()?;
        Some((share, self.reserve(bytes)?))
    }
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.node.bytes()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.used.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

impl BodyBuffer {
    /// Returns `None` if `capacity` exceeds `bytes_max` or the available memory.
    pub(super) fn new(memory: &Arc<CacheMemory>, capacity: usize, bytes_max: usize) -> Option<Self> {
        let reservation = (capacity <= bytes_max).then(|| memory.reserve(capacity))??;
        Some(Self { bytes: Vec::with_capacity(capacity), bytes_max, reservation })
    }

    /// Appends a chunk. Returns `false`, and appends nothing, if the body no longer fits.
    pub(crate) fn try_append(&mut self, chunk: &[u8]) -> bool {
        let length = self.bytes.len() + chunk.len();
        let doubled = (2 * self.bytes.len()).min(self.bytes_max);
        let fits = length <= self.bytes.capacity() || self.try_reallocate(length.max(doubled));
        if fits {
            self.bytes.extend_from_slice(chunk);
        }
        fits
    }

    /// Releases unused capacity. Returns `false` if there is no memory for the copy that this requires.
    pub(crate) fn try_shrink(&mut self) -> bool {
        self.bytes.len() == self.bytes.capacity() || self.try_reallocate(self.bytes.len())
    }

    /// Moves the body to a new allocation, because the allocator would not release memory when shrinking in
    /// place.
    fn try_reallocate(&mut self, capacity: usize) -> bool {
        let Some(mut other) = Self::new(&self.reservation.memory, capacity, self.bytes_max) else {
            return false;
        };
        other.bytes.extend_from_slice(&self.bytes);
        *self = other;
        true
    }

    /// Returns the body, whose memory stays reserved until its last clone is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for BodyBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
