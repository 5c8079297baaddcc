//! Tests the conditions for retrying a request, and the limits on attempts, time and the retry budget.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::fixture::{
    RESPONSE_503, counting_upstream, document, get_response_bodies, named_upstream, single_worker_gateway,
};
use crate::harness::upstream::{Gateway, Upstream, eventually};

#[test]
fn configured_failures_are_retried_on_another_endpoint() {
    for (response, on) in [
        (RESPONSE_503, "'503'"),
        ("", "reset"),
        ("HTTP/1.1 502 No\r\nContent-Length: 9\r\n\r\nnot today", "502"),
    ] {
        let ((bad, count), good) = (counting_upstream(response), named_upstream("good"));
        let route = format!("retries: {{ attempts: 2, on: [connect, {on}], backoff: 1ms }}");
        let gateway = single_worker_gateway(&document("", &route, &[&bad, &good]));
        assert_eq!(get_response_bodies(&mut gateway.client(), 6), ["good"; 6], "{on}");
        assert_eq!(count.load(Ordering::SeqCst), 3, "{on}: every other request met it first");
        let reason = on.trim_matches('\'');
        gateway.await_metric(&format!("gogate_retries_total{{service=\"service\",reason=\"{reason}\"}} 3"));
        // A failure that is not listed in `on` is returned to the client.
        let gateway =
            single_worker_gateway(&document("", "retries: { on: [connect, '504'] }", &[&bad, &good]));
        let mut client = gateway.client();
        let good = (0..4).filter(|_| client.get("/").status() == 200).count();
        assert_eq!(good, 2, "{on}");
    }
}

#[test]
fn a_request_is_sent_as_often_as_its_attempts_allow() {
    let (bad, count) = counting_upstream(RESPONSE_503);
    let gateway =
        single_worker_gateway(&document("", "retries: { attempts: 3, on: ['503'], backoff: 1ms }", &[&bad]));
    let mut client = gateway.client();
    assert_eq!(client.get("/").status(), 503, "the endpoint's own response is passed on in the end");
    assert_eq!(count.load(Ordering::SeqCst), 4);
    // A retried request has each of the original headers exactly once.
    let upstream = {
        let turn = AtomicUsize::new(0);
        Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                if turn.fetch_add(1, Ordering::SeqCst) < 2 {
                    return;
                }
                let text = format!("{:?}", request.fields);
                peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len()));
            }
        })
    };
    let gateway = single_worker_gateway(&document(
        "",
        "retries: { attempts: 2, on: [reset], backoff: 1ms }",
        &[&upstream],
    ));
    let mut client = gateway.client();
    client.send("GET /x HTTP/1.1\r\nHost: a\r\nX-Twice: 1\r\nX-Twice: 2\r\n\r\n");
    let seen = client.response().text();
    for field in ["(\"x-twice\", \"1\")", "(\"x-twice\", \"2\")", "(\"host\", \"a\")"] {
        assert_eq!(seen.matches(field).count(), 1, "{field} in {seen}");
    }
}

#[test]
fn unrepeatable_request_is_not_retried_once_sent() {
    for response in [RESPONSE_503, ""] {
        let ((bad, count), route) = (
            counting_upstream(response),
            "retries: { attempts: 5, on: [connect, reset, timeout, 502, 503, 504], backoff: 1ms }",
        );
        let gateway = single_worker_gateway(&document("", route, &[&bad]));
        let mut sent = 0;
        for request in [
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n",
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
            "PATCH / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
            // PUT is idempotent, but the body has been streamed and cannot be replayed.
            "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
            "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        ] {
            let mut client = gateway.client();
            client.send(request);
            assert!(client.response().status() >= 502);
            sent += 1;
            assert_eq!(count.load(Ordering::SeqCst), sent, "{request:?} was sent again");
        }
        gateway.client().get("/");
        assert_eq!(count.load(Ordering::SeqCst), sent + 6);
    }
    // A request that was never sent may be retried regardless of its method.
    let good = named_upstream("good");
    let nobody = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Upstream { address: listener.local_addr().unwrap(), connections: Arc::default() }
    };
    let gateway =
        single_worker_gateway(&document("", "retries: { on: [connect], backoff: 1ms }", &[&nobody, &good]));
    let mut client = gateway.client();
    for _ in 0..4 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
        assert_eq!(client.response().text(), "good");
    }
}

#[test]
fn retries_stay_within_the_route_timeout() {
    const ATTEMPTS: usize = 10;
    let tries = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tries);
    let hanging = Upstream::start(move |mut peer| {
        peer.request();
        counted.fetch_add(1, Ordering::SeqCst);
        peer.is_closed();
    });
    let good = named_upstream("good");
    let keys = "timeouts: { request: 2s }";
    let route = "timeout: 60s, retries: { on: [timeout], backoff: 1ms }";
    let gateway = single_worker_gateway(&document(keys, route, &[&hanging, &good]));
    assert_eq!(get_response_bodies(&mut gateway.client(), 4), ["good"; 4]);
    gateway.await_metric("gogate_retries_total{service=\"service\",reason=\"timeout\"} 2");
    let route = format!("timeout: 300ms, retries: {{ attempts: {ATTEMPTS}, on: [timeout], backoff: 1ms }}");
    let gateway = single_worker_gateway(&document("timeouts: { request: 80ms }", &route, &[&hanging]));
    tries.store(0, Ordering::SeqCst);
    assert_eq!(gateway.client().get("/").status(), 504);
    let tries = eventually("it was tried", || match tries.load(Ordering::SeqCst) {
        0 => Err("not yet".to_owned()),
        tries => Ok(tries),
    });
    assert!(tries <= 4, "{tries} tries of 80 ms in 300 ms");
}

#[test]
fn a_budget_bounds_the_retries_of_a_service_that_is_down() {
    const REQUESTS: usize = 200;
    let (bad, count) = counting_upstream(RESPONSE_503);
    let route = "retries: { attempts: 10, on: ['503'], backoff: 0ms, budget_percent: 10 }";
    let gateway = single_worker_gateway(&document("", route, &[&bad]));
    let mut client = gateway.client();
    for _ in 0..REQUESTS {
        assert_eq!(client.get("/").status(), 503);
    }
    let retried = count.load(Ordering::SeqCst) - REQUESTS;
    // The budget allows 100 retries (10 per second over 10 s) plus 10 % of the requests. On a slow machine,
    // old retries may leave the window.
    assert!((100..=160).contains(&retried), "{retried} retries of {REQUESTS} requests");
}

#[test]
fn a_connection_is_not_reused_after_a_500() {
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n");
        // The endpoint closes the connection just when the next request arrives.
        peer.request();
    });
    let gateway = Gateway::start(&document("", "", &[&upstream]));
    let mut client = gateway.client();
    for _ in 0..2 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
        assert_eq!(client.response().status(), 500);
    }
}
