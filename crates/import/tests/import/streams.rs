//! Tests the translation of nginx's `stream` servers and Traefik's UDP routers.

use gogate_import::{Format, translate};

use super::{assert_translation, nginx_config, source};

/// Returns a configuration with a `stream` block and an HTTP server, which keeps the document from being empty.
fn stream_config(inner: &str) -> String {
    format!("http {{ {} }}\nstream {{ {inner} }}", nginx_config(""))
}

/// Asserts that a `stream` block leaves nothing in the document, and that a note quotes `cause`.
#[track_caller]
fn assert_no_listener(inner: &str, cause: &str) {
    let cause = format!("line 2: not translated: {cause}");
    let expected = [
        &cause,
        "gets no listener",
        "!protocol:",
        "!policies:",
        "!endpoints: [\"a:53\"",
        "service: 10.0.0.1-9000",
    ];
    assert_translation(Format::Nginx, &stream_config(inner), &expected);
}

#[test]
fn a_dns_server_gets_a_udp_and_a_tcp_listener_with_one_service() {
    let text = "stream {
        log_format short $remote_addr;
        upstream dns { zone dns 64k; hash $remote_addr consistent;
            server 10.0.0.4:53 weight=3 max_fails=2; server 10.0.0.5:53 backup; server 10.0.0.6:53 down; }
        server { listen 53 udp reuseport; listen 53; proxy_pass dns; proxy_responses 1; proxy_timeout 5; }
    }";
    let document =
        gogate_import::import(Format::Nginx, &[source("f", text)], &|_, _| Ok(Vec::new())).unwrap().document;
    let expected = "
listeners:
  udp-53: { address: '0.0.0.0:53', protocol: udp, service: dns, responses: 1, idle_timeout: 5s }
  tcp-53: { address: '0.0.0.0:53', protocol: tcp, service: dns, idle_timeout: 5s }
services:
  dns:
    endpoints: [{ address: '10.0.0.4:53', weight: 3 }, { address: '10.0.0.5:53', priority: 1 }]
    balance: consistent_hash
    min_healthy_percent: 1
limits: { body_bytes: 1MiB }";
    assert_eq!(document.validate().unwrap(), gogate_config::check::document(expected).unwrap());
    assert_translation(Format::Nginx, text, &["!by hand"]);
}

#[test]
fn stream_servers_inherit_settings_and_time_out_after_ten_minutes_by_default() {
    let server = "server { listen 514 udp; proxy_pass a:514; }";
    assert_translation(
        Format::Nginx,
        &stream_config(server),
        &["idle_timeout: 10m", "!responses", "!by hand"],
    );
    let text = stream_config(&format!("{server} proxy_timeout 1s; proxy_responses 0; deny 10.0.0.1;"));
    assert_translation(
        Format::Nginx,
        &text,
        &["idle_timeout: 1s", "responses: 0", "ip_deny", "policies: [clients]", "!by hand"],
    );
}

#[test]
fn access_rules_of_a_udp_server_become_its_policy() {
    let text = stream_config(
        "server { listen 53 udp; deny 10.0.0.1; allow 10.0.0.0/8; deny all; proxy_pass a:53; }",
    );
    assert_translation(
        Format::Nginx,
        &text,
        &["policies: [clients]", "ip_allow: [10.0.0.0/8]", "ip_deny: [10.0.0.1", "!by hand"],
    );
}

#[test]
fn stream_and_http_upstreams_with_the_same_name_stay_separate() {
    let text = "http { upstream u { server a:80; } server { location / { proxy_pass http://u; } } }
        stream { upstream u { server b:53; } server { listen 53 udp; proxy_pass u; } }";
    assert_translation(
        Format::Nginx,
        text,
        &["service: u-2, idle_timeout: 10m, protocol: udp", "u-2: { endpoints: [\"b:53\"]", "!by hand"],
    );
}

#[test]
fn included_stream_files_are_translated() {
    let files = |_: &str, pattern: &str| match pattern {
        "stream.conf" => Ok(vec![source(pattern, "stream { include dns.conf; }")]),
        _ => Ok(vec![source(pattern, "server { listen 53 udp; proxy_pass a:53; }")]),
    };
    let document =
        translate(Format::Nginx, &[source("f", "events {} include stream.conf;")], &files).unwrap();
    assert!(
        document.contains("service: a-53, idle_timeout: 10m, protocol: udp") && !document.contains("by hand"),
        "{document}"
    );
}

#[test]
fn ipv4_and_ipv6_wildcards_of_a_stream_server_share_a_listener() {
    for listens in ["listen 53 udp; listen [::]:53 udp;", "listen [::]:53 udp ipv6only=off;"] {
        let text = stream_config(&format!("server {{ {listens} proxy_pass a:53; }}"));
        assert_translation(Format::Nginx, &text, &["[::]:53", "!0.0.0.0:53", "!by hand"]);
    }
    assert_no_listener("server { listen [::]:53 udp; proxy_pass a:53; }", "listen [::]:53 udp");
}

#[test]
fn an_untranslatable_directive_leaves_its_stream_server_without_a_listener() {
    for cause in [
        "js_access main.check",
        "preread_by_lua_block { a() }",
        "limit_conn clients 1",
        "proxy_ssl on",
        "ssl_preread on",
        "proxy_protocol on",
        "proxy_bind $remote_addr transparent",
        "include missing.conf",
        "proxy_timeout soon",
        "proxy_responses many",
        "deny all",
    ] {
        let directive = if cause.ends_with('}') { cause.to_owned() } else { format!("{cause};") };
        assert_no_listener(&format!("server {{ listen 53 udp; proxy_pass a:53; {directive} }}"), cause);
        assert_no_listener(&format!("server {{ listen 53 udp; proxy_pass a:53; }} {directive}"), cause);
    }
}

#[test]
fn untranslatable_addresses_and_rules_leave_a_stream_server_without_a_listener() {
    for (server, cause) in [
        ("listen 853 ssl; proxy_pass a:53;", "listen 853 ssl"),
        ("listen 53 proxy_protocol; proxy_pass a:53;", "listen 53 proxy_protocol"),
        ("listen 53-55 udp; proxy_pass a:53;", "listen 53-55 udp"),
        ("listen 127.0.0.1 udp; proxy_pass a:53;", "listen 127.0.0.1 udp"),
        ("listen 80; proxy_pass a:53;", "server {"),
        ("listen 53 udp; proxy_pass $target;", "proxy_pass $target"),
        ("listen 53 udp; proxy_pass a;", "proxy_pass a"),
        ("listen 53 udp; proxy_pass unix:/run/dns.sock;", "server {"),
        ("listen 53 udp; listen 53; allow 10.0.0.0/8; deny all; proxy_pass a:53;", "allow 10.0.0.0/8"),
        ("listen 53 udp; allow 10.0.0.1; deny 10.0.0.0/8; proxy_pass a:53;", "allow 10.0.0.1"),
    ] {
        assert_no_listener(&format!("server {{ {server} }}"), cause);
    }
    for cause in ["hash $remote_port", "server b", "server b:53 slow_start=1s", "least_time connect"] {
        assert_no_listener(
            &format!("upstream u {{ server a:53; {cause}; }} server {{ listen 53 udp; proxy_pass u; }}"),
            cause,
        );
    }
}

#[test]
fn a_wildcard_listener_does_not_take_the_traffic_of_another_stream_server() {
    let servers = "server { listen 53 udp; proxy_pass a:53; } server { listen 10.0.0.1:53 udp; js_access a; proxy_pass b:53; }";
    assert_no_listener(servers, "listen 53 udp");
}

#[test]
fn an_untranslatable_stream_server_does_not_affect_other_ports() {
    let servers = "server { listen 853 ssl; proxy_pass a:53; } server { listen 53 udp; proxy_pass a:53; }";
    assert_translation(
        Format::Nginx,
        &stream_config(servers),
        &["udp-53:", "!protocol: tcp", "listen 853 ssl"],
    );
}

fn traefik_udp_config(point: &str, routers: &str) -> String {
    format!(
        "entryPoints: {{ web: {{ address: ':53' }}, dns: {{ address: ':53/udp'{point} }} }}
http:
  routers: {{ w: {{ rule: 'Path(`/`)', service: s }} }}
  services: {{ s: {{ loadBalancer: {{ servers: [{{ url: 'http://a:1' }}] }} }} }}
udp:
  routers: {{ {routers} }}
  services: {{ resolvers: {{ loadBalancer: {{ servers: [{{ address: 'a:53' }}, {{ address: 'b:53' }}] }} }} }}"
    )
}

#[test]
fn a_traefik_udp_router_becomes_a_listener() {
    for (point, router, timeout) in [
        ("", "r: { service: resolvers }", "idle_timeout: 3s"),
        (", udp: { timeout: 10 }", "r: { entryPoints: [dns], service: resolvers@file }", "idle_timeout: 10s"),
        (", udp: { timeout: 1m30s }", "r: { service: resolvers }", "idle_timeout: 1m30s"),
    ] {
        let expected = [
            "dns: { address: \"0.0.0.0:53\", service: resolvers",
            "protocol: udp",
            "[\"a:53\", \"b:53\"]",
            timeout,
            "!by hand",
        ];
        assert_translation(Format::Traefik, &traefik_udp_config(point, router), &expected);
    }
}

#[test]
fn an_untranslatable_traefik_udp_router_gets_a_note_and_no_listener() {
    for (routers, reason) in [
        ("r: { service: other }", "its service is not"),
        ("r: { entryPoints: [web], service: resolvers }", "the files have no UDP entry point"),
        ("r: { service: resolvers }, q: { service: resolvers }", "entry point dns has several routers"),
        ("r: { service: resolvers, middlewares: [office] }", "`middlewares` is not supported"),
    ] {
        let note = format!("router r ({reason}");
        assert_translation(Format::Traefik, &traefik_udp_config("", routers), &[&note, "!dns: {"]);
    }
}

#[test]
fn proxy_requests_and_the_port_of_a_health_check_are_translated() {
    let server = |inner: &str| format!("server {{ listen 53 udp; proxy_pass a:53; {inner} }}");
    let text = stream_config(&server("proxy_requests 3; health_check port=8081;"));
    assert_translation(Format::Nginx, &text, &["requests: 3", "type: tcp", "port: 8081", "!by hand"]);
    assert_translation(
        Format::Nginx,
        &stream_config(&server("proxy_requests 0;")),
        &["!requests:", "!by hand"],
    );
    assert_no_listener(&server("health_check udp;"), "health_check");
}
