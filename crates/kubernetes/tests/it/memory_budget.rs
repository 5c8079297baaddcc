//! One team's growth leaves the nodes enough memory to compile the whole document, which another team's renewal needs.

use std::ops::Range;

use serde_json::{Value, json};

use crate::{
    capacity::{add, servers_with_two_teams},
    ingress::fixture::manifest,
    mock_servers::{MockServers, MockState},
    secret_store::key_pair,
};

pub const COMPILED_BYTES_MAX: usize = 400 << 10;

/// Adds an Ingress with the host `NAMESPACE-NAME.shop.test`, whose certificate is in the Secret of the same name if it has `tls`.
pub fn add_ingress(state: &mut MockState, name: &str, paths: usize, tls: bool) {
    let mut ingress = manifest(&format!("Prefix {}.shop.test/ web", name.replace('/', "-")), &[]);
    let list = &mut ingress["spec"]["rules"][0]["http"]["paths"];
    let path =
        |number| json!({ "path": format!("/{number}"), "pathType": "Prefix", "backend": list[0]["backend"] });
    *list = (0..paths).map(path).collect();
    if tls {
        ingress["spec"]["tls"] = json!([{ "secretName": name.split_once('/').unwrap().1 }]);
    }
    add(state, "ingresses", name, ingress);
}

pub fn add_customers(state: &mut MockState) {
    (0..100).for_each(|number| add_ingress(state, &format!("saas/n{number}"), 25, false));
}

/// Returns servers whose gateway serves the shop's Ingress with its first certificate.
pub fn servers_with_a_shop(prepare: impl FnOnce(&mut MockState)) -> MockServers {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        state.compiled_bytes_max = Some(COMPILED_BYTES_MAX);
        let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
        let spec = json!({ "controller": "gogate.dev/ingress-controller" });
        add(
            state,
            "ingressclasses",
            "/gogate",
            json!({ "metadata": { "annotations": annotations }, "spec": spec }),
        );
        add(state, "secrets", "shop/web", json!({ "stringData": key_pair() }));
        add_ingress(state, "shop/web", 1, true);
        prepare(state);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        !state.parts.is_empty() && certificate_of(state, "shop-web.shop.test").is_string()
    });
    servers
}

pub fn renew_shop_certificate(state: &mut MockState) {
    state.objects.get_mut("secrets").unwrap()[0]["stringData"] = key_pair();
}

pub fn certificate_of(state: &MockState, host: &str) -> Value {
    state.parts.last().unwrap()["listeners"]["k8s.ingress-https"]["server_names"][host]["certificates"][0]
        .clone()
}

pub fn serves(state: &MockState, host: &str) -> bool {
    state.parts.last().unwrap()["routes"]
        .as_array()
        .unwrap()
        .iter()
        .any(|route| route["match"]["host"] == host)
}

pub fn has_event(state: &MockState, name: &str, text: &str) -> bool {
    state.events.iter().any(|event| event.starts_with(&format!("\"{name}\"")) && event.contains(text))
}

/// Checks that the shop can renew its certificate and add a host with TLS after `grow` has filled the nodes.
fn assert_shop_can_change_listeners(
    grow: fn(&mut MockState),
    is_left_out: fn(&MockState) -> bool,
) -> MockServers {
    let servers = servers_with_a_shop(|_| ());
    servers.update(grow);
    let controller = servers.start_controller();
    servers.wait_until(is_left_out);
    drop(controller);
    let old = servers.update(|state| {
        renew_shop_certificate(state);
        add(state, "secrets", "shop/blog", json!({ "stringData": key_pair() }));
        add_ingress(state, "shop/blog", 1, true);
        certificate_of(state, "shop-web.shop.test")
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        certificate_of(state, "shop-web.shop.test") != old
            && certificate_of(state, "shop-blog.shop.test").is_string()
    });
    servers.update(|state| {
        assert!(serves(state, "shop-web.shop.test") && state.active_bytes() <= COMPILED_BYTES_MAX);
    });
    servers
}

#[test]
fn plain_ingresses_leave_memory_for_the_listener_changes_of_another_namespace() {
    let servers = assert_shop_can_change_listeners(add_customers, |state| has_event(state, "n99", "memory"));
    servers
        .update(|state| assert!(serves(state, "saas-n0.shop.test") && !serves(state, "saas-n99.shop.test")));
}

#[test]
fn new_gateways_leave_memory_for_the_listener_changes_of_another_namespace() {
    let add_gateways = |state: &mut MockState| {
        for gateway in 0..40 {
            let listener = |number| {
                let hostname = format!("customer-{number}.{}.group-{gateway}.test", "x".repeat(60));
                json!({ "name": format!("l{number}"), "protocol": "TLS", "port": 443, "hostname": hostname, "tls": { "mode": "Passthrough" } })
            };
            let spec =
                json!({ "gatewayClassName": "gogate", "listeners": Vec::from_iter((0..64).map(listener)) });
            add(state, "gateways", &format!("saas/n{gateway}"), json!({ "spec": spec }));
        }
    };
    let servers = assert_shop_can_change_listeners(add_gateways, |state| {
        state.parts.last().unwrap().to_string().contains("group-0.")
    });
    servers.update(|state| assert!(!state.parts.last().unwrap().to_string().contains("group-39.")));
}

#[test]
fn objects_that_were_left_out_are_served_soon_after_the_memory_limit_is_raised() {
    let servers = servers_with_a_shop(|_| ());
    servers.update(add_customers);
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n99", "memory"));
    servers.update(|state| state.compiled_bytes_max = Some(10 * COMPILED_BYTES_MAX));
    servers.wait_until(|state| serves(state, "saas-n99.shop.test"));
}

/// Returns servers on which the large namespace `saas` has the Ingresses `n0` to `n19`, and no memory is left for any namespace.
pub fn full_servers(prepare: impl FnOnce(&mut MockState)) -> MockServers {
    let servers = servers_with_a_shop(|state| {
        (0..20).for_each(|number| add_ingress(state, &format!("saas/n{number}"), 20, false));
        prepare(state);
    });
    servers.update(|state| state.reported_bytes_max = Some(state.active_bytes() / 2));
    servers
}

pub fn ingress<'a>(state: &'a mut MockState, name: &str) -> &'a mut Value {
    let ingresses = state.objects.get_mut("ingresses").unwrap();
    ingresses.iter_mut().find(|own| own["metadata"]["name"] == name).unwrap()
}

pub fn route_for<'a>(state: &'a MockState, host: &str, path: &str) -> Option<&'a Value> {
    let routes = state.parts.last().unwrap()["routes"].as_array().unwrap();
    routes.iter().find(|route| route["match"]["host"] == host && route["match"]["path_prefix"] == path)
}

fn protect(state: &mut MockState, name: &str) {
    ingress(state, name)["metadata"]["annotations"] =
        json!({ "nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.0/24" });
}

/// Adds the path `/new` and the host `new-NAME.test` to an Ingress.
fn extend(state: &mut MockState, name: &str) {
    let rules = ingress(state, name)["spec"]["rules"].as_array_mut().unwrap();
    let paths = rules[0]["http"]["paths"].as_array_mut().unwrap();
    paths.push(json!({ "path": "/new", "pathType": "Prefix", "backend": paths[0]["backend"] }));
    rules.push(json!({ "host": format!("new-{name}.test"), "http": rules[0]["http"] }));
}

#[test]
fn an_edit_that_does_not_fit_loses_only_its_new_routes_unless_they_protect_an_open_host() {
    let servers = full_servers(|state| {
        ["n1", "n3"].iter().for_each(|name| protect(state, name));
        add(state, "ingresses", "saas/open", manifest("Prefix saas-n3.shop.test/ web", &[]));
    });
    servers.update(|state| {
        ["n0", "n1", "n3"].iter().for_each(|name| extend(state, name));
        ingress(state, "n2")["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/renamed");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n0", "new hosts and paths are not served"));
    servers.update(|state| {
        for (host, path, is_served) in [
            ("saas-n0.shop.test", "/0", true),
            ("saas-n0.shop.test", "/new", false),
            ("new-n0.test", "/0", false),
            ("saas-n1.shop.test", "/0", true),
            ("saas-n1.shop.test", "/new", false),
            ("new-n1.test", "/0", false),
            ("saas-n2.shop.test", "/renamed", true),
            ("saas-n3.shop.test", "/new", true),
            ("new-n3.test", "/0", false),
        ] {
            assert_eq!(route_for(state, host, path).is_some(), is_served, "{host}{path}");
        }
    });
}

#[test]
fn a_postponed_protected_route_is_served_as_soon_as_an_open_route_would_receive_its_requests() {
    let servers = full_servers(|state| protect(state, "n1"));
    servers.update(|state| extend(state, "n1"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n1", "new hosts and paths are not served"));
    let earlier_parts = servers.update(|state| {
        // A changed host is admitted although the memory is full.
        ingress(state, "n2")["spec"]["rules"][0]["host"] = json!("*.test");
        state.watch_generation += 1;
        state.parts.len()
    });
    servers.wait_until(|state| serves(state, "*.test"));
    servers.update(|state| {
        let mut parts = state.parts[earlier_parts..].iter().map(Value::to_string);
        assert!(parts.all(|part| part.contains("*.test") == part.contains("new-n1.test")));
    });
}

#[test]
fn the_default_backend_of_another_namespace_admits_no_protected_ingress_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        add(state, "ingresses", "shop/default", json!({ "spec": { "defaultBackend": backend } }));
    });
    servers.update(|state| {
        add_ingress(state, "saas/new", 1, false);
        protect(state, "new");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "new", "memory"));
    servers.update(|state| assert!(!state.parts.last().unwrap().to_string().contains("saas.new")));
}

/// Replaces the rules of an Ingress with one path for each of the hosts `cNUMBER.test`.
pub fn set_customers(state: &mut MockState, name: &str, numbers: Range<usize>) {
    let rules = &mut ingress(state, name)["spec"]["rules"];
    let http = json!({ "paths": [rules[0]["http"]["paths"][0]] });
    *rules = numbers.map(|number| json!({ "host": format!("c{number}.test"), "http": http })).collect();
}

#[test]
fn an_edit_gets_only_as_many_new_routes_as_it_loses_when_the_memory_is_full() {
    let servers = full_servers(|state| set_customers(state, "n0", 0..5));
    servers.update(|state| set_customers(state, "n0", 1..25));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n0", "new hosts and paths are not served"));
    servers.update(|state| {
        let served = (0..25).filter(|number| serves(state, &format!("c{number}.test")));
        assert_eq!(served.count(), 5);
        assert!(serves(state, "c4.test"));
    });
}

#[test]
fn new_redirects_and_the_services_and_server_names_of_new_hosts_wait_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        ingress(state, "n0")["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/permanent-redirect": "https://www.test/" });
        add(state, "secrets", "saas/tls", json!({ "stringData": key_pair() }));
        ingress(state, "n1")["spec"]["tls"] = json!([{ "secretName": "tls" }]);
        add(state, "services", "saas/other", json!({ "spec": { "ports": [{ "port": 80 }] } }));
    });
    let before = servers.update(|state| {
        ["n0", "n1"].iter().for_each(|name| extend(state, name));
        ingress(state, "n1")["spec"]["rules"][1]["http"]["paths"][0]["backend"]["service"]["name"] =
            json!("other");
        state.parts.last().cloned()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| ["n0", "n1"].iter().all(|name| has_event(state, name, "are not served yet")));
    servers.update(|state| assert!(state.parts.last() == before.as_ref()));
}

#[test]
fn protections_for_served_hosts_exceed_the_budget_only_by_the_overdraft_of_their_namespace() {
    let servers = full_servers(|state| {
        add(state, "ingresses", "saas/landing", manifest("Prefix *.shop.test/ web", &[]));
    });
    let _controller = servers.start_controller();
    let before = servers.update(|state| state.active_bytes());
    // Each Ingress needs about 20 KiB.
    for number in 0..6 {
        let name = format!("guarded{number}");
        servers.update(|state| {
            add_ingress(state, &format!("saas/{name}"), 60, false);
            protect(state, &name);
            state.watch_generation += 1;
        });
        let is_served = |state: &MockState| serves(state, &format!("saas-{name}.shop.test"));
        servers.wait_until(|state| is_served(state) || has_event(state, &name, "memory"));
    }
    servers.update(|state| {
        assert!(serves(state, "saas-guarded0.shop.test") && !serves(state, "saas-guarded5.shop.test"));
        assert!(state.active_bytes() <= before + (64 << 10) && serves(state, "saas-n0.shop.test"));
        assert!(route_for(state, "*.shop.test", "/").is_none_or(|route| route["service"].is_null()));
    });
}

#[test]
fn a_returning_route_does_not_renew_the_overdraft_of_its_namespace() {
    let servers = full_servers(|state| {
        add(state, "ingresses", "saas/landing", manifest("Prefix *.shop.test/ web", &[]));
    });
    let _controller = servers.start_controller();
    let before = servers.update(|state| state.active_bytes());
    // Each Ingress needs about 20 KiB.
    for number in 0..6 {
        let name = format!("guarded{number}");
        servers.update(|state| {
            add_ingress(state, &format!("saas/{name}"), 60, false);
            protect(state, &name);
            state.watch_generation += 1;
        });
        let is_served = |state: &MockState| serves(state, &format!("saas-{name}.shop.test"));
        servers.wait_until(|state| is_served(state) || has_event(state, &name, "memory"));
        for (class, is_served) in [("mistyped", false), ("gogate", true)] {
            servers.update(|state| {
                ingress(state, "n0")["spec"]["ingressClassName"] = json!(class);
                state.watch_generation += 1;
            });
            servers.wait_until(|state| serves(state, "saas-n0.shop.test") == is_served);
        }
    }
    servers.update(|state| {
        assert!(serves(state, "saas-guarded1.shop.test") && state.active_bytes() <= before + (64 << 10));
    });
}

#[test]
fn every_kind_of_restriction_is_added_to_a_served_host_when_the_memory_is_full() {
    let route = |path: &str, backends: Value| {
        let rule = json!({ "matches": [{ "path": { "value": path } }], "backendRefs": backends });
        json!({ "spec": { "parentRefs": [{ "name": "edge" }], "hostnames": ["api.test"], "rules": [rule] } })
    };
    let servers = full_servers(|state| {
        add(state, "httproutes", "saas/api", route("/", json!([{ "name": "web", "port": 80 }])));
        add(state, "ingresses", "saas/landing", manifest("Prefix *.saas.test/ web", &[]));
    });
    servers.update(|state| {
        add(state, "httproutes", "saas/internal", route("/internal", json!([])));
        add(state, "secrets", "saas/partner", json!({ "stringData": key_pair() }));
        add(state, "secrets", "saas/ca", json!({ "stringData": { "ca.crt": key_pair()["tls.crt"] } }));
        for (name, rule, annotations) in [
            ("deny", "saas-n0.shop.test/admin", json!({ "configuration-snippet": "deny all;" })),
            (
                "password",
                "saas-n1.shop.test/admin",
                json!({ "auth-type": "basic", "auth-secret": "missing" }),
            ),
            ("mixed", "saas-n2.shop.test/admin", json!({ "allowlist-source-range": "192.0.2.0/24" })),
            ("login", "saas-n3.shop.test/admin", json!({ "force-ssl-redirect": "true" })),
            ("form", "saas-n4.shop.test/admin", json!({ "proxy-body-size": "1k" })),
            ("partner", "partner.saas.test/admin", json!({ "auth-tls-secret": "saas/ca" })),
        ] {
            let mut new = manifest(&format!("Prefix {rule} web"), &[]);
            for (key, value) in annotations.as_object().unwrap() {
                new["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] = value.clone();
            }
            add(state, "ingresses", &format!("saas/{name}"), new);
        }
        ingress(state, "partner")["spec"]["tls"] = json!([{ "secretName": "partner" }]);
        extend(state, "mixed");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "mixed", "memory"));
    servers.update(|state| {
        for host in (0..5).map(|number| format!("saas-n{number}.shop.test")) {
            let host = &*host;
            assert!(route_for(state, host, "/0").unwrap()["service"].is_string(), "{host}");
            assert!(route_for(state, host, "/admin").is_some(), "{host}");
        }
        assert!(route_for(state, "api.test", "/internal").is_some());
        assert!(
            route_for(state, "partner.saas.test", "/admin").is_some() && !serves(state, "new-mixed.test")
        );
        let server_names = &state.parts.last().unwrap()["listeners"]["k8s.ingress-https"]["server_names"];
        assert!(server_names["*.saas.test"]["client_ca_file"].is_null());
    });
}

#[test]
fn a_new_restriction_waits_with_its_certificate_until_an_open_route_moves_to_its_host() {
    let servers = full_servers(|_| ());
    let before = servers.update(|state| {
        add(state, "secrets", "saas/admin", json!({ "stringData": key_pair() }));
        add_ingress(state, "saas/admin", 1, true);
        ingress(state, "admin")["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/admin");
        protect(state, "admin");
        (state.parts.last().unwrap()["certificates"].clone(), state.secrets.clone())
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "admin", "memory"));
    servers.update(|state| {
        assert_eq!((state.parts.last().unwrap()["certificates"].clone(), state.secrets.clone()), before);
        assert!(!serves(state, "saas-admin.shop.test"));
        ingress(state, "n0")["spec"]["rules"][0]["host"] = json!("saas-admin.shop.test");
        state.watch_generation += 1;
    });
    servers.wait_until(|state| serves(state, "saas-admin.shop.test"));
    servers.update(|state| {
        for path in ["/0", "/admin"] {
            assert!(route_for(state, "saas-admin.shop.test", path).unwrap()["service"].is_string(), "{path}");
        }
    });
}

#[test]
fn a_metric_reports_full_memory_until_the_limit_is_raised() {
    let servers = servers_with_a_shop(|_| ());
    servers.update(add_customers);
    let _controller = servers.start_controller_with(&["--status-listen", "127.0.0.1:0"]);
    servers.wait_until(|state| has_event(state, "n99", "memory"));
    assert!(servers.controller_metrics().contains("\ngogate_kubernetes_memory_full 1\n"));
    servers.update(|state| state.compiled_bytes_max = Some(10 * COMPILED_BYTES_MAX));
    servers.wait_until(|state| serves(state, "saas-n99.shop.test"));
    assert!(servers.controller_metrics().contains("\ngogate_kubernetes_memory_full 0\n"));
}

#[test]
fn a_served_host_gets_a_protected_path_and_a_challenge_when_the_memory_is_full() {
    let servers = full_servers(|_| ());
    let (host, challenge) = ("saas-n0.shop.test", "/.well-known/acme-challenge/token");
    servers.update(|state| {
        for (name, path) in [("saas/admin", "/admin"), ("saas/solver", challenge), ("saas/open", "/open")] {
            add(state, "ingresses", name, manifest(&format!("Prefix {host}{path} web"), &[]));
        }
        protect(state, "admin");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "open", "memory"));
    servers.update(|state| {
        for path in ["/0", "/admin", challenge] {
            assert!(route_for(state, host, path).unwrap()["service"].is_string(), "{path}");
        }
    });
}

#[test]
fn a_host_that_only_redirects_gets_a_challenge_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        ingress(state, "n0")["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/permanent-redirect": "https://www.test/" });
    });
    let (host, challenge) = ("saas-n0.shop.test", "/.well-known/acme-challenge/token");
    servers.update(|state| {
        add(state, "ingresses", "saas/solver", manifest(&format!("Prefix {host}{challenge} web"), &[]));
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| route_for(state, host, challenge).is_some());
}

#[test]
fn a_narrowed_route_keeps_its_requests_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        add(state, "ingresses", "saas/root", manifest("Prefix root.test/ web", &[]));
        add(state, "ingresses", "saas/wildcard", manifest("Prefix *.saas.test/0 web", &[]));
    });
    servers.update(|state| {
        let paths = ingress(state, "n0")["spec"]["rules"][0]["http"].clone();
        ingress(state, "root")["spec"]["rules"][0]["http"] = paths.clone();
        let rule = |host| json!({ "host": host, "http": paths });
        ingress(state, "wildcard")["spec"]["rules"] = ["a.saas.test", "b.saas.test"].map(rule).into();
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        ["root.test", "a.saas.test", "b.saas.test"].iter().all(|host| route_for(state, host, "/19").is_some())
    });
}

#[test]
fn a_route_returns_after_a_brief_absence_when_the_memory_is_full() {
    let servers = full_servers(|_| ());
    servers.update(|state| add_ingress(state, "saas/waiting", 1, false));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    for (class, is_served) in [("mistyped", false), ("gogate", true)] {
        servers.update(|state| {
            ingress(state, "n0")["spec"]["ingressClassName"] = json!(class);
            state.watch_generation += 1;
        });
        servers.wait_until(|state| serves(state, "saas-n0.shop.test") == is_served);
    }
}

#[test]
fn waiting_objects_do_not_take_the_memory_of_routes_that_were_just_removed() {
    let add_ingresses = |state: &mut MockState, numbers: Range<usize>| {
        numbers.for_each(|number| add_ingress(state, &format!("saas/n{number}"), 25, false));
    };
    let servers = servers_with_a_shop(|state| add_ingresses(state, 0..40));
    servers.update(|state| {
        // The reserve is a quarter of this limit, and it is just free.
        state.reported_bytes_max = Some(state.active_bytes() * 4 / 3);
        add_ingresses(state, 40..60);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n59", "memory"));
    let set_class = |state: &mut MockState, class: &str| {
        for number in 0..15 {
            ingress(state, &format!("n{number}"))["spec"]["ingressClassName"] = json!(class);
        }
        state.watch_generation += 1;
    };
    let refusals =
        |state: &MockState| state.log.iter().filter(|line| line.contains("memory is full")).count();
    let earlier_refusals = servers.update(|state| {
        set_class(state, "mistyped");
        refusals(state)
    });
    // The removal makes the controller try the waiting objects again.
    servers.wait_until(|state| !serves(state, "saas-n14.shop.test") && refusals(state) > earlier_refusals);
    servers.update(|state| set_class(state, "gogate"));
    servers.wait_until(|state| serves(state, "saas-n14.shop.test"));
    servers.update(|state| {
        assert!(state.parts.iter().all(|part| !part.to_string().contains("saas-n42.shop.test")));
    });
}

#[test]
fn a_restriction_is_served_if_another_namespace_forwards_its_host_to_the_same_service() {
    let servers = full_servers(|state| {
        let from = json!({ "group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "shop" });
        let grant = json!({ "from": [from], "to": [{ "group": "", "kind": "Service" }] });
        add(state, "referencegrants", "saas/shop", json!({ "spec": grant }));
        let rule = json!({ "backendRefs": [{ "namespace": "saas", "name": "web", "port": 80 }] });
        let spec =
            json!({ "parentRefs": [{ "name": "edge" }], "hostnames": ["*.sites.test"], "rules": [rule] });
        add(state, "httproutes", "shop/sites", json!({ "spec": spec }));
        let listener = &mut state.objects.get_mut("gateways").unwrap()[1]["spec"]["listeners"][0];
        listener["allowedRoutes"] = json!({ "namespaces": { "from": "All" } });
    });
    servers.update(|state| {
        let filter =
            json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "remove": ["x-user"] } });
        let rule = json!({ "filters": [filter], "backendRefs": [{ "name": "web", "port": 80 }] });
        let parent = json!({ "name": "edge", "namespace": "shop" });
        let spec = json!({ "parentRefs": [parent], "hostnames": ["admin.sites.test"], "rules": [rule] });
        add(state, "httproutes", "saas/admin", json!({ "spec": spec }));
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| serves(state, "admin.sites.test"));
}

#[test]
fn a_renamed_rule_stays_served_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        let rule = json!({ "backendRefs": [{ "name": "web", "port": 80 }] });
        let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": ["api.test"], "rules": [rule] });
        add(state, "httproutes", "saas/api", json!({ "spec": spec }));
    });
    servers.update(|state| {
        state.objects.get_mut("httproutes").unwrap()[0]["spec"]["rules"][0]["name"] = json!("main");
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.last().unwrap().to_string().contains("saas.api.main"));
}

fn remove(state: &mut MockState, kind: &str, name: &str) -> Value {
    let objects = state.objects.get_mut(kind).unwrap();
    objects.remove(objects.iter().position(|object| object["metadata"]["name"] == name).unwrap())
}

pub fn part_contains(state: &MockState, text: &str) -> bool {
    state.parts.last().unwrap().to_string().contains(text)
}

#[test]
fn gateways_and_server_names_return_after_a_brief_absence_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        add(state, "secrets", "saas/tls", json!({ "stringData": key_pair() }));
        let tls = json!({ "certificateRefs": [{ "name": "tls" }] });
        let listeners = json!([{ "name": "https", "protocol": "HTTPS", "port": 443, "tls": tls }]);
        let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners });
        add(state, "gateways", "saas/secure", json!({ "spec": spec }));
        let rules = json!([{ "backendRefs": [{ "name": "web", "port": 80 }] }]);
        for (kind, parent, host) in [("httproutes", "secure", "api.test"), ("tlsroutes", "edge", "db.test")] {
            let spec = json!({ "parentRefs": [{ "name": parent }], "hostnames": [host], "rules": rules });
            add(state, kind, "saas/route", json!({ "spec": spec }));
        }
    });
    servers.update(|state| add_ingress(state, "saas/waiting", 1, false));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    for (kind, name, host) in [("secrets", "tls", "api.test"), ("tlsroutes", "route", "db.test")] {
        let object = servers.update(|state| {
            assert!(part_contains(state, host));
            state.watch_generation += 1;
            remove(state, kind, name)
        });
        servers.wait_until(|state| !part_contains(state, host));
        servers.update(|state| {
            state.objects.get_mut(kind).unwrap().push(object);
            state.watch_generation += 1;
        });
        servers.wait_until(|state| part_contains(state, host));
    }
    servers.update(|state| assert!(!serves(state, "saas-waiting.shop.test")));
}

#[test]
fn a_large_ingress_can_be_deleted_and_created_under_another_name_when_the_memory_is_full() {
    let servers = full_servers(|state| {
        state.compiled_bytes_max = Some(2 * COMPILED_BYTES_MAX);
        add_ingress(state, "saas/large", 500, false);
    });
    servers.update(|state| add_ingress(state, "saas/waiting", 1, false));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    let (old, bytes) = servers.update(|state| {
        state.watch_generation += 1;
        (remove(state, "ingresses", "large"), state.active_bytes())
    });
    servers.wait_until(|state| !serves(state, "saas-large.shop.test"));
    servers.update(|state| {
        assert!(bytes - state.active_bytes() > 64 << 10, "the Ingress must exceed the overdraft");
        add(state, "ingresses", "saas/renamed", json!({ "spec": old["spec"] }));
        state.watch_generation += 1;
    });
    servers.wait_until(|state| route_for(state, "saas-large.shop.test", "/499").is_some());
}

#[test]
fn routes_follow_their_renamed_gateway_when_the_memory_is_full() {
    let route = |parent: &str, paths: usize| {
        let matches =
            Vec::from_iter((0..paths).map(|number| json!({ "path": { "value": format!("/{number}") } })));
        let rule = json!({ "matches": matches, "backendRefs": [{ "name": "web", "port": 80 }] });
        json!({ "parentRefs": [{ "name": parent }], "hostnames": ["api.test"], "rules": [rule] })
    };
    let servers = full_servers(|state| {
        let spec = state.objects["gateways"][0]["spec"].clone();
        add(state, "gateways", "saas/a-longer-name", json!({ "spec": spec }));
        add(state, "httproutes", "saas/api", json!({ "spec": route("edge", 20) }));
    });
    servers.update(|state| add_ingress(state, "saas/waiting", 1, false));
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    servers.update(|state| {
        remove(state, "gateways", "edge");
        state.watch_generation += 1;
    });
    servers.wait_until(|state| !serves(state, "api.test"));
    servers.update(|state| {
        state.objects.get_mut("httproutes").unwrap()[0]["spec"] = route("a-longer-name", 25);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| serves(state, "api.test"));
    servers.update(|state| {
        let served = (0..25).filter(|number| route_for(state, "api.test", &format!("/{number}")).is_some());
        assert_eq!(served.count(), 20);
    });
}
