//! Decides to which listeners a route attaches.

use std::{
    collections::{BTreeSet, HashMap},
    mem::replace,
    ops::Range,
};

use super::{
    blocks::needs_denials,
    copies::{CopyLimits, ListenerIndex, NAMESPACE_ROUTES_MAX, OBJECT_ROUTES_MAX, matches_of},
    denials::DenialCause,
    denied_routes::ListenerMembers,
    hostnames::{covers, intersect, specificity},
    instance::{AbsentListener, GatewayInstance},
    listeners::ResolvedListener,
    matches::has_expression,
    references::admits_namespace,
};
use crate::{
    part::{PartBuilder, Rejections, limits::RouteQuota},
    resources::{
        Kind, ObjectId, Snapshot,
        gateway_api::{Listener, Reference},
        object::Object,
        routes::Route,
    },
    status::{Failure, Feedback, Warning},
};

/// Limits the combinations of host, match and backend of one route, so that one object cannot fill the gateway document. The limit
/// applies to each listener, because another team can add listeners.
const COMBINATIONS_MAX: usize = 5000;

/// The result of one of a route's `parentRefs`.
pub(super) struct Attachment<'a> {
    pub parent: &'a Reference,
    /// The index of the Gateway.
    pub gateway: usize,
    /// Indexes into the Gateway's listeners.
    pub listeners: Result<Vec<usize>, Failure>,
    pub denied_hostnames: Vec<DeniedHostname<'a>>,
}

/// The host name of a listener through which a route cannot be served, because the route is too large or the listener is absent.
#[derive(Clone, Copy, Hash)]
pub(super) struct DeniedHostname<'a> {
    /// The index of a listener that may receive the route's requests.
    pub receiver: usize,
    pub hostname: &'a str,
    pub cause: DenialCause,
}

impl<'a> Attachment<'a> {
    /// Removes the listeners whose index `is_removed` accepts, and returns whether there were any. The route's protected paths are denied
    /// there, because the routes of other namespaces may forward to its Services.
    fn detach(&mut self, gateway: &GatewayInstance<'a>, mut is_removed: impl FnMut(usize) -> bool) -> bool {
        let Ok(listeners) = &mut self.listeners else { return false };
        let removed: Vec<_> = listeners.extract_if(.., |index| is_removed(*index)).collect();
        self.denied_hostnames.extend(removed.iter().map(|&receiver| DeniedHostname {
            receiver,
            hostname: &gateway.listeners[receiver].spec.hostname,
            cause: DenialCause::Detached,
        }));
        !removed.is_empty()
    }

    /// Returns the listeners on which the route serves or denies requests.
    pub fn affected_listeners(&self) -> impl Iterator<Item = usize> {
        self.listeners.iter().flatten().copied().chain(self.denied_hostnames.iter().map(|own| own.receiver))
    }
}

/// Returns the index of the Gateway and that of the listener, for each listener that serves a route.
pub(super) fn listeners_of(attachments: &[Attachment<'_>]) -> impl Iterator<Item = ListenerIndex> {
    attachments.iter().flat_map(|own| own.listeners.iter().flatten().map(|index| (own.gateway, *index)))
}

/// Returns the routes that each listener serves, or would serve if it worked. `attachments` has those of each of the `routes`.
pub(super) fn listener_members<'s, 'a>(
    routes: &[&'a Object<Route>],
    attachments: &[Vec<Attachment<'a>>],
    gateways: &'s [GatewayInstance<'a>],
) -> ListenerMembers<'s> {
    let mut members = ListenerMembers::new();
    for (route, attachments) in routes.iter().zip(attachments) {
        for attachment in attachments {
            let GatewayInstance { listeners, ports, .. } = &gateways[attachment.gateway];
            let served =
                attachment.listeners.iter().flatten().map(|&own| (own, &*listeners[own].spec.hostname));
            let awaited = attachment.denied_hostnames.iter().filter(|own| own.cause.is_temporary());
            for (receiver, hostname) in served.chain(awaited.map(|own| (own.receiver, own.hostname))) {
                if let Some(port) = ports.get(&listeners[receiver].port()) {
                    members.entry((&port.listener_name, hostname)).or_default().insert(&route.id, route);
                }
            }
        }
    }
    members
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
        copies: &mut CopyLimits<'_>,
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
            attachments.push(Attachment { parent, gateway, listeners, denied_hostnames: Vec::new() });
        }
        let admission = admit(builder, gateways, quota, copies, route, &selected);
        for attachment in &mut attachments {
            let gateway = &mut gateways[attachment.gateway];
            let mut unserved = Vec::new();
            if let Err(message) = &admission {
                let failure = Failure::new("UnsupportedValue", message);
                unserved = replace(&mut attachment.listeners, Err(failure)).unwrap_or_default();
            }
            let is_served =
                |listener| admission.is_ok() && selected.contains(&(attachment.gateway, listener));
            let mut denied =
                exposed_hostnames(builder.snapshot, gateway, attachment.parent, route, is_served);
            denied.extend(unserved.into_iter().map(|receiver| DeniedHostname {
                receiver,
                hostname: &gateway.listeners[receiver].spec.hostname,
                cause: DenialCause::Route,
            }));
            if !denied.is_empty() && needs_denials(builder, route) {
                for own in &denied {
                    let port = gateway.listeners[own.receiver].port();
                    gateway.ports.entry(port).and_modify(|port| port.has_expressions = true);
                }
            }
            attachment.denied_hostnames = denied;
        }
        if admission.is_err() {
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

/// Detaches the routes of each namespace from the listeners that exceed the limits on `copies`. `attachments` has those of each of the `routes`.
pub(super) fn detach_excess<'a>(
    routes: &[&Object<Route>],
    attachments: &mut [Vec<Attachment<'a>>],
    gateways: &[GatewayInstance<'a>],
    copies: &mut CopyLimits<'_>,
    feedback: &mut Feedback,
) {
    let listeners = attachments.iter().map(|of_route| listeners_of(of_route));
    let excess = copies.excess_listeners(routes.iter().copied().zip(listeners), gateways);
    if excess.is_empty() {
        return;
    }
    let message = format!(
        "the route is not served on all of its listeners, because its namespace would have more than {NAMESPACE_ROUTES_MAX} combinations \
         of listener, host and path, or one of its routes more than {OBJECT_ROUTES_MAX}; select listeners with `sectionName`, or use fewer paths"
    );
    for (route, attachments) in routes.iter().zip(attachments) {
        let mut is_detached = false;
        for attachment in attachments {
            let gateway = attachment.gateway;
            let is_excess = |listener| excess.contains(&(route.namespace(), (gateway, listener)));
            if attachment.detach(&gateways[gateway], is_excess) {
                is_detached = true;
                if attachment.listeners.as_ref().is_ok_and(Vec::is_empty) {
                    attachment.listeners = Err(Failure::new("UnsupportedValue", &message));
                }
            }
        }
        let warning = || Warning { object: route.id.clone(), reason: "Denied", message: message.clone() };
        feedback.warnings.extend(is_detached.then(warning));
    }
}

/// Detaches a route from the listeners on which its namespace waits for memory, and returns whether there were any.
pub(super) fn detach_postponed<'a>(
    route: &Object<Route>,
    attachments: &mut [Attachment<'a>],
    gateways: &[GatewayInstance<'a>],
    rejections: &Rejections,
) -> bool {
    attachments.iter_mut().fold(false, |is_detached, attachment| {
        let gateway = &gateways[attachment.gateway];
        let is_postponed = |index: usize| {
            let listener = &gateway.listeners[index];
            gateway.ports.get(&listener.port()).is_some_and(|port| {
                rejections.is_postponed_namespace(
                    route.namespace(),
                    &port.listener_name,
                    &listener.spec.hostname,
                )
            })
        };
        attachment.detach(gateway, is_postponed) | is_detached
    })
}

/// Returns the message for the owner of a route that is too large for its `selected` listeners.
fn admit<'a>(
    builder: &PartBuilder<'_>,
    gateways: &[GatewayInstance<'a>],
    quota: &mut RouteQuota<'a>,
    copies: &mut CopyLimits<'_>,
    route: &'a Object<Route>,
    selected: &BTreeSet<ListenerIndex>,
) -> Result<(), String> {
    let hostnames =
        selected.iter().map(|&(gateway, listener)| &gateways[gateway].listeners[listener].spec.hostname);
    let hosts_max =
        hostnames.map(|name| intersect(name, &route.spec.hostnames).len()).max().unwrap_or_default();
    let rules = &route.spec.rules;
    let per_host: usize =
        rules.iter().map(|rule| rule.matches.len().max(1) * rule.backend_refs.len().max(1)).sum();
    if hosts_max * per_host > COMBINATIONS_MAX {
        return Err(format!(
            "the route has more than {COMBINATIONS_MAX} combinations of host, match and backend on one listener; use wildcards or fewer matches"
        ));
    }
    if !copies.admits(route, selected, gateways) {
        return Err(format!(
            "the route has more than {OBJECT_ROUTES_MAX} combinations of listener, host and match; use fewer parents, hosts or matches"
        ));
    }
    quota.admit(route, hosts_max * matches_of(&route.spec), builder.rejections)
}

/// Returns the absent listeners of `parent` whose requests may reach the Services of `route` through other routes. `is_served` receives the
/// index of a listener, and returns whether `route` itself is attached to that listener.
fn exposed_hostnames<'a>(
    snapshot: &Snapshot,
    gateway: &GatewayInstance<'a>,
    parent: &Reference,
    route: &Object<Route>,
    is_served: impl Fn(usize) -> bool,
) -> Vec<DeniedHostname<'a>> {
    let owner = parent.target(Kind::Gateway, route.namespace());
    let is_selected = |absent: &&AbsentListener<'_>| {
        owner.as_ref() == Some(absent.owner)
            && parent.selects(absent.spec)
            && !intersect(&absent.spec.hostname, &route.spec.hostnames).is_empty()
    };
    let admits = |owner, spec: &Listener| {
        admits_namespace(snapshot, &spec.allowed_routes.namespaces, owner, route.namespace())
    };
    let expose = |absent: &AbsentListener<'a>| {
        let hostname = absent.spec.hostname.as_str();
        let wider = gateway.listeners.iter().enumerate().filter(|(_, other)| {
            other.spec.port == absent.spec.port
                && other.failure().is_none()
                && other.route_kinds.iter().any(|kind| matches!(kind, Kind::HttpRoute | Kind::GrpcRoute))
                && covers(&other.spec.hostname, hostname)
        });
        let (receiver, listener) = wider.max_by_key(|(_, other)| specificity(&other.spec.hostname))?;
        let would_serve =
            absent.is_entitled && listener.spec.hostname != hostname && admits(absent.owner, absent.spec);
        let names = &route.spec.hostnames;
        let causes = match (is_served(receiver), would_serve) {
            (false, true) => &[DenialCause::ListenerOutage][..],
            (false, false) => &[DenialCause::UnusableListener],
            (true, true) if names.is_empty() => {
                &[DenialCause::WiderHost, DenialCause::WiderHostBehindNamedRoutes]
            }
            (true, true) => &[DenialCause::WiderHostBehindNamedRoutes],
            (true, false) => &[],
        };
        Some(causes.iter().map(move |&cause| DeniedHostname { receiver, hostname, cause }))
    };
    gateway.absent_listeners.iter().filter(is_selected).filter_map(expose).flatten().collect()
}

fn select_listeners(
    snapshot: &Snapshot,
    listeners: &[ResolvedListener<'_>],
    candidates: Range<usize>,
    owner: &ObjectId,
    parent: &Reference,
    route: &Object<Route>,
) -> Result<Vec<usize>, Failure> {
    if candidates.is_empty() {
        return Err(Failure::new(
            "NoMatchingParent",
            format!("{owner} is not accepted; its status has the cause"),
        ));
    }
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
        parent.selects(listener.spec)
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
