//! A host keeps its certificate and its routes while other objects add TLS settings or order certificates.

use gogate_kubernetes::resources::{Kind, QualifiedName};
use serde_json::{Value, json};

use crate::{
    harness::Cluster,
    ingress::fixture::{cluster, manifest},
};

fn add_secret(cluster: &mut Cluster, name: &str, hosts: &[&str]) {
    let pair =
        rcgen::generate_simple_self_signed(Vec::from_iter(hosts.iter().map(|host| (*host).to_owned())))
            .unwrap();
    let data = json!({ "tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem() });
    cluster.add(Kind::Secret, name, &json!({ "stringData": data }).to_string());
}

fn add_ingress(cluster: &mut Cluster, name: &str, url: &str, tls: &Value) {
    let mut ingress = manifest(&format!("Prefix {url} old"), &[]);
    ingress["spec"]["tls"] = tls.clone();
    cluster.add(Kind::Ingress, name, &ingress.to_string());
}

#[test]
fn a_host_keeps_the_wildcard_certificate_of_its_owner_whatever_tls_another_team_adds() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "shop/wildcard", &["*.shop.test"]);
    add_secret(&mut cluster, "rival/valid", &["app.shop.test"]);
    add_ingress(
        &mut cluster,
        "shop/all",
        "*.shop.test/",
        &json!([{ "hosts": ["*.shop.test"], "secretName": "wildcard" }]),
    );
    cluster.ingress("shop/app", "Prefix app.shop.test/ old", &[]);
    let before = cluster.server_name("app.shop.test");
    assert!(before["certificates"].is_array(), "{before}");
    for secret in [json!("missing"), json!("valid"), Value::Null] {
        add_ingress(
            &mut cluster,
            "rival/blog",
            "app.shop.test/blog",
            &json!([{ "hosts": ["app.shop.test"], "secretName": secret }]),
        );
        assert_eq!(cluster.server_name("app.shop.test"), before, "{secret}");
    }
}

#[test]
fn another_team_is_warned_if_the_tls_settings_of_the_owner_leave_its_certificate_unused() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "rival/tls", &["shop.test"]);
    cluster.tls_ingress("shop/web", "Prefix shop.test/ old", &[]);
    cluster.tls_ingress("rival/blog", "Prefix shop.test/blog old", &[]);
    cluster.assert_warning("rival/blog", "Differs", "its oldest namespace requests TLS too");
}

#[test]
fn aliases_and_redirects_keep_working_during_an_acme_challenge() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "shop/tls", &["www.shop.test", "shop.test", "alias.test"]);
    let annotations = [("server-alias", "alias.test"), ("from-to-www-redirect", "true")];
    let mut ingress = manifest("Prefix www.shop.test/ old", &annotations);
    ingress["spec"]["tls"] = json!([{ "hosts": ["www.shop.test"], "secretName": "tls" }]);
    cluster.add(Kind::Ingress, "shop/web", &ingress.to_string());
    let describe = |cluster: &Cluster| {
        ["shop.test", "alias.test"]
            .map(|host| (cluster.server_name(host), cluster.matching_route(&format!("{host}/"))))
    };
    let before = describe(&cluster);
    for host in ["www.shop.test", "shop.test", "alias.test"] {
        let url = format!("{host}/.well-known/acme-challenge/{}", host.len());
        cluster.ingress(&format!("shop/solver-{}", host.len()), &format!("Exact {url} new"), &[]);
        assert_eq!(cluster.targets([&url]), ["new"], "{host}");
        assert_eq!(describe(&cluster), before, "{host}");
    }
}

#[test]
fn copies_of_a_client_ca_may_differ_in_their_formatting() {
    let mut cluster = cluster();
    let ca = rcgen::generate_simple_self_signed(["ca.test".to_owned()]).unwrap().cert.pem();
    for (namespace, text, path) in [("shop", ca.as_str(), "/"), ("rival", ca.trim_end(), "/blog")] {
        cluster.add(
            Kind::Secret,
            &format!("{namespace}/ca"),
            &json!({ "stringData": { "ca.crt": text } }).to_string(),
        );
        cluster.ingress(
            &format!("{namespace}/web"),
            &format!("Prefix shop.test{path} old"),
            &[("auth-tls-secret", "ca")],
        );
    }
    assert_eq!(cluster.targets(["shop.test/", "shop.test/blog"]), ["old", "old"]);
}

#[test]
fn a_listener_set_without_its_secret_takes_no_host_from_the_gateway() {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    let listener = |host: &str| {
        format!(
            "[{{ name: web, protocol: HTTPS, port: 443, hostname: '{host}', tls: {{ certificateRefs: [{{ name: tls }}] }} }}]"
        )
    };
    let allowed = "allowedListeners: { namespaces: { from: All } }";
    cluster.add(
        Kind::Gateway,
        "shop/edge",
        &format!("spec: {{ gatewayClassName: gogate, {allowed}, listeners: {} }}", listener("*.shop.test")),
    );
    let rules = "rules: [{ backendRefs: [{ name: old, port: 80 }] }]";
    cluster.add(
        Kind::HttpRoute,
        "shop/web",
        &format!("spec: {{ parentRefs: [{{ name: edge }}], hostnames: [app.shop.test], {rules} }}"),
    );
    let before = cluster.document();
    let parent = "parentRef: { name: edge, namespace: shop }";
    cluster.add(
        Kind::ListenerSet,
        "rival/own",
        &format!("spec: {{ {parent}, listeners: {} }}", listener("app.shop.test")),
    );
    assert_eq!(cluster.document(), before);
}

#[test]
fn tls_settings_for_another_host_leave_the_certificate_of_another_team_in_use() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "rival/tls", &["shop.test"]);
    add_ingress(
        &mut cluster,
        "shop/web",
        "shop.test/",
        &json!([{ "hosts": ["other.test"], "secretName": "tls" }]),
    );
    cluster.tls_ingress("rival/blog", "Prefix shop.test/blog old", &[]);
    assert!(cluster.server_name("shop.test")["certificates"].is_array());
}

#[test]
fn a_solver_neither_hides_a_wildcard_nor_owns_its_host() {
    let mut cluster = cluster();
    let challenge = "app.shop.test/.well-known/acme-challenge/token";
    cluster.ingress("shop/all", "Prefix *.shop.test/ old", &[]);
    cluster.add(Kind::Service, "rival/new", "spec: { ports: [{ port: 80 }] }");
    cluster.ingress("rival/solver", &format!("Exact {challenge} new"), &[]);
    assert_eq!(cluster.targets([challenge, "app.shop.test/"]), ["new", "none"]);
    assert!(cluster.server_name("app.shop.test").is_null());
    cluster.ingress("shop/app", "Prefix app.shop.test/ old", &[("server-alias", "alias.test")]);
    assert_eq!(cluster.targets([challenge, "app.shop.test/", "alias.test/"]), ["new", "old", "old"]);
}

#[test]
fn a_challenge_for_an_alias_works_in_another_namespace_and_in_the_ingress_itself() {
    let challenge = "alias.test/.well-known/acme-challenge/token";
    let solver = manifest(&format!("Exact {challenge} new"), &[]);
    let mut application = manifest("Prefix shop.test/ old", &[("server-alias", "alias.test")]);
    application["spec"]["tls"] = json!([{ "secretName": "tls" }]);
    application["spec"]["defaultBackend"] = crate::ingress::fixture::backend("new");
    let mut edited = application.clone();
    edited["spec"]["rules"].as_array_mut().unwrap().push(solver["spec"]["rules"][0].clone());
    for objects in [vec![("rival/solver", solver), ("shop/web", application)], vec![("shop/web", edited)]] {
        let mut cluster = cluster();
        cluster.add(Kind::Service, "rival/new", "spec: { ports: [{ port: 80 }] }");
        for (name, object) in &objects {
            cluster.add(Kind::Ingress, name, &object.to_string());
        }
        assert_eq!(cluster.targets([challenge, "alias.test/"]), ["new", "old"]);
    }
}

#[test]
fn a_challenge_precedes_the_redirect_of_a_server_snippet() {
    let challenge = "shop.test/.well-known/acme-challenge/token";
    for snippet in ["return 301 https://example.com/;", "rewrite ^/(.*)$ https://example.com/$1 permanent;"] {
        let mut cluster = cluster();
        cluster.ingress("shop/web", "Prefix shop.test/ old", &[("server-snippet", snippet)]);
        cluster.ingress("shop/solver", &format!("Exact {challenge} new"), &[]);
        assert_eq!(cluster.targets([challenge]), ["new"], "{snippet}");
    }
}

#[test]
fn a_wildcard_redirects_the_host_of_another_namespace_only_if_the_default_certificate_covers_it() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "shop/wildcard", &["*.shop.test"]);
    add_secret(&mut cluster, "shop/unrelated", &["*.example.test"]);
    add_ingress(&mut cluster, "shop/all", "*.shop.test/", &json!([{ "secretName": "wildcard" }]));
    cluster.ingress("shop/app", "Prefix app.shop.test/ old", &[]);
    cluster.ingress("rival/blog", "Prefix blog.shop.test/ old", &[]);
    for (default, expected) in
        [(None, false), (Some("unrelated"), false), (Some("wildcard"), true), (Some("missing"), false)]
    {
        cluster.settings.default_certificate = default.map(|name| QualifiedName::new("shop", name));
        let redirects = |url| cluster.policy(url, "https_only") == true;
        assert_eq!(["app.shop.test/", "blog.shop.test/"].map(redirects), [true, expected], "{default:?}");
    }
}

#[test]
fn a_third_teams_tls_does_not_make_a_foreign_wildcard_redirect_the_older_paths_of_a_host() {
    let mut cluster = cluster();
    add_secret(&mut cluster, "platform/wildcard", &["*.shop.test"]);
    add_ingress(&mut cluster, "platform/all", "*.shop.test/", &json!([{ "secretName": "wildcard" }]));
    cluster.ingress("shop/app", "Prefix app.shop.test/ old", &[]);
    add_ingress(&mut cluster, "rival/blog", "app.shop.test/blog", &json!([{ "secretName": "missing" }]));
    let redirects = |url| cluster.policy(url, "https_only") == true;
    assert_eq!(["app.shop.test/", "app.shop.test/blog"].map(redirects), [false, true]);
}
