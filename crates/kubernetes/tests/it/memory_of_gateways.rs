//! The listeners that are added to served Gateways count against the nodes' memory.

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
    full_servers(|state| {
        for number in 0..count {
            let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners([format!("first.g{number}.test")]) });
            add(state, "gateways", &format!("saas/g{number}"), json!({ "spec": spec }));
        }
    })
}

/// Gives a Gateway one listener for each label, which is followed by the Gateway's domain.
fn set_listeners(state: &mut MockState, number: usize, labels: impl IntoIterator<Item = impl AsRef<str>>) {
    let gateways = state.objects.get_mut("gateways").unwrap();
    let gateway = gateways.iter_mut().find(|own| own["metadata"]["name"] == format!("g{number}")).unwrap();
    gateway["spec"]["listeners"] =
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

#[test]
fn a_new_listener_below_a_wildcard_listener_is_served_when_the_memory_is_full() {
    let servers = full_servers_with_gateways(1);
    servers.update(|state| set_listeners(state, 0, ["*", "admin"]));
    let _controller = servers.start_controller();
    servers.wait_until(|state| part_contains(state, "admin.g0.test") && part_contains(state, "*.g0.test"));
}

#[test]
fn listeners_below_wildcards_exceed_the_budget_only_by_the_overdraft_of_their_namespace() {
    const GATEWAYS: usize = 40;
    let servers = full_servers_with_gateways(GATEWAYS);
    let versions = servers.update(|state| {
        for number in 0..GATEWAYS {
            set_listeners(
                state,
                number,
                ["*".to_owned()].into_iter().chain((0..63).map(|index| format!("customer{index}"))),
            );
        }
        state.parts.len()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() > versions);
    servers.update(|state| {
        let grown =
            (0..GATEWAYS).filter(|number| part_contains(state, &format!("customer0.g{number}.test"))).count();
        assert!((1..GATEWAYS * 3 / 4).contains(&grown), "{grown}");
        assert!(serves(state, "shop-web.shop.test"));
    });
}

#[test]
fn the_new_ports_of_listener_sets_do_not_count_against_their_gateway() {
    let servers = full_servers_with_gateways(0);
    servers.update(|state| {
        for set in 0..8 {
            let listener = |number: u16| {
                let (port, hostname) = (1000 + set * 64 + number, format!("c{number}.set{set}.test"));
                json!({ "name": format!("l{number}"), "protocol": "TLS", "port": port, "hostname": hostname, "tls": { "mode": "Passthrough" } })
            };
            let spec = json!({ "parentRef": { "name": "edge" }, "listeners": Vec::from_iter((0..64).map(listener)) });
            add(state, "listenersets", &format!("shop/set{set}"), json!({ "spec": spec }));
        }
        renew_shop_certificate(state);
    });
    let versions = servers.update(|state| state.parts.len());
    let _controller = servers.start_controller();
    servers.wait_until(|state| state.parts.len() > versions);
    servers.update(|state| {
        assert!(part_contains(state, "k8s.shop.edge.80.") && !part_contains(state, ".set7.test"));
    });
}
