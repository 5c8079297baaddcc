//! A number for each key, in a table of fixed size; and which keys were used lately.
//!
//! Job: [`Table`] has what each key has spent, for the [`Limiter`](super::Limiter); [`Recent`] gathers what the other
//! nodes have to be told. Invariants: no allocation for a key, and a look costs the same always; a number changes by
//! compare-and-swap alone, so nothing that a worker adds is lost while its key stays; of keys that meet in one place
//! the one whose number is least, which is idle longest, is evicted.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, RandomState},
    mem,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

/// Keys that share a place in the table by their hash; the one idle longest is evicted for a new one.
const WAYS: usize = 16;
/// Sets that come to memory together: about a page of the machine's.
const SETS_PER_PAGE: usize = 16;
/// So that a million keys are kept though they do not spread evenly: twice as many have room.
pub(super) const PAGES: usize = (2 << 20) / WAYS / SETS_PER_PAGE;
/// No number is so high: a key in an entry is about to be replaced.
const BEING_REPLACED: u64 = u64::MAX;
/// How often a worker looks again at a set that another worker is changing before it lets others run.
const SPINS: u32 = 64;
/// Keys that are told to others at a time. Who finds no place in time is counted here alone for that while.
const RECENT: usize = 4096;
/// Places in which a key may be.
const PROBES: usize = 8;

/// What each key has spent. Made for the first key: a budget that nobody spends costs nothing.
#[derive(Debug)]
pub(super) struct Keys {
    /// Whether other nodes count the same keys.
    is_shared: bool,
    pages: usize,
    used: OnceLock<(Table, Option<Recent>)>,
}

/// Key → number.
#[derive(Debug)]
struct Table {
    /// None: the same key has the same hash on every node.
    hasher: Option<RandomState>,
    /// A page is made when one of its keys first comes.
    pages: Box<[OnceLock<Box<[Set; SETS_PER_PAGE]>>]>,
}

#[derive(Debug, Default)]
struct Set {
    /// Some worker gives an entry to a new key. Only other new keys of the set wait for it: known ones do not.
    changing: AtomicBool,
    /// 0: none.
    keys: [AtomicU64; WAYS],
    numbers: [AtomicU64; WAYS],
}

/// How many requests of which keys were admitted since it was last asked.
#[derive(Debug)]
struct Recent {
    now: ArcSwap<Slots>,
    /// What `now` was before: by the next time no worker adds to it any more.
    before: Mutex<Arc<Slots>>,
}

#[derive(Debug)]
struct Slots {
    is_used: AtomicBool,
    slots: Box<[(AtomicU64, AtomicU32)]>,
}

/// Changes a number as `change` says, which may leave it as it is.
pub(super) fn update<T>(number: &AtomicU64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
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

// === impl Keys ===

impl Keys {
    pub(super) fn new(is_shared: bool, pages: usize) -> Self {
        Self { is_shared, pages, used: OnceLock::new() }
    }

    fn used(&self) -> &(Table, Option<Recent>) {
        let make = || (Table::new(self.pages, self.is_shared), self.is_shared.then(Recent::default));
        self.used.get_or_init(make)
    }

    pub(super) fn hash(&self, key: impl Hash) -> u64 {
        self.used().0.hash(key)
    }

    /// Changes what a key has spent, 0 if it is new, as `change` says.
    pub(super) fn update<T>(&self, key: u64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
        self.used().0.update(key, change)
    }

    /// Notes that a request of the key's was admitted, for the other nodes.
    pub(super) fn note(&self, key: u64) {
        if let Some(recent) = &self.used().1 {
            recent.add(key);
        }
    }

    /// How many requests of which keys were admitted lately; each is told once.
    pub(super) fn take_recent(&self) -> Vec<(u64, u32)> {
        let recent = self.used.get().and_then(|(_, recent)| recent.as_ref());
        recent.map(Recent::take).unwrap_or_default()
    }
}

// === impl Table, Set ===

impl Table {
    /// Keyed at random, so that nobody can choose keys that meet in one set, unless other nodes have to know them.
    fn new(pages: usize, is_shared: bool) -> Table {
        let pages = std::iter::repeat_with(OnceLock::new).take(pages).collect();
        Table { hasher: (!is_shared).then(RandomState::new), pages }
    }

    /// What stands for a key. Two with one hash of 64 bits would share a number; a million keys hold such a pair once
    /// in thirty million tables.
    fn hash(&self, key: impl Hash) -> u64 {
        let hash = match &self.hasher {
            Some(hasher) => hasher.hash_one(key),
            None => BuildHasherDefault::<DefaultHasher>::default().hash_one(key),
        };
        hash.max(1)
    }

    /// Changes the key's number, 0 if it is new, as `change` says.
    fn update<T>(&self, key: u64, change: impl Fn(u64) -> (Option<u64>, T)) -> T {
        let place = (key % (self.pages.len() * SETS_PER_PAGE) as u64) as usize;
        let page = self.pages[place / SETS_PER_PAGE].get_or_init(Box::default);
        page[place % SETS_PER_PAGE].update(key, &change)
    }
}

impl Set {
    fn update<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> T {
        let mut spins = 0;
        loop {
            if let Some(result) = self.update_known(key, change) {
                return result;
            }
            if !self.changing.swap(true, Ordering::Acquire) {
                // Another worker may have brought the key in between the look and the right to change.
                let known = self.update_known(key, change);
                let result = known.unwrap_or_else(|| self.add(key, change));
                self.changing.store(false, Ordering::Release);
                return result;
            }
            spins += 1;
            if spins % SPINS == 0 {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
    }

    /// None: the key has no entry, or not any more.
    fn update_known<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> Option<T> {
        let way = self.keys.iter().position(|known| known.load(Ordering::Acquire) == key)?;
        let number = &self.numbers[way];
        let mut current = number.load(Ordering::Acquire);
        loop {
            // Asked after the number was read: were the entry given to another key since, it would differ.
            if current == BEING_REPLACED || self.keys[way].load(Ordering::Acquire) != key {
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

    /// Gives the key the entry that was idle longest, if it has anything to keep.
    fn add<T>(&self, key: u64, change: &impl Fn(u64) -> (Option<u64>, T)) -> T {
        let (first, result) = change(0);
        let Some(first) = first else { return result };
        loop {
            let numbers = self.numbers.iter().map(|number| number.load(Ordering::Acquire));
            let Some((way, least)) = numbers.enumerate().min_by_key(|(_, number)| *number) else {
                return result;
            };
            // The worker that changes the number of the key that goes moves it: then another one may be idle longer.
            let reserved = self.numbers[way].compare_exchange(
                least,
                BEING_REPLACED,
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

// === impl Recent, Slots ===

impl Default for Recent {
    fn default() -> Self {
        Self { now: ArcSwap::new(Slots::new()), before: Mutex::new(Slots::new()) }
    }
}

impl Recent {
    fn add(&self, key: u64) {
        self.now.load().add(key);
    }

    /// What was added until the time before this one: nobody can be at it any more.
    fn take(&self) -> Vec<(u64, u32)> {
        let mut before = self.before.lock();
        let is_used = self.now.load().is_used.load(Ordering::Relaxed);
        let next = if is_used { self.now.swap(Slots::new()) } else { Slots::new_unused() };
        mem::replace(&mut *before, next).read()
    }
}

impl Slots {
    fn new() -> Arc<Self> {
        let slots = std::iter::repeat_with(Default::default).take(RECENT).collect();
        Arc::new(Self { is_used: AtomicBool::new(false), slots })
    }

    /// To stand where there was nothing.
    fn new_unused() -> Arc<Self> {
        Arc::new(Self { is_used: AtomicBool::new(false), slots: Box::default() })
    }

    fn add(&self, key: u64) {
        self.is_used.store(true, Ordering::Relaxed);
        for probe in 0..PROBES {
            // The lowest bits choose the place in the table.
            let place = ((key >> 32) as usize + probe) % RECENT;
            let (known, requests) = &self.slots[place];
            let taken = known.compare_exchange(0, key, Ordering::Relaxed, Ordering::Relaxed);
            if taken.is_ok() || taken == Err(key) {
                requests.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }

    fn read(&self) -> Vec<(u64, u32)> {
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

    /// Counts one more.
    fn add(number: u64) -> (Option<u64>, u64) {
        (Some(number + 1), number)
    }

    #[test]
    fn a_million_keys_keep_their_number_and_more_take_no_more_memory() {
        let keys = Keys::new(false, PAGES);
        let add = |key: u64| keys.update(keys.hash(key), add);
        assert!((0..1_000_000).all(|key| add(key) == 0));
        let forgotten = (0..1_000_000).filter(|key| add(*key) == 0).count();
        assert!(forgotten < 2_000, "{forgotten} of a million");
        assert!(size_of::<Set>() * SETS_PER_PAGE * PAGES <= 36 << 20, "the table is bounded by construction");
    }

    #[test]
    fn the_key_with_the_least_number_is_evicted() {
        let set = Set::default();
        for key in 1..=WAYS as u64 {
            set.update(key, &|_| (Some(key), ()));
        }
        set.update(1, &|_| (Some(100), ()));
        set.update(99, &|_| (Some(101), ()));
        let known = |key| set.keys.iter().any(|known| known.load(Ordering::Relaxed) == key);
        assert!(known(1) && known(99) && !known(2) && known(3));
    }

    #[test]
    fn what_was_added_is_told_once() {
        let recent = Recent::default();
        (0..3).for_each(|_| recent.add(7 << 32));
        recent.add(7 << 32 | 1);
        assert!(recent.take().is_empty(), "a worker may be at it still");
        recent.add(9);
        let mut told = recent.take();
        told.sort_unstable();
        assert_eq!(told, [(7 << 32, 3), (7 << 32 | 1, 1)]);
        assert_eq!(recent.take(), [(9, 1)]);
        assert!(recent.take().is_empty() && recent.take().is_empty());
    }
}
