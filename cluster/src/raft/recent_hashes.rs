//! The rolling log hashes of the most recently applied entries, which replicas compare to detect divergence.

use std::collections::VecDeque;

/// The number of recent entries whose hashes are retained.
const RETAINED_HASHES_MAX: usize = 65_536;

/// The number of log entries between two hashes of the whole state. Replicas hash at multiples of this
/// number, so that their hashes are comparable.
pub(super) const STATE_HASH_INTERVAL_ENTRIES: u64 = 65_536;

/// A hash of a replica's history or state at one log index. It is equal on replicas that have not diverged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashAtIndex {
    pub(crate) index: u64,
    pub(crate) hash: u64,
}

/// The rolling log hashes of a contiguous range of recent entries.
#[derive(Debug, Default)]
pub(super) struct RecentHashes {
    first: u64,
    hashes: VecDeque<u64>,
    /// The latest periodic hash of the whole state.
    pub(super) checkpoint: Option<HashAtIndex>,
}

impl RecentHashes {
    pub(super) fn push(&mut self, entry: HashAtIndex) {
        if self.first + self.hashes.len() as u64 != entry.index {
            *self = Self { first: entry.index, ..Self::default() };
        }
        self.hashes.push_back(entry.hash);
        if self.hashes.len() > RETAINED_HASHES_MAX {
            self.hashes.pop_front();
            self.first += 1;
        }
    }

    /// Returns the hash at `index`, or at the last entry if that is earlier. Returns `None` if the hash is no
    /// longer retained.
    pub(super) fn hash_at_index(&self, index: u64) -> Option<HashAtIndex> {
        let last = (self.first + self.hashes.len() as u64).checked_sub(1)?;
        let index = index.min(last);
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        Some(HashAtIndex { index, hash: *self.hashes.get(offset)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_hashes_are_dropped_at_the_limit_and_after_a_gap() {
        let mut recent_hashes = RecentHashes::default();
        assert_eq!(recent_hashes.hash_at_index(7), None);
        let entry = |index| HashAtIndex { index, hash: index * 10 + 1 };
        (5..RETAINED_HASHES_MAX as u64 + 15).for_each(|index| recent_hashes.push(entry(index)));
        let last = RETAINED_HASHES_MAX as u64 + 14;
        assert_eq!(
            [14, 15, last, u64::MAX].map(|index| recent_hashes.hash_at_index(index)),
            [None, Some(entry(15)), Some(entry(last)), Some(entry(last))]
        );
        recent_hashes.push(entry(1_000_000));
        assert_eq!(
            [last, 1_000_000].map(|index| recent_hashes.hash_at_index(index)),
            [None, Some(entry(1_000_000))]
        );
    }
}
