//! Ejection, circuit breakers, retries, sticky sessions and slow start, with endpoints that misbehave.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    time::Duration,
};

use crate::harness::{
    free_address, has_metric,
    upstream::{Gateway, Peer, TIMEOUT, Upstream, eventually, yaml},
};

/// Starts an upstream that responds to every request with `name`.
fn named_upstream(name: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}", name.len()));
        }
    })
}

/// Starts an upstream that counts requests and sends `response`, or closes the connection if `response` is
/// empty.
fn counting_upstream(response: &'static str) -> (Upstream, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            counted.fetch_add(1, Ordering::SeqCst);
            if response.is_empty() {
                return;
            }
            peer.send(response);
        }
    });
    (upstream, count)
}

const RESPONSE_503: &str = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";

fn document(service: &str, route: &str, endpoints: &[&Upstream]) -> gogate::config::document::Document {
    let endpoints: Vec<_> =
        endpoints.iter().map(|upstream| format!("{{ address: '{}' }}", upstream.address)).collect();
    let (service, route) = (service.trim_end_matches(", "), route.trim_end_matches(", "));
    let comma = |keys: &str| if keys.is_empty() { String::new() } else { format!("{keys}, ") };
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ {}endpoints: [{}] }} }}
routes: [{{ {}name: all, service: service }}]",
        comma(service),
        endpoints.join(", "),
        comma(route)
    ))
}

fn single_worker_gateway(document: &gogate::config::document::Document) -> Gateway {
    Gateway::start_with(1, Duration::ZERO, document)
}

fn get_response_bodies(client: &mut Peer, requests: usize) -> Vec<String> {
    (0..requests).map(|_| client.get("/").text()).collect()
}

// === outlier ejection ===

#[test]
fn failing_endpoint_is_ejected_until_the_ejection_time_ends() {
    let ((bad, count), good) = (counting_upstream(RESPONSE_503), named_upstream("good"));
    let outlier = "outlier: { consecutive_errors: 3, eject_for: 2s }";
    let gateway = Gateway::start(&document(outlier, "", &[&bad, &good]));
    let mut client = gateway.client();
    let ejected = format!("gogate_backend_health{{service=\"service\",endpoint=\"{}\"}} 0", bad.address);
    eventually("it is ejected", || {
        client.get("/");
        if gateway.metrics().contains(&ejected) { Ok(()) } else { Err(String::new()) }
    });
    assert_eq!(count.load(Ordering::SeqCst), 3, "errors in a row that it took");
    // The endpoint gets no requests while it is ejected, and gets them again afterwards.
    eventually("it has returned", || {
        let response = client.get("/");
        if response.status() == 503 { Ok(()) } else { Err(response.text()) }
    });
    assert_eq!(count.load(Ordering::SeqCst), 4);
}

#[test]
fn no_more_endpoints_are_ejected_than_the_cap_allows() {
    let bad: Vec<_> = (0..4).map(|_| counting_upstream(RESPONSE_503).0).collect();
    let endpoints: Vec<_> = bad.iter().collect();
    let outlier = "outlier: { consecutive_errors: 1, eject_for: 1h, max_ejected_percent: 50 }";
    let gateway = Gateway::start(&document(outlier, "", &endpoints));
    let mut clients = [(); 4].map(|()| gateway.client());
    for _ in 0..10 {
        for client in &mut clients {
            assert_eq!(client.get("/").status(), 503);
        }
    }
    let out = gateway
        .metrics()
        .lines()
        .filter(|line| line.starts_with("gogate_backend_health") && line.ends_with(" 0"))
        .count();
    assert_eq!(out, 2);
    let alone = Gateway::start(&document("outlier: { consecutive_errors: 1 }", "", &endpoints[..1]));
    let mut client = alone.client();
    for _ in 0..5 {
        let response = client.get("/");
        assert_eq!(
            (response.status(), response.field("proxy-status")),
            (503, None),
            "the only one is never ejected"
        );
    }
}

// === circuit breaker ===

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

// === backoff for dead or hanging endpoints ===

#[test]
fn dead_endpoints_are_skipped_without_failing_posts() {
    // A socket that is bound but not listening refuses connections and reserves its port.
    let closed = [(); 2].map(|()| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket
    });
    let dead = closed.each_ref().map(|socket| Upstream {
        address: socket.local_addr().unwrap().as_socket().unwrap(),
        connections: Arc::default(),
    });
    let good = named_upstream("good");
    let gateway = single_worker_gateway(&document("", "", &[&dead[0], &dead[1], &good]));
    let mut client = gateway.client();
    for _ in 0..30 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
        assert_eq!(client.response().text(), "good");
    }
    let metrics = gateway.metrics();
    assert!(
        has_metric(&metrics, "gogate_retries_total{service=\"service\",reason=\"connect\"} 2"),
        "{metrics}"
    );
    // If all endpoints are in backoff, they are tried anyway.
    let gateway = single_worker_gateway(&document("", "", &[&dead[0], &dead[1]]));
    let mut client = gateway.client();
    assert_eq!([client.get("/").status(), client.get("/").status()], [502, 502]);
}

#[test]
fn connect_failures_do_not_consume_grpc_retry_attempts() {
    let (dead, good) = ([free_address(), free_address()], named_upstream("good"));
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ s: {{ endpoints: ['{}', '{}', {{ address: '{}', priority: 1 }}] }} }}
routes: [{{ name: all, service: s, retries: {{ attempts: 1, on: ['grpc:unavailable'] }} }}]",
        dead[0], dead[1], good.address
    );
    let gateway = single_worker_gateway(&gogate::config::check::document(&text).unwrap());
    let mut client = gateway.client();
    client.send(
        "POST /a.B/C HTTP/1.1\r\nHost: a\r\nContent-Type: application/grpc\r\nContent-Length: 0\r\n\r\n",
    );
    assert_eq!(client.response().text(), "good");
}

#[test]
fn hanging_endpoint_is_skipped_while_others_respond() {
    let hanging = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let good = named_upstream("good");
    let gateway = single_worker_gateway(&document("", "", &[&hanging, &good]));
    let client = || {
        let client = gateway.client();
        client.0.get_ref().set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        client
    };
    let _waiting = eventually("it has a request", || {
        let mut waiting = client();
        match waiting.get("/").text() {
            text if text.is_empty() => Ok(waiting),
            text => Err(text),
        }
    });
    eventually("it is passed over", || {
        let mut client = client();
        match (0..6).take_while(|_| client.get("/").text() == "good").count() {
            6 => Ok(()),
            good => Err(format!("{good} of 6")),
        }
    });
}

// === retries ===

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

// === sticky sessions ===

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

// === slow start ===

#[test]
fn a_new_endpoint_gets_a_small_share_at_first() {
    let (old, new) = (named_upstream("old"), named_upstream("new"));
    for balance in ["round_robin", "weighted_round_robin"] {
        let keys = format!("balance: {balance}, slow_start: 24h");
        let gateway = single_worker_gateway(&document(&keys, "", &[&old]));
        gateway.publish(&document(&keys, "", &[&old, &new]));
        let responses = get_response_bodies(&mut gateway.client(), 110);
        let share = responses.iter().filter(|response| *response == "new").count();
        assert!((9..=11).contains(&share), "{balance}: {share} of 110 with a tenth of the weight");
        // Slow start does not apply to the service's initial endpoints.
        let gateway = single_worker_gateway(&document(&keys, "", &[&old, &new]));
        let responses = get_response_bodies(&mut gateway.client(), 10);
        assert_eq!(responses.iter().filter(|response| *response == "new").count(), 5, "{balance}");
    }
    let keys = "slow_start: 1ms";
    let gateway = single_worker_gateway(&document(keys, "", &[&old]));
    gateway.publish(&document(keys, "", &[&old, &new]));
    let mut client = gateway.client();
    eventually("its full share", || {
        let responses = get_response_bodies(&mut client, 10);
        let share = responses.iter().filter(|response| *response == "new").count();
        if share == 5 { Ok(()) } else { Err(share.to_string()) }
    });
}

// === endpoint priorities ===

#[test]
fn backup_endpoint_gets_traffic_only_below_min_healthy_percent() {
    let nobody = || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Upstream { address: listener.local_addr().unwrap(), connections: Arc::default() }
    };
    let (first, backup, dead) = (named_upstream("first"), named_upstream("backup"), [nobody(), nobody()]);
    let document = |dead: &[Upstream]| {
        let dead: String = dead.iter().map(|dead| format!("'{}', ", dead.address)).collect();
        yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  service:
    endpoints: [{dead}'{}', {{ address: '{}', priority: 1 }}]
    min_healthy_percent: 40
    outlier: {{ consecutive_errors: 1, eject_for: 1h, max_ejected_percent: 100 }}
routes: [{{ name: all, service: service, retries: {{ attempts: 3, on: [connect], backoff: 1ms, budget_percent: 100 }} }}]",
            first.address, backup.address
        ))
    };
    let gateway = single_worker_gateway(&document(&[]));
    assert!(get_response_bodies(&mut gateway.client(), 6).iter().all(|text| text == "first"));
    // Two of the three primary endpoints are ejected after their first failure.
    let gateway = single_worker_gateway(&document(&dead));
    let mut client = gateway.client();
    eventually("both are ejected", || {
        let metrics = gateway.metrics();
        let health = metrics.lines().filter(|line| line.starts_with("gogate_backend_health"));
        if health.filter(|line| line.ends_with(" 0")).count() == 2 {
            return Ok(());
        }
        Err(get_response_bodies(&mut client, 1).remove(0))
    });
    let texts = get_response_bodies(&mut client, 6);
    assert_eq!(texts.iter().filter(|text| *text == "backup").count(), 3, "{texts:?}");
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

/// Sends requests whose clients give up until `other` responds. `{first}` and `{other}` in `service` stand for the addresses.
fn assert_failover_with_impatient_clients(first: SocketAddr, service: &str) {
    let other = named_upstream("other");
    let service =
        service.replace("{first}", &first.to_string()).replace("{other}", &other.address.to_string());
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ {service}, timeouts: {{ connect: 1h, request: 1h }} }} }}
routes: [{{ name: all, service: api }}]"
    )));
    eventually("the other endpoint responds", || {
        let mut client = std::net::TcpStream::connect(gateway.address()).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(800))).unwrap();
        std::io::Write::write_all(&mut client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        client.peek(&mut [0]).map(drop).map_err(|error| error.to_string())
    });
}

const WITH_BACKUP: &str = "endpoints: ['{first}', { address: '{other}', priority: 1 }]";

#[test]
fn a_backup_takes_over_from_a_frozen_primary_whose_clients_give_up() {
    let frozen = Upstream::start(|mut peer| while peer.request().is_some() {});
    assert_failover_with_impatient_clients(frozen.address, WITH_BACKUP);
}

#[test]
fn a_backup_takes_over_if_clients_give_up_while_the_connection_to_the_primary_is_pending() {
    // The kernel drops the handshakes of a listener whose backlog is full.
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let _queued = std::net::TcpStream::connect(address).unwrap();
    assert_failover_with_impatient_clients(address, WITH_BACKUP);
}

#[test]
fn peak_ewma_avoids_an_endpoint_that_responds_with_errors_at_once() {
    let failing = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let working = named_upstream("working");
    let gateway = Gateway::start(&document("balance: peak_ewma", "", &[&failing, &working]));
    let mut client = gateway.client();
    let is_error = |_: &u32| {
        client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        client.response().status() == 500
    };
    let errors = (0..100).filter(is_error).count();
    assert!((2..10).contains(&errors), "{errors}");
}
