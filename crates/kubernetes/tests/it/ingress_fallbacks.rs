//! Snippets, sticky sessions, and what happens when a backend fails.

use gogate_kubernetes::resources::Kind;
use serde_json::json;

use super::fixture::cluster;
use crate::harness::Cluster;

fn set_ready(cluster: &mut Cluster, service: &str, is_ready: bool) {
    let slice = json!({
        "metadata": { "labels": { "kubernetes.io/service-name": service } },
        "ports": [{ "name": "http", "port": 3000 }],
        "endpoints": [{ "addresses": ["10.0.0.1"], "conditions": { "ready": is_ready } }],
    });
    cluster.add(Kind::EndpointSlice, &format!("shop/{service}"), &slice.to_string());
}

#[test]
fn requests_are_retried_unless_the_ingress_turns_that_off() {
    let mut cluster = cluster();
    for (annotations, retries) in [
        (&[][..], json!({ "attempts": 2, "budget_percent": 100 })),
        (&[("proxy-next-upstream", "off")], json!(null)),
        (
            &[("proxy-next-upstream", "error http_502"), ("proxy-next-upstream-tries", "5")],
            json!({ "attempts": 4, "on": ["502", "connect", "reset"], "budget_percent": 100 }),
        ),
    ] {
        cluster.ingress("shop/web", "Prefix shop.test/ old", annotations);
        assert_eq!(cluster.matching_route("shop.test/")["retries"], retries);
    }
}

#[test]
fn canary_receives_requests_only_while_it_has_a_ready_pod() {
    let mut cluster = cluster();
    cluster.ingress("shop/web", "Prefix shop.test/ old", &[]);
    cluster.ingress("shop/canary", "Prefix shop.test/ new", &[("canary", "true"), ("canary-weight", "100")]);
    for (is_ready, target) in [(false, "old"), (true, "new")] {
        set_ready(&mut cluster, "new", is_ready);
        assert_eq!(cluster.targets(["shop.test/"]), [target]);
    }
}

#[test]
fn default_backend_serves_error_pages_and_replaces_a_backend_without_pods() {
    let mut cluster = cluster();
    cluster.ingress(
        "shop/web",
        "Prefix shop.test/ old",
        &[("default-backend", "new"), ("custom-http-errors", "404, 503")],
    );
    assert_eq!(cluster.policy("shop.test/", "error_service")["statuses"], json!(["404", "503"]));
    for (is_ready, target) in [(false, "new"), (true, "old")] {
        set_ready(&mut cluster, "old", is_ready);
        assert_eq!(cluster.targets(["shop.test/"]), [target]);
    }
}

#[test]
fn sticky_service_keeps_its_name_when_the_ingress_is_edited() {
    let mut cluster = cluster();
    let [before, after] = ["5", "50"].map(|seconds| {
        cluster.ingress(
            "shop/web",
            "Prefix shop.test/ old",
            &[("affinity", "cookie"), ("proxy-read-timeout", seconds)],
        );
        assert_eq!(cluster.service("shop.test/")["timeouts"]["request"], format!("{seconds}s"));
        cluster.matching_route("shop.test/")["service"].clone()
    });
    assert_eq!(before, after);
}

#[test]
fn snippets_set_headers_return_statuses_and_deny_paths() {
    let mut cluster = cluster();
    let headers = r#"
        more_set_headers "X-Frame-Options: DENY" 'Server:';  # a comment; with a semicolon
        add_header Content-Security-Policy "default-src 'self'; img-src *" always;
        proxy_set_header Upgrade $http_upgrade;
        proxy_set_header X-Team shop;
    "#;
    let locations = r"location ~* \.git { deny all; } location = /old { return 301 https://$host/new; }";
    cluster.ingress(
        "shop/web",
        "Prefix shop.test/ old",
        &[("configuration-snippet", headers), ("server-snippet", locations)],
    );
    cluster.ingress(
        "shop/gone",
        "Prefix shop.test/gone old",
        &[("configuration-snippet", "return 410 'Gone';")],
    );
    assert_eq!(cluster.translate().feedback.warnings, []);
    assert_eq!(
        cluster.targets(["shop.test/", "shop.test/a/.GIT/config", "shop.test/gone"]),
        ["old", "403", "410"]
    );
    assert_eq!(cluster.matching_route("shop.test/old")["redirect"]["to"], "https://{host}/new");
    assert_eq!(cluster.policy("shop.test/", "request_headers"), json!({ "set": { "x-team": "shop" } }));
    let expected = json!({
        "set": { "x-frame-options": "DENY" },
        "add": { "content-security-policy": "default-src 'self'; img-src *" },
        "remove": ["server"],
    });
    assert_eq!(cluster.policy("shop.test/", "response_headers"), expected);
}

#[test]
fn snippet_with_any_other_directive_denies_the_routes() {
    let mut cluster = cluster();
    for snippet in [
        "add_header A b; allow 10.0.0.0/8; deny all;",
        "if ($host = a) { return 403; }",
        "location /a { allow 10.0.0.1; deny all; }",
        "location ~ ^/(?!a) { deny all; }",
        "add_header A $remote_addr;",
        "deny all",
        "add_header A 'b;",
    ] {
        cluster.ingress("shop/web", "Prefix shop.test/ old", &[("configuration-snippet", snippet)]);
        assert_eq!(cluster.targets(["shop.test/"]), ["503"], "{snippet}");
    }
}
