//! Remembers which of the machines that call this node's Consul API have registered an id.
//!
//! Machines that have their own Consul agents often use the same id. A machine that repeats its deregistration, or whose
//! instance was replaced, must not remove the instance of another machine.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use parking_lot::Mutex;

/// The node remembers at least this many ids of instances and checks, and at most twice as many.
const GENERATION_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(crate) struct Registrants {
    hasher: RandomState,
    /// The hashes of host and id, in a current and a previous generation.
    generations: Mutex<[HashSet<u64>; 2]>,
}

/// Returns the key of a check's id. It differs from every instance id, because those contain no newline.
fn check_key(check: &str) -> String {
    format!("\n{check}")
}

impl Registrants {
    pub(crate) fn record_check(&self, host: &str, check: &str) {
        self.record(host, &check_key(check));
    }

    pub(crate) fn has_registered_check(&self, host: &str, check: &str) -> bool {
        self.has_registered(host, &check_key(check))
    }

    pub(crate) fn record(&self, host: &str, id: &str) {
        let [current, previous] = &mut *self.generations.lock();
        if current.len() >= GENERATION_MAX {
            *previous = std::mem::take(current);
        }
        current.insert(self.hasher.hash_one((host, id)));
    }

    pub(crate) fn has_registered(&self, host: &str, id: &str) -> bool {
        let hash = self.hasher.hash_one((host, id));
        self.generations.lock().iter().any(|generation| generation.contains(&hash))
    }
}
