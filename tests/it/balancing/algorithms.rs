//! Tests the load-balancing algorithms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use crate::harness::upstream::{Gateway, Peer, TIMEOUT, Upstream, yaml};

/// Starts an upstream that responds to every request with `name`.
fn named_upstream(name: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}", name.len()));
        }
    })
}

/// Returns a document with one service that has the settings in `keys` and the given weighted endpoints.
fn weighted_service_document(
    keys: &str,
    endpoints: &[(&Upstream, u32)],
) -> gogate::config::document::Document {
    let endpoints: Vec<String> = endpoints
        .iter()
        .map(|(upstream, weight)| format!("{{ address: '{}', weight: {weight} }}", upstream.address))
        .collect();
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ {keys}, endpoints: [{}] }} }}
routes: [{{ name: all, service: service }}]",
        endpoints.join(", ")
    ))
}

fn responder_names(client: &mut Peer, requests: usize) -> String {
    (0..requests).map(|_| client.get("/").text()).collect()
}

#[test]
fn weighted_round_robin_order_matches_nginx() {
    let [a, b, c] = ["a", "b", "c"].map(named_upstream);
    let endpoints = [(&a, 5), (&b, 1), (&c, 1)];
    let gateway = Gateway::start_with(
        1,
        Duration::ZERO,
        &weighted_service_document("balance: weighted_round_robin", &endpoints),
    );
    assert_eq!(responder_names(&mut gateway.client(), 14), "aabacaaaabacaa");
    let gateway = Gateway::start_with(
        1,
        Duration::ZERO,
        &weighted_service_document("balance: round_robin", &endpoints),
    );
    assert_eq!(responder_names(&mut gateway.client(), 7), "abcabca", "round_robin does not look at weights");
}

#[test]
fn least_connections_picks_the_lowest_load_per_weight() {
    let (arrived, arrivals) = mpsc::channel();
    let holding = |name: &'static str| {
        let arrived = arrived.clone();
        Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                arrived.send(name).unwrap();
                if request.start.contains("/hold") {
                    std::thread::park_timeout(TIMEOUT);
                }
                peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        })
    };
    let (a, b) = (holding("a"), holding("b"));
    let document = weighted_service_document("balance: least_connections", &[(&a, 2), (&b, 1)]);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let mut held = Vec::new();
    let mut hold = || {
        let mut client = gateway.client();
        client.send("GET /hold HTTP/1.1\r\nHost: a\r\n\r\n");
        held.push(client);
        arrivals.recv_timeout(TIMEOUT).unwrap()
    };
    let mut first_six: Vec<_> = (0..6).map(|_| hold()).collect();
    first_six.sort_unstable();
    assert_eq!(first_six, ["a", "a", "a", "a", "b", "b"]);
    // After a request is cancelled, its endpoint has the lowest load and is picked repeatedly.
    let gone = first_six.len() - 1;
    drop(held.remove(gone));
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 5");
    let mut client = gateway.client();
    client.get("/");
    let next = arrivals.recv_timeout(TIMEOUT).unwrap();
    client.get("/");
    assert_eq!(arrivals.recv_timeout(TIMEOUT).unwrap(), next);
}

#[test]
fn the_slow_endpoint_gets_no_requests_with_peak_ewma() {
    let (arrived, arrivals) = mpsc::channel();
    let held = Arc::new(Mutex::new(()));
    let [slow, fast] = ["slow", "fast"].map(|name| {
        let (arrived, held) = (arrived.clone(), Arc::clone(&held));
        Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                arrived.send(name).unwrap();
                if name == "slow" {
                    drop(held.lock());
                }
                peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n{name}"));
            }
        })
    });
    let gateway = Gateway::start_with(
        1,
        Duration::ZERO,
        &weighted_service_document("balance: peak_ewma", &[(&slow, 1), (&fast, 1)]),
    );
    let closed = held.lock().unwrap();
    let mut first = gateway.client();
    loop {
        first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        if arrivals.recv_timeout(TIMEOUT).unwrap() == "slow" {
            break;
        }
        first.response();
    }
    let mut client = gateway.client();
    assert_eq!(responder_names(&mut client, 200), "fast".repeat(200), "the other one has not responded yet");
    drop(closed);
    assert_eq!(first.response().text(), "slow");
    assert_eq!(responder_names(&mut client, 20), "fast".repeat(20), "it took as long as 200 requests");
}

#[test]
fn random_follows_the_weights() {
    let [a, b] = ["a", "b"].map(named_upstream);
    let gateway = Gateway::start(&weighted_service_document("balance: random", &[(&a, 9), (&b, 1)]));
    let responses = responder_names(&mut gateway.client(), 1000);
    let b = responses.matches('b').count();
    assert!((50..150).contains(&b), "{b} of 1000 with a tenth of the weight");
}

#[test]
fn consistent_hash_picks_the_same_endpoint_on_every_worker_and_node() {
    let upstreams = ["a", "b", "c", "d", "e"].map(named_upstream);
    let endpoints: Vec<_> = upstreams.iter().map(|upstream| (upstream, 1)).collect();
    let send = |gateway: &Gateway, head: &str| {
        let mut client = gateway.client();
        client.send(&format!("GET {head}\r\n\r\n"));
        client.response().text()
    };
    for (hash_on, request) in [
        ("header:X-User", (|key| format!("/ HTTP/1.1\r\nHost: a\r\nX-User: {key}")) as fn(usize) -> String),
        ("cookie:sid", |key| format!("/ HTTP/1.1\r\nHost: a\r\nCookie: x=1; sid={key}; y=2")),
        ("path", |key| format!("/{key}?q=1 HTTP/1.1\r\nHost: a")),
    ] {
        let keys = format!("balance: consistent_hash, hash_on: '{hash_on}'");
        let [one, other] = [(), ()].map(|()| Gateway::start(&weighted_service_document(&keys, &endpoints)));
        let mut owners = BTreeMap::new();
        for key in 0..100 {
            let owner = send(&one, &request(key));
            assert_eq!(send(&one, &request(key)), owner, "{hash_on} {key}");
            assert_eq!(send(&other, &request(key)), owner, "{hash_on} {key}: the other node");
            owners.insert(key, owner);
        }
        let all: BTreeSet<_> = owners.values().collect();
        assert_eq!(all.len(), 5, "{hash_on}: {owners:?}");
        // Removing an endpoint remaps only the keys that it owned.
        one.publish(&weighted_service_document(&keys, &endpoints[..4]));
        for (key, owner) in &owners {
            let now = send(&one, &request(*key));
            assert!(now != "e" && (now == *owner || owner == "e"), "{hash_on} {key}: {owner} {now}");
        }
    }
    let gateway = Gateway::start(&weighted_service_document(
        "balance: consistent_hash, hash_on: client_ip",
        &endpoints,
    ));
    let first = gateway.client().get("/").text();
    assert!((0..20).all(|_| gateway.client().get("/").text() == first));
}

#[test]
fn consistent_hash_falls_back_to_round_robin_without_a_key() {
    let upstreams = ["a", "b", "c"].map(named_upstream);
    let endpoints: Vec<_> = upstreams.iter().map(|upstream| (upstream, 1)).collect();
    for hash_on in ["header:X-User", "cookie:sid"] {
        let keys = format!("balance: consistent_hash, hash_on: '{hash_on}'");
        let gateway = Gateway::start_with(1, Duration::ZERO, &weighted_service_document(&keys, &endpoints));
        assert_eq!(responder_names(&mut gateway.client(), 6), "abcabc", "{hash_on}");
    }
}

#[test]
fn reload_preserves_in_flight_counts() {
    let (arrived, arrivals) = mpsc::channel();
    let holding = |name: &'static str| {
        let arrived = arrived.clone();
        Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                arrived.send(name).unwrap();
                std::thread::park_timeout(TIMEOUT);
            }
        })
    };
    let (a, b, c) = (holding("a"), holding("b"), holding("c"));
    let keys = "balance: least_connections";
    let gateway = Gateway::start_with(1, Duration::ZERO, &weighted_service_document(keys, &[(&a, 1)]));
    let mut held = Vec::new();
    let mut hold = || {
        let mut client = gateway.client();
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        held.push(client);
        arrivals.recv_timeout(TIMEOUT).unwrap()
    };
    assert_eq!([hold(), hold()], ["a", "a"]);
    gateway.publish(&weighted_service_document(keys, &[(&a, 1), (&b, 1)]));
    assert_eq!([hold(), hold()], ["b", "b"], "a still has its two");
    gateway.publish(&weighted_service_document(keys, &[(&c, 1), (&a, 1), (&b, 1)]));
    assert_eq!([hold(), hold()], ["c", "c"]);
    gateway.publish(&weighted_service_document("balance: round_robin", &[(&c, 1), (&a, 1), (&b, 1)]));
    gateway.publish(&weighted_service_document(keys, &[(&b, 1), (&c, 1)]));
    // Cancel two requests to the removed endpoint `a` and one to `b`. The in-flight count of `b` must drop.
    held.drain(0..3);
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 3");
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(arrivals.recv_timeout(TIMEOUT).unwrap(), "b", "b has one and c has two");
}
