//! Limits the gogate routes that one namespace has on all listeners together.
//!
//! A route is copied for each of its listeners, and another team can add listeners. A namespace beyond the limit therefore loses its last
//! listeners instead of its objects. It loses all routes of such a listener, so that no open route remains without a protected one.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{attachment::Attachment, hostnames::intersect, instance::GatewayInstance};
use crate::{
    resources::{object::Object, routes::Route},
    status::{Failure, Feedback, Warning},
};

/// The number of gogate routes of one object. The 64 listeners of one Gateway cannot take an object beyond this number.
pub(super) const OBJECT_ROUTES_MAX: usize = 15_000;

/// A part holds about 30,000 short routes. With the margin for one more object, a new object is left out by the limit of the part, which
/// prefers the routes that are served.
const NAMESPACE_ROUTES_MAX: usize = 30_000 + OBJECT_ROUTES_MAX;

/// Returns the number of gogate routes that `route` has for each host.
pub(super) fn matches_of(route: &Route) -> usize {
    route.rules.iter().map(|rule| rule.matches.len().max(1)).sum()
}

/// Detaches the routes of each namespace from the listeners that exceed the limit. `attachments` has those of each of the `routes`.
pub(super) fn detach_excess(
    routes: &[&Object<Route>],
    attachments: &mut [Vec<Attachment<'_>>],
    gateways: &[GatewayInstance<'_>],
    feedback: &mut Feedback,
) {
    let mut counts = HashMap::<&str, BTreeMap<(usize, usize), usize>>::new();
    for (route, attachments) in routes.iter().zip(&*attachments) {
        let (of_namespace, matches) = (counts.entry(route.namespace()).or_default(), matches_of(&route.spec));
        for Attachment { gateway, listeners, .. } in attachments {
            for &listener in listeners.iter().flatten() {
                let hosts =
                    intersect(&gateways[*gateway].listeners[listener].spec.hostname, &route.spec.hostnames);
                *of_namespace.entry((*gateway, listener)).or_default() += hosts.len() * matches;
            }
        }
    }
    let mut excess = BTreeSet::new();
    for (namespace, by_listener) in counts {
        let mut total = 0;
        for (listener, count) in by_listener {
            total += count;
            excess.extend((total > NAMESPACE_ROUTES_MAX).then_some((namespace, listener)));
        }
    }
    if excess.is_empty() {
        return;
    }
    let message = format!(
        "the route is not served on all of its listeners, because its namespace would have more than {NAMESPACE_ROUTES_MAX} combinations \
         of listener, host and path; select listeners with `sectionName`, or use fewer paths"
    );
    for (route, attachments) in routes.iter().zip(attachments) {
        let mut is_detached = false;
        for attachment in attachments {
            let Ok(listeners) = &mut attachment.listeners else { continue };
            let is_excess =
                |listener: &mut usize| excess.contains(&(route.namespace(), (attachment.gateway, *listener)));
            is_detached |= listeners.extract_if(.., is_excess).count() > 0;
            if listeners.is_empty() {
                attachment.listeners = Err(Failure::new("UnsupportedValue", &message));
            }
        }
        let warning = || Warning { object: route.id.clone(), reason: "Denied", message: message.clone() };
        feedback.warnings.extend(is_detached.then(warning));
    }
}
