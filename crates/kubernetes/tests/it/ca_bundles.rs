//! A Gateway or BackendTLSPolicy with several CAs keeps trusting the valid ones at a limit, and after a restart of the controller.

use serde_json::{Value, json};

use crate::{
    capacity::{add, servers_with_two_teams},
    mock_servers::{MockServers, MockState},
    secret_store::key_pair,
};

/// Sets the CAs of the Gateway and of the BackendTLSPolicy. `tls` is a Secret, and all other names are ConfigMaps.
fn set_cas(state: &mut MockState, names: &[&str]) {
    let reference =
        |name: &&str| json!({ "kind": if *name == "tls" { "Secret" } else { "ConfigMap" }, "name": name });
    let references = Value::from_iter(names.iter().map(reference));
    state.objects.get_mut("gateways").unwrap()[0]["spec"]["tls"] =
        json!({ "frontend": { "default": { "validation": { "caCertificateRefs": references } } } });
    state.objects.get_mut("backendtlspolicies").unwrap()[0]["spec"]["validation"] =
        json!({ "hostname": "web.test", "caCertificateRefs": references });
}

/// Returns servers with the Secret `tls` and the ConfigMaps `first` and `second`, which each have a CA. The named CAs are in use.
fn servers_with_cas(names: &[&str]) -> MockServers {
    let servers = servers_with_two_teams();
    servers.update(|state| {
        let mut data = key_pair();
        data["ca.crt"] = data["tls.crt"].clone();
        add(state, "secrets", "saas/tls", json!({ "stringData": data }));
        for name in ["saas/first", "saas/second"] {
            add(state, "configmaps", name, json!({ "data": { "ca.crt": key_pair()["tls.crt"] } }));
        }
        let gateways = state.objects.get_mut("gateways").unwrap();
        gateways.truncate(1);
        gateways[0]["spec"]["listeners"] =
            json!([{ "name": "web", "protocol": "HTTPS", "port": 443, "tls": { "certificateRefs": [{ "name": "tls" }] } }]);
        let rules = json!([{ "backendRefs": [{ "name": "web", "port": 80 }] }]);
        add(state, "httproutes", "saas/web", json!({ "spec": { "parentRefs": [{ "name": "edge" }], "rules": rules } }));
        add(state, "backendtlspolicies", "saas/policy", json!({ "spec": { "targetRefs": [{ "name": "web" }] } }));
        set_cas(state, names);
    });
    servers
}

/// Returns the stored CAs of the listener and of the service. Fails unless both have some.
fn stored_cas(state: &mut MockState) -> [String; 2] {
    let part = state.parts.last().unwrap();
    [("listeners", "client_ca_file"), ("services", "ca_file")].map(|(section, key)| {
        let entry = part[section].as_object().and_then(|entries| entries.values().next());
        entry.and_then(|entry| entry["tls"][key].as_str()).unwrap_or_else(|| panic!("{part}")).to_owned()
    })
}

fn reports(state: &MockState, text: &str) -> bool {
    state.statuses.get("edge").is_some_and(|status| status.to_string().contains(text))
}

/// Runs a controller until it has applied its translation, and returns the stored CAs.
fn synchronize(servers: &MockServers) -> [String; 2] {
    servers.update(|state| state.statuses.clear());
    let _controller = servers.start_controller();
    servers.wait_until(|state| reports(state, "ResolvedRefs"));
    servers.update(stored_cas)
}

#[test]
fn the_list_of_cas_can_change_while_the_store_is_full() {
    let servers = servers_with_cas(&["first"]);
    let mut previous = synchronize(&servers);
    for names in [&["first", "second"][..], &["first", "missing"], &["second"]] {
        servers.update(|state| {
            (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 100);
            set_cas(state, names);
        });
        let current = synchronize(&servers);
        assert!(current[0] != previous[0] && current[1] != previous[1], "{names:?}: {current:?}");
        previous = current;
    }
}

#[test]
fn a_restart_without_the_permission_keeps_the_cas_of_a_list_with_a_missing_reference() {
    let servers = servers_with_cas(&["first", "missing"]);
    let before = synchronize(&servers);
    servers.update(|state| state.forbidden.insert("configmaps"));
    assert_eq!(synchronize(&servers), before);
}

#[test]
fn characters_that_the_store_refuses_do_not_make_a_ca_invalid() {
    let servers = servers_with_cas(&["first", "second"]);
    let pem = key_pair()["tls.crt"].as_str().unwrap().replace("\r\n", "\n");
    for text in [
        pem.replace('\n', "\r\r\n"),
        format!("{pem}\0"),
        format!("\x1b[1mPartner\n{pem}"),
        format!("\u{feff}{pem}"),
    ] {
        servers
            .update(|state| state.objects.get_mut("configmaps").unwrap()[1]["data"]["ca.crt"] = json!(text));
        synchronize(&servers);
        servers.update(|state| assert!(!reports(state, "InvalidCA"), "{text:?}: {:?}", state.statuses));
    }
}

#[test]
fn an_unreadable_ca_among_several_is_reported_before_a_restart_leaves_it_out() {
    let servers = servers_with_cas(&["tls", "first"]);
    let controller = servers.start_controller();
    servers.wait_until(|state| reports(state, "ResolvedRefs"));
    let both = servers.update(stored_cas);

    servers.update(|state| state.forbidden.insert("configmaps"));
    servers.wait_until(|state| reports(state, "will leave out its certificates after a restart"));
    assert_eq!(servers.update(stored_cas), both);

    drop(controller);
    assert_ne!(synchronize(&servers), both);
}

#[test]
fn a_ca_returns_after_a_gap_while_the_store_is_full() {
    let servers = servers_with_cas(&["first"]);
    let _controller = servers.start_controller();
    servers.wait_until(|state| reports(state, "ResolvedRefs"));
    let before = servers.update(stored_cas);
    let removed = servers.update(|state| {
        (state.secret_limit, state.reserved_secrets) = (Some((0, 409, "secret-store-full")), 100);
        state.watch_generation += 1;
        state.objects.remove("configmaps").unwrap()
    });
    servers.wait_until(|state| {
        reports(state, "NoValidCACertificate") && !state.secrets.iter().any(|name| name.contains("first"))
    });
    servers.update(|state| {
        state.objects.insert("configmaps", removed);
        state.watch_generation += 1;
    });
    servers.wait_until(|state| !reports(state, "NoValidCACertificate"));
    assert_eq!(servers.update(stored_cas), before);
}
