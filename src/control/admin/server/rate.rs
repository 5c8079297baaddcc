//! How fast a caller may ask for changes of the document and of the cluster.
//!
//! Each of them is read, compiled and agreed on by all nodes, so one caller that asks in a loop would keep everybody
//! busy. What lives by many small calls is not counted here: registrations, heartbeats, reads. Neighbours: `auth`
//! has the table of calls, the router asks before a body is read.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use crate::proxy::ClientRates;

/// So many seconds' worth may be asked for at once.
const BURST_SECONDS: u32 = 4;

/// Callers that are remembered.
const CALLERS_MAX: usize = 4096;

/// Whose changes are counted together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Counted {
    /// Whoever has a token or a certificate of this name.
    Named(String),
    /// Whoever calls from there, where nobody is asked for a name.
    From(IpAddr),
}

/// Who asked for changes of late.
#[derive(Debug)]
pub(crate) struct ChangeRate {
    per_second: u32,
    callers: ClientRates,
}

/// The caller asks too fast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooFast {
    /// How many changes a second it may ask for.
    pub(crate) per_second: u32,
    /// Until it may ask for the next one.
    pub(crate) wait: Duration,
}

// === impl ChangeRate ===

impl ChangeRate {
    /// `per_second` is at least 1.
    pub(crate) fn new(per_second: u32) -> Self {
        Self { per_second: per_second.max(1), callers: ClientRates::new(CALLERS_MAX, Instant::now()) }
    }

    /// Counts one more change, unless it is one too many.
    pub(crate) fn take(&self, caller: &Counted, now: Instant) -> Result<(), TooFast> {
        let taken = self.callers.take(caller, self.per_second, self.per_second * BURST_SECONDS, now);
        taken.map_err(|wait| TooFast { per_second: self.per_second, wait })
    }
}
