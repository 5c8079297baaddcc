//! Circuit breakers, with endpoints that fail.

use std::{
    sync::{Arc, atomic::Ordering, mpsc},
    time::Duration,
};

use super::fixture::{RESPONSE_503, counting_upstream, document, named_upstream, single_worker_gateway};
use crate::harness::{
    free_address, has_metric,
    upstream::{Gateway, Peer, TIMEOUT, Upstream, eventually, yaml},
};

#[test]
fn every_kind_of_failure_opens_the_breaker() {
    let hanging = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let nobody = Upstream { address: free_address(), connections: Arc::default() };
    for (upstream, status) in [
        (counting_upstream("").0, 502),
        (Upstream::replying("SSH-2.0\r\n\r\n"), 502),
        (hanging, 504),
        (counting_upstream(RESPONSE_503).0, 503),
        (counting_upstream("HTTP/1.1 502 No\r\nContent-Length: 0\r\n\r\n").0, 502),
        (counting_upstream("HTTP/1.1 504 No\r\nContent-Length: 0\r\n\r\n").0, 504),
        (nobody, 502),
    ] {
        let time = if status == 504 { "50ms" } else { "60s" };
        let keys =
            format!("circuit_breaker: {{ failures: 2, open_for: 1h }}, timeouts: {{ request: {time} }}");
        let gateway = Gateway::start(&document(&keys, "", &[&upstream]));
        let statuses: Vec<_> = (0..3).map(|_| gateway.client().get("/").status()).collect();
        assert_eq!(statuses, [status, status, 503]);
        let metrics = gateway.metrics();
        assert!(has_metric(&metrics, "reason=\"breaker_open\"} 1"), "{metrics}");
        let state = format!(
            "gogate_circuit_breaker_state{{service=\"service\",endpoint=\"{}\"}} 2",
            upstream.address
        );
        assert!(has_metric(&metrics, &state), "{metrics}");
    }
    // An application error (500) does not count as a breaker failure.
    let fine = counting_upstream("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n").0;
    let gateway = Gateway::start(&document("circuit_breaker: { failures: 1 }", "", &[&fine]));
    let mut client = gateway.client();
    assert_eq!([client.get("/").status(), client.get("/").status()], [500, 500]);
}

#[test]
fn failures_that_are_a_window_apart_do_not_open_the_breaker() {
    const REQUESTS: usize = 3;
    let arrived = |window: &str| {
        let (upstream, count) = counting_upstream(RESPONSE_503);
        let keys = format!("circuit_breaker: {{ failures: 2, window: {window}, open_for: 1h }}");
        let gateway = Gateway::start(&document(&keys, "", &[&upstream]));
        let mut client = gateway.client();
        for _ in 0..REQUESTS {
            assert_eq!(client.get("/").status(), 503);
            // Wait until the failure has left the 20 ms window. Sleeping longer is harmless.
            std::thread::sleep(Duration::from_millis(50));
        }
        count.load(Ordering::SeqCst)
    };
    assert_eq!(arrived("20ms"), REQUESTS, "each failure is forgotten by the next");
    assert_eq!(arrived("1h"), 2);
}

#[test]
fn a_half_open_breaker_lets_one_request_through_at_a_time() {
    const CLIENTS: usize = 12;
    let (arrived_tx, arrivals) = mpsc::channel::<mpsc::Sender<&'static str>>();
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            let (reply_tx, reply_rx) = mpsc::channel();
            arrived_tx.send(reply_tx).unwrap();
            match reply_rx.recv() {
                Ok(response) => peer.send(response),
                Err(_) => return,
            }
        }
    });
    let keys = "circuit_breaker: { failures: 1, open_for: 1ms, successes: 2 }";
    let gateway = Gateway::start(&document(keys, "", &[&upstream]));
    let ask = || {
        let mut client = gateway.client();
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        client
    };
    let mut client = ask();
    arrivals.recv_timeout(TIMEOUT).unwrap().send(RESPONSE_503).unwrap();
    assert_eq!(client.response().status(), 503);
    gateway.await_metric(&format!(
        "gogate_circuit_breaker_state{{service=\"service\",endpoint=\"{}\"}} 1",
        upstream.address
    ));
    // Of many concurrent requests on both workers, one reaches the endpoint and the others are rejected.
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| ask()).collect();
    let probe = arrivals.recv_timeout(TIMEOUT).unwrap();
    let refused = |clients: &mut Vec<Peer>| {
        eventually("all but one are refused", || {
            clients.retain_mut(|client| !client.has_input() || client.response().status() != 503);
            if clients.len() > 1 { Err(format!("{} are let through", clients.len())) } else { Ok(()) }
        });
        std::mem::take(clients)
    };
    let mut left = refused(&mut clients);
    assert_eq!(left.len(), 1, "requests that were let through");
    assert!(arrivals.try_recv().is_err());
    // A half-open breaker admits one trial request. If that request's client disconnects, the breaker admits
    // the next request.
    left.clear();
    let mut next = eventually("the trial slot is free", || {
        let client = ask();
        let probe = eventually("it arrives or is refused", || match arrivals.try_recv() {
            Ok(probe) => Ok(Some(probe)),
            Err(_) if client.has_input() => Ok(None),
            Err(error) => Err(error.to_string()),
        });
        probe.map(|probe| (client, probe)).ok_or_else(|| "it is refused".to_owned())
    });
    drop(probe);
    next.1.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
    assert_eq!(next.0.response().status(), 200);
    // Closing the breaker takes two successes, so it still admits one request at a time.
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| ask()).collect();
    let second = arrivals.recv_timeout(TIMEOUT).unwrap();
    let mut left = refused(&mut clients);
    assert_eq!(left.len(), 1);
    second.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
    assert_eq!(left[0].response().status(), 200);
    let _open: Vec<_> = (0..CLIENTS).map(|_| ask()).collect();
    // Hold the senders, because dropping one closes its connection, which would reopen the breaker.
    let _pending: Vec<_> = (0..CLIENTS).map(|_| arrivals.recv_timeout(TIMEOUT).unwrap()).collect();
}

#[test]
fn requests_go_to_endpoints_whose_breakers_are_closed() {
    let ((bad, count), good) = (counting_upstream(""), named_upstream("good"));
    let keys = "circuit_breaker: { failures: 2, open_for: 1h }";
    let gateway = single_worker_gateway(&document(keys, "", &[&bad, &good]));
    let mut client = gateway.client();
    let statuses: Vec<_> = (0..12).map(|_| client.get("/").status()).collect();
    assert_eq!(statuses.iter().filter(|status| **status == 502).count(), 2, "{statuses:?}");
    assert_eq!(count.load(Ordering::SeqCst), 2);
}

#[test]
fn a_stream_goes_to_an_endpoint_whose_breaker_is_closed() {
    let good = Upstream::start(|mut peer| {
        peer.send("hello");
        peer.is_closed();
    });
    let nobody = free_address();
    let gateway = single_worker_gateway(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, service: s }} }}
services: {{ s: {{ circuit_breaker: {{ failures: 1, open_for: 1h }}, endpoints: [{{ address: '{nobody}' }}, {{ address: '{}' }}] }} }}",
        good.address
    )));
    for _ in 0..8 {
        let mut greeting = [0; 5];
        std::io::Read::read_exact(&mut gateway.client().0, &mut greeting).unwrap();
        assert_eq!(&greeting, b"hello");
    }
    let metrics = gateway.metrics();
    assert!(
        has_metric(&metrics, "gogate_retries_total{reason=\"connect\",service=\"s\"} 1")
            || has_metric(&metrics, "gogate_retries_total{service=\"s\",reason=\"connect\"} 1"),
        "{metrics}"
    );
    assert!(has_metric(
        &metrics,
        &format!("gogate_circuit_breaker_state{{service=\"s\",endpoint=\"{nobody}\"}} 2")
    ));
}

#[test]
fn the_retries_of_one_request_count_once_for_the_breaker() {
    let (upstream, count) = counting_upstream(RESPONSE_503);
    let retries = "retries: { attempts: 2, on: ['503'], backoff: 0ms }";
    let gateway =
        Gateway::start(&document("circuit_breaker: { failures: 3, open_for: 1h }", retries, &[&upstream]));
    let mut client = gateway.client();
    for request in 1..=2 {
        assert_eq!(client.get("/").status(), 503);
        assert_eq!(count.load(Ordering::SeqCst), 3 * request);
    }
}
