//! Preserves the precedence of host names on a listener whose own host name is narrower than those of some routes.
//!
//! On the listener for `admin.example.com`, a route for `*.example.com` and a route for `admin.example.com` become gogate routes with
//! the same host. The Gateway API prescribes that the second route wins, whatever the paths and ages. It therefore gets a higher
//! [`Tier`]. The first route stays complete, so that its policies still apply if the second route is invalid or postponed.
//!
//! A route without host names competes by its paths with both. Each of its matches joins the highest tier that would otherwise take the
//! match's requests. A route for other paths therefore does not change the order, and neither does another listener.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use gogate_config::spec::MatchSpec;

use super::{
    hostnames::{covers, specificity},
    matches::{is_catch_all, matches_of_rule, translate_match},
    rules::has_shared_policies,
};
use crate::{
    part::{
        Tier,
        values::{covers_conditions, literal_start},
    },
    resources::{
        object::Object,
        routes::{Match, Route},
    },
};

/// The node's port and the host name of a listener.
type Place<'a> = (u16, &'a str);

/// The routes for the host name of each listener.
#[derive(Default)]
pub(super) struct RoutesByHost<'a>(HashMap<Place<'a>, HostRoutes<'a>>);

#[derive(Default)]
struct HostRoutes<'a> {
    /// The routes with host names, by the specificity of the name by which they select the host.
    named: BTreeMap<u64, TierRoutes<'a>>,
    unnamed: Vec<&'a Object<Route>>,
}

#[derive(Default)]
struct TierRoutes<'a> {
    routes: Vec<&'a Object<Route>>,
    /// The valid matches, by their path, their prefix or their expression.
    matches: OnceCell<HashMap<String, Vec<MatchSpec>>>,
}

/// The tiers of each route at the hosts that have several, by the revision of the route.
pub(super) struct NamedHosts<'a>(HashMap<u64, BTreeMap<Place<'a>, RouteTiers>>);

/// The tiers of one route at one host.
#[derive(Hash)]
pub(super) struct RouteTiers {
    /// The tier of all matches that `by_match` lacks.
    tier: Tier,
    /// The tiers of a route without host names, by the indexes of the rule and of its match.
    by_match: Vec<Vec<Tier>>,
    highest_of_host: Tier,
}

impl RouteTiers {
    pub fn of_match(&self, rule_index: usize, match_index: usize) -> Tier {
        self.by_match.get(rule_index).map_or(self.tier, |of_rule| of_rule[match_index])
    }

    pub fn all(&self) -> BTreeSet<Tier> {
        self.by_match.iter().flatten().copied().chain(self.by_match.is_empty().then_some(self.tier)).collect()
    }

    /// Returns whether another route names the host more specifically. This applies to a TLSRoute, which has only one match.
    pub fn is_outranked(&self) -> bool {
        self.of_match(0, 0) < self.highest_of_host
    }
}

fn matches_of<'a>(routes: &[&'a Object<Route>]) -> impl Iterator<Item = &'a Match> {
    routes.iter().flat_map(|route| &route.spec.rules).flat_map(matches_of_rule)
}

fn path_of(MatchSpec { path, path_prefix, path_regex, .. }: &MatchSpec) -> &str {
    path.as_deref().or(path_prefix.as_deref()).or(path_regex.as_deref()).unwrap_or_default()
}

impl TierRoutes<'_> {
    /// Returns whether one of these routes would receive all requests of a match from a lower tier. If the match `is_protected`, any of its
    /// requests is enough.
    fn would_take(&self, own: &MatchSpec, is_protected: bool) -> bool {
        if is_protected && (own.path.is_some() || own.path_regex.is_some()) {
            return true;
        }
        let by_path = self.matches.get_or_init(|| {
            let mut by_path = HashMap::<_, Vec<_>>::new();
            for (conditions, _) in matches_of(&self.routes).filter_map(|source| translate_match(source).ok())
            {
                by_path.entry(path_of(&conditions).to_owned()).or_default().push(conditions);
            }
            by_path
        });
        let at = |path: &str| by_path.get(path).into_iter().flatten();
        let beginning = own.path_regex.as_deref().map_or_else(|| path_of(own).to_owned(), literal_start);
        let shorter = beginning.match_indices('/').flat_map(|(end, _)| at(&beginning[..end]));
        let is_prefix = |other: &&MatchSpec| other.path.is_none() && other.path_regex.is_none();
        let is_equal = |other: &&MatchSpec| (&other.path, &other.path_regex) == (&own.path, &own.path_regex);
        let same = at(path_of(own)).filter(|other| is_prefix(other) || is_equal(other));
        shorter.filter(is_prefix).chain(same).any(|other| is_protected || covers_conditions(other, own))
    }
}

impl<'a> HostRoutes<'a> {
    /// Returns the tiers of each route, or nothing if the host has only one tier.
    fn tiers(&self, host: &str) -> Vec<(&'a Object<Route>, RouteTiers)> {
        // The catch-all of a route that names the host precedes a catch-all without host names, which is usually a default page.
        let has_catch_all = |routes: &[&Object<Route>]| matches_of(routes).any(is_catch_all);
        let needs_default_tier = self.named.len() == 1
            && has_catch_all(&self.unnamed)
            && self.named.get(&specificity(host)).is_some_and(|exact| has_catch_all(&exact.routes));
        let first = usize::from(needs_default_tier);
        if first + self.named.len() <= 1 {
            return Vec::new();
        }
        let tiers = Vec::from_iter((first..).map(Tier::above).zip(&self.named));
        let highest_of_host = Tier::above(first + self.named.len() - 1);
        let tier_of_match = |source: &Match, is_protected: bool| {
            let (own, _) = translate_match(source).ok()?;
            let takes_requests =
                |(own_specificity, routes): (&u64, &TierRoutes<'_>)| match is_catch_all(source) {
                    true => *own_specificity != specificity(host) && has_catch_all(&routes.routes),
                    false => routes.would_take(&own, is_protected),
                };
            tiers.iter().rev().find(|(_, named)| takes_requests(*named)).map(|(tier, _)| *tier)
        };
        let named = tiers.iter().flat_map(|&(tier, (_, own))| {
            own.routes
                .iter()
                .map(move |route| (*route, RouteTiers { tier, by_match: Vec::new(), highest_of_host }))
        });
        let unnamed = self.unnamed.iter().map(|&route| {
            let of_rule = |rule| {
                let is_protected = has_shared_policies(route, rule);
                Vec::from_iter(
                    matches_of_rule(rule)
                        .iter()
                        .map(|source| tier_of_match(source, is_protected).unwrap_or_default()),
                )
            };
            let by_match = route.spec.rules.iter().map(of_rule).collect();
            (route, RouteTiers { tier: Tier::default(), by_match, highest_of_host })
        });
        named.chain(unnamed).collect()
    }
}

impl<'a> RoutesByHost<'a> {
    /// Records that `route` is attached to a working listener with the host name `host`.
    pub fn add(&mut self, route: &'a Object<Route>, node_port: u16, host: &'a str) {
        let names = &route.spec.hostnames;
        let own = names.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max();
        if host.is_empty() || own.is_none() && !names.is_empty() {
            return;
        }
        let HostRoutes { named, unnamed } = self.0.entry((node_port, host)).or_default();
        own.map_or(unnamed, |own| &mut named.entry(own).or_default().routes).push(route);
    }

    pub fn into_tiers(self) -> NamedHosts<'a> {
        let mut by_revision = HashMap::<_, BTreeMap<_, _>>::new();
        for (place @ (_, host), routes) in self.0 {
            for (route, tiers) in routes.tiers(host) {
                by_revision.entry(route.revision).or_default().insert(place, tiers);
            }
        }
        NamedHosts(by_revision)
    }
}

impl<'a> NamedHosts<'a> {
    /// Returns the inputs that the other routes add to the translation of `route`.
    pub fn inputs_of(&self, route: &Object<Route>) -> Option<&BTreeMap<Place<'a>, RouteTiers>> {
        self.0.get(&route.revision)
    }

    pub fn tiers_at(&self, route: &Object<Route>, node_port: u16, host: &'a str) -> &RouteTiers {
        static LOWEST: RouteTiers =
            RouteTiers { tier: Tier::LOWEST, by_match: Vec::new(), highest_of_host: Tier::LOWEST };
        self.inputs_of(route).and_then(|all| all.get(&(node_port, host))).unwrap_or(&LOWEST)
    }
}
