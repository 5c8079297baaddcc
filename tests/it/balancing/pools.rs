//! Tests connection pooling and the handling of misbehaving endpoints.

use std::{
    io::Read,
    net::{Shutdown, TcpListener},
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use gogate::{config::document::Endpoint, proxy::RoutingTable};

use crate::harness::upstream::{Gateway, Peer, TIMEOUT, Upstream, document, service, yaml};

#[test]
fn a_stale_pooled_connection_never_gives_502() {
    // The endpoint closes after a varying number of responses and a varying delay, to provoke races with
    // connection reuse.
    let turns = AtomicUsize::new(0);
    let upstream = Upstream::start(move |mut peer| {
        let turn = turns.fetch_add(1, Ordering::SeqCst);
        for answered in 0.. {
            if peer.request().is_none() {
                return;
            }
            if answered > 0 && answered >= turn % 4 {
                return;
            }
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
            if turn.is_multiple_of(3) && answered >= turn % 5 {
                std::thread::sleep(Duration::from_micros(turn as u64 % 7 * 50));
                return;
            }
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let requests = |gateway: &Gateway| {
        let mut client = gateway.client();
        for n in 0..250 {
            let response = client.get("/");
            assert_eq!(response.status(), 200, "{n}: {response:?}");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| requests(&gateway));
        }
    });
    let metrics = gateway.metrics();
    assert!(metrics.contains("gogate_retries_total{service=\"service\",reason=\"stale\"}"), "{metrics}");
}

#[test]
fn a_post_that_reached_the_endpoint_is_not_sent_again() {
    let posts = std::sync::Arc::new(AtomicUsize::new(0));
    let seen = std::sync::Arc::clone(&posts);
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if request.start.starts_with("POST") {
                seen.fetch_add(1, Ordering::SeqCst);
                return;
            }
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    let mut client = gateway.client();
    assert_eq!(client.get("/").status(), 200);
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
    assert_eq!(client.response().status(), 502);
    assert_eq!(posts.load(Ordering::SeqCst), 1);
}

#[test]
fn a_post_after_a_pause_reuses_a_connection_that_is_known_to_stay_open() {
    for (keep_alive, pauses, expected) in [("Keep-Alive: timeout=60\r\n", 1, 1), ("", 3, 2)] {
        let upstream = Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                peer.send(&format!("HTTP/1.1 204 No Content\r\n{keep_alive}\r\n"));
            }
        });
        let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
        let mut client = gateway.client();
        // The pauses pace the client. The first is the longest, so that a slow machine cannot make a later one look longer.
        for pause_ms in [0, 2_000, 600, 600].into_iter().take(pauses + 1) {
            std::thread::sleep(Duration::from_millis(pause_ms));
            client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc");
            assert_eq!(client.response().status(), 204);
        }
        assert_eq!(upstream.connections.load(Ordering::SeqCst), expected, "{keep_alive}");
    }
}

#[test]
fn refused_connection_fails_over_to_the_next_endpoint() {
    let upstream = Upstream::echo();
    let refusing = {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap()
    };
    let gateway = Gateway::start(&document(&[refusing, upstream.address]));
    let mut client = gateway.client();
    for _ in 0..10 {
        assert_eq!(client.get("/").status(), 200);
    }
    let gateway = Gateway::start(&document(&[refusing]));
    let response = gateway.client().get("/");
    assert_eq!(response.status(), 502);
    assert_eq!(response.field("proxy-status"), Some("gogate; error=connection_refused"));
}

#[test]
fn a_service_without_endpoints_is_503() {
    let gateway = Gateway::start(&document(&[]));
    let response = gateway.client().get("/");
    assert_eq!((response.status(), response.field("retry-after")), (503, Some("1")));
}

#[test]
fn a_response_that_is_not_http_is_502_and_its_connection_not_used_again() {
    for (response, error) in [
        ("SSH-2.0-OpenSSH\r\n\r\n", "http_protocol_error"),
        ("HTTP/1.1 200 OK\r\nno colon\r\n\r\n", "http_protocol_error"),
        ("HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\n\r\n", "http_protocol_error"),
        ("HTTP/1.1 200 O", "connection_terminated"),
        ("", "connection_terminated"),
    ] {
        let upstream = Upstream::replying(response);
        let gateway = Gateway::start(&document(&[upstream.address]));
        let mut client = gateway.client();
        for _ in 0..2 {
            let seen = client.get("/");
            assert_eq!(seen.status(), 502, "{response:?} {seen:?}");
            assert_eq!(seen.field("proxy-status"), Some(&*format!("gogate; error={error}")), "{response:?}");
        }
        assert_eq!(upstream.connections.load(Ordering::SeqCst), 2, "{response:?}");
    }
}

#[test]
fn truncated_response_stays_truncated_for_the_client() {
    for response in [
        "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n",
    ] {
        let upstream = Upstream::replying(response);
        let gateway = Gateway::start(&document(&[upstream.address]));
        let seen = gateway.client().get("/");
        assert!(seen.status() == 200 && !seen.whole, "{seen:?}");
    }
}

#[test]
fn stalled_response_body_hits_the_idle_timeout() {
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf");
        peer.is_closed();
    });
    let mut document = document(&[upstream.address]);
    service(&mut document).timeouts.idle = Duration::from_millis(100);
    let gateway = Gateway::start(&document);
    let seen = gateway.client().get("/");
    assert!(seen.status() == 200 && !seen.whole, "{seen:?}");
}

#[test]
fn early_response_during_an_upload_is_forwarded() {
    const RESPONSE: &str = "HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nno!";
    // The endpoint's action after responding. Closing with unread data resets the connection.
    type AfterResponseAction = fn(&mut Peer);
    let after: [(&str, AfterResponseAction); 4] = [
        ("closes", |_| ()),
        ("takes no more", |_| std::thread::park_timeout(TIMEOUT)),
        ("says it will write no more", |peer| {
            peer.0.get_ref().shutdown(Shutdown::Write).unwrap();
            std::thread::park_timeout(TIMEOUT);
        }),
        ("reads on", |peer| while peer.0.read(&mut [0; 4096]).is_ok_and(|read| read > 0) {}),
    ];
    for (what, after) in after {
        let upstream = Upstream::start(move |mut peer| {
            peer.head();
            peer.send(RESPONSE);
            after(&mut peer);
        });
        let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
        for (sent, turn) in [0, 10, 64 << 10, 8 << 20].into_iter().zip(1..) {
            let mut client = gateway.client();
            let mut sending = Peer::new(client.0.get_ref().try_clone().unwrap());
            let upload = std::thread::spawn(move || {
                sending.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000000\r\n\r\n");
                sending.send(&"x".repeat(sent));
            });
            let response = client.response();
            assert_eq!(
                (response.status(), response.text().as_str()),
                (413, "no!"),
                "{what}, {sent}: {response:?}"
            );
            assert_eq!(response.field("connection"), Some("close"), "{what}, {sent}");
            assert!(client.is_closed(), "{what}, {sent}");
            upload.join().unwrap();
            let opened = upstream.connections.load(Ordering::SeqCst);
            assert_eq!(opened, turn, "{what}, {sent}: the connection is not used again");
        }
    }
}

#[test]
fn a_full_pool_makes_requests_wait_and_then_503() {
    const CLIENTS: usize = 5;
    let (release, held) = std::sync::mpsc::channel();
    let held = std::sync::Mutex::new(held);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\no");
            held.lock().unwrap().recv_timeout(TIMEOUT).unwrap();
            peer.send("k");
        }
    });
    let mut document = document(&[upstream.address]);
    service(&mut document).pool.max_connections = 1;
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| assert_eq!(gateway.client().get("/").text(), "ok"));
        }
        // Hold back all responses until every client has connected.
        gateway.await_metric(&format!("gogate_connections_active{{listener=\"web\"}} {CLIENTS}"));
        (0..CLIENTS).for_each(|_| release.send(()).unwrap());
    });
    assert_eq!(upstream.connections.load(Ordering::SeqCst), 1, "never more than the bound");

    let stuck = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let mut document = crate::harness::upstream::document(&[stuck.address]);
    service(&mut document).pool.max_connections = 1;
    service(&mut document).timeouts.connect = Duration::from_millis(100);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let mut first = gateway.client();
    first.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
    let response = gateway.client().get("/");
    assert_eq!(response.status(), 503, "{response:?}");
    assert_eq!(response.field("proxy-status"), Some("gogate; error=connection_limit_reached"));
}

#[test]
fn idle_connections_are_closed_in_time() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    service(&mut document).pool.idle_timeout = Duration::from_millis(10);
    let gateway = Gateway::start(&document);
    assert_eq!(gateway.client().get("/").status(), 200);
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"idle\"} 0");
}

#[test]
fn pool_exceeds_max_idle_under_load_and_shrinks_later() {
    const CLIENTS: usize = 300;
    const ROUNDS: usize = 6;
    // Respond only once all requests have arrived, so that every round needs one connection per client.
    let all_arrived = Barrier::new(CLIENTS);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            all_arrived.wait();
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let mut document = document(&[upstream.address]);
    service(&mut document).pool.max_idle = 16;
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let mut clients: Vec<Peer> = (0..CLIENTS).map(|_| gateway.client()).collect();
    for _ in 0..ROUNDS {
        for client in &mut clients {
            client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        }
        for client in &mut clients {
            assert_eq!(client.response().text(), "ok");
        }
    }
    let opened = upstream.connections.load(Ordering::SeqCst);
    // Expect about one upstream connection per client, with a margin for a stalled machine. A pool that
    // shrank to `max_idle` after every round would open 1720 connections.
    assert!(opened < 2 * CLIENTS, "{opened} connections for {CLIENTS} clients in {ROUNDS} rounds");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"idle\"} 16");
}

#[test]
fn max_idle_zero_disables_connection_reuse() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ service: {{ endpoints: [{{ address: '{}' }}], pool: {{ max_idle: 0 }} }} }}
routes: [{{ name: all, service: service }}]",
        upstream.address
    )));
    let mut client = gateway.client();
    for turn in 1..=3 {
        assert_eq!(client.get("/").status(), 200);
        assert_eq!(upstream.connections.load(Ordering::SeqCst), turn);
    }
}

#[test]
fn endpoint_host_name_is_resolved() {
    // `localhost` may have an IPv6 address too, where nothing listens.
    let upstream = Upstream::echo();
    let mut document = document(&[]);
    let named = |host: &str| Endpoint::new(format!("{host}:{}", upstream.address.port()));
    service(&mut document).endpoints = vec![named("localhost")];
    let gateway = Gateway::start(&document);
    assert_eq!(gateway.client().get("/").status(), 200);
    assert!(!gateway.metrics().contains("gogate_backend_health"), "nobody has checked it");
    service(&mut document).endpoints = vec![named("nowhere.invalid")];
    gateway.publish(&document);
    let response = gateway.client().get("/");
    assert_eq!(response.status(), 502);
    assert_eq!(response.field("proxy-status"), Some("gogate; error=dns_error"));
    gateway.await_metric("gogate_rejections_total{reason=\"dns_error\"} 1");
    gateway.await_metric("gogate_endpoints_available{service=\"service\"} 0");
}

#[test]
fn instance_with_an_invalid_address_is_skipped() {
    let upstream = Upstream::echo();
    let document = document(&[upstream.address]);
    let gateway = Gateway::start(&document);
    let bad = vec![Endpoint::new("nowhere".to_owned())];
    let compiled = {
        let registered = [("service".to_owned(), bad.clone())].into();
        RoutingTable::compile(2, &document, &registered, &gateway.proxy.table()).unwrap()
    };
    let joined = RoutingTable::clone(&gateway.proxy.table()).with_endpoints("service", bad);
    for table in [compiled, joined] {
        gateway.runtime.block_on(gateway.proxy.publish(table)).unwrap();
        let mut client = gateway.client();
        for _ in 0..4 {
            assert_eq!(client.get("/").status(), 200);
        }
    }
}

#[test]
fn client_disconnect_during_upload_aborts_the_upstream_request() {
    let (left, is_left) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.head();
        let mut body = Vec::new();
        // The read ends early or with a reset. The gateway must not make the partial body look complete.
        let _ = peer.0.read_to_end(&mut body);
        left.send(body).unwrap();
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    for head in ["Content-Length: 1000", "Transfer-Encoding: chunked"] {
        let mut client = gateway.client();
        client.send(&format!("PUT / HTTP/1.1\r\nHost: a\r\n{head}\r\n\r\n5\r\nhello\r\n"));
        gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
        drop(client);
        let body = is_left.recv_timeout(TIMEOUT).unwrap();
        assert!(body.len() < 1000 && !body.ends_with(b"0\r\n\r\n"), "{head}: {body:?}");
        gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 0");
    }
}
