//! Decides how large the log and its cache may become, given the node's memory and disk.

use std::sync::Arc;

use crate::{config::Timers, storage::RenewableLog};

/// The range of log bytes between two snapshots on a node with enough memory and disk space.
const STEP_BYTES_MIN: u64 = 32 << 20;
const STEP_BYTES_MAX: u64 = 256 << 20;

/// The smallest step, for a disk that is nearly full.
const SMALLEST_STEP_BYTES: u64 = 512 << 10;

/// A step is this many times the size of the state, so that snapshots add little to the writes of the log.
const STATES_PER_STEP: u64 = 4;

/// sled keeps what it has written in memory, at several times its size.
const STEPS_PER_MEMORY: u64 = 32;

/// sled's files are several times as large as their records, and two logs exist during a compaction.
const STEPS_PER_DISK: u64 = 16;

/// A compaction retains this fraction of a step, so that a slightly lagging node needs no snapshot.
const RETAINED_DIVISOR: u64 = 4;

const CACHE_BYTES_MAX: u64 = 32 << 20;

/// Smaller files are not worth a copy, so their purged records are deleted in place.
const RENEWAL_BYTES_MIN: u64 = 2 << 20;

/// The log's size is checked whenever it has grown by this much.
const CHECK_INTERVAL_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogLimits {
    fixed_step_bytes: Option<u64>,
    memory_bytes: Option<u64>,
}

/// The limits of a log's size, and the means to return its space.
#[derive(Default)]
pub(crate) struct LogSpace {
    pub(crate) limits: LogLimits,
    /// The store itself, or `None` if it can only delete records in place.
    pub(crate) renewable: Option<Arc<RenewableLog>>,
}

impl LogLimits {
    pub(crate) fn new(timers: &Timers) -> Self {
        Self { fixed_step_bytes: timers.snapshot_bytes, memory_bytes: timers.memory_bytes }
    }

    /// Returns the number of log bytes between two snapshots. `disk_bytes` is the space that the log can use.
    pub(super) fn step_bytes(self, state_bytes: u64, disk_bytes: Option<u64>) -> u64 {
        let desired = state_bytes.saturating_mul(STATES_PER_STEP).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        let limits =
            [self.memory_bytes.map(|all| all / STEPS_PER_MEMORY), disk_bytes.map(|all| all / STEPS_PER_DISK)];
        // A shorter log would save little beside the state, and the node would do nothing but write snapshots.
        let shortest = (state_bytes / 2).clamp(SMALLEST_STEP_BYTES, STEP_BYTES_MAX);
        self.fixed_step_bytes
            .unwrap_or_else(|| limits.into_iter().flatten().fold(desired, u64::min).max(shortest))
    }

    /// Returns the number of log bytes before a snapshot that a compaction retains.
    pub(super) fn retained_bytes(self, step_bytes: u64) -> u64 {
        self.fixed_step_bytes.unwrap_or(step_bytes / RETAINED_DIVISOR)
    }

    /// Returns the maximum size of the newest entries that are cached in memory.
    pub(super) fn cache_bytes(self) -> usize {
        let bytes =
            self.memory_bytes.map_or(CACHE_BYTES_MAX, |all| (all / STEPS_PER_MEMORY).min(CACHE_BYTES_MAX));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns the size from which the log's files are replaced after a purge.
    pub(super) fn renewal_bytes(self) -> u64 {
        self.fixed_step_bytes.map_or(RENEWAL_BYTES_MIN, |step| step.min(RENEWAL_BYTES_MIN))
    }

    pub(super) fn check_interval_bytes(self) -> u64 {
        self.fixed_step_bytes.map_or(CHECK_INTERVAL_BYTES, |step| (step / 8).clamp(1, CHECK_INTERVAL_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_step_follows_the_state_the_memory_and_the_disk() {
        let step_mib = |state: u64, memory: u64, disk: u64| {
            let limits = LogLimits { fixed_step_bytes: None, memory_bytes: Some(memory << 20) };
            limits.step_bytes(state << 20, Some(disk << 20)) >> 20
        };
        assert_eq!([0, 20, 200].map(|state| step_mib(state, 16_384, 100_000)), [32, 80, 256]);
        assert_eq!([step_mib(0, 128, 100_000), step_mib(0, 16_384, 32), step_mib(20, 128, 256)], [4, 2, 10]);
    }
}
