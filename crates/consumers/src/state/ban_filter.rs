//! A Bloom filter of ban targets, which clears almost every client that is not banned with a single memory access.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::target::Fingerprint;

/// A full filter has eight bits for each target, and about 4 % false positives.
const TARGETS_PER_WORD: usize = 8;

/// A superset of the banned targets. Clones share their bits, which is correct because bits are never cleared.
#[derive(Debug, Clone, Default)]
pub(super) struct BanFilter {
    words: Arc<[AtomicU64]>,
    insertions_left: usize,
}

impl BanFilter {
    /// Builds a filter of `count` targets, with capacity for half as many more.
    pub(super) fn new(count: usize, targets: impl Iterator<Item = Fingerprint>) -> Self {
        let capacity = count + count / 2;
        let words = (0..capacity.div_ceil(TARGETS_PER_WORD)).map(|_| AtomicU64::new(0)).collect();
        let mut filter = Self { words, insertions_left: capacity };
        targets.for_each(|target| filter.insert(target));
        filter
    }

    /// Returns whether the filter must be rebuilt before another insertion.
    pub(super) fn is_full(&self) -> bool {
        self.insertions_left == 0
    }

    pub(super) fn insert(&mut self, target: Fingerprint) {
        self.insertions_left = self.insertions_left.saturating_sub(1);
        if let Some((word, mask)) = self.locate(target) {
            // Publishing the state that contains the ban makes these bits visible to the workers.
            word.fetch_or(mask, Relaxed);
        }
    }

    pub(super) fn may_contain(&self, target: Fingerprint) -> bool {
        self.locate(target).is_none_or(|(word, mask)| word.load(Relaxed) & mask == mask)
    }

    /// Returns a target's word and its three bits in that word, or `None` if the filter has no words.
    fn locate(&self, target: Fingerprint) -> Option<(&AtomicU64, u64)> {
        let hash = target.0.get();
        let index = ((hash >> 32) * self.words.len() as u64) >> 32;
        let mask = [8, 16, 24].into_iter().fold(0, |mask, shift| mask | (1 << ((hash >> shift) % 64)));
        Some((self.words.get(index as usize)?, mask))
    }
}

/// All filters compare equal, because a filter affects only the speed of lookups.
impl PartialEq for BanFilter {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for BanFilter {}
