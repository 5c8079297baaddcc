//! Finds access policies that another source has attached or tightened, and that a change overwrites.
//!
//! These count even if no request is affected yet, for example because the route is blocked. Otherwise a later change could open the
//! route, and would seem to undo nothing.

use super::{
    listeners::predecessor,
    opening::{Loss, Opening, Subject},
    protection::Protection,
};
use crate::document::{Document, Policy, PolicyKind, Route};

/// Returns the policies among `names` that refuse some clients.
pub(super) fn access_policies<'a>(
    document: &'a Document,
    names: &[String],
) -> impl Iterator<Item = (&'a String, &'a Policy)> {
    let policies = names.iter().filter_map(|name| document.policies.get_key_value(name));
    policies.filter(|(_, policy)| policy.kinds.iter().any(PolicyKind::restricts_access))
}

/// Returns whether `names` include the given policy of the `active` version, or others that accept no further clients.
fn includes_policy(document: &Document, names: &[String], active: &Document, name: &String) -> bool {
    names.contains(name)
        || Protection::new(active, [name], None).losses(&Protection::new(document, names, None)).is_empty()
}

/// Returns the protections that `route` has and its counterparts in another version lack, as if none of them blocked requests.
fn losses_in(
    active: &Document,
    route: &Route,
    (other, counterparts): (&Document, &[&Route]),
) -> Vec<Opening> {
    let mut openings = Vec::new();
    for (name, listener) in active.listeners.iter().filter(|(name, own)| own.is_http() && route.is_on(name)) {
        let protection = Protection::new(active, route.policies_with(&listener.policies), None);
        let inherited =
            predecessor(other, name, listener).map_or(&[][..], |own| &other.listeners[own].policies);
        for counterpart in counterparts {
            let losses =
                protection.losses(&Protection::new(other, counterpart.policies_with(inherited), None));
            openings.extend(
                losses
                    .into_iter()
                    .map(|(policy, loss)| Opening::new(Subject::Route(route.name.clone()), policy, loss)),
            );
        }
    }
    openings.retain(|own| own.credential().is_none());
    openings
}

/// Returns a policy by which the active version of a route refuses clients that both its `old` and its `new` versions accept.
pub(super) fn detached_from_route<'a>(
    old: (&Document, &[&Route]),
    (active, route): (&'a Document, &Route),
    new: (&Document, &[&Route]),
) -> Option<&'a str> {
    let has_same_policies =
        route.policies.iter().all(|name| old.0.policies.get(name) == active.policies.get(name));
    if has_same_policies
        && matches!(old.1, [same] if same.policies == route.policies && same.without == route.without)
    {
        return None;
    }
    let gained = losses_in(active, route, old);
    let is_foreign = |loss: &Opening| match old.1 {
        [] => matches!(loss.loss, Loss::Public | Loss::Removed) && route.policies.contains(&loss.protection),
        _ => gained.iter().any(|own| own.may_overlap(loss)),
    };
    let lost = losses_in(active, route, new).into_iter().find(is_foreign)?;
    active.policies.get_key_value(&lost.protection).map(|(name, _)| name.as_str())
}

/// Returns the access policies that a listener has in `active`, but neither in `base` nor in `next`.
pub(super) fn detached_from_listeners(base: &Document, active: &Document, next: &Document) -> Vec<Opening> {
    let mut openings = Vec::new();
    for (name, listener) in &active.listeners {
        let has = |other: &Document, policy| {
            predecessor(other, name, listener)
                .is_some_and(|own| includes_policy(other, &other.listeners[own].policies, active, policy))
        };
        let lost = access_policies(active, &listener.policies)
            .filter(|(policy, _)| !has(base, *policy) && !has(next, *policy));
        openings.extend(
            lost.map(|(policy, _)| Opening::new(Subject::Listener(name.clone()), policy, Loss::Removed)),
        );
    }
    openings
}

/// Returns the policies that refuse clients in `active` whom they accept in both `base` and `next`. Credentials are left out, because
/// the cluster records their withdrawal.
pub(super) fn relaxed_again(base: &Document, active: &Document, next: &Document) -> Vec<Opening> {
    let mut openings = Vec::new();
    for (name, policy) in &active.policies {
        let [old, new] = [base, next].map(|other| {
            if other.policies.get(name).is_none_or(|own| own == policy) {
                return Vec::new();
            }
            let losses = Protection::new(active, [name], None).losses(&Protection::new(other, [name], None));
            losses
                .into_iter()
                .map(|(_, loss)| Opening::new(Subject::Policy(name.clone()), name, loss))
                .collect()
        });
        openings.extend(
            new.into_iter().filter(|own| {
                own.credential().is_none() && old.iter().any(|earlier| earlier.may_overlap(own))
            }),
        );
    }
    openings
}
