//! The listeners and hosts that are added to served Gateways count against the nodes' memory.

use serde_json::{Value, json};

use crate::{
    capacity::add,
    memory_budget::{full_servers, part_contains, renew_shop_certificate, serves},
    mock_servers::{MockServers, MockState},
};

fn listeners(hosts: impl IntoIterator<Item = String>) -> Value {
    let listener = |(number, host)| json!({ "name": format!("l{number}"), "protocol": "TLS", "port": 443, "hostname": host, "tls": { "mode": "Passthrough" } });
    hosts.into_iter().enumerate().map(listener).collect()
}

/// Returns full servers on which each of the Gateways `saas/g0`, `saas/g1` and so on has the listener `first.gN.test`.
fn full_servers_with_gateways(count: usize) -> MockServers {
    full_servers(|state| add_gateways(state, count))
}

fn add_gateways(state: &mut MockState, count: usize) {
    for number in 0..count {
        let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners([format!("first.g{number}.test")]) });
        add(state, "gateways", &format!("saas/g{number}"), json!({ "spec": spec }));
    }
}

fn gateway(state: &mut MockState, number: usize) -> &mut Value {
    let gateways = state.objects.get_mut("gateways").unwrap();
    gateways.iter_mut().find(|own| own["metadata"]["name"] == format!("g{number}")).unwrap()
}

/// Gives a Gateway one listener for each label, which is followed by the Gateway's domain.
fn set_listeners(state: &mut MockState, number: usize, labels: impl IntoIterator<Item = impl AsRef<str>>) {
    gateway(state, number)["spec"]["listeners"] =
        listeners(labels.into_iter().map(|label| format!("{}.g{number}.test", label.as_ref())));
    state.watch_generation += 1;
}

#[test]
fn the_new_listeners_of_a_served_gateway_wait_for_memory_but_renamed_ones_do_not() {
    let servers = full_servers_with_gateways(2);
    servers.update(|state| {
        set_listeners(state, 0, ["renamed"]);
        set_listeners(state, 1, ["first", "second", "third"]);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| part_contains(state, "renamed.g0.test"));
    servers.update(|state| {
        assert_eq!(
            ["first", "second", "third"].map(|label| part_contains(state, &format!("{label}.g1.test"))),
            [true, false, false]
        );
        state.reported_bytes_max = None;
    });
    servers
        .wait_until(|state| part_contains(state, "second.g1.test") && part_contains(state, "third.g1.test"));
}

/// Starts a controller, and waits until it has applied a change.
pub fn apply_change(servers: &MockServers, change: impl FnOnce(&mut MockState)) {
    let versions = servers.update(|state| {
        change(state);
        // The renewal makes the controller apply a new part even if all of `change` is postponed, so that the test can wait for that part.
        renew_shop_certificate(state);
        state.parts.len()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() > versions);
}

#[test]
fn the_new_listeners_below_a_wildcard_wait_for_memory_while_the_others_stay_served() {
    const GATEWAYS: usize = 40;
    let labels = |customers| {
        ["*".to_owned()].into_iter().chain((0..customers).map(|index| format!("customer{index}")))
    };
    let servers = full_servers(|state| {
        add_gateways(state, GATEWAYS);
        (0..GATEWAYS).for_each(|number| set_listeners(state, number, labels(1)));
    });
    apply_change(&servers, |state| (0..GATEWAYS).for_each(|number| set_listeners(state, number, labels(63))));
    servers.update(|state| {
        let part = state.parts.last().unwrap().to_string();
        let count = |label: &str| part.matches(&format!("\"{label}")).count();
        assert_eq!([count("*.g"), count("customer0.g"), count("customer")], [GATEWAYS; 3]);
        assert!(serves(state, "shop-web.shop.test"));
    });
}

/// The number of Gateways that [`add_http_gateways`] adds.
const HTTP_GATEWAYS: usize = 8;

/// Returns an HTTP listener for a host below the domain of a Gateway. The domain is long, so that a few Gateways exceed the overdraft.
fn http_listener(gateway: usize, label: &str) -> Value {
    let (name, namespaces) = (label.replace('*', "all"), json!({ "namespaces": { "from": "All" } }));
    json!({ "name": name, "protocol": "HTTP", "port": 80, "hostname": http_host(gateway, label), "allowedRoutes": namespaces })
}

fn http_host(gateway: usize, label: &str) -> String {
    format!("{label}.{}.g{gateway}.test", "x".repeat(60))
}

fn customer_labels() -> Vec<String> {
    (0..60).map(|index| format!("customer{index}")).collect()
}

/// Adds Gateways of `saas`. Each has a listener for each of the `labels`, and a route of the shop.
/// That route has the hosts of all customers, and the host `www`.
fn add_http_gateways(state: &mut MockState, labels: &[String]) {
    state.compiled_bytes_max = Some(2 << 20);
    for number in 0..HTTP_GATEWAYS {
        let listeners = Vec::from_iter(labels.iter().map(|label| http_listener(number, label)));
        let sets = json!({ "namespaces": { "from": "All" } });
        let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners, "allowedListeners": sets });
        add(state, "gateways", &format!("saas/g{number}"), json!({ "spec": spec }));
        let spec = json!({
            "parentRefs": [{ "name": format!("g{number}"), "namespace": "saas" }],
            "hostnames": Vec::from_iter(customer_labels().iter().chain([&"www".to_owned()]).map(|label| http_host(number, label))),
            "rules": [{ "matches": [{ "path": { "value": "/app" } }], "backendRefs": [{ "name": "web", "port": 80 }] }],
        });
        add(state, "httproutes", &format!("shop/r{number}"), json!({ "spec": spec }));
    }
}

fn add_http_listeners(state: &mut MockState, labels: &[String]) {
    for number in 0..HTTP_GATEWAYS {
        let listeners = gateway(state, number)["spec"]["listeners"].as_array_mut().unwrap();
        listeners.extend(labels.iter().map(|label| http_listener(number, label)));
    }
}

/// Returns the number of customers' hosts that are forwarded to a service, and the number that have a 404 route.
fn count_forwarded_and_isolated_hosts(state: &mut MockState) -> (usize, usize) {
    let routes = state.parts.last().unwrap()["routes"].as_array().unwrap();
    let is_of_customer =
        |route: &&Value| route["match"]["host"].as_str().is_some_and(|host| host.starts_with("customer"));
    let (isolated, forwarded): (Vec<_>, Vec<_>) =
        routes.iter().filter(is_of_customer).partition(|route| route["respond"]["status"] == 404);
    (forwarded.len(), isolated.len())
}

#[test]
fn a_new_wildcard_listener_that_does_not_fit_takes_no_served_host_offline() {
    let servers = full_servers(|state| add_http_gateways(state, &customer_labels()));
    apply_change(&servers, |state| add_http_listeners(state, &["*".to_owned()]));
    assert_eq!(servers.update(count_forwarded_and_isolated_hosts), (60 * HTTP_GATEWAYS, 0));
}

fn add_wildcard_sets(state: &mut MockState) {
    for number in 0..HTTP_GATEWAYS {
        let parent = json!({ "name": format!("g{number}"), "namespace": "saas" });
        let spec = json!({ "parentRef": parent, "listeners": [http_listener(number, "*")] });
        add(state, "listenersets", &format!("blog/set{number}"), json!({ "spec": spec }));
    }
}

#[test]
fn the_wildcard_listener_of_a_listener_set_does_not_count_against_its_gateway() {
    let servers = full_servers(|state| add_http_gateways(state, &customer_labels()));
    apply_change(&servers, add_wildcard_sets);
    assert_eq!(servers.update(count_forwarded_and_isolated_hosts), (60 * HTTP_GATEWAYS, 0));
}

#[test]
fn the_hosts_of_a_postponed_listener_stay_with_the_wildcard_listener() {
    let servers = full_servers(|state| add_http_gateways(state, &["*".to_owned()]));
    apply_change(&servers, |state| add_http_listeners(state, &customer_labels()));
    let (forwarded, isolated) = servers.update(count_forwarded_and_isolated_hosts);
    assert_eq!(forwarded, 60 * HTTP_GATEWAYS);
    assert!((1..forwarded).contains(&isolated), "{isolated}");
}

/// Moves the listeners and the route of each Gateway to a ListenerSet of `saas`. The Gateway retains one listener for another host.
fn move_listeners_to_sets(state: &mut MockState) {
    for number in 0..HTTP_GATEWAYS {
        let own = json!([{ "name": "own", "protocol": "HTTP", "port": 80, "hostname": "own.test" }]);
        let listeners = std::mem::replace(&mut gateway(state, number)["spec"]["listeners"], own);
        let spec = json!({ "parentRef": { "name": format!("g{number}") }, "listeners": listeners });
        add(state, "listenersets", &format!("saas/g{number}"), json!({ "spec": spec }));
        state.objects.get_mut("httproutes").unwrap()[number]["spec"]["parentRefs"][0]["kind"] =
            json!("ListenerSet");
    }
}

#[test]
fn a_wildcard_listener_of_another_team_takes_no_served_listener_set_offline() {
    let servers = full_servers(|state| {
        add_http_gateways(state, &customer_labels());
        move_listeners_to_sets(state);
    });
    apply_change(&servers, add_wildcard_sets);
    assert_eq!(servers.update(count_forwarded_and_isolated_hosts), (60 * HTTP_GATEWAYS, 0));
}

#[test]
fn a_served_listener_set_loses_only_its_new_listeners() {
    let servers = full_servers(|state| {
        add_http_gateways(state, &["*".to_owned(), "customer0".to_owned()]);
        move_listeners_to_sets(state);
    });
    apply_change(&servers, |state| {
        for (number, set) in state.objects.get_mut("listenersets").unwrap().iter_mut().enumerate() {
            let new = (0..60).map(|index| http_listener(number, &format!("new{index}")));
            set["spec"]["listeners"].as_array_mut().unwrap().extend(new);
        }
    });
    assert_eq!(servers.update(count_forwarded_and_isolated_hosts), (60 * HTTP_GATEWAYS, HTTP_GATEWAYS));
    servers.update(|state| assert!(!part_contains(state, "new0.")));
}

#[test]
fn a_new_port_of_a_gateway_takes_no_route_of_another_team_offline() {
    let servers = full_servers(|state| {
        add_http_gateways(state, &["*".to_owned()]);
        for route in state.objects.get_mut("httproutes").unwrap() {
            let mut protected = route["spec"]["rules"][0].clone();
            protected["matches"][0]["path"]["value"] = json!("/app/api");
            protected["filters"] = json!([{ "type": "RequestHeaderModifier", "requestHeaderModifier": { "remove": ["x-user"] } }]);
            route["spec"]["rules"].as_array_mut().unwrap().push(protected);
        }
    });
    apply_change(&servers, |state| {
        for number in 0..HTTP_GATEWAYS {
            let mut listener = http_listener(number, "*");
            (listener["name"], listener["port"]) = (json!("other"), json!(8080));
            gateway(state, number)["spec"]["listeners"].as_array_mut().unwrap().push(listener);
        }
    });
    assert_eq!(servers.update(count_forwarded_and_isolated_hosts), (2 * 60 * HTTP_GATEWAYS, 0));
}

#[test]
fn the_new_ports_of_listener_sets_do_not_count_against_their_gateway() {
    let servers = full_servers_with_gateways(0);
    apply_change(&servers, |state| {
        for set in 0..8 {
            let listener = |number: u16| {
                let (port, hostname) = (1000 + set * 64 + number, format!("c{number}.set{set}.test"));
                json!({ "name": format!("l{number}"), "protocol": "TLS", "port": port, "hostname": hostname, "tls": { "mode": "Passthrough" } })
            };
            let spec = json!({ "parentRef": { "name": "edge" }, "listeners": Vec::from_iter((0..64).map(listener)) });
            add(state, "listenersets", &format!("shop/set{set}"), json!({ "spec": spec }));
        }
    });
    servers.update(|state| {
        assert!(part_contains(state, "k8s.shop.edge.80.") && !part_contains(state, ".set7.test"));
    });
}

#[test]
fn a_route_is_not_programmed_until_its_new_host_is_served() {
    let servers = full_servers(|state| {
        let rule = json!({ "backendRefs": [{ "name": "web", "port": 80 }] });
        let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": ["old.test"], "rules": [rule] });
        add(state, "httproutes", "saas/api", json!({ "spec": spec }));
    });
    servers.update(|state| {
        state.objects.get_mut("httproutes").unwrap()[0]["spec"]["hostnames"] =
            json!(["old.test", "new.test"]);
        state.objects.get_mut("httproutes").unwrap()[0]["metadata"]["generation"] = json!(2);
    });
    let has_reason = |state: &MockState, reason: &str| {
        let conditions = state.statuses.get("api").and_then(|own| own["parents"][0]["conditions"].as_array());
        let mut conditions = conditions.into_iter().flatten();
        conditions.any(|own| {
            own["type"] == "Programmed" && own["reason"] == reason && own["observedGeneration"] == 2
        })
    };
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_reason(state, "Pending"));
    servers.update(|state| {
        assert!(serves(state, "old.test") && !serves(state, "new.test"));
        state.reported_bytes_max = None;
    });
    servers.wait_until(|state| has_reason(state, "Programmed") && serves(state, "new.test"));
}

#[test]
fn a_listener_is_not_programmed_while_a_wider_listener_receives_the_requests_of_its_postponed_route() {
    let servers = full_servers(|state| {
        add_http_gateways(state, &["*".to_owned()]);
        let rule = json!({ "backendRefs": [{ "name": "web", "port": 80 }] });
        let spec =
            json!({ "parentRefs": [{ "name": "g0" }], "hostnames": [http_host(0, "old")], "rules": [rule] });
        add(state, "httproutes", "saas/api", json!({ "spec": spec }));
    });
    servers.update(|state| {
        // This route matches all requests of the new listener, which therefore needs no 404 route unless the route is postponed.
        let route = state.objects.get_mut("httproutes").unwrap().last_mut().unwrap();
        route["spec"]["hostnames"] = json!([http_host(0, "old"), http_host(0, "new")]);
        gateway(state, 0)["spec"]["listeners"].as_array_mut().unwrap().push(http_listener(0, "new"));
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        state.statuses.get("g0").is_some_and(|status| status["listeners"][1].is_object())
    });
    servers.update(|state| {
        let listener = state.statuses["g0"]["listeners"][1].to_string();
        assert!(listener.contains("the listener is not served yet"), "{listener}");
        assert!(serves(state, &http_host(0, "old")) && !serves(state, &http_host(0, "new")));
    });
}

#[test]
fn a_protected_host_is_denied_while_its_listener_waits_for_memory() {
    let servers = full_servers(|state| add_http_gateways(state, &["*".to_owned()]));
    apply_change(&servers, |state| {
        gateway(state, 0)["spec"]["listeners"].as_array_mut().unwrap().push(http_listener(0, "admin"));
        let parent = json!({ "name": "g0", "namespace": "saas", "sectionName": "admin" });
        let spec = json!({ "parentRefs": [parent], "rules": [{ "matches": [{ "path": { "value": "/app" } }], "backendRefs": [{ "name": "web", "port": 80 }] }] });
        let metadata = json!({ "annotations": { "gogate.dev/policies": "login" } });
        add(state, "httproutes", "shop/admin", json!({ "metadata": metadata, "spec": spec }));
        let open = &mut state.objects.get_mut("httproutes").unwrap()[0]["spec"]["hostnames"];
        *open = json!([http_host(0, "*")]);
    });
    servers.update(|state| {
        let routes = state.parts.last().unwrap()["routes"].as_array().unwrap();
        let of_host =
            Vec::from_iter(routes.iter().filter(|route| route["match"]["host"] == http_host(0, "admin")));
        let [denial] = of_host[..] else { panic!("{of_host:?}") };
        assert!(
            denial["respond"]["status"] == 500 && denial["match"]["path_regex"] == "/(?:app).*",
            "{denial}"
        );
    });
}
