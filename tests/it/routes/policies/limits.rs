//! Tests `rate_limit` and `max_in_flight`.

use std::{sync::mpsc, time::Instant};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, crypto::sign};

use super::{document_with_policy, gateway_with_policy, get_with_headers};
use crate::harness::upstream::{Gateway, Peer, Upstream, yaml};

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
    crate::harness::upstream::eventually("the first request is at the endpoint", || {
        let connections = upstream.connections.load(std::sync::atomic::Ordering::SeqCst);
        if connections == 1 { Ok(()) } else { Err(connections.to_string()) }
    });
    let refused = second.get("/");
    assert_eq!((refused.status(), refused.field("retry-after")), (503, Some("1")));
    go_on.send(()).unwrap();
    assert_eq!(first.response().status(), 200);
    go_on.send(()).unwrap();
    // Poll, because the client may receive the response before the slot is released.
    crate::harness::upstream::eventually("there is room again", || match second.get("/").status() {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    gateway.await_metric("gogate_rejections_total{reason=\"max_in_flight\"}");
}
