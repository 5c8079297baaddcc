//! Records this node's traffic of the last five minutes, so that charts do not start empty.
//!
//! The number of samples, and of routes per sample, is bounded. All nodes sample with the same [`PERIOD`], so
//! their samples can be summed by age without comparing clocks.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use gogate_http::worker::activity::Activity;
use gogate_telemetry::histogram::Histogram;
use serde::{Deserialize, Serialize};

/// The interval between traffic samples.
pub const PERIOD: Duration = Duration::from_secs(5);
/// Number of retained samples, which cover five minutes.
const SAMPLES_MAX: usize = 60;
/// Maximum number of routes in a sample. The busiest routes are included.
pub const ROUTES_MAX: usize = 100;

/// The traffic during one sampling interval of five seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Sample {
    /// Requests per second.
    pub rate: f64,
    /// 5xx responses per second.
    pub error_rate: f64,
    /// 4xx responses per second.
    #[serde(default)]
    pub client_error_rate: f64,
    /// The durations of the requests in this period.
    pub durations: Histogram,
    /// The number of open connections at the end of the period.
    pub connections: u64,
    /// Requests per second, by route.
    pub routes: Vec<(Arc<str>, f64)>,
}

/// The most recent traffic samples, oldest first.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) samples: VecDeque<Sample>,
    before: Activity,
}

/// Returns the increase of a counter per second, or 0 if the window is empty.
pub(super) fn counter_rate_per_second(now: u64, before: u64, window: Duration) -> f64 {
    if window.is_zero() { 0.0 } else { now.saturating_sub(before) as f64 / window.as_secs_f64() }
}

impl History {
    /// Adds a sample for the time that has `passed` since the previous sample.
    pub(super) fn add(&mut self, now: Activity, passed: Duration) {
        let durations = now.durations.since(&self.before.durations);
        let mut sample = Sample { durations, connections: now.connections, ..Sample::default() };
        sample.client_error_rate =
            counter_rate_per_second(now.client_errors, self.before.client_errors, passed);
        for (route, [requests, errors]) in &now.routes {
            let [requests_before, errors_before] = self.before.routes.get(route).copied().unwrap_or_default();
            let own = counter_rate_per_second(*requests, requests_before, passed);
            sample.rate += own;
            sample.error_rate += counter_rate_per_second(*errors, errors_before, passed);
            if own > 0.0 {
                sample.routes.push((Arc::clone(route), own));
            }
        }
        sample.routes.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        sample.routes.truncate(ROUTES_MAX);
        sample.routes.shrink_to_fit();
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.before = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_retains_the_latest_samples_with_their_busiest_routes() {
        let mut history = History::default();
        for round in 1..=100 {
            let routes =
                (1..=200).map(|route: u64| (route.to_string().into(), [5 * round * route, 5 * round]));
            history.add(Activity { routes: routes.collect(), ..Activity::default() }, PERIOD);
        }
        let last = history.samples.back().unwrap();
        assert_eq!((history.samples.len(), last.routes.len()), (SAMPLES_MAX, ROUTES_MAX));
        assert_eq!((last.rate, last.error_rate, &*last.routes[0].0), (20_100.0, 200.0, "200"));
        history.add(Activity::default(), PERIOD);
        assert!(history.samples.back().unwrap().routes.is_empty(), "routes that are gone have no rate");
    }
}
