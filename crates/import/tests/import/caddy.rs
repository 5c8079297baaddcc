//! Tests the translation of Caddyfiles.

use gogate_import::Format;

use super::{assert_translation, caddy_config};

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
        ("root * /a\ntry_files {path}.html\nfile_server", &["pages: true", "!503"]),
        ("root * /a\ntry_files {path}.html {path} =404\nfile_server", &["pages: true", "!503"]),
        ("file_server", &["status: 503", "!files: {"]),
    ] {
        assert_translation(Format::Caddy, &format!(":80 {{\n{directives}\n}}\n"), expected);
    }
}

#[test]
fn caddy_upstreams_may_be_unix_sockets() {
    for (upstreams, expected) in [
        ("unix//run/shop.sock b:1", &["unix:/run/shop.sock", "b:1", "service: shop", "!by hand"][..]),
        ("unix+h2c//run/shop.sock", &["unix:/run/shop.sock", "protocol: h2c", "!by hand"]),
        ("unix/shop.sock", &["status: 503"]),
        ("unix//run/{host}.sock", &["status: 503"]),
    ] {
        assert_translation(Format::Caddy, &format!(":80 {{\nreverse_proxy {upstreams}\n}}"), expected);
    }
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
fn a_request_header_before_forward_auth_does_not_remove_the_copied_identity() {
    let steps = "request_header -Remote-User\nforward_auth auth:1 {\nuri /\ncopy_headers Remote-User\n}\nreverse_proxy app:1";
    let text = format!("http://a.test {{\nroute {{\n{steps}\n}}\n}}");
    assert_translation(Format::Caddy, &text, &["response_headers: [Remote-User]", "!remove:"]);
}

#[test]
fn a_wildcard_may_stand_for_any_label_of_a_host() {
    assert_translation(
        Format::Caddy,
        &caddy_config("@a host *.test.*\nrespond @a 403"),
        &["host_regex", "status: 403"],
    );
}

#[test]
fn a_wildcard_in_a_header_value_becomes_a_regular_expression() {
    let text = ":80 {\n@bots header User-Agent Bot*\nrespond @bots 403\nreverse_proxy app:3000\n}";
    assert_translation(Format::Caddy, text, &["Bot.*", "!by hand"]);
}

#[test]
fn a_response_header_replaces_that_of_a_service_only_if_it_is_deferred() {
    for (directive, expected) in [("header X-Mode strict", "add: {"), ("header >X-Mode strict", "set: {")] {
        assert_translation(Format::Caddy, &caddy_config(directive), &[expected]);
    }
}
