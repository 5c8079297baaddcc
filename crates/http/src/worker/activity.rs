//! Traffic totals that the control plane samples every few seconds.
//!
//! Unlike a metrics scrape, a sample has no series per endpoint, method or status, so it is cheap for the
//! workers.

use std::{collections::HashMap, sync::Arc};

use gogate_telemetry::histogram::Histogram;

use super::refused::Refusals;

/// The traffic totals of one worker, or the sum over all workers.
#[derive(Debug, Default)]
pub struct Activity {
    /// The numbers of all requests and of 5xx responses since startup, for each route with traffic.
    pub routes: HashMap<Arc<str>, [u64; 2]>,
    /// The number of 4xx responses of all routes since startup.
    pub client_errors: u64,
    /// The request durations of all routes.
    pub durations: Histogram,
    /// The number of open client connections.
    pub connections: u64,
    /// The rate limit refusals of the last one to two minutes.
    pub refusals: Refusals,
}

impl Activity {
    /// Adds to a route's request and 5xx counts.
    pub(crate) fn count(&mut self, route: Arc<str>, [requests, errors]: [u64; 2]) {
        let sums = self.routes.entry(route).or_default();
        *sums = [sums[0] + requests, sums[1] + errors];
    }

    /// Merges the totals of another worker.
    pub fn add(&mut self, other: Self) {
        for (route, counts) in other.routes {
            self.count(route, counts);
        }
        self.durations.add(&other.durations);
        self.client_errors += other.client_errors;
        self.connections += other.connections;
        for (budget, keys) in other.refusals {
            let sums = self.refusals.entry(budget).or_default();
            for (key, count) in keys {
                *sums.entry(key).or_default() += count;
            }
        }
    }
}
