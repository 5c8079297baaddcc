//! Retains the metrics of removed routes, services, endpoints and budgets, so that the next scrapes see their
//! final values and the counters resume if the object returns.
//!
//! At most `RETAINED_OBJECTS_MAX` objects are retained, for `METRICS_RETENTION`. All workers evict in the same order, so a
//! series is either the sum of all workers or absent. A partial sum would look like a counter reset.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_telemetry::traffic::Traffic;

const METRICS_RETENTION: Duration = Duration::from_secs(300);
/// Maximum number of removed objects whose metrics are retained. The oldest are evicted first.
const RETAINED_OBJECTS_MAX: usize = 1000;
/// How much longer than [`METRICS_RETENTION`] workers keep the counters, so that none expires on one worker
/// in the middle of a scrape.
const SCRAPE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Identifies the route, endpoint, service or rate limit that a set of counters measures.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MetricsOwner {
    /// The route name and the service name.
    Route(Arc<str>, Arc<str>),
    /// The service name and the endpoint address.
    Endpoint(Arc<str>, Arc<str>),
    Service(Arc<str>),
    Budget(Arc<str>),
}

/// The metrics of removed routes, services, endpoints and rate limits, each with its removal time.
#[derive(Debug)]
pub struct RetainedMetrics<T>(BTreeMap<MetricsOwner, (Instant, T)>);

impl<T> Default for RetainedMetrics<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> RetainedMetrics<T> {
    pub(crate) fn insert(&mut self, subject: MetricsOwner, since: Instant, counters: T) {
        self.0.insert(subject, (since, counters));
    }

    pub(crate) fn get(&self, subject: &MetricsOwner) -> Option<&T> {
        self.0.get(subject).map(|(_, counters)| counters)
    }

    pub(crate) fn has_endpoints_of(&self, service: &Arc<str>) -> bool {
        let first = self.0.range(MetricsOwner::Endpoint(Arc::clone(service), Arc::default())..).next();
        matches!(first, Some((MetricsOwner::Endpoint(name, _), _)) if name == service)
    }

    /// Removes and returns the retained counters of `subject`, so that they resume when it is configured
    /// again.
    pub(crate) fn take(&mut self, subject: &MetricsOwner) -> Option<T> {
        self.0.remove(subject).map(|(_, counters)| counters)
    }

    /// Drops retained counters that have expired or exceed [`RETAINED_OBJECTS_MAX`].
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.evict_expired_and_excess(METRICS_RETENTION + SCRAPE_GRACE_PERIOD, now);
    }

    /// Copies this worker's counters for a scrape.
    pub(crate) fn snapshot_with(
        &self,
        copy_to: impl Fn(&MetricsOwner, &T, &mut Traffic),
    ) -> RetainedMetrics<Traffic> {
        let copies = self.0.iter().map(|(subject, (since, counters))| {
            let mut traffic = Traffic::default();
            copy_to(subject, counters, &mut traffic);
            (subject.clone(), (*since, traffic))
        });
        RetainedMetrics(copies.collect())
    }

    fn evict_expired_and_excess(&mut self, time: Duration, now: Instant) {
        self.0.retain(|_, (since, _)| now.saturating_duration_since(*since) < time);
        let surplus = self.0.len().saturating_sub(RETAINED_OBJECTS_MAX);
        if surplus == 0 {
            return;
        }
        let mut all: Vec<_> = self.0.iter().map(|(subject, (since, _))| (*since, subject.clone())).collect();
        all.select_nth_unstable(surplus);
        for (_, subject) in &all[..surplus] {
            self.0.remove(subject);
        }
    }
}

impl RetainedMetrics<Traffic> {
    /// Merges the counters of another worker.
    pub fn add(&mut self, other: Self) {
        for (subject, more) in other.0 {
            match self.0.entry(subject) {
                Entry::Occupied(sum) => sum.into_mut().1.add(&more.1),
                Entry::Vacant(entry) => drop(entry.insert(more)),
            }
        }
    }

    /// Adds the unexpired counters to `traffic`.
    pub fn merge_into(mut self, traffic: &mut Traffic, now: Instant) {
        self.evict_expired_and_excess(METRICS_RETENTION, now);
        self.0.values().for_each(|(_, more)| traffic.add(more));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds one worker's retained metrics for removed rate limits, with one request each. Limit `n` was
    /// removed `n` milliseconds after `start`.
    fn retained_metrics_of_one_worker(
        budgets: impl Iterator<Item = u64>,
        start: Instant,
        now: Instant,
    ) -> RetainedMetrics<Traffic> {
        let mut gone = RetainedMetrics::default();
        for number in budgets {
            gone.insert(
                MetricsOwner::Budget(number.to_string().into()),
                start + Duration::from_millis(number),
                (),
            );
        }
        gone.sweep(now);
        gone.snapshot_with(|subject, (), traffic| {
            let MetricsOwner::Budget(name) = subject else { panic!("{subject:?}") };
            traffic.decisions.insert((Arc::clone(name), "allowed"), 1);
        })
    }

    #[test]
    fn the_newest_removed_series_are_summed_over_workers_for_five_minutes() {
        let start = Instant::now();
        let shown = |seconds| {
            let now = start + Duration::from_secs(seconds);
            let (mut sum, mut traffic) =
                (retained_metrics_of_one_worker(0..3000, start, now), Traffic::default());
            sum.add(retained_metrics_of_one_worker((0..3000).step_by(2), start, now));
            sum.merge_into(&mut traffic, now);
            let count = |((name, _), count): ((Arc<str>, _), u64)| (name.parse::<u64>().unwrap(), count);
            traffic.decisions.into_iter().map(count).collect::<BTreeMap<_, _>>()
        };
        assert_eq!(shown(299), (2000..3000).map(|number| (number, 2 - number % 2)).collect());
        assert_eq!(shown(303), BTreeMap::new());
        assert!(retained_metrics_of_one_worker(0..10, start, start + Duration::from_secs(311)).0.is_empty());
    }
}
