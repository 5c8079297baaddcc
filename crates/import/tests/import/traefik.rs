//! Tests the translation of Traefik's files and Compose labels.

use gogate_import::{Format, translate};

use super::{assert_translation, source, traefik_config};

#[test]
fn a_traefik_url_cannot_name_a_unix_socket() {
    for url in ["unix:/run/a.sock", "http://unix:/run/a.sock", "unix:///run/a.sock"] {
        let text =
            traefik_config("routers: { r: { rule: 'Host(`a`)', service: s } }").replace("http://a:1", url);
        assert_translation(Format::Traefik, &text, &["status: 503", "!endpoints"]);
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
    let compose = format!("services: {{ a: {{ image: a, container_name: shop, expose: [80], {labels} }} }}");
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
        (both.clone(), "ip_allow", "compress: "),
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
fn a_header_edit_before_a_login_does_not_undo_the_identity_that_the_login_sets() {
    let middlewares = "middlewares: { \
        clean: { headers: { customRequestHeaders: { remote-user: '', X-Debug: '' } } }, \
        guest: { headers: { customRequestHeaders: { Remote-User: guest } } }, \
        sso: { forwardAuth: { address: 'http://auth:1/', authResponseHeaders: [Remote-User] } } }";
    for (order, expected) in [
        ("clean, sso", "remove: [X-Debug]"),
        ("guest, sso", "!guest"),
        ("sso, clean", "remove: [remote-user, X-Debug]"),
    ] {
        let router = format!("routers: {{ r: {{ rule: 'Host(`a`)', service: s, middlewares: [{order}] }} }}");
        assert_translation(
            Format::Traefik,
            &traefik_config(&format!("{middlewares}, {router}")),
            &[expected],
        );
    }
}

const BASE_COMPOSE_FILE: &str = "services:
  proxy: { image: traefik, command: ['--providers.docker.exposedbydefault=false', '--entrypoints.web.address=:80'] }
  shop: { image: shop, expose: [3000], labels: ['traefik.enable=true', 'traefik.http.routers.shop.rule=Host(`a`)'] }
  blog: { image: blog, expose: [4000], labels: ['traefik.enable=true', 'traefik.http.routers.blog.rule=Host(`b`)'] }";

#[test]
fn override_files_are_merged_as_compose_does() {
    let overrides = "services:
  proxy: { command: ['--providers.docker.exposedbydefault=false', '--entrypoints.web.address=:81'] }
  blog: { labels: { traefik.enable: false } }
  shop:
    labels:
      traefik.http.routers.shop.middlewares: office
      traefik.http.middlewares.office.ipallowlist.sourcerange: 10.0.0.0/8";
    for name in ["production.yml", "overrides/production.yml"] {
        let sources = [source("compose.yml", BASE_COMPOSE_FILE), source(name, overrides)];
        let document = translate(Format::Compose, &sources, &|_, _| Ok(Vec::new())).unwrap();
        for expected in ["10.0.0.0/8", "shop:3000", ":81"] {
            assert!(document.contains(expected), "{expected}\n{document}");
        }
        assert!(!document.contains("blog:4000") && !document.contains(":80"), "{document}");
    }
}

#[test]
fn an_override_file_that_compose_reads_by_default_is_named_unless_it_was_passed() {
    let base = source("compose.yml", BASE_COMPOSE_FILE);
    let overrides = source("compose.override.yml", "services: { blog: { labels: [traefik.enable=false] } }");
    let files = |_: &str, name: &str| Ok(Vec::from_iter((name == overrides.name).then(|| overrides.clone())));
    for (sources, is_named) in [(vec![base.clone()], true), (vec![base, overrides.clone()], false)] {
        let document = translate(Format::Compose, &sources, &files).unwrap();
        assert_eq!(document.contains("also reads this file"), is_named, "{document}");
    }
}

#[test]
fn a_container_in_the_network_of_another_has_the_address_of_that_container() {
    let compose = "services:
  vpn: { image: vpn }
  app: { network_mode: 'service:vpn', labels: ['traefik.http.routers.r.rule=Host(`a.b`)', traefik.http.services.s.loadbalancer.server.port=81] }";
    assert_translation(Format::Compose, compose, &["vpn:81", "!app:81"]);
}
