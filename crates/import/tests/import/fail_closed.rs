//! Tests that a rule which cannot be translated denies only the requests that it would have restricted.

use gogate_import::Format;

use super::{assert_translation, caddy_config, nginx_config, traefik_config};

#[test]
fn unsupported_access_rules_fail_closed() {
    for guard in [
        "if ($cookie_session = \"\") { return 401; }",
        "if ($ssl_cipher ~ RC4) { return 403; }",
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
fn a_denial_by_a_map_keeps_its_wildcards_and_ignores_case() {
    for (map, expected) in [
        ("$host $bad { hostnames; .b.test 1; }", "*.b.test"),
        ("$host $bad { hostnames; www.b.* 1; }", "status: 503"),
        ("$uri $bad { /Admin 1; }", "(?i"),
        ("$http_user_agent $bad { badbot 1; }", "(?i"),
        ("$request_uri $bad { ~^/api/.*debug 1; }", "status: 503"),
    ] {
        let config = format!("map {map} {}", nginx_config("if ($bad) { return 403; }"));
        assert_translation(Format::Nginx, &config, &[expected]);
    }
}

#[test]
fn a_realm_in_a_variable_is_not_taken_literally() {
    let login = "auth_basic $realm; auth_basic_user_file /users;";
    assert_translation(
        Format::Nginx,
        &nginx_config(&format!("set $realm off; {login}")),
        &["!basic_auth:", "service:"],
    );
    assert_translation(Format::Nginx, &nginx_config(login), &["status: 503"]);
}
