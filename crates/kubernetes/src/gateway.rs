//! Translates the resources of the Gateway API.
//!
//! Each port of a Gateway becomes one gogate listener on a port that the controller allocates. The Gateway's
//! listeners on that port differ only in their host names. A UDP port is separate from the TCP port with the same number.

mod attachment;
mod backend_tls;
mod backends;
mod blocks;
mod bypasses;
mod classes;
mod copies;
mod denials;
mod denied_routes;
mod exclusions;
mod external_auth;
mod filters;
mod hostnames;
mod http;
mod inputs;
mod instance;
mod listeners;
mod matches;
mod named_hosts;
mod overrides;
mod path_sets;
mod ports;
mod precedence;
mod references;
mod route_report;
mod rules;
mod service;
mod sessions;
mod shared_hosts;
mod streams;

pub(crate) use service::{GATEWAY_NAMESPACE_LABEL, MANIFEST_HASH_ANNOTATION, owned_services};

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use self::{
    attachment::Attachment,
    backend_tls::BackendTlsPolicies,
    backends::BackendResolver,
    copies::CopyLimits,
    http::{Adjustments, Neighbours},
    inputs::{GatewayInputs, RouteInputs},
    instance::GatewayInstance,
    named_hosts::{NamedHosts, RoutesByHost},
    route_report::RouteReport,
    shared_hosts::SharedHosts,
};
use crate::{
    part::{FULL_CAPACITY, PartBuilder, Tier, limits::RouteQuota},
    resources::{
        Kind,
        object::{Object, oldest_first},
        routes::Route,
    },
    status::{Feedback, ParentStatus, StatusDetails},
};

pub(crate) fn translate<'a>(
    builder: &mut PartBuilder<'a>,
    feedback: &mut Feedback,
    quota: &mut RouteQuota<'a>,
) {
    let snapshot = builder.snapshot;
    let served = classes::served_gateways(snapshot, builder.settings, feedback);
    let mut allocator = service::PortAllocator::new(snapshot, builder.settings);
    let mut gateways: Vec<GatewayInstance<'_>> = oldest_first(served)
        .into_iter()
        .map(|gateway| GatewayInstance::new(builder, &mut allocator, gateway))
        .collect();

    // All routes are attached before any is translated, because an expression depends on the other routes of its host.
    let parents = attachment::ParentIndex::new(&gateways);
    let routes = oldest_first(snapshot.routes.values().flat_map(BTreeMap::values));
    let mut copies = CopyLimits::new(builder.rejections);
    let mut attachments: Vec<_> = routes
        .iter()
        .map(|route| parents.attach(builder, &mut gateways, quota, &mut copies, route))
        .collect();
    let mut postponed = Vec::new();
    for (route, attachments) in routes.iter().zip(&mut attachments) {
        let is_detached = attachment::detach_postponed(route, attachments, &gateways, builder.rejections);
        postponed.extend(is_detached.then(|| route.id.clone()));
    }
    attachment::detach_excess(&routes, &mut attachments, &gateways, &mut copies, feedback);
    if copies.is_reached {
        builder.record_excess_copies();
    }
    feedback.warnings.extend(bypasses::warnings(builder, &routes, &attachments, &gateways));

    for port in gateways.iter_mut().flat_map(|gateway| gateway.ports.values_mut()) {
        port.uses_priorities = port.has_expressions && builder.rejections.active.lacks_format_9
            || builder.rejections.retained_priorities.contains(&port.listener_name);
    }

    let named_hosts = named_hosts(&routes, &attachments, &gateways, builder.rejections.active.lacks_format_9);
    let mut shared_hosts = SharedHosts::default();
    if !builder.settings.merge_namespaces {
        for (route, attachments) in routes.iter().zip(&attachments).filter(|(route, _)| is_http(route)) {
            for own in attachments {
                record_hosts(&mut shared_hosts, &named_hosts, route, own, &gateways[own.gateway]);
            }
        }
    }
    let neighbours = Neighbours { shared_hosts, named_hosts };
    let (shared_inputs, named_inputs) = (neighbours.shared_hosts.inputs(), neighbours.named_hosts.inputs());
    let gateway_inputs: Vec<_> = gateways.iter().map(GatewayInputs::of).collect();

    let mut tls_policies = BackendTlsPolicies::new(snapshot);
    let mut adjustments = Vec::new();
    feedback.statuses.reserve(routes.len() + gateways.len());
    for (route, attachments) in routes.iter().copied().zip(&attachments) {
        let inputs = (
            route.revision,
            shared_inputs.get(&route.revision).filter(|_| matches::has_expression(&route.spec)),
            named_inputs.get(&route.revision),
            RouteInputs { attachments, gateways: &gateway_inputs },
        );
        let (parents, own_adjustments) = builder.add_unit(inputs, |builder| {
            builder.set_owner(route);
            let (policy_uses, mut adjustments) = (tls_policies.uses, Adjustments::default());
            let translate = |attachment: &Attachment<'a>| {
                translate_for_parent(
                    builder,
                    &mut tls_policies,
                    route,
                    &mut gateways[attachment.gateway],
                    attachment,
                    &neighbours,
                    &mut adjustments,
                )
            };
            let parents: Arc<[_]> = attachments.iter().map(translate).collect();
            let has_adjustments = !adjustments.expressions.is_empty() || !adjustments.denials.is_empty();
            // The other kinds of routes change their Gateway's port.
            (
                (parents, has_adjustments.then(|| Rc::new(adjustments))),
                is_http(route) && tls_policies.uses == policy_uses,
            )
        });
        adjustments.extend(own_adjustments.map(|own| (route, own)));
        feedback.set_status(route, StatusDetails::Route { parents });
    }

    for route in postponed {
        feedback.report_postponed(
            route,
            format!("the route is not served on all of its listeners yet, because {FULL_CAPACITY}"),
        );
    }

    let expressions =
        adjustments.iter().flat_map(|(route, own)| own.expressions.iter().map(|item| (*route, item)));
    overrides::apply(builder, feedback, &Vec::from_iter(expressions));
    let denials = adjustments.iter().flat_map(|(route, own)| own.denials.iter().map(|item| (*route, item)));
    let denials = Vec::from_iter(denials);
    if !denials.is_empty() {
        let members = attachment::listener_members(&routes, &attachments, &gateways);
        denied_routes::apply(builder, feedback, &denials, &members);
    }
    tls_policies.report(feedback);
    builder.clear_owner();
    for gateway in gateways {
        gateway.finish(builder, feedback);
    }
}

fn is_http(route: &Object<Route>) -> bool {
    matches!(route.id.kind, Kind::HttpRoute | Kind::GrpcRoute)
}

/// Records the hosts of an attached route on the ports that have regular expressions.
fn record_hosts<'a>(
    shared_hosts: &mut SharedHosts<'a>,
    named_hosts: &NamedHosts<'a>,
    route: &'a Object<Route>,
    attachment: &Attachment<'a>,
    gateway: &GatewayInstance<'a>,
) {
    for listener in attachment.listeners.iter().flatten().map(|index| &gateway.listeners[*index]) {
        let port = gateway.ports.get(&listener.port());
        let Some(port) = port.filter(|port| port.has_expressions && listener.failure().is_none()) else {
            continue;
        };
        for host in port.route_hosts(&listener.spec.hostname, &route.spec.hostnames) {
            let groups = named_hosts.get(port.node_port, host).map(|named| named.sharing_groups_with(route));
            for &group in groups.as_deref().unwrap_or(&[Tier::default()]) {
                shared_hosts.add(port.node_port, host, group, route);
            }
        }
    }
}

/// HTTP routes are left out before storage format 9, because their tiers need `path_rank`.
fn named_hosts<'a>(
    routes: &[&'a Object<Route>],
    attachments: &[Vec<Attachment<'a>>],
    gateways: &[GatewayInstance<'a>],
    lacks_format_9: bool,
) -> NamedHosts<'a> {
    let mut by_host = RoutesByHost::default();
    for (route, attachments) in
        routes.iter().zip(attachments).filter(|(route, _)| !(lacks_format_9 && is_http(route)))
    {
        for attachment in attachments {
            let gateway = &gateways[attachment.gateway];
            for listener in attachment.listeners.iter().flatten().map(|index| &gateway.listeners[*index]) {
                if let Some(port) =
                    gateway.ports.get(&listener.port()).filter(|_| listener.failure().is_none())
                {
                    by_host.add(route, port.node_port, &listener.spec.hostname);
                }
            }
        }
    }
    by_host.into_tiers()
}

fn translate_for_parent<'a>(
    builder: &mut PartBuilder<'a>,
    tls_policies: &mut BackendTlsPolicies<'a>,
    route: &'a Object<Route>,
    GatewayInstance { object, listeners, ports, client_certificate, .. }: &mut GatewayInstance<'a>,
    attachment: &Attachment<'a>,
    neighbours: &Neighbours<'a>,
    adjustments: &mut Adjustments,
) -> ParentStatus {
    let report = RouteReport::default();
    let mut resolver =
        BackendResolver { builder, tls_policies, route, gateway: &object.id, client_certificate, report };
    resolver.check_references();
    for listener in attachment.listeners.iter().flatten().map(|index| &listeners[*index]) {
        let Some(port) = ports.get_mut(&listener.port()).filter(|_| listener.failure().is_none()) else {
            continue;
        };
        resolver.report.has_running_listener = true;
        if resolver.report.lost_host.is_none() {
            resolver.report.lost_host = port.lost_host(listener, route, listeners);
        }
        if is_http(route) {
            http::add_routes(&mut resolver, listener, port, neighbours, adjustments);
        } else {
            streams::add_destinations(&mut resolver, listener, port, &neighbours.named_hosts);
        }
    }
    for denied in attachment.denied_hostnames.iter().filter(|_| is_http(route)) {
        let receiver = &listeners[denied.receiver];
        if let Some(port) = ports.get(&receiver.port()).filter(|_| receiver.failure().is_none()) {
            // The tier that the route would have is unknown. There are no tiers before storage format 9.
            let tier = if resolver.builder.rejections.active.lacks_format_9 {
                Tier::default()
            } else {
                Tier::HIGHEST
            };
            http::deny_unserved_rules(resolver.builder, route, denied, port, tier, adjustments);
        }
    }
    resolver.report.into_status(route, attachment.parent, attachment.listeners.clone().err())
}
