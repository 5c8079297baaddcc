//! Finds access policies that another source has attached or tightened, and that a change overwrites.
//!
//! These count even if no request is affected yet, for example because the route is blocked. Otherwise a later change could open the
//! route, and would seem to undo nothing.

use super::{
    listeners::predecessor,
    opening::{Loss, Opening, Subject},
    protection::Protection,
};
use crate::document::{Document, Policy, PolicyKind};

/// Returns the policies among `names` that refuse some clients.
pub(super) fn access_policies<'a>(
    document: &'a Document,
    names: &[String],
) -> impl Iterator<Item = (&'a String, &'a Policy)> {
    let policies = names.iter().filter_map(|name| document.policies.get_key_value(name));
    policies.filter(|(_, policy)| policy.kinds.iter().any(PolicyKind::restricts_access))
}

/// Returns whether `names` include the given policy of another version, possibly under a new name.
pub(super) fn includes_policy(
    document: &Document,
    names: &[String],
    (name, policy): (&String, &Policy),
) -> bool {
    names.contains(name) || access_policies(document, names).any(|(_, own)| own.kinds == policy.kinds)
}

/// Returns the access policies that a listener has in `active`, but neither in `base` nor in `next`.
pub(super) fn detached_from_listeners(base: &Document, active: &Document, next: &Document) -> Vec<Opening> {
    let mut openings = Vec::new();
    for (name, listener) in &active.listeners {
        let has = |other: &Document, policy| {
            predecessor(other, name, listener)
                .is_some_and(|own| includes_policy(other, &other.listeners[own].policies, policy))
        };
        let lost = access_policies(active, &listener.policies)
            .filter(|policy| !has(base, *policy) && !has(next, *policy));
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
