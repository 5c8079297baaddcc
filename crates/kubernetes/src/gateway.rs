//! Translates the resources of the Gateway API.
//!
//! Each port of a Gateway becomes one gogate listener on a port that the controller allocates. The Gateway's
//! listeners on that port differ only in their host names.

mod attachment;
mod backend_tls;
mod backends;
mod classes;
mod filters;
mod hostnames;
mod http;
mod instance;
mod listeners;
mod matches;
mod ports;
mod references;
mod route_report;
mod rules;
mod service;
mod streams;

pub(crate) use service::{MANIFEST_HASH_ANNOTATION, owned_services};

use std::collections::BTreeMap;

use self::{backends::BackendResolver, instance::GatewayInstance, route_report::RouteReport};
use crate::{
    part::PartBuilder,
    resources::{Kind, object::oldest_first},
    status::{Feedback, StatusDetails},
};

pub(crate) fn translate(builder: &mut PartBuilder<'_>, feedback: &mut Feedback) {
    let snapshot = builder.snapshot;
    let classes = classes::accept_classes(snapshot, feedback);
    let mut allocator = service::PortAllocator::new(snapshot, builder.settings);
    let mut gateways: Vec<GatewayInstance<'_>> = oldest_first(snapshot.gateways.values())
        .into_iter()
        .filter(|gateway| classes.contains(gateway.spec.gateway_class_name.as_str()))
        .map(|gateway| GatewayInstance::new(builder, &mut allocator, gateway))
        .collect();

    // All routes are attached before any is translated, because a route's priority depends on the other routes
    // of its port.
    let parents = attachment::ParentIndex::new(&gateways);
    let routes = oldest_first(snapshot.routes.values().flat_map(BTreeMap::values));
    let attachments: Vec<_> =
        routes.iter().map(|route| parents.attach(snapshot, &mut gateways, route)).collect();

    let mut tls_policies = backend_tls::BackendTlsPolicies::new(snapshot);
    for (route, attachments) in routes.into_iter().zip(attachments) {
        let mut parents = Vec::new();
        for attachment in attachments {
            let GatewayInstance { object, listeners, ports, client_certificate, .. } =
                &mut gateways[attachment.gateway];
            let mut resolver = BackendResolver {
                builder,
                tls_policies: &mut tls_policies,
                route,
                gateway: &object.id,
                client_certificate,
                report: RouteReport::default(),
            };
            resolver.check_references();
            for index in attachment.listeners.iter().flatten() {
                let listener = &listeners[*index];
                let Some(port) = ports.get_mut(&listener.spec.port).filter(|_| listener.failure().is_none())
                else {
                    continue;
                };
                resolver.report.has_running_listener = true;
                if matches!(route.id.kind, Kind::HttpRoute | Kind::GrpcRoute) {
                    http::add_routes(&mut resolver, listener, port);
                } else {
                    streams::add_destinations(&mut resolver, listener, port);
                }
            }
            parents.push(resolver.report.into_status(route, attachment.parent, attachment.listeners.err()));
        }
        feedback.set_status(route, StatusDetails::Route { parents });
    }

    tls_policies.report(feedback);
    for gateway in gateways {
        gateway.finish(builder, feedback);
    }
}
