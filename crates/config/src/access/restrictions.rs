//! Finds the routes that are no longer restricted by their `listeners` or by their `match`.

use super::{
    conditions::{Conditions, Intersection},
    counterparts::Counterparts,
    listeners::predecessor,
    opening::{Loss, Opening, Subject},
};
use crate::document::{Document, Match, PolicyKind, Route};

/// Returns the listeners of `new` that `old` has too, each with its old and its new name.
fn common_listeners<'a>(old: &'a Document, new: &'a Document) -> impl Iterator<Item = (&'a str, &'a str)> {
    let http = new.listeners.iter().filter(|(_, listener)| listener.is_http());
    http.filter_map(|(name, listener)| Some((predecessor(old, name, listener)?, name.as_str())))
}

/// Returns the routes that `after` serves on a listener from which `before` has excluded them.
pub(super) fn routes_on_further_listeners(before: &Document, after: &Document) -> Vec<Opening> {
    let restricted: Vec<_> = before.routes.iter().filter(|route| !route.listeners.is_empty()).collect();
    if restricted.is_empty() {
        return Vec::new();
    }
    let (listeners, mut successors) =
        (common_listeners(before, after).collect::<Vec<_>>(), Counterparts::new(before, after));
    let is_widened =
        |old: &Route, new: &Route| listeners.iter().any(|(was, is)| !old.is_on(was) && new.is_on(is));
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
    let is_wider = |outer: &Match, inner: &Match| {
        let includes = |outer, inner| {
            Intersection::by_method([inner; 2])
                .into_iter()
                .all(|requests| conditions.includes(outer, requests))
        };
        outer != inner && includes(outer, inner) && !includes(inner, outer)
    };
    let overwritten = |route: &'a Route| {
        let (old, new) = (in_base.of(route), in_next.of(route));
        let is_served = |routes: &[&Route], listeners: &[(&str, &str)], name: &str| {
            listeners.iter().any(|(own, other)| *own == name && routes.iter().any(|route| route.is_on(other)))
        };
        let mut excluded = active.listeners.keys().filter(|name| !route.is_on(name));
        let (protection, loss) = if old.is_empty() && new.is_empty() {
            (access_policy_of(active, route)?, Loss::Deleted)
        } else if excluded
            .any(|name| is_served(&old, &base_listeners, name) && is_served(&new, &next_listeners, name))
        {
            ("listeners", Loss::Reach)
        } else if [old, new]
            .iter()
            .all(|routes| routes.iter().any(|other| is_wider(&other.matches, &route.matches)))
        {
            ("match", Loss::Reach)
        } else {
            return None;
        };
        Some(Opening::new(Subject::Route(route.name.clone()), protection, loss))
    };
    let mut openings: Vec<_> = active.routes.iter().filter_map(overwritten).collect();
    openings.extend((in_base.is_exhausted() || in_next.is_exhausted()).then(Opening::unknown));
    openings
}

fn access_policy_of<'a>(document: &'a Document, route: &Route) -> Option<&'a str> {
    let mut policies = route.policies.iter().filter_map(|name| document.policies.get_key_value(name));
    policies
        .find(|(_, policy)| policy.kinds.iter().any(PolicyKind::restricts_access))
        .map(|(name, _)| name.as_str())
}
