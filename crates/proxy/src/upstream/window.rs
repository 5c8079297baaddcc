//! A lock-free count of the events in a sliding time window.

use std::sync::atomic::{
    AtomicU64,
    Ordering::{AcqRel, Acquire, Relaxed},
};

/// The number of time buckets in a window.
pub(super) const WINDOW_BUCKETS: u64 = 10;
/// Selects the count in the low 32 bits of a bucket.
const COUNT_MASK: u64 = u32::MAX as u64;

/// Counts events in a sliding time window. Each atomic holds one time bucket's number in its high half and
/// its count in the low half.
#[derive(Debug, Default)]
pub(super) struct SlidingWindowCounter([AtomicU64; WINDOW_BUCKETS as usize]);

/// The number of a time bucket. It has 32 bits, and wraps after seven weeks at the earliest.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bucket(u64);

impl Bucket {
    /// Returns the bucket that contains `now_ms`, for a window of `window_ms`.
    pub(super) fn at(now_ms: u64, window_ms: u64) -> Self {
        Self((now_ms / (window_ms / WINDOW_BUCKETS).max(1)) & COUNT_MASK)
    }

    /// Adds one to the count in `word`. The count restarts if `word` belongs to another bucket.
    fn increment(self, word: u64) -> u64 {
        if word >> 32 == self.0 { word + u64::from(word & COUNT_MASK < COUNT_MASK) } else { self.0 << 32 | 1 }
    }
}

impl SlidingWindowCounter {
    /// Counts an event. Any thread may call this.
    pub(super) fn add(&self, bucket: Bucket) {
        // The update cannot fail, because the closure always returns a value.
        let _ = self.word(bucket).try_update(AcqRel, Acquire, |word| Some(bucket.increment(word)));
    }

    /// Counts an event more cheaply than [`Self::add`], for a counter that only one thread writes.
    pub(super) fn add_as_only_writer(&self, bucket: Bucket) {
        let word = self.word(bucket);
        word.store(bucket.increment(word.load(Relaxed)), Relaxed);
    }

    /// Removes the latest event from a counter that only one thread writes.
    pub(super) fn remove_latest_as_only_writer(&self) {
        let counted = self.0.iter().filter(|word| word.load(Relaxed) & COUNT_MASK > 0);
        if let Some(latest) = counted.max_by_key(|word| word.load(Relaxed)) {
            latest.store(latest.load(Relaxed) - 1, Relaxed);
        }
    }

    pub(super) fn clear(&self) {
        self.0.iter().for_each(|word| word.store(0, Relaxed));
    }

    /// Returns the number of events in the window that ends with `last`.
    pub(super) fn sum(&self, last: Bucket) -> u64 {
        let words = self.0.iter().map(|word| word.load(Acquire));
        words
            .filter(|word| last.0.wrapping_sub(word >> 32) & COUNT_MASK < WINDOW_BUCKETS)
            .map(|word| word & COUNT_MASK)
            .sum()
    }

    fn word(&self, bucket: Bucket) -> &AtomicU64 {
        &self.0[(bucket.0 % WINDOW_BUCKETS) as usize]
    }
}
