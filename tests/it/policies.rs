//! Tests route policies: IP filters, header edits, rate limits, CORS, rewrites, compression and error pages.

use std::{
    io::Read,
    sync::mpsc,
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, crypto::sign};

use crate::harness::{gogate, run};
use crate::upstream::{Gateway, Message, Peer, Upstream, yaml};

/// Starts an echo server behind a gateway whose only route has `policy`. `rest` is appended to the document.
fn gateway_with_policy(policy: &str, rest: &str) -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    (Gateway::start(&yaml(&document_with_policy(&upstream, policy, rest))), upstream)
}

fn document_with_policy(upstream: &Upstream, policy: &str, rest: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{}' }}] }} }}
routes: [{{ name: a, match: {{ methods: [GET, POST, PUT, HEAD] }}, service: api, policies: [p] }}]
policies: {{ p: {policy} }}
{rest}",
        upstream.address
    )
}

/// Sends a GET with the extra header `lines`, each terminated by CRLF, and returns the response.
fn get_with_headers(client: &mut Peer, path: &str, lines: &str) -> Message {
    client.send(&format!("GET {path} HTTP/1.1\r\nHost: gate.example\r\n{lines}\r\n"));
    client.response()
}

#[test]
fn a_request_in_clear_text_is_redirected_unless_a_trusted_proxy_received_it_by_https() {
    let secure = "X-Forwarded-Proto: https\r\n";
    for (trusted, lines, status) in
        [("127.0.0.1", "", 308), ("127.0.0.1", secure, 200), ("10.0.0.1", secure, 308)]
    {
        let (gateway, _upstream) =
            gateway_with_policy("{ https_only: true }", &format!("trusted_proxies: [{trusted}]"));
        let response = get_with_headers(&mut gateway.client(), "/a%20b?c=d", lines);
        assert_eq!(response.status(), status, "{trusted} {lines}");
        assert_eq!(response.field("location"), (status == 308).then_some("https://gate.example/a%20b?c=d"));
    }
}

#[test]
fn ip_allow_and_ip_deny_filter_clients() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ ip_allow: [10.0.0.0/8], ip_deny: [10.0.0.13] }",
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    for (forwarded_for, status) in
        [("10.0.0.1", 200), ("10.0.0.13", 403), ("192.0.2.1", 403), ("10.0.0.1, 192.0.2.1", 403)]
    {
        let response = get_with_headers(&mut client, "/", &format!("X-Forwarded-For: {forwarded_for}\r\n"));
        assert_eq!(response.status(), status, "{forwarded_for}: {response:?}");
    }
    gateway.await_metric("gogate_rejections_total{reason=\"ip_denied\"} 3");
}

#[test]
fn a_client_must_be_in_every_allow_list_and_in_no_deny_list() {
    let upstream = Upstream::echo();
    let policies = "{ ip_allow: [10.0.0.0/8] }, q: { ip_allow: [10.0.0.0/16], ip_deny: [10.0.0.7] }";
    let document =
        document_with_policy(&upstream, policies, "trusted_proxies: [127.0.0.1]").replace("[p]", "[p, q]");
    let gateway = Gateway::start(&yaml(&document));
    for (address, status) in [("10.0.0.1", 200), ("10.0.0.7", 403), ("10.1.0.1", 403), ("192.0.2.1", 403)] {
        let response =
            get_with_headers(&mut gateway.client(), "/", &format!("X-Forwarded-For: {address}\r\n"));
        assert_eq!(response.status(), status, "{address}");
    }
}

#[test]
fn an_untrusted_peer_cannot_choose_its_address() {
    let (gateway, _upstream) = gateway_with_policy("{ ip_allow: [10.0.0.0/8] }", "");
    assert_eq!(get_with_headers(&mut gateway.client(), "/", "X-Forwarded-For: 10.0.0.1\r\n").status(), 403);
}

#[test]
fn header_fields_are_edited_both_ways_and_on_refusals() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ request_headers: { set: { X-Set: new, Host: inner, X-Real-IP: none }, add: { X-Add: more }, remove: [X-Gone] },
           response_headers: { set: { X-Frame-Options: DENY }, remove: [via] }, ip_deny: [10.0.0.1] }",
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    let response = get_with_headers(
        &mut client,
        "/",
        "X-Set: old\r\nX-Set: old2\r\nX-Add: first\r\nX-Gone: 1\r\nConnection: X-Set\r\n",
    );
    let seen = response.text();
    for expected in ["x-set: new\n", "x-add: first\n", "x-add: more\n", "host: inner\n", "x-real-ip: none\n"]
    {
        assert_eq!(seen.matches(expected).count(), 1, "{expected:?} in {seen}");
    }
    assert!(!seen.contains("x-gone") && !seen.contains("old") && !seen.contains("\nhost: gate"), "{seen}");
    assert_eq!((response.field("x-frame-options"), response.field("via")), (Some("DENY"), None));
    let refused = get_with_headers(&mut client, "/", "X-Forwarded-For: 10.0.0.1\r\n");
    assert_eq!((refused.status(), refused.field("x-frame-options")), (403, Some("DENY")));
}

// === rate_limit ===

#[test]
fn exhausted_budget_returns_429_with_retry_after() {
    let (gateway, upstream) = gateway_with_policy(
        "{ rate_limit: { budget: b } }",
        "budgets: { b: { rate: 2, per: 1h, scope: node } }",
    );
    let mut client = gateway.client();
    let first = client.get("/");
    assert_eq!(first.status(), 200);
    assert_eq!(first.field("ratelimit-policy"), Some("\"b\";q=2;w=3600"));
    assert_eq!(first.field("ratelimit"), Some("\"b\";r=1;t=1800"));
    assert_eq!(client.get("/").status(), 200);
    let refused = client.get("/");
    assert_eq!(refused.status(), 429);
    let wait: u64 = refused.field("retry-after").unwrap().parse().unwrap();
    assert!((1_700..=1_800).contains(&wait), "{refused:?}");
    assert_eq!(refused.field("ratelimit"), Some(&*format!("\"b\";r=0;t={wait}")));
    assert!(refused.text().contains("request_id"), "{refused:?}");
    gateway.await_metric("gogate_rate_limit_decisions_total{budget=\"b\",decision=\"allowed\"} 2");
    gateway.await_metric("gogate_rate_limit_decisions_total{budget=\"b\",decision=\"refused\"} 1");
    gateway.await_metric("gogate_rejections_total{reason=\"rate_limited\"} 1");
    // An unrelated configuration change does not refill the budget.
    let budget = "budgets: { b: { rate: 2, per: 1h, scope: node } }";
    let other = "{ rate_limit: { budget: b }, response_headers: { set: { X-New: '1' } } }";
    gateway.publish(&yaml(&document_with_policy(&upstream, other, budget)));
    let refused = client.get("/");
    assert_eq!((refused.status(), refused.field("x-new")), (429, Some("1")));
}

#[test]
fn a_budget_is_exact_over_all_workers_of_a_node() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ rate_limit: { budget: b } }",
        "budgets: { b: { rate: 40, per: 1s, burst: 20, scope: node } }",
    );
    let began = Instant::now();
    let address = gateway.address();
    let clients: Vec<_> = (0..8)
        .map(|_| {
            std::thread::spawn(move || {
                let mut client = Peer::connect(address);
                (0..150).filter(|_| client.get("/").status() == 200).count()
            })
        })
        .collect();
    let admitted: usize = clients.into_iter().map(|client| client.join().unwrap()).sum();
    let bound = 20.0 + 40.0 * began.elapsed().as_secs_f64();
    assert!((20..=bound as usize).contains(&admitted), "{admitted} of {bound}");
}

#[test]
fn rate_limit_is_counted_per_key() {
    let (by_address, _upstream) = gateway_with_policy(
        "{ rate_limit: { budget: b } }",
        "trusted_proxies: [127.0.0.1]\nbudgets: { b: { rate: 1, per: 1h, key: client_ip, scope: node } }",
    );
    let mut client = by_address.client();
    let mut from = |address: &str| {
        get_with_headers(&mut client, "/", &format!("X-Forwarded-For: {address}\r\n")).status()
    };
    assert_eq!(["192.0.2.1", "192.0.2.2", "192.0.2.1"].map(&mut from), [200, 200, 429]);
    assert_eq!(["2001:db8::1", "2001:db8::2", "2001:db8:1::1"].map(from), [200, 429, 200]);
    let (by_header, _upstream) = gateway_with_policy(
        "{ rate_limit: { budget: b } }",
        "budgets: { b: { rate: 1, per: 1h, key: 'header:X-Key', scope: node } }",
    );
    let mut client = by_header.client();
    let mut with = |key: &str| get_with_headers(&mut client, "/", key).status();
    let keys = ["X-Key: a\r\n", "X-Key: b\r\n", "X-Key: a\r\n", "", ""];
    assert_eq!(keys.map(&mut with), [200, 200, 429, 200, 429]);
}

#[test]
fn budget_can_be_keyed_by_a_verified_claim() {
    const SECRET: &str = "a secret of thirty-two bytes, ok";
    let token = |sub: &str| {
        let part = |text: &str| URL_SAFE_NO_PAD.encode(text);
        let message = format!(
            "{}.{}",
            part(r#"{"alg":"HS256"}"#),
            part(&format!(r#"{{"sub":"{sub}","exp":99999999999}}"#))
        );
        let key = EncodingKey::from_secret(SECRET.as_bytes());
        let signature = sign(message.as_bytes(), &key, Algorithm::HS256).unwrap();
        format!("Authorization: Bearer {message}.{signature}\r\n")
    };
    let (gateway, _upstream) = gateway_with_policy(
        &format!(
            "{{ jwt: {{ algorithms: [HS256], secret: '{SECRET}', optional: true }}, rate_limit: {{ budget: b }} }}"
        ),
        "budgets: { b: { rate: 1, per: 1h, key: 'claim:sub', scope: node } }",
    );
    let mut client = gateway.client();
    let lines = [token("ann"), token("bob"), token("ann"), String::new(), String::new()];
    let statuses = lines.map(|lines| get_with_headers(&mut client, "/", &lines).status());
    assert_eq!(statuses, [200, 200, 429, 200, 429]);
    let forged = token("ann").replace("Bearer ", "Bearer x");
    assert_eq!(
        get_with_headers(&mut client, "/", &forged).status(),
        401,
        "nobody spends what they do not own"
    );
}

#[test]
fn unauthenticated_requests_do_not_consume_a_header_keyed_budget() {
    const API_KEY_POLICY: &str = "api_key: { keys: [{ name: ann, sha256: \
                        ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad }] }";
    const BUDGETS: &str = "budgets: { b: { rate: 1, per: 1h, key: 'header:X-Tenant', scope: node } }";
    // The rate limit runs after authentication even if it is listed first.
    let (guarded, _upstream) =
        gateway_with_policy(&format!("{{ rate_limit: {{ budget: b }}, {API_KEY_POLICY} }}"), BUDGETS);
    let mut client = guarded.client();
    let mut statuses = |lines: &[&str]| -> Vec<u16> {
        lines
            .iter()
            .map(|line| get_with_headers(&mut client, "/", &format!("X-Tenant: shop\r\n{line}")).status())
            .collect()
    };
    assert_eq!(statuses(&["", "X-API-Key: wrong\r\n", ""]), [401, 401, 401]);
    assert_eq!(statuses(&["X-API-Key: abc\r\n", "X-API-Key: abc\r\n", ""]), [200, 429, 401]);

    // A request to a path in `skip_paths` cannot consume a tenant's budget either.
    let secret = "secret: 'a secret of thirty-two bytes, ok'";
    let (skipping, _upstream) = gateway_with_policy(
        &format!(
            "{{ jwt: {{ algorithms: [HS256], {secret}, skip_paths: [/open] }}, rate_limit: {{ budget: b }} }}"
        ),
        BUDGETS,
    );
    let mut client = skipping.client();
    let mut open =
        |tenant: &str| get_with_headers(&mut client, "/open", &format!("X-Tenant: {tenant}\r\n")).status();
    assert_eq!(["shop", "bank"].map(&mut open), [200, 429], "they count by their address");
}

#[test]
fn budget_can_be_keyed_by_a_stripped_credential_or_a_forwarded_name() {
    const API_KEY_POLICY: &str = "api_key: { keys: [
        { name: ann, sha256: ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad },
        { name: bob, sha256: cb8379ac2098aa165029e3938a51da0bcecfc008fd6795f401178647f96c5b34 }] }";
    for field in ["X-API-Key", "X-Consumer"] {
        let (gateway, _upstream) = gateway_with_policy(
            &format!("{{ rate_limit: {{ budget: b }}, {API_KEY_POLICY} }}"),
            &format!("budgets: {{ b: {{ rate: 1, per: 1h, key: 'header:{field}', scope: node }} }}"),
        );
        let mut client = gateway.client();
        let mut with = |key: &str| {
            let response =
                get_with_headers(&mut client, "/", &format!("X-API-Key: {key}\r\nX-Consumer: bob\r\n"));
            assert!(!response.text().contains("x-api-key"), "{response:?}");
            response.status()
        };
        assert_eq!(["abc", "def", "abc", "def"].map(&mut with), [200, 200, 429, 429], "{field}");
    }
}

#[test]
fn each_route_spends_its_own_budget() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{}' }}] }} }}
routes:
  - {{ name: a, match: {{ path: /a }}, service: api, policies: [p] }}
  - {{ name: b, match: {{ path: /b }}, service: api, policies: [p] }}
policies: {{ p: {{ rate_limit: {{ budget: b }} }} }}
budgets: {{ b: {{ rate: 1, per: 1h, key: route, scope: node }} }}",
        upstream.address
    )));
    let mut client = gateway.client();
    assert_eq!(["/a", "/a", "/b", "/b"].map(|path| client.get(path).status()), [200, 429, 200, 429]);
}

// === cors ===

const CORS_POLICY: &str =
    "{ cors: { allowed_origins: ['https://app.example', 'https://*.shop.example'], credentials: true,
    allowed_methods: [GET, PUT], allowed_headers: [X-Key], exposed_headers: [X-Total], max_age: 1h } }";

#[test]
fn gateway_answers_preflights_even_if_the_route_excludes_options() {
    let (gateway, upstream) = gateway_with_policy(CORS_POLICY, "");
    let mut client = gateway.client();
    let mut preflight = |origin: &str| {
        client.send(&format!(
            "OPTIONS / HTTP/1.1\r\nHost: h\r\nOrigin: {origin}\r\nAccess-Control-Request-Method: PUT\r\n\r\n"
        ));
        client.response()
    };
    let response = preflight("https://a.shop.example");
    assert_eq!(response.status(), 204);
    for (name, value) in [
        ("access-control-allow-origin", "https://a.shop.example"),
        ("access-control-allow-credentials", "true"),
        ("access-control-allow-methods", "GET, PUT"),
        ("access-control-allow-headers", "x-key"),
        ("access-control-max-age", "3600"),
    ] {
        assert_eq!(response.field(name), Some(value), "{response:?}");
    }
    let response = preflight("https://evil.example");
    assert_eq!((response.status(), response.field("access-control-allow-origin")), (204, None));
    assert_eq!(response.field("access-control-allow-methods"), None);
    assert_eq!(upstream.connections.load(std::sync::atomic::Ordering::SeqCst), 0);
    client.send("OPTIONS / HTTP/1.1\r\nHost: h\r\n\r\n");
    assert_eq!(client.response().status(), 405, "it is no preflight");
}

#[test]
fn pages_of_allowed_origins_can_read_responses_and_refusals() {
    let (gateway, _upstream) = gateway_with_policy(
        &CORS_POLICY.replacen('{', "{ ip_deny: [10.0.0.1], ", 1),
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    for (lines, status, origin) in [
        ("Origin: https://app.example\r\n", 200, Some("https://app.example")),
        ("Origin: https://app.example\r\nX-Forwarded-For: 10.0.0.1\r\n", 403, Some("https://app.example")),
        ("Origin: https://evil.example\r\n", 200, None),
        ("", 200, None),
    ] {
        let response = get_with_headers(&mut client, "/", lines);
        assert_eq!(response.status(), status, "{lines}");
        assert_eq!(response.field("access-control-allow-origin"), origin, "{lines}");
        assert_eq!(response.field("access-control-expose-headers"), origin.map(|_| "x-total"));
        let mut varies = response.fields.iter().filter(|(name, _)| name == "vary");
        assert!(varies.any(|(_, value)| value == "Origin"), "{lines}");
    }
}

#[test]
fn cors_without_lists_allows_the_requested_method_and_headers() {
    let (gateway, _upstream) = gateway_with_policy("{ cors: { allowed_origins: ['*'] } }", "");
    let mut client = gateway.client();
    client.send(
        "OPTIONS / HTTP/1.1\r\nHost: h\r\nOrigin: https://x\r\nAccess-Control-Request-Method: PUT\r\n\
         Access-Control-Request-Headers: x-a,x-b\r\n\r\n",
    );
    let response = client.response();
    assert_eq!(response.field("access-control-allow-origin"), Some("*"));
    assert_eq!(response.field("access-control-allow-methods"), Some("PUT"));
    assert_eq!(response.field("access-control-allow-headers"), Some("x-a,x-b"));
}

// === path rewrites, body limits and request IDs ===

#[test]
fn endpoint_receives_the_rewritten_path_and_the_stripped_prefix() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ strip_prefix: /v1, add_prefix: /api, replace_path: { regex: '^/old/(.*)$', with: '/v1/$1' } }",
        "",
    );
    let mut client = gateway.client();
    for (path, seen, prefix) in [
        ("/v1/a?q=1", "GET /api/a?q=1 ", true),
        ("/old//b/../c", "GET /api/c ", true),
        ("/v1", "GET /api/ ", true),
        ("/v10", "GET /api/v10 ", false),
    ] {
        let response = get_with_headers(&mut client, path, "X-Forwarded-Prefix: /mine\r\n").text();
        assert!(response.starts_with(seen), "{path}: {response}");
        assert_eq!(response.contains("x-forwarded-prefix: /v1\n"), prefix, "{response}");
        assert!(!response.contains("/mine"), "{response}");
    }
}

#[test]
fn header_value_is_rewritten_by_regex() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ request_headers: { replace: { Destination: { regex: '^https:', with: 'http:' } } } }",
        "",
    );
    let response =
        get_with_headers(&mut gateway.client(), "/a", "Destination: https://dav.example/b\r\n").text();
    assert!(response.contains("destination: http://dav.example/b\n"), "{response}");
}

#[test]
fn compression_restores_strong_etags_in_if_match() {
    let (gateway, _upstream) = gateway_with_policy("{ compress: {} }", "");
    let response = get_with_headers(
        &mut gateway.client(),
        "/",
        "If-Match: W/\"a\", \"b\"\r\nIf-None-Match: W/\"a\"\r\n",
    )
    .text();
    assert!(response.contains("if-match: \"a\", \"b\"\n"), "{response}");
    assert!(response.contains("if-none-match: W/\"a\"\n"), "{response}");
}

#[test]
fn buffered_body_gets_content_length_or_is_rejected_if_too_large() {
    let (gateway, _upstream) = gateway_with_policy("{ buffer: { request: 10 } }", "");
    let post = |body: &str| {
        let mut client = gateway.client();
        client.send(&format!(
            "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n{body}0\r\n\r\n"
        ));
        client.response()
    };
    let response = post("3\r\nabc\r\n7\r\ndefghij\r\n").text();
    assert!(
        response.contains("content-length: 10\n") && !response.contains("transfer-encoding"),
        "{response}"
    );
    assert!(response.ends_with("abcdefghij"), "{response}");
    assert_eq!(post("b\r\n0123456789a\r\n").status(), 413);
    assert_eq!(post("").status(), 200);
}

#[test]
fn route_body_limit_overrides_the_global_limit() {
    let (gateway, _upstream) = gateway_with_policy("{ body_limit: 10 }", "limits: { body_bytes: 5 }");
    let post = |framing: &str| {
        let mut client = gateway.client();
        client.send(&format!("POST / HTTP/1.1\r\nHost: h\r\n{framing}"));
        client.response().status()
    };
    assert_eq!(post("Content-Length: 10\r\n\r\n0123456789"), 200);
    assert_eq!(post("Content-Length: 11\r\n\r\n0123456789a"), 413);
    assert_eq!(post("Transfer-Encoding: chunked\r\n\r\na\r\n0123456789\r\n0\r\n\r\n"), 200);
    assert_eq!(post("Transfer-Encoding: chunked\r\n\r\nb\r\n0123456789a\r\n0\r\n\r\n"), 413);
}

#[test]
fn request_id_uses_the_configured_header() {
    let (gateway, _upstream) = gateway_with_policy("{ request_id: { header: X-Correlation-ID } }", "");
    let mut client = gateway.client();
    let response = get_with_headers(&mut client, "/", "X-Correlation-ID: order-7\r\nX-Request-ID: other\r\n");
    let seen = response.text();
    assert!(
        seen.contains("x-correlation-id: order-7\n") && seen.contains("x-request-id: order-7\n"),
        "{seen}"
    );
    assert_eq!(response.field("x-correlation-id"), Some("order-7"));
    let response = get_with_headers(&mut client, "/", "");
    let id = response.field("x-correlation-id").unwrap();
    assert_eq!(id.len(), 32);
    assert!(response.text().contains(&format!("x-request-id: {id}\n")), "{response:?}");
}

#[test]
fn untrusted_request_id_is_replaced() {
    let (gateway, _upstream) =
        gateway_with_policy("{ request_id: { trust: nobody }, ip_deny: [127.0.0.1] }", "");
    let response = get_with_headers(&mut gateway.client(), "/", "X-Request-ID: forged\r\n");
    let id = response.field("x-request-id").unwrap();
    assert_eq!((response.status(), id.len()), (403, 32));
    assert!(response.text().contains(&format!("\"request_id\":\"{id}\"")), "{response:?}");
}

// === max_in_flight ===

#[test]
fn max_in_flight_rejects_excess_requests_until_a_slot_is_free() {
    let (go_on, may_answer) = mpsc::channel::<()>();
    let may_answer = std::sync::Mutex::new(may_answer);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            let _ = may_answer.lock().unwrap().recv();
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let gateway = Gateway::start(&yaml(&document_with_policy(&upstream, "{ max_in_flight: 1 }", "")));
    let (mut first, mut second) = (gateway.client(), gateway.client());
    first.send("GET / HTTP/1.1\r\nHost: h\r\n\r\n");
    crate::upstream::eventually("the first request is at the endpoint", || {
        let connections = upstream.connections.load(std::sync::atomic::Ordering::SeqCst);
        if connections == 1 { Ok(()) } else { Err(connections.to_string()) }
    });
    let refused = second.get("/");
    assert_eq!((refused.status(), refused.field("retry-after")), (503, Some("1")));
    go_on.send(()).unwrap();
    assert_eq!(first.response().status(), 200);
    go_on.send(()).unwrap();
    // Poll, because the client may receive the response before the slot is released.
    crate::upstream::eventually("there is room again", || match second.get("/").status() {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    gateway.await_metric("gogate_rejections_total{reason=\"max_in_flight\"}");
}

// === compress ===

/// Starts an endpoint that responds with the CRLF-terminated header lines in `head`, and `body`.
fn fixed_response(head: &'static str, body: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            peer.send(&format!("HTTP/1.1 200 OK\r\n{head}Content-Length: {}\r\n\r\n", body.len()));
            if !request.start.starts_with("HEAD") {
                peer.send(body);
            }
        }
    })
}

#[test]
fn response_is_compressed_with_the_clients_preferred_encoding() {
    let body: &'static str = "all work and no play ".repeat(200).leak();
    let upstream = fixed_response("Content-Type: text/plain\r\nETag: \"a\"\r\n", body);
    let gateway = Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: {} }", "")));
    let mut client = gateway.client();
    for (accepted, coding) in [("gzip", "gzip"), ("gzip;q=0.5, br", "br"), ("zstd, gzip", "zstd")] {
        let response = get_with_headers(&mut client, "/", &format!("Accept-Encoding: {accepted}\r\n"));
        assert_eq!(response.field("content-encoding"), Some(coding));
        assert_eq!(
            (response.field("etag"), response.field("vary")),
            (Some("W/\"a\""), Some("Accept-Encoding"))
        );
        assert_eq!(response.field("content-length"), None);
        assert!(response.whole && response.body.len() < body.len() / 10, "{coding}: {}", response.body.len());
        let mut plain = String::new();
        match coding {
            "gzip" => flate2::read::GzDecoder::new(&*response.body).read_to_string(&mut plain).unwrap(),
            "br" => brotli::Decompressor::new(&*response.body, 4096).read_to_string(&mut plain).unwrap(),
            _ => {
                zstd::stream::read::Decoder::new(&*response.body).unwrap().read_to_string(&mut plain).unwrap()
            }
        };
        assert_eq!(plain, body, "{coding}");
    }
    let plain = get_with_headers(&mut client, "/", "");
    assert_eq!((plain.text(), plain.field("vary")), (body.to_owned(), Some("Accept-Encoding")));
    client.send("HEAD / HTTP/1.1\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n");
    let head = client.response_to_head();
    assert_eq!(head.field("content-encoding"), None);
    assert_eq!(head.field("content-length"), Some(&*body.len().to_string()));
}

#[test]
fn ineligible_responses_are_not_compressed() {
    let body: &'static str = "x".repeat(5_000).leak();
    for head in [
        "Content-Type: text/plain\r\nContent-Encoding: br\r\n",
        "Content-Type: text/plain\r\nCache-Control: no-transform\r\n",
        "Content-Type: image/png\r\n",
    ] {
        let upstream = fixed_response(head, body);
        let gateway =
            Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: { codings: [gzip] } }", "")));
        let response = get_with_headers(&mut gateway.client(), "/", "Accept-Encoding: gzip\r\n");
        assert_eq!((response.text(), response.field("etag")), (body.to_owned(), None), "{head}");
    }
    let upstream = fixed_response("Content-Type: text/plain\r\n", "short");
    let gateway =
        Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: { min_bytes: 6 } }", "")));
    assert_eq!(get_with_headers(&mut gateway.client(), "/", "Accept-Encoding: gzip\r\n").text(), "short");
}

#[test]
fn compressed_event_stream_is_flushed_after_each_event() {
    let (go_on, more) = mpsc::channel::<()>();
    let more = std::sync::Mutex::new(more);
    let upstream = Upstream::start(move |mut peer| {
        if peer.request().is_some() {
            peer.send(
                "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
            );
            for event in ["data: 1\n\n", "data: 2\n\n"] {
                peer.send(&format!("{:x}\r\n{event}\r\n", event.len()));
                let _ = more.lock().unwrap().recv_timeout(Duration::from_secs(20));
            }
            peer.send("0\r\n\r\n");
        }
    });
    let gateway = Gateway::start(&yaml(&document_with_policy(
        &upstream,
        "{ compress: { types: [text/event-stream] } }",
        "",
    )));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n");
    client.head();
    let mut encoded = Vec::new();
    for expected in ["data: 1\n\n", "data: 1\n\ndata: 2\n\n"] {
        loop {
            let mut plain = String::new();
            // The gzip stream is incomplete, but the decoder outputs the flushed data before it fails.
            let _ = flate2::read::GzDecoder::new(&*encoded).read_to_string(&mut plain);
            if plain == expected {
                break;
            }
            encoded.extend_from_slice(&client.chunk());
        }
        go_on.send(()).unwrap();
    }
}

#[test]
fn truncated_compressed_response_delivers_received_data_and_stays_incomplete() {
    const BODY_TEXT: &str = "all work and no play ";
    let upstream = Upstream::start(|mut peer| {
        if let Some(request) = peer.request() {
            let content = BODY_TEXT.repeat(200);
            let framing = match &*request.start {
                "GET /chunks HTTP/1.1" => format!("Transfer-Encoding: chunked\r\n\r\n{:x}", content.len()),
                _ => format!("Content-Length: {}\r\n", 2 * content.len()),
            };
            // Send an incomplete body and close the connection immediately.
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n{framing}\r\n{content}\r\n"));
        }
    });
    let gateway = Gateway::start(&yaml(&document_with_policy(&upstream, "{ compress: {} }", "")));
    for path in ["/chunks", "/length"] {
        for coding in ["gzip", "br", "zstd"] {
            let response =
                get_with_headers(&mut gateway.client(), path, &format!("Accept-Encoding: {coding}\r\n"));
            assert_eq!((response.status(), response.whole), (200, false), "{path} {coding}: {response:?}");
            let mut plain = Vec::new();
            // The decoder fails only after it has output all received data.
            let _ = match coding {
                "gzip" => flate2::read::GzDecoder::new(&*response.body).read_to_end(&mut plain),
                "br" => brotli::Decompressor::new(&*response.body, 4096).read_to_end(&mut plain),
                _ => zstd::stream::read::Decoder::new(&*response.body).unwrap().read_to_end(&mut plain),
            };
            let plain = String::from_utf8(plain).unwrap();
            assert_eq!(plain.trim_end(), BODY_TEXT.repeat(200).trim_end(), "{path} {coding}");
        }
    }
}

#[test]
fn error_pages_rejects_invalid_files_ranges_and_content_types() {
    for (pages, problem) in [
        ("'500-599': { file: /etc/gogate/peer.secret }", "not the name of an HTML file"),
        ("'599-500': { file: /a.html }", "not the status code of an error"),
        ("'500': { file: /a.html, content_type: html }", "no media type"),
    ] {
        let document = format!("policies: {{ pages: {{ error_pages: {{ {pages} }} }} }}\nroutes: []\n");
        let (code, stdout, _) = run_check_command(&document);
        assert!(code == Some(1) && stdout.contains(problem), "{stdout}");
    }
}

#[test]
fn error_service_replaces_the_body_of_listed_statuses_only() {
    let api = Upstream::replying("HTTP/1.1 404 Not Found\r\nContent-Length: 8\r\n\r\noriginal");
    let pages = Upstream::echo();
    for (statuses, expected) in [("404", "GET /404.html HTTP/1.1"), ("500-599", "original")] {
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }}, pages: {{ endpoints: ['{}'] }} }}
policies: {{ p: {{ error_service: {{ service: pages, path: '/{{status}}.html', statuses: [{statuses}] }} }} }}
routes: [{{ name: a, service: api, policies: [p] }}]",
            api.address, pages.address
        )));
        let response = gateway.client().get("/");
        assert_eq!((response.status(), response.text().lines().next()), (404, Some(expected)));
    }
}

/// Runs `gogate check` on `document` and returns the exit code, stdout and stderr.
fn run_check_command(document: &str) -> (Option<i32>, String, String) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.yaml");
    std::fs::write(&file, document).unwrap();
    run(gogate().arg("check").arg(file))
}

#[test]
fn errors_are_html_for_browsers_and_json_for_other_clients() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("sorry.html");
    std::fs::write(&page, "<h1>{{status}}: {{detail}}</h1>{{request_id}}").unwrap();
    let pages = format!("error_pages: {{ '403': {{ file: '{}' }} }}", page.display());
    for (policy, expected) in [
        ("{ ip_deny: [127.0.0.1] }".to_owned(), "<title>403 Forbidden</title>"),
        (format!("{{ ip_deny: [127.0.0.1], {pages} }}"), "<h1>403: "),
    ] {
        let (gateway, _upstream) = gateway_with_policy(&policy, "");
        let mut client = gateway.client();
        let response =
            get_with_headers(&mut client, "/", "Accept: text/html,*/*;q=0.8\r\nX-Request-ID: seven\r\n");
        assert_eq!(
            (response.status(), response.field("content-type")),
            (403, Some("text/html; charset=utf-8"))
        );
        assert!(
            response.text().contains(expected) && response.text().contains("seven"),
            "{}",
            response.text()
        );
        let response = get_with_headers(&mut client, "/", "Accept: */*\r\n");
        assert_eq!(response.field("content-type"), Some("application/problem+json"));
    }
}

#[test]
fn a_large_error_page_is_streamed_completely_over_both_protocols() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("large.html");
    // The error page is streamed in chunks. Make the first placeholder span a chunk boundary, and the
    // trailing text longer than a chunk.
    let template =
        ["a".repeat(16_380), "{{{status}}é{{x}}{{title}}".repeat(1_000), "b".repeat(20_000)].concat();
    std::fs::write(&page, &template).unwrap();
    let expected = template.replace("{{status}}", "403").replace("{{title}}", "Forbidden");
    let pages = format!("{{ '403': {{ file: '{}' }} }}", page.display());
    let (gateway, _upstream) =
        gateway_with_policy(&format!("{{ ip_deny: [127.0.0.1], error_pages: {pages} }}"), "");
    let mut client = gateway.client();
    for _ in 0..2 {
        let response = get_with_headers(&mut client, "/", "Accept: text/html\r\n");
        assert_eq!(response.field("content-length"), Some(&*expected.len().to_string()));
        assert_eq!(response.text(), expected);
    }
    let mut client = crate::http2::Client::connect(gateway.address());
    for (method, expected_body) in [("GET", &*expected), ("HEAD", "")] {
        let request = http::Request::builder().method(method).uri("http://gate.example/");
        let response = client.send(request.header("accept", "text/html"), "");
        let (head, body, _) = client.read(response).unwrap();
        assert_eq!(head.headers()["content-length"], expected.len().to_string());
        assert_eq!(body, expected_body);
    }
}
