//! The controller's behaviour while its role lacks the permission for an optional kind.

use serde_json::{Value, json};

use crate::mock_servers::{MockServers, MockState};

fn set_object(state: &mut MockState, kind: &'static str, yaml: &str) {
    let mut object: Value = serde_saphyr::from_str(yaml).unwrap();
    object["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    state.objects.insert(kind, vec![object]);
}

fn set_endpoint(state: &mut MockState, address: &str) {
    let slice = format!(
        "metadata: {{ name: dns, namespace: shop, labels: {{ kubernetes.io/service-name: dns }} }}
ports: [{{ name: udp, port: 53, protocol: UDP }}]
endpoints: [{{ addresses: [{address}] }}]"
    );
    set_object(state, "endpointslices", &slice);
}

fn servers_with_udp_route() -> MockServers {
    let servers = MockServers::start();
    let metadata = "metadata: { name: dns, namespace: shop }";
    servers.update(|state| {
        set_object(state, "namespaces", "metadata: { name: shop }");
        set_object(
            state,
            "gatewayclasses",
            "metadata: { name: gogate }\nspec: { controllerName: gogate.dev/gateway-controller }",
        );
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: udp, protocol: UDP, port: 53 }]"),
            ("services", "ports: [{ name: udp, port: 53, protocol: UDP }]"),
            ("udproutes", "parentRefs: [{ name: dns }], rules: [{ backendRefs: [{ name: dns, port: 53 }] }]"),
        ] {
            set_object(state, kind, &format!("{metadata}\nspec: {{ {spec} }}"));
        }
        set_endpoint(state, "192.0.2.1");
    });
    servers
}

/// Returns the service to which the only listener of a part forwards.
fn forwarded_service(part: &Value) -> Option<&str> {
    part["listeners"].as_object()?.values().next()?["split"][0]["service"].as_str()
}

fn has_warned(state: &MockState) -> bool {
    state.log.iter().any(|line| line.contains("WARN") && line.contains("`list` and `watch` on `udproutes`"))
}

#[test]
fn the_controller_starts_without_the_permission_and_serves_udp_routes_once_it_is_granted() {
    let servers = servers_with_udp_route();
    servers.update(|state| state.forbidden.insert("udproutes"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_warned(state) && !state.parts.is_empty());
    assert!(servers.update(|state| forwarded_service(&state.parts[0]).is_none()));
    servers.update(|state| state.forbidden.clear());
    servers.wait_until(|state| state.parts.last().and_then(forwarded_service).is_some());
}

#[test]
fn the_refusals_of_a_starting_api_server_do_not_count_as_a_missing_permission() {
    let servers = servers_with_udp_route();
    servers.update(|state| state.forbidden_once.extend(["namespaces", "gateways", "udproutes"]));
    let _controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    servers.update(|state| assert!(forwarded_service(&state.parts[0]).is_some() && !has_warned(state)));
}

#[test]
fn a_revoked_permission_removes_no_udp_route_even_after_a_restart() {
    let servers = servers_with_udp_route();
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    let part = servers.update(|state| state.parts[0].clone());
    let service = forwarded_service(&part).unwrap();
    servers.update(|state| state.forbidden.insert("udproutes"));
    servers.wait_until(has_warned);
    // The controller applies its part again when an operator has changed the document.
    servers.update(|state| state.version += 1);
    servers.wait_until(|state| state.parts.len() == 2);

    drop(controller);
    servers.update(|state| set_endpoint(state, "192.0.2.2"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() == 3);
    servers.update(|state| {
        assert_eq!(state.parts, [part.clone(), part.clone(), part.clone()]);
        assert_eq!(state.instances[service], json!([{ "address": "192.0.2.2:53" }]));
        state.objects.remove("udproutes");
        state.forbidden.clear();
    });
    servers.wait_until(|state| state.parts.last().is_some_and(|part| forwarded_service(part).is_none()));
}

#[test]
fn a_restart_without_the_permission_for_tcp_routes_keeps_their_backends() {
    let servers = servers_with_udp_route();
    servers.update(|state| {
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: tcp, protocol: TCP, port: 53 }]"),
            ("services", "ports: [{ name: tcp, port: 53 }]"),
            ("tcproutes", "parentRefs: [{ name: dns }], rules: [{ backendRefs: [{ name: dns, port: 53 }] }]"),
        ] {
            set_object(
                state,
                kind,
                &format!("metadata: {{ name: dns, namespace: shop }}\nspec: {{ {spec} }}"),
            );
        }
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().and_then(forwarded_service).is_some());
    drop(controller);
    let applied = servers.update(|state| {
        state.forbidden.insert("tcproutes");
        state.parts.len()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() > applied);
    servers.update(|state| assert_eq!(state.parts[applied], state.parts[applied - 1]));
}

#[test]
fn missing_permissions_for_other_optional_kinds_leave_udp_routes_working() {
    let servers = servers_with_udp_route();
    servers.update(|state| state.forbidden.extend(["grpcroutes", "tlsroutes", "tcproutes", "listenersets"]));
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().and_then(forwarded_service).is_some());
}

#[test]
fn a_restart_without_the_permission_for_grpc_routes_does_not_remove_their_protection() {
    let servers = servers_with_udp_route();
    servers.update(|state| {
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: web, protocol: HTTP, port: 80 }]"),
            ("grpcroutes", "parentRefs: [{ name: dns }], rules: [{ matches: [{ method: { service: Admin } }], filters: [{ type: ExtensionRef }] }]"),
        ] {
            set_object(state, kind, &format!("metadata: {{ name: dns, namespace: shop }}\nspec: {{ {spec} }}"));
        }
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| state.forbidden.insert("grpcroutes"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.log.iter().any(|line| line.contains("belongs to a GRPCRoute")));
    servers.update(|state| assert!(state.parts.iter().all(|part| part.to_string().contains("/Admin"))));
}

#[test]
fn a_missing_permission_for_an_unused_kind_does_not_keep_a_deleted_protected_route() {
    let servers = servers_with_udp_route();
    servers.update(|state| {
        state.forbidden.extend(["grpcroutes", "listenersets"]);
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: web, protocol: HTTP, port: 80 }]"),
            ("httproutes", "parentRefs: [{ name: dns }], rules: [{ matches: [{ path: { value: /admin } }], filters: [{ type: ExtensionRef }] }]"),
        ] {
            set_object(state, kind, &format!("metadata: {{ name: dns, namespace: shop }}\nspec: {{ {spec} }}"));
        }
    });
    let has_route =
        |state: &MockState| state.parts.last().is_some_and(|part| part.to_string().contains("/admin"));
    let controller = servers.start_controller();
    servers.wait_until(has_route);
    drop(controller);
    servers.update(|state| state.objects.remove("httproutes"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| !has_route(state));
}

#[test]
fn a_restart_without_the_permissions_for_a_namespace_keeps_its_routes_until_it_is_deleted() {
    let (terminating, recreated) =
        ("metadata: { name: shop }\nstatus: { phase: Terminating }", "metadata: { name: shop, uid: new }");
    for namespace in [terminating, recreated] {
        let servers = servers_with_udp_route();
        let arguments = ["--watch-namespaces", "shop"];
        let controller = servers.start_controller_with(&arguments);
        let is_served = |state: &MockState| state.parts.last().and_then(forwarded_service).is_some();
        servers.wait_until(is_served);
        drop(controller);
        servers.update(|state| state.forbidden_namespace = Some("shop"));
        let controller = servers.start_controller_with(&arguments);
        servers
            .wait_until(|state| state.log.iter().any(|line| line.contains("shop had objects of the kind")));
        assert!(servers.update(|state| is_served(state)));

        drop(controller);
        servers.update(|state| set_object(state, "namespaces", namespace));
        let _controller = servers.start_controller_with(&arguments);
        servers.wait_until(|state| !is_served(state));
    }
}

#[test]
fn a_restart_without_the_permission_for_endpoint_slices_keeps_the_instances() {
    let servers = servers_with_udp_route();
    let arguments = ["--watch-namespaces", "shop"];
    let controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    let (instances, applied) = servers.update(|state| {
        state.forbidden.insert("endpointslices");
        (state.instances.clone(), state.parts.len())
    });
    let _controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| state.parts.len() > applied);
    servers.update(|state| assert_eq!(state.instances, instances));
}

#[test]
fn a_restart_without_any_permission_for_routes_does_not_remove_the_protection_of_a_grpc_route() {
    let servers = servers_with_udp_route();
    servers.update(|state| {
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: web, protocol: HTTP, port: 80 }]"),
            ("grpcroutes", "parentRefs: [{ name: dns }], rules: [{ matches: [{ method: { service: Admin } }], filters: [{ type: ExtensionRef }] }]"),
        ] {
            set_object(state, kind, &format!("metadata: {{ name: dns, namespace: shop }}\nspec: {{ {spec} }}"));
        }
    });
    let arguments = ["--watch-namespaces", "shop"];
    let controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| state.forbidden.extend(["grpcroutes", "httproutes"]));
    let _controller = servers.start_controller_with(&arguments);
    servers.wait_until(|state| state.log.iter().any(|line| line.contains("objects of the kind GRPCRoute")));
    servers.update(|state| assert!(state.parts.iter().all(|part| part.to_string().contains("/Admin"))));
}

#[test]
fn a_backend_receives_no_requests_while_its_tls_policies_are_unknown() {
    let servers = servers_with_udp_route();
    servers.update(|state| {
        state.forbidden.insert("backendtlspolicies");
        for (kind, spec) in [
            ("gateways", "gatewayClassName: gogate, listeners: [{ name: web, protocol: HTTP, port: 80 }]"),
            ("services", "ports: [{ port: 80 }]"),
            (
                "httproutes",
                "parentRefs: [{ name: dns }], rules: [{ backendRefs: [{ name: dns, port: 80 }] }]",
            ),
        ] {
            set_object(
                state,
                kind,
                &format!("metadata: {{ name: dns, namespace: shop }}\nspec: {{ {spec} }}"),
            );
        }
    });
    let _controller = servers.start_controller_with(&["--watch-namespaces", "shop"]);
    servers.wait_until(|state| !state.parts.is_empty());
    servers.update(|state| {
        assert!(state.parts[0]["services"].is_null(), "{}", state.parts[0]);
        state.forbidden.clear();
    });
    servers.wait_until(|state| state.parts.last().unwrap()["services"].is_object());
}
