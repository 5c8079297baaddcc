//! Parts are replaced, and what a token of one may write.

use serde_json::{Value, json};

use super::{Entries, Limited, Rights, keep_parts, replace_part, text_of_part};
use crate::{check, merge, tokens};

const WHOLE: &str = "\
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

fn value(text: &str) -> Value {
    serde_json::from_str(&merge(text, &json!({})).unwrap()).unwrap()
}

fn replaced(whole: &str, part: &str, text: &str) -> String {
    replace_part(whole, part, text, &Rights::All).unwrap().unwrap().0
}

/// The problems, each on a line; empty: there are none.
fn said(whole: &str, part: &str, text: &str, rights: &Rights) -> String {
    let problems = replace_part(whole, part, text, rights).err().unwrap_or_default();
    problems.iter().map(|problem| problem.in_file("f")).collect::<Vec<_>>().join("\n")
}

/// A token of the part `shop`, with more keys in its entry.
fn token(keys: &str) -> Rights {
    let entry = format!("tokens: [{{ name: t, certificate: t, role: write, part: shop, {keys} }}]");
    Rights::Limited(Box::new(Limited {
        grant: tokens::parse(&entry).unwrap().remove(0).part.unwrap(),
        registered: ["billing".to_owned()].into(),
        addresses: vec![("billing".into(), "10.0.0.7:80".into()), ("blog[v2]".into(), "10.0.0.8:80".into())],
        forbidden: Box::new(|address| (address == "10.0.0.9:7070").then_some("it is a node")),
    }))
}

fn route(keys: &str) -> String {
    format!("routes: [{{ name: s, match: {{ host: shop.example.org }}, {keys} }}]\n")
}

fn at(host: &str) -> String {
    format!("routes: [{{ name: s, match: {{ host: '{host}', path_prefix: /admin/x }}, respond: {{}} }}]")
}

#[test]
fn a_part_is_replaced_and_the_others_stay() {
    let shop = format!("services: {{ cart: }}\n{}", route("service: cart, policies: [login]"));
    let with_shop = replaced(WHOLE, "shop", &shop);
    let (before, after) = (Entries::parse(WHOLE).unwrap(), Entries::parse(&with_shop).unwrap());
    assert_eq!(Vec::from_iter(after.parts()), [("blog", 2), ("default", 9), ("shop", 2)]);
    assert!(["blog", "default"].iter().all(|part| before.json_of(part) == after.json_of(part)));
    assert_eq!(value(&with_shop)["services"]["cart"], json!({ "part": "shop" }));
    assert_eq!(after.owner("routes", "s"), Some("shop"));
    // The same again, and as it is read back, changes nothing; nor does a part whose routes are not side by side.
    for (part, text) in
        [("shop", shop), ("shop", after.text_of("shop")), ("default", after.text_of("default"))]
    {
        assert!(replace_part(&with_shop, part, &text, &Rights::All).unwrap().is_none(), "{text}");
    }
    assert_eq!(value(&replaced(&with_shop, "shop", "")), value(WHOLE));
    assert_eq!(replaced(&replaced("", "a", "services: { a: }"), "a", ""), "services: {}\n");
    assert_eq!(text_of_part("# mine\nservices: {}", "default").unwrap(), "# mine\nservices: {}");
}

#[test]
fn any_text_stays_that_text_in_yaml_and_in_json() {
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
        let whole = replaced(current, "p", &part.to_string());
        assert_eq!(Entries::parse(&whole).unwrap().json_of("p"), part);
        assert_eq!(serde_json::from_str::<Value>(&whole).is_ok(), current.starts_with('{'));
    }
}

#[test]
fn what_is_another_parts_is_refused_with_its_name_at_the_own_line() {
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
        let said = said(WHOLE, part, text, &Rights::All);
        assert!(said.starts_with(expected) && said.lines().count() == 1, "{text}: {said}");
    }
    let used = replaced(WHOLE, "shop", &route("service: blog"));
    assert_eq!(
        said(&used, "blog", "", &Rights::All),
        "f: route `s` of the part `shop` would break: there is no service `blog`"
    );
}

#[test]
fn an_old_mistake_of_another_part_is_no_reason_to_refuse() {
    let old = "routes: [{ name: a, match: { path: /a/* }, respond: {} }]";
    assert!(check::document(old).is_err());
    assert_eq!(said(old, "shop", &route("respond: {}"), &Rights::All), "");
    assert!(
        said(old, "shop", &old.replace("name: a", "name: b").replace("/a/", "/b/"), &Rights::All)
            .starts_with("f:1: routes[0]")
    );
}

#[test]
fn entries_of_a_whole_document_keep_their_part_unless_they_name_one() {
    let owner = |text: &str| {
        Entries::parse(&keep_parts(text, WHOLE)).unwrap().owner("services", "blog").map(str::to_owned)
    };
    assert_eq!(owner("services: { blog: {} }").unwrap(), "blog");
    assert_eq!(owner("services: { blog: { part: default } }").unwrap(), "default");
    assert_eq!(keep_parts(WHOLE, WHOLE), WHOLE);
}

#[test]
fn a_token_of_a_part_does_not_get_round_the_login_of_another() {
    let service = |keys: &str| format!("services: {{ cart: {{ {keys} }} }}");
    let policy = |keys: &str| format!("policies: {{ p: {{ {keys} }} }}\n");
    let before_search = |keys: &str| policy(keys) + &route("service: search, policies: [p]");
    let key = format!("keys: [{{ name: a, sha256: {} }}]", "ab".repeat(32));
    for (text, expected) in [
        (at("example.com"), "name a host of the part `default`"),
        (at("*.com"), "name a host of the part `"),
        (at("*.example.com"), "name a host of the part `blog`"),
        (at("*.blog.example.com"), "name a host of the part `blog`"),
        (at("a.b.blog.example.com"), "name a host of the part `blog`"),
        (at("vault.example.org"), "name a host of the part `default`"),
        ("routes: [{ name: s, match: { path: /x }, respond: {} }]".into(), "have a route for all hosts"),
        (route("service: admin"), "use service `admin` of the part `default`"),
        (route("service: blog, subset: { tag: v2 }"), "use service `blog` of the part `blog`"),
        (
            route("split: [{ service: search, weight: 1 }, { service: admin, weight: 0 }]"),
            "use service `admin`",
        ),
        (route("service: search, mirror: { service: admin }"), "use service `admin`"),
        (route("respond: {}, policies: [login]"), "use policy `login`"),
        (route("respond: {}, without: [office]"), "leave out the policy `office`"),
        (policy("forward_auth: { service: admin }"), "use service `admin`"),
        (policy("any_of: [office, login]"), "use policy `login`"),
        (policy("rate_limit: { budget: paid }"), "use budget `paid`"),
        (policy("jwt: { algorithms: [HS256], secret_file: /key }"), "name files"),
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
        assert_eq!(said(WHOLE, "shop", &text, &Rights::All), "", "{text}");
        let said = said(WHOLE, "shop", &text, &token(""));
        assert!(said.contains(&format!("a token of the part `shop` may not {expected}")), "{text}: {said}");
    }
}

#[test]
fn a_token_of_a_part_writes_what_is_its_own_shared_or_granted() {
    let check = |whole: &str, keys: &str, text: &str, is_allowed: bool| {
        let said = said(whole, "shop", text, &token(keys));
        assert!(if is_allowed { said.is_empty() } else { said.contains("may not") }, "{keys} {text}: {said}");
    };
    let own = "services: { cart: { endpoints: ['10.0.0.2:80'] } }\npolicies: { p: { request_headers: { set: { A: b } } } }\n";
    check(WHOLE, "", &format!("{own}{}", route("service: cart, policies: [p, office]")), true);
    check(WHOLE, "", &route("service: search, subset: { tag: v2 }"), true);
    check(WHOLE, "", &at("shop.example.com"), true);
    check(WHOLE, "hosts: ['*.example.org']", &at("a.example.net"), false);
    check(WHOLE, "hosts: ['*.example.org']", &at("*.a.example.org"), true);
    check(WHOLE, "hosts: [a.blog.example.com]", &at("a.blog.example.com"), true);
    check(WHOLE, "hosts: ['*.example.com']", &at("a.blog.example.com"), false);
    check(WHOLE, "hosts: [example.com]", &at("example.com"), false);
    check(WHOLE, "services: [bill*]", "services: { billing: }", true);
    check(WHOLE, "services: [bill*]", "services: { cart: }", false);
    check(
        WHOLE,
        "endpoints: ['*.shop.internal']",
        "services: { a: { endpoints: ['a.shop.internal:80'] } }",
        true,
    );
    // A login for all hosts is one for this host, too.
    let guarded = WHOLE.replace("host: example.com, ", "");
    check(&guarded, "", &at("shop.example.com"), false);
    check(&guarded, "hosts: [shop.example.com]", &at("shop.example.com"), true);
    // What somebody else put there may stay, but not change.
    let given = "policies: { p: { basic_auth: { users_file: /users } } }\n";
    let whole = replaced(WHOLE, "shop", given);
    check(&whole, "", &format!("{given}{}", route("respond: {}, policies: [p]")), true);
    check(&whole, "", &given.replace("/users", "/others"), false);
    // The route stays, and its policy changes.
    let text = format!("policies: {{ p: {{ body_limit: 1 }} }}\n{}", route("service: search, policies: [p]"));
    let whole = replaced(WHOLE, "shop", &text);
    check(&whole, "", &text.replace("body_limit: 1", "request_headers: { set: { X-Who: root } }"), false);
}
