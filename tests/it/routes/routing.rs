//! Tests route matching and route actions: forwarding, redirects, fixed responses, splits and mirroring.

use std::{
    net::SocketAddr,
    sync::{
        Mutex,
        mpsc::{self, Receiver},
    },
    time::{Duration, Instant},
};

use gogate::config::document::Document;

use crate::harness::{
    free_address,
    upstream::{Gateway, Message, Peer, TIMEOUT, Upstream, yaml},
};

/// Starts an endpoint that responds with `name` and the request line.
fn named_upstream(name: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let body = format!("{name}: {}", request.start);
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    })
}

/// Returns a document with `routes` and the services `a` and `b`, which respond with their names.
fn document_with_routes(routes: &str) -> Document {
    let (a, b) = (named_upstream("a").address, named_upstream("b").address);
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  a: {{ endpoints: [{{ address: '{a}' }}] }}
  b: {{ endpoints: [{{ address: '{b}' }}] }}
routes:
{routes}"
    ))
}

fn gateway_with_routes(routes: &str) -> Gateway {
    Gateway::start(&document_with_routes(routes))
}

/// Sends a request without a body, adding `Host: gate.example` unless `head` has a `Host` header.
fn send_request_head(client: &mut Peer, head: &str) -> Message {
    let host = if head.contains("\nHost:") { "" } else { "\r\nHost: gate.example" };
    client.send(&format!("{}{host}\r\n\r\n", head.replace('\n', "\r\n")));
    client.response()
}

#[test]
fn host_path_method_fields_and_query_choose_the_route() {
    let gateway = gateway_with_routes(
        "- { name: wildcard, match: { host: '*.example' }, service: b }
- { name: exact, match: { host: one.example, path_prefix: /v1 }, service: a }
- { name: users, match: { path_regex: '/users/[0-9]+' }, service: a }
- { name: beta, match: { path: /x, headers: { X-Beta: '1', X-Team: '*' } }, service: a }
- { name: version, match: { path: /x, query: { 'v w': 'a/b' } }, service: b }
- { name: write, match: { path: /y, methods: [PUT, DELETE] }, service: a }",
    );
    let mut client = gateway.client();
    for (head, expected) in [
        ("GET /v1/q HTTP/1.1\nHost: one.example:80", "a: GET /v1/q HTTP/1.1"),
        ("GET /v2 HTTP/1.1\nHost: one.example", "b: GET /v2 HTTP/1.1"),
        ("GET /v1 HTTP/1.1\nHost: Two.Example", "b: GET /v1 HTTP/1.1"),
        ("GET /./users//7 HTTP/1.1\nHost: z", "a: GET /users/7 HTTP/1.1"),
        ("GET /x HTTP/1.1\nHost: z\nx-beta: 1\nX-TEAM: blue", "a: GET /x HTTP/1.1"),
        ("GET /x?v+w=a%2Fb HTTP/1.1\nHost: z\nx-beta: 1", "b: GET /x?v+w=a%2Fb HTTP/1.1"),
        ("PUT /y HTTP/1.1\nHost: z\nContent-Length: 0", "a: PUT /y HTTP/1.1"),
    ] {
        let response = send_request_head(&mut client, head);
        assert_eq!((response.status(), &*response.text()), (200, expected), "{head}");
    }
    for head in ["GET /users/7x HTTP/1.1\nHost: z", "GET /x HTTP/1.1\nHost: z\nx-beta: 1"] {
        assert_eq!(send_request_head(&mut client, head).status(), 404, "{head}");
    }
    let response = send_request_head(&mut client, "GET /y HTTP/1.1\nHost: z");
    assert_eq!((response.status(), response.field("allow")), (405, Some("DELETE, PUT")));
}

#[test]
fn encoded_slash_does_not_bypass_a_route() {
    let gateway = gateway_with_routes(
        "- { name: files, match: { path_prefix: /files }, allow_encoded_slash: true, service: a }
- { name: secret, match: { path: /files/secret/key }, service: b }
- { name: all, service: b }",
    );
    let mut client = gateway.client();
    let response = send_request_head(&mut client, "GET /files//%41%2fb HTTP/1.1");
    assert_eq!((response.status(), &*response.text()), (200, "a: GET /files/A%2Fb HTTP/1.1"));
    let response = send_request_head(&mut client, "GET /a%2Fb HTTP/1.1");
    assert_eq!((response.status(), &*response.text()), (200, "b: GET /a%2Fb HTTP/1.1"), "no route is for /a");
    for path in ["/files%2Fsecret", "/files/..%2fsecret", "/files/%00", "/files/a%2F%2e%2e/b"] {
        let response = send_request_head(&mut gateway.client(), &format!("GET {path} HTTP/1.1"));
        assert_eq!(response.status(), 400, "{path}");
    }
}

#[test]
fn path_is_forwarded_verbatim_and_no_spelling_bypasses_a_policy() {
    let gateway = gateway_with_routes(
        "- { name: admin, match: { path_prefix: /admin }, service: b, policies: [office] }
- { name: item, match: { path_regex: '/item/[^/]+' }, service: b, policies: [office] }
- { name: img, match: { path_prefix: /img }, service: a, policies: [short] }
- { name: judged, match: { path_prefix: /judged }, service: a, policies: [judge] }
- { name: all, service: a }
policies: { office: { ip_allow: [192.0.2.1] }, short: { strip_prefix: /img }, judge: { forward_auth: { service: b } } }",
    );
    let mut client = gateway.client();
    for target in [
        "/a//b",
        "//a",
        "/fetch/https://example.com/x.png",
        "/a/./b",
        "/caf%c3%a9",
        "/%7Euser",
        "/a%2Db%2fc%5Cd%252Fe",
        "/a;v=1/b^|{}",
        "/x?u=a//b&c=%c3%a9&d=a^b`c\\d/../e",
    ] {
        let response = send_request_head(&mut client, &format!("GET {target} HTTP/1.1"));
        assert_eq!(
            (response.status(), response.text()),
            (200, format!("a: GET {target} HTTP/1.1")),
            "{target}"
        );
    }
    for (target, sent) in [
        ("/img/https://x/%7e", "/https://x/%7e"),
        ("/img//x/y", "/x/y"),
        ("/judged//%7Ea", "/judged/~a"),
        ("/x/../a//b", "/a/b"),
    ] {
        let response = send_request_head(&mut client, &format!("GET {target} HTTP/1.1"));
        assert_eq!(
            (response.status(), response.text()),
            (200, format!("a: GET {sent} HTTP/1.1")),
            "{target}"
        );
    }
    for target in [
        "//admin",
        "/./admin",
        "/%2Fadmin/x",
        "/%5cadmin",
        "/admin%2Fx",
        "/admin%5Cx",
        "/admin%252Fx",
        "/admin;a=1/x",
        "/;a/admin",
        "//x/admin",
        "/x/..%2Fadmin",
        "/x/..;/admin",
        "/item//7",
        "/item%2F7",
        "/item%2F7%252F8",
        "/judged/a%2Fb",
    ] {
        let response = send_request_head(&mut gateway.client(), &format!("GET {target} HTTP/1.1"));
        assert_eq!(response.status(), 400, "{target}: {}", response.text());
    }
    for target in ["/%61dmin", "/x/../admin", "/x/%2e%2e/admin/", "/admin//x", "/item/%37"] {
        assert_eq!(
            send_request_head(&mut client, &format!("GET {target} HTTP/1.1")).status(),
            403,
            "{target}"
        );
    }
}

#[test]
fn redirect_templates_expand_without_open_redirects() {
    let gateway = gateway_with_routes(
        "- { name: https, match: { host: old.example }, redirect: { to: 'https://{host}{uri}' } }
- { name: moved, match: { path_prefix: /old }, redirect: { to: '/new{path}?{query}', status: 301 } }
- { name: local, match: { path_prefix: /same }, redirect: { to: '{path}?again=1', status: 303 } }",
    );
    let mut client = gateway.client();
    for (head, status, location) in [
        ("GET /a/../b?c=d%0d%0ax HTTP/1.1\nHost: old.example:8080", 308, "https://old.example/b?c=d%0d%0ax"),
        ("GET /old/x HTTP/1.1", 301, "/new/old/x"),
        ("GET /old/x?y HTTP/1.1", 301, "/new/old/x?y"),
        ("GET /old//evil.example HTTP/1.1", 301, "/new/old/evil.example"),
        ("GET //same//evil.example HTTP/1.1", 303, "/same/evil.example?again=1"),
        ("GET /same/%5Cevil.example HTTP/1.1", 303, "/same/%5Cevil.example?again=1"),
    ] {
        let response = send_request_head(&mut client, head);
        assert_eq!((response.status(), response.field("location")), (status, Some(location)), "{head}");
        assert_eq!(response.body, b"", "{head}");
    }
    let response = send_request_head(&mut client, "GET /same/%0d%0aSet-Cookie:x HTTP/1.1");
    assert_eq!(response.field("location"), Some("/same/%0D%0ASet-Cookie:x?again=1"));
    gateway.await_metric("gogate_requests_total{route=\"https\",service=\"\",method=\"GET\",code=\"308\"} 1");
}

#[test]
fn fixed_response_framing_depends_on_status_and_method() {
    let gateway = gateway_with_routes(
        "- { name: hello, match: { path: /hello }, respond: { body: 'hello', headers: { Cache-Control: no-store } } }
- { name: none, match: { path: /none }, respond: { status: 204 } }
- { name: same, match: { path: /same }, respond: { status: 304, headers: { ETag: '\"1\"' } } }
- { name: down, match: { path: /down }, respond: { status: 503, body: '{}', content_type: application/json } }",
    );
    let mut client = gateway.client();
    let response = client.get("/hello");
    assert_eq!((response.status(), &*response.text()), (200, "hello"));
    assert_eq!(response.field("content-type"), Some("text/plain; charset=utf-8"));
    assert_eq!(
        (response.field("cache-control"), response.field("content-length")),
        (Some("no-store"), Some("5"))
    );
    client.send("HEAD /hello HTTP/1.1\r\nHost: a\r\n\r\n");
    let response = client.response_to_head();
    assert_eq!((response.status(), response.field("content-length")), (200, Some("5")));
    for (path, status) in [("/none", 204), ("/same", 304)] {
        let response = client.get(path);
        assert_eq!((response.status(), response.field("content-length")), (status, None), "{path}");
        assert_eq!(response.field("transfer-encoding"), None, "{path}");
    }
    client.send("POST /down HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nok");
    let response = client.response();
    assert_eq!((response.status(), response.field("content-type")), (503, Some("application/json")));
}

#[test]
fn a_split_is_exact_over_any_hundred_requests_of_all_workers() {
    let mut document = document_with_routes(
        "- { name: canary, split: [{ service: a, weight: 95 }, { service: b, weight: 5 }] }",
    );
    let gateway = Gateway::start(&document);
    // Connections are spread over both workers.
    let mut clients: Vec<Peer> = (0..10).map(|_| gateway.client()).collect();
    let mut ask = |number: usize| clients[number % 10].get("/").text();
    let first: Vec<String> = (0..150).map(&mut ask).collect();
    let of_b = |responses: &[String]| responses.iter().filter(|response| response.starts_with("b:")).count();
    for window in first.windows(100) {
        assert_eq!(of_b(window), 5);
    }
    // A reload preserves the split's round-robin position.
    document.limits.headers += 1;
    gateway.publish(&document);
    let all: Vec<String> = first.into_iter().chain((0..150).map(&mut ask)).collect();
    for window in all.windows(100) {
        assert_eq!(of_b(window), 5);
    }
    gateway
        .await_metric("gogate_requests_total{route=\"canary\",service=\"b\",method=\"GET\",code=\"200\"} 15");
}

/// Starts a gateway to an echo endpoint that mirrors `percent` of the requests to `shadow`.
fn mirroring_gateway(shadow: SocketAddr, percent: u32) -> Gateway {
    let echo = Upstream::echo().address;
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  real: {{ endpoints: [{{ address: '{echo}' }}] }}
  shadow: {{ endpoints: [{{ address: '{shadow}' }}], timeouts: {{ connect: 1s, request: 1s }} }}
routes:
  - {{ name: all, service: real, mirror: {{ service: shadow, percent: {percent} }} }}"
    )))
}

/// Starts an endpoint that sends each request to the returned channel and replies with `response`.
pub fn recording_upstream(response: &'static str) -> (SocketAddr, Receiver<Message>) {
    let (sender, receiver) = mpsc::channel();
    let sender = Mutex::new(sender);
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            sender.lock().unwrap().send(request).unwrap();
            peer.send(response);
        }
    });
    (upstream.address, receiver)
}

#[test]
fn mirror_receives_the_request_and_its_response_is_discarded() {
    let (shadow, copies) = recording_upstream("HTTP/1.1 500 No\r\nContent-Length: 3\r\n\r\nbad");
    let gateway = mirroring_gateway(shadow, 100);
    let mut client = gateway.client();
    client.send("PUT /a//b?c=d HTTP/1.1\r\nHost: h\r\nX-A: 1\r\nConnection: X-B\r\nX-B: 2\r\nContent-Length: 4\r\n\r\nbody");
    let response = client.response();
    assert!(response.status() == 200 && response.text().ends_with("\nbody"), "{response:?}");
    let copy = copies.recv_timeout(TIMEOUT).unwrap();
    assert_eq!((&*copy.start, &*copy.text()), ("PUT /a//b?c=d HTTP/1.1", "body"));
    assert_eq!((copy.field("host"), copy.field("x-a"), copy.field("x-b")), (Some("h"), Some("1"), None));
    client.send("POST /chunks HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n");
    assert_eq!(client.response().status(), 200);
    let copy = copies.recv_timeout(TIMEOUT).unwrap();
    assert_eq!((copy.field("content-length"), &*copy.text()), (Some("5"), "abcde"));
    assert_eq!(copy.field("transfer-encoding"), None);
    client.send("HEAD /head HTTP/1.1\r\nHost: h\r\n\r\n");
    assert_eq!(client.response_to_head().status(), 200);
    assert!(copies.recv_timeout(TIMEOUT).unwrap().start.starts_with("HEAD /head"));
    client.send("GET /up HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    assert_eq!(client.response().status(), 200);
    assert_eq!(client.get("/last").status(), 200);
    let copy = copies.recv_timeout(TIMEOUT).unwrap();
    assert!(copy.start.starts_with("GET /last"), "an upgrade was copied: {copy:?}");
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"sent\"} 4");
}

#[test]
fn mirrored_request_omits_credentials_by_default() {
    let echo = Upstream::echo().address;
    let (shadow, copies) = recording_upstream("HTTP/1.1 204 No Content\r\n\r\n");
    // The configured hash is the SHA-256 of the API key `abc`.
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ real: {{ endpoints: [{{ address: '{echo}' }}] }}, shadow: {{ endpoints: [{{ address: '{shadow}' }}] }} }}
policies:
  keys:
    api_key:
      header: X-Shop-Key
      query: key
      forward_credential: true
      keys: [{{ name: ann, sha256: ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad }}]
routes:
  - {{ name: asks, match: {{ path: /asks }}, service: real, mirror: {{ service: shadow }}, policies: [keys] }}
  - {{ name: open, match: {{ path: /open }}, service: real, mirror: {{ service: shadow }} }}
  - {{ name: all, match: {{ path: /all }}, service: real, mirror: {{ service: shadow, credentials: true }} }}"
    )));
    let mut client = gateway.client();
    let secrets = "Authorization: Basic c2VjcmV0\r\nCookie: a=secret\r\nX-A: 1";
    let fields = ["authorization", "cookie", "x-shop-key", "x-a"];
    for (target, line, copied, has) in [
        ("/asks?b=1", "X-Shop-Key: abc", "/asks?b=1", [false, false, false, true]),
        ("/asks?b=1&key=abc", "X-B: 1", "/asks?b=1", [false, false, false, true]),
        ("/open?b=1&key=abc", "X-Shop-Key: abc", "/open?b=1", [false, false, false, true]),
        ("/all?b=1&key=abc", "X-Shop-Key: abc", "/all?b=1&key=abc", [true; 4]),
    ] {
        client.send(&format!("GET {target} HTTP/1.1\r\nHost: h\r\n{secrets}\r\n{line}\r\n\r\n"));
        let response = client.response();
        let seen = response.text();
        assert!(response.status() == 200 && seen.contains(target) && seen.contains("a=secret"), "{seen}");
        let copy = copies.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(copy.start, format!("GET {copied} HTTP/1.1"));
        assert_eq!(fields.map(|name| copy.field(name).is_some()), has, "{copy:?}");
    }
}

#[test]
fn mirror_receives_the_configured_percentage() {
    let (shadow, copies) = recording_upstream("HTTP/1.1 204 No Content\r\n\r\n");
    let gateway = mirroring_gateway(shadow, 10);
    let mut clients: Vec<Peer> = (0..4).map(|_| gateway.client()).collect();
    for number in 0..200 {
        assert_eq!(clients[number % 4].get(&format!("/{number}")).status(), 200);
    }
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"sent\"} 20");
    assert_eq!(copies.try_iter().count(), 20);
}

#[test]
fn mirror_failures_do_not_affect_clients() {
    // This mirror never responds, so the mirrored requests time out.
    let silent = Upstream::start(|mut peer| while peer.request().is_some() {});
    let gateway = mirroring_gateway(silent.address, 100);
    let mut client = gateway.client();
    let begun = Instant::now();
    for _ in 0..20 {
        assert_eq!(client.get("/").status(), 200);
    }
    assert!(begun.elapsed() < Duration::from_secs(10), "requests waited: {:?}", begun.elapsed());
    let long = "x".repeat((64 << 10) + 1);
    client.send(&format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {}\r\n\r\n{long}", long.len()));
    assert_eq!(client.response().status(), 200);
    client.send("POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n");
    for _ in 0..3 {
        client.send(&format!("8000\r\n{}\r\n", "y".repeat(0x8000)));
    }
    client.send("0\r\n\r\n");
    assert_eq!(client.response().status(), 200);
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"body_too_long\"} 2");
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"failed\"} 20");

    let (switching, _copies) = recording_upstream("HTTP/1.1 101 Switching Protocols\r\n\r\nnot HTTP");
    let gateway = mirroring_gateway(switching, 100);
    let mut client = gateway.client();
    assert_eq!((client.get("/").status(), client.get("/").status()), (200, 200));
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"sent\"} 2");

    let dead = free_address();
    let gateway = mirroring_gateway(dead, 100);
    assert_eq!(gateway.client().get("/").status(), 200);
    gateway.await_metric("gogate_mirrors_total{service=\"shadow\",result=\"failed\"} 1");
}
