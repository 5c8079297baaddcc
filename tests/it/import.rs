//! Tests of the translation of nginx, Caddy and Traefik configurations. `.ci/import` also compares the
//! resulting routes with the real programs.

use std::{fs, path::Path};

use gogate::{
    config,
    import::{Format, Source, translate},
};
use proptest::{collection::vec, prelude::*, sample::select};
use rustix::time::{ClockId, clock_gettime};

use crate::harness::{gogate, run};

fn source(name: &str, text: &str) -> Source {
    Source { name: name.to_owned(), text: text.to_owned() }
}

/// Returns the translated YAML document, or the error message.
fn import(format: Format, text: &str) -> String {
    let files = |_: &str, pattern: &str| match pattern {
        "self" => Ok(vec![source("self", "include self;")]),
        "proxy.conf" => Ok(vec![source("proxy.conf", "\nauth_jwt on;")]),
        ".env" => Ok(vec![source(".env", ENV_FILE)]),
        _ => Err("no such file".to_owned()),
    };
    translate(format, &[source("f", text)], &files).unwrap_or_else(|problem| problem)
}

const ENV_FILE: &str =
    "# a\nDOMAIN=example.com # ours\nexport HOST = a.$DOMAIN\nEMPTY=\nTEXT=\"b c\"\nRAW='$DOMAIN'\nLAST=x";

/// Returns the validation problems of an imported document, except for certificates, which the operator
/// completes. An error message yields no problems.
fn validation_problems(document: &str) -> Vec<String> {
    if !document.starts_with("# A gateway document") {
        return Vec::new();
    }
    let problems = config::check::document(document).err().unwrap_or_default();
    problems.iter().map(ToString::to_string).filter(|one| !one.contains("certificates.")).collect()
}

/// Asserts that the translation is valid and contains each `expected` string. A string that starts with `!`
/// must be absent.
#[track_caller]
fn assert_translation(format: Format, text: &str, expected: &[&str]) {
    let document = import(format, text);
    for text in expected {
        let (text, is_there) = text.strip_prefix('!').map_or((*text, true), |text| (text, false));
        assert_eq!(document.contains(text), is_there, "{text}\n{document}");
    }
    let problems = validation_problems(&document);
    assert!(problems.is_empty(), "{problems:?}\n{document}");
}

fn nginx_config(inner: &str) -> String {
    format!("server {{ listen 80; {inner} location / {{ proxy_pass http://10.0.0.1:9000; }} }}")
}

fn caddy_config(inner: &str) -> String {
    format!(":80 {{\n{inner}\nreverse_proxy a:1\n}}")
}

fn traefik_config(rest: &str) -> String {
    let services = "services: { s: { loadBalancer: { servers: [{ url: 'http://a:1' }] } } }";
    format!("entryPoints: {{ web: {{ address: ':80' }} }}\nhttp: {{ {services}, {rest} }}")
}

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
    assert_translation(Format::Nginx, &config(""), &["cache: {}"]);
    assert_translation(Format::Nginx, &config("proxy_cache off;"), &["!cache: {"]);
    for rule in
        ["proxy_cache_key $request_uri$cookie_user;", "proxy_no_cache $arg_preview;", "proxy_no_cache 1;"]
    {
        assert_translation(Format::Nginx, &config(rule), &["!cache: {", "responses are not cached"]);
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
fn unsupported_access_rules_fail_closed() {
    for guard in [
        "if ($cookie_session = \"\") { return 401; }",
        "if ($http_user_agent ~ bot) { return 403; }",
        "if ($http_x_maintenance) { return 503; }",
        "if ($request_uri ~* debug=1) { return 403; }",
        "map $http_user_agent $other { default 1; secret 0; } if ($other) { return 403; }",
        "access_by_lua_file /guard.lua;",
        "auth_spnego on;",
        "satisfy any; allow 10.0.0.1; deny all; auth_basic a; auth_basic_user_file /a;",
        "allow 10.0.0.1; deny 10.0.0.0/8;",
        "include snippets/auth.conf;",
        "include proxy.conf;",
    ] {
        assert_translation(
            Format::Nginx,
            &nginx_config(guard),
            &["# by hand: ", "respond: { status: 503 }", "!service:"],
        );
    }
    for guard in [
        "@out expression x\nrespond @out 503",
        "respond //secret 403",
        "@anonymous vars x y\nredir @anonymous /login",
        "@secret header X-Key {env.KEY}\nhandle @secret {\nreverse_proxy b:1\n}",
        "jwtauth",
        "invoke guards",
        "import guards",
        "rewrite * /public{path}?{query}&x",
        "basic_auth {\nada md5\n}",
        "tls {\nclient_auth {\nmode require\n}\n}",
    ] {
        assert_translation(
            Format::Caddy,
            &caddy_config(guard),
            &["# by hand: ", "respond: { status: 503 }", "!service:"],
        );
    }
    for (middleware, rule) in [
        ("a: { jwt: { secret: x } }", "Host(`a.b`)"),
        ("a: { chain: { middlewares: [a] } }", "Host(`a.b`)"),
        ("a: {}", "Host(`a.b`)"),
        ("b: { compress: {} }", "Host(`a.b`)"),
        ("a: { basicAuth: { users: ['ada:$apr1$x'] } }", "Host(`a.b`)"),
        ("a: { forwardAuth: { address: 'http://s/', authResponseHeadersRegex: '^X-' } }", "Host(`a.b`)"),
        ("a: { compress: {} }", "Host(`a.b`) && Weekday(`1`)"),
        ("a: { compress: {} }", "Host(`a.b`"),
    ] {
        let router = format!(
            "middlewares: {{ {middleware} }}, routers: {{ r: {{ rule: '{rule}', service: s, middlewares: [a] }} }}"
        );
        assert_translation(
            Format::Traefik,
            &traefik_config(&router),
            &["# by hand: ", "respond: { status: 503 }", "!service: s"],
        );
    }
}

#[test]
fn invalid_value_denies_requests_only_on_its_own_route() {
    let closed = ["# by hand: ", "respond: { status: 503 }", "service: "];
    for inner in [
        "location /a { return 301 other; }",
        "location /a { proxy_pass http://a; add_header 'A B' c; }",
        "location /a { proxy_pass http://a; proxy_read_timeout 99h; }",
    ] {
        assert_translation(Format::Nginx, &nginx_config(inner), &closed);
    }
    for inner in ["redir /a {other}", "header /a é b", "rewrite /a /b^c", "uri /a* strip_prefix a"] {
        assert_translation(Format::Caddy, &caddy_config(inner), &[]);
    }
    let logins = "middlewares: { a: { basicAuth: { usersFile: /a } }, b: { basicAuth: { usersFile: /b } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [a, b] }, q: { rule: 'Host(`b`)', service: s } }";
    assert_translation(Format::Traefik, &traefik_config(logins), &closed);
}

#[test]
fn invalid_values_are_dropped_if_they_do_not_restrict_access() {
    assert_translation(Format::Caddy, "server\ntls @m \\ $", &["`@m` is not an email address", "acme: {}"]);
    assert_translation(
        Format::Caddy,
        &caddy_config("request_header Connection close"),
        &["!by hand", "service: a-1"],
    );
    let login = "auth_basic 'Shop — \"staff\"'; auth_basic_user_file /a;";
    assert_translation(
        Format::Nginx,
        &nginx_config(login),
        &["realm: \"Shop  staff\"", "!by hand", "service: "],
    );
    let inner = "location /a { proxy_pass http://a; if ($request_uri ~ js$) { add_header A b; } }";
    assert_translation(Format::Nginx, &nginx_config(inner), &["# by hand: ", "!status: 503"]);
}

#[test]
fn unsatisfiable_matchers_produce_no_route() {
    for inner in ["location = a { deny all; }", "location a/ { deny all; }", "location ~ ^a { deny all; }"] {
        assert_translation(Format::Nginx, &nginx_config(inner), &["!403", "service: "]);
    }
    for matcher in ["method é", "method", "header é"] {
        assert_translation(
            Format::Caddy,
            &caddy_config(&format!("@m {matcher}\nrespond @m 403")),
            &["!403", "service: "],
        );
    }
    assert_translation(Format::Caddy, &caddy_config("uri strip_prefix a"), &["strip_prefix: /a"]);
}

#[test]
fn script_block_denies_requests_only_in_its_location() {
    for block in [
        r#"content_by_lua_block { ngx.say("x") }"#,
        "content_by_lua_block{}",
        "access_by_lua_block { local t = { a = {} }; if #t > 0 then\nreturn ngx.exit(403) end }",
        r#"rewrite_by_lua_block { ngx.say("}\"{{", '}é', "\\") }"#,
        "header_filter_by_lua_block { -- don't }\n x = 1 --[[ {\n { ]] }",
        "body_filter_by_lua_block { x = [==[ ]] } ' ]==] .. t[u[1]] }",
        "set_by_lua_block $a { return 1 }",
        "content_by_php_block { $a--; if ($a) { echo '}'; } /* { */ // don't\n # }\n }",
        "content_by_lua 'ngx.say(\"}\")';",
        "perl 'sub { return OK; }';",
    ] {
        let locations =
            format!("location = /a {{ {block} proxy_pass http://a; }} location = /b {{ deny all; }}");
        let note = format!("not translated: {}", block.split([' ', '{']).next().unwrap());
        let (closed, denied) = ("path: /a }, respond: { status: 503", "path: /b }, respond: { status: 403");
        assert_translation(
            Format::Nginx,
            &nginx_config(&locations),
            &[&note, closed, denied, "service: 10.0.0.1-9000"],
        );
    }
}

#[test]
fn script_outside_a_location_makes_affected_routes_fail_closed() {
    let tls = |script: &str| nginx_config(script).replace("listen 80", "listen 443 ssl");
    for text in [
        format!("access_by_lua_block {{ check() }} {}", nginx_config("")),
        nginx_config("server_rewrite_by_lua_block { check() } location /a { return 200 secret; }"),
        nginx_config("set $a 0; if ($arg_b != c) { set_by_lua_block $a { check() } } if ($a = 0) { return 404; }"),
        tls("ssl_certificate_by_lua_block { check() }"),
        tls("ssl_client_hello_by_lua_block { check() }"),
        "upstream u { server 0.0.0.1; balancer_by_lua_block { check() } } server { location / { proxy_pass http://u; } }".into(),
    ] {
        assert_translation(Format::Nginx, &text, &["{ check() }", "status: 503", "!service:", "!secret"]);
    }
}

#[test]
fn startup_scripts_and_data_blocks_do_not_disable_routes() {
    for block in [
        "init_by_lua_block { require 'a' } init_worker_by_lua_block { a() } log_by_lua_block { b() }",
        "stream { server { preread_by_lua_block { a() } } }",
        "map $a $b { '' ';'; \"~^a{2}\" 1; default\n deny; }",
        "geo $a { ranges; 10.0.0.0-10.0.0.9\n internal; }",
        "split_clients \"${remote_addr}a\" $a { 0.5% .one; * ''; }",
        "types { text/html html\n htm; } charset_map koi8-r utf-8 { C0 D18E ; }",
        "match up { status 200-399; body !~ \"}\"; }",
    ] {
        assert_translation(
            Format::Nginx,
            &format!("{block} {}", nginx_config("")),
            &["!status: 503", "service: 10.0.0.1-9000"],
        );
    }
}

#[test]
fn import_returns_a_typed_document_with_the_note_of_each_route() {
    let text = nginx_config("\nlocation = /a { auth_jwt on; }");
    let translation =
        gogate::import::import(Format::Nginx, &[source("f", &text)], &|_, _| Ok(Vec::new())).unwrap();
    assert_eq!(translation.document.validate(), config::check::document(&import(Format::Nginx, &text)));
    let [closed, open] = &translation.origins[..] else { panic!("expected two routes: {translation:?}") };
    let note = closed.note.as_ref().unwrap();
    assert_eq!((&*note.position, &*note.original, &open.note), ("line 2", "auth_jwt on", &None));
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
        ("location / { fastcgi_pass 127.0.0.1:9000; }", &["translated: fastcgi_pass", "!files: {"]),
        ("expires 1y;", &["`expires` is not translated", "files: {"]),
        (
            &format!("{application} location = /index.html {{ add_header X-Frame-Options DENY; }}"),
            &["also add this header", "fallback: /index.html"],
        ),
        ("index index.php;", &["runs no scripts", "!files: {"]),
        ("location / { try_files $uri /index.php?$args; }", &["!files: {"]),
        (&format!("{application} location = /index.html {{ deny all; }}"), &["!files: {"]),
    ] {
        assert_translation(Format::Nginx, &format!("server {{ root /srv; {directives} }}"), expected);
    }
}

#[test]
fn caddy_file_servers_use_the_root_that_applies_to_the_request() {
    for (directives, expected) in [
        (
            "file_server\ntry_files {path} /index.html\nroot /srv",
            &["files: { root: /srv, fallback: /index.html }", "!503"][..],
        ),
        (
            "root * /a\nhandle_path /b/* {\nroot * /b\n}\nfile_server browse",
            &["root: /a, browse: true", "root: /b,"],
        ),
        ("root * /a\nfile_server {\nhide private\n}", &["status: 503", "!files: {"]),
        ("root * /a/{host}\nfile_server", &["status: 503", "!files: {"]),
        ("file_server", &["status: 503", "!files: {"]),
    ] {
        assert_translation(Format::Caddy, &format!(":80 {{\n{directives}\n}}\n"), expected);
    }
}

#[test]
fn a_location_does_not_inherit_try_files() {
    let server =
        "server { try_files $uri @app; location @app { proxy_pass http://a; } location /b { alias /b; } }";
    assert_translation(Format::Nginx, server, &["files: { root: /b }", "service: a", "serves no files"]);
}

#[test]
fn common_prefix_stripping_rewrites_translate_without_notes() {
    for regex in ["^/a/(.*)$", "^/a(/.*)$", "^/a/?(.*)$"] {
        let inner = format!("location /a/ {{ rewrite {regex} /$1 break; proxy_pass http://a; }}");
        assert_translation(Format::Nginx, &nginx_config(&inner), &["!by hand", "replace_path"]);
    }
}

#[test]
fn a_traefik_file_that_includes_itself_is_merged_once() {
    let rest = "middlewares: { a: { addPrefix: { prefix: /a } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [a] } }";
    let own = source("f", &format!("providers: {{ file: {{ filename: f }} }}\n{}", traefik_config(rest)));
    let document =
        translate(Format::Traefik, std::slice::from_ref(&own), &|_, _| Ok(vec![own.clone()])).unwrap();
    assert!(document.contains("add_prefix: /a }"), "{document}");
}

#[test]
fn tuning_directives_are_dropped_without_a_note() {
    for harmless in [
        "proxy_buffering off; access_log off; ssl_ciphers HIGH; sendfile on;",
        "if ($host !~* ^(www\\.)?a\\.b$) { return 444; } server_name a.b;",
        "if ($request_method = OPTIONS) { return 204; }",
        "include /etc/letsencrypt/options-ssl-nginx.conf;",
        "proxy_redirect off; expires 1y; proxy_set_header Early-Data $ssl_early_data;",
    ] {
        assert_translation(Format::Nginx, &nginx_config(harmless), &["!by hand", "service: 10.0.0.1-9000"]);
    }
    assert_translation(Format::Caddy, &caddy_config("log\ntry_files x"), &["status: 503"]);
    assert_translation(
        Format::Caddy,
        &caddy_config("log {\noutput stdout\n}"),
        &["!by hand", "service: a-1"],
    );
    assert_translation(
        Format::Nginx,
        &nginx_config("sub_filter a b;"),
        &["# by hand: line 1: not translated: sub_filter a b", "service: "],
    );
}

#[test]
fn client_ip_conditions_become_ip_filters_or_fail_closed() {
    let near = "@near remote_ip 10.0.0.0/8\nhandle @near {\nreverse_proxy b:1\n}\nhandle {\nabort\n}";
    assert_translation(
        Format::Caddy,
        &caddy_config(near),
        &["clients: { ip_allow: [10.0.0.0/8] }", "service: b-1", "!service: a-1"],
    );
    let routers = "routers: { r: { rule: 'Host(`a`) && ClientIP(`10.0.0.0/8`)', service: s } }";
    assert_translation(
        Format::Traefik,
        &traefik_config(routers),
        &["clients: { ip_allow: [10.0.0.0/8] }", "service: s"],
    );
    let trusting = nginx_config("set_real_ip_from 10.0.0.0/8; allow 10.1.1.1; deny all;");
    assert_translation(Format::Nginx, &trusting, &["list the networks in `trusted_proxies`", "!service:"]);
}

#[test]
fn each_alternative_of_a_traefik_rule_becomes_a_route() {
    for (rule, expected) in [
        ("Host(`a`) && (Path(`/b`) || Path(`/c`))", ["host: a, path: /b }", "host: a, path: /c }"]),
        ("HostRegexp(`^(www|blog)\\.a\\.b$`)", ["host: www.a.b }", "host: blog.a.b }"]),
        ("HostRegexp(`{name:[a-z0-9-]+}.a.b`)", ["host: \"*.a.b\", one_level: true }", "service: s"]),
        ("Host(`*.a.b`)", ["host: \"*.a.b\", one_level: true }", "service: s"]),
        ("HostRegexp(`^.+\\.a\\.b$`)", ["host: \"*.a.b\" }", "service: s"]),
        (
            "HostRegexp(`^x[0-9]\\.a\\.b$`) && Path(`/a`)",
            ["host: \"*.a.b\", path: /a, host_regex: ", "!status: 503"],
        ),
        (
            "HeaderRegexp(`A`, `^b+$`) && QueryRegexp(`c`, `d`)",
            ["headers_regex: { A: ", "query_regex: { c: \".*(?:d).*\""],
        ),
        ("Path(`/u/{id:[0-9]{2}}`)", ["path_regex: \"/u/([0-9]{2})\"", "service: s"]),
        ("Host(`a`) && !PathPrefix(`/b`)", ["host: a, not: [{ path_regex: \"/b.*\" }]", "!status: 404"]),
    ] {
        assert_translation(
            Format::Traefik,
            &traefik_config(&format!("routers: {{ r: {{ rule: '{rule}', service: s }} }}")),
            &expected,
        );
    }
}

#[test]
fn compose_variables_are_expanded_from_the_env_file() {
    for (text, expected) in [
        ("${HOST}", "host: a.example.com"),
        ("${NONE:-$LAST}${EMPTY:-y}${EMPTY-z}.b", "host: xy.b"),
        ("${LAST:+on}${NONE:+off}$NONE.b", "host: onnone.b"),
    ] {
        let labels = format!("labels: ['traefik.http.routers.a.rule=Host(`{text}`)']");
        assert_translation(
            Format::Compose,
            &format!("services: {{ a: {{ image: a, {labels} }} }}"),
            &[expected, "a:80"],
        );
    }
}

#[test]
fn traefik_files_are_merged_with_compose_labels() {
    let labels =
        "labels: [traefik.http.routers.a.middlewares=office@file, traefik.http.routers.a.entrypoints=in]";
    let compose = format!("services: {{ a: {{ image: a, container_name: shop, {labels} }} }}");
    let own = "entryPoints: { in: { address: ':81' } }
providers: { docker: { defaultRule: 'Host(`{{ normalize .ContainerName }}.a.b`)' } }
http: { middlewares: { office: { ipAllowList: { sourceRange: [10.0.0.0/8] } } } }";
    let sources = [source("c", &compose), source("t", own)];
    let document = translate(Format::Compose, &sources, &|_, _| Err(String::new())).unwrap();
    for expected in ["0.0.0.0:81", "host: shop.a.b", "ip_allow: [10.0.0.0/8]", "service: a"] {
        assert!(document.contains(expected), "{document}");
    }
    assert!(!document.contains("by hand"), "{document}");
    // The file provider and the Docker provider have separate namespaces for middlewares.
    let both =
        compose.replace("entrypoints=in", "entrypoints=in, traefik.http.middlewares.office.compress=true");
    for (compose, expected, absent) in [
        (both.clone(), "ip_allow", "compress"),
        (both.replace("@file", ""), "compress", "ip_allow"),
        (compose.replace("@file", ""), "by hand", "service: a"),
    ] {
        let sources = [source("c", &compose), source("t", own)];
        let document = translate(Format::Compose, &sources, &|_, _| Err(String::new())).unwrap();
        assert!(document.contains(expected) && !document.contains(absent), "{document}");
    }
}

#[test]
fn a_router_may_use_the_service_of_another_container() {
    let compose = "services:
  a: { labels: ['traefik.http.routers.r.rule=Host(`a.b`)', traefik.http.routers.r.service=s] }
  b: { labels: [traefik.http.services.s.loadbalancer.server.port=81] }";
    assert_translation(Format::Compose, compose, &["b:81", "service: s", "!it has no router"]);
    assert_translation(
        Format::Compose,
        &compose.replace("r.service=s", "r.priority=1"),
        &["it has no router"],
    );
}

#[test]
fn router_with_an_ambiguous_service_responds_with_404() {
    let compose = "services:
  a:
    labels: ['traefik.http.routers.r.rule=Host(`a.b`)', traefik.http.services.s.loadbalancer.server.port=81,
             traefik.http.services.t.loadbalancer.server.port=82]";
    assert_translation(Format::Compose, compose, &["has several services", "!service: "]);
}

#[test]
fn inherited_or_missing_access_settings_fail_closed() {
    assert_translation(
        Format::Nginx,
        &format!("auth_request /check; {}", nginx_config("")),
        &["auth_request", "!service:"],
    );
    assert_translation(
        Format::Nginx,
        &format!("user a; events {{}} http {{ {} }}", nginx_config("")),
        &["!by hand"],
    );
    let routers =
        "routers: { r: { rule: 'Host(`a`)', entryPoints: [web], service: s, tls: { options: o } } }";
    assert_translation(Format::Traefik, &traefik_config(routers), &["may have `clientAuth`", "!service: s"]);
}

#[test]
fn preflight_requests_that_traefik_responds_to_reach_no_service() {
    let rest = "middlewares: { a: { headers: { accessControlMaxAge: 100 } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [a] } }";
    assert_translation(
        Format::Traefik,
        &traefik_config(rest),
        &["methods: [OPTIONS]", "respond: { status: 200 }", "service: s"],
    );
}

#[test]
fn traefiks_redirects_keep_the_method() {
    for (middleware, get, others) in [
        ("redirectScheme: { scheme: https, permanent: true }", "status: 301", "status: 308"),
        (
            "redirectRegex: { regex: '^http://a/(.*)', replacement: 'http://b/$1' }",
            "status: 302",
            "status: 307",
        ),
    ] {
        let router = "routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [m] } }";
        let rest = format!("middlewares: {{ m: {{ {middleware} }} }}, {router}");
        assert_translation(Format::Traefik, &traefik_config(&rest), &["methods: [GET]", get, others]);
    }
}

#[test]
fn path_specific_redirect_is_translated_or_fails_closed() {
    for (regex, with, expected) in [
        (r"(^.*\/app$)", "$1/", ["path_regex: \".*/app\"", "{path}/?{query}"]),
        (
            "https?://([^/]*)(/.well-known[^#]*)",
            "http://${1}/index.php${2}",
            ["well-known", "http://a/index.php{uri}"],
        ),
        (
            "https?://([^/]*)/.well-known/(card|cal)dav",
            "http://${1}/dav/",
            ["(card|cal)dav", "http://a/dav/"],
        ),
        ("https?://a/old/([0-9]+)", "http://a/new/$1", ["/old/", "status: 503"]),
        ("^http://a/$", "http://a/start", ["http://a/start", "service: s"]),
        ("/old/(.*)", "/new/$1", ["!service: s", "status: 503"]),
        ("^(.*/old)/(x|y)$", "$1", ["!service: s", "status: 503"]),
    ] {
        let router = "routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [m] } }";
        let rest = format!(
            "middlewares: {{ m: {{ redirectRegex: {{ regex: '{regex}', replacement: '{with}' }} }} }}, {router}"
        );
        assert_translation(Format::Traefik, &traefik_config(&rest), &expected);
    }
}

#[test]
fn strip_prefix_regex_becomes_replace_path() {
    let rest = "middlewares: { m: { stripPrefixRegex: { regex: ['/v[0-9]+/'] } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [m] } }";
    assert_translation(
        Format::Traefik,
        &traefik_config(rest),
        &["replace_path", "^/(?:v[0-9]+/)", "service: s"],
    );
}

#[test]
fn a_router_without_a_service_of_its_own_still_redirects() {
    let rest = "middlewares: { m: { redirectScheme: { scheme: https } } }, routers: { \
        a: { rule: 'Host(`a`)', service: noop@internal, middlewares: [m] }, \
        b: { rule: 'Host(`b`)', service: noop@internal } }";
    assert_translation(Format::Traefik, &traefik_config(rest), &["https://{host}{uri}", "status: 418"]);
}

#[test]
fn cors_defaults_are_as_strict_as_in_traefik() {
    let rest = "middlewares: { a: { headers: { accessControlAllowOriginList: ['https://a.b'] } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [a] } }";
    let expected = ["allowed_methods: [GET, HEAD, POST]", "allowed_headers: [Accept]"];
    assert_translation(Format::Traefik, &traefik_config(rest), &expected);
}

#[test]
fn header_down_without_arguments_gets_a_note() {
    assert_translation(
        Format::Caddy,
        ":80 {\nreverse_proxy a:1 {\nheader_down\n}\n}",
        &["not translated: header_down"],
    );
}

#[test]
fn caddys_sizes_and_transports_keep_their_meaning() {
    for (size, expected) in
        [("2KB", "body_limit: 2kB"), ("2MB", "body_limit: 2MB"), ("2MiB", "body_limit: 2MiB")]
    {
        assert_translation(
            Format::Caddy,
            &caddy_config(&format!("request_body {{\nmax_size {size}\n}}")),
            &[expected],
        );
    }
    assert_translation(
        Format::Caddy,
        ":80 {\nreverse_proxy a:1 {\ntransport http {\ntls\n}\n}\n}",
        &["tls: {}"],
    );
}

#[test]
fn caddy_variables_placeholders_and_encoded_hashes_are_resolved() {
    let site = |address: &str, inner: &str| format!("{address} {{\n{inner}\nreverse_proxy a:1\n}}");
    assert_translation(Format::Caddy, &site("http://{$DOMAIN}", ""), &["host: example.com", "!by hand"]);
    assert_translation(Format::Caddy, &site("http://{$NONE:b.c}", ""), &["host: b.c", "!by hand"]);
    let missing = "by hand: line 1: not translated: http://{$NONE} (it has no value in .env";
    assert_translation(Format::Caddy, &site("http://{$NONE}", ""), &["host: none", missing]);
    assert_translation(
        Format::Caddy,
        &site(":80", "@a path {$NONE}\nrespond @a 403"),
        &["status: 503", "!service:"],
    );
    let hash = "JDJiJDA1JHhTREZEbTRmNDB4NzBqSk1nL1N0ZE82dTkyWG11Q0I1Lk1CRjNsU0kwdGxzVFdrVEtGL3FP";
    let login = site(":80", &format!("basicauth {{\nada {hash}\n}}"));
    assert_translation(Format::Caddy, &login, &["ada: \"$2b$05$xSDF", "service: a-1"]);
    let host = ":80 {\nreverse_proxy a:1 {\nheader_up Host {upstream_hostport}\n}\n}";
    assert_translation(Format::Caddy, host, &["set: { Host: \"a:1\" }", "!by hand"]);
}

#[test]
fn syntax_errors_report_file_and_line() {
    for (text, expected) in [
        ("a;\nb", "f:2: `b` does not end with `;`"),
        ("a;\nb 5s\n  deny all;", "f:2: `b` does not end with `;`"),
        ("a_by_lua_block {\n[[\n]] }\nb", "f:4: `b` does not end with `;`"),
        ("a;\nb_by_lua_block { -- }", "f:2: a block that begins here has no `}`"),
        ("a;\n}", "f:2: `}` without a `{`"),
        ("\n;", "f:2: expected a directive"),
        ("a {\nb {\n", "f:2: a block that begins here has no `}`"),
        ("a\n\"b", "f:2: a quoted text that begins here does not end"),
        (&"a {\n".repeat(40), "f:33: more than 32 levels of blocks"),
        ("include self;", "self: too many files within each other"),
    ] {
        assert_translation(Format::Nginx, text, &[expected]);
    }
    assert_translation(Format::Caddy, "a {\nb {\n", &["f:2: a block that begins here has no `}`"]);
    let heredoc = "respond <<TXT\n\tA: *\n\t B\n\tTXT 201";
    assert_translation(
        Format::Caddy,
        &caddy_config(heredoc),
        &["respond: { status: 201, body: \"A: *\\n B\" }"],
    );
    let snippet = "(p) {\nreverse_proxy {args[0]}\n}\na {\nimport p x:1\n}\n";
    assert_translation(
        Format::Caddy,
        &format!("{{\nauto_https off\n}}\n{}", snippet.replace("a {", "http://a {")),
        &["service: x-1"],
    );
}

#[test]
fn certificates_without_acme_are_left_for_the_operator_to_complete() {
    let text = "{\nauto_https disable_certs\n}\na.b {\nreverse_proxy a:1\n}";
    let document = import(Format::Caddy, text);
    assert!(document.lines().nth(1).unwrap().starts_with("# Certificates: "), "{document}");
    assert!(document.contains("certificates:\n  a.b: {}\n"), "{document}");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("Caddyfile");
    fs::write(&file, text).unwrap();
    let (code, _, stderr) = run(gogate().args(["import", "caddy"]).arg(&file));
    assert!(code == Some(0) && stderr.contains("certificates.a.b"), "{code:?} {stderr}");
}

#[test]
fn the_automatic_https_of_caddy_becomes_acme() {
    let site = |address: &str, tls: &str| format!("{address} {{\n{tls}\nreverse_proxy a:1\n}}\n");
    let plain = ["tls: { acme: {} }", "!certificates:", "gogate certificate import"];
    assert_translation(Format::Caddy, &site("a.b", ""), &plain);
    let options = "{\nemail o@a.b\nacme_ca https://ca.b/dir\nacme_eab {\nkey_id k\nmac_key c2Vj\n}\n}\n";
    assert_translation(
        Format::Caddy,
        &[options, &site("a.b", ""), &site("c.b", "tls internal")].concat(),
        &[
            "email: \"o@a.b\"",
            "directory: \"https://ca.b/dir\"",
            "{ hmac: c2Vj, key_id: k }",
            "c.b: { acme: { domains: [c.b], directory: internal } }",
        ],
    );
    let by_dns =
        ["wildcard.a.b: { acme: { domains: [\"*.a.b\"], challenge: dns-01 } }", "write `dns`", "!TOKEN"];
    assert_translation(Format::Caddy, &site("*.a.b", "tls {\ndns ovh TOKEN\n}"), &by_dns);
    // The route must name the plaintext listener; otherwise its requests would be redirected to HTTPS.
    assert_translation(Format::Caddy, &site("http://a.b, https://a.b", ""), &["listeners: [web, secure]"]);
    assert_translation(Format::Caddy, &site("https://10.0.0.1", ""), &["!acme"]);
}

#[test]
fn key_type_chain_profile_provider_and_on_demand_are_translated_or_named() {
    let site = |address: &str, tls: &str| format!("{address} {{\ntls {{\n{tls}\n}}\nreverse_proxy a:1\n}}\n");
    let expected = ["key_type: rsa-2048", "provider: cloudflare", "\"${secret:cloudflare}\"", "!TOKEN"];
    assert_translation(Format::Caddy, &site("*.a.b", "dns cloudflare TOKEN\nkey_type rsa2048"), &expected);
    assert_translation(
        Format::Caddy,
        &site("a.b", "on_demand\nkey_type ed25519"),
        &["add `on_demand", "key type ed25519"],
    );
    let options =
        "{\non_demand_tls {\nask http://a:1/ask\n}\npreferred_chains {\nroot_common_name X1\n}\n}\n";
    let expected = ["on_demand: { ask: \"http://a:1/ask\" }", "preferred_chain: X1"];
    assert_translation(Format::Caddy, &[options, &site("https://", "on_demand")].concat(), &expected);
    let routers =
        traefik_config("routers: { r: { rule: 'Host(`a.b`)', service: s, tls: { certResolver: le } } }");
    let resolver = "{ le: { acme: { keyType: EC384, preferredChain: X1, profile: shortlived } } }";
    let document = import(
        Format::Traefik,
        &format!("{}\ncertificatesResolvers: {resolver}", routers.replace(":80'", ":443'")),
    );
    for text in ["key_type: ecdsa-p384", "preferred_chain: X1", "profile: shortlived"] {
        assert!(document.contains(text), "{document}");
    }
}

#[test]
fn a_resolver_of_traefik_becomes_acme() {
    let compose = |labels: &str| {
        format!(
            "services:\n  traefik:\n    image: traefik\n    command: ['--entrypoints.secure.address=:443', '--certificatesresolvers.le.acme.email=o@a.b']\n  \
             shop:\n    labels:\n      traefik.http.routers.shop.rule: Host(`a.b`)\n      traefik.http.routers.shop.tls.certresolver: le\n{labels}"
        )
    };
    assert_translation(
        Format::Compose,
        &compose(""),
        &["tls: { acme: { email: \"o@a.b\" } }", "!certificates:", "!by hand"],
    );
    let domains = "      traefik.http.routers.shop.tls.domains[0].main: a.b\n      traefik.http.routers.shop.tls.domains[0].sans: c.b,d.b\n";
    let declared =
        ["tls: { certificates: [a.b] }", "a.b: { acme: { domains: [a.b, c.b, d.b], email: \"o@a.b\" } }"];
    assert_translation(Format::Compose, &compose(domains), &declared);
    let resolver = "{ le: { acme: { caServer: 'https://ca.b/dir', dnsChallenge: { provider: ovh } } } }";
    let text = traefik_config("routers: { r: { rule: 'Host(`a.b`)', service: s } }")
        .replace("':80'", "':443', http: { tls: { certResolver: le } }");
    let document = import(Format::Traefik, &format!("{text}\ncertificatesResolvers: {resolver}"));
    for text in ["challenge: dns-01", "https://ca.b/dir", "not translated: dnsChallenge"] {
        assert!(document.contains(text), "{text}\n{document}");
    }
    assert!(validation_problems(&document)[0].contains("`dns` is missing"), "{document}");
}

fn sample_configs() -> Vec<(Format, String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/imports");
    let files =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    let samples: Vec<_> = files
        .map(|path| {
            let format = match path.extension().and_then(|end| end.to_str()).unwrap() {
                "conf" => Format::Nginx,
                "Caddyfile" => Format::Caddy,
                _ if path.ends_with("compose.yml") => Format::Compose,
                _ => Format::Traefik,
            };
            (format, path.display().to_string(), fs::read_to_string(&path).unwrap())
        })
        .collect();
    assert!(samples.len() > 15, "too few sample files in tests/imports");
    samples
}

/// Removing one line at a time produces many variants of each sample. A variant may fail to parse, but must
/// not yield an invalid document.
#[test]
fn every_sample_becomes_a_valid_document_with_and_without_each_line() {
    let read = |from: &str, pattern: &str| {
        let file = Path::new(from).parent().unwrap().join(pattern);
        let text = fs::read_to_string(&file).map_err(|error| error.to_string())?;
        Ok(vec![source(&file.display().to_string(), &text)])
    };
    for (format, name, text) in sample_configs() {
        let is_read =
            |line: &usize| !text.lines().nth(line.wrapping_sub(1)).is_some_and(|line| line.starts_with('#'));
        for without in (0..=text.lines().count()).filter(is_read) {
            let lines = text.lines().enumerate().filter(|(line, _)| line + 1 != without);
            let text: String = lines.flat_map(|(_, line)| [line, "\n"]).collect();
            let document = translate(format, &[source(&name, &text)], &read);
            assert!(document.is_ok() || without > 0, "{name}: {document:?}");
            let Ok(document) = document else { continue };
            let problems = validation_problems(&document);
            assert!(problems.is_empty(), "{name} without line {without}:\n{problems:?}\n{document}");
        }
    }
}

#[test]
fn pathological_inputs_translate_in_bounded_cpu_time() {
    let redirects: String =
        (0..1000).map(|number| format!("rewrite ^/{number}$ /to/{number} permanent;")).collect();
    let sets: String = (1..9)
        .map(|level| format!("set $a{level} \"{}\";", format!("$a{}", level - 1).repeat(200)))
        .collect();
    let places: String = (0..100)
        .map(|number| format!("location ~ /{number}/ {{ deny all; }} location /{number} {{ deny all; }}"))
        .collect();
    let handles: String =
        (0..30).map(|level| format!("@{level} header A{level}\nhandle @{level} {{\n")).collect();
    let deep = format!("{handles}respond 200\n{}", "}\n".repeat(30));
    let crossed: String =
        (0..40).map(|number| format!("@{number} header A{number}\nheader @{number} B c\n")).collect();
    let wide: String = (0..300).map(|number| format!("redir /{number} /\n")).collect();
    let files = [
        (Format::Nginx, nginx_config(&redirects)),
        (Format::Nginx, nginx_config(&format!("set $a0 x; {sets} add_header X-A $a8;"))),
        (Format::Nginx, nginx_config(&places)),
        (Format::Caddy, caddy_config(&deep)),
        (Format::Caddy, caddy_config(&crossed)),
        (Format::Caddy, caddy_config(&wide)),
    ];
    for (format, text) in files {
        // Measure the CPU time of this thread, so that concurrent tests do not count.
        let used = || clock_gettime(ClockId::ThreadCPUTime).tv_sec;
        let began = used();
        import(format, &text);
        assert!(used() - began < 10, "{} s: {}", used() - began, &text[..100]);
    }
}

/// Keywords and punctuation of all source formats, from which random inputs are assembled.
const SYNTAX_TOKENS: &str = "; { } { } ' ` \\ # $ ${ : - [ ] , ( ) ~ = ^~ * / /a/ /a ^/(.*)$ $1 server location http upstream stream \
    listen 80 443 ssl [::]:80 server_name a.b *.b proxy_pass http://a https://b/c return 301 rewrite permanent break if limit_req \
    zone=a burst=99999999999999999999 include map default reverse_proxy handle handle_path @m path redir respond import (s) {args[0]} \
    {$A:b} <<T T tls services: labels: http: routers: rule: Host(`a`) PathPrefix(`/`) && || ! image: traefik - traefik.http.routers.a.rule= \
    entryPoints: web: address: tcp: HostSNI(`*`) middlewares: a_by_lua_block a_by_php_block -- [[ ]] é \u{2028}";

proptest! {
    #[test]
    fn no_input_panics(words in vec((select(SYNTAX_TOKENS.split(' ').collect::<Vec<_>>()), select(vec!["", " ", " ", "\n", "\n  "])), 0..60)) {
        let text: String = words.iter().flat_map(|(word, space)| [*word, *space]).collect();
        for format in [Format::Nginx, Format::Caddy, Format::Traefik, Format::Compose] {
            let document = import(format, &text);
            let problems = validation_problems(&document);
            prop_assert!(problems.is_empty(), "{text:?}\n{problems:?}\n{document}");
        }
    }
}
