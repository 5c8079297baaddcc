//! Cookies that pin a client to an endpoint or a service.

use std::sync::atomic::Ordering;

use super::fixture::{RESPONSE_503, counting_upstream, document, named_upstream, single_worker_gateway};
use crate::harness::upstream::{Gateway, yaml};

#[test]
fn sticky_cookie_pins_a_client_until_its_endpoint_is_removed() {
    let upstreams = ["a", "b", "c"].map(named_upstream);
    let endpoints: Vec<_> = upstreams.iter().collect();
    let keys = "sticky: { cookie: sid, ttl: 1h, same_site: strict, secure: true }";
    let gateway = Gateway::start(&document(keys, "", &endpoints));
    let send = |cookie: &str| {
        let mut client = gateway.client();
        client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nCookie: x=1; {cookie}\r\n\r\n"));
        client.response()
    };
    let first = send("y=2");
    let set = first.field("set-cookie").unwrap();
    let (cookie, attributes) = set.split_once("; ").unwrap();
    assert_eq!(attributes, "Path=/; Max-Age=3600; HttpOnly; SameSite=Strict; Secure");
    assert!(!upstreams.iter().any(|upstream| cookie.contains(&upstream.address.to_string())));
    for _ in 0..10 {
        let again = send(cookie);
        assert_eq!((again.text(), again.field("set-cookie")), (first.text(), None));
    }
    let others: Vec<_> = endpoints
        .iter()
        .zip(["a", "b", "c"])
        .filter(|(_, name)| *name != first.text())
        .map(|(upstream, _)| *upstream)
        .collect();
    gateway.publish(&document(keys, "", &others));
    let moved = send(cookie);
    assert_ne!(moved.text(), first.text());
    let new = moved.field("set-cookie").unwrap().split_once("; ").unwrap().0.to_owned();
    assert_eq!((send(&new).text(), send(&new).field("set-cookie")), (moved.text(), None));
    // The original cookie works again once its endpoint is restored.
    gateway.publish(&document(keys, "", &endpoints));
    assert_eq!(send(cookie).text(), first.text());
}

#[test]
fn a_retry_that_fails_too_keeps_the_sticky_cookie() {
    let [(first, first_count), (second, second_count)] = [RESPONSE_503; 2].map(counting_upstream);
    let keys = "sticky: { cookie: sid }";
    let gateway =
        Gateway::start(&document(keys, "retries: { attempts: 1, on: ['503'] }", &[&first, &second]));
    let send = |cookie: &str| {
        let mut client = gateway.client();
        client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nCookie: {cookie}\r\n\r\n"));
        client.response()
    };
    let new_session = send("x=1");
    let retried = send(new_session.field("set-cookie").unwrap().split_once("; ").unwrap().0);
    assert_eq!([first_count, second_count].map(|count| count.load(Ordering::SeqCst)), [2, 2]);
    assert_eq!(retried.field("set-cookie"), None);
}

#[test]
fn sticky_cookie_pins_a_client_to_one_service_of_a_split() {
    let [old, new] = ["old", "new"].map(named_upstream);
    let gateway = single_worker_gateway(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  old: {{ sticky: {{ cookie: sid }}, endpoints: [{{ address: '{}' }}] }}
  new: {{ sticky: {{ cookie: sid }}, endpoints: [{{ address: '{}' }}] }}
routes: [{{ name: all, split: [{{ service: old, weight: 1 }}, {{ service: new, weight: 1 }}] }}]",
        old.address, new.address
    )));
    let mut cookies = std::collections::BTreeMap::new();
    let mut client = gateway.client();
    while cookies.len() < 2 {
        let response = client.get("/");
        let cookie = response.field("set-cookie").unwrap().split_once(';').unwrap().0.to_owned();
        cookies.insert(response.text(), cookie);
    }
    for (service, cookie) in &cookies {
        for _ in 0..5 {
            client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nCookie: {cookie}\r\n\r\n"));
            let response = client.response();
            assert_eq!((&response.text(), response.field("set-cookie")), (service, None));
        }
    }
}
