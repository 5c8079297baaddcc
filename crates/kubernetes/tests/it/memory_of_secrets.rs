//! Certificates and password files stay within the memory budget, and a renewal that does not fit holds up no other change.

use serde_json::json;

use crate::{
    capacity::add,
    memory_budget::{
        COMPILED_BYTES_MAX, add_customers, add_ingress, certificate_of, full_servers, has_event, ingress,
        renew_shop_certificate, route_for, servers_with_a_shop, serves,
    },
    mock_servers::{MockServers, MockState},
    secret_store::key_pair,
};

#[test]
fn the_certificates_of_served_ingresses_are_not_stored_beyond_the_budget() {
    let servers = servers_with_a_shop(|state| {
        state.compiled_bytes_max = Some(2 * COMPILED_BYTES_MAX);
        (0..60).for_each(|number| add_ingress(state, &format!("saas/n{number}"), 7, true));
    });
    servers.update(|state| {
        // The reserve for small namespaces is a quarter of this limit, which leaves the memory for a few certificates.
        state.compiled_bytes_max = Some((state.active_bytes() + (5 << 10)) * 4 / 3);
        (0..60).for_each(|number| {
            add(state, "secrets", &format!("saas/n{number}"), json!({ "stringData": key_pair() }));
        });
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "n59", "memory is full"));
    servers.update(|state| {
        assert!(
            certificate_of(state, "saas-n0.shop.test").is_string() && serves(state, "saas-n59.shop.test")
        );
        assert!(state.secrets.len() < 60, "{} secrets", state.secrets.len());
    });
}

#[test]
fn a_renewal_that_does_not_fit_after_the_memory_limit_is_lowered_holds_up_no_edit() {
    let servers = servers_with_a_shop(|state| {
        state.compiled_bytes_max = Some(10 * COMPILED_BYTES_MAX);
        add_customers(state);
    });
    let old = servers.update(|state| {
        state.compiled_bytes_max = Some(COMPILED_BYTES_MAX);
        renew_shop_certificate(state);
        let shop = &mut state.objects.get_mut("ingresses").unwrap()[0];
        shop["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.0/24" });
        certificate_of(state, "shop-web.shop.test")
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "web", "the previous certificate is served"));
    servers.update(|state| {
        assert!(state.parts.last().unwrap().to_string().contains("192.0.2.0/24"));
        assert!(serves(state, "saas-n99.shop.test"));
        assert_eq!(certificate_of(state, "shop-web.shop.test"), old);
    });
}

/// Returns full servers on which the namespace `saas` also has the Ingresses `t0` to `t54`, each with a certificate.
fn full_servers_with_many_certificates() -> MockServers {
    full_servers(|state| {
        state.compiled_bytes_max = Some(2 * COMPILED_BYTES_MAX);
        for name in (0..55).map(|number| format!("saas/t{number}")) {
            add(state, "secrets", &name, json!({ "stringData": key_pair() }));
            add_ingress(state, &name, 1, true);
        }
    })
}

#[test]
fn hosts_keep_their_shared_certificate_if_their_own_ones_do_not_fit() {
    let names = Vec::from_iter((0..60).map(|number| format!("t{number}")));
    let servers = full_servers(|state| {
        state.compiled_bytes_max = Some(2 * COMPILED_BYTES_MAX);
        add(state, "secrets", "saas/shared", json!({ "stringData": key_pair() }));
        for name in &names {
            add_ingress(state, &format!("saas/{name}"), 1, true);
            ingress(state, name)["spec"]["tls"][0]["secretName"] = json!("shared");
        }
    });
    let stored = servers.update(|state| {
        for name in &names {
            add(state, "secrets", &format!("saas/{name}"), json!({ "stringData": key_pair() }));
            ingress(state, name)["spec"]["tls"][0]["secretName"] = json!(name);
        }
        state.secrets.len()
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "t59", "the previous certificate is served"));
    servers.update(|state| {
        assert!(certificate_of(state, "saas-t59.shop.test").to_string().contains("saas.shared."));
        assert!(state.secrets.len() <= stored + 1, "{:?}", state.secrets);
    });
}

#[test]
fn a_secret_can_be_deleted_and_created_again_when_the_memory_is_full() {
    let servers = full_servers_with_many_certificates();
    let has_certificate =
        |state: &MockState| certificate_of(state, "saas-t0.shop.test").to_string().contains("saas.t0.");
    servers.update(|state| {
        assert!(has_certificate(state));
        add_ingress(state, "saas/new", 1, false);
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "new", "memory"));
    servers.update(|state| {
        state.objects.get_mut("secrets").unwrap().retain(|secret| secret["metadata"]["name"] != "t0");
        state.watch_generation += 1;
    });
    servers.wait_until(|state| !has_certificate(state));
    servers.update(|state| {
        add(state, "secrets", "saas/t0", json!({ "stringData": key_pair() }));
        state.watch_generation += 1;
    });
    servers.wait_until(has_certificate);
}

#[test]
fn a_certificate_can_be_replaced_by_another_secret_when_the_memory_is_full() {
    let servers = full_servers_with_many_certificates();
    servers.update(|state| {
        add(state, "secrets", "saas/new", json!({ "stringData": key_pair() }));
        add_ingress(state, "saas/new", 1, true);
        for (namespace, name) in [("shop", "web"), ("saas", "t0")] {
            add(state, "secrets", &format!("{namespace}/next"), json!({ "stringData": key_pair() }));
            ingress(state, name)["spec"]["tls"][0]["secretName"] = json!("next");
        }
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| {
        ["shop-web.shop.test", "saas-t0.shop.test"]
            .iter()
            .all(|host| certificate_of(state, host).to_string().contains(".next."))
    });
}

/// Renews a Secret with a certificate whose chain has `length` certificates.
fn renew_with_chain(state: &mut MockState, name: &str, length: usize) {
    let mut pair = key_pair();
    pair["tls.crt"] = json!(pair["tls.crt"].as_str().unwrap().repeat(length));
    let secrets = state.objects.get_mut("secrets").unwrap();
    secrets.iter_mut().find(|secret| secret["metadata"]["name"] == name).unwrap()["stringData"] = pair;
    state.watch_generation += 1;
}

#[test]
fn only_the_larger_renewals_of_a_namespace_with_many_certificates_wait_when_the_memory_is_full() {
    let servers = full_servers_with_many_certificates();
    let hosts = ["saas-t0.shop.test", "saas-t1.shop.test", "shop-web.shop.test"];
    let old = servers.update(|state| hosts.map(|host| certificate_of(state, host)));
    let is_renewed = |state: &MockState, index: usize| certificate_of(state, hosts[index]) != old[index];
    servers.update(|state| add_ingress(state, "saas/waiting", 1, false));
    let controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "waiting", "memory"));
    servers.update(|state| {
        for (name, length) in [("t0", 5), ("t1", 1), ("web", 5)] {
            renew_with_chain(state, name, length);
        }
    });
    servers.wait_until(|state| {
        has_event(state, "t0", "the previous certificate is served")
            && is_renewed(state, 1)
            && is_renewed(state, 2)
    });
    drop(controller);
    servers.update(|state| ingress(state, "n0")["spec"]["rules"][0]["host"] = json!("restarted.test"));
    let _controller = servers.start_controller();
    servers.wait_until(|state| serves(state, "restarted.test"));
    servers.update(|state| {
        assert!(!is_renewed(state, 0));
        state.reported_bytes_max = None;
    });
    servers.wait_until(|state| is_renewed(state, 0));
}

#[test]
fn growing_password_files_are_not_stored_when_the_memory_is_full() {
    let users = |count: usize| {
        let lines = (0..count).map(|number| format!("user{number}:{{SHA}}GpHWL3ymc5liWkNopqtdSjuqYHM=\n"));
        json!({ "auth": String::from_iter(lines) })
    };
    let servers = full_servers(|state| {
        state.compiled_bytes_max = Some(2 * COMPILED_BYTES_MAX);
        for name in (0..5).map(|number| format!("u{number}")) {
            add(state, "secrets", &format!("saas/{name}"), json!({ "stringData": users(1) }));
            add_ingress(state, &format!("saas/{name}"), 1, false);
            ingress(state, &name)["metadata"]["annotations"] = json!({ "nginx.ingress.kubernetes.io/auth-type": "basic", "nginx.ingress.kubernetes.io/auth-secret": name });
        }
    });
    servers.update(|state| {
        // The first Secret is the shop's certificate. The file of `u0` gains only one user.
        for (index, secret) in state.objects.get_mut("secrets").unwrap().iter_mut().skip(1).enumerate() {
            secret["stringData"] = users(if index == 0 { 2 } else { 1000 });
        }
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "u4", "memory is full"));
    servers.update(|state| {
        let is_forwarded =
            |host| route_for(state, host, "/0").is_some_and(|route| route["service"].is_string());
        assert_eq!(["saas-u0.shop.test", "saas-u4.shop.test"].map(is_forwarded), [true, false]);
    });
}

#[test]
fn larger_renewals_may_use_half_of_the_reserve() {
    let servers = full_servers_with_many_certificates();
    let old = servers.update(|state| {
        // The reserve is a quarter of this limit, and it is just free.
        state.reported_bytes_max = Some(state.active_bytes() * 4 / 3);
        (0..55).for_each(|number| renew_with_chain(state, &format!("t{number}"), 30));
        certificate_of(state, "saas-t0.shop.test")
    });
    let _controller = servers.start_controller();
    servers.wait_until(|state| has_event(state, "t54", "the previous certificate is served"));
    servers.update(|state| assert_ne!(certificate_of(state, "saas-t0.shop.test"), old));
}
