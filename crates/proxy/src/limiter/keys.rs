//! Per-key state of a rate limiter, in a fixed-size, set-associative table.
//!
//! [`KeyCounterTable`] stores the credit that each key has spent, and [`RecentAdmissions`] collects admissions to report to other
//! nodes. Lookups take constant time, and there is no allocation per key. Counters change only by
//! compare-and-swap, so no update is lost while a key is in the table. A full set evicts the key with the
//! lowest counter, which has been idle longest.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, RandomState},
    mem,
    sync::{
        Arc, Once, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use gogate_http::memory::{Kind, Reservation, pressure};
use parking_lot::Mutex;

/// The associativity of the rate limit key table: the number of slots in which a given key can be stored.
const KEYS_PER_SET: usize = 16;
/// The number of hash table buckets (`KeyCounterSet`s) that are allocated together, about one memory page.
const SETS_PER_PAGE: usize = 16;
/// The largest size of a key table in pages. It gives two million slots, so that a million keys fit
/// despite uneven hashing.
const KEY_TABLE_PAGES_MAX: usize = (2 << 20) / KEYS_PER_SET / SETS_PER_PAGE;
/// One table may use the memory of all rate limits divided by this number.
const TABLE_MEMORY_DIVISOR: usize = 2;
/// On a node with spare memory, all tables together may grow to this multiple of their share.
const SHARES_MAX: usize = 4;
/// A table always gets one page in every group of this many, even if the other tables have used up their common memory.
const PAGES_PER_GROUP: usize = 64;
/// A sentinel counter value that marks an entry whose key is being replaced.
const SLOT_BEING_REPLACED: u64 = u64::MAX;
const SPINS_BEFORE_YIELD: u32 = 64;
/// Maximum number of rate limit keys whose request counts are sent to other nodes per interval. Further keys
/// are counted only on this node.
const KEYS_PER_USAGE_REPORT_MAX: usize = 4096;
/// Maximum number of slots to probe when recording a recently admitted key.
const LINEAR_PROBES_MAX: usize = 8;

/// The token bucket state of each rate limit key. The table is allocated on first use, so an unused budget
/// costs no memory.
#[derive(Debug)]
pub(super) struct KeyedBuckets {
    /// Whether the rate limit is cluster-wide, so that per-key counts are exchanged with other nodes.
    is_shared: bool,
    pages: usize,
    used: OnceLock<(KeyCounterTable, Option<RecentAdmissions>)>,
}

/// Maps key hashes to counters.
#[derive(Debug)]
struct KeyCounterTable {
    /// The randomly seeded hasher of a node-local rate limit. `None` for a cluster-wide limit, whose keys
    /// must hash equally on every node.
    hasher: Option<RandomState>,
    /// The table's storage, in pages that are allocated on first use.
    /// A page for which there was no memory is `None`, and its keys are stored in the first page of its group.
    pages: Box<[OnceLock<Option<Box<Page>>>]>,
    _memory: Reservation,
}

#[derive(Debug)]
struct Page {
    sets: [KeyCounterSet; SETS_PER_PAGE],
    _memory: Reservation,
}

#[derive(Debug, Default)]
struct KeyCounterSet {
    /// A spin lock for inserting keys. Updates of existing keys do not take it.
    changing: AtomicBool,
    /// The key hashes. Zero marks an empty entry.
    keys: [AtomicU64; KEYS_PER_SET],
    numbers: [AtomicU64; KEYS_PER_SET],
}

/// Per-key counts of admitted requests that have not been sent to the other nodes yet.
#[derive(Debug)]
struct RecentAdmissions {
    now: ArcSwap<AdmissionCounts>,
    /// The request counts of the previous reporting interval. Reading them is delayed by one interval, so
    /// that all workers have finished writing.
    before: Mutex<Arc<AdmissionCounts>>,
}

#[derive(Debug)]
struct AdmissionCounts {
    is_used: AtomicBool,
    slots: Box<[(AtomicU64, AtomicU32)]>,
    _memory: Reservation,
}

/// Returns the size of a key table on this node.
pub(super) fn key_table_pages() -> usize {
    (pressure::share_of(Kind::RateLimits) / TABLE_MEMORY_DIVISOR / size_of::<Page>())
        .clamp(1, KEY_TABLE_PAGES_MAX)
}

/// Applies `change` in a compare-and-swap loop. If `change` returns `None`, the value stays unchanged.
pub(super) fn update_atomically<T>(number: &AtomicU64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
    let mut current = number.load(Ordering::Acquire);
    loop {
        let (next, result) = change(current);
        let Some(next) = next else { return result };
        match number.compare_exchange_weak(current, next, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => return result,
            Err(seen) => current = seen,
        }
    }
}

impl KeyedBuckets {
    pub(super) fn new(is_shared: bool, pages: usize) -> Self {
        Self { is_shared, pages, used: OnceLock::new() }
    }

    fn get_or_init_tables(&self) -> &(KeyCounterTable, Option<RecentAdmissions>) {
        let make = || {
            (KeyCounterTable::new(self.pages, self.is_shared), self.is_shared.then(RecentAdmissions::default))
        };
        self.used.get_or_init(make)
    }

    pub(super) fn hash(&self, key: impl Hash) -> u64 {
        self.get_or_init_tables().0.hash(key)
    }

    /// Applies `change` to the key's token bucket counter, which is 0 for a new key.
    pub(super) fn update_counter<T>(&self, key: u64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
        self.get_or_init_tables().0.update_counter(key, change)
    }

    /// Records an admitted request, to be reported to the other nodes.
    pub(super) fn record_admission(&self, key: u64) {
        if let Some(recent) = &self.get_or_init_tables().1 {
            recent.record_admission(key);
        }
    }

    /// Drains the recent counts of admitted requests per key.
    pub(super) fn take_recent_admissions(&self) -> Vec<(u64, u32)> {
        let recent = self.used.get().and_then(|(_, recent)| recent.as_ref());
        recent.map(RecentAdmissions::take_previous_interval).unwrap_or_default()
    }
}

impl KeyCounterTable {
    /// Creates a table. Hashing is randomly keyed against collision attacks, unless other nodes must compute
    /// the same hashes.
    fn new(pages: usize, is_shared: bool) -> KeyCounterTable {
        let pages: Box<[_]> = std::iter::repeat_with(OnceLock::new).take(pages).collect();
        let memory = Reservation::new(Kind::RateLimits, size_of_val(&*pages));
        KeyCounterTable { hasher: (!is_shared).then(RandomState::new), pages, _memory: memory }
    }

    /// Returns the non-zero hash that identifies a key. Colliding keys would share a counter; with a million
    /// keys, the chance of any collision is about one in thirty million.
    fn hash(&self, key: impl Hash) -> u64 {
        let hash = match &self.hasher {
            Some(hasher) => hasher.hash_one(key),
            None => BuildHasherDefault::<DefaultHasher>::default().hash_one(key),
        };
        hash.max(1)
    }

    /// Applies `change` to the key's counter, which is 0 for a new key.
    fn update_counter<T>(&self, key: u64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
        let index = (key % (self.pages.len() * SETS_PER_PAGE) as u64) as usize;
        self.page(index / SETS_PER_PAGE).sets[index % SETS_PER_PAGE].update_counter(key, &change)
    }

    /// Returns the page that stores the keys of page `number`. The choice is permanent, so that no key loses its counter.
    fn page(&self, number: usize) -> &Page {
        match self.pages[number].get_or_init(|| Page::allocate(number.is_multiple_of(PAGES_PER_GROUP))) {
            Some(page) => page,
            None => self.page(number - number % PAGES_PER_GROUP),
        }
    }
}

impl Page {
    /// Returns `None` if the page is optional and the tables of all rate limits have used up their memory.
    fn allocate(is_required: bool) -> Option<Box<Self>> {
        static WARNING: Once = Once::new();
        let memory = if is_required {
            Some(Reservation::new(Kind::RateLimits, size_of::<Self>()))
        } else if Kind::RateLimits.reserved_bytes() >= SHARES_MAX * pressure::share_of(Kind::RateLimits) {
            None
        } else {
            // A table never shrinks, so it takes more than its share only from a node that needs no relief at all.
            Reservation::within_share_or_below(
                Kind::RateLimits,
                size_of::<Self>(),
                pressure::Relief::ReleaseFreePages,
            )
        };
        let Some(memory) = memory else {
            WARNING.call_once(|| {
                tracing::warn!("rate limits have used up their share of the node's memory, and may forget idle keys early; raise the memory limit of the container or service");
            });
            return None;
        };
        Some(Box::new(Self { sets: Default::default(), _memory: memory }))
    }
}

impl KeyCounterSet {
    fn update_counter<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> T {
        let mut spins = 0;
        loop {
            if let Some(result) = self.update_existing(key, change) {
                return result;
            }
            if !self.changing.swap(true, Ordering::Acquire) {
                // Look the key up again under the lock, because another worker may just have inserted it.
                let stored = self.update_existing(key, change);
                let result = stored.unwrap_or_else(|| self.insert_with_eviction(key, change));
                self.changing.store(false, Ordering::Release);
                return result;
            }
            spins += 1;
            if spins % SPINS_BEFORE_YIELD == 0 {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
    }

    /// Updates the counter of `key`. Returns `None` if the key is not in the set.
    fn update_existing<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> Option<T> {
        let way = self.keys.iter().position(|stored| stored.load(Ordering::Acquire) == key)?;
        let number = &self.numbers[way];
        let mut current = number.load(Ordering::Acquire);
        loop {
            // Give up if another key has taken over this slot. This check must follow the load of the
            // counter, or the counter could belong to the other key.
            if current == SLOT_BEING_REPLACED || self.keys[way].load(Ordering::Acquire) != key {
                return None;
            }
            let (next, result) = change(current);
            let Some(next) = next else { return Some(result) };
            match number.compare_exchange_weak(current, next, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Some(result),
                Err(seen) => current = seen,
            }
        }
    }

    /// Inserts `key` with the counter value that `change(0)` returns, evicting the longest-idle key. Inserts
    /// nothing if that value is `None`.
    fn insert_with_eviction<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> T {
        let (first, result) = change(0);
        let Some(first) = first else { return result };
        loop {
            let numbers = self.numbers.iter().map(|number| number.load(Ordering::Acquire));
            let Some((way, least)) = numbers.enumerate().min_by_key(|(_, number)| *number) else {
                return result;
            };
            // Claim the slot to evict. If another worker has just updated its counter, the compare-exchange
            // fails and the loop chooses again.
            let reserved = self.numbers[way].compare_exchange(
                least,
                SLOT_BEING_REPLACED,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            if reserved.is_ok() {
                self.keys[way].store(key, Ordering::Release);
                self.numbers[way].store(first, Ordering::Release);
                return result;
            }
        }
    }
}

impl Default for RecentAdmissions {
    fn default() -> Self {
        Self { now: ArcSwap::new(AdmissionCounts::new()), before: Mutex::new(AdmissionCounts::new()) }
    }
}

impl RecentAdmissions {
    fn record_admission(&self, key: u64) {
        self.now.load().record_admission(key);
    }

    /// Starts a new reporting interval, and returns the admitted requests per key. The counts are one
    /// interval old, so that no worker is still writing to them.
    fn take_previous_interval(&self) -> Vec<(u64, u32)> {
        let mut before = self.before.lock();
        let is_used = self.now.load().is_used.load(Ordering::Relaxed);
        let next = if is_used { self.now.swap(AdmissionCounts::new()) } else { AdmissionCounts::empty() };
        mem::replace(&mut *before, next).counts_by_key()
    }
}

impl AdmissionCounts {
    fn new() -> Arc<Self> {
        Self::with_slots(KEYS_PER_USAGE_REPORT_MAX)
    }

    /// Returns an empty count table that allocates no slots, for an interval without requests.
    fn empty() -> Arc<Self> {
        Self::with_slots(0)
    }

    fn with_slots(count: usize) -> Arc<Self> {
        let slots: Box<[_]> = std::iter::repeat_with(Default::default).take(count).collect();
        let memory = Reservation::new(Kind::RateLimits, size_of_val(&*slots));
        Arc::new(Self { is_used: AtomicBool::new(false), slots, _memory: memory })
    }

    fn record_admission(&self, key: u64) {
        self.is_used.store(true, Ordering::Relaxed);
        for probe in 0..LINEAR_PROBES_MAX {
            // Choose the slot from the high bits of the key's hash, because `KeyCounterTable` already indexes
            // by the low bits.
            let index = ((key >> 32) as usize + probe) % KEYS_PER_USAGE_REPORT_MAX;
            let (stored, requests) = &self.slots[index];
            let taken =
                stored.try_update(Ordering::Relaxed, Ordering::Relaxed, |old| (old == 0).then_some(key));
            if taken.is_ok() || taken == Err(key) {
                requests.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }

    fn counts_by_key(&self) -> Vec<(u64, u32)> {
        let slots = self
            .slots
            .iter()
            .map(|(key, requests)| (key.load(Ordering::Acquire), requests.load(Ordering::Acquire)));
        slots.filter(|(_, requests)| *requests > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Increments a counter and returns its previous value.
    fn increment_counter(number: u64) -> (Option<u64>, u64) {
        (Some(number + 1), number)
    }

    #[test]
    fn the_table_retains_a_million_keys_in_bounded_memory() {
        let keys = KeyedBuckets::new(false, KEY_TABLE_PAGES_MAX);
        let add = |key: u64| keys.update_counter(keys.hash(key), increment_counter);
        assert!((0..1_000_000).all(|key| add(key) == 0));
        let forgotten = (0..1_000_000).filter(|key| add(*key) == 0).count();
        assert!(forgotten < 2_000, "{forgotten} of a million");
        assert!(size_of::<Page>() * KEY_TABLE_PAGES_MAX <= 36 << 20, "the table is bounded by construction");
    }

    #[test]
    fn keys_are_still_counted_if_pages_could_not_be_allocated() {
        let table = KeyCounterTable::new(2 * PAGES_PER_GROUP, false);
        let optional = table.pages.iter().enumerate().filter(|(number, _)| number % PAGES_PER_GROUP > 0);
        optional.for_each(|(_, page)| page.set(None).unwrap());
        for round in 0..3 {
            assert!((1..=16).all(|key| table.update_counter(key * 129, increment_counter) == round));
        }
    }

    #[test]
    fn the_key_with_the_lowest_counter_is_evicted() {
        let set = KeyCounterSet::default();
        for key in 1..=KEYS_PER_SET as u64 {
            set.update_counter(key, &|_| (Some(key), ()));
        }
        set.update_counter(1, &|_| (Some(100), ()));
        set.update_counter(99, &|_| (Some(101), ()));
        let stored = |key| set.keys.iter().any(|stored| stored.load(Ordering::Relaxed) == key);
        assert!(stored(1) && stored(99) && !stored(2) && stored(3));
    }

    #[test]
    fn each_admission_is_reported_once() {
        let recent = RecentAdmissions::default();
        (0..3).for_each(|_| recent.record_admission(7 << 32));
        recent.record_admission(7 << 32 | 1);
        assert!(recent.take_previous_interval().is_empty(), "counts are reported one interval later");
        recent.record_admission(9);
        let mut reported = recent.take_previous_interval();
        reported.sort_unstable();
        assert_eq!(reported, [(7 << 32, 3), (7 << 32 | 1, 1)]);
        assert_eq!(recent.take_previous_interval(), [(9, 1)]);
        assert!(recent.take_previous_interval().is_empty() && recent.take_previous_interval().is_empty());
    }
}
