//! A namespace that exceeds the gateway's capacity with any kind of object loses its own objects, and no others.

use serde_json::{Value, json};

use crate::{
    harness::is_named_after,
    ingress::fixture::manifest,
    mock_servers::{MockServers, MockState},
};

/// Adds an object that is newer than all earlier objects.
pub fn add(state: &mut MockState, kind: &'static str, name: &str, mut object: Value) {
    let (namespace, name) = name.split_once('/').unwrap();
    let year = 2000 + state.objects.values().flatten().count();
    for (key, value) in
        [("namespace", namespace), ("name", name), ("creationTimestamp", &format!("{year}-01-01T00:00:00Z"))]
    {
        object["metadata"][key] = json!(value);
    }
    state.objects.entry(kind).or_default().push(object);
}

/// Returns servers on which the namespaces `saas` and `shop` each have the Gateway `edge` and the Service `web`.
pub fn servers_with_two_teams() -> MockServers {
    let servers = MockServers::start();
    servers.update(|state| {
        add(
            state,
            "gatewayclasses",
            "/gogate",
            json!({ "spec": { "controllerName": "gogate.dev/gateway-controller" } }),
        );
        for team in ["saas", "shop"] {
            let listeners = json!([
                { "name": "web", "protocol": "HTTP", "port": 80 },
                { "name": "tls", "protocol": "TLS", "port": 443, "tls": { "mode": "Passthrough" } },
            ]);
            let sets = json!({ "namespaces": { "from": "Same" } });
            let gateway =
                json!({ "gatewayClassName": "gogate", "listeners": listeners, "allowedListeners": sets });
            add(state, "gateways", &format!("{team}/edge"), json!({ "spec": gateway }));
            add(state, "services", &format!("{team}/web"), json!({ "spec": { "ports": [{ "port": 80 }] } }));
        }
    });
    servers
}

fn route(hosts: &[String], regexes: &[String]) -> Value {
    let matches =
        regexes.iter().map(|regex| json!({ "path": { "type": "RegularExpression", "value": regex } }));
    let rule = json!({ "matches": Vec::from_iter(matches), "backendRefs": [{ "name": "web", "port": 80 }] });
    json!({ "spec": { "parentRefs": [{ "name": "edge" }], "hostnames": hosts, "rules": [rule] } })
}

fn serves(part: &Value, object: &str) -> bool {
    part["routes"].as_array().into_iter().flatten().any(|route| is_named_after(&route["name"], object))
}

fn customer_hosts(group: usize, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("customer-{number}.group-{group}.{}.test", "x".repeat(60))).collect()
}

/// Checks that the first part has the shop's route, which is newer than the SaaS team's objects, and only some of the customers.
fn assert_only_customers_are_left_out(servers: &MockServers, customers: usize) {
    servers.update(|state| {
        add(state, "httproutes", "shop/web", route(&[], &[]));
        (state.server_names_per_write_max, state.routes_per_write_max) =
            (Some(customers * 3 / 4), Some(usize::MAX));
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    let part = servers.update(|state| state.parts[0].clone());
    assert!(serves(&part, "shop/web"));
    let served = part["listeners"].to_string().matches("customer-").count();
    assert!((1..customers).contains(&served), "{served} customers");
}

#[test]
fn tls_routes_for_which_the_nodes_lack_memory_hold_up_no_other_route() {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        for group in 0..4 {
            add(state, "tlsroutes", &format!("saas/n{group}"), route(&customer_hosts(group, 250), &[]));
        }
    });
    assert_only_customers_are_left_out(&servers, 1000);
}

#[test]
fn listener_sets_for_which_the_nodes_lack_memory_hold_up_no_other_route() {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        for group in 0..10 {
            let listener = |(number, host)| {
                json!({ "name": format!("l{number}"), "protocol": "TLS", "port": 443, "hostname": host, "tls": { "mode": "Passthrough" } })
            };
            let listeners: Vec<_> = customer_hosts(group, 60).into_iter().enumerate().map(listener).collect();
            let spec = json!({ "parentRef": { "name": "edge" }, "listeners": listeners });
            add(state, "listenersets", &format!("saas/n{group}"), json!({ "spec": spec }));
        }
    });
    assert_only_customers_are_left_out(&servers, 600);
}

#[test]
fn the_new_expressions_of_an_older_route_displace_no_served_expression() {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        state.checks_expressions = true;
        add(state, "httproutes", "saas/web", route(&[], &[]));
        add(state, "httproutes", "shop/web", route(&[], &["/items/[0-9]+".into()]));
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| !state.parts.is_empty());
    drop(controller);
    servers.update(|state| {
        let large: Vec<_> = (0..200).map(|number| format!("/{number}([a-z]{{1,60}}/){{1,30}}")).collect();
        state.objects.get_mut("httproutes").unwrap()[0]["spec"] = route(&[], &large)["spec"].clone();
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().unwrap().to_string().contains("{1,60}"));
    servers.update(|state| {
        assert!(state.parts.iter().all(|part| serves(part, "shop/web")));
        assert!(state.parts.last().unwrap().to_string().matches("{1,60}").count() < 200);
    });
}

fn add_pods(state: &mut MockState, service: &str, network: &str) {
    let endpoints = (1..=100).map(|pod| json!({ "addresses": [format!("{network}.{pod}")] }));
    let metadata = json!({ "labels": { "kubernetes.io/service-name": service.split_once('/').unwrap().1 } });
    let slice =
        json!({ "metadata": metadata, "ports": [{ "port": 80 }], "endpoints": Vec::from_iter(endpoints) });
    add(state, "endpointslices", service, slice);
}

fn add_ingress(state: &mut MockState, name: &str, service: &str, is_sticky: bool) {
    let mut ingress = manifest(&format!("Prefix {}.test/ {service}", name.replace('/', "-")), &[]);
    if is_sticky {
        ingress["metadata"]["annotations"] = json!({ "nginx.ingress.kubernetes.io/affinity": "cookie" });
    }
    add(state, "ingresses", name, ingress);
}

#[test]
fn the_copied_endpoints_of_sticky_ingresses_or_of_many_services_leave_memory_for_other_namespaces() {
    for is_sticky in [true, false] {
        let servers = servers_with_two_teams();
        servers.update(|state| {
            state.instances_max = Some(4000);
            let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
            let class = json!({ "metadata": { "annotations": annotations }, "spec": { "controller": "gogate.dev/ingress-controller" } });
            add(state, "ingressclasses", "/gogate", class);
            add_pods(state, "saas/web", "192.0.2");
            for name in (0..45).map(|number| format!("n{number}")) {
                add(state, "services", &format!("saas/{name}"), json!({ "spec": { "ports": [{ "port": 80 }] } }));
                add_pods(state, &format!("saas/{name}"), "192.0.2");
                add_ingress(state, &format!("saas/{name}"), if is_sticky { "web" } else { &name }, is_sticky);
            }
            add_pods(state, "shop/web", "198.51.100");
            (0..3).for_each(|number| add_ingress(state, &format!("shop/s{number}"), "web", true));
        });
        let _controller = servers.start_controller();
        servers.wait_until(|state| {
            let has_pods = |name: &String| state.instances.get(name).is_some_and(|set| set[99].is_object());
            let services = state.parts.last().and_then(|part| part["services"].as_object());
            services.is_some_and(|services| services.keys().all(has_pods))
                && state
                    .events
                    .iter()
                    .any(|event| event.starts_with("\"n44\"") && event.contains("the gateway's memory"))
        });
        let part = servers.update(|state| state.parts.last().unwrap().to_string());
        assert!(part.contains("shop-s2.test") && part.contains("saas-n0.test"));
    }
}

#[test]
fn a_new_port_that_overfills_the_part_takes_no_served_route_offline() {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        let path = |number| json!({ "path": { "value": format!("/{}/{number}", "x".repeat(900)) } });
        let rule = json!({ "matches": Vec::from_iter((0..50).map(path)), "backendRefs": [{ "name": "web", "port": 80 }] });
        let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": customer_hosts(0, 80), "rules": [rule] });
        add(state, "httproutes", "saas/web", json!({ "spec": spec }));
    });
    let controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().is_some_and(|part| serves(part, "saas/web")));
    drop(controller);
    servers.update(|state| {
        let listeners =
            state.objects.get_mut("gateways").unwrap()[0]["spec"]["listeners"].as_array_mut().unwrap();
        listeners.push(json!({ "name": "other", "protocol": "HTTP", "port": 8080 }));
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.events.iter().any(|event| event.contains("not served yet")));
    servers.update(|state| assert!(state.parts.iter().all(|part| serves(part, "saas/web"))));
}
