//! The server names that served hosts gain count against the nodes' memory, as new routes do.

use serde_json::{Value, json};

use crate::{
    capacity::add,
    ingress::fixture::manifest,
    memory_budget::{certificate_of, full_servers, has_event, ingress, serves, set_customers},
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

fn request_tls(state: &mut MockState) {
    ingress(state, "n0")["spec"]["tls"] = json!([{ "secretName": "shared" }]);
}

fn add_shared_secret(state: &mut MockState) {
    add(state, "secrets", "saas/shared", json!({ "stringData": key_pair() }));
}

fn server_name_count_of(part: &Value) -> usize {
    part["listeners"]["k8s.ingress-https"]["server_names"].as_object().map_or(0, serde_json::Map::len)
}

fn server_name_count(state: &MockState) -> usize {
    server_name_count_of(state.parts.last().unwrap())
}

/// Lets the large namespaces use about `bytes` more. The reserve is a quarter of the reported limit.
fn free_bytes(state: &mut MockState, bytes: usize) {
    state.reported_bytes_max = Some((state.active_bytes() + bytes) * 4 / 3);
}

#[test]
fn hosts_that_begin_to_share_a_certificate_use_the_default_one_until_they_fit() {
    let steps: [fn(&mut MockState); 2] = [request_tls, add_shared_secret];
    for [first, second] in [steps, [steps[1], steps[0]]] {
        let servers = full_servers_with_many_hosts(first);
        servers.update(|state| {
            // This is enough for the redirects to HTTPS, but not for all server names.
            free_bytes(state, 64 << 10);
            second(state);
        });
        let _controller = servers.start_controller();
        servers
            .wait_until(|state| has_event(state, "n0", "default certificate: the gateway's memory is full"));
        servers.update(|state| {
            // The mock charges no memory for a server name, so each retry admits further ones.
            let first_count = state.parts.iter().map(server_name_count_of).find(|count| *count > 1);
            assert!(first_count.is_some_and(|count| count < 200), "{first_count:?}");
            assert!(serves(state, "c0.shop.test") && serves(state, "c299.shop.test"));
            free_bytes(state, 300 << 10);
        });
        servers.wait_until(|state| server_name_count(state) == 301);
    }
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
