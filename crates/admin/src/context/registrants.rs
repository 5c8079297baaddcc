//! Remembers which of the machines that call this node's Consul API have registered an id.
//!
//! Machines that have their own Consul agents often use the same id. A machine that repeats its deregistration, or whose
//! instance was replaced, must not remove the instance of another machine.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use parking_lot::Mutex;

/// The node remembers at least this many registrations, and at most twice as many.
const GENERATION_MAX: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct Registrants {
    hasher: RandomState,
    /// The hashes of host and id, in a current and a previous generation.
    generations: Mutex<[HashSet<u64>; 2]>,
}

impl Registrants {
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
