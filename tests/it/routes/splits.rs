//! Tests the policies and statuses of a split's shares, weighted TCP listeners, several mirrors, and retried statuses.

use std::sync::atomic::{AtomicBool, Ordering};

use gogate::config::{check, references::SecretDestinations};

use super::routing::recording_upstream;
use crate::harness::upstream::{Gateway, TIMEOUT, Upstream, yaml};

const WEB: &str = "listeners: { web: { address: '127.0.0.1:0' } }";

#[test]
fn each_share_has_its_own_headers_or_status() {
    let gateway = Gateway::start(&yaml(&format!("{WEB}
services: {{ s: {{ endpoints: ['{}'] }} }}
policies:
  cache: {{ cache: {{ ttl: 1h }} }}
  blue: {{ request_headers: {{ set: {{ Host: blue.test }} }}, response_headers: {{ add: {{ X-Share: blue }} }} }}
routes:
  - name: all
    policies: [cache]
    split: [{{ service: s, weight: 1, policies: [blue] }}, {{ service: s, weight: 1 }}, {{ status: 500, weight: 1 }}]", Upstream::echo().address)));
    let mut client = gateway.client();
    for expected in [(200, true, Some("blue")), (200, false, None), (500, false, None)].repeat(2) {
        let response = client.get("/");
        assert_eq!(
            (response.status(), response.text().contains("host: blue.test"), response.field("x-share")),
            expected
        );
    }
}

#[test]
fn a_share_accepts_only_declared_header_policies() {
    for (policy, expected) in
        [("office", "`office` has `ip_allow`, but a share"), ("other", "there is no policy")]
    {
        let text = format!(
            "services: {{ s: {{}} }}
policies: {{ office: {{ ip_allow: [127.0.0.1] }} }}
routes: [{{ name: all, split: [{{ service: s, weight: 1, policies: [{policy}] }}] }}]"
        );
        assert!(check::document(&text).unwrap_err()[0].problem.starts_with(expected), "{policy}");
    }
}

#[test]
fn moving_a_secret_to_another_share_changes_its_destination() {
    let texts = [("a", "b"), ("b", "a")].map(|(with, without)| format!("services: {{ a: {{}}, b: {{}} }}
policies: {{ key: {{ request_headers: {{ set: {{ x-key: '${{secret:key}}' }} }} }} }}
routes: [{{ name: all, split: [{{ service: {with}, weight: 1, policies: [key] }}, {{ service: {without}, weight: 1 }}] }}]"));
    let documents = texts.each_ref().map(|text| yaml(text));
    let [old, new] = [0, 1].map(|index| SecretDestinations::new(&texts[index], &documents[index]));
    assert!(new.redirected_since(&old).is_some() && old.redirected_since(&old).is_none());
}

#[test]
fn every_mirror_receives_the_body_without_the_headers_of_a_share() {
    let [(a, at_a), (b, at_b)] = ["HTTP/1.1 204 No Content\r\n\r\n"; 2].map(recording_upstream);
    let gateway = Gateway::start(&yaml(&format!(
        "{WEB}
services: {{ s: {{ endpoints: ['{}'] }}, a: {{ endpoints: ['{a}'] }}, b: {{ endpoints: ['{b}'] }} }}
policies: {{ mark: {{ request_headers: {{ set: {{ x-mark: s }} }} }} }}
routes:
  - name: all
    split: [{{ service: s, weight: 1, policies: [mark] }}]
    mirrors: [{{ service: a }}, {{ service: b, credentials: true }}]",
        Upstream::echo().address
    )));
    let mut client = gateway.client();
    client.send("PUT / HTTP/1.1\r\nHost: h\r\nCookie: c=1\r\nContent-Length: 4\r\n\r\nbody");
    assert!(client.response().text().contains("x-mark: s"));
    for (copies, cookie) in [(at_a, None), (at_b, Some("c=1"))] {
        let copy = copies.recv_timeout(TIMEOUT).unwrap();
        assert_eq!((&*copy.text(), copy.field("cookie"), copy.field("x-mark")), ("body", cookie, None));
    }
}

#[test]
fn a_tcp_listener_splits_connections_and_closes_the_share_without_a_service() {
    let document = yaml(&format!("services: {{ s: {{ endpoints: ['{}'] }} }}
listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, split: [{{ service: s, weight: 2 }}, {{ weight: 1 }}] }} }}", Upstream::echo().address));
    let gateway = Gateway::start(&document);
    for is_served in [true, false, true].repeat(2) {
        let mut client = gateway.client();
        assert!(if is_served { client.get("/").status() == 200 } else { client.is_closed() });
        gateway.publish(&document);
    }
}

#[test]
fn an_error_status_is_retried_only_if_it_is_listed() {
    for (first, expected) in [(500, 200), (429, 200), (400, 400), (529, 529)] {
        let has_failed = AtomicBool::new(false);
        let endpoint = Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                let status = if has_failed.swap(true, Ordering::Relaxed) { 200 } else { first };
                peer.send(&format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n"));
            }
        });
        let gateway = Gateway::start(&yaml(&format!(
            "{WEB}
services: {{ s: {{ endpoints: ['{}'] }} }}
routes: [{{ name: all, service: s, retries: {{ on: ['500', 429] }} }}]",
            endpoint.address
        )));
        assert_eq!(gateway.client().get("/").status(), expected);
    }
}
