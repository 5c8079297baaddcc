//! Tests the translation of ingress-nginx's annotations.

use gogate_kubernetes::resources::Kind;
use serde_json::json;

use super::fixture::cluster;
use crate::harness::{Cluster, is_named_after, only_entry};

const URL: &str = "shop.test/app";

fn annotated(annotations: &[(&str, &str)]) -> Cluster {
    let mut cluster = cluster();
    cluster.ingress("shop/a", "Prefix shop.test/app old", annotations);
    cluster
}

#[test]
fn an_untranslatable_protection_denies_only_its_routes() {
    for (name, value) in [
        ("configuration-snippet", "allow 10.0.0.0/8; deny all;"),
        ("whitelist-source-range", "192.0.2.0/33"),
        ("allowlist-source-range", ""),
        ("whitelst-source-range", "192.0.2.1"),
        ("auth-type", "digest"),
        ("auth-url", ""),
        ("auth-url", "http://localhost/"),
        ("auth-url", "http://auth.test/$cookie_a"),
        ("auth-signin", "https://auth.test/"),
        ("limit-rps", "many"),
        ("limit-rps", "4294967295"),
        ("limit-connections", "5"),
        ("proxy-body-size", "1é"),
        ("force-ssl-redirect", "yes"),
        ("enable-modsecurity", "true"),
        ("upstream-vhost", "${secret:key}"),
        ("custom-headers", "rival/headers"),
        ("gogate.dev/policies", "private"),
        ("gogate.dev/policy", "login"),
        ("ingress.kubernetes.io/auth-type", "basic"),
    ] {
        let mut cluster = annotated(&[(name, value)]);
        cluster.ingress("shop/b", "Prefix shop.test/ new", &[]);
        assert_eq!(cluster.targets([URL, "shop.test/"]), ["503", "new"], "{name}: {value}");
        cluster.assert_warning("shop/a", "Denied", name);
    }
}

#[test]
fn harmless_annotations_are_ignored_with_a_warning() {
    for (name, value) in [("client-body-buffer-size", "1m"), ("proxy-read-timeout", "60s"), ("colour", "red")]
    {
        let cluster = annotated(&[(name, value)]);
        assert_eq!(cluster.targets([URL]), ["old"]);
        cluster.assert_warning("shop/a", "Differs", name);
    }
}

#[test]
fn bodies_are_limited_to_one_mebibyte_by_default() {
    assert_eq!(annotated(&[]).policy(URL, "body_limit"), 1 << 20);
    assert_eq!(annotated(&[("proxy-body-size", "8M")]).policy(URL, "body_limit"), 8 << 20);
    assert!(annotated(&[("proxy-body-size", "0")]).policy(URL, "body_limit").is_null());
}

#[test]
fn a_rewrite_replaces_the_whole_path() {
    let mut cluster = cluster();
    cluster.ingress(
        "shop/a",
        "ImplementationSpecific shop.test/app(/|$)([0-9]*) old",
        &[("rewrite-target", "/$2x?id=$2?")],
    );
    let policy = cluster.policy(URL, "replace_path");
    let regex = regex::Regex::new(policy["regex"].as_str().unwrap()).unwrap();
    assert_eq!(regex.replace_all("/APP/7/rest", policy["with"].as_str().unwrap()), "/7x");
    assert_eq!([&policy["query"], &policy["keep_query"]], [&json!("id=${2}"), &json!(false)]);
}

#[test]
fn redirects_expand_only_the_variables_of_nginx() {
    let cluster = annotated(&[
        ("permanent-redirect", "https://new.test/{host}$request_uri"),
        ("app-root", "/app"),
        ("from-to-www-redirect", "true"),
    ]);
    let redirect = |url| cluster.matching_route(url)["redirect"].clone();
    assert_eq!(redirect(URL), json!({ "to": "https://new.test/%7Bhost%7D{uri}", "status": 301 }));
    assert_eq!(redirect("shop.test/"), json!({ "to": "/app", "status": 302 }));
    assert_eq!(redirect("www.shop.test/"), json!({ "to": "{scheme}://shop.test{uri}", "status": 308 }));
}

#[test]
fn backend_annotations_configure_the_service() {
    let service =
        annotated(&[("backend-protocol", "grpcs"), ("proxy-read-timeout", "5"), ("affinity", "cookie")])
            .service(URL);
    assert_eq!(service["protocol"], "h2");
    assert_eq!(service["tls"]["verify"], false);
    assert_eq!(service["timeouts"]["request"], "5s");
    assert_eq!(service["sticky"]["cookie"], "INGRESSCOOKIE");
}

#[test]
fn cors_allows_credentials_only_for_listed_origins() {
    for (origin, expected) in [("*", false), ("https://a.test, https://b.test", true)] {
        assert_eq!(
            annotated(&[("enable-cors", "true"), ("cors-allow-origin", origin)]).policy(URL, "cors")["credentials"],
            expected
        );
    }
}

#[test]
fn a_rate_limit_allows_five_times_its_rate_as_a_burst() {
    let expected = json!({ "rate": 3, "per": "1m", "burst": 15, "key": "client_ip", "scope": "node" });
    assert_eq!(*only_entry(&annotated(&[("limit-rpm", "3")]).document()["budgets"]), expected);
}

#[test]
fn basic_authentication_reads_secrets_of_its_own_namespace_only() {
    for (secret, target, reads) in [("shop/users", "old", 1), ("rival/users", "503", 0)] {
        let mut cluster = annotated(&[("auth-type", "basic"), ("auth-secret", secret)]);
        assert_eq!(cluster.targets([URL]), ["503"]);
        cluster.add(Kind::Secret, secret, "stringData: { auth: 'ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=' }");
        assert_eq!(cluster.targets([URL]), [target]);
        assert_eq!(cluster.translate().part.referenced.len(), reads);
        assert!(!cluster.document().to_string().contains("5en6G6"));
    }
}

#[test]
fn the_sign_in_url_leads_back_to_the_request() {
    let cluster = annotated(&[
        ("auth-url", "http://new.shop.svc.cluster.local/auth?for=$host"),
        ("auth-signin", "https://$host/start"),
    ]);
    let policy = cluster.policy(URL, "forward_auth");
    assert!(is_named_after(&policy["service"], "shop/new"));
    assert_eq!(policy["path"], "/auth?for=shop.test");
    assert_eq!(policy["sign_in"], "https://{host}/start?rd={scheme}://{host}{uri}");
}

#[test]
fn canaries_inherit_the_protection_of_the_main_ingress() {
    let mut cluster = cluster();
    let canary = [
        ("canary", "true"),
        ("canary-weight", "10"),
        ("canary-by-header", "X-Beta"),
        ("canary-by-cookie", "beta"),
    ];
    cluster.ingress("rival/canary", "Prefix shop.test/app old", &canary);
    cluster.ingress("shop/canary", "Prefix shop.test/app new", &canary);
    assert_eq!(cluster.targets([URL]), ["none"]);

    cluster.ingress("shop/a", "Prefix shop.test/app old", &[("gogate.dev/policies", "login")]);
    let (main, selecting) = (cluster.matching_route(URL), cluster.routes_of("ingress/shop/canary"));
    assert_eq!([&main["split"][0]["weight"], &main["split"][1]["weight"]], [90, 10]);
    assert_eq!(selecting.len(), 4);
    assert!(
        selecting
            .iter()
            .chain([&main])
            .all(|route| route["policies"].as_array().unwrap().contains(&json!("login")))
    );
    cluster.assert_warning("rival/canary", "Denied", "namespace");

    cluster.ingress("shop/a", "Prefix shop.test/app old", &[("auth-type", "digest")]);
    assert!(cluster.routes_of("ingress/shop/canary").is_empty());
}

#[test]
fn a_rewrite_accepts_long_repetitions_of_classes() {
    let mut cluster = cluster();
    cluster.ingress("shop/a", r"Prefix shop.test/([\w-]{1,64}) old", &[("rewrite-target", "/$1")]);
    assert_eq!(cluster.targets([URL]), ["old"]);
}

#[test]
fn common_variants_of_harmless_annotations_deny_nothing() {
    let linkerd =
        "proxy_set_header l5d-dst-override $service_name.$namespace.svc.cluster.local:$service_port;";
    for annotation in [("proxy-body-size", "50mb"), ("ssl-redirect", ""), ("configuration-snippet", linkerd)]
    {
        assert_eq!(annotated(&[annotation]).targets([URL]), ["old"], "{annotation:?}");
    }
}

#[test]
fn an_untranslatable_response_header_of_the_owner_does_not_deny_another_team() {
    let mut cluster = annotated(&[("server-snippet", "add_header Content-Security-Policy $policy;")]);
    cluster.ingress("rival/b", "Prefix shop.test/blog old", &[]);
    assert_eq!(cluster.targets([URL, "shop.test/blog"]), ["503", "old"]);
}

#[test]
fn annotations_that_restrict_nothing_are_served_with_a_warning() {
    for (name, value, warning) in [
        ("client-max-body-size", "50m", "use `proxy-body-size`"),
        ("client-body-timeout", "60", "ingress-nginx ignores it too"),
        (
            "configuration-snippet",
            r#"more_set_headers "Request-Id: $req_id";"#,
            "the response header `request-id`",
        ),
        ("configuration-snippet", "add_header X-Pod $upstream_addr always;", "the response header `x-pod`"),
        ("configuration-snippet", "add_header X-Cache-Status $upstream_cache_status;", "`x-cache-status`"),
        (
            "server-snippet",
            "client_max_body_size 50m; proxy_set_header X-Request-ID $req_id;",
            "`client_max_body_size`, for which there is the annotation `proxy-body-size`",
        ),
        ("backend-protocol", "AUTO_HTTP", "otherwise HTTP"),
    ] {
        let cluster = annotated(&[(name, value)]);
        assert!(cluster.matching_route(URL)["service"].is_string(), "{name}: {value}");
        cluster.assert_warning("shop/a", "Differs", warning);
    }
    let limit = |value| annotated(&[("proxy-body-size", value)]).policy(URL, "body_limit");
    assert!(limit("50Mi") == limit("50m") && limit("50Mi") != limit("1m"));
}
