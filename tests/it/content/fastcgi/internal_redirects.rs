//! Tests `X-Accel-Redirect`, and the limits of protecting a file under its other names. `combinations::other_names` has the rule itself.

use tempfile::TempDir;

use super::{
    application::{self, output},
    report, seen, write_files,
};
use crate::harness::upstream::{Gateway, yaml};

/// The application names the request's query in `X-Accel-Redirect` if that query is a path.
fn start(routes: &str) -> (Gateway, TempDir) {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &["index.php", "tools/index.php", "vault/a bill.pdf", "public.txt"]);
    let address = application::start(|request| match request.variables["QUERY_STRING"].replace('+', " ") {
        path if path.starts_with('/') => output(format!(
            "X-Accel-Redirect: {path}\r\nContent-Disposition: attachment\r\nSet-Cookie: a=1\r\nX-Other: 1\r\n\r\nunused"
        )),
        query if query == "paid" => output(match request.variables.get("HTTP_X_USER") {
            Some(_) => "X-Accel-Redirect: /vault/a bill.pdf\r\nCache-Control: max-age=100\r\n\r\n",
            None => "Status: 403\r\n\r\n",
        }),
        _ => report(request),
    });
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{address}'], protocol: fastcgi, shared: true }},
  fixed: {{ endpoints: ['{address}'], protocol: fastcgi, fastcgi: {{ script: /srv/index.php }} }} }}
limits: {{ body_bytes: 5 }}
budgets: {{ once: {{ rate: 1, per: 1h, scope: node }} }}
policies:
  office: {{ ip_allow: [192.0.2.0/24] }}
  local: {{ ip_allow: [127.0.0.0/8] }}
  once: {{ rate_limit: {{ budget: once }} }}
  large: {{ body_limit: 1MiB }}
  cache: {{ cache: {{ ttl: 1h }} }}
  strip: {{ strip_prefix: /app }}
  versioned: {{ replace_path: {{ regex: '^/v[0-9]+/(.*)$', with: '/$1' }} }}
  into-vault: {{ add_prefix: /vault }}
routes: [{routes}]"
    );
    let files = format!("files: {{ root: '{}', php: app }}", root.path().display());
    (
        Gateway::start(&yaml(
            &document.replace("FILES", &files).replace("ROOT", root.path().to_str().unwrap()),
        )),
        root,
    )
}

#[test]
fn a_service_hands_a_download_to_an_internal_route_and_the_request_counts_once() {
    let (gateway, _root) = start(
        "{ name: app, service: app, accel_redirect: true, policies: [once] },
         { name: vault, match: { path_prefix: /vault }, internal: true, FILES, policies: [once] }",
    );
    let mut client = gateway.client();
    assert_eq!(client.get("/vault/a%20bill.pdf").status(), 404);
    client.send(
        "POST /?/vault/a+bill.pdf HTTP/1.1\r\nHost: a\r\nRange: bytes=8-\r\nContent-Length: 1\r\n\r\nx",
    );
    let response = client.response();
    assert_eq!((response.status(), response.text().as_str()), (206, "bill.pdf"));
    let headers =
        ["content-disposition", "set-cookie", "x-other", "x-accel-redirect"].map(|name| response.field(name));
    assert_eq!(headers, [Some("attachment"), Some("a=1"), None, None]);
    assert_eq!(client.get("/").status(), 429);
}

#[test]
fn a_redirect_reaches_only_internal_routes_of_its_own_part_and_cannot_loop() {
    let (gateway, _root) = start(
        "{ name: app, FILES, accel_redirect: true },
         { name: team, part: team, match: { path: /team }, service: app, accel_redirect: true },
         { name: again, match: { path: /again }, service: app, accel_redirect: true, internal: true },
         { name: vault, match: { path_prefix: /vault }, internal: true, FILES }",
    );
    for (target, status) in [
        ("/?/again?/vault/a+bill.pdf", 200),
        ("/?/vault%2Fa+bill.pdf", 200),
        ("/?/vault/ada%2F..%2Fa+bill.pdf", 502),
        ("/?/public.txt", 502),
        ("/?/vault/ada/%2e%2e/a+bill.pdf", 502),
        ("/team?/vault/a+bill.pdf", 502),
        (&"?/again".repeat(6).replacen('?', "/?", 1), 502),
    ] {
        let response = gateway.client().get(target);
        assert_eq!((response.status(), response.field("x-accel-redirect")), (status, None), "{target}");
    }
}

#[test]
fn a_protection_follows_the_script_but_spares_deliberate_exceptions() {
    for (other, path, status) in [
        ("match: { path: /index.php }, FILES, policies: [office]", "/missing", 403),
        ("match: { path_prefix: /admin }, FILES, policies: [office]", "/index.php/admin", 403),
        ("match: { path: /app/tools/index.php }, respond: { status: 403 }", "/app/tools/", 403),
        (
            "match: { path: /tools/index.php }, redirect: { to: /gone }, follow_redirect: true },
             { name: gone, match: { path: /gone }, respond: { status: 410 }",
            "/tools/",
            410,
        ),
        ("match: { path_prefix: /admin }, respond: { status: 403 }", "/index.php/admin", 403),
        ("match: { path: /tools/users }, FILES, policies: [office]", "/tools/index.php/users", 403),
        ("match: { path: /tools/ }, FILES, policies: [office]", "/tools/index.php/users", 403),
        ("match: { path: /tools/index.php }, FILES, internal: true", "/tools/index.php/users", 404),
        ("match: { path_prefix: /admin }, service: fixed, policies: [office]", "/index.php/admin", 403),
        (
            "match: { path_regex: '/(admin|setup).*' }, respond: { status: 403 }",
            "/index.php/admin/a.json",
            403,
        ),
        ("match: { path_regex: '/[.].*' }, respond: { status: 403 }", "/index.php/.well-known", 200),
        ("match: { path: /tools/ }, respond: { status: 403 }", "/tools/index.php", 403),
        ("match: { path: / }, FILES, policies: [office]", "/index.php/public", 200),
        ("match: { path: / }, FILES, policies: [office]", "/missing", 200),
        ("match: { path: /index.php }, respond: { status: 404 }", "/", 200),
        ("match: { path_prefix: /api }, service: app, policies: [office]", "/index.php/api", 200),
        ("match: { path_regex: '/.*', not: [{ path: /hook }] }, FILES, policies: [office]", "/hook", 200),
    ] {
        let (gateway, _root) =
            start(&format!("{{ name: other, {other} }}, {{ name: site, FILES, policies: [strip] }}"));
        assert_eq!(gateway.client().get(path).status(), status, "{other}");
    }
}

#[test]
fn a_script_behind_a_redirect_gets_the_body_and_the_address_of_the_client() {
    let (gateway, _root) = start(
        "{ name: front, match: { path: /index.php }, FILES, policies: [local, once] }, { name: site, FILES, policies: [once] }",
    );
    let mut client = gateway.client();
    client.send("POST /topic/7?a HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
    let seen = seen(&client.response());
    assert_eq!(
        [&seen["REQUEST_URI"], &seen["QUERY_STRING"], &seen["HTTP_X_FORWARDED_FOR"]],
        ["/topic/7?a", "a", "127.0.0.1"]
    );
    assert_eq!(seen["body"], 3);
}

#[test]
fn a_followed_redirect_keeps_the_body_and_reaches_only_what_a_client_could_reach() {
    let (gateway, _root) = start(
        "{ name: old, match: { path_prefix: /app }, redirect: { to: '{path}?old=1&{query}' }, follow_redirect: true, policies: [strip] },
         { name: staff, match: { path: /staff }, redirect: { to: / }, follow_redirect: true, policies: [office] },
         { name: tools, match: { path: /tools/index.php }, FILES, policies: [office] },
         { name: vault, match: { path_prefix: /vault }, internal: true, FILES },
         { name: site, FILES, policies: [large] }",
    );
    let mut client = gateway.client();
    client.send("POST /app/topic?a HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\n\r\nabcdef");
    let seen = seen(&client.response());
    assert_eq!([&seen["REQUEST_URI"], &seen["QUERY_STRING"]], ["/app/topic?a", "old=1&a"]);
    assert_eq!(seen["body"], 6);
    for (path, status) in [
        ("/app/public.txt", 200),
        ("/staff", 403),
        ("/app/tools/", 403),
        ("/app/vault/a%20bill.pdf", 404),
        (&"/app".repeat(6), 502),
    ] {
        assert_eq!(client.get(path).status(), status, "{path}");
    }
}

#[test]
fn a_protected_page_is_also_protected_behind_the_name_of_a_fixed_script() {
    let (gateway, _root) = start(
        "{ name: admin, match: { path_prefix: /admin }, service: fixed, policies: [office] }, { name: shop, service: fixed }",
    );
    let paths = ["/index.php/admin", "/index%2Ephp/admin/users", "/index.php/cart", "/other.php/admin"];
    assert_eq!(paths.map(|path| gateway.client().get(path).status()), [403, 403, 200, 200]);
}

#[test]
fn an_encoded_slash_behind_a_script_does_not_bypass_the_protection_of_a_page() {
    for (action, path, status) in [
        ("FILES", "/index.php/admin%2Fusers", 403),
        ("FILES", "/index.php/%2fadmin", 403),
        ("FILES", "/app/admin%2Fusers", 403),
        ("FILES", "/index.php/cart%2Fadmin", 200),
        ("service: fixed", "/index.php/admin%2Fusers", 403),
        ("service: fixed", "/index.php%2Fadmin", 403),
        ("service: fixed", "/index.php/cart%2Fadmin", 200),
    ] {
        let (gateway, _root) = start(&format!(
            "{{ name: admin, match: {{ path_prefix: /admin }}, {action}, policies: [office] }}, {{ name: site, {action} }},
             {{ name: mount, match: {{ path_prefix: /app }}, {action}, policies: [strip] }}"
        ));
        assert_eq!(gateway.client().get(path).status(), status, "{action} {path}");
    }
}

#[test]
fn a_protected_page_of_a_fixed_script_is_protected_under_all_prefixes_of_the_service() {
    const ADMIN: &str = "match: { path_prefix: /admin }, service: fixed, policies: [office]";
    for (other, path, status) in [
        (ADMIN, "/app/admin/users", 403),
        (ADMIN, "/app/index.php/admin", 403),
        (ADMIN, "/app/admin%2Fusers", 403),
        (ADMIN, "/app/cart", 200),
        (ADMIN, "/app", 200),
        ("match: { path_prefix: /admin }, service: fixed, policies: [local]", "/app/admin", 200),
        ("match: { path_prefix: /admin }, respond: { status: 403 }", "/app/admin", 403),
        ("match: { path_prefix: /app/admin }, respond: { status: 403 }", "/admin", 403),
        ("match: { path_regex: '/admin(/.*)?' }, service: fixed, policies: [office]", "/app/admin", 403),
        ("match: { path_prefix: /app/admin }, service: fixed, policies: [office, strip]", "/admin", 403),
        ("match: { path_prefix: /admin }, service: app, policies: [office]", "/app/admin", 200),
        (
            "match: { path_regex: '/.*', methods: [GET] }, service: fixed, policies: [office]",
            "/app/admin",
            200,
        ),
    ] {
        let (gateway, _root) = start(&format!(
            "{{ name: other, {other} }}, {{ name: shop, service: fixed }},
             {{ name: mount, match: {{ path_prefix: /app }}, service: fixed, policies: [strip] }}"
        ));
        assert_eq!(gateway.client().get(path).status(), status, "{other} {path}");
    }
}

#[test]
fn every_action_that_reaches_a_fixed_script_keeps_its_protected_pages() {
    let actions = [
        "service: fixed",
        "split: [{ service: app, weight: 1 }, { service: fixed, weight: 1 }]",
        "files: { root: 'ROOT', fallback_service: fixed }",
    ];
    for (protected, public) in actions.into_iter().flat_map(|one| actions.map(|other| (one, other))) {
        let (gateway, _root) = start(&format!(
            "{{ name: admin, match: {{ path_prefix: /admin }}, {protected}, policies: [office] }},
             {{ name: mount, match: {{ path_prefix: /app }}, {public}, policies: [strip] }}"
        ));
        let mut client = gateway.client();
        assert_eq!(client.get("/app/admin/users").status(), 403, "{protected}; {public}");
        assert_ne!(client.get("/app/cart").status(), 403, "{protected}; {public}");
    }
}

#[test]
fn the_cache_does_not_store_the_permission_for_a_download() {
    let (gateway, _root) = start(
        "{ name: app, service: app, accel_redirect: true, policies: [cache] },
         { name: vault, match: { path_prefix: /vault }, internal: true, FILES }",
    );
    let mut client = gateway.client();
    for (header, status) in [("X-User", 200), ("X-Other", 403)] {
        client.send(&format!("GET /?paid HTTP/1.1\r\nHost: a\r\n{header}: ada\r\n\r\n"));
        assert_eq!(client.response().status(), status);
    }
}

#[test]
fn a_protection_within_one_mount_covers_the_other_mounts_of_its_files() {
    const VAULT: &str = "files: { root: 'ROOT/vault' }";
    for (other, mount, path, status) in [
        ("match: { path: /public.txt }, FILES, policies: [office]", "FILES", "/app/public.txt", 403),
        ("match: { path_prefix: /admin }, FILES, policies: [office]", "FILES", "/app/admin", 403),
        (
            "match: { path_prefix: /vault }, files: { root: 'ROOT/vault' }, policies: [office]",
            "FILES",
            "/app/vault/a%20bill.pdf",
            403,
        ),
        (
            "match: { path_prefix: /app/vault }, FILES, policies: [office, strip]",
            "service: app",
            "/vault/a%20bill.pdf",
            403,
        ),
        ("match: { path: /app/public.txt }, respond: { status: 403 }", "FILES", "/public.txt", 403),
        ("match: { path_prefix: /vault }, FILES, internal: true", "FILES", "/app/vault/a%20bill.pdf", 404),
        ("match: { path: /vault/a%20bill.pdf }, respond: { status: 403 }", VAULT, "/app/a%20bill.pdf", 403),
        ("match: { path_prefix: /vault }, respond: { status: 403 }", VAULT, "/app/a%20bill.pdf", 200),
        (
            "match: { path: /app/tools/index.php }, respond: { status: 403 }",
            "files: { root: ROOT }",
            "/tools/",
            200,
        ),
    ] {
        let (gateway, _root) = start(&format!(
            "{{ name: other, {other} }}, {{ name: site, FILES }},
             {{ name: mount, match: {{ path_prefix: /app }}, {mount}, policies: [strip] }}"
        ));
        assert_eq!(gateway.client().get(path).status(), status, "{other}");
    }
}

#[test]
fn the_rate_limit_of_a_script_also_counts_the_paths_behind_it() {
    let (gateway, _root) = start(
        "{ name: login, match: { path: /tools/index.php }, FILES, policies: [once] }, { name: site, FILES }",
    );
    assert_eq!(
        ["/tools/index.php/a", "/tools/index.php/b"].map(|path| gateway.client().get(path).status()),
        [200, 429]
    );
}

#[test]
fn a_public_route_for_assets_does_not_run_a_protected_script() {
    let (gateway, _root) = start(
        "{ name: assets, match: { path_regex: '.*[.]txt' }, FILES },
         { name: hook, match: { path_regex: '/index[.]php/hook/[0-9]+' }, FILES },
         { name: site, FILES, policies: [office] }",
    );
    let statuses = ["/public.txt", "/index.php/hook/1", "/tools/index.php/a.txt", "/orders.txt"]
        .map(|path| gateway.client().get(path).status());
    assert_eq!(statuses, [200, 200, 403, 403]);
}

#[test]
fn a_protected_directory_is_not_listed_under_another_prefix() {
    let (gateway, _root) = start(
        "{ name: vault, match: { path_prefix: /vault }, files: { root: 'ROOT', browse: true }, policies: [office] },
         { name: copy, match: { path_prefix: /app }, files: { root: 'ROOT', browse: true }, policies: [strip] }",
    );
    assert_eq!(["/app/", "/app/vault/"].map(|path| gateway.client().get(path).status()), [200, 403]);
}

#[test]
fn a_rewrite_reaches_a_protected_file_only_if_it_names_the_protected_directory() {
    for (policy, path, status) in [
        ("versioned", "/v1/public.txt", 200),
        ("versioned", "/v1/vault/a%20bill.pdf", 403),
        ("into-vault", "/a%20bill.pdf", 200),
    ] {
        let (gateway, _root) = start(&format!(
            "{{ name: vault, match: {{ path_prefix: /vault }}, FILES, policies: [office] }}, {{ name: site, FILES, policies: [{policy}] }}"
        ));
        assert_eq!(gateway.client().get(path).status(), status, "{path}");
    }
}
