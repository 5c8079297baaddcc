//! Remembers the routes, listeners and server names that were served while the nodes' memory was full, so that they can return after a
//! brief absence.
//!
//! Entries disappear for example while their Gateway's Secret is recreated, or until a typo is corrected. The objects that wait for memory
//! would otherwise take their place.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use serde_json::Value;

use super::served::{EntryId, ServedEntries, bytes_of_route, labels_of, match_of};

/// For this time after an entry is removed, the objects that wait for memory may not use the memory of that entry.
pub(crate) const HOLD_TIME: Duration = Duration::from_secs(600);

/// The remembered matches and names are dropped beyond this number, which exceeds the number of entries that fit into a part.
const REMEMBERED_MAX: usize = 100_000;

/// The largest recent size of an entry.
struct LargestSize {
    bytes: usize,
    routes: usize,
    /// When the active part last had this size.
    seen_at: Instant,
}

#[derive(Default)]
pub(crate) struct RecentEntries {
    largest: HashMap<EntryId, LargestSize>,
    /// The number of bytes by which each active entry is smaller than its largest recent size.
    held_bytes: HashMap<EntryId, usize>,
    /// The routes that last had each match. Matches are remembered beyond the hold time, so that their routes can still return within the
    /// overdraft of their namespace.
    matches: HashMap<String, EntryId>,
    /// The entries that have been served, which are remembered for the same reason.
    entries: HashSet<EntryId>,
}

impl RecentEntries {
    /// Records the entries of the active part.
    pub fn record(&mut self, served: &ServedEntries, now: Instant) {
        if self.matches.len().max(self.entries.len()) > REMEMBERED_MAX {
            self.matches.clear();
            self.entries.clear();
        }
        for (route_match, (routes, bytes)) in &served.matches {
            // A route that has moved to another object has taken its memory with it.
            if let Some(previous) = self.matches.insert(route_match.clone(), routes.clone())
                && previous != *routes
                && let Some(largest) = self.largest.get_mut(&previous)
            {
                largest.bytes = largest.bytes.saturating_sub(*bytes);
                largest.routes = largest.routes.saturating_sub(1);
            }
        }
        self.entries.extend(served.bytes.keys().cloned());
        let active_bytes = |id: &EntryId| served.bytes.get(id).copied().unwrap_or_default();
        self.largest.retain(|id, size| size.bytes > active_bytes(id) && now < size.seen_at + HOLD_TIME);
        let held = self.largest.iter().map(|(id, size)| (id.clone(), size.bytes - active_bytes(id)));
        self.held_bytes = held.collect();
        for (id, bytes) in &served.bytes {
            let size = LargestSize { bytes: *bytes, routes: served.route_count(id), seen_at: now };
            self.largest.entry(id.clone()).or_insert(size);
        }
    }

    pub(super) fn has_match_of(&self, route: &Value) -> bool {
        self.matches.contains_key(&match_of(route))
    }

    pub(super) fn contains(&self, id: &EntryId) -> bool {
        self.entries.contains(id)
    }

    /// Returns the number of bytes that are held for the object with these `routes`. A route that `served` lacks also brings along the
    /// memory that is held for it under the object's previous name.
    pub(super) fn held_bytes_of_routes(&self, routes: &[&Value], served: &ServedEntries) -> usize {
        if self.held_bytes.is_empty() {
            return 0;
        }
        let own = labels_of(routes);
        let is_renamed = |route: &&&Value| {
            let previous = self.matches.get(&match_of(route));
            previous.is_some_and(|id| !own.contains(id) && self.held_bytes.contains_key(id))
                && !served.has_match_of(route)
        };
        let renamed_bytes: usize = routes.iter().filter(is_renamed).map(|route| bytes_of_route(route)).sum();
        self.held_bytes_of(&own) + renamed_bytes
    }

    /// Returns the number of routes that an object has lost recently, and whose matches are not among its `routes`. The routes of a
    /// renamed Gateway, for example, return with other listeners.
    pub(super) fn missing_route_count(&self, routes: &[&Value], served: &ServedEntries) -> usize {
        let lost_of =
            |id: &EntryId| Some(self.largest.get(id)?.routes.saturating_sub(served.route_count(id)));
        let lost: usize = labels_of(routes).iter().filter_map(lost_of).sum();
        let returning = routes.iter().filter(|route| self.has_match_of(route) && !served.has_match_of(route));
        lost - returning.take(lost).count()
    }

    pub(super) fn held_bytes_of<'a>(&self, ids: impl IntoIterator<Item = &'a EntryId>) -> usize {
        ids.into_iter().filter_map(|id| self.held_bytes.get(id)).sum()
    }

    /// Returns the size of an active entry, together with the memory that is held for it.
    pub(super) fn occupied_bytes_of(&self, id: &EntryId, served: &ServedEntries) -> usize {
        served.bytes.get(id).unwrap_or(&0) + self.held_bytes_of([id])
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
        let (mut recent, start, bytes) = (RecentEntries::default(), Instant::now(), route.to_string().len());
        for (served, half_times, held) in
            [(&with, 0, 0), (&without, 1, bytes), (&with, 2, 0), (&without, 3, bytes), (&without, 4, 0)]
        {
            recent.record(served, start + HOLD_TIME / 2 * half_times);
            assert_eq!(
                (recent.held_bytes_of_routes(&[&route], served), recent.total_held_bytes()),
                (held, held),
                "{half_times}"
            );
        }
    }

    #[test]
    fn a_renamed_route_takes_the_memory_that_is_held_for_its_previous_name() {
        let [old, new] = ["old", "new"].map(|name| json!({ "name": format!("k8s.shop.{name}.0123") }));
        let (mut recent, now, nothing) = (RecentEntries::default(), Instant::now(), ServedEntries::default());
        recent.record(&ServedEntries::of(&json!({ "routes": [old] })), now);
        recent.record(&nothing, now);
        assert_eq!(recent.held_bytes_of_routes(&[&new], &nothing), new.to_string().len());
        recent.record(&ServedEntries::of(&json!({ "routes": [new] })), now);
        assert_eq!(recent.total_held_bytes(), 0);
    }
}
