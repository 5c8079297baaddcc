//! Tests that `/v1/explain` and `gogate explain` predict how the proxy handles a request.

use std::{collections::BTreeSet, net::SocketAddr};

use gogate_client::encode;
use regex::Regex;
use serde_json::{Value, json};

use crate::harness::{
    self, TestCluster, free_address,
    upstream::{Peer, Upstream},
};

const ROUTES: &str = r#"
- { name: exact, match: { host: one.example, path: /x }, respond: { body: exact } }
- { name: below, match: { host: "*.example", path_prefix: /v1 }, service: api, policies: [cut] }
- { name: beta, match: { path_prefix: /v1, headers: { X-Beta: hunter2 } }, respond: { status: 201, body: beta } }
- { name: read, match: { path: /y, methods: [GET] }, service: api, policies: [pages] }
- { name: write, match: { path: /y, methods: [PUT, DELETE] }, service: api, policies: [pages] }
- { name: users, match: { path_regex: "/users/[0-9]+" }, respond: { status: 203, body: users } }
- { name: second, match: { path: /q, query: { v: "2" } }, service: api }
- { name: files, match: { path_prefix: /files }, allow_encoded_slash: true, service: api }
- { name: moved, match: { host: old.example }, redirect: { to: "{scheme}://new.example{uri}" } }
- { name: hidden, listeners: [side], match: { path_prefix: /side }, respond: { body: hidden } }
"#;

const HOSTS: [&str; 6] = ["one.example", "ONE.example.", "a.b.example", "old.example", "example", "[::1]"];

const REQUEST_TARGETS: [&str; 17] = [
    "/x",
    "/x/",
    "/v1",
    "/v1/a/../b?c=d",
    "/v10",
    "//v1//a",
    "/y",
    "/users/7",
    "/users/7x",
    "/q?v=2",
    "/q?v=%32&w",
    "/q?v=3",
    "/files/a%2fb",
    "/v1/a%2fb",
    "/v1/..%2fx",
    "/side/a",
    "/x%00",
];

const METHODS_AND_HEADERS: [(&str, &[(&str, &str)]); 5] = [
    ("GET", &[]),
    ("GET", &[("x-beta", "hunter2")]),
    ("POST", &[("content-length", "0")]),
    ("TRACE", &[]),
    ("OPTIONS", &[("origin", "https://app.example"), ("access-control-request-method", "PUT")]),
];

/// Returns a `listeners` section with two listeners, `side` and `web`. The node file overrides the address of
/// `web`.
fn listeners_yaml(side: SocketAddr) -> String {
    format!("listeners: {{ web: {{ address: '127.0.0.1:80' }}, side: {{ address: '{side}' }} }}\n")
}

/// Calls `/v1/explain` for a request and returns the status and the explanation.
fn explain_request(cluster: &TestCluster, method: &str, url: &str, headers: &[(&str, &str)]) -> (u16, Value) {
    let headers: String = headers
        .iter()
        .map(|(name, value)| format!("&header={}", encode(&format!("{name}: {value}"))))
        .collect();
    let path = format!("/v1/explain?method={method}&url={}{headers}", encode(url));
    harness::json(cluster.admin(0), "GET", &path, "")
}

/// Sends the request, asserts that the response matches its explanation, and returns the explanation.
fn assert_response_matches_explanation(
    cluster: &TestCluster,
    listener: (&str, SocketAddr),
    (method, headers): (&str, &[(&str, &str)]),
    (host, target): (&str, &str),
) -> Value {
    let authority = format!("{host}:{}", listener.1.port());
    let request = format!("{method} {authority}{target} {headers:?}");
    let (status, explanation) =
        explain_request(cluster, method, &format!("http://{authority}{target}"), headers);
    assert_eq!(status, 200, "{request}: {explanation}");
    assert!(!explanation.to_string().contains("hunter2"), "{explanation}");

    let fields: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let mut client = Peer::connect(listener.1);
    client.send(&format!("{method} {target} HTTP/1.1\r\nHost: {authority}\r\n{fields}\r\n"));
    let response = client.response();

    assert_eq!(explanation["listener"], listener.0, "{request}");
    if explanation["response"].is_null() {
        // The echo endpoint returns the request line that it received.
        let start = format!("{method} {}", explanation["path"].as_str().unwrap());
        assert!(
            response.status() == 200 && response.text().starts_with(&start),
            "{request}: {explanation}\n{response:?}"
        );
        assert!(
            explanation["service"] == "api" && explanation["route"].is_string(),
            "{request}: {explanation}"
        );
    } else {
        assert_eq!(
            explanation["response"]["status"],
            response.status(),
            "{request}: {explanation}\n{response:?}"
        );
        assert_eq!(explanation["response"]["allow"].as_str(), response.field("allow"), "{request}");
        assert_eq!(explanation["response"]["location"].as_str(), response.field("location"), "{request}");
        if matches!(response.status(), 200 | 201 | 203) {
            assert_eq!(explanation["route"], response.text(), "{request}");
        }
    }
    explanation
}

#[test]
fn explanation_matches_actual_proxy_behaviour() {
    let cluster = TestCluster::start(1);
    let side = free_address();
    let api = Upstream::echo().address;
    let document = format!(
        "{}services: {{ api: {{ endpoints: ['{api}'] }} }}
policies: {{ cut: {{ strip_prefix: /v1 }}, pages: {{ cors: {{ allowed_origins: ['https://app.example'] }} }} }}
routes:{ROUTES}",
        listeners_yaml(side)
    );
    cluster.apply(0, &document);
    let (mut routes, mut responses) = (BTreeSet::new(), BTreeSet::new());
    for listener in [("web", cluster.web(0)), ("side", side)] {
        for head in METHODS_AND_HEADERS {
            for host in HOSTS {
                for target in REQUEST_TARGETS {
                    let explanation =
                        assert_response_matches_explanation(&cluster, listener, head, (host, target));
                    routes.extend(explanation["route"].as_str().map(str::to_owned));
                    responses.extend(explanation["response"]["status"].as_u64());
                }
            }
        }
    }
    assert_eq!(routes.len(), 10, "some route was never taken: {routes:?}");
    assert_eq!(responses.into_iter().collect::<Vec<_>>(), [200, 201, 203, 204, 308, 400, 404, 405, 501]);
}

/// Checks the example routes in docs/reference/routes.md against the table of requests that follows them.
#[test]
fn documented_example_requests_match_the_documented_routes() {
    let page = include_str!("../../../docs/reference/routes.md");
    let (_, section) = page.split_once("## Which route applies\n").unwrap();
    let (document, table) =
        section.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```\n")).unwrap();
    let cluster = TestCluster::start(1);
    cluster.apply(0, &format!("{}{document}", listeners_yaml(free_address())));

    let row = Regex::new(r"(?m)^\| `(\w+) (\S+)` \| `(\S+)` \|").unwrap();
    let rows: Vec<[&str; 3]> = row.captures_iter(table).map(|row| row.extract().1).collect();
    assert_eq!(rows.len(), document.matches("name:").count(), "a request for each route");
    for [method, url, route] in rows {
        let (host, path) = url.split_once('/').unwrap();
        let url = format!("http://{host}:{}/{path}", cluster.web(0).port());
        let (_, explanation) = explain_request(&cluster, method, &url, &[]);
        assert_eq!(explanation["route"], route, "{method} {url}: {explanation}");
    }
}

#[test]
fn explanation_lists_listener_policies_and_route_exclusions() {
    let cluster = TestCluster::start(1);
    cluster.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:80', policies: [small, inside] } }
policies:
  { inside: { any_of: [a, b] }, a: { ip_allow: ['::1'] }, b: { ip_allow: [127.0.0.1] }, small: { body_limit: 1 }, large: { body_limit: 2 } }
routes: [{ name: a, respond: {}, policies: [large], without: [small] }]",
    );
    let (_, explanation) = explain_request(&cluster, "GET", &format!("http://{}/", cluster.web(0)), &[]);
    let steps = json!([
        { "policy": "inside", "kind": "any_of", "from": "listener", "members": ["a", "b"] },
        { "policy": "large", "kind": "body_limit", "from": "route" },
    ]);
    assert_eq!(
        [&explanation["steps"], &explanation["listener_policies"], &explanation["without"]],
        [&steps, &json!(["inside"]), &json!(["small"])]
    );
}

#[test]
fn explanation_and_route_list_show_internal_redirects() {
    let cluster = TestCluster::start(1);
    cluster.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:80' } }
services: { app: {} }
routes:
  - { name: app, service: app, accel_redirect: true }
  - { name: old, match: { path: /old }, redirect: { to: /new }, follow_redirect: true }
  - { name: vault, match: { path: /vault }, internal: true, respond: {} }",
    );
    let (_, explanation) = explain_request(&cluster, "GET", &format!("http://{}/vault", cluster.web(0)), &[]);
    assert_eq!(explanation["response"]["status"], 404);
    assert_eq!(explanation["response"]["detail"], "only internal redirects reach this route");
    let (_, list) = harness::json(cluster.admin(0), "GET", "/v1/routes", "");
    for (name, key) in [("app", "accel_redirect"), ("old", "follow_redirect"), ("vault", "internal")] {
        let routes = list["routes"].as_array().unwrap().iter().filter(|route| route[key] == true);
        assert_eq!(routes.map(|route| &route["name"]).collect::<Vec<_>>(), [name]);
    }
}

#[test]
fn explanation_lists_policies_split_shares_and_rejected_routes() {
    let cluster = TestCluster::start(1);
    let side = free_address();
    let document = format!(
        "{}services: {{ api: {{}}, canary: {{}} }}
budgets: {{ free: {{ rate: 100 }} }}
policies: {{ fair: {{ rate_limit: {{ budget: free }}, compress: {{}} }}, pages: {{ cors: {{ allowed_origins: ['*'] }} }} }}
routes:
- {{ name: api, match: {{ path_prefix: /v1 }}, policies: [fair, pages], split: [{{ service: api, weight: 19 }}, {{ service: canary, weight: 1 }}] }}
- {{ name: all, service: api }}
- {{ name: old, match: {{ path: /v2 }}, service: api }}",
        listeners_yaml(side)
    );
    cluster.apply(0, &document);
    cluster.apply(
        0,
        &format!(
            "{}services: {{ new: {{}} }}\nroutes: [{{ name: new, service: new }}]",
            listeners_yaml(side)
        ),
    );
    let url = format!("http://any.example:{}/v1/x", cluster.web(0).port());

    let (_, explanation) = explain_request(&cluster, "GET", &url, &[]);
    assert_eq!(
        (&explanation["route"], &explanation["service"], &explanation["version"]),
        (&json!("new"), &json!("new"), &json!(2))
    );
    let path = format!("/v1/explain?version=1&url={}", encode(&url));
    let (status, explanation) = harness::json(cluster.admin(0), "GET", &path, "");
    let expected = json!({
        "version": 1,
        "listener": "web",
        "address": cluster.web(0),
        "route": "api",
        "service": null,
        "split": [{ "service": "api", "percent": 95.0 }, { "service": "canary", "percent": 5.0 }],
        "path": "/v1/x",
        "policies": ["pages", "fair"],
        "steps": [
            { "policy": "pages", "kind": "cors", "from": "route" },
            { "policy": "fair", "kind": "rate_limit", "from": "route" },
            { "policy": "fair", "kind": "compress", "from": "route" },
        ],
        "listener_policies": [],
        "without": [],
        "response": null,
        "rejected": [
            { "route": "all", "because": "api takes precedence: its path is more specific" },
            { "route": "old", "because": "its path is /v2, not /v1/x" },
        ],
    });
    assert_eq!((status, explanation), (200, expected));

    let (code, table, _) = cluster.cli(Some(0), &["explain", "post", &url, "--version", "1"]);
    let lines =
        ["api 95%, canary 5%", "pages.cors, fair.rate_limit, fair.compress", "its path is /v2, not /v1/x"];
    assert!(code == Some(0) && lines.iter().all(|line| table.contains(line)), "{table}");
    let (code, text, _) = cluster.cli(Some(0), &["explain", &url, "-H", "Host: b.example", "-o", "json"]);
    let explanation: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &explanation["route"]), (Some(0), &json!("new")));
    let (code, _, stderr) = cluster.cli(Some(0), &["explain"]);
    assert!(code == Some(2) && stderr.contains("[METHOD] URL"), "{stderr}");
    let (code, _, stderr) = cluster.cli(Some(0), &["explain", "any.example/v1"]);
    assert!(code == Some(1) && stderr.contains("http://"), "{stderr}");
}

#[test]
fn explain_selects_a_listener_by_port_or_scheme() {
    let cluster = TestCluster::start(1);
    let (secure, redis) = (free_address(), free_address());
    let certificate = |name: &str| {
        let key = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
        json!({ "cert": key.cert.pem(), "key": key.signing_key.serialize_pem() })
    };
    let document = json!({
        "listeners": {
            "web": { "address": "127.0.0.1:80" },
            "secure": { "address": secure, "tls": { "certificates": ["a", "b"] } },
            "redis": { "address": redis, "protocol": "tcp", "service": "cache" },
        },
        "certificates": { "a": certificate("a.example"), "b": certificate("b.example") },
        "services": { "s": {}, "cache": {} },
        "routes": [{ "name": "all", "service": "s" }],
    });
    cluster.apply(0, &document.to_string());
    let explanation = |url: &str, headers: &[(&str, &str)]| {
        let (status, explanation) = explain_request(&cluster, "GET", url, headers);
        assert!(!explanation.to_string().contains("PRIVATE KEY"), "{explanation}");
        let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
        let code = explanation["response"]["status"].as_u64().unwrap_or(u64::from(status));
        (text(&explanation["listener"]), text(&explanation["service"]), code)
    };
    let expected = |listener: &str, service: &str, code| (listener.to_owned(), service.to_owned(), code);
    // If a scheme has only one listener, the port need not match, because a load balancer may be in front.
    assert_eq!(explanation("http://a.example/", &[]), expected("web", "s", 200));
    assert_eq!(explanation("https://a.example/", &[]), expected("secure", "s", 200));
    assert_eq!(explanation("https://a.example/", &[("Host", "b.example")]), expected("secure", "s", 200));
    assert_eq!(
        explanation(&format!("http://a.example:{}/", secure.port()), &[]),
        expected("secure", "-", 400)
    );
    assert_eq!(
        explanation(&format!("http://a.example:{}/", redis.port()), &[]),
        expected("redis", "cache", 200)
    );
    assert_eq!(
        explanation(&format!("https://a.example:{}/", cluster.web(0).port()), &[]),
        expected("-", "-", 400)
    );
}

#[test]
fn invalid_explain_query_gets_a_clear_error() {
    let cluster = TestCluster::start(1);
    let ask = |query: &str| {
        let (status, explanation) =
            harness::json(cluster.admin(0), "GET", &format!("/v1/explain?{query}"), "");
        let detail = explanation["detail"].as_str().unwrap_or_default().to_owned();
        assert!(!detail.contains(['\n', '\u{1b}']), "{detail:?}");
        (status, detail)
    };
    let url = "url=http%3A%2F%2Fa.example%2Fx";
    let (status, detail) = ask(url);
    assert!(status == 404 && detail.contains("no gateway document"), "{detail}");
    let side = free_address();
    cluster.apply(
        0,
        &format!("{}services: {{ s: {{}} }}\nroutes: [{{ name: all, service: s }}]", listeners_yaml(side)),
    );
    for (query, status, expected) in [
        ("", 400, "`url` is missing"),
        ("url=http%3A%2F%2Fa.example", 400, "has no path"),
        (
            url,
            400,
            "port 80 does not say which listener the request comes to: name it (`listener`), one of side (",
        ),
        (&format!("{url}&version=99"), 404, "version 99 is not kept"),
        (&format!("{url}&version=x"), 400, "`version` must be a whole number"),
        (&format!("{url}&listener=%1B%5B31mweb%0A"), 400, "there is no listener `\\u{1b}[31mweb\\n`"),
        (&format!("{url}&method=GET&method=PUT"), 400, "`method` is repeated"),
        (&format!("{url}&header=x"), 400, "NAME:VALUE"),
        ("url=http%3A%2F%2Fa%0D%0Ab%2F", 400, "cannot be read"),
    ] {
        let (code, detail) = ask(query);
        assert!(code == status && detail.contains(expected), "{query}: {code} {detail}");
    }
    assert_eq!(ask(&format!("{url}&listener=web")).0, 200);
}
