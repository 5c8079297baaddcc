//! Recognizes a route in another version of the document, even if the route was renamed or divided.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::conditions::Conditions;
use crate::document::{Document, HostPattern, Route};

/// The routes of another version of the document.
pub(super) struct Counterparts<'a> {
    by_name: HashMap<&'a str, &'a Route>,
    /// The routes whose names the first version lacks, by their exact host.
    unpaired: HashMap<Option<&'a str>, Vec<&'a Route>>,
    conditions: Conditions,
    steps: usize,
}

/// Maximum number of pairs of routes that are examined.
const STEPS_MAX: usize = 20_000_000;

fn exact_host(route: &Route) -> Option<&str> {
    if let HostPattern::Exact(host) = &route.matches.host { Some(host) } else { None }
}

impl<'a> Counterparts<'a> {
    /// Prepares to find the routes of `first` in `other`.
    pub(super) fn new(first: &Document, other: &'a Document) -> Self {
        let names: HashSet<_> = first.routes.iter().map(|route| &route.name).collect();
        let mut unpaired = HashMap::<_, Vec<_>>::new();
        for route in other.routes.iter().filter(|route| !names.contains(&route.name)) {
            unpaired.entry(exact_host(route)).or_default().push(route);
        }
        let by_name = other.routes.iter().map(|route| (route.name.as_str(), route)).collect();
        Self { by_name, unpaired, conditions: Conditions::default(), steps: 0 }
    }

    /// Returns the route of the same name. Unless that route has the same conditions, also returns the routes with other names that have the same conditions,
    /// or else those that have the same action for some of the same requests.
    pub(super) fn of(&mut self, route: &'a Route) -> Vec<&'a Route> {
        let same = self.by_name.get(route.name.as_str()).copied();
        if let Some(same) = same.filter(|same| same.matches == route.matches) {
            return vec![same];
        }
        let candidates: Vec<_> = match exact_host(route) {
            _ if self.is_exhausted() => Vec::new(),
            None => self.unpaired.values().flatten().copied().collect(),
            host => {
                [host, None].iter().filter_map(|host| self.unpaired.get(host)).flatten().copied().collect()
            }
        };
        self.steps += candidates.len();
        let similarity = |other: &Route| {
            (
                other.matches == route.matches,
                other.action == route.action && self.conditions.may_overlap(&other.matches, &route.matches),
            )
        };
        let closest = candidates
            .iter()
            .map(|other| similarity(other))
            .max()
            .filter(|closest| *closest != (false, false));
        candidates.into_iter().filter(|other| Some(similarity(other)) == closest).chain(same).collect()
    }

    /// Returns whether some renamed routes may have been missed, because there are too many to compare.
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > STEPS_MAX
    }
}

/// Returns the names of the routes of `first` that `other` has under no name.
#[must_use]
pub fn routes_missing_from<'a>(first: &'a Document, other: &Document) -> BTreeSet<&'a str> {
    let mut counterparts = Counterparts::new(first, other);
    let mut missing = BTreeSet::new();
    for route in &first.routes {
        if counterparts.of(route).is_empty() {
            missing.insert(route.name.as_str());
        }
    }
    missing
}
