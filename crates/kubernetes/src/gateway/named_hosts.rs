//! Preserves the precedence of host names on a listener whose own host name is narrower than those of some routes.
//!
//! On the listener for `admin.example.com`, a route for `*.example.com` and a route for `admin.example.com` become gogate routes with
//! the same host. The Gateway API prescribes that the second route wins, whatever the paths and ages. It therefore gets a higher
//! [`Tier`]. The first route stays complete, so that its policies still apply if the second route is invalid or postponed.
//!
//! A route without host names competes by its paths with both, which no single tier can express. Its matches are in the highest tier, and
//! exclude the matches of lower tiers that would precede them by their paths.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use gogate_config::spec::{ExclusionSpec, MatchSpec};

use super::{
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    hostnames::{covers, specificity},
    matches::{beginning_of, is_catch_all, matches_of_rule, overlap, specificity_of},
    precedence::PathRank,
    rules::{is_protected, is_protected_rule},
    shared_hosts::valid_matches,
};
use crate::{
    part::{Tier, values::covers_conditions},
    resources::{object::Object, routes::Route},
};

/// If more wildcard matches precede a match, it moves to the lowest tier, or keeps their requests if it is protected. The other half of the
/// exclusions is for denials.
const PRECEDING_MATCHES_MAX: usize = EXCLUSIONS_MAX / 2;

/// The routes for the host name of each listener, by the node's port and that name.
#[derive(Default)]
pub(super) struct RoutesByHost<'a>(HashMap<(u16, &'a str), HostRoutes<'a>>);

/// The routes of one host, by the specificity of the name by which they select the host. The key is `None` for routes without host names.
type HostRoutes<'a> = BTreeMap<Option<u64>, Vec<&'a Object<Route>>>;

/// The hosts that have several tiers, by the node's port and the host's name.
pub(super) struct NamedHosts<'a>(HashMap<(u16, &'a str), NamedHost<'a>>);

pub(super) struct NamedHost<'a> {
    /// The routes with host names in each tier, beginning with the lowest tier.
    tiers: Vec<Vec<&'a Object<Route>>>,
    /// The tier of each of those routes, by its revision.
    tier_by_revision: HashMap<u64, Tier>,
    unnamed: Vec<&'a Object<Route>>,
    /// The tier of a match that accepts every request, if its route has no host names.
    unnamed_catch_all_tier: Tier,
    /// Whether a route of the highest tier accepts every request, so that the lower tiers receive none.
    hides_lower_tiers: bool,
    /// Whether a route without host names may have to exclude a match of a lower tier.
    needs_exclusions: bool,
    matches: OnceCell<Vec<NamedMatch<'a>>>,
}

/// One valid match of a route with host names.
struct NamedMatch<'a> {
    route: &'a Object<Route>,
    tier: Tier,
    is_protected: bool,
    conditions: MatchSpec,
    rank: PathRank,
    beginning: String,
}

/// One match of a route, at a host with several tiers.
pub(super) struct Contender<'s> {
    pub route: &'s Object<Route>,
    pub conditions: &'s MatchSpec,
    pub rank: PathRank,
    /// The rank among the routes of other namespaces, which is lower for an expression on a shared host.
    pub shared_rank: PathRank,
    pub is_protected: bool,
    pub merges_namespaces: bool,
}

fn has_catch_all(routes: &[&Object<Route>]) -> bool {
    routes.iter().flat_map(|route| &route.spec.rules).flat_map(matches_of_rule).any(is_catch_all)
}

fn has_selective_match(route: &Object<Route>) -> bool {
    !route.spec.rules.iter().flat_map(matches_of_rule).all(is_catch_all)
}

fn has_same_path(one: &MatchSpec, other: &MatchSpec) -> bool {
    (&one.path, &one.path_prefix, &one.path_regex) == (&other.path, &other.path_prefix, &other.path_regex)
}

impl NamedMatch<'_> {
    /// Returns whether this match would receive some requests of `other` if both were in one tier. `beginning` is that of `other`.
    fn precedes(&self, other: &Contender<'_>, beginning: &str) -> bool {
        let is_foreign = !other.merges_namespaces && self.route.namespace() != other.route.namespace();
        let is_older = self.route.seniority() < other.route.seniority();
        // An expression competes with the older routes of another namespace as a prefix with its literal beginning would.
        let own_rank = match self.rank {
            PathRank::Regex if is_foreign && !is_older => {
                PathRank::Prefix(self.beginning.trim_end_matches('/').len())
            }
            rank => rank,
        };
        let is_same_path = has_same_path(&self.conditions, other.conditions);
        let order = |rank: PathRank, conditions: &MatchSpec, is_older: bool| {
            (rank.value(), is_same_path.then(|| specificity_of(conditions)), is_older)
        };
        let other_rank = if is_foreign { other.shared_rank } else { other.rank };
        overlap(&self.beginning, beginning)
            && order(own_rank, &self.conditions, is_older) > order(other_rank, other.conditions, !is_older)
    }
}

impl<'a> NamedHost<'a> {
    /// Returns `None` if the routes of `host` need only one tier.
    fn new(host: &str, mut routes: HostRoutes<'a>) -> Option<Self> {
        let unnamed = routes.remove(&None).unwrap_or_default();
        let is_host_named = routes.contains_key(&Some(specificity(host)));
        let mut tiers = Vec::from_iter(routes.into_values());
        // The catch-all of a route that names the host precedes a catch-all without host names, which is usually a default page.
        if tiers.len() == 1 && is_host_named && has_catch_all(&unnamed) && has_catch_all(&tiers[0]) {
            tiers.insert(0, Vec::new());
        }
        let (highest, lower) = tiers.split_last().filter(|(_, lower)| !lower.is_empty())?;
        let wildcards = &tiers[..tiers.len() - usize::from(is_host_named)];
        let numbered = tiers.iter().enumerate();
        Some(Self {
            tier_by_revision: numbered
                .flat_map(|(index, routes)| {
                    routes.iter().map(move |route| (route.revision, Tier::above(index)))
                })
                .collect(),
            unnamed_catch_all_tier: Tier::above(
                wildcards.iter().rposition(|own| has_catch_all(own)).unwrap_or(0),
            ),
            hides_lower_tiers: has_catch_all(highest),
            needs_exclusions: !has_catch_all(highest)
                || lower.iter().flatten().any(|route| is_protected(route)),
            matches: OnceCell::new(),
            unnamed,
            tiers,
        })
    }

    fn highest_tier(&self) -> Tier {
        Tier::above(self.tiers.len() - 1)
    }

    fn matches(&self) -> &[NamedMatch<'a>] {
        self.matches.get_or_init(|| {
            let of_route = |&route: &&'a Object<Route>| {
                let tier = self.tier_by_revision[&route.revision];
                route.spec.rules.iter().flat_map(move |rule| {
                    valid_matches(rule).map(move |(_, conditions, rank)| NamedMatch {
                        route,
                        tier,
                        is_protected: is_protected_rule(route, rule),
                        beginning: beginning_of(&conditions),
                        conditions,
                        rank,
                    })
                })
            };
            self.tiers.iter().flatten().flat_map(of_route).collect()
        })
    }

    /// Returns the tier of a match, and the requests that the match leaves to lower tiers.
    pub fn place(&self, own: &Contender<'_>) -> (Tier, Vec<ExclusionSpec>) {
        let highest = self.highest_tier();
        if let Some(tier) = self.tier_by_revision.get(&own.route.revision) {
            return (*tier, Vec::new());
        } else if *own.conditions == MatchSpec::default() {
            return (self.unnamed_catch_all_tier, Vec::new());
        } else if !self.needs_exclusions {
            return (highest, Vec::new());
        }
        let beginning = beginning_of(own.conditions);
        let preceding = self.matches().iter().filter(|other| other.precedes(own, &beginning));
        let (mut lower, equal): (Vec<_>, Vec<_>) = preceding.partition(|other| other.tier < highest);
        lower.retain(|other| !self.may_divert(other, own, &beginning));
        lower.sort_by_key(|other| !other.is_protected);
        let covers = |other: &&NamedMatch<'_>| {
            has_same_path(&other.conditions, own.conditions)
                && covers_conditions(&other.conditions, own.conditions)
        };
        // An exclusion would move the match ahead of an older one that is otherwise equal.
        if equal.iter().any(covers) {
            (highest, Vec::new())
        } else if lower.len() > PRECEDING_MATCHES_MAX && !own.is_protected || lower.iter().any(covers) {
            (Tier::default(), Vec::new())
        } else {
            (
                highest,
                lower
                    .iter()
                    .take(PRECEDING_MATCHES_MAX)
                    .map(|other| exclusion_of(&other.conditions))
                    .collect(),
            )
        }
    }

    /// Returns whether the requests that `own` leaves to the match `lower` would reach a higher tier instead. If that affects only some of
    /// these requests, it counts only if they would lose their protection. An open match always leaves the requests of a protected rule.
    /// `beginning` is that of `own`.
    fn may_divert(&self, lower: &NamedMatch<'_>, own: &Contender<'_>, beginning: &str) -> bool {
        if lower.is_protected && !own.is_protected {
            return false;
        }
        let common = if beginning.len() > lower.beginning.len() { beginning } else { &lower.beginning };
        let loses_protection = own.is_protected && !lower.is_protected;
        let takes_all = |other: &NamedMatch<'_>| {
            let rest = common.strip_prefix(other.beginning.trim_end_matches('/'));
            other.conditions.path.is_none()
                && other.conditions.path_regex.is_none()
                && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
                && [own.conditions, &lower.conditions]
                    .iter()
                    .any(|narrow| covers_conditions(&other.conditions, narrow))
        };
        let mut higher = self.matches().iter().filter(|other| other.tier > lower.tier);
        // A match that precedes `own` receives its requests with or without the exclusion.
        higher.any(|other| {
            takes_all(other)
                || loses_protection && overlap(&other.beginning, common) && !other.precedes(own, beginning)
        })
    }

    /// Returns the group of routes with which the expressions of `route` share the host. The routes with host names form one group for
    /// each tier, and a further group has all routes.
    pub fn sharing_group_of(&self, route: &Object<Route>) -> Tier {
        self.tier_by_revision.get(&route.revision).copied().unwrap_or(Tier::HIGHEST)
    }

    /// Returns the [groups](Self::sharing_group_of) whose expressions compete with `route`.
    pub fn sharing_groups_with(&self, route: &Object<Route>) -> Vec<Tier> {
        let own = self.tier_by_revision.get(&route.revision);
        let is_hidden = own.is_none() && self.hides_lower_tiers && !has_selective_match(route);
        let tiers = (0..self.tiers.len() - usize::from(is_hidden)).map(Tier::above);
        tiers.filter(|tier| own.is_none_or(|own| own == tier)).chain([Tier::HIGHEST]).collect()
    }

    /// Returns whether another route names the host more specifically than the TLSRoute `route` does.
    pub fn outranks(&self, route: &Object<Route>) -> bool {
        *self.tier_by_revision.get(&route.revision).unwrap_or(&self.unnamed_catch_all_tier)
            < self.highest_tier()
    }
}

impl<'a> RoutesByHost<'a> {
    /// Records that `route` is attached to a working listener with the host name `host`.
    pub fn add(&mut self, route: &'a Object<Route>, node_port: u16, host: &'a str) {
        let names = &route.spec.hostnames;
        let own = names.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max();
        if !host.is_empty() && (own.is_some() || names.is_empty()) {
            self.0.entry((node_port, host)).or_default().entry(own).or_default().push(route);
        }
    }

    pub fn into_tiers(self) -> NamedHosts<'a> {
        let hosts = self.0.into_iter();
        NamedHosts(
            hosts.filter_map(|(place, routes)| Some((place, NamedHost::new(place.1, routes)?))).collect(),
        )
    }
}

/// The effect of the other routes of one host on the translation of a route.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum HostInput {
    Named(Tier),
    Unnamed {
        catch_all_tier: Tier,
        highest_tier: Tier,
        /// The number and the highest revision of the routes with host names, if the route may have to exclude some of their matches.
        named_routes: Option<(usize, Option<u64>)>,
    },
}

impl<'a> NamedHosts<'a> {
    /// Returns the inputs that each host adds to the translation of its routes, by the revision of the route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(u16, &'a str, HostInput)>> {
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for (&(node_port, name), host) in &self.0 {
            let state = (host.tier_by_revision.len(), host.tier_by_revision.keys().copied().max());
            let named =
                host.tier_by_revision.iter().map(|(revision, tier)| (*revision, HostInput::Named(*tier)));
            let unnamed = host.unnamed.iter().map(|route| {
                let named_routes = (host.needs_exclusions && has_selective_match(route)).then_some(state);
                let (catch_all_tier, highest_tier) = (host.unnamed_catch_all_tier, host.highest_tier());
                (route.revision, HostInput::Unnamed { catch_all_tier, highest_tier, named_routes })
            });
            for (revision, input) in named.chain(unnamed) {
                inputs.entry(revision).or_default().insert((node_port, name, input));
            }
        }
        inputs
    }

    /// Returns `None` unless the host has several tiers.
    pub fn get<'s>(&'s self, node_port: u16, host: &'a str) -> Option<&'s NamedHost<'a>> {
        self.0.get(&(node_port, host))
    }
}
