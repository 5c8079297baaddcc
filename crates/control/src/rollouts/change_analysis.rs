//! Compares the responses after a change of the document with those before it.
//!
//! Each route is compared with itself, so that a busy route does not hide a quiet one, and more requests to a
//! route that was failing already do not count against the change.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use gogate_telemetry::{
    outcomes::{ErrorClass, LOGINS_SUFFIX, ResponseCounts},
    waits::WAIT_THRESHOLDS,
};
use serde::{Deserialize, Serialize};

use super::{
    hangs::{Hang, suspicious_backlog},
    statistics::{
        CLIENT_ERROR_TOLERANCE, Proportion, SIGNIFICANT_EVIDENCE, evidence_of_difference, is_clearly_worse,
        percent, share_of_total, tolerance,
    },
};

/// The tolerated increase of a route's share of 5xx.
const SERVER_ERROR_TOLERANCE: f64 = 0.01;

/// The tolerated increase of the share of requests that stay unanswered.
const UNANSWERED_TOLERANCE: f64 = 0.05;
/// Pairs of a waiting time and a larger tolerance for requests that are abandoned before that time. One new client that cancels
/// requests for a slow page causes these too.
const IMPATIENCE_TOLERANCES: [(Duration, f64); 2] =
    [(Duration::from_millis(450), 0.8), (Duration::from_millis(900), 0.3)];

/// The tolerated share of errors on a route that had no requests before the change.
const NEW_TRAFFIC_TOLERANCE: f64 = 0.5;

/// A route without earlier requests is compared with this many successful requests.
const ASSUMED_REQUESTS: u64 = 1000;

/// Maximum number of routes in [`TrafficCounts`]. The busiest routes are retained.
const ROUTES_MAX: usize = 1000;

/// The baseline covers this many intervals with requests, and ignores intervals older than the given number.
const BASELINE_INTERVALS: usize = 60;
const BASELINE_AGE_MAX: u64 = 900;

/// A node that has restarted during a long watch measures for this long before the watch can end.
const MEASURING_TIME_MIN: Duration = Duration::from_secs(30);

/// The responses of a period.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TrafficCounts {
    pub(super) routes: BTreeMap<Arc<str>, ResponseCounts>,
    /// Counts all requests, with those that matched no route as 404.
    pub(super) routing: ResponseCounts,
    /// The time since the first request that needed a login. It is measured only during a watch.
    #[serde(default)]
    pub(super) login_age: Duration,
    /// The shortest time for which a node has counted the responses of a watch.
    #[serde(default)]
    measured_for: Option<Duration>,
}

/// The responses of the recent intervals of about a second.
#[derive(Debug, Default)]
pub struct RecentTraffic {
    /// The intervals that had requests, oldest first, each with its number.
    intervals: VecDeque<(u64, TrafficCounts)>,
    count: u64,
}

/// The routes for which a change is responsible.
#[derive(Debug, Default)]
pub struct ChangeScope {
    /// The routes to judge, or `None` for all routes.
    pub routes: Option<BTreeSet<String>>,
    /// The routes not to judge, because another change is responsible for them.
    pub ignored: BTreeSet<String>,
    /// The routes that the change removed, or whose conditions it changed.
    pub rematched: BTreeSet<String>,
}

/// A significant increase of errors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorJump {
    /// The affected route, or `None` for requests that match no route.
    pub route: Option<Arc<str>>,
    /// A description with the figures.
    pub reason: String,
}

impl TrafficCounts {
    /// Adds responses of `route`, which is empty for requests that matched no route.
    pub fn record(&mut self, route: &Arc<str>, counts: &ResponseCounts) {
        // Requests without a route also get 405 or 421, so all of them count regardless of their status.
        self.routing.record(if route.is_empty() { 404 } else { 200 }, counts.total);
        if !route.is_empty() {
            self.routes.entry(route.clone()).or_default().add(counts);
        }
    }

    /// Adds the responses of another period or node.
    pub fn add(&mut self, other: &Self) {
        self.routing.add(&other.routing);
        self.login_age = self.login_age.max(other.login_age);
        self.measured_for = self.measured_for.into_iter().chain(other.measured_for).min();
        for (route, counts) in &other.routes {
            self.routes.entry(route.clone()).or_default().add(counts);
        }
        self.retain_busiest();
    }

    /// Returns whether a node has measured too little of a watch that lasts for `duration_ms`, because that node has just restarted.
    pub(super) fn is_too_short(&self, duration_ms: u64) -> bool {
        self.measured_for
            .is_some_and(|time| time < Duration::from_millis(duration_ms / 2).min(MEASURING_TIME_MIN))
    }

    /// Adds time to a watch.
    pub(super) fn advance(&mut self, elapsed: Duration) {
        *self.measured_for.get_or_insert_default() += elapsed;
        if self.routes.values().any(|counts| !counts.logins.is_empty()) {
            self.login_age += elapsed;
        }
    }

    /// Returns whether any response is in an [`ErrorClass`], or any request has stayed unanswered.
    pub fn has_errors(&self) -> bool {
        let mut all = self.routes.values().chain([&self.routing]);
        all.any(|counts| {
            unanswered_share(counts) > 0.0
                || ErrorClass::BY_SEVERITY.into_iter().any(|class| counts.errors(class) > 0)
        })
    }

    fn retain_busiest(&mut self) {
        if self.routes.len() > ROUTES_MAX {
            let mut routes: Vec<_> = std::mem::take(&mut self.routes).into_iter().collect();
            routes.sort_by_key(|(_, counts)| Reverse(counts.total));
            self.routes = routes.into_iter().take(ROUTES_MAX).collect();
        }
    }
}

impl RecentTraffic {
    /// Appends the responses of one interval.
    pub fn push(&mut self, mut interval: TrafficCounts) {
        self.count += 1;
        self.intervals.retain(|(number, _)| self.count - number < BASELINE_AGE_MAX);
        if interval.routing.total > 0 || !interval.routes.is_empty() {
            interval.retain_busiest();
            self.intervals.push_back((self.count, interval));
        }
        if self.intervals.len() > BASELINE_INTERVALS {
            self.intervals.pop_front();
        }
    }

    /// Returns the responses that represent the present behaviour of each route. `latest` is the
    /// interval that has not ended yet.
    #[must_use]
    pub fn baseline(&self, latest: &TrafficCounts) -> TrafficCounts {
        let intervals = || self.intervals.iter().map(|(_, interval)| interval).chain([latest]);
        let mut series: BTreeMap<&Arc<str>, Vec<ResponseCounts>> = BTreeMap::new();
        for (route, counts) in intervals().flat_map(|interval| &interval.routes) {
            series.entry(route).or_default().push(*counts);
        }
        let routing: Vec<_> = intervals().map(|interval| interval.routing).collect();
        let routes = series.into_iter().map(|(route, series)| (route.clone(), since_last_shift(&series)));
        let mut baseline = TrafficCounts {
            routes: routes.collect(),
            routing: since_last_shift(&routing),
            ..TrafficCounts::default()
        };
        baseline.retain_busiest();
        baseline
    }
}

/// Sums a series from its last significant shift of an error share. An average over the whole series would
/// dilute an outage that began shortly before a change, and the change would then be blamed for the outage.
fn since_last_shift(series: &[ResponseCounts]) -> ResponseCounts {
    let all: ResponseCounts = series.iter().sum();
    // Every position is a candidate, so the best position needs more evidence than a single test does.
    let mut best = SIGNIFICANT_EVIDENCE + (series.len().max(1) as f64).ln();
    let (mut earlier, mut shift) = (ResponseCounts::default(), None);
    for position in 1..series.len() {
        earlier.add(&series[position - 1]);
        let evidence = evidence_of_difference(&earlier, &all.without(&earlier));
        if evidence > best {
            (best, shift) = (evidence, Some(position));
        }
    }
    shift.map_or(all, |position| since_last_shift(&series[position..]))
}

impl ChangeScope {
    /// Returns the significant increases of errors from `before` to `after`.
    #[must_use]
    pub fn find_jumps(&self, before: &TrafficCounts, after: &TrafficCounts) -> Vec<ErrorJump> {
        let rematched: ResponseCounts =
            self.rematched.iter().filter_map(|route| before.routes.get(route.as_str())).sum();
        let of_route = |(route, new): (&Arc<str>, &ResponseCounts)| {
            let figures =
                match before.routes.get(route).filter(|old| old.total > 0 || !route.ends_with(LOGINS_SUFFIX))
                {
                    // Logins are rare, so a few successful ones are a weaker baseline than the assumption that logins work.
                    Some(old) if route.ends_with(LOGINS_SUFFIX) && old.errors(ErrorClass::Server) == 0 => {
                        describe_jump(old, new).or_else(|| describe_failing_logins(new))
                    }
                    Some(old) => describe_jump(old, new),
                    // The route may have been dropped from the baseline, so its earlier errors are unknown.
                    None if before.routes.len() >= ROUTES_MAX => None,
                    // A new route probably receives the requests of the routes that it replaces.
                    None if rematched.total > 0 && !route.ends_with(LOGINS_SUFFIX) => {
                        describe_jump(&rematched, new)
                    }
                    None => describe_failing_new_traffic(new)
                        .or_else(|| describe_jump(&ResponseCounts::default(), new)),
                }?;
            Some(ErrorJump { route: Some(route.clone()), reason: format!("route `{route}`: {figures}") })
        };
        let lost = lost_requests(&rematched, &before.routing, &after.routing);
        self.routes_in(after)
            .filter_map(of_route)
            .chain(lost)
            .chain(self.misrouted_requests(&rematched, before, after))
            .collect()
    }

    /// Detects that the requests of the `rematched` routes now fail at another route, such as one that catches all requests. That
    /// route may always have failed, and may belong to another part, so it is compared together with the routes that it replaces.
    fn misrouted_requests(
        &self,
        rematched: &ResponseCounts,
        before: &TrafficCounts,
        after: &TrafficCounts,
    ) -> Option<ErrorJump> {
        let remaining: ResponseCounts =
            self.rematched.iter().filter_map(|route| after.routes.get(route.as_str())).sum();
        let scale = after.routing.total as f64 / before.routing.total.max(1) as f64;
        let expected = rematched.total as f64 * scale;
        let lost = expected - remaining.total as f64;
        if lost <= expected / 2.0 {
            return None;
        }
        after.routes.iter().filter(|(route, _)| !self.rematched.contains(&***route)).find_map(
            |(route, new)| {
                let old = before.routes.get(route).copied().unwrap_or_default();
                // Only a gain of about the lost number of requests suggests that they are the same requests.
                let gained = new.total as f64 - old.total as f64 * scale;
                let [old, new]: [ResponseCounts; 2] =
                    [[rematched, &old], [&remaining, new]].map(|group| group.into_iter().sum());
                let figures = describe_more_errors(&old, &new)
                    .filter(|_| (lost / 2.0..=lost * 2.0).contains(&gained))?;
                Some(ErrorJump {
                    route: None,
                    reason: format!(
                        "the requests of the changed routes now go to route `{route}`: {figures}"
                    ),
                })
            },
        )
    }

    /// Returns whether a watch should last longer, because many of a route's requests have no response yet.
    pub(super) fn awaits_responses(&self, after: &TrafficCounts) -> bool {
        let has_backlog =
            |counts| suspicious_backlog(&ResponseCounts::default(), counts, UNANSWERED_TOLERANCE).is_some();
        self.routes_in(after).any(|(_, counts)| has_backlog(counts))
    }

    /// Describes the responses of all judged routes together, before and after the change.
    #[must_use]
    pub fn summarize(&self, before: &TrafficCounts, after: &TrafficCounts) -> String {
        let [old, new]: [ResponseCounts; 2] =
            [before, after].map(|traffic| self.routes_in(traffic).map(|(_, counts)| counts).sum());
        let is_shown =
            |class: &ErrorClass| *class == ErrorClass::Server || old.errors(*class) + new.errors(*class) > 0;
        let describe = |class: ErrorClass| {
            format!("{} {} → {}", class.name(), percent(old.share(class)), percent(new.share(class)))
        };
        let mut shares: Vec<_> = ErrorClass::BY_SEVERITY.into_iter().filter(is_shown).map(describe).collect();
        let [was_unanswered, is_unanswered] = [&old, &new].map(unanswered_share);
        if was_unanswered + is_unanswered > 0.0 {
            shares.push(format!("unanswered {} → {}", percent(was_unanswered), percent(is_unanswered)));
        }
        let backlog = suspicious_backlog(&ResponseCounts::default(), &new, UNANSWERED_TOLERANCE);
        shares.extend(
            (new.total == 0).then(|| "nothing was measured, so check the change yourself".to_owned()),
        );
        shares.extend(backlog.map(|count| format!("{count} requests still wait for a response")));
        format!("{} requests before, {} after: {}", old.total, new.total, shares.join(", "))
    }

    pub(super) fn routes_in<'a>(
        &self,
        traffic: &'a TrafficCounts,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a ResponseCounts)> {
        traffic.routes.iter().filter(|(route, _)| {
            let route = route.strip_suffix(LOGINS_SUFFIX).unwrap_or(route);
            self.routes.as_ref().is_none_or(|own| own.contains(route)) && !self.ignored.contains(route)
        })
    }
}

pub(super) fn unanswered_share(counts: &ResponseCounts) -> f64 {
    let waits = counts.waits.beyond(WAIT_THRESHOLDS[0]);
    Proportion { count: waits.unanswered, total: waits.sample_size }.share()
}

fn describe_jump(old: &ResponseCounts, new: &ResponseCounts) -> Option<String> {
    describe_more_errors(old, new).or_else(|| {
        // Quick server errors may have hidden that a route's requests are long.
        let hang = find_hang(old, new, UNANSWERED_TOLERANCE + old.share(ErrorClass::Server))?;
        Some(format!("{} rose from {} requests to {}", hang.name(), hang.old, hang.new))
    })
}

fn find_hang(old: &ResponseCounts, new: &ResponseCounts, tolerance: f64) -> Option<Hang> {
    Hang::find(old, new, |new, old, wait| {
        // A baseline has no waiting times if the route had no requests, or if the cache answered them all.
        let (old, tolerance) = if old.total > 0 {
            (old, tolerance)
        } else {
            (Proportion { count: 0, total: ASSUMED_REQUESTS }, NEW_TRAFFIC_TOLERANCE)
        };
        let larger = IMPATIENCE_TOLERANCES.iter().find(|(limit, _)| wait < *limit);
        new.clearly_exceeds(old, larger.map_or(tolerance, |(_, larger)| larger.max(tolerance)))
    })
}

fn describe_more_errors(old: &ResponseCounts, new: &ResponseCounts) -> Option<String> {
    let has_jumped =
        |class: &ErrorClass| is_clearly_worse(old, new, *class, tolerance(*class, SERVER_ERROR_TOLERANCE));
    let class = ErrorClass::BY_SEVERITY.into_iter().find(has_jumped)?;
    // The repair of an outage brings back the client errors that the outage has hidden.
    let all_errors = |counts: &ResponseCounts| {
        ErrorClass::BY_SEVERITY.into_iter().map(|class| counts.share(class)).sum::<f64>()
    };
    if class != ErrorClass::Server && all_errors(new) <= all_errors(old) {
        return None;
    }
    Some(format!(
        "{} rose from {} requests to {}",
        class.name(),
        share_of_total(old, class),
        share_of_total(new, class)
    ))
}

fn describe_failing_logins(new: &ResponseCounts) -> Option<String> {
    let failed = Proportion { count: new.errors(ErrorClass::Server), total: new.total };
    let is_failing =
        failed.clearly_exceeds(Proportion { count: 0, total: ASSUMED_REQUESTS }, NEW_TRAFFIC_TOLERANCE);
    is_failing.then(|| format!("5xx in {failed} requests, and in none before"))
}

fn describe_failing_new_traffic(new: &ResponseCounts) -> Option<String> {
    let mut assumed = ResponseCounts::default();
    assumed.record(200, ASSUMED_REQUESTS);
    let class = ErrorClass::BY_SEVERITY
        .into_iter()
        .find(|class| is_clearly_worse(&assumed, new, *class, NEW_TRAFFIC_TOLERANCE))?;
    Some(format!(
        "{} in {} requests, and it had no requests before",
        class.name(),
        share_of_total(new, class)
    ))
}

/// Detects that the requests of the `rematched` routes match no route any more. Without such routes, the
/// change cannot be the cause of unmatched requests.
fn lost_requests(
    rematched: &ResponseCounts,
    old: &ResponseCounts,
    new: &ResponseCounts,
) -> Option<ErrorJump> {
    let class = ErrorClass::NotFound;
    let affected = (rematched.total as f64 / old.total.max(1) as f64).min(1.0);
    (rematched.total > 0 && is_clearly_worse(old, new, class, affected * CLIENT_ERROR_TOLERANCE)).then(|| {
        let (old, new) = (share_of_total(old, class), share_of_total(new, class));
        ErrorJump {
            route: None,
            reason: format!("requests without a route (404) rose from {old} requests to {new}"),
        }
    })
}
