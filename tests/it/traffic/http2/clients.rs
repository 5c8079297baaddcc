//! Tests HTTP/2 between clients and the gateway.

use std::{
    future::poll_fn,
    io::{Read, Write},
    sync::atomic::Ordering,
    time::Duration,
};

use bytes::Bytes;
use h2::Reason;
use http::{HeaderMap, Request, StatusCode};

use super::{Client, get_request, pausable_upstream, start_chained_gateways};
use crate::harness::upstream::{Gateway, TIMEOUT, Upstream, document, eventually, service, yaml};

#[test]
fn http2_request_is_translated_to_http1() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let request = get_request("/a/../b?c")
        .header("cookie", "a=1")
        .header("cookie", "b=2")
        .header("x_forwarded_for", "1.2.3.4");
    let (status, seen) = client.send_and_read(request, "");
    assert_eq!(status, 200);
    assert!(seen.starts_with("GET /b?c HTTP/1.1\n"), "{seen}");
    for expected in
        ["host: a.example\n", "cookie: a=1; b=2\n", "x-forwarded-for: 127.0.0.1\n", "x-forwarded-port: 80\n"]
    {
        assert!(seen.contains(expected), "{seen}");
    }
    assert!(!seen.contains("1.2.3.4"), "{seen}");
    let (status, seen) = client.send_and_read(Request::post("http://a.example/"), "hello");
    assert!(status == 200 && seen.ends_with("\nhello"), "{seen}");
    gateway.await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="200"} 1"#);
}

#[test]
fn slow_stream_does_not_block_other_streams() {
    let (upstream, held) = pausable_upstream("/slow");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let closed = held.lock().unwrap();
    let slow = client.send(get_request("/slow"), "");
    for _ in 0..20 {
        assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
    }
    drop(closed);
    assert_eq!(client.read(slow).unwrap().0.status(), 200);
}

#[test]
fn request_bodies_are_forwarded_completely() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let body = "0123456789abcdef".repeat(2_000);
    for _ in 0..10 {
        let (status, seen) = client.send_and_read(Request::post("http://a.example/"), &body);
        assert!(status == 200 && seen.ends_with(&body));
    }
}

/// The `h2` client has an independent HPACK implementation, so this also checks interoperability.
#[test]
fn repeated_and_large_headers_pass_in_both_directions() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            let [same, other] = ["x-same", "x-other"].map(|name| request.field(name).unwrap());
            peer.send(&format!(
                "HTTP/1.1 204 No Content\r\nX-Same: {same}\r\nX-Other: {other}\r\nLink: {other}\r\n\r\n"
            ));
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for length in (0..100).map(|number| number % 30 * 20).chain([2_000, 4_096, 16_384, 30_000, 20]) {
        let other: String = ('!'..='~').cycle().skip(length).take(length).collect();
        let response = client.send(get_request("/").header("x-same", "same").header("x-other", &other), "");
        let head = client.read(response).unwrap().0;
        assert_eq!(["x-same", "x-other", "link"].map(|name| &head.headers()[name]), ["same", &other, &other]);
    }
}

#[test]
fn large_bodies_pass_in_both_directions_at_once() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let bodies: Vec<String> = (0..12).map(|number| format!("{number}-").repeat(40_000 * number)).collect();
    for _ in 0..2 {
        let in_flight: Vec<_> =
            bodies.iter().map(|body| client.send(Request::post("http://a.example/"), body)).collect();
        for (response, body) in in_flight.into_iter().zip(&bodies).rev() {
            assert!(client.read(response).unwrap().1.ends_with(body));
        }
    }
}

#[test]
fn trailers_pass_in_both_directions() {
    let upstream = Upstream::start(|mut peer| {
        let request = peer.request().unwrap();
        assert_eq!(request.field("x-sum"), Some("7"));
        peer.send("HTTP/1.1 200 OK\r\nTrailer: grpc-status\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\ngrpc-status: 0\r\n\r\n");
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let request = Request::post("http://a.example/").header("trailer", "x-sum").header("te", "trailers");
    let (response, mut sending) = client.requests.send_request(request.body(()).unwrap(), false).unwrap();
    sending.send_data(Bytes::from_static(b"hello"), false).unwrap();
    sending.send_trailers(HeaderMap::from_iter([("x-sum".parse().unwrap(), "7".parse().unwrap())])).unwrap();
    let (head, text, trailers) = client.read(response).unwrap();
    assert_eq!((head.status(), text.as_str()), (StatusCode::OK, "ok"));
    assert_eq!(trailers.unwrap()["grpc-status"], "0");
}

#[test]
fn invalid_http2_requests_are_rejected_without_closing_the_connection() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for request in [
        get_request("/").header("host", "b.example"),
        get_request("/").header("authorization", "a").header("authorization", "b"),
        Request::get("http://a:b@c/"),
    ] {
        assert_eq!(client.send_and_read(request, "").0, 400);
    }
    for (request, expected) in [
        (Request::builder().method("TRACE").uri("http://a.example/"), 501),
        (get_request("/").header("expect", "x"), 417),
        (get_request(&format!("/{}", "a".repeat(9000))), 414),
        (get_request("/%00"), 400),
    ] {
        assert_eq!(client.send_and_read(request, "").0.as_u16(), expected);
    }
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200, "the connection goes on");
}

#[test]
fn many_refused_requests_do_not_close_the_connection() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for _ in 0..10 {
        let responses: Vec<_> =
            (0..100).map(|_| client.send(get_request("/").header("host", "b.example"), "")).collect();
        for response in responses {
            assert_eq!(client.read(response).unwrap().0.status(), 400);
        }
    }
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
}

#[test]
fn truncated_response_resets_the_stream() {
    let upstream = Upstream::replying("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let response = client.send(get_request("/"), "");
    assert_eq!(client.read(response).err(), Some(Reason::INTERNAL_ERROR));
}

#[test]
fn rapid_reset_client_gets_enhance_your_calm() {
    let upstream = Upstream::start(|mut peer| while peer.request().is_some() {});
    let mut document = document(&[upstream.address]);
    service(&mut document).pool.max_connections = 10_000;
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let reason = client.runtime.block_on(async {
        for _ in 0..10_000 {
            let sent = poll_fn(|cx| client.requests.poll_ready(cx))
                .await
                .and_then(|()| client.requests.send_request(get_request("/").body(()).unwrap(), true));
            match sent {
                Ok((response, _)) => {
                    // Give the request time to be sent before resetting it. If it was not sent, the loop just
                    // needs another iteration.
                    tokio::time::sleep(Duration::from_micros(100)).await;
                    drop(response);
                }
                Err(error) => return error.reason(),
            }
        }
        None
    });
    assert_eq!(reason, Some(Reason::ENHANCE_YOUR_CALM));
}

#[test]
fn client_that_cancels_timed_out_requests_keeps_its_connection() {
    const STREAMS: usize = 120;
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            if !request.start.contains("/slow") {
                peer.send("HTTP/1.1 204 No Content\r\n\r\n");
            }
        }
    });
    let mut document = document(&[upstream.address]);
    service(&mut document).timeouts.connect = Duration::from_secs(60);
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    for round in 1..=4 {
        let slow: Vec<_> = (0..STREAMS).map(|_| client.send(get_request("/slow"), "")).collect();
        assert_eq!(client.send_and_read(get_request("/"), "").0, 204, "all of them have arrived");
        // Simulate the client's timeout elapsing.
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(client.send_and_read(get_request("/"), "").0, 204);
        drop(slow);
        gateway.await_metric(&format!("code=\"499\"}} {}", round * STREAMS));
    }
    assert_eq!(client.send_and_read(get_request("/"), "").0, 204);
}

#[test]
fn cancelled_upload_is_counted_as_499() {
    let (arrived, arrivals) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        let _ = peer.0.read(&mut [0]);
        arrived.send(()).unwrap();
        let _ = peer.0.read_to_end(&mut Vec::new());
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    for (count, leaves) in (1..).zip([false, true, false]) {
        let mut client = Client::connect(gateway.address());
        let request = Request::post("http://a.example/").body(()).unwrap();
        let (_response, mut sending) = client.requests.send_request(request, false).unwrap();
        sending.send_data(Bytes::from_static(b"half"), false).unwrap();
        arrivals.recv_timeout(TIMEOUT).unwrap();
        if leaves {
            drop(client);
        } else {
            sending.send_reset(Reason::CANCEL);
        }
        gateway.await_metric(&format!("method=\"POST\",code=\"499\"}} {count}"));
    }
}

#[test]
fn reload_and_drain_lose_no_stream() {
    const CLIENTS: usize = 10;
    const STREAMS: usize = 100;
    let (upstream, held) = pausable_upstream("/");
    let mut document = document(&[upstream.address]);
    let service = service(&mut document);
    service.pool.max_connections = CLIENTS * STREAMS;
    // The endpoint's accept backlog overflows, and the kernel retries those connects only after seconds.
    service.timeouts.connect = Duration::from_secs(60);
    let gateway = Gateway::start(&document);
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| Client::connect(gateway.address())).collect();
    let closed = held.lock().unwrap();
    let mut in_flight = Vec::new();
    for client in &mut clients {
        in_flight.push((0..STREAMS).map(|_| client.send(get_request("/"), "")).collect::<Vec<_>>());
    }
    eventually("all are at the endpoint", || match upstream.connections.load(Ordering::SeqCst) {
        all if all == CLIENTS * STREAMS => Ok(()),
        other => Err(format!("{other} are")),
    });
    document.routes[0].matches.path = gogate::config::document::PathPattern::Exact("/gone".to_owned());
    gateway.publish(&document);
    let proxy = gateway.proxy.clone();
    let drained = gateway.runtime.spawn(async move { proxy.drain().await });
    drop(closed);
    for (client, responses) in clients.iter().zip(in_flight) {
        for response in responses {
            assert_eq!(client.read(response).unwrap().1, "ok");
        }
    }
    gateway.runtime.block_on(drained).unwrap();
}

#[test]
fn the_last_response_of_a_connection_reaches_a_client_that_writes_while_it_reads() {
    // The body exceeds the client's receive buffer, so the remainder waits in the gateway's 128 KiB send
    // buffer.
    const BODY_BYTES: usize = 200_000;
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send(&format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n{}",
            "x".repeat(BODY_BYTES)
        ));
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut tcp = gateway.client().0.into_inner();
    let frame = |kind, flags, id, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, id], payload].concat()
    };
    let window_update = frame(8, 0, 0, &[0, 0x10, 0, 0]);
    // Send SETTINGS with a large stream window, a connection WINDOW_UPDATE, a request and GOAWAY.
    let frames = [
        frame(4, 0, 0, &[0, 4, 0, 0x10, 0, 0]),
        window_update.clone(),
        frame(1, 5, 1, b"\x82\x86\x84\x01\x01a"),
        frame(7, 0, 0, &[0; 8]),
    ];
    tcp.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frames.concat()].concat()).unwrap();
    gateway.await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="200"} 1"#);
    let (mut received, mut bytes) = (0, [0; 4096]);
    while tcp.write_all(&window_update).is_ok()
        && let Ok(read @ 1..) = tcp.read(&mut bytes)
    {
        received += read;
    }
    assert!(received > BODY_BYTES, "{received}");
}

#[test]
fn request_above_the_stream_limit_waits_and_is_counted() {
    let (upstream, held) = pausable_upstream("/slow");
    let mut document = document(&[upstream.address]);
    document.limits = yaml("limits: { streams: 3 }").limits;
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200, "by now it knows the limit");
    let closed = held.lock().unwrap();
    let in_flight: Vec<_> = (0..4).map(|_| client.send(get_request("/slow"), "")).collect();
    gateway.await_metric(r#"gogate_http2_streams_full_total{listener="web"} 1"#);
    gateway.await_metric(r#"gogate_http2_streams_active{listener="web"} 3"#);
    drop(closed);
    for response in in_flight {
        assert_eq!(client.read(response).unwrap().0.status(), 200);
    }
}

#[test]
fn connection_age_limit_lets_in_flight_requests_finish() {
    let (upstream, held) = pausable_upstream("/slow");
    let mut document = document(&[upstream.address]);
    document.limits = yaml("limits: { connection_age: 2s }").limits;
    let gateway = Gateway::start(&document);
    let (mut http1, mut client) = (gateway.client(), Client::connect(gateway.address()));
    let closed = held.lock().unwrap();
    let slow = client.send(get_request("/slow"), "");
    eventually("it takes no more requests", || {
        let mut requests = client.requests.clone();
        match client.runtime.block_on(poll_fn(|cx| requests.poll_ready(cx))) {
            Ok(()) => Err("it does".to_owned()),
            Err(_) => Ok(()),
        }
    });
    drop(closed);
    assert_eq!(client.read(slow).unwrap().0.status(), 200);
    eventually("a response says that it is the last", || {
        let response = http1.get("/");
        assert_eq!(response.status(), 200);
        match response.field("connection") {
            Some("close") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(http1.is_closed());
}

#[test]
fn continue_is_sent_only_if_the_request_is_routed() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.routes[0].matches.path = gogate::config::document::PathPattern::Exact("/".to_owned());
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    for (path, expected) in [("/", 200), ("/nowhere", 404), ("/", 200)] {
        let request = Request::post(format!("http://a.example{path}")).header("expect", "100-continue");
        let (mut response, mut sending) =
            client.requests.send_request(request.body(()).unwrap(), false).unwrap();
        let head = client.runtime.block_on(async {
            if expected == 200 {
                let interim = poll_fn(|cx| response.poll_informational(cx)).await.unwrap().unwrap();
                assert_eq!(interim.status(), 100);
                sending.send_data(Bytes::from_static(b"hello"), true).unwrap();
            }
            response.await.unwrap()
        });
        assert_eq!(head.status().as_u16(), expected);
    }
}

#[test]
fn early_hints_come_before_the_response() {
    let upstream = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nContent-Length: 0\r\nConnection: x\r\n\r\n");
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let (gateway, behind) = start_chained_gateways(upstream.address);
    for gateway in [&gateway, &behind] {
        let mut client = Client::connect(gateway.address());
        let mut response = client.send(get_request("/"), "");
        let hints = client.runtime.block_on(poll_fn(|cx| response.poll_informational(cx))).unwrap().unwrap();
        assert_eq!((hints.status().as_u16(), hints.headers().get("connection")), (103, None));
        assert_eq!(hints.headers().get("content-length"), None);
        assert_eq!(hints.headers()["link"], "</a.css>; rel=preload");
        assert_eq!(client.read(response).unwrap().1, "ok");
    }
    assert_eq!(behind.client().get("/").text(), "ok", "HTTP/1.1 clients get no early hints");
}
