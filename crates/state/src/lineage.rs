//! Checkpoints of the rolling log hash, retained much longer than the log.
//!
//! [`HashCheckpoints`] shows whether one replica's state descends from another's, even if their logs no longer
//! overlap. Nodes with restored disks diverge at an election, so checkpoints are dense at the start of a term
//! and exponentially sparser afterwards. Replicas that applied the same entries have the same checkpoints.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::NodeId;

/// The number of entries at the start of a term whose log hashes are all stored. One is not enough, because
/// diverged logs can have the same leader, term and first few entries.
const CHECKPOINTS_AT_TERM_START: u64 = 16;

/// Maximum number of hash checkpoints. They cover a hundred long terms in about 50 KiB.
const CHECKPOINTS_MAX: usize = 4096;

/// The rolling log hashes at selected log indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashCheckpoints {
    /// The term and the leader of the last entry.
    leader: (u64, NodeId),
    /// The log index of the current leader's first entry.
    term_start: u64,
    /// Pairs of log index and rolling hash, in log order.
    checkpoints: VecDeque<(u64, u64)>,
}

impl HashCheckpoints {
    pub(super) fn extend(&mut self, leader: (u64, NodeId), index: u64, chain: u64) {
        if self.leader != leader {
            (self.leader, self.term_start) = (leader, index);
        }
        let offset = index.saturating_sub(self.term_start);
        if offset < CHECKPOINTS_AT_TERM_START || offset.is_power_of_two() {
            if self.checkpoints.len() == CHECKPOINTS_MAX {
                self.checkpoints.pop_front();
            }
            self.checkpoints.push_back((index, chain));
        }
    }

    /// Returns the hash of the last checkpoint at or before the applied entry `index`, or `None` if that
    /// checkpoint was evicted.
    #[must_use]
    pub fn hash_at(&self, index: u64) -> Option<u64> {
        self.checkpoints.iter().rfind(|(marked, _)| *marked <= index).map(|(_, chain)| *chain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_dense_at_the_start_of_a_term_and_the_oldest_are_evicted() {
        let mut lineage = HashCheckpoints::default();
        (0..2000).for_each(|index| lineage.extend((1 + index / 1000, 1), index, index));
        assert_eq!(
            [15, 31, 999, 1003, 1999].map(|index| lineage.hash_at(index)),
            [15, 16, 512, 1003, 1512].map(Some)
        );
        (2000..2000 + CHECKPOINTS_MAX as u64).for_each(|index| lineage.extend((index, 1), index, index));
        assert_eq!([1999, 2000].map(|index| lineage.hash_at(index)), [None, Some(2000)]);
    }
}
