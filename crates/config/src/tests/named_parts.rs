//! Tests of replacing document parts and of the permissions of part-scoped tokens.

use serde_json::{Value, json};

use super::{Entries, Limited, Rights, keep_parts, replace_part, text_of_part};
use crate::{check, merge, tokens};

const MULTI_PART_DOCUMENT: &str = "\
listeners:
  web: { address: '127.0.0.1:0', policies: [office] }
  raw: { address: '127.0.0.1:1', protocol: tls_passthrough, sni: { vault.example.org: admin } }
services:
  admin: { endpoints: ['10.0.0.1:80', 'localhost:9000'] }
  search: { shared: true }
  blog: { part: blog }
budgets: { paid: { rate: 1 } }
policies:
  office: { ip_allow: [10.0.0.0/8], shared: true }
  login: { jwt: { algorithms: [HS256], secret: 0123456789abcdef0123456789abcdef, forward_claims: { sub: X-Who } } }
routes:
  - { name: admin, match: { host: example.com, path_prefix: /admin }, service: admin, policies: [login] }
  - { name: blog, part: blog, match: { host: '*.blog.example.com' }, service: blog }
  - { name: rest, respond: { status: 404 } }
";

fn parse_to_json(text: &str) -> Value {
    serde_json::from_str(&merge(text, &json!({})).unwrap()).unwrap()
}

fn document_with_replaced_part(whole: &str, part: &str, text: &str) -> String {
    replace_part(whole, part, text, &Rights::All).unwrap().unwrap().0
}

/// Replaces a part and returns the problems, one per line.
fn replace_errors(whole: &str, part: &str, text: &str, rights: &Rights) -> String {
    let problems = replace_part(whole, part, text, rights).err().unwrap_or_default();
    problems.iter().map(|problem| problem.in_file("f")).collect::<Vec<_>>().join("\n")
}

/// Returns the rights of a token for the part `shop`, with the additional settings `keys`.
fn shop_token_rights(keys: &str) -> Rights {
    let entry = format!("tokens: [{{ name: t, certificate: t, role: write, part: shop, {keys} }}]");
    Rights::Limited(Box::new(Limited {
        container_hosts: Vec::new(),
        grant: tokens::parse(&entry).unwrap().remove(0).part.unwrap(),
        registered: ["billing".to_owned()].into(),
        addresses: vec![("billing".into(), "10.0.0.7:80".into()), ("blog[v2]".into(), "10.0.0.8:80".into())],
        forbidden: Box::new(|address| (address == "10.0.0.9:7070").then_some("it is a node")),
    }))
}

fn route(keys: &str) -> String {
    format!("routes: [{{ name: s, match: {{ host: shop.example.org }}, {keys} }}]\n")
}

fn route_for_host(host: &str) -> String {
    format!("routes: [{{ name: s, match: {{ host: '{host}', path_prefix: /admin/x }}, respond: {{}} }}]")
}

#[test]
fn replacing_a_part_leaves_other_parts_unchanged() {
    let shop = format!("services: {{ cart: }}\n{}", route("service: cart, policies: [login]"));
    let with_shop = document_with_replaced_part(MULTI_PART_DOCUMENT, "shop", &shop);
    let (before, after) = (Entries::parse(MULTI_PART_DOCUMENT).unwrap(), Entries::parse(&with_shop).unwrap());
    assert_eq!(Vec::from_iter(after.parts()), [("blog", 2), ("default", 9), ("shop", 2)]);
    assert!(["blog", "default"].iter().all(|part| before.json_of(part) == after.json_of(part)));
    assert_eq!(parse_to_json(&with_shop)["services"]["cart"], json!({ "part": "shop" }));
    assert_eq!(after.owner("routes", "s"), Some("shop"));
    // Reapplying a part is a no-op, even after serialization or if its routes are interleaved with others.
    for (part, text) in
        [("shop", shop), ("shop", after.text_of("shop")), ("default", after.text_of("default"))]
    {
        assert!(replace_part(&with_shop, part, &text, &Rights::All).unwrap().is_none(), "{text}");
    }
    assert_eq!(
        parse_to_json(&document_with_replaced_part(&with_shop, "shop", "")),
        parse_to_json(MULTI_PART_DOCUMENT)
    );
    assert_eq!(
        document_with_replaced_part(&document_with_replaced_part("", "a", "services: { a: }"), "a", ""),
        "services: {}\n"
    );
    assert_eq!(text_of_part("# mine\nservices: {}", "default").unwrap(), "# mine\nservices: {}");
}

#[test]
fn arbitrary_strings_round_trip_through_yaml_and_json() {
    let pieces = [
        "", "a", "1", "1e3", "true", "No", "null", "~", "-", "- ", ": ", " #", "\"", "'", "\\", "\n", "\r\n",
        "\t", "}", "]", ",", "&a", "*a", "|", "%", "é", "😀", "\u{7f}", "\u{85}", "\u{2028}", "\u{feff}",
        "\n---\n", "\\ud83d", "/x",
    ];
    for current in ["forwarded: true", "{\"forwarded\": true}"] {
        let bodies = pieces.iter().flat_map(|one| pieces.map(|other| format!("{one}{other}")));
        let route = |(index, body)| json!({ "name": format!("r{index}"), "match": { "path": format!("/{index}") }, "respond": { "body": body, "status": 201 } });
        let bodies = bodies.filter(|body| body.is_empty() || !body.trim().is_empty());
        let part = json!({ "routes": bodies.enumerate().map(route).collect::<Value>() });
        let whole = document_with_replaced_part(current, "p", &part.to_string());
        assert_eq!(Entries::parse(&whole).unwrap().json_of("p"), part);
        assert_eq!(serde_json::from_str::<Value>(&whole).is_ok(), current.starts_with('{'));
    }
}

#[test]
fn conflicts_report_the_owning_part_and_the_submitted_line() {
    for (part, text, expected) in [
        ("shop", "\nservices: { blog: {} }", "f:2: services.blog: service `blog` belongs to the part `blog`"),
        ("default", "routes: [{ name: blog }]", "f:1: routes[0]: route `blog` belongs to the part `blog`"),
        ("shop", "services: { a: { part: blog } }", "f:1: services.a: service `a` names the part `blog`"),
        (
            "shop",
            "trusted_proxies: [0.0.0.0/0]",
            "f:1: trusted_proxies: `trusted_proxies` holds for all parts",
        ),
        (
            "shop",
            "routes:\n- { name: s, match: { host: EXAMPLE.com, path_prefix: /admin, methods: [GET] }, respond: {} }",
            "f:2: routes[0]: route `admin` of the part `default` has this host and path",
        ),
        (
            "blog",
            "routes:\n\n- { name: b, match: { path_prefix: / }, respond: {} }",
            "f:3: routes[0]: route `rest` of the part `default` has this host and path",
        ),
        (
            "shop",
            &format!("\n{}", route("service: nope")),
            "f:2: routes[0].service: there is no service `nope`",
        ),
        (
            "shop",
            "services: { a: { slow_start: 1s, slow_start: 2s } }",
            "f:1: services.a.slow_start: `slow_start` is here",
        ),
        ("shop", "servics: {}", "f:1: servics: unknown key `servics`"),
        ("shop", "services: { a: 7 }", "f:1: services.a: expected a mapping"),
    ] {
        let errors = replace_errors(MULTI_PART_DOCUMENT, part, text, &Rights::All);
        assert!(errors.starts_with(expected) && errors.lines().count() == 1, "{text}: {errors}");
    }
    let used = document_with_replaced_part(MULTI_PART_DOCUMENT, "shop", &route("service: blog"));
    assert_eq!(
        replace_errors(&used, "blog", "", &Rights::All),
        "f: route `s` of the part `shop` would break: there is no service `blog`"
    );
}

#[test]
fn an_existing_error_in_another_part_does_not_block_a_change() {
    let old = "routes: [{ name: a, match: { path: /a/* }, respond: {} }]";
    assert!(check::document(old).is_err());
    assert_eq!(replace_errors(old, "shop", &route("respond: {}"), &Rights::All), "");
    assert!(
        replace_errors(old, "shop", &old.replace("name: a", "name: b").replace("/a/", "/b/"), &Rights::All)
            .starts_with("f:1: routes[0]")
    );
}

#[test]
fn entries_of_a_whole_document_keep_their_part_unless_they_name_one() {
    let owner = |text: &str| {
        Entries::parse(&keep_parts(text, MULTI_PART_DOCUMENT))
            .unwrap()
            .owner("services", "blog")
            .map(str::to_owned)
    };
    assert_eq!(owner("services: { blog: {} }").unwrap(), "blog");
    assert_eq!(owner("services: { blog: { part: default } }").unwrap(), "default");
    assert_eq!(keep_parts(MULTI_PART_DOCUMENT, MULTI_PART_DOCUMENT), MULTI_PART_DOCUMENT);
}

#[test]
fn a_part_token_cannot_bypass_another_parts_authentication() {
    let service = |keys: &str| format!("services: {{ cart: {{ {keys} }} }}");
    let policy = |keys: &str| format!("policies: {{ p: {{ {keys} }} }}\n");
    let before_search = |keys: &str| policy(keys) + &route("service: search, policies: [p]");
    let key = format!("keys: [{{ name: a, sha256: {} }}]", "ab".repeat(32));
    for (text, expected) in [
        (route_for_host("example.com"), "name a host of the part `default`"),
        (route_for_host("*.com"), "name a host of the part `"),
        (route_for_host("*.example.com"), "name a host of the part `blog`"),
        (route_for_host("*.blog.example.com"), "name a host of the part `blog`"),
        (route_for_host("a.b.blog.example.com"), "name a host of the part `blog`"),
        (route_for_host("vault.example.org"), "name a host of the part `default`"),
        ("routes: [{ name: s, match: { path: /x }, respond: {} }]".into(), "have a route for all hosts"),
        (route("service: admin"), "use service `admin` of the part `default`"),
        (route("service: blog, subset: { tag: v2 }"), "use service `blog` of the part `blog`"),
        (
            route("split: [{ service: search, weight: 1 }, { service: admin, weight: 0 }]"),
            "use service `admin`",
        ),
        (route("service: search, mirror: { service: admin }"), "use service `admin`"),
        (route("service: search, mirrors: [{ service: admin }]"), "use service `admin`"),
        (
            policy("request_headers: { set: { X-Who: root } }")
                + &route("split: [{ service: search, weight: 1, policies: [p] }]"),
            "have its policy `p` set",
        ),
        (before_search("forward_auth: { service: search, host: a.example }"), "have its policy `p` set"),
        (route("respond: {}, policies: [login]"), "use policy `login`"),
        (route("respond: {}, without: [office]"), "leave out the policy `office`"),
        (policy("forward_auth: { service: admin }"), "use service `admin`"),
        (policy("any_of: [office, login]"), "use policy `login`"),
        (policy("rate_limit: { budget: paid }"), "use budget `paid`"),
        (policy("jwt: { algorithms: [HS256], secret_file: /key }"), "name files"),
        (
            policy("oidc: { issuer: 'https://id.test', client_id: c, cookie_domain: a.test }"),
            "use `cookie_domain`",
        ),
        (
            policy("oidc: { issuer: 'https://id.test', client_id: c, discovery_url: 'https://10.0.0.1/d' }"),
            "name a `discovery_url`",
        ),
        (policy("basic_auth: { users_file: /users }"), "name files"),
        (policy("error_pages: { '404': { file: /a.html } }"), "name files"),
        (
            policy("jwt: { algorithms: [RS256], jwks_url: 'https://10.0.0.1:80/' }"),
            "connect to `10.0.0.1:80`",
        ),
        (before_search("request_headers: { set: { X-Who: root } }"), "have its policy `p` set header fields"),
        (before_search(&format!("api_key: {{ {key}, forward_name: X_Who }}")), "have its policy `p` set"),
        (before_search(&format!("api_key: {{ {key}, header: X-Who }}")), "have its policy `p` set"),
        (service("tls: { cert_file: /a, key_file: /b }"), "name files"),
        (service("allow_loopback: true"), "set `allow_loopback`"),
        (service("health_check: { port: 80 }"), "set `health_check.port`"),
        (service("endpoints: ['10.0.0.1:81'], health_check: { port: 80 }"), "connect to `10.0.0.1:80`"),
        (service("endpoints: ['10.0.0.9:81'], health_check: { port: 7070 }"), "connect to `10.0.0.9:7070`"),
        (
            service("endpoints: ['10.0.0.1:80']"),
            "connect to `10.0.0.1:80`, which is the service `admin` of the part",
        ),
        (service("endpoints: ['[::ffff:10.0.0.1]:080']"), "connect to"),
        (service("endpoints: ['127.0.0.2:9000']"), "connect to"),
        (service("endpoints: ['10.0.0.7:80']"), "connect to `10.0.0.7:80`, which is the service `billing`"),
        (service("endpoints: ['10.0.0.8:80']"), "connect to `10.0.0.8:80`, which is the service `blog`"),
        (service("endpoints: ['10.0.0.9:7070']"), "connect to `10.0.0.9:7070`, because it is a node"),
        (service("endpoints: ['alias.internal:80']"), "connect to `alias.internal:80` by its name"),
        (service("discover: { srv: _http._tcp.internal }"), "connect to"),
        ("services: { billing: }".into(), "declare a service under this name"),
        ("listeners: { open: { address: '127.0.0.1:2' } }".into(), "declare listeners"),
        ("certificates: { example.com: { cert_file: /a, key_file: /b } }".into(), "declare certificates"),
    ] {
        assert_eq!(replace_errors(MULTI_PART_DOCUMENT, "shop", &text, &Rights::All), "", "{text}");
        let errors = replace_errors(MULTI_PART_DOCUMENT, "shop", &text, &shop_token_rights(""));
        assert!(
            errors.contains(&format!("a token of the part `shop` may not {expected}")),
            "{text}: {errors}"
        );
    }
}

#[test]
fn a_part_token_may_use_owned_shared_or_granted_resources() {
    let check = |whole: &str, keys: &str, text: &str, is_allowed: bool| {
        let errors = replace_errors(whole, "shop", text, &shop_token_rights(keys));
        assert!(
            if is_allowed { errors.is_empty() } else { errors.contains("may not") },
            "{keys} {text}: {errors}"
        );
    };
    let own = "services: { cart: { endpoints: ['10.0.0.2:80'] } }\npolicies: { p: { request_headers: { set: { A: b } } } }\n";
    check(MULTI_PART_DOCUMENT, "", &format!("{own}{}", route("service: cart, policies: [p, office]")), true);
    check(MULTI_PART_DOCUMENT, "", &route("service: search, subset: { tag: v2 }"), true);
    check(MULTI_PART_DOCUMENT, "", &route_for_host("shop.example.com"), true);
    check(MULTI_PART_DOCUMENT, "hosts: ['*.example.org']", &route_for_host("a.example.net"), false);
    check(MULTI_PART_DOCUMENT, "hosts: ['*.example.org']", &route_for_host("*.a.example.org"), true);
    check(MULTI_PART_DOCUMENT, "hosts: [a.blog.example.com]", &route_for_host("a.blog.example.com"), true);
    check(MULTI_PART_DOCUMENT, "hosts: ['*.example.com']", &route_for_host("a.blog.example.com"), false);
    check(MULTI_PART_DOCUMENT, "hosts: [example.com]", &route_for_host("example.com"), false);
    check(MULTI_PART_DOCUMENT, "services: [bill*]", "services: { billing: }", true);
    check(MULTI_PART_DOCUMENT, "services: [bill*]", "services: { cart: }", false);
    check(
        MULTI_PART_DOCUMENT,
        "endpoints: ['*.shop.internal']",
        "services: { a: { endpoints: ['a.shop.internal:80'] } }",
        true,
    );
    // The token may not claim a host that another team's authenticated catch-all route covers.
    let guarded = MULTI_PART_DOCUMENT.replace("host: example.com, ", "");
    check(&guarded, "", &route_for_host("shop.example.com"), false);
    check(&guarded, "hosts: [shop.example.com]", &route_for_host("shop.example.com"), true);
    // The token may keep a privileged entry that an administrator added, but may not change it.
    let given = "policies: { p: { basic_auth: { users_file: /users } } }\n";
    let whole = document_with_replaced_part(MULTI_PART_DOCUMENT, "shop", given);
    check(&whole, "", &format!("{given}{}", route("respond: {}, policies: [p]")), true);
    check(&whole, "", &given.replace("/users", "/others"), false);
    // An unchanged route is checked again when its policy changes.
    let text = format!("policies: {{ p: {{ body_limit: 1 }} }}\n{}", route("service: search, policies: [p]"));
    let whole = document_with_replaced_part(MULTI_PART_DOCUMENT, "shop", &text);
    check(&whole, "", &text.replace("body_limit: 1", "request_headers: { set: { X-Who: root } }"), false);
}
