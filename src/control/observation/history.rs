//! The traffic of this node's last minutes, so that a chart does not begin empty.
//!
//! Invariants: [`SAMPLES_MAX`] samples with [`ROUTES_MAX`] routes each at most; all nodes sample with the same [`PERIOD`], so
//! their samples are added up by age, and no clocks are compared. Neighbours: `Observer` feeds it, `admin::history` adds up.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{proxy::Activity, telemetry::histogram::Histogram};

/// Between two samples.
pub const PERIOD: Duration = Duration::from_secs(5);
/// Five minutes.
const SAMPLES_MAX: usize = 60;
/// Routes of a sample: the busiest.
pub const ROUTES_MAX: usize = 100;

/// The traffic of one period.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Sample {
    /// Requests a second.
    pub rate: f64,
    /// Those of them that ended with 5xx.
    pub error_rate: f64,
    /// Of these requests.
    pub durations: Histogram,
    /// Open at its end.
    pub connections: u64,
    /// Requests a second, by route.
    pub routes: Vec<(Arc<str>, f64)>,
}

/// The last samples, the oldest first.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) samples: VecDeque<Sample>,
    before: Activity,
}

/// What a count has grown by, a second.
pub(super) fn rate(now: u64, before: u64, window: Duration) -> f64 {
    if window.is_zero() { 0.0 } else { now.saturating_sub(before) as f64 / window.as_secs_f64() }
}

impl History {
    /// Adds what happened in the time that has `passed` since the last call.
    pub(super) fn add(&mut self, now: Activity, passed: Duration) {
        let durations = now.durations.since(&self.before.durations);
        let mut sample = Sample { durations, connections: now.connections, ..Sample::default() };
        for (route, [requests, errors]) in &now.routes {
            let [requests_before, errors_before] = self.before.routes.get(route).copied().unwrap_or_default();
            let own = rate(*requests, requests_before, passed);
            sample.rate += own;
            sample.error_rate += rate(*errors, errors_before, passed);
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
    fn the_last_minutes_are_kept_with_their_busiest_routes() {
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
