//! Remembers the routes that were served while the nodes' memory was full, so that they can return after a brief absence.
//!
//! Routes disappear for example while their Gateway's Secret is recreated, or until a typo is corrected. The objects that wait for memory
//! would otherwise take their place.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use serde_json::Value;

use super::served::{ServedEntries, labels_of, match_of};

/// For this time after a route is removed, the objects that wait for memory may not use the memory of that route.
pub(crate) const HOLD_TIME: Duration = Duration::from_secs(600);

/// The remembered matches are dropped beyond this number, which exceeds the number of routes that fit into a part.
const MATCHES_MAX: usize = 100_000;

#[derive(Default)]
pub(crate) struct RecentRoutes {
    /// The largest recent size of the routes with each label, and when the active part last had that size.
    largest: HashMap<String, (usize, Instant)>,
    /// The number of bytes by which the active routes of each label are smaller than that.
    held_bytes: HashMap<String, usize>,
    /// The matches are remembered beyond the hold time. Their routes can then still return within the overdraft of their namespace.
    matches: HashSet<String>,
}

impl RecentRoutes {
    /// Records the routes of the active part.
    pub fn record(&mut self, served: &ServedEntries, now: Instant) {
        if self.matches.len() > MATCHES_MAX {
            self.matches.clear();
        }
        self.matches.extend(served.matches.iter().cloned());
        let active = &served.bytes_by_label;
        let active_bytes = |label: &String| active.get(label).copied().unwrap_or_default();
        self.largest
            .retain(|label, (bytes, seen_at)| *bytes > active_bytes(label) && now < *seen_at + HOLD_TIME);
        let held =
            self.largest.iter().map(|(label, (bytes, _))| (label.clone(), bytes - active_bytes(label)));
        self.held_bytes = held.collect();
        for (label, bytes) in active {
            self.largest.entry(label.clone()).or_insert((*bytes, now));
        }
    }

    pub(super) fn has_match_of(&self, route: &Value) -> bool {
        self.matches.contains(&match_of(route))
    }

    /// Returns the number of bytes that are held for the object with these `routes`.
    pub(super) fn held_bytes_for(&self, routes: &[&Value]) -> usize {
        labels_of(routes).into_iter().filter_map(|label| self.held_bytes.get(label)).sum()
    }

    pub(super) fn total_held_bytes(&self) -> usize {
        self.held_bytes.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_memory_of_a_removed_route_is_held_until_it_returns_or_the_hold_time_ends() {
        let route = json!({ "name": "k8s.shop.web.0123" });
        let (with, without) = (ServedEntries::of(&json!({ "routes": [route] })), ServedEntries::default());
        let (mut recent, start, bytes) = (RecentRoutes::default(), Instant::now(), route.to_string().len());
        for (served, half_times, held) in
            [(&with, 0, 0), (&without, 1, bytes), (&with, 2, 0), (&without, 3, bytes), (&without, 4, 0)]
        {
            recent.record(served, start + HOLD_TIME / 2 * half_times);
            assert_eq!(
                (recent.held_bytes_for(&[&route]), recent.total_held_bytes()),
                (held, held),
                "{half_times}"
            );
        }
    }
}
