//! Tests the translation of nginx configurations.

use gogate_import::Format;

use super::{assert_translation, nginx_config};

#[test]
fn proxy_cache_becomes_a_cache_policy_unless_it_has_rules_for_users() {
    let config = |more: &str| nginx_config(&format!("proxy_cache pages; {more}"));
    let rules = "proxy_cache_valid 404 1s; proxy_cache_valid 200 302 5m; proxy_cache_use_stale error updating; \
                 proxy_cache_key $scheme$host$request_uri; proxy_cache_bypass $http_upgrade;";
    let whole = format!("proxy_cache_path /c keys_zone=pages:1m inactive=2h; {}", config(rules));
    assert_translation(
        Format::Nginx,
        &whole,
        &["ttl: 5m", "stale_while_revalidate: 2h", "stale_if_error: 2h"],
    );
    assert_translation(Format::Nginx, &config(""), &["cache: { ttl: 0s }"]);
    let rules = "proxy_cache_key $host$uri; proxy_cache_lock_timeout 20s;";
    assert_translation(Format::Nginx, &config(rules), &["ignore_query: [\"*\"]", "lock_timeout: 20s"]);
    assert_translation(
        Format::Nginx,
        &config("proxy_cache_key $host$uri$is_args$args;"),
        &["cache: { ttl: 0s }"],
    );
    assert_translation(Format::Nginx, &config("proxy_cache off;"), &["!cache: {"]);
    for rule in [
        "proxy_cache_key $request_uri$cookie_user;",
        "proxy_no_cache $arg_preview;",
        "proxy_no_cache 1;",
        "proxy_no_cache $http_authorization;",
    ] {
        assert_translation(Format::Nginx, &config(rule), &["!cache: {", "responses are not cached"]);
    }
}

#[test]
fn a_redirect_to_the_target_of_proxy_pass_leads_to_its_location() {
    for (directives, expected) in [
        ("proxy_pass http://app.test/v1/;", &[".test/v1/", "with: /shop/"][..]),
        ("proxy_pass http://app.test; proxy_redirect default;", &["^http://app", "Location"]),
        ("proxy_pass http://app.test; proxy_redirect off;", &["!Location"]),
        ("proxy_pass http://app.test; proxy_set_header Host $host;", &["!Location"]),
    ] {
        assert_translation(
            Format::Nginx,
            &nginx_config(&format!("location /shop/ {{ {directives} }}")),
            expected,
        );
    }
}

#[test]
fn an_nginx_rewrite_adds_or_replaces_the_query() {
    for (target, expected) in [
        ("/show?id=$1", ["id=${1}", "!keep_query"]),
        ("/show?id=$1?", ["id=${1}", "keep_query: false"]),
        ("/show?id=$remote_user", ["# by hand: ", "!replace_path"]),
    ] {
        let location = format!("location /a/ {{ rewrite ^/a/(.*) {target} break; proxy_pass http://a:1; }}");
        assert_translation(Format::Nginx, &nginx_config(&location), &expected);
    }
}

#[test]
fn nginx_serves_files_unless_that_would_expose_scripts_or_protected_pages() {
    let application = "location / { try_files $uri $uri/ /index.html; }";
    for (directives, expected) in [
        (application, &["files: { root: /srv, fallback: /index.html }", "!503"][..]),
        ("location /a/ { alias /b/; try_files $uri /a/c.html; }", &["fallback: /c.html", "strip_prefix: /a"]),
        (
            "autoindex on; index a.htm; allow 10.0.0.1; deny all;",
            &["index: [a.htm], browse: true", "ip_allow"],
        ),
        ("location / { fastcgi_pass 127.0.0.1:9000; }", &["protocol: fastcgi", "!files: {"]),
        ("expires 1y;", &["max-age=31536000", "files: {"]),
        (
            &format!("{application} location = /index.html {{ add_header X-Frame-Options DENY; }}"),
            &["also add this header", "fallback: /index.html"],
        ),
        ("index index.php;", &["that a `fastcgi_pass` runs", "!files: {"]),
        ("location / { try_files $uri /index.php?$args; }", &["!files: {"]),
        (&format!("{application} location = /index.html {{ deny all; }}"), &["!files: {"]),
    ] {
        assert_translation(Format::Nginx, &format!("server {{ root /srv; {directives} }}"), expected);
    }
}

#[test]
fn a_location_does_not_inherit_try_files() {
    let server =
        "server { try_files $uri @app; location @app { proxy_pass http://a; } location /b { alias /b; } }";
    assert_translation(Format::Nginx, server, &["files: { root: /b }", "service: a", "serves no files"]);
}

#[test]
fn nginx_upstreams_may_be_unix_sockets() {
    for (pass, expected) in [
        (
            "http://unix:/run/shop.sock",
            &["unix:/run/shop.sock\"", "service: shop", "role `admin`", "!by hand"][..],
        ),
        ("http://unix:/run/shop.sock:/v1/", &["unix:/run/shop.sock\"", "add_prefix: /v1", "!by hand"]),
        ("http://pool", &["unix:/run/a.sock", "10.0.0.2:80", "role `admin`", "!by hand"]),
        ("http://unix:shop.sock", &["status: 503", "absolute path"]),
    ] {
        let upstream = "upstream pool { server unix:/run/a.sock fail_timeout=0; server 10.0.0.2; }";
        let server = format!("server {{ location / {{ proxy_pass {pass}; }} }}");
        assert_translation(Format::Nginx, &format!("{upstream} {server}"), expected);
    }
}

#[test]
fn the_lowest_max_conns_becomes_the_limit_on_requests() {
    for (servers, expected) in [
        (
            "server a max_conns=8; server b max_conns=4; server c max_conns=1 down;",
            &["max_requests: 4", "max_conns=8", "and it is 4", "!several services"][..],
        ),
        ("server a max_conns=200; server b backup max_conns=2;", &["max_requests: 200", "and it is 200"]),
        ("server a max_conns=2; server b;", &["!max_requests: 2", "another server has no limit"]),
        ("server a max_conns=0; server b;", &["!max_requests"]),
    ] {
        for pass in
            ["proxy_pass http://pool;", "fastcgi_pass pool; fastcgi_param SCRIPT_FILENAME /srv/index.php;"]
        {
            let text = format!("upstream pool {{ {servers} }} server {{ location / {{ {pass} }} }}");
            assert_translation(Format::Nginx, &text, expected);
        }
    }
    let stream =
        "stream { upstream db { server a:5432 max_conns=20; } server { listen 5432; proxy_pass db; } }";
    assert_translation(Format::Nginx, stream, &["max_requests: 20", "protocol: tcp"]);
}

#[test]
fn a_limit_that_several_services_repeat_is_reported() {
    let text = "upstream pool { server a max_conns=4; }
        server { location / { proxy_pass http://pool; } location /b/ { proxy_pass http://pool; proxy_read_timeout 5m; } }";
    assert_translation(Format::Nginx, text, &["several services"]);
}

#[test]
fn try_files_with_a_named_location_serves_files_before_the_application() {
    let pass = "proxy_pass http://app:3000;";
    for (own, named, expected) in [
        ("try_files $uri @app;", "", &["index: []", "fallback_service: app-3000", "!by hand"][..]),
        ("try_files $uri/index.html $uri @app;", "", &["index: [index.html]", "fallback_service: app-3000"]),
        ("try_files $uri $uri.html @app;", "", &["requests for `$uri.html`", "fallback_service: app-3000"]),
        ("try_files $uri @app;", "allow 10.0.0.1; deny all;", &["fallback_service: ", "policies: [clients]"]),
        ("try_files $uri @app;", "deny all;", &["status: 403", "!files: {"]),
        ("try_files $uri @app;", "rewrite ^/(.*) /v1/$1 break;", &["serves no files", "!files: {"]),
        ("try_files /maintenance.html @app;", "", &["serves no files", "!files: {"]),
        (
            "add_header Cache-Control max-age=9999; add_header X-Kind file; try_files $uri @app;",
            "",
            &["except for Cache-Control", "X-Kind: file", "!max-age"],
        ),
    ] {
        let text =
            format!("server {{ root /srv; location / {{ {own} }} location @app {{ {named} {pass} }} }}");
        assert_translation(Format::Nginx, &text, expected);
    }
}

#[test]
fn an_alias_for_a_location_with_a_dot_may_be_a_directory() {
    for (location, expected) in [
        ("location /v1.2 { alias /docs/old/; }", &["root: /docs/old", "strip_prefix: /v1.2"][..]),
        ("location /v1.2 { alias /docs/old; }", &["root: /docs }", "(/.*)|.*)$", "/old${1}"]),
        ("location = /a.txt { alias /docs/b.txt; }", &["root: /docs }", "/b.txt", "!${1}"]),
    ] {
        assert_translation(Format::Nginx, &nginx_config(location), expected);
    }
}

#[test]
fn try_files_may_look_for_the_page_before_the_path() {
    for (files, expected) in [
        ("$uri.html $uri $uri/ =404", &["pages: true", "!by hand"][..]),
        ("$uri/index.html $uri.html $uri =404", &["pages: true", "!by hand"]),
        ("$uri.html =404", &["status: 503", "!files: {"]),
    ] {
        let text = format!("server {{ root /srv; location / {{ try_files {files}; }} }}");
        assert_translation(Format::Nginx, &text, expected);
    }
}

#[test]
fn the_cache_control_of_files_replaces_only_the_default_for_pages() {
    for (more, expected) in [
        ("", "set: { Cache-Control: public }"),
        ("expires 1h;", "add: { Cache-Control: public }"),
        ("proxy_pass http://app:3000;", "add: { Cache-Control: public }"),
    ] {
        let text =
            format!("server {{ root /srv; location / {{ add_header Cache-Control public; {more} }} }}");
        assert_translation(Format::Nginx, &text, &[expected]);
    }
}

#[test]
fn a_location_modifier_needs_no_space() {
    let locations = "location ~^/a/b$ { deny all; } location =/c { return 410; }";
    assert_translation(Format::Nginx, &nginx_config(locations), &["path: /a/b }", "path: /c }", "service: "]);
}

#[test]
fn common_prefix_stripping_rewrites_translate_without_notes() {
    for regex in ["^/a/(.*)$", "^/a(/.*)$", "^/a/?(.*)$"] {
        let inner = format!("location /a/ {{ rewrite {regex} /$1 break; proxy_pass http://a; }}");
        assert_translation(Format::Nginx, &nginx_config(&inner), &["!by hand", "replace_path"]);
    }
}

#[test]
fn auth_request_becomes_forward_auth() {
    let config = |check: &str, more: &str| {
        nginx_config(&format!(
            "location = /check {{ internal; auth_request off; {check} }} auth_request /check; {more}"
        ))
    };
    let check = "set $sso http://auth:9091/verify; proxy_pass $sso; proxy_pass_request_body off; \
        proxy_set_header Content-Length ''; proxy_set_header X-Original-URL $scheme://$http_host$request_uri;";
    let user = "auth_request_set $user $upstream_http_remote_user; proxy_set_header Remote-User $user;";
    let expected =
        ["service: auth-9091", "path: /verify", "original_headers: true", "response_headers: [Remote-User]"];
    assert_translation(
        Format::Nginx,
        &config(check, user),
        &[&expected[..], &["!by hand", "!remove:"]].concat(),
    );
    // `forward_auth` cannot rename a header, and clients must not be able to supply it.
    let renamed = user.replace("Remote-User", "X-User");
    assert_translation(Format::Nginx, &config(check, &renamed), &["remove: [X-User]", "auth_request_set"]);
    assert_translation(
        Format::Nginx,
        &config("proxy_pass http://auth.a;", ""),
        &["path: /check", "host: auth.a"],
    );
    assert_translation(Format::Nginx, &nginx_config("auth_request off;"), &["!forward_auth", "!by hand"]);
    for check in
        ["return 204;", "proxy_pass http://$a;", "proxy_pass http://a; proxy_set_header X-Role admin;"]
    {
        let expected = ["not translated: auth_request /check", "status: 503", "!service: 10.0.0.1"];
        assert_translation(Format::Nginx, &config(check, ""), &expected);
    }
}

#[test]
fn directives_that_change_responses_are_translated_or_named() {
    for (line, expected) in [
        (
            "location /up/ { root /srv; types { text/plain html; } }",
            &["html: text/plain", "svg: application/octet-stream"][..],
        ),
        ("location /a/ { root /srv; default_type application/json; }", &["not translated: default_type"]),
        ("proxy_set_header X-Forwarded-Proto $http_x_forwarded_proto;", &["`trusted_proxies`"]),
        (
            "location /vault/ { internal; alias /srv/; }",
            &["internal: true", "accel_redirect: true", "!by hand"],
        ),
        ("if ($http_user_agent ~* ^sync) { return 403; }", &["headers_regex", "!by hand"]),
    ] {
        assert_translation(Format::Nginx, &nginx_config(line), expected);
    }
    for (key, expected) in [("$http_x_document", "header:x-document"), ("$arg_id", "not translated: hash")] {
        let text = format!(
            "upstream app {{ hash {key}; server a:1; }} server {{ location / {{ proxy_pass http://app; }} }}"
        );
        assert_translation(Format::Nginx, &text, &[expected]);
    }
}

#[test]
fn methods_select_the_access_rules_and_the_entry_of_a_map() {
    let limited = nginx_config("location = /a { limit_except GET { deny all; } proxy_pass http://a:1; }");
    assert_translation(Format::Nginx, &limited, &["methods: [GET, HEAD]", "status: 403", "!by hand"]);
    let map = r#"map "$request_method:$http_accept" $to { default a:1; "~^GET:.*json" b:1; "~^(?!(GET|HEAD)).*:" c:1; }
        server { location / { proxy_pass http://$to; } }"#;
    assert_translation(
        Format::Nginx,
        map,
        &["headers_regex", "service: a-1", "service: b-1", "service: c-1", "!status: 503"],
    );
}

#[test]
fn overlapping_addresses_of_one_port_leave_one_listener() {
    for (addresses, kept, dropped) in [
        ("127.0.0.1:80; listen [::]:80", "127.0.0.1:80", "[::]:80"),
        ("80; listen 10.0.0.1:80", "0.0.0.0:80", "10.0.0.1:80"),
    ] {
        let text = format!("server {{ listen {addresses}; return 204; }}");
        assert_translation(
            Format::Nginx,
            &text,
            &[&format!("\"{kept}\""), &format!("!\"{dropped}\""), &format!("listen {dropped}")],
        );
    }
}

#[test]
fn buffering_media_types_and_hidden_listings_are_not_dropped() {
    for (directives, expected) in [
        ("proxy_pass http://app:3000;", &["needs `buffer.spool`", "!spool: true"][..]),
        ("proxy_pass http://app:3000; proxy_request_buffering on;", &["spool: true"]),
        ("proxy_pass http://app:3000; proxy_request_buffering off;", &["!spool"]),
        ("add_header Content-Type text/plain;", &["set: { Content-Type: text/plain }"]),
        ("autoindex on; try_files $uri =404;", &["!browse: true"]),
        ("autoindex on; try_files $uri $uri/ =404;", &["browse: true"]),
    ] {
        assert_translation(
            Format::Nginx,
            &format!("server {{ root /srv; location / {{ {directives} }} }}"),
            expected,
        );
    }
}

#[test]
fn a_rewrite_that_passes_the_path_behind_the_script_gets_a_warning() {
    let text = r"server { root /srv; location / { if (!-e $request_filename) { rewrite ^/(.*)$ /index.php/$1 last; } }
        location ~ \.php(/|$) { fastcgi_pass 127.0.0.1:9000; fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name; } }";
    assert_translation(Format::Nginx, text, &["not in PATH_INFO"]);
}

#[test]
fn rewrites_that_only_preserve_the_raw_path_or_the_query_are_left_out() {
    for inner in [
        "location /git/ { rewrite ^ $request_uri; rewrite ^/git(/.*) $1 break; proxy_pass http://a$uri; }",
        "location /old/ { if ($is_args != '') { rewrite ^ /new?a=1&$args break; } rewrite ^ /new?a=1 break; proxy_pass http://a; }",
    ] {
        assert_translation(Format::Nginx, &nginx_config(inner), &["!by hand", "replace_path"]);
    }
}

#[test]
fn a_named_location_gets_the_body_limit_of_the_first_location() {
    for tried in ["$uri", "/dev/null"] {
        for (first, expected) in [("1m", "!body_limit"), ("5m", "body_limit: 5MiB")] {
            let text = format!(
                "server {{ root /srv; location / {{ client_max_body_size {first}; try_files {tried} @app; }}
                location @app {{ client_max_body_size 3m; proxy_pass http://a:1; }} }}"
            );
            assert_translation(Format::Nginx, &text, &[expected, "!3MiB", "!by hand"]);
        }
    }
}

#[test]
fn a_denied_location_keeps_only_the_headers_with_always() {
    let text = "server { deny all; add_header X-Always a always; add_header X-Success b; }";
    assert_translation(Format::Nginx, text, &["status: 403", "X-Always", "!X-Success"]);
}

#[test]
fn a_variable_that_nothing_else_sets_gets_its_default_value() {
    let default =
        |name: &str| format!("if (${name} = '') {{ set ${name} shop; }} proxy_set_header X-Site ${name};");
    assert_translation(
        Format::Nginx,
        &nginx_config(&default("site")),
        &["X-Site: shop", "always used", "!status: 503"],
    );
    for text in [
        nginx_config(&default("http_site")),
        format!("geo $site {{ default a; }} {}", nginx_config(&default("site"))),
        nginx_config(&format!("server_name ~^(?<site>.+)\\.a$; {}", default("site"))),
    ] {
        assert_translation(Format::Nginx, &text, &["status: 503", "!X-Site: shop"]);
    }
}

#[test]
fn a_location_that_drops_bodies_forwards_only_get_and_head() {
    let text = nginx_config("proxy_pass_request_body off;");
    assert_translation(Format::Nginx, &text, &["methods: [GET, HEAD]", "body_limit: 1 ", "status: 503"]);
    assert_translation(Format::Nginx, &nginx_config("proxy_pass_request_body on;"), &["!by hand"]);
}
