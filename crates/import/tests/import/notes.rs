//! Tests that the notes name every setting that the import has not translated, and that they are true.

use gogate_import::{Format, translate};
use proptest::{
    prelude::*,
    sample::{Index, select},
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::{
    assert_translation, caddy_config, nginx_config,
    robustness::{read_included, sample_configs},
    source, traefik_config,
};

/// The blocks of nginx and Caddy that contain data, in which any word is valid.
const DATA_BLOCKS: [&str; 7] = ["basic_auth", "basicauth", "copy_headers", "geo", "header", "map", "types"];

/// Returns the offsets in an nginx or Caddy file at which a directive can begin.
fn directive_offsets(format: Format, text: &str) -> Vec<usize> {
    let is_caddy = format == Format::Caddy;
    let (mut offsets, mut blocks, mut start) = (Vec::new(), Vec::new(), 0);
    let (mut quote, mut is_comment) = (None, false);
    for (offset, c) in text.char_indices() {
        let is_after_space = text[..offset].chars().next_back().is_none_or(char::is_whitespace);
        let is_brace =
            |brace| c == brace && is_after_space && text[offset + 1..].starts_with(char::is_whitespace);
        match c {
            '\n' if is_comment => (is_comment, start) = (false, offset),
            _ if is_comment => {}
            _ if quote.is_some() => quote = quote.filter(|quote| *quote != c),
            '#' if is_after_space => is_comment = true,
            '"' | '\'' | '`' if is_after_space => quote = Some(c),
            _ if is_brace('{') => {
                blocks.push(text[start..offset].split_whitespace().next().unwrap_or_default());
            }
            _ if is_brace('}') => drop(blocks.pop()),
            _ => {}
        }
        let ends_directive = if is_caddy { c == '\n' } else { c == ';' || is_brace('{') || is_brace('}') };
        if ends_directive && quote.is_none() && !is_comment {
            start = offset + 1;
            // At the top level of a Caddyfile, any word is a site address.
            let is_data = blocks.last().map_or(is_caddy, |block| DATA_BLOCKS.contains(block));
            offsets.extend((!is_data).then_some(start));
        }
    }
    offsets
}

/// Returns each way to insert the unknown setting `name` into `text`, as an offset and the text to insert there.
fn insertions(format: Format, text: &str, name: &str, has_block: bool) -> Vec<(usize, String)> {
    let at_directives = |inserted: String| {
        directive_offsets(format, text).into_iter().map(|offset| (offset, inserted.clone())).collect()
    };
    match format {
        Format::Nginx if has_block => at_directives(format!(" outer {{ {name} on; }}")),
        Format::Nginx => at_directives(format!(" {name} on;")),
        Format::Caddy if has_block => at_directives(format!("outer {{\n{name} on\n}}\n")),
        Format::Caddy => at_directives(format!("{name} on\n")),
        Format::Traefik => {
            let value = if has_block { "{ a: b }" } else { "a" };
            // Any key of `customRequestHeaders` is the name of a header.
            let is_data = |offset: usize| text[..offset].ends_with("Headers: ");
            let flow = text.match_indices("{ ").filter(|(offset, _)| !is_data(*offset));
            let mut all: Vec<_> =
                flow.map(|(offset, _)| (offset + 2, format!("{name}: {value}, "))).collect();
            for (offset, _) in text.match_indices('\n') {
                let line = text[offset + 1..].lines().next().unwrap_or_default();
                let key = line.trim_start();
                if key.starts_with(char::is_alphabetic) && key.ends_with(':') {
                    all.push((offset + 1, format!("{}{name}: {value}\n", &line[..line.len() - key.len()])));
                }
            }
            all
        }
        Format::Compose => {
            let mut all = Vec::new();
            for (offset, _) in text.match_indices('\n') {
                let line = text[offset + 1..].lines().next().unwrap_or_default();
                let Some(start) = line.find("traefik.").or(line.find("--")).filter(|_| line.contains('='))
                else {
                    continue;
                };
                let close = if line.ends_with('"') { "\"" } else { "" };
                // Add the setting next to each component of the label's or flag's name.
                for (dot, _) in
                    line[..line.find('=').unwrap()].match_indices('.').filter(|(dot, _)| *dot > start)
                {
                    all.push((offset + 1, format!("{}.{name}=a{close}\n", &line[..dot])));
                }
            }
            all
        }
    }
}

#[test]
fn an_unknown_directive_is_named_wherever_it_is_inserted() {
    let mut samples = sample_configs();
    samples.sort_by(|one, other| one.1.cmp(&other.1));
    let config = Config { cases: 1000, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[84; 32]));
    // A second unknown directive must not hide the first, as it would if only the cause of a 503 were named.
    let places = proptest::collection::vec((any::<Index>(), any::<bool>()), 1..=3);
    let result = runner.run(&(select((0..samples.len()).collect::<Vec<_>>()), places), |(sample, places)| {
        let (format, file, original) = &samples[sample];
        let names = ["unknown_one", "unknown_two", "unknown_three"];
        let mut chosen = Vec::new();
        for ((place, has_block), name) in places.iter().zip(names) {
            chosen.push(place.get(&insertions(*format, original, name, *has_block)).clone());
        }
        chosen.sort();
        let mut text = original.clone();
        chosen.iter().rev().for_each(|(offset, inserted)| text.insert_str(*offset, inserted));
        let document =
            translate(*format, &[source(file, &text)], &read_included).map_err(TestCaseError::fail)?;
        for name in &names[..places.len()] {
            let is_named = document.lines().any(|line| line.contains("# by hand: ") && line.contains(name));
            prop_assert!(is_named, "{name} is not named:\n{text}\n{document}");
        }
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn access_rules_are_named_if_another_setting_makes_their_route_fail_closed() {
    let check = "location = /check { internal; proxy_pass http://auth:1; }";
    let guarded = "location /jobs/ { auth_request /check; proxy_pass http://a:1; }";
    for (text, expected) in [
        (format!("auth_spnego on; {guarded}"), "the route also needs its auth_request"),
        (format!("if ($ssl_cipher ~ RC4) {{ return 403; }} {check} {guarded}"), "auth_request (no route has"),
        (
            "allow 10.0.0.1; deny all; location /a { auth_jwt on; }".into(),
            "the route also needs its allow, deny",
        ),
    ] {
        assert_translation(Format::Nginx, &nginx_config(&text), &[expected, "status: 503"]);
    }
    let text = caddy_config("jwtauth\nforward_auth auth:1 {\nuri /\n}");
    assert_translation(Format::Caddy, &text, &["translated: jwtauth", "translated: forward_auth"]);
    let rest = "middlewares: { a: { jwt: {} }, b: { basicAuth: { usersFile: /a } } }, \
        routers: { r: { rule: 'Host(`a`)', service: s, middlewares: [a, b] } }";
    assert_translation(
        Format::Traefik,
        &traefik_config(rest),
        &["middleware a (jwt)", "middleware b (basicAuth)"],
    );
}

#[test]
fn a_guessed_port_gets_a_note() {
    let compose = |more: &str| {
        format!("services: {{ a: {{ {more} labels: ['traefik.http.routers.a.rule=Host(`a.b`)'] }} }}")
    };
    assert_translation(Format::Compose, &compose(""), &["a:80", "port 80 is a guess"]);
    assert_translation(Format::Compose, &compose("expose: [80],"), &["a:80", "!guess"]);
}

#[test]
fn the_note_of_a_header_states_whether_services_get_it() {
    for (name, expected) in [
        ("X-Forwarded-Proto", ["gogate's usual value", "!do not get", "!remove:"]),
        ("X-Forwarded-User", ["!gogate's usual value", "do not get", "remove:"]),
    ] {
        assert_translation(
            Format::Nginx,
            &nginx_config(&format!("proxy_set_header {name} $other;")),
            &expected,
        );
        let text = format!(":80 {{\nreverse_proxy a:1 {{\nheader_up {name} {{other}}\n}}\n}}");
        assert_translation(Format::Caddy, &text, &expected);
    }
}

#[test]
fn health_checks_and_failover_settings_are_translated_or_named() {
    let proxy = |options: &str| format!(":80 {{\nreverse_proxy a:1 b:1 {{\n{options}\n}}\n}}");
    assert_translation(
        Format::Caddy,
        &proxy("lb_try_duration 10s\nflush_interval -1"),
        &["hold: 10s", "!by hand"],
    );
    for option in ["health_uri /up", "lb_try_duration 1m30s", "lb_policy first", "fail_duration 5s"] {
        let note = format!("not translated: {}", option.split(' ').next().unwrap());
        assert_translation(Format::Caddy, &proxy(option), &[&note, "service: a-1"]);
    }
    let text = nginx_config("proxy_next_upstream http_503;");
    assert_translation(Format::Nginx, &text, &["not translated: proxy_next_upstream", "service: "]);
    let text = traefik_config("routers: { r: { rule: 'Host(`a`)', service: s } }")
        .replace("servers:", "healthCheck: { path: /up, port: 8081 }, servers:");
    assert_translation(Format::Traefik, &text, &["health_check:", "port: 8081", "!healthCheck"]);
    let text = text.replace("port: 8081", "scheme: https");
    assert_translation(
        Format::Traefik,
        &text,
        &["http.services.s.loadBalancer.healthCheck", "!health_check:", "service: s"],
    );
}

#[test]
fn an_unset_variable_on_its_own_line_is_no_site() {
    let site = "http://shop.a {\nreverse_proxy a:1\n}\n";
    for text in [format!("{{$EXTRA}}\n\n{site}"), format!("{site}{{$EXTRA}}\n")] {
        assert_translation(
            Format::Caddy,
            &text,
            &["host: shop.a", "!host: extra", "not translated: {$EXTRA}"],
        );
    }
    // In a file without braces, the variable is the site's address, and the directives are not.
    assert_translation(Format::Caddy, "{$SITE}\nreverse_proxy a:1", &["service: a-1", "replace it below"]);
    assert_translation(Format::Caddy, &caddy_config("{$RULES}"), &["status: 503", "set it in .env"]);
}

#[test]
fn access_rules_of_an_index_file_are_not_bypassed_through_its_directory() {
    for location in ["= /docs/index.html", r"~ \.html$"] {
        let text = format!(
            "server {{ listen 80; root /srv; location / {{ }} location {location} {{ allow 10.0.0.1; deny all; }} }}"
        );
        assert_translation(Format::Nginx, &text, &["index file of a directory", "503"]);
    }
    // The proxy applies a fixed refusal to the directory too.
    let text = "server { root /srv; location = /docs/index.html { deny all; } }";
    assert_translation(Format::Nginx, text, &["status: 403", "!503"]);
}

#[test]
fn a_label_file_gets_a_note_and_the_lowest_port_is_used() {
    let compose = |more: &str| {
        format!("services: {{ a: {{ {more}, labels: ['traefik.http.routers.a.rule=Host(`a.b`)'] }} }}")
    };
    assert_translation(Format::Compose, &compose("expose: [9000, 8000]"), &["a:8000"]);
    let text = compose("label_file: a.labels").replacen(
        "{ a:",
        "{ b: { expose: [80], labels: ['traefik.http.routers.b.rule=Host(`b.b`)'] }, a:",
        1,
    );
    assert_translation(Format::Compose, &text, &["`label_file` may add labels", "!host: a.b"]);
}

#[test]
fn differences_in_headers_and_limits_are_reported() {
    let app = "location @app { proxy_pass http://a:1; }";
    for (directives, expected) in [
        ("", "headers with underscores"),
        ("underscores_in_headers on;", "!headers with underscores"),
        ("location /a { root /srv; charset windows-1251; }", "declared as UTF-8"),
        ("location /a { root /srv; charset UTF-8; }", "!declared as UTF-8"),
        ("proxy_cache z; proxy_cache_valid 200 1d; proxy_cache_valid 404 1s;", "proxy_cache_valid 404 1s ("),
        ("location /a { root /srv; etag off; }", "etag off (files get an `ETag`"),
        ("add_header Cache-Control max-age=60;", "which browsers then cache"),
        ("add_header Cache-Control max-age=60 always;", "!which browsers then cache"),
        ("add_header X-Cache $upstream_cache_status;", "in `Cache-Status`"),
        ("location /a { root /srv; try_files $uri$suffix $uri =404; }", "does not look for $uri$suffix"),
        ("location /a { client_max_body_size 1k; rewrite ^ /b last; }", "body limit of the next route"),
        (
            &format!(
                "add_header Cache-Control public; {app} location /a {{ root /srv; try_files $uri @app; }}"
            ),
            "`no-cache` in addition",
        ),
    ] {
        assert_translation(Format::Nginx, &nginx_config(directives), &[expected]);
    }
}

#[test]
fn a_deny_gets_no_note_next_to_a_return_that_refuses_all_requests() {
    assert_translation(Format::Nginx, &nginx_config("location /a { deny all; return 404; }"), &["!by hand"]);
    let text = nginx_config("location /a { deny all; return 200; }");
    assert_translation(Format::Nginx, &text, &["not translated: deny"]);
}

#[test]
fn an_untranslated_block_or_a_repeated_directive_gets_one_note() {
    let text = nginx_config("fastcgi_pass_header A;\nfastcgi_pass_header B;\nfastcgi_pass_header C;");
    assert_translation(Format::Nginx, &text, &["fastcgi_pass_header (and the next 2)", "!line 2"]);
    let text =
        nginx_config("location @unused {\nauth_basic secret;\nif ($a) {\nreturn 403;\n}\nreturn 404;\n}");
    let expected = ["location (with its auth_basic, if, return)", "!translated: return", "!secret"];
    assert_translation(Format::Nginx, &text, &expected);
}

#[test]
fn an_errors_middleware_can_name_another_service() {
    let text = "services:
  app: { expose: [81], labels: ['traefik.http.routers.r.rule=Host(`a.test`)', traefik.http.routers.r.middlewares=e] }
  pages:
    labels:
      - traefik.http.routers.p.rule=Host(`e.test`)
      - traefik.http.middlewares.e.errors.status=500-599
      - traefik.http.middlewares.e.errors.service=pages
      - traefik.http.services.pages.loadbalancer.server.port=82
";
    assert_translation(Format::Compose, text, &["error_service", "!status: 503"]);
}
