//! Decides to which listeners a route attaches.

use std::{
    collections::{BTreeSet, HashMap},
    mem::replace,
    ops::Range,
};

use super::{
    hostnames::intersect, http::has_shared_policies, instance::GatewayInstance, listeners::ResolvedListener,
    matches::has_expression, references::admits_namespace,
};
use crate::{
    part::{PartBuilder, limits::RouteQuota},
    resources::{Kind, ObjectId, Snapshot, gateway_api::Reference, object::Object, routes::Route},
    status::Failure,
};

/// Limits the combinations of listener, host, match and backend of one route, so that one object cannot fill the
/// gateway document.
const COMBINATIONS_MAX: usize = 5000;

/// The result of one of a route's `parentRefs`.
pub(super) struct Attachment<'a> {
    pub parent: &'a Reference,
    /// The index of the Gateway.
    pub gateway: usize,
    /// Indexes into the Gateway's listeners.
    pub listeners: Result<Vec<usize>, Failure>,
    /// The listeners that a protected route would have if it were not too large.
    pub denied_listeners: Vec<usize>,
}

impl Attachment<'_> {
    /// Returns the listeners on which the route serves or denies requests.
    pub fn affected_listeners(&self) -> impl Iterator<Item = usize> {
        self.listeners.iter().flatten().chain(&self.denied_listeners).copied()
    }
}

/// Maps each Gateway and ListenerSet of this controller to the index of the Gateway, and to the indexes of its own listeners.
pub(super) struct ParentIndex<'a>(HashMap<&'a ObjectId, (usize, Range<usize>)>);

impl<'a> ParentIndex<'a> {
    pub fn new(gateways: &[GatewayInstance<'a>]) -> Self {
        let mut parents = HashMap::new();
        for (index, gateway) in gateways.iter().enumerate() {
            parents.insert(&gateway.object.id, (index, 0..0));
            parents.extend(gateway.listener_sets.iter().map(|&(set, _)| (&set.id, (index, 0..0))));
            let mut start = 0;
            for of_owner in gateway.listeners.chunk_by(|one, next| one.owner == next.owner) {
                parents.insert(of_owner[0].owner, (index, start..start + of_owner.len()));
                start += of_owner.len();
            }
        }
        Self(parents)
    }

    /// Attaches a route to its parents. Parents that belong to other controllers are left out.
    pub fn attach(
        &self,
        builder: &PartBuilder<'_>,
        gateways: &mut [GatewayInstance<'a>],
        quota: &mut RouteQuota<'a>,
        route: &'a Object<Route>,
    ) -> Vec<Attachment<'a>> {
        let mut attachments = Vec::new();
        // Several references can select the same listener, which counts the route only once.
        let mut selected = BTreeSet::new();
        for parent in &route.spec.parent_refs {
            let Some(owner) = parent.target(Kind::Gateway, route.namespace()) else { continue };
            let Some((gateway, candidates)) = self.0.get(&owner).cloned() else { continue };
            let all = &gateways[gateway].listeners;
            let listeners = select_listeners(builder.snapshot, all, candidates, &owner, parent, route);
            selected.extend(listeners.iter().flatten().map(|listener| (gateway, *listener)));
            attachments.push(Attachment { parent, gateway, listeners, denied_listeners: Vec::new() });
        }
        let hosts = selected.iter().map(|&(gateway, listener)| {
            intersect(&gateways[gateway].listeners[listener].spec.hostname, &route.spec.hostnames).len()
        });
        let per_host =
            route.spec.rules.iter().map(|rule| rule.matches.len().max(1) * rule.backend_refs.len().max(1));
        let hosts: usize = hosts.sum();
        let admission = if hosts * per_host.sum::<usize>() > COMBINATIONS_MAX {
            Err(format!(
                "the route has more than {COMBINATIONS_MAX} combinations of listener, host, match and backend; use wildcards or fewer matches"
            ))
        } else {
            let matches: usize = route.spec.rules.iter().map(|rule| rule.matches.len().max(1)).sum();
            quota.admit(route, hosts * matches, builder.rejections)
        };
        if let Err(message) = admission {
            let is_protected = route.spec.rules.iter().any(|rule| has_shared_policies(route, rule));
            for attachment in &mut attachments {
                let selected =
                    replace(&mut attachment.listeners, Err(Failure::new("UnsupportedValue", &message)));
                attachment.denied_listeners = selected.ok().filter(|_| is_protected).unwrap_or_default();
                let GatewayInstance { listeners, ports, .. } = &mut gateways[attachment.gateway];
                for &listener in &attachment.denied_listeners {
                    ports.entry(listeners[listener].port()).and_modify(|port| port.has_expressions = true);
                }
            }
            return attachments;
        }
        let has_expression = has_expression(&route.spec);
        for (gateway, listener) in selected {
            let GatewayInstance { listeners, ports, .. } = &mut gateways[gateway];
            let listener = &mut listeners[listener];
            listener.attached_routes += 1;
            ports.entry(listener.port()).and_modify(|port| port.has_expressions |= has_expression);
        }
        attachments
    }
}

fn select_listeners(
    snapshot: &Snapshot,
    listeners: &[ResolvedListener<'_>],
    candidates: Range<usize>,
    owner: &ObjectId,
    parent: &Reference,
    route: &Object<Route>,
) -> Result<Vec<usize>, Failure> {
    let mut indexes: Vec<usize> = candidates.collect();
    let mut require = |reason, description: &str, condition: &dyn Fn(&ResolvedListener<'_>) -> bool| {
        indexes.retain(|index| condition(&listeners[*index]));
        if indexes.is_empty() {
            Err(Failure::new(reason, format!("no listener of {owner} {description}")))
        } else {
            Ok(())
        }
    };
    require("NoMatchingParent", "matches `sectionName` and `port`", &|listener| {
        parent.section_name.as_ref().is_none_or(|name| *name == listener.spec.name)
            && parent.port.is_none_or(|port| port == listener.spec.port)
    })?;
    require(
        "NotAllowedByListeners",
        "allows this kind of route from this namespace; see `allowedRoutes`",
        &|listener| {
            listener.route_kinds.contains(&route.id.kind)
                && admits_namespace(
                    snapshot,
                    &listener.spec.allowed_routes.namespaces,
                    owner,
                    route.namespace(),
                )
        },
    )?;
    require("NoMatchingListenerHostname", "matches the route's `hostnames`", &|listener| {
        !intersect(&listener.spec.hostname, &route.spec.hostnames).is_empty()
    })?;
    Ok(indexes)
}
