//! The few totals that are read every few seconds, whether somebody looks or not.
//!
//! Invariant: unlike a scrape, it costs a worker nothing for each endpoint, method or status. Neighbours: `metrics` and
//! `refused` count, `control::observation` reads.

use std::{collections::HashMap, sync::Arc};

use super::refused::Refusals;
use crate::telemetry::histogram::Histogram;

/// What a worker has done, or all of them.
#[derive(Debug, Default)]
pub struct Activity {
    /// By route that has had requests: all since the start, and those with 5xx.
    pub routes: HashMap<Arc<str>, [u64; 2]>,
    /// Of all these requests.
    pub durations: Histogram,
    /// Of clients, open now.
    pub connections: u64,
    /// Of the last one or two minutes.
    pub refusals: Refusals,
}

impl Activity {
    /// Adds requests of a route, and those of them with 5xx.
    pub(crate) fn count(&mut self, route: Arc<str>, [requests, errors]: [u64; 2]) {
        let sums = self.routes.entry(route).or_default();
        *sums = [sums[0] + requests, sums[1] + errors];
    }

    /// Adds another worker's.
    pub(crate) fn add(&mut self, other: Self) {
        for (route, counts) in other.routes {
            self.count(route, counts);
        }
        self.durations.add(&other.durations);
        self.connections += other.connections;
        for (budget, keys) in other.refusals {
            let sums = self.refusals.entry(budget).or_default();
            for (key, count) in keys {
                *sums.entry(key).or_default() += count;
            }
        }
    }
}
