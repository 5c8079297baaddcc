//! Tests the translation of Ingress classes, hosts, paths, backends and TLS.

#[path = "ingress_annotations.rs"]
mod annotations;
#[path = "ingress_changes.rs"]
mod changes;
#[path = "ingress_fallbacks.rs"]
mod fallbacks;
#[path = "ingress_fixture.rs"]
pub mod fixture;

use gogate_kubernetes::resources::Kind;
use serde_json::json;

use self::fixture::{backend, cluster, manifest};
use crate::harness::{Cluster, is_named_after};

#[test]
fn listeners_exist_only_with_an_ingress_class() {
    assert!(Cluster::new().document()["listeners"]["k8s.ingress-http"].is_null());
    assert_eq!(cluster().document()["listeners"]["k8s.ingress-https"]["address"], "0.0.0.0:10443");
}

#[test]
fn the_class_field_takes_precedence_over_the_annotation_and_the_default() {
    for (field, annotation, expected) in [
        (None, "gogate", "old"),
        (None, "nginx", "none"),
        (Some("nginx"), "gogate", "none"),
        (Some("gogate"), "nginx", "old"),
    ] {
        let mut cluster = cluster();
        let mut ingress = manifest("Prefix shop.test/ old", &[("kubernetes.io/ingress.class", annotation)]);
        ingress["spec"]["ingressClassName"] = json!(field);
        cluster.add(Kind::Ingress, "shop/a", &ingress.to_string());
        assert_eq!(cluster.targets(["shop.test/"]), [expected]);
    }
}

#[test]
fn the_status_contains_the_address_of_the_ingress_service() {
    let mut cluster = cluster();
    cluster.settings.ingress_service = Some("edge".into());
    cluster.add(Kind::Service, "default/edge", "spec: { clusterIP: 192.0.2.1 }");
    cluster.ingress("shop/a", "Prefix shop.test/ old", &[]);
    assert_eq!(
        cluster.status(Kind::Ingress, "shop/a")["loadBalancer"]["ingress"],
        json!([{ "ip": "192.0.2.1" }])
    );
}

#[test]
fn the_longest_path_wins_across_path_types() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Prefix shop.test/a old", &[]);
    cluster.ingress("shop/b", "ImplementationSpecific shop.test/a/b new", &[]);
    cluster.ingress("shop/c", "Exact shop.test/a/b old", &[]);
    cluster.ingress("shop/d", "Prefix shop.test/a/:id new", &[]);
    let urls = ["shop.test/a", "shop.test/ab", "shop.test/a/bc", "shop.test/a/b", "shop.test/a/:id/x"];
    assert_eq!(cluster.targets(urls), ["old", "404", "new", "old", "new"]);
}

#[test]
fn the_oldest_ingress_wins_a_duplicate_path() {
    let mut cluster = cluster();
    cluster.ingress("shop/z", "Prefix shop.test/a old", &[]);
    cluster.ingress("shop/a", "Prefix shop.test/a/ new", &[]);
    assert_eq!(cluster.targets(["shop.test/a"]), ["old"]);
    cluster.assert_warning("shop/a", "Differs", "shop/z");
}

#[test]
fn use_regex_affects_all_paths_of_its_host_only() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Exact shop.test/a old", &[]);
    cluster.ingress("shop/b", "ImplementationSpecific shop.test/a/[0-9]+ new", &[("use-regex", "true")]);
    cluster.ingress("shop/c", "Exact other.test/a old", &[]);
    assert_eq!(cluster.targets(["shop.test/Abc", "shop.test/A/1x", "other.test/Abc"]), ["old", "new", "404"]);
}

#[test]
fn a_look_ahead_is_denied_only_if_its_ingress_is_protected() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Prefix shop.test/ old", &[]);
    let annotations = [("use-regex", "true"), ("allowlist-source-range", "192.0.2.0/24")];
    cluster.ingress("shop/b", "ImplementationSpecific shop.test/admin/(?!open) new", &annotations);
    cluster.ingress("shop/c", "ImplementationSpecific shop.test/(?!api) new", &[("rewrite-target", "/")]);
    assert_eq!(cluster.targets(["shop.test/Admin/users", "shop.test/x"]), ["503", "old"]);
    cluster.assert_warning("shop/b", "Denied", "look-around");
    cluster.assert_warning("shop/c", "Denied", "look-around");
}

#[test]
fn default_backends_receive_unmatched_requests() {
    let mut cluster = cluster();
    let mut ingress = manifest("Prefix shop.test/a old", &[]);
    ingress["spec"]["defaultBackend"] = backend("new");
    cluster.add(Kind::Ingress, "shop/a", &ingress.to_string());
    assert_eq!(cluster.targets(["shop.test/x", "/x"]), ["new", "404"]);
    cluster.add(
        Kind::Ingress,
        "shop/b",
        &json!({ "spec": { "defaultBackend": backend("old") } }).to_string(),
    );
    assert_eq!(cluster.targets(["/x"]), ["old"]);
}

#[test]
fn external_names_must_be_qualified_dns_names() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Prefix shop.test/ far", &[]);
    for name in ["localhost", "a.localhost.", "127.0.0.1", "0x7f.1", "api.test"] {
        cluster.add(
            Kind::Service,
            "shop/far",
            &json!({ "spec": { "type": "ExternalName", "externalName": name } }).to_string(),
        );
        assert_eq!(cluster.targets(["shop.test/"]) == ["503"], name != "api.test", "{name}");
    }
    assert_eq!(cluster.service("shop.test/")["endpoints"], json!(["api.test:80"]));
}

#[test]
fn a_missing_certificate_preserves_the_redirect_and_client_authentication() {
    let mut cluster = cluster();
    cluster.tls_secret("shop/ca");
    cluster.tls_ingress("shop/a", "Prefix shop.test/ old", &[("auth-tls-secret", "shop/ca")]);
    assert_eq!(cluster.policy("shop.test/", "https_only"), true);
    assert_eq!(cluster.server_name("shop.test")["client_auth"], "required");
    assert_eq!(cluster.matching_route("shop.test/")["listeners"], json!(["k8s.ingress-https"]));
    cluster.assert_warning("shop/a", "MissingCertificate", "shop/tls");
}

#[test]
fn a_certificate_does_not_capture_the_host_of_another_namespace() {
    let mut cluster = cluster();
    cluster.tls_secret("rival/tls");
    cluster.tls_ingress("rival/wildcard", "Prefix *.test/ old", &[]);
    cluster.tls_ingress("shop/a", "Prefix shop.test/ old", &[]);
    cluster.tls_ingress("rival/a", "Prefix shop.test/x old", &[]);
    assert!(cluster.server_name("shop.test").is_null() && cluster.server_name("*.test").is_null());
    cluster.tls_secret("shop/tls");
    assert!(is_named_after(&cluster.server_name("shop.test")["certificates"][0], "shop/tls"));
}

#[test]
fn the_client_authentication_of_a_wildcard_does_not_apply_to_a_host_with_its_own_ingress() {
    let mut cluster = cluster();
    cluster.tls_secret("rival/ca");
    cluster.ingress("shop/a", "Prefix shop.test/ old", &[]);
    cluster.ingress("rival/wildcard", "Prefix *.test/ old", &[("auth-tls-secret", "ca")]);
    assert_eq!(cluster.server_name("*.test")["client_auth"], "required");
    assert_eq!(cluster.server_name("shop.test"), json!({}));
}

#[test]
fn a_failed_host_protection_denies_other_namespaces_only_if_the_owner_specified_it_earlier() {
    for annotation in [("server-snippet", "allow 10.0.0.0/8; deny all;"), ("auth-tls-secret", "missing")] {
        let mut cluster = cluster();
        cluster.ingress("shop/a", "Prefix shop.test/ old", &[]);
        cluster.ingress("rival/a", "Prefix shop.test/x old", &[annotation]);
        assert_eq!(cluster.targets(["shop.test/", "shop.test/x"]), ["old", "503"]);
        cluster.assert_warning("shop/a", "Differs", "rival/a");
        cluster.ingress("rival/a", "Prefix shop.test/x old", &[]);
        cluster.ingress("shop/b", "Prefix shop.test/y old", &[annotation]);
        cluster.ingress("rival/b", "Prefix shop.test/z old", &[]);
        assert_eq!(cluster.targets(["shop.test/", "shop.test/x", "shop.test/z"]), ["503", "old", "503"]);
    }
}

#[test]
fn passthrough_never_bypasses_an_access_restriction() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Prefix shop.test/ old", &[("ssl-passthrough", "true")]);
    assert_eq!(cluster.server_name("shop.test")["passthrough"], true);
    cluster.ingress("shop/b", "Prefix shop.test/admin old", &[("gogate.dev/policies", "login")]);
    assert!(cluster.server_name("shop.test").is_null());
    cluster.assert_warning("shop/a", "Differs", "shop/b");
}

#[test]
fn acme_challenges_are_exempt_from_redirects_and_authentication() {
    let mut cluster = cluster();
    let url = "shop.test/.well-known/acme-challenge/token";
    cluster.tls_ingress("shop/a", &format!("Exact {url} new"), &[("auth-url", "http://auth.test/")]);
    assert_eq!(cluster.targets([url]), ["new"]);
    assert!(cluster.policy(url, "https_only").is_null() && cluster.policy(url, "forward_auth").is_null());
}

#[test]
fn another_spelling_of_a_path_does_not_take_it_from_an_older_namespace() {
    let regex: &[_] = &[("use-regex", "true")];
    for (older, newer, annotations) in [
        ("ImplementationSpecific shop.test/api", "Prefix shop.test/api", &[][..]),
        ("ImplementationSpecific shop.test/(.*)", "ImplementationSpecific shop.test/?(.*)", regex),
    ] {
        let mut cluster = cluster();
        cluster.ingress("shop/a", &format!("{older} old"), annotations);
        cluster.ingress("rival/a", &format!("{newer} new"), annotations);
        assert_eq!(cluster.targets(["shop.test/api", "shop.test/api/x"]), ["old", "old"], "{newer}");
        cluster.assert_warning("rival/a", "Differs", "shop/a");
    }
}

#[test]
fn the_requests_of_an_oversized_protected_ingress_do_not_reach_a_wildcard_of_its_namespace() {
    let aliases = (0..64).map(|n| format!("alias{n}.test")).collect::<Vec<_>>().join(",");
    let annotations = [("whitelist-source-range", "10.0.0.0/8"), ("server-alias", &aliases)];
    let mut admin = manifest("Prefix admin.shop.test/ old", &annotations);
    let paths = &mut admin["spec"]["rules"][0]["http"]["paths"];
    *paths = vec![paths[0].clone(); 320].into();
    for (wildcard, target) in [("shop/all", "503"), ("rival/all", "old")] {
        let mut cluster = cluster();
        cluster.ingress(wildcard, "Prefix *.shop.test/ old", &[]);
        cluster.add(Kind::Ingress, "shop/admin", &admin.to_string());
        assert_eq!(cluster.targets(["*.shop.test/"]), [target]);
    }
}

#[test]
fn a_setting_for_the_whole_host_is_reported_to_the_other_namespaces_on_that_host() {
    let mut cluster = cluster();
    cluster.tls_secret("shop/tls");
    cluster.ingress("shop/a", "Prefix shop.test/ old", &[("ssl-passthrough", "true")]);
    cluster.ingress("rival/a", "Prefix shop.test/x old", &[]);
    cluster.assert_warning("rival/a", "Differs", "shop/a has `ssl-passthrough`");
    cluster.assert_warning("shop/a", "Differs", "rival/a");

    cluster.tls_ingress("shop/b", "Prefix b.apps.test/ old", &[]);
    cluster.ingress("rival/b", "Prefix b.apps.test/x old", &[]);
    cluster.assert_warning("rival/b", "Differs", "redirects `b.apps.test` to HTTPS");

    cluster.ingress("shop/c", "Prefix c.test/ old", &[("server-snippet", "location /x { deny all; }")]);
    cluster.ingress("rival/c", "Prefix c.test/x old", &[]);
    cluster.assert_warning("rival/c", "Differs", "`server-snippet` of Ingress shop/c");
}
