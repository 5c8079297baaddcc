//! Finds the restrictions of routes that one source has made and that another source would overwrite.
//!
//! These are no openings by themselves, because deleting a route or serving it more widely is an ordinary change.

use std::collections::HashMap;

use super::{
    conditions::{Conditions, Intersection},
    opening::{Loss, Opening, Subject},
};
use crate::document::{Document, Match, PolicyKind, Route};

/// Returns the restrictions that `active` has gained since `base`, and that `next` lacks.
#[must_use]
pub fn overwritten_restrictions(base: &Document, active: &Document, next: &Document) -> Vec<Opening> {
    let [base_routes, next_routes] = [base, next]
        .map(|document| document.routes.iter().map(|route| (&route.name, route)).collect::<HashMap<_, _>>());
    let conditions = Conditions::default();
    let is_wider = |outer: &Match, inner: &Match| {
        let includes = |outer, inner| {
            Intersection::by_method([inner; 2])
                .into_iter()
                .all(|requests| conditions.includes(outer, requests))
        };
        outer != inner && includes(outer, inner) && !includes(inner, outer)
    };
    let overwritten = |route: &Route| {
        let (protection, loss) = match (base_routes.get(&route.name), next_routes.get(&route.name)) {
            (Some(old), Some(new)) => {
                let mut listeners = active.listeners.keys().filter(|name| base.listeners.contains_key(*name));
                if listeners.any(|name| old.is_on(name) && new.is_on(name) && !route.is_on(name)) {
                    ("listeners", Loss::Reach)
                } else if [old, new].iter().all(|other| is_wider(&other.matches, &route.matches)) {
                    ("match", Loss::Reach)
                } else {
                    return None;
                }
            }
            (None, None) => (access_policy_of(active, route)?, Loss::Deleted),
            _ => return None,
        };
        Some(Opening::new(Subject::Route(route.name.clone()), protection, loss))
    };
    active.routes.iter().filter_map(overwritten).collect()
}

fn access_policy_of<'a>(document: &'a Document, route: &Route) -> Option<&'a str> {
    let mut policies = route.policies.iter().filter_map(|name| document.policies.get_key_value(name));
    policies
        .find(|(_, policy)| policy.kinds.iter().any(PolicyKind::restricts_access))
        .map(|(name, _)| name.as_str())
}
