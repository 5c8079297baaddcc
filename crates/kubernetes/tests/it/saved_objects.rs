//! A controller that starts without the permissions for one watched namespace continues with that namespace's saved objects.

use serde_json::{Value, json};

use crate::{
    ingress::fixture::manifest,
    mock_servers::{MockServers, MockState},
};

const ARGUMENTS: [&str; 2] = ["--watch-namespaces", "shop,blog"];
const SHOP_CONFIG_MAP: &str = "gogate-controller-shop";

fn add_object(state: &mut MockState, kind: &'static str, name: &str, mut object: Value) {
    let (namespace, name) = name.split_once('/').unwrap();
    let objects = state.objects.entry(kind).or_default();
    let metadata = &mut object["metadata"];
    (metadata["namespace"], metadata["name"]) = (json!(namespace), json!(name));
    metadata["creationTimestamp"] = json!(format!("{}-01-01T00:00:00Z", 2000 + objects.len()));
    objects.push(object);
}

fn set_namespaces(state: &mut MockState, shop_uid: &str) {
    let namespace = |name: &str, uid: &str| json!({ "metadata": { "name": name, "uid": uid } });
    state.objects.insert("namespaces", vec![namespace("shop", shop_uid), namespace("blog", "blog")]);
}

/// Returns servers at which a controller has served and saved the shop's protected Ingress, and the part that this controller applied.
fn servers_after_losing_the_shop() -> (MockServers, Value) {
    let servers = MockServers::start();
    servers.update(|state| {
        set_namespaces(state, "first");
        let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
        let class = json!({ "metadata": { "name": "gogate", "annotations": annotations }, "spec": { "controller": "gogate.dev/ingress-controller" } });
        state.objects.insert("ingressclasses", vec![class]);
        for name in ["shop/web", "blog/web"] {
            add_object(state, "services", name, json!({ "spec": { "ports": [{ "port": 80 }] } }));
        }
        let pair = rcgen::generate_simple_self_signed(["shop.test".to_owned()]).unwrap();
        let tls = json!({ "tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem() });
        add_object(state, "secrets", "shop/tls", json!({ "stringData": tls }));
        add_object(state, "secrets", "shop/ca", json!({ "stringData": { "ca.crt": pair.cert.pem() } }));
        let users = json!({ "auth": "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=" });
        add_object(state, "secrets", "shop/users", json!({ "stringData": users }));
        let protection = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-tls-secret", "ca"), ("backend-protocol", "HTTPS"), ("proxy-ssl-secret", "tls")];
        let mut ingress = manifest("Prefix shop.test/ web", &protection);
        ingress["spec"]["tls"] = json!([{ "secretName": "tls" }]);
        add_object(state, "ingresses", "shop/web", ingress);
        let slice = json!({
            "metadata": { "labels": { "kubernetes.io/service-name": "web" } },
            "ports": [{ "port": 80 }],
            "endpoints": [{ "addresses": ["192.0.2.1"], "conditions": { "ready": true } }],
        });
        add_object(state, "endpointslices", "shop/web", slice);
        state.saved_objects.insert(SHOP_CONFIG_MAP, json!({}));
    });
    let controller = servers.start_controller_with(&ARGUMENTS);
    servers.wait_until(|state| !state.parts.is_empty() && state.saved_objects[SHOP_CONFIG_MAP] != json!({}));
    drop(controller);
    let part = servers.update(|state| {
        state.forbidden_namespace = Some("shop");
        add_object(state, "ingresses", "blog/web", manifest("Prefix blog.test/ web", &[]));
        state.parts.last().unwrap().clone()
    });
    (servers, part)
}

fn serves_blog(state: &MockState) -> bool {
    state.parts.last().unwrap().to_string().contains("blog.test")
}

#[test]
fn the_routes_of_an_unreadable_namespace_stay_while_the_changes_of_others_apply() {
    let (servers, before) = servers_after_losing_the_shop();
    assert!(before.to_string().contains("users_file") && before.to_string().contains("client_ca_file"));
    // The second controller depends on what the first one has saved again.
    for _ in 0..2 {
        let applied = servers.update(|state| {
            state.instances.clear();
            state.parts.len()
        });
        let _controller = servers.start_controller_with(&ARGUMENTS);
        servers.wait_until(|state| state.parts.len() > applied && serves_blog(state));
        servers.update(|state| {
            let after = state.parts.last().unwrap();
            assert!(state.instances.values().any(|set| *set == json!([{ "address": "192.0.2.1:80" }])));
            let routes = after["routes"].as_array().unwrap();
            assert!(
                before["routes"].as_array().unwrap().iter().all(|route| routes.contains(route)),
                "{after}"
            );
            assert_eq!((&after["listeners"], state.secrets.len()), (&before["listeners"], 3));
        });
    }
}

#[test]
fn a_recreated_namespace_does_not_inherit_the_saved_objects() {
    let (servers, _) = servers_after_losing_the_shop();
    servers.update(|state| set_namespaces(state, "second"));
    let _controller = servers.start_controller_with(&ARGUMENTS);
    servers.wait_until(serves_blog);
    servers.update(|state| assert!(!state.parts.last().unwrap().to_string().contains("shop.test")));
}

#[test]
fn a_damaged_copy_does_not_count_as_an_empty_namespace() {
    let (servers, before) = servers_after_losing_the_shop();
    servers.update(|state| state.saved_objects.insert(SHOP_CONFIG_MAP, json!({ "objects.json.gz": "AAAA" })));
    let _controller = servers.start_controller_with(&ARGUMENTS);
    servers.wait_until(|state| state.log.iter().any(|line| line.contains("shop had objects of the kind")));
    servers.update(|state| assert_eq!(state.parts.last(), Some(&before)));
}
