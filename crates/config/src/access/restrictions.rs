//! Finds the routes that are no longer restricted by their `listeners` or by their `match`.

use std::collections::HashSet;

use super::{
    conditions::{Conditions, Intersection, has_exclusions},
    counterparts::Counterparts,
    files::{added_prefix, lists_directories, serves_files, widened_file_keys},
    listeners::{exposure, predecessor, reopened_ports},
    opening::{Loss, Opening, Subject},
    policies::{access_policies, detached_from_listeners, detached_from_route, relaxed_again},
};
use crate::document::{Action, Document, Match, PolicyKind, Route};

/// Maximum number of new routes that are searched for the other half of a divided route. Beyond them, the route counts as restricted.
const SIBLINGS_MAX: usize = 100;

/// Returns the listeners of `new` that `old` has too, each with its old and its new name.
fn common_listeners<'a>(old: &'a Document, new: &'a Document) -> impl Iterator<Item = (&'a str, &'a str)> {
    let http = new.listeners.iter().filter(|(_, listener)| listener.is_http());
    http.filter_map(|(name, listener)| Some((predecessor(old, name, listener)?, name.as_str())))
}

/// Returns the routes that `after` serves on a listener from which `before` has excluded them, or on a new listener that is more
/// exposed than all of their listeners were.
pub(super) fn routes_on_further_listeners(before: &Document, after: &Document) -> Vec<Opening> {
    let added: Vec<_> = after
        .listeners
        .iter()
        .filter(|(name, own)| own.is_http() && predecessor(before, name, own).is_none())
        .collect();
    let restricted: Vec<_> =
        before.routes.iter().filter(|route| !route.listeners.is_empty() || !added.is_empty()).collect();
    if restricted.is_empty() {
        return Vec::new();
    }
    let (listeners, mut successors) =
        (common_listeners(before, after).collect::<Vec<_>>(), Counterparts::new(before, after));
    let is_widened = |old: &Route, new: &Route| {
        let former = before
            .listeners
            .iter()
            .filter(|(name, own)| own.is_http() && old.is_on(name))
            .map(|(_, own)| exposure(own))
            .max();
        listeners.iter().any(|(was, is)| !old.is_on(was) && new.is_on(is))
            || added.iter().any(|(name, own)| new.is_on(name) && Some(exposure(own)) > former)
    };
    let widened =
        restricted.into_iter().filter(|old| successors.of(old).iter().any(|new| is_widened(old, new)));
    let mut openings: Vec<_> =
        widened.map(|old| Opening::new(Subject::Route(old.name.clone()), "listeners", Loss::Reach)).collect();
    openings.extend(successors.is_exhausted().then(Opening::unknown));
    openings
}

/// Returns the restrictions that `active` has gained since `base`, and that `next` lacks.
///
/// Deleting a route or widening its `match` is an ordinary change, and counts only here, where it overwrites another source's change.
#[must_use]
pub fn overwritten_restrictions<'a>(
    base: &'a Document,
    active: &'a Document,
    next: &'a Document,
) -> Vec<Opening> {
    let [mut in_base, mut in_next] = [base, next].map(|other| Counterparts::new(active, other));
    let [base_listeners, next_listeners] =
        [base, next].map(|other| common_listeners(active, other).collect::<Vec<_>>());
    let conditions = Conditions::default();
    let may_exceed = |other: &Match, own: &Match| {
        other != own
            && !Intersection::by_method([other; 2])
                .into_iter()
                .all(|requests| conditions.includes(own, requests))
    };
    // A route that has moved to entirely different requests was replaced, not restricted.
    let is_undone = |old: &Match, own: &Match, new: &Match| {
        may_exceed(old, own)
            && conditions.may_overlap(old, own)
            && [new, &moved_back(new, old, own)]
                .into_iter()
                .any(|new| may_exceed(new, own) && conditions.may_overlap(old, new))
    };
    let known: HashSet<_> = base.routes.iter().map(|route| &route.name).collect();
    let added: Vec<_> =
        active.routes.iter().filter(|route| !known.contains(&route.name)).take(SIBLINGS_MAX).collect();
    let has_listings = next.routes.iter().any(lists_directories);
    let overwritten = |route: &'a Route| {
        let (old, new) = (in_base.of(route), in_next.of(route));
        // A deleted route would come back as `base` has it.
        let is_deleted = new.is_empty();
        let (new, new_listeners) = if is_deleted { (&old, &base_listeners) } else { (&new, &next_listeners) };
        let is_served = |routes: &[&Route], listeners: &[(&str, &str)], name: &str| {
            listeners.iter().any(|(own, other)| *own == name && routes.iter().any(|route| route.is_on(other)))
        };
        let mut excluded = active.listeners.keys().filter(|name| !route.is_on(name));
        let protection = if old.is_empty() && is_deleted {
            let hides_listing =
                has_listings && matches!(&route.action, Action::Files(files) if !files.browse);
            // Beside a route that takes the other requests, a condition selects a variant, such as a preview.
            let is_hidden = has_exclusions(&route.matches)
                && !next.routes.iter().any(|other| {
                    other.matches.host == route.matches.host && other.matches.path == route.matches.path
                });
            protection_of(active, route)
                .or(hides_listing.then_some("browse"))
                .or(is_hidden.then_some("match"))?
        } else if excluded
            .any(|name| is_served(&old, &base_listeners, name) && is_served(new, new_listeners, name))
        {
            "listeners"
        } else if old.iter().any(|old| {
            new.iter().any(|new| is_undone(&old.matches, &route.matches, &new.matches))
                && !is_only_divided(&old.matches, route, &added, &conditions)
        }) || (old.is_empty()
            && new.iter().any(|new| is_undone(&new.matches, &route.matches, &new.matches)))
        {
            "match"
        } else {
            overwritten_setting((base, &old), (active, route), (if is_deleted { base } else { next }, new))?
        };
        Some(Opening::new(
            Subject::Route(route.name.clone()),
            protection,
            if is_deleted { Loss::Deleted } else { Loss::Reach },
        ))
    };
    let mut openings: Vec<_> = active.routes.iter().filter_map(overwritten).collect();
    openings.extend(detached_from_listeners(base, active, next));
    openings.extend(relaxed_again(base, active, next));
    openings.extend(reopened_ports(base, active, next));
    openings.extend((in_base.is_exhausted() || in_next.is_exhausted()).then(Opening::unknown));
    openings
}

/// Returns `new` with the host and the path of `old`, as far as `restricted` has kept them. A route that moves must take its other
/// restrictions along.
fn moved_back(new: &Match, old: &Match, restricted: &Match) -> Match {
    let mut moved = new.clone();
    if old.hosts() == restricted.hosts() {
        (moved.host, moved.one_level) = (old.host.clone(), old.one_level);
    }
    if old.path == restricted.path {
        moved.path = old.path.clone();
    }
    moved
}

/// Returns whether `route` has lost requests of its `old` conditions only to `added` routes that handle them in the same way.
fn is_only_divided(old: &Match, route: &Route, added: &[&Route], conditions: &Conditions) -> bool {
    let is_alike = |other: &&Route| {
        other.action == route.action && other.policies == route.policies && other.listeners == route.listeners
    };
    let halves: Vec<_> =
        added.iter().copied().filter(is_alike).chain([route]).map(|own| &own.matches).collect();
    let is_served = |requests: &Match, by: &[&Match]| {
        Intersection::by_method([old, requests])
            .into_iter()
            .all(|requests| by.iter().any(|outer| conditions.includes(outer, requests)))
    };
    is_served(old, &halves)
        || halves.iter().any(|half| {
            is_served(old, &[&Match { not: Vec::new(), ..Match::clone(half) }])
                && half.not.iter().all(|excluded| is_served(excluded, &halves))
        })
}

/// Returns a policy or key that only the active version of a route has, and whose loss the comparison of access does not show.
fn overwritten_setting<'a>(
    old: (&Document, &[&Route]),
    (active, route): (&'a Document, &Route),
    new: (&Document, &[&Route]),
) -> Option<&'a str> {
    let is_only_active = |has: &dyn Fn(&Document, &Route) -> bool| {
        has(active, route)
            && [old, new].iter().all(|(document, routes)| routes.iter().any(|other| !has(document, other)))
    };
    // Another action, such as a maintenance page, would erase the key, and the next change would then seem to undo nothing.
    let widened = |document: &Document, own: &Route| widened_file_keys((active, route), (document, own));
    let keeps_action = |own: &Route| serves_files(own) || !serves_files(route);
    let mut file_keys = old.1.iter().flat_map(|other| widened(old.0, other));
    if let Some(key) = file_keys.find(|key| {
        is_only_active(&|document, own| keeps_action(own) && !widened(document, own).contains(key))
    }) {
        return Some(key);
    }
    let depth = |document: &Document, own: &Route| added_prefix(document, own).components().count();
    if !serves_files(route) && is_only_active(&|document, own| depth(document, own) >= depth(active, route)) {
        return Some("add_prefix");
    }
    if is_only_active(&requires_https) {
        return Some("https_only");
    }
    detached_from_route(old, (active, route), new)
}

fn requires_https(document: &Document, route: &Route) -> bool {
    let inherited = document
        .listeners
        .iter()
        .filter(|(name, _)| route.is_on(name))
        .flat_map(|(_, listener)| &listener.policies);
    let names = inherited.filter(|name| !route.without.contains(name)).chain(&route.policies);
    names
        .filter_map(|name| document.policies.get(name))
        .any(|policy| policy.kinds.contains(&PolicyKind::HttpsOnly))
}

/// Returns the name of the policy or key by which a route keeps some clients away.
fn protection_of<'a>(document: &'a Document, route: &Route) -> Option<&'a str> {
    let avoids_listener = document.listeners.iter().any(|(name, own)| own.is_http() && !route.is_on(name));
    let mut policies = route.policies.iter().filter_map(|name| document.policies.get(name));
    let keys = [
        ("https_only", policies.any(|policy| policy.kinds.contains(&PolicyKind::HttpsOnly))),
        ("respond", route.refusal().is_some()),
        ("internal", route.matches.is_internal()),
        ("listeners", avoids_listener),
        ("add_prefix", added_prefix(document, route).file_name().is_some()),
    ];
    access_policies(document, &route.policies)
        .next()
        .map(|(name, _)| name.as_str())
        .or_else(|| keys.into_iter().find_map(|(key, protects)| protects.then_some(key)))
}
