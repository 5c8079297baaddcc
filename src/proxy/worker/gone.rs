//! What was counted for routes, services, endpoints and budgets that the table no longer has.
//!
//! Job: [`Gone`] keeps it for the scrapes that follow a deployment, and for the day that its subject returns. Invariants: at
//! most [`SUBJECTS_MAX`], for [`KEPT_FOR`]; all workers order them alike, so that what the node shows is the sum of all workers
//! or nothing: a part of a sum would look like a counter that began anew. Neighbours: `metrics` has one for a worker,
//! `crate::proxy` adds them up.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::telemetry::traffic::Traffic;

const KEPT_FOR: Duration = Duration::from_secs(300);
/// Beyond, those that are gone for longest are forgotten.
const SUBJECTS_MAX: usize = 1000;
/// How much longer a worker keeps them than the node shows them: more than a scrape takes.
const SCRAPE_MAX: Duration = Duration::from_secs(10);

/// What is counted for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// A route's name and its service's.
    Route(Arc<str>, Arc<str>),
    /// A service's name and an address.
    Endpoint(Arc<str>, Arc<str>),
    Service(Arc<str>),
    Budget(Arc<str>),
}

/// Counters, each with the time of the table that first lacked its subject.
#[derive(Debug)]
pub(crate) struct Gone<T>(BTreeMap<Subject, (Instant, T)>);

// === impl Gone ===

impl<T> Default for Gone<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Gone<T> {
    pub(crate) fn put(&mut self, subject: Subject, since: Instant, counters: T) {
        self.0.insert(subject, (since, counters));
    }

    pub(crate) fn get(&self, subject: &Subject) -> Option<&T> {
        self.0.get(subject).map(|(_, counters)| counters)
    }

    pub(crate) fn has_endpoints_of(&self, service: &Arc<str>) -> bool {
        let first = self.0.range(Subject::Endpoint(Arc::clone(service), Arc::default())..).next();
        matches!(first, Some((Subject::Endpoint(name, _), _)) if name == service)
    }

    /// The counters of a subject that is there again.
    pub(crate) fn take(&mut self, subject: &Subject) -> Option<T> {
        self.0.remove(subject).map(|(_, counters)| counters)
    }

    /// Forgets what no scrape will show any more.
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.keep_newest(KEPT_FOR + SCRAPE_MAX, now);
    }

    /// A worker's copy for a scrape.
    pub(crate) fn copy(&self, copy_to: impl Fn(&Subject, &T, &mut Traffic)) -> Gone<Traffic> {
        let copies = self.0.iter().map(|(subject, (since, counters))| {
            let mut traffic = Traffic::default();
            copy_to(subject, counters, &mut traffic);
            (subject.clone(), (*since, traffic))
        });
        Gone(copies.collect())
    }

    fn keep_newest(&mut self, time: Duration, now: Instant) {
        self.0.retain(|_, (since, _)| now.saturating_duration_since(*since) < time);
        let surplus = self.0.len().saturating_sub(SUBJECTS_MAX);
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

impl Gone<Traffic> {
    /// Adds another worker's copy.
    pub(crate) fn add(&mut self, other: Self) {
        for (subject, more) in other.0 {
            match self.0.entry(subject) {
                Entry::Occupied(sum) => sum.into_mut().1.add(&more.1),
                Entry::Vacant(place) => drop(place.insert(more)),
            }
        }
    }

    /// Adds what is still shown to the counts of what is there.
    pub(crate) fn show_in(mut self, traffic: &mut Traffic, now: Instant) {
        self.keep_newest(KEPT_FOR, now);
        self.0.values().for_each(|(_, more)| traffic.add(more));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker that has counted one request for each of these budgets, which went a millisecond apart.
    fn worker(budgets: impl Iterator<Item = u64>, start: Instant, now: Instant) -> Gone<Traffic> {
        let mut gone = Gone::default();
        for number in budgets {
            gone.put(Subject::Budget(number.to_string().into()), start + Duration::from_millis(number), ());
        }
        gone.sweep(now);
        gone.copy(|subject, (), traffic| {
            let Subject::Budget(name) = subject else { panic!("{subject:?}") };
            traffic.decisions.insert((Arc::clone(name), "allowed"), 1);
        })
    }

    #[test]
    fn the_newest_are_shown_for_five_minutes_each_with_the_counts_of_all_workers() {
        let start = Instant::now();
        let shown = |seconds| {
            let now = start + Duration::from_secs(seconds);
            let (mut sum, mut traffic) = (worker(0..3000, start, now), Traffic::default());
            sum.add(worker((0..3000).step_by(2), start, now));
            sum.show_in(&mut traffic, now);
            let count = |((name, _), count): ((Arc<str>, _), u64)| (name.parse::<u64>().unwrap(), count);
            traffic.decisions.into_iter().map(count).collect::<BTreeMap<_, _>>()
        };
        assert_eq!(shown(299), (2000..3000).map(|number| (number, 2 - number % 2)).collect());
        assert_eq!(shown(303), BTreeMap::new());
        assert!(worker(0..10, start, start + Duration::from_secs(311)).0.is_empty());
    }
}
