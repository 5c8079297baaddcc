//! Translates TLSRoutes, TCPRoutes and UDPRoutes.

use gogate_config::spec::{ServerNameSpec, StreamShareSpec};
use k8s_openapi::api::core::v1::ServicePort;

use super::{
    backends::{BackendResolver, weighted_backends},
    listeners::{Protocol, ResolvedListener},
    named_hosts::NamedHosts,
    ports::{Port, close_connections, tls_settings},
    references::gogate_annotations,
};
use crate::{
    part::values::check_server_name,
    resources::{Kind, routes::Rule},
};

/// The annotation of a UDPRoute that sets the `responses` of its listener.
const RESPONSES_ANNOTATION: &str = "gogate.dev/udp-responses";

/// Sends the connections or UDP sessions for the route's hosts to its backends, unless an older route has claimed those hosts, or
/// another route names them more specifically.
pub(super) fn add_destinations<'a>(
    resolver: &mut BackendResolver<'a, '_>,
    listener: &ResolvedListener<'a>,
    port: &mut Port<'a>,
    named_hosts: &NamedHosts<'a>,
) {
    let route = resolver.route;
    // The API allows exactly one rule.
    let Some(rule) = route.spec.rules.first() else { return };
    let (mut split, mut responses) = (Vec::new(), None);
    let is_known = |name: &String| route.id.kind == Kind::UdpRoute && name == RESPONSES_ANNOTATION;
    match expected_responses(resolver, rule) {
        _ if !gogate_annotations(route).all(is_known) => {
            resolver
                .report
                .reject_rule(0, "policies apply only to HTTP requests; remove the annotation".into());
        }
        Err(problem) => resolver.report.reject_rule(0, problem),
        Ok(expected) => {
            responses = expected;
            let is_decrypted = listener.protocol == Some(Protocol::TlsTerminate);
            for (backend, weight) in weighted_backends(rule) {
                split.push(StreamShareSpec {
                    service: resolver.stream_service(&backend.reference, is_decrypted),
                    weight: Some(weight),
                });
            }
        }
    }
    if split.is_empty() {
        split = close_connections();
    }
    for host in port.route_hosts(&listener.spec.hostname, &route.spec.hostnames) {
        if !host.is_empty()
            && let Err(problem) = check_server_name(host)
        {
            resolver.report.reject_rule(0, problem);
            continue;
        }
        if !port.streams.contains_key(host)
            && !named_hosts.get(port.node_port, host).is_some_and(|named| named.outranks(route))
        {
            resolver.builder.claim_server_name(&port.listener_name, host);
            port.streams
                .insert(host.to_owned(), ServerNameSpec { split: split.clone(), ..tls_settings(listener) });
            port.responses = responses;
        }
    }
}

/// Returns the number of responses to each datagram of a UDPRoute, if that number is known. A DNS client uses a new port for each
/// query, so the sessions of a listener would run out if each lasted until its idle timeout.
fn expected_responses(resolver: &BackendResolver<'_, '_>, rule: &Rule) -> Result<Option<u32>, String> {
    let route = resolver.route;
    match route.annotations.get(RESPONSES_ANNOTATION).map(|value| value.trim()) {
        _ if route.id.kind != Kind::UdpRoute => Ok(None),
        Some("any") => Ok(None),
        Some(number) => number.parse::<u16>().map(|number| Some(number.into())).map_err(|_| {
            format!("the annotation `{RESPONSES_ANNOTATION}` must be a number up to 65535, or `any`")
        }),
        None => {
            let mut ports = rule
                .backend_refs
                .iter()
                .filter_map(|backend| resolver.port_of(&backend.reference))
                .peekable();
            Ok((ports.peek().is_some() && ports.all(is_dns)).then_some(1))
        }
    }
}

fn is_dns(port: &ServicePort) -> bool {
    let names_dns = |name: &String| name.split('-').any(|word| word.eq_ignore_ascii_case("dns"));
    port.port == 53 || port.name.iter().chain(&port.app_protocol).any(names_dns)
}
