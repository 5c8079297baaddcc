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
        "location ~ ^/(a+)(?=b)\\1 { deny all; }",
        "rewrite ^/(.*)$ /app/$1 last;",
        "ssl_crl /etc/revoked.pem;",
        "include /etc/nginx/rules.conf;",
        "add_header Set-Cookie $remote_addr;",
        "deny all",
        "add_header A 'b;",
    ] {
        cluster.ingress("shop/web", "Prefix shop.test/ old", &[("configuration-snippet", snippet)]);
        assert_eq!(cluster.targets(["shop.test/"]), ["503"], "{snippet}");
    }
}

#[test]
fn exact_paths_and_challenges_precede_the_locations_of_a_snippet() {
    for (solver_type, use_regex) in
        [("Exact", "false"), ("Exact", "true"), ("ImplementationSpecific", "false")]
    {
        let mut cluster = cluster();
        let annotations = [("server-snippet", r"location ~ /\. { deny all; }"), ("use-regex", use_regex)];
        cluster.ingress("shop/web", "Prefix shop.test/ old", &annotations);
        cluster.ingress(
            "shop/solver",
            &format!("{solver_type} shop.test/.well-known/acme-challenge/x new"),
            &[],
        );
        cluster.ingress("shop/keys", "Exact shop.test/.keys new", &[]);
        assert_eq!(
            cluster.targets(["shop.test/.well-known/acme-challenge/x", "shop.test/.env", "shop.test/.keys"]),
            ["new", "403", if use_regex == "true" { "403" } else { "new" }]
        );
    }
}

#[test]
fn of_locations_with_the_same_paths_the_one_that_nginx_prefers_applies() {
    let mut cluster = cluster();
    let snippet = r"location /a { return 410; } location ~ ^/a.* { deny all; } location ~ /\. { deny all; }";
    cluster.ingress("shop/web", "Prefix shop.test/ old", &[("server-snippet", snippet)]);
    cluster.ingress(
        "shop/api",
        "Prefix shop.test/v1 new",
        &[("server-snippet", r"location ~ /\. { deny all; }")],
    );
    assert_eq!(
        cluster.targets(["shop.test/", "shop.test/v1", "shop.test/a", "shop.test/v1/.env"]),
        ["old", "new", "403", "403"]
    );
}

#[test]
fn a_server_snippet_rewrites_paths_and_reports_only_the_tuning_that_clients_notice() {
    let mut cluster = cluster();
    let snippet = r"
        server_tokens off;
        gzip on;
        rewrite ^/.well-known/finger /index.php/finger last;
        rewrite ^/meta /public.php?service=meta;
        rewrite ^/old/(.*)$ $scheme://$best_http_host/new/$1 permanent;
        rewrite ^/item/(.*)$ /shop?item=$1? redirect;
        location = /.keys { allow all; access_log off; }
        location ~ /\.(?!well-known).* { deny all; }
    ";
    cluster.ingress("shop/web", "Prefix shop.test/ old", &[("server-snippet", snippet)]);
    assert_eq!(
        cluster.targets(["shop.test/", "shop.test/.keys", "shop.test/a/.git", "shop.test/.well-known/x"]),
        ["old", "404", "403", "old"]
    );
    assert_eq!(cluster.matching_route("shop.test/item/7")["redirect"]["to"], "{path}?{query}");
    let replace = cluster.policy("shop.test/item/7", "replace_path");
    assert!(
        replace["with"] == "/shop" && replace["query"] == "item=${1}" && replace["keep_query"] == false,
        "{replace}"
    );
    assert_eq!(cluster.matching_route("shop.test/.well-known/finger")["follow_redirect"], true);
    assert_eq!(cluster.policy("shop.test/.well-known/finger", "replace_path")["with"], "/index.php/finger");
    assert_eq!(cluster.policy("shop.test/meta", "replace_path")["query"], "service=meta");
    let redirect = json!({ "to": "{scheme}://{host}{path}?{query}", "status": 301 });
    assert_eq!(cluster.matching_route("shop.test/old/a")["redirect"], redirect);
    assert_eq!(cluster.translate().feedback.warnings.len(), 1);
    cluster.assert_warning("shop/web", "Differs", "`gzip` is ignored");
}

#[test]
fn an_auth_snippet_may_only_request_the_headers_that_the_service_receives_anyway() {
    for (snippet, target) in [
        ("proxy_set_header X-Forwarded-Host $http_host;", "old"),
        ("proxy_set_header X-Forwarded-Method $request_method; proxy_buffer_size 8k;", "old"),
        ("proxy_set_header X-Required-Group admins;", "503"),
        ("proxy_set_header Host $host;", "503"),
        ("return 200;", "503"),
    ] {
        let mut cluster = cluster();
        let annotations = [("auth-url", "http://auth.example.test/check"), ("auth-snippet", snippet)];
        cluster.ingress("shop/web", "Prefix shop.test/ old", &annotations);
        assert_eq!(cluster.targets(["shop.test/"]), [target], "{snippet}");
    }
}

#[test]
fn request_bodies_get_their_length_unless_the_ingress_streams_them() {
    for (annotation, is_buffered) in [
        (("proxy-body-size", "0"), true),
        (("proxy-request-buffering", "on"), true),
        (("proxy-request-buffering", "off"), false),
        (("backend-protocol", "GRPC"), false),
    ] {
        let mut cluster = cluster();
        cluster.ingress("shop/web", "Prefix shop.test/ old", &[annotation]);
        assert_eq!(
            cluster.policy("shop.test/", "buffer")["stream_larger"] == true,
            is_buffered,
            "{annotation:?}"
        );
        assert_eq!(cluster.translate().feedback.warnings, []);
    }
}
