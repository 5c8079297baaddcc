//! The per-caller rate limit on changes to the document and the cluster.
//!
//! Every such change causes work on all nodes, so a caller in a loop could overload the cluster.
//! Registrations, heartbeats and reads are not limited, because they are frequent by design. The limit is
//! checked before the body is read.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use gogate_proxy::ClientRates;

/// The burst size, in seconds of the allowed rate.
const BURST_SECONDS: u32 = 4;

/// Maximum number of callers whose rates are tracked.
const TRACKED_CALLERS_MAX: usize = 4096;

/// Identifies a caller for the rate limit on configuration and cluster changes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum RateKey {
    /// The name of the caller's token or certificate.
    Named(String),
    /// The caller's address, if authentication is disabled.
    From(IpAddr),
}

/// Limits the rate of changes for each caller.
#[derive(Debug)]
pub(crate) struct ChangeRate {
    per_second: u32,
    callers: ClientRates,
}

/// The error for a caller that exceeds the change rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateExceeded {
    /// The allowed number of changes per second.
    pub(crate) per_second: u32,
    /// The time until the next change is allowed.
    pub(crate) wait: Duration,
}

impl ChangeRate {
    /// Creates the limiter. A rate of 0 is treated as 1.
    pub(crate) fn new(per_second: u32) -> Self {
        Self { per_second: per_second.max(1), callers: ClientRates::new(TRACKED_CALLERS_MAX, Instant::now()) }
    }

    /// Counts a change, or returns an error if it would exceed the caller's limit.
    pub(crate) fn take(&self, caller: &RateKey, now: Instant) -> Result<(), RateExceeded> {
        let taken = self.callers.take(caller, self.per_second, self.per_second * BURST_SECONDS, now);
        taken.map_err(|wait| RateExceeded { per_second: self.per_second, wait })
    }
}
