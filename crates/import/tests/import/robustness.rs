//! Tests that any input translates to a valid document or a clear error, in bounded time.

use std::{fs, path::Path};

use gogate_import::{Format, Source, translate};
use proptest::{collection::vec, prelude::*, sample::select};
use rustix::time::{ClockId, clock_gettime};

use super::{assert_translation, caddy_config, import, nginx_config, source, validation_problems};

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

/// Reads a file that a sample includes.
pub(super) fn read_included(from: &str, pattern: &str) -> Result<Vec<Source>, String> {
    let file = Path::new(from).parent().unwrap().join(pattern);
    let text = fs::read_to_string(&file).map_err(|error| error.to_string())?;
    Ok(vec![source(&file.display().to_string(), &text)])
}

pub(super) fn sample_configs() -> Vec<(Format, String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/imports");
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
    for (format, name, text) in sample_configs() {
        let is_read =
            |line: &usize| !text.lines().nth(line.wrapping_sub(1)).is_some_and(|line| line.starts_with('#'));
        for without in (0..=text.lines().count()).filter(is_read) {
            let lines = text.lines().enumerate().filter(|(line, _)| line + 1 != without);
            let text: String = lines.flat_map(|(_, line)| [line, "\n"]).collect();
            let document = translate(format, &[source(&name, &text)], &read_included);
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
