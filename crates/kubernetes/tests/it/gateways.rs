//! Gateways: their listeners, Secrets, ports and Services.

use gogate_kubernetes::resources::Kind;
use serde_json::{Value, json};

use crate::harness::{Cluster, condition, id, is_named_after, only_entry};

const HTTPS: &str = "{ name: secure, protocol: HTTPS, port: 443, tls: { certificateRefs: [{ name: tls }] } }";

fn service_of(cluster: &Cluster, gateway: &str) -> Value {
    cluster.translate().feedback.services[&id(Kind::Gateway, gateway)].clone()
}

fn store_service(cluster: &mut Cluster, service: &Value) {
    cluster.add(
        Kind::Service,
        &format!("default/{}", service["metadata"]["name"].as_str().unwrap()),
        &service.to_string(),
    );
}

#[test]
fn a_gateway_is_programmed_once_its_service_has_an_address() {
    let mut cluster = Cluster::new();
    assert_eq!(
        condition(&cluster.status(Kind::Gateway, "shop/edge"), "Programmed"),
        "False AddressNotAssigned"
    );
    let mut service = service_of(&cluster, "shop/edge");
    service["status"] = json!({ "loadBalancer": { "ingress": [{ "hostname": "balancer.test" }] } });
    store_service(&mut cluster, &service);
    let status = cluster.status(Kind::Gateway, "shop/edge");
    assert_eq!(condition(&status, "Programmed"), "True Programmed");
    assert_eq!(status["addresses"], json!([{ "type": "Hostname", "value": "balancer.test" }]));
}

#[test]
fn a_gateway_keeps_the_node_port_in_its_service() {
    let mut cluster = Cluster::new();
    let mut service = service_of(&cluster, "shop/edge");
    service["spec"]["ports"][0]["targetPort"] = json!(23456);
    store_service(&mut cluster, &service);
    assert_eq!(only_entry(&cluster.document()["listeners"])["address"], "0.0.0.0:23456");
}

#[test]
fn a_node_port_is_not_reused_while_an_old_service_points_at_it() {
    let mut cluster = Cluster::new();
    cluster.settings.gateway_ports = 20000..=20000;
    let service = service_of(&cluster, "shop/edge");
    store_service(&mut cluster, &service);
    cluster.snapshot.remove(&id(Kind::Gateway, "shop/edge"));
    cluster.gateway("shop/internal", "[{ name: web, protocol: HTTP, port: 80 }]");
    assert_eq!(
        condition(&cluster.status(Kind::Gateway, "shop/internal")["listeners"][0], "Accepted"),
        "False PortUnavailable"
    );
}

#[test]
fn a_secret_is_read_only_with_permission_and_stays_out_of_the_document() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("vault/tls");
    cluster.tls_secret("shop/unrelated");
    cluster.gateway("shop/edge", &format!("[{}]", HTTPS.replace("name: tls", "name: tls, namespace: vault")));
    assert!(cluster.translate().part.referenced.is_empty());
    cluster.grant("vault", "Gateway", "Secret");
    let part = cluster.translate().part;
    assert_eq!(Vec::from_iter(part.referenced), [id(Kind::Secret, "vault/tls")]);
    assert!(part.secrets.values().any(|value| value.contains("PRIVATE KEY")));
    assert!(!part.document.to_yaml().contains("PRIVATE KEY"));
}

#[test]
fn a_listener_without_its_secret_keeps_its_host_and_affects_no_other_listener() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    let broken = "{ name: broken, hostname: a.test, protocol: HTTPS, port: 443, tls: { certificateRefs: [{ name: missing }] } }";
    cluster.gateway("shop/edge", &format!("[{broken}, {HTTPS}]"));
    let listeners = &cluster.status(Kind::Gateway, "shop/edge")["listeners"];
    assert_eq!(condition(&listeners[0], "ResolvedRefs"), "False InvalidCertificateRef");
    assert_eq!(condition(&listeners[1], "Programmed"), "True Programmed");
    assert_eq!(
        only_entry(&cluster.document()["listeners"])["server_names"]["a.test"]["split"],
        json!([{ "weight": 1 }])
    );
}

#[test]
fn passthrough_and_termination_share_a_port() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.gateway("shop/edge", &format!("[{{ name: raw, hostname: '*.db.test', protocol: TLS, port: 443, tls: {{ mode: Passthrough }} }}, {HTTPS}]"));
    let route = "spec: { parentRefs: [{ name: edge }], hostnames: [a.db.test, other.test], rules: [{ backendRefs: [{ name: old, port: 80 }] }] }";
    cluster.add(Kind::TlsRoute, "shop/db", route);
    let document = cluster.document();
    let names = &only_entry(&document["listeners"])["server_names"];
    assert_eq!(names["a.db.test"]["passthrough"], true);
    assert!(is_named_after(&names["a.db.test"]["split"][0]["service"], "shop/old"));
    assert!(names["other.test"].is_null());
}

#[test]
fn a_route_cannot_take_the_hosts_of_a_more_specific_listener() {
    let mut cluster = Cluster::new();
    cluster.gateway("shop/edge", "[{ name: any, protocol: HTTP, port: 80 }, { name: own, hostname: '*.own.test', protocol: HTTP, port: 80 }]");
    cluster.add(Kind::HttpRoute, "shop/all", "spec: { parentRefs: [{ name: edge, sectionName: any }], hostnames: [a.own.test, b.test], rules: [{}] }");
    let hosts: Vec<_> =
        cluster.routes_of("shop/all").iter().map(|route| route["match"]["host"].clone()).collect();
    assert_eq!(hosts, ["b.test"]);
    assert_eq!(cluster.routes_of("not-found")[0]["match"]["host"], "*.own.test");
}

#[test]
fn a_listener_set_is_not_programmed_while_the_service_lacks_its_port() {
    let mut cluster = Cluster::new();
    let spec = "gatewayClassName: gogate, allowedListeners: { namespaces: { from: All } }";
    let listeners = |port: u16| format!("listeners: [{{ name: web, protocol: HTTP, port: {port} }}]");
    cluster.add(Kind::Gateway, "shop/edge", &format!("spec: {{ {spec}, {} }}", listeners(80)));
    let mut service = service_of(&cluster, "shop/edge");
    let set = format!("spec: {{ parentRef: {{ name: edge, namespace: shop }}, {} }}", listeners(8080));
    cluster.add(Kind::ListenerSet, "blog/own", &set);
    for expected in ["False Pending", "True Programmed"] {
        store_service(&mut cluster, &service);
        assert_eq!(condition(&cluster.status(Kind::ListenerSet, "blog/own"), "Programmed"), expected);
        service = service_of(&cluster, "shop/edge");
    }
}

#[test]
fn a_route_reports_the_listener_set_that_takes_its_host() {
    let mut cluster = Cluster::new();
    let spec = "gatewayClassName: gogate, allowedListeners: { namespaces: { from: All } }";
    cluster.add(
        Kind::Gateway,
        "shop/edge",
        &format!("spec: {{ {spec}, listeners: [{{ name: web, protocol: HTTP, port: 80 }}] }}"),
    );
    let route = "spec: { parentRefs: [{ name: edge }], hostnames: [shop.apps.test], rules: [{ backendRefs: [{ name: old, port: 80 }] }] }";
    cluster.add(Kind::HttpRoute, "shop/web", route);
    for (host, expected) in [("blog.apps.test", "True Programmed"), ("*.apps.test", "False HostnameConflict")]
    {
        let listener = format!("{{ name: own, protocol: HTTP, port: 80, hostname: '{host}' }}");
        let set =
            format!("spec: {{ parentRef: {{ name: edge, namespace: shop }}, listeners: [{listener}] }}");
        cluster.add(Kind::ListenerSet, "blog/own", &set);
        assert_eq!(cluster.route_condition("shop/web", "Programmed"), expected, "{host}");
    }
}

#[test]
fn an_invalid_ca_reference_leaves_the_other_cas_in_use() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.add(Kind::ConfigMap, "shop/broken", "data: { ca.crt: typo }");
    let root = rcgen::generate_simple_self_signed(["root.test".to_owned()]).unwrap().cert.pem();
    cluster.add(
        Kind::ConfigMap,
        "shop/large",
        &json!({ "data": { "ca.crt": root.repeat(200) } }).to_string(),
    );
    cluster.route("shop/web", "[{ backendRefs: [{ name: old, port: 80 }] }]");
    let own = json!({ "kind": "Secret", "name": "tls" });
    let others = [
        json!({ "kind": "ConfigMap", "name": "missing" }),
        json!({ "kind": "ConfigMap", "name": "broken" }),
        json!({ "kind": "ConfigMap", "name": "large" }),
        json!({ "kind": "ConfigMap", "name": "without-grant", "namespace": "blog" }),
    ];
    for other in others {
        for (references, is_usable) in [(json!([other, own]), true), (json!([other]), false)] {
            let listener = json!({ "name": "web", "protocol": "HTTPS", "port": 443, "tls": { "certificateRefs": [{ "name": "tls" }] } });
            let tls =
                json!({ "frontend": { "default": { "validation": { "caCertificateRefs": references } } } });
            let spec = json!({ "gatewayClassName": "gogate", "listeners": [listener], "tls": tls });
            cluster.add(Kind::Gateway, "shop/edge", &json!({ "spec": spec }).to_string());
            let validation = json!({ "hostname": "old.test", "caCertificateRefs": references });
            let spec = json!({ "targetRefs": [{ "name": "old" }], "validation": validation });
            cluster.add(Kind::BackendTlsPolicy, "shop/tls", &json!({ "spec": spec }).to_string());
            let listener = &cluster.status(Kind::Gateway, "shop/edge")["listeners"][0];
            if !is_usable {
                assert_eq!(condition(listener, "Accepted"), "False NoValidCACertificate", "{other}");
                continue;
            }
            for status in [listener, &cluster.status(Kind::BackendTlsPolicy, "shop/tls")["ancestors"][0]] {
                assert_eq!(condition(status, "Accepted"), "True Accepted", "{other}");
                assert!(condition(status, "ResolvedRefs").starts_with("False"), "{status}");
            }
            let document = cluster.document();
            assert_eq!(only_entry(&document["listeners"])["tls"]["client_auth"], "required");
            assert!(only_entry(&document["services"])["tls"]["ca_file"].is_string(), "{document}");
        }
    }
}

#[test]
fn the_ca_bundle_of_another_namespace_does_not_displace_that_of_the_gateway() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.grant("blog", "Gateway", "ConfigMap");
    let root = rcgen::generate_simple_self_signed(["root.test".to_owned()]).unwrap().cert.pem();
    for (name, kib) in [("shop/ca", 40), ("blog/ca", 25)] {
        let data = json!({ "ca.crt": root.repeat((kib << 10) / root.len()) });
        cluster.add(Kind::ConfigMap, name, &json!({ "data": data }).to_string());
    }
    let references = "[{ kind: ConfigMap, name: ca }, { kind: ConfigMap, name: ca, namespace: blog }]";
    let tls =
        format!("{{ frontend: {{ default: {{ validation: {{ caCertificateRefs: {references} }} }} }} }}");
    cluster.add(
        Kind::Gateway,
        "shop/edge",
        &format!("spec: {{ gatewayClassName: gogate, listeners: [{HTTPS}], tls: {tls} }}"),
    );
    let status = cluster.status(Kind::Gateway, "shop/edge")["listeners"][0].to_string();
    assert!(status.contains("with ConfigMap blog/ca, the CA certificates would exceed 60 KiB"), "{status}");
}

#[test]
fn a_backend_tls_policy_reports_a_port_that_its_service_lacks() {
    let mut cluster = Cluster::new();
    cluster.route("shop/web", "[{ backendRefs: [{ name: old, port: 80 }] }]");
    let (wrong, right) =
        (json!({ "name": "old", "sectionName": "https" }), json!({ "name": "old", "sectionName": "http" }));
    for (targets, expected) in [
        (json!([wrong]), ["False TargetNotFound", "False TargetNotFound"]),
        (json!([wrong, right]), ["True Accepted", "False TargetNotFound"]),
        (json!([right]), ["True Accepted", "True ResolvedRefs"]),
    ] {
        let validation = json!({ "hostname": "old.test", "wellKnownCACertificates": "System" });
        let spec = json!({ "targetRefs": targets, "validation": validation });
        cluster.add(Kind::BackendTlsPolicy, "shop/tls", &json!({ "spec": spec }).to_string());
        let status = &cluster.status(Kind::BackendTlsPolicy, "shop/tls")["ancestors"][0];
        assert_eq!(["Accepted", "ResolvedRefs"].map(|name| condition(status, name)), expected, "{targets}");
    }
}
