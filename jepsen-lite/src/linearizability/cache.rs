//! The cache of visited search states, which keeps the search from exploring a state twice.
//!
//! A search state consists of the linearized operations that returned, and the model state. Operations with
//! an unknown outcome are optional, so a path that used fewer of them can continue in every way that a path
//! with more can. A state is therefore skipped if it was reached before with a subset of the same unknown
//! operations. Without this rule, each unknown write would double the search space.
//!
//! States are stored as 128-bit hashes. Among 10^8 states, the probability of a collision is 10^-22. An entry
//! takes about 40 bytes, plus its sets of unknown operations.

use std::collections::{
    HashMap,
    hash_map::{DefaultHasher, Entry},
};
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// The multiset of linearized operations with an unknown outcome, as a count per group of equal operations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct UnknownOperationSet {
    in_group: Box<[u32]>,
    total: u32,
}

#[derive(Default)]
pub(super) struct VisitedStates {
    /// Maps each visited state's hash to the minimal sets of operations with an unknown outcome that the
    /// search applied to reach it. An empty list means that none were needed, so every later visit can be
    /// skipped.
    states: HashMap<u128, Vec<UnknownOperationSet>, BuildHasherDefault<FoldingHasher>>,
    /// The estimated memory use of all sets in `states`, in bytes.
    set_bytes: usize,
}

/// The estimated size of one cache entry, in a hash table that may be half empty.
const ENTRY_BYTES: usize = 80;

/// The estimated overhead of one stored set in addition to its counters, including allocator overhead.
const SET_OVERHEAD_BYTES: usize = 64;

/// A hasher for keys that are already 128-bit hashes. It XORs their two halves.
#[derive(Default)]
pub(super) struct FoldingHasher(u64);

/// Returns a 128-bit hash of `value`.
pub(super) fn fingerprint(value: &impl Hash) -> u128 {
    let half = |salt: u64| {
        let mut hasher = DefaultHasher::new();
        salt.hash(&mut hasher);
        value.hash(&mut hasher);
        u128::from(hasher.finish())
    };
    half(0) << 64 | half(1)
}

impl UnknownOperationSet {
    /// Creates an empty multiset for the given number of operation groups.
    pub(super) fn empty(groups: usize) -> Self {
        Self { in_group: vec![0; groups].into(), total: 0 }
    }

    /// Returns how many operations of this group have been linearized.
    pub(super) fn count_in_group(&self, group: usize) -> u32 {
        self.in_group[group]
    }

    pub(super) fn add(&mut self, group: usize) {
        self.in_group[group] += 1;
        self.total += 1;
    }

    pub(super) fn remove(&mut self, group: usize) {
        self.in_group[group] -= 1;
        self.total -= 1;
    }

    fn memory_bytes(&self) -> usize {
        SET_OVERHEAD_BYTES + size_of_val(&*self.in_group)
    }

    fn is_subset_of(&self, other: &Self) -> bool {
        self.total <= other.total
            && self.in_group.iter().zip(&other.in_group).all(|(mine, theirs)| mine <= theirs)
    }
}

impl VisitedStates {
    /// Marks a search state as visited. `used` holds the operations with an unknown outcome that were applied
    /// to reach it. Returns false if an earlier visit needed only a subset of them, so that the search can
    /// skip the state.
    pub(super) fn insert(&mut self, state_hash: u128, used: &UnknownOperationSet) -> bool {
        match self.states.entry(state_hash) {
            Entry::Vacant(vacant) => {
                let sets = if used.total == 0 { Vec::new() } else { vec![used.clone()] };
                self.set_bytes += sets.len() * used.memory_bytes();
                vacant.insert(sets);
                true
            }
            Entry::Occupied(mut occupied) => {
                let sets = occupied.get_mut();
                if sets.is_empty() || sets.iter().any(|set| set.is_subset_of(used)) {
                    return false;
                }
                let before = sets.len();
                sets.retain(|set| !used.is_subset_of(set));
                if used.total > 0 {
                    sets.push(used.clone());
                }
                // Update the memory estimate from the number of stored operation sets, which all have the
                // same size.
                self.set_bytes =
                    self.set_bytes + sets.len() * used.memory_bytes() - before * used.memory_bytes();
                true
            }
        }
    }

    /// Returns the approximate memory use of the cache.
    pub(super) fn memory_bytes(&self) -> usize {
        self.states.len() * ENTRY_BYTES + self.set_bytes
    }
}

impl Hasher for FoldingHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "both 64-bit halves are used")]
    fn write_u128(&mut self, number: u128) {
        self.0 ^= number as u64 ^ (number >> 64) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation_set(groups: &[usize]) -> UnknownOperationSet {
        let mut used = UnknownOperationSet::empty(100);
        for group in groups {
            used.add(*group);
        }
        used
    }

    #[test]
    fn state_is_skipped_if_already_reached_with_a_subset_of_the_operations() {
        let mut visited = VisitedStates::default();
        assert!(visited.insert(1, &operation_set(&[3, 70])));
        assert!(!visited.insert(1, &operation_set(&[3, 70])));
        assert!(!visited.insert(1, &operation_set(&[3, 4, 70])));
        assert!(!visited.insert(1, &operation_set(&[3, 70, 70])));
        assert!(visited.insert(1, &operation_set(&[4])));
        assert!(visited.insert(1, &operation_set(&[70])));
        assert!(!visited.insert(1, &operation_set(&[3, 70])));
        assert_eq!(
            visited.memory_bytes(),
            ENTRY_BYTES + 2 * operation_set(&[]).memory_bytes(),
            "expected one entry with two sets"
        );
        assert!(visited.insert(1, &operation_set(&[])));
        assert!(!visited.insert(1, &operation_set(&[])));
        assert!(!visited.insert(1, &operation_set(&[4])));
        assert_eq!(visited.memory_bytes(), ENTRY_BYTES);
        assert!(visited.insert(2, &operation_set(&[4])));
    }

    #[test]
    fn different_values_have_different_fingerprints() {
        assert_eq!(fingerprint(&1), fingerprint(&1));
        assert_ne!(fingerprint(&1), fingerprint(&2));
        assert_ne!(fingerprint(&1) >> 64, fingerprint(&1) & u128::from(u64::MAX));
    }
}
