//! Whose requests each budget has refused lately, on one worker.
//!
//! Job: [`RefusedKeys`] answers "who uses up this budget?". Invariants: requests within their budget never come here; a budget
//! has [`KEYS_MAX`] keys at most, found as Misra and Gries do, so that a count may be too low, by a seventeenth of the budget's
//! refusals at most, and is never too high; everything is forgotten within two [`WINDOW`]s. Neighbours: `policy::rate_limit`
//! counts, `thread` hands out.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    hash::{BuildHasher, Hash, RandomState},
    sync::Arc,
    time::{Duration, Instant},
};

const KEYS_MAX: usize = 16;
const WINDOW: Duration = Duration::from_secs(60);

/// Refusals by budget, and by the name under which operators see a key.
pub type Refusals = BTreeMap<Arc<str>, BTreeMap<Arc<str>, u64>>;

#[derive(Debug, Default)]
pub(crate) struct RefusedKeys {
    windows: RefCell<Windows>,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct Windows {
    /// Of the current one.
    began: Option<Instant>,
    current: BTreeMap<Arc<str>, Vec<RefusedKey>>,
    previous: BTreeMap<Arc<str>, Vec<RefusedKey>>,
}

#[derive(Debug)]
struct RefusedKey {
    hash: u64,
    name: Arc<str>,
    count: u64,
}

// === impl RefusedKeys ===

impl RefusedKeys {
    /// Counts a refusal. `name` is asked only when the key is new.
    pub(crate) fn count(
        &self,
        budget: &Arc<str>,
        key: impl Hash,
        name: impl FnOnce() -> String,
        now: Instant,
    ) {
        let hash = self.hasher.hash_one(key);
        let mut windows = self.windows.borrow_mut();
        windows.advance(now);
        let keys = windows.current.entry(Arc::clone(budget)).or_default();
        if let Some(known) = keys.iter_mut().find(|known| known.hash == hash) {
            known.count += 1;
        } else if keys.len() < KEYS_MAX {
            keys.push(RefusedKey { hash, name: name().into(), count: 1 });
        } else {
            keys.retain_mut(|known| {
                known.count -= 1;
                known.count > 0
            });
        }
    }

    pub(crate) fn add_to(&self, refusals: &mut Refusals, now: Instant) {
        let mut windows = self.windows.borrow_mut();
        windows.advance(now);
        for (budget, keys) in windows.current.iter().chain(&windows.previous) {
            let sums = refusals.entry(Arc::clone(budget)).or_default();
            for key in keys {
                *sums.entry(Arc::clone(&key.name)).or_default() += key.count;
            }
        }
    }
}

// === impl Windows ===

impl Windows {
    fn advance(&mut self, now: Instant) {
        let began = *self.began.get_or_insert(now);
        let age = now.saturating_duration_since(began);
        if age >= 2 * WINDOW {
            *self = Self { began: Some(now), ..Self::default() };
        } else if age >= WINDOW {
            self.previous = std::mem::take(&mut self.current);
            self.began = Some(began + WINDOW);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_key_is_found_among_many_light_ones_and_forgotten_later() {
        let (keys, budget, now) = (RefusedKeys::default(), Arc::<str>::from("free"), Instant::now());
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
        let seen = at(WINDOW);
        assert!(seen.len() <= KEYS_MAX && (2500 - 12_500 / 17..=2500).contains(&seen["0"]), "{seen:?}");
        assert!(at(2 * WINDOW).is_empty());
    }
}
