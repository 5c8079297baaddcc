//! Divides the routes of one host into tiers. Every route of a tier precedes all routes of the lower tiers, whatever their paths.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use gogate_config::{path_regex, spec::MatchSpec};

use super::{
    output::{OwnedRoute, Part},
    values::covers_conditions,
};
use crate::resources::object::Owner;

/// The number of values of `path_rank` that one tier has.
const RANKS_PER_TIER: u64 = 20_000;

/// The number of raised routes whose `path_rank` keys have about the size that a small namespace may have.
const MANY_RAISED_ROUTES: usize = 3000;

/// A group of the routes of one host. The default is the lowest tier, whose routes have their ordinary ranks.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Tier(u64);

impl Tier {
    /// The gateway accepts a `path_rank` of up to 1,000,000.
    pub const HIGHEST: Self = Self(49);

    /// Returns the tier that has this number of tiers below it.
    pub fn above(lower_tiers: usize) -> Self {
        Self(lower_tiers as u64).min(Self::HIGHEST)
    }

    /// Returns this tier, `highest` and the tiers between them.
    pub fn up_to(self, highest: Self) -> impl Iterator<Item = Self> {
        (self.0..=highest.0).map(Self)
    }

    pub fn of(conditions: &MatchSpec) -> Self {
        Self(conditions.path_rank.unwrap_or_default() / RANKS_PER_TIER)
    }

    /// Returns the `path_rank` for a rank within this tier, or `None` in the lowest tier.
    pub fn raise(self, rank: u64) -> Option<u64> {
        (self.0 > 0).then(|| self.0 * RANKS_PER_TIER + rank)
    }

    pub fn rank_within(path_rank: u64) -> u64 {
        path_rank % RANKS_PER_TIER
    }
}

type Path = [Option<String>; 3];

fn path_of(conditions: &MatchSpec) -> Path {
    [conditions.path.clone(), conditions.path_prefix.clone(), conditions.path_regex.clone()]
}

/// Returns the paths of the routes that the gateway recognizes as hiding a route with these `conditions`.
fn covering_paths(conditions: &MatchSpec) -> Vec<Path> {
    let mut paths = vec![path_of(conditions)];
    if conditions.path.is_none() && conditions.path_prefix.is_none() {
        paths.extend(["/.*", ".*"].map(|regex| [None, None, Some(regex.to_owned())]));
        let prefixes = conditions.path_regex.iter().flat_map(|regex| path_regex::prefixes(regex));
        paths.extend(prefixes.map(|prefix| [None, Some(prefix), None]));
    }
    paths
}

/// Removes the routes all of whose requests a higher tier receives, because the gateway refuses a route that no request reaches.
pub(crate) fn remove_hidden_routes(part: &mut Part) {
    let mut raised = HashMap::<_, HashMap<Path, Vec<_>>>::new();
    for route in &part.routes {
        if let Some(own) = route.spec.r#match.as_ref().filter(|own| Tier::of(own) > Tier::default()) {
            let of_host = raised.entry((route.spec.listeners.clone(), own.host.clone())).or_default();
            of_host.entry(path_of(own)).or_default().push(own.clone());
        }
    }
    if raised.is_empty() {
        return;
    }
    let is_hidden = |route: &Arc<OwnedRoute>| {
        let Some(own) = &route.spec.r#match else { return false };
        let Some(of_host) = raised.get(&(route.spec.listeners.clone(), own.host.clone())) else {
            return false;
        };
        let mut others = covering_paths(own).into_iter().filter_map(|path| of_host.get(&path)).flatten();
        others.any(|other| Tier::of(other) > Tier::of(own) && covers_conditions(other, own))
    };
    part.routes.retain(|route| !is_hidden(route));
}

/// Returns the objects that have a route in the lowest tier of hosts with many raised routes. Such an object enlarges all those routes.
pub(super) fn owners_below_many_routes(part: &Part) -> BTreeSet<&Owner> {
    let (raised, lowest): (Vec<_>, Vec<_>) = (part.routes.iter().filter(|route| !route.is_fallback()))
        .partition(|route| route.spec.r#match.as_ref().is_some_and(|own| Tier::of(own) > Tier::default()));
    let mut counts = HashMap::<_, usize>::new();
    for route in raised {
        *counts.entry((&route.spec.listeners, route.host())).or_default() += 1;
    }
    let mut totals = HashMap::<&Owner, HashMap<_, usize>>::new();
    for route in lowest {
        let place = (&route.spec.listeners, route.host());
        if let Some((owner, count)) = route.owner.as_deref().zip(counts.get(&place)) {
            totals.entry(owner).or_default().insert(place, *count);
        }
    }
    let large =
        totals.into_iter().filter(|(_, by_place)| by_place.values().sum::<usize>() > MANY_RAISED_ROUTES);
    large.map(|(owner, _)| owner).collect()
}
