//! The server names that served hosts gain count against the nodes' memory, as new routes do.

use serde_json::{Value, json};

use crate::{
    capacity::add,
    ingress::fixture::manifest,
    memory_budget::{
        certificate_of, full_servers, has_event, ingress, part_contains, renew_shop_certificate, serves,
        set_customers,
    },
    mock_servers::{MockServers, MockState},
    secret_store::key_pair,
};

/// Returns full servers on which the Ingress `saas/n0` has the hosts `c0.shop.test` to `c299.shop.test`.
fn full_servers_with_many_hosts(prepare: impl FnOnce(&mut MockState)) -> MockServers {
    full_servers(|state| {
        state.compiled_bytes_max = state.compiled_bytes_max.map(|bytes| 4 * bytes);
        set_customers(state, "n0", 0..300);
        for (number, rule) in
            ingress(state, "n0")["spec"]["rules"].as_array_mut().unwrap().iter_mut().enumerate()
        {
            rule["host"] = json!(format!("c{number}.shop.test"));
        }
        prepare(state);
    })
}

/// Gives the hosts of `saas/n0` such long names that their empty server names need 75 KiB.
fn lengthen_hosts(state: &mut MockState) {
    let domain = vec!["x".repeat(54); 4].join(".");
    for (number, rule) in ingress(state, "n0")["spec"]["rules"].as_array_mut().unwrap().iter_mut().enumerate()
    {
        rule["host"] = json!(format!("c{number}.{domain}.shop.test"));
    }
}

fn request_tls(state: &mut MockState) {
    ingress(state, "n0")["spec"]["tls"] = json!([{ "secretName": "shared" }]);
}

fn add_shared_secret(state: &mut MockState) {
    add(state, "secrets", "saas/shared", json!({ "stringData": key_pair() }));
}

fn server_name_count(state: &MockState) -> usize {
    let names = &state.parts.last().unwrap()["listeners"]["k8s.ingress-https"]["server_names"];
    names.as_object().map_or(0, serde_json::Map::len)
}

/// Lets the large namespaces use about `bytes` more. The reserve is a quarter of the reported limit.
fn free_bytes(state: &mut MockState, bytes: usize) {
    state.reported_bytes_max = Some((state.active_bytes() + bytes) * 4 / 3);
}

/// Checks that only some hosts get their certificate in a `change` while `free_kib` are free, and the others once more memory is free.
fn assert_certificates_wait(prepare: fn(&mut MockState), change: fn(&mut MockState), free_kib: usize) {
    let certified_count = |part: &Value| {
        let names = &part["listeners"]["k8s.ingress-https"]["server_names"];
        (0..300).filter(|number| names[format!("c{number}.shop.test")]["certificates"].is_array()).count()
    };
    let servers = full_servers_with_many_hosts(prepare);
    servers.update(|state| {
        free_bytes(state, free_kib << 10);
        change(state);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n0", "default certificate: the gateway's memory is full"));
    servers.update(|state| {
        // The mock needs less memory than the controller estimates, so a retry may admit further hosts.
        let first_count = state.parts.iter().map(certified_count).find(|count| *count > 0);
        assert!(first_count.is_some_and(|count| count < 250), "{first_count:?}");
        assert!(serves(state, "c0.shop.test") && serves(state, "c299.shop.test"));
        free_bytes(state, 300 << 10);
    });
    servers.wait_until(|state| certified_count(state.parts.last().unwrap()) == 300);
}

#[test]
fn hosts_that_turn_on_tls_use_the_default_certificate_until_their_server_names_fit() {
    // The redirects to HTTPS need most of this memory.
    assert_certificates_wait(add_shared_secret, request_tls, 64);
}

#[test]
fn hosts_whose_secret_is_late_use_the_default_certificate_until_their_server_names_fit() {
    assert_certificates_wait(request_tls, add_shared_secret, 16);
}

#[test]
fn the_empty_server_names_below_a_wildcard_gain_a_certificate_only_if_it_fits() {
    let prepare = |state: &mut MockState| {
        request_tls(state);
        add_wildcard(state, json!([{ "secretName": "web" }]));
    };
    assert_certificates_wait(prepare, add_shared_secret, 16);
}

#[test]
fn hosts_with_client_authentication_stay_served_while_their_certificate_waits() {
    let prepare = |state: &mut MockState| {
        request_tls(state);
        require_client_certificates(state, "saas", "n0");
    };
    assert_certificates_wait(prepare, add_shared_secret, 16);
}

fn require_client_certificates(state: &mut MockState, namespace: &str, name: &str) {
    add(
        state,
        "secrets",
        &format!("{namespace}/ca"),
        json!({ "stringData": { "ca.crt": key_pair()["tls.crt"] } }),
    );
    ingress(state, name)["metadata"]["annotations"] =
        json!({ "nginx.ingress.kubernetes.io/auth-tls-secret": "ca" });
}

#[test]
fn a_shared_secret_can_be_deleted_and_created_again_when_the_memory_is_full() {
    let servers = full_servers_with_many_hosts(|state| {
        request_tls(state);
        add_shared_secret(state);
    });
    let _controller = servers.start_controller();
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().pop();
        state.watch_generation += 1;
    });
    servers.wait_until(|state| server_name_count(state) == 1);
    servers.update(|state| {
        add_shared_secret(state);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| server_name_count(state) == 301);
}

fn add_wildcard(state: &mut MockState, tls: Value) {
    let mut wildcard = manifest("Prefix *.shop.test/ web", &[]);
    wildcard["spec"]["tls"] = tls;
    add(state, "ingresses", "shop/wildcard", wildcard);
}

#[test]
fn a_wildcard_without_tls_adds_no_server_names() {
    let servers = full_servers_with_many_hosts(|state| add_wildcard(state, Value::Null));
    servers.update(|state| assert!(serves(state, "*.shop.test") && server_name_count(state) == 1));
}

#[test]
fn a_wildcard_is_charged_for_the_server_names_that_it_causes_in_another_namespace() {
    let servers = full_servers_with_many_hosts(|state| add_wildcard(state, Value::Null));
    servers.update(|state| {
        // Small namespaces may add 5 KiB, which is enough for the wildcard's own entry.
        state.reported_bytes_max = Some(state.active_bytes() + (5 << 10));
        ingress(state, "wildcard")["spec"]["tls"] = json!([{ "secretName": "web" }]);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "wildcard", "memory is full"));
    servers.update(|state| {
        assert!(serves(state, "*.shop.test") && serves(state, "c299.shop.test"));
        assert!(server_name_count(state) == 1 && certificate_of(state, "shop-web.shop.test").is_string());
    });
}

#[test]
fn a_wildcard_whose_client_authentication_exceeds_the_overdraft_stays_out_when_it_is_tried_again() {
    let servers = full_servers_with_many_hosts(|state| {
        add_wildcard(state, Value::Null);
        lengthen_hosts(state);
    });
    let _controller = servers.start_controller();
    servers.update(|state| {
        ingress(state, "wildcard")["spec"]["tls"] = json!([{ "secretName": "web" }]);
        require_client_certificates(state, "shop", "wildcard");
        state.watch_generation += 1;
    });
    servers.wait_until(|state| !serves(state, "*.shop.test"));
    servers.update(|state| {
        add(state, "ingresses", "blog/waiting", manifest("Prefix blog.test/ web", &[]));
        state.watch_generation += 1;
    });
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    // This frees a part of the reserve, which only small namespaces may use.
    servers.update(|state| state.reported_bytes_max = Some(state.active_bytes() * 9 / 8));
    servers.wait_until(|state| serves(state, "blog.test"));
    servers.update(|state| assert_eq!(server_name_count(state), 1));
}

#[test]
fn a_listener_that_needs_more_memory_than_estimated_postpones_a_renewal_but_removes_no_served_object() {
    let servers = full_servers_with_many_hosts(|state| {
        lengthen_hosts(state);
        require_client_certificates(state, "saas", "n0");
    });
    let old = servers.update(|state| {
        (state.reported_bytes_max, state.server_names_per_write_max) = (None, Some(100));
        renew_shop_certificate(state);
        ingress(state, "web")["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.0/24" });
        certificate_of(state, "shop-web.shop.test")
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "web", "the previous certificate is served"));
    servers.update(|state| {
        assert!(part_contains(state, "192.0.2.0/24") && server_name_count(state) == 301);
        assert_eq!(certificate_of(state, "shop-web.shop.test"), old);
    });
}
