//! Warns about a protected path of a route without host names, if an open route with a host name serves that path instead.
//!
//! The Gateway API prescribes this precedence. The author of the protected route expects its policies on all hosts, however.

use std::collections::{BTreeMap, HashMap};

use super::{
    attachment::{Attachment, listeners_of},
    hostnames::intersect,
    instance::GatewayInstance,
    matches::{beginning_of, overlap},
    rules::has_policies,
    shared_hosts::valid_matches,
};
use crate::{
    resources::{
        Kind, ObjectId,
        object::Object,
        routes::{Route, Rule},
    },
    status::Warning,
};

/// Returns at most one warning for each protected route. `attachments` has those of each of the `routes`.
pub(super) fn warnings(
    routes: &[&Object<Route>],
    attachments: &[Vec<Attachment<'_>>],
    gateways: &[GatewayInstance<'_>],
) -> Vec<Warning> {
    let attached = || routes.iter().copied().zip(attachments);
    let mut protected = HashMap::<_, Vec<_>>::new();
    for (route, attachments) in attached().filter(|(route, _)| route.spec.hostnames.is_empty()) {
        for rule in route.spec.rules.iter().filter(|rule| has_policies(route, rule)) {
            // A protected `/` is a default, to which a named host is a deliberate exception.
            let beginnings = Vec::from_iter(beginnings_of(rule).filter(|beginning| beginning != "/"));
            for service in services_of(route, rule) {
                protected.entry(service).or_default().push((route, attachments, beginnings.clone()));
            }
        }
    }
    if protected.is_empty() {
        return Vec::new();
    }

    let mut messages = BTreeMap::new();
    let is_open = |route: &Object<Route>| !route.spec.rules.iter().any(|rule| has_policies(route, rule));
    for (open, open_attachments) in
        attached().filter(|(own, _)| !own.spec.hostnames.is_empty() && is_open(own))
    {
        for rule in &open.spec.rules {
            let candidates = services_of(open, rule).filter_map(|service| protected.get(&service)).flatten();
            for (route, attachments, beginnings) in candidates {
                if messages.contains_key(&route.id) {
                    continue;
                }
                let mut shared = listeners_of(open_attachments)
                    .filter(|listener| listeners_of(attachments).any(|own| own == *listener));
                let host = shared.find_map(|(gateway, listener)| {
                    let wildcard = gateways[gateway].listeners[listener].spec.hostname.as_str();
                    intersect(wildcard, &open.spec.hostnames).into_iter().find(|host| *host != wildcard)
                });
                let Some(host) = host else { continue };
                if beginnings_of(rule).any(|own| beginnings.iter().any(|other| overlap(&own, other))) {
                    let message = format!(
                        "the route's policies do not apply to {host}, because {} names that host and forwards the same paths to the \
                         same Service; add {host} to `hostnames`",
                        open.id
                    );
                    messages.insert(&route.id, message);
                }
            }
        }
    }
    let warning =
        |(object, message): (&ObjectId, _)| Warning { object: object.clone(), reason: "Bypassed", message };
    messages.into_iter().map(warning).collect()
}

fn beginnings_of(rule: &Rule) -> impl Iterator<Item = String> {
    valid_matches(rule).map(|(_, conditions, _)| beginning_of(&conditions))
}

fn services_of(route: &Object<Route>, rule: &Rule) -> impl Iterator<Item = ObjectId> {
    rule.backend_refs.iter().filter_map(|backend| backend.reference.target(Kind::Service, route.namespace()))
}
