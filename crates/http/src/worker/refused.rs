//! Tracks the keys that each rate limit has refused most often, per worker.
//!
//! The Misra-Gries algorithm keeps at most [`TRACKED_KEYS_PER_BUDGET_MAX`] keys per budget. A count is never too high, and too
//! low by at most 1/17 of the budget's refusals. Counts expire within two [`REFUSAL_COUNT_WINDOW`]s. Admitted requests are
//! not tracked.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    hash::{BuildHasher, Hash, RandomState},
    sync::Arc,
    time::{Duration, Instant},
};

const TRACKED_KEYS_PER_BUDGET_MAX: usize = 16;
const REFUSAL_COUNT_WINDOW: Duration = Duration::from_secs(60);

/// The number of refused requests, by rate limit name and then by key, such as a client address.
pub type Refusals = BTreeMap<Arc<str>, BTreeMap<Arc<str>, u64>>;

#[derive(Debug, Default)]
pub struct TopRateLimitedKeys {
    windows: RefCell<RefusalWindows>,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct RefusalWindows {
    /// The start of the current window.
    began: Option<Instant>,
    current: BTreeMap<Arc<str>, Vec<RateLimitedKey>>,
    previous: BTreeMap<Arc<str>, Vec<RateLimitedKey>>,
}

#[derive(Debug)]
struct RateLimitedKey {
    hash: u64,
    name: Arc<str>,
    count: u64,
}

impl TopRateLimitedKeys {
    /// Counts a request that rate limit `budget` refused for `key`. `name` formats the key for display, and
    /// is called only for a key that is not tracked yet.
    pub fn count(&self, budget: &Arc<str>, key: impl Hash, name: impl FnOnce() -> String, now: Instant) {
        let hash = self.hasher.hash_one(key);
        let mut windows = self.windows.borrow_mut();
        windows.rotate_if_expired(now);
        let keys = windows.current.entry(Arc::clone(budget)).or_default();
        if let Some(tracked) = keys.iter_mut().find(|tracked| tracked.hash == hash) {
            tracked.count += 1;
        } else if keys.len() < TRACKED_KEYS_PER_BUDGET_MAX {
            keys.push(RateLimitedKey { hash, name: name().into(), count: 1 });
        } else {
            keys.retain_mut(|tracked| {
                tracked.count -= 1;
                tracked.count > 0
            });
        }
    }

    pub fn add_to(&self, refusals: &mut Refusals, now: Instant) {
        let mut windows = self.windows.borrow_mut();
        windows.rotate_if_expired(now);
        for (budget, keys) in windows.current.iter().chain(&windows.previous) {
            let sums = refusals.entry(Arc::clone(budget)).or_default();
            for key in keys {
                *sums.entry(Arc::clone(&key.name)).or_default() += key.count;
            }
        }
    }
}

impl RefusalWindows {
    fn rotate_if_expired(&mut self, now: Instant) {
        let began = *self.began.get_or_insert(now);
        let age = now.saturating_duration_since(began);
        if age >= 2 * REFUSAL_COUNT_WINDOW {
            *self = Self { began: Some(now), ..Self::default() };
        } else if age >= REFUSAL_COUNT_WINDOW {
            self.previous = std::mem::take(&mut self.current);
            self.began = Some(began + REFUSAL_COUNT_WINDOW);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_key_is_found_among_rare_keys_and_later_expires() {
        let (keys, budget, now) = (TopRateLimitedKeys::default(), Arc::<str>::from("free"), Instant::now());
        for light in 1..=10_000 {
            for key in [Some(light), (light % 4 == 0).then_some(0)].into_iter().flatten() {
                keys.count(&budget, key, || key.to_string(), now);
            }
        }
        let at = |passed| {
            let mut refusals = Refusals::new();
            keys.add_to(&mut refusals, now + passed);
            refusals.remove("free").unwrap_or_default()
        };
        let seen = at(REFUSAL_COUNT_WINDOW);
        assert!(
            seen.len() <= TRACKED_KEYS_PER_BUDGET_MAX && (2500 - 12_500 / 17..=2500).contains(&seen["0"]),
            "{seen:?}"
        );
        assert!(at(2 * REFUSAL_COUNT_WINDOW).is_empty());
    }
}
