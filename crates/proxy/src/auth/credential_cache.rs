//! A cache of verified credentials that reserves its memory, and shrinks when the node is short of memory.

use std::{fmt, hash::Hash};

use gogate_http::memory::{Kind, Reservation, memory_max, pressure, worker_part};
use quick_cache::{Equivalent, Weighter, unsync::Cache};

/// The caches of one kind of credential together use at most the node's memory divided by this number.
const MEMORY_DIVISOR: usize = 64;
/// The size of a typical token or session. It determines how many evicted keys the eviction algorithm remembers.
const TYPICAL_ENTRY_BYTES: usize = 4 << 10;

pub(crate) struct CredentialCache<K, V> {
    /// The cache is created on first use, when the number of workers is known.
    entries: Option<Cache<K, (V, Reservation), ReservedBytes>>,
    bytes_max: usize,
}

#[derive(Clone)]
struct ReservedBytes;

impl<K: Hash + Eq, V> CredentialCache<K, V> {
    /// Creates a cache that uses at most `bytes_max`, and less on a node with little memory for each worker.
    pub(crate) const fn new(bytes_max: usize) -> Self {
        Self { entries: None, bytes_max }
    }

    pub(crate) fn get(&self, key: &(impl Hash + Equivalent<K>)) -> Option<&V> {
        self.entries.as_ref()?.get(key).map(|(value, _)| value)
    }

    /// Adds or replaces an entry whose key and value together occupy about `bytes`.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) {
        let entries = self.entries.get_or_insert_with(|| {
            self.bytes_max = self.bytes_max.min(worker_part(memory_max() / MEMORY_DIVISOR));
            Cache::with_weighter(self.bytes_max / TYPICAL_ENTRY_BYTES, self.bytes_max as u64, ReservedBytes)
        });
        entries.insert(key, (value, Reservation::new(Kind::Tokens, bytes)));
    }

    /// Adapts the capacity to the node's free memory.
    pub(crate) fn resize(&mut self) {
        let Some(entries) = &mut self.entries else { return };
        let capacity = pressure::cache_capacity(self.bytes_max) as u64;
        if entries.capacity() != capacity {
            entries.set_capacity(capacity);
        }
    }
}

impl<K, V> Weighter<K, (V, Reservation)> for ReservedBytes {
    fn weight(&self, _: &K, (_, memory): &(V, Reservation)) -> u64 {
        memory.bytes() as u64
    }
}

impl<K, V> fmt::Debug for CredentialCache<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CredentialCache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_unused_entries_and_keeps_those_in_use() {
        let mut cache = CredentialCache::new(100 * TYPICAL_ENTRY_BYTES);
        for key in 0..1_000 {
            cache.insert(key, (), TYPICAL_ENTRY_BYTES);
            assert!(cache.get(&0).is_some(), "after {key} entries");
        }
        let cached = (0..1_000).filter(|key| cache.get(key).is_some()).count();
        assert!((1..=100).contains(&cached), "{cached}");
    }
}
