//! The condition of a simulated storage device: its latency and its failures.

use std::{io, time::Duration};

use rand::{RngExt, rngs::SmallRng};

use crate::timeline::now;

/// A fault of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// Writes that need space fail.
    Full,
    /// All writes and syncs fail.
    Failing,
    /// Each sync takes this long.
    Slow(Duration),
    /// No sync completes before this time.
    HangsUntil(Duration),
}

pub struct Device {
    pub faults: Vec<DiskFault>,
    /// The number of writes and syncs after which the power fails in the middle of an operation.
    pub operations_until_power_cut: Option<u32>,
    /// The number of syncs of files and directories so far.
    pub syncs: u32,
    /// The last time at which an operation failed.
    pub last_error: Option<Duration>,
    pub rng: SmallRng,
    latency: Duration,
}

impl Device {
    /// Creates a fault-free disk whose syncs take up to `latency`.
    pub fn new(latency: Duration, rng: SmallRng) -> Self {
        Self {
            faults: Vec::new(),
            operations_until_power_cut: None,
            syncs: 0,
            last_error: None,
            rng,
            latency,
        }
    }

    /// Starts an operation that changes the disk, or returns the error with which it fails.
    pub fn begin_operation(&mut self, needs_space: bool) -> io::Result<()> {
        if let Some(remaining) = &mut self.operations_until_power_cut {
            *remaining = remaining.saturating_sub(1);
        }
        let error = if self.has_lost_power() || self.faults.contains(&DiskFault::Failing) {
            io::Error::other("input/output error")
        } else if needs_space && self.faults.contains(&DiskFault::Full) {
            io::ErrorKind::StorageFull.into()
        } else {
            return Ok(());
        };
        self.last_error = Some(now());
        Err(error)
    }

    pub fn has_lost_power(&self) -> bool {
        self.operations_until_power_cut == Some(0)
    }

    /// Returns the duration of a sync that starts now.
    pub fn sync_latency(&mut self) -> Duration {
        let healthy = self.rng.random_range(Duration::ZERO..=self.latency);
        let latency = |fault: &DiskFault| match *fault {
            DiskFault::Slow(latency) => latency,
            DiskFault::HangsUntil(end) => end.saturating_sub(now()),
            DiskFault::Full | DiskFault::Failing => Duration::ZERO,
        };
        self.faults.iter().map(latency).fold(healthy, Duration::max)
    }
}
