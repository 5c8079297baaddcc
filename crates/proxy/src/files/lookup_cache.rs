//! A worker's recent file lookups, so that a popular file is served without a lock or another thread.

use std::{
    cell::{Cell, RefCell},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    memory::{memory_max, pressure, worker_part},
    worker::descriptors::Descriptors,
};
use hashbrown::HashMap;

use super::route::Resource;

/// The age at which one request repeats a lookup, while other requests still use the old result.
const REFRESH_AGE: Duration = Duration::from_millis(500);

/// The age from which a result is not served.
const AGE_MAX: Duration = Duration::from_secs(1);

/// Maximum size of one worker's cache. The caches of all workers use at most the node's memory divided by [`MEMORY_DIVISOR`].
const WEIGHT_MAX: usize = 16 << 20;
const MEMORY_DIVISOR: usize = 8;

/// The estimated memory of an entry or of a representation's headers.
const OVERHEAD_BYTES: usize = 1 << 10;

/// The ids of a route and of the site or directory that it serves.
pub(super) type TreeId = (u64, u64);

#[derive(Debug, Default)]
pub(crate) struct LookupCache {
    trees: RefCell<HashMap<TreeId, HashMap<Box<str>, CacheEntry>>>,
    weight: Cell<usize>,
}

#[derive(Debug)]
struct CacheEntry {
    resource: Arc<Resource>,
    looked_up_at: Instant,
    is_refreshing: bool,
    weight: usize,
}

impl LookupCache {
    /// Returns the last result for `path`, or `None` if the caller must repeat the lookup.
    pub(super) fn get(&self, tree: TreeId, path: &str, now: Instant) -> Option<Arc<Resource>> {
        let mut trees = self.trees.borrow_mut();
        let entry = trees.get_mut(&tree)?.get_mut(path)?;
        let age = now.saturating_duration_since(entry.looked_up_at);
        let is_fresh = age < REFRESH_AGE || age < AGE_MAX && mem::replace(&mut entry.is_refreshing, true);
        is_fresh.then(|| Arc::clone(&entry.resource))
    }

    /// Replaces the result for `path`. A full cache admits no new paths, so that a crawler cannot displace
    /// popular files.
    pub(super) fn insert(&self, tree: TreeId, path: &str, resource: &Arc<Resource>, looked_up_at: Instant) {
        let mut trees = self.trees.borrow_mut();
        let entries = trees.entry(tree).or_default();
        self.weight.set(self.weight.get() - entries.remove(path).map_or(0, |old| old.weight));
        let contents: usize = resource.representations.iter().map(|one| one.weight() + OVERHEAD_BYTES).sum();
        // A script and its names have three more copies of the path.
        let weight =
            contents + path.len() * (1 + 3 * usize::from(resource.script.is_some())) + OVERHEAD_BYTES;
        let capacity = pressure::cache_capacity(WEIGHT_MAX.min(worker_part(memory_max() / MEMORY_DIVISOR)));
        // Clients can request any number of missing paths, so those get only a share of the cache.
        let weight_max = if contents == 0 { capacity / 4 } else { capacity };
        if self.weight.get() + weight <= weight_max && !Descriptors::are_scarce() {
            self.weight.set(self.weight.get() + weight);
            entries.insert(
                path.into(),
                CacheEntry { resource: Arc::clone(resource), looked_up_at, is_refreshing: false, weight },
            );
        }
    }

    /// Drops old results, which closes their files.
    pub(crate) fn sweep(&self, now: Instant) {
        let mut trees = self.trees.borrow_mut();
        trees.retain(|_, entries| {
            entries.retain(|_, entry| now < entry.looked_up_at + AGE_MAX);
            !entries.is_empty()
        });
        self.weight.set(trees.values().flat_map(HashMap::values).map(|entry| entry.weight).sum());
    }
}
