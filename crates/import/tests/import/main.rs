//! Tests the translation of nginx, Caddy and Traefik configurations. `.ci/import` also compares the resulting
//! routes with the real programs.

// Test support functions may unwrap, like the tests themselves.
#![allow(clippy::unwrap_used)]

mod caddy;
mod certificates;
mod fail_closed;
mod nginx;
mod notes;
mod php;
mod rewrites;
mod robustness;
mod streams;
mod traefik;

use gogate_config::check;
use gogate_import::{Format, Source, translate};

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
    let problems = check::document(document).err().unwrap_or_default();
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
fn import_returns_a_typed_document_with_the_note_of_each_route() {
    let text = nginx_config("\nlocation = /a { auth_jwt on; }");
    let translation =
        gogate_import::import(Format::Nginx, &[source("f", &text)], &|_, _| Ok(Vec::new())).unwrap();
    assert_eq!(translation.document.validate(), check::document(&import(Format::Nginx, &text)));
    let [closed, open] = &translation.origins[..] else { panic!("expected two routes: {translation:?}") };
    let note = closed.note.as_ref().unwrap();
    assert_eq!((&*note.position, &*note.original, &open.note), ("line 2", "auth_jwt on", &None));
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
