//! Tests HTTP/1 edge cases: trailers, underscores in header names, bad response framing and slow clients.

use std::{
    io::{Read, Write},
    net::Shutdown,
    sync::atomic::Ordering,
    time::Duration,
};

use gogate::config::document::Document;

use crate::harness::{
    has_metric,
    upstream::{Gateway, TIMEOUT, Upstream, eventually, yaml},
};

/// Returns a document that routes all requests to `upstream`, with `more` appended.
fn document(upstream: &Upstream, more: &str) -> Document {
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         services: {{ service: {{ endpoints: [{{ address: '{}' }}] }} }}\n\
         routes: [{{ name: all, match: {{ path_prefix: / }}, service: service }}]\n{more}",
        upstream.address
    ))
}

#[test]
fn underscore_alias_of_a_forwarding_header_is_removed() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&upstream, ""));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX_Forwarded_For: 10.0.0.1\r\nHOST_: b\r\napi_key: 7\r\n\r\n");
    let seen = client.response().text();
    assert!(!seen.contains("10.0.0.1") && seen.contains("api_key: 7\n"), "{seen}");
}

#[test]
fn forwarding_headers_are_removed_from_trailers() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            let trailer = request.fields.iter().filter(|(name, _)| name == "x-forwarded-for").count();
            assert_eq!((trailer, request.field("x-sum")), (1, Some("7")), "{request:?}");
            peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: via, x-total\r\n\r\n");
            peer.send("0\r\nvia: evil\r\nx-total: 9\r\n\r\n");
        }
    });
    let gateway = Gateway::start(&document(&upstream, ""));
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTrailer: x-sum, x-forwarded-for\r\n");
    client.send("Transfer-Encoding: chunked\r\n\r\n0\r\nx-sum: 7\r\nx-forwarded-for: 10.0.0.1\r\n\r\n");
    let response = client.response();
    assert_eq!((response.status(), response.field("x-total")), (200, Some("9")), "{response:?}");
    assert_eq!(response.field("via"), Some("1.1 gogate"), "{response:?}");
    assert_eq!(response.fields.iter().filter(|(name, _)| name == "via").count(), 1, "{response:?}");
}

#[test]
fn extra_bytes_after_a_response_close_the_upstream_connection() {
    const VALID_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ngood";
    const SMUGGLED_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil";
    // Send the extra bytes either together with the response or in a separate write.
    for at_once in [true, false] {
        let (written, both) = std::sync::mpsc::channel();
        let upstream = Upstream::start(move |mut peer| {
            while peer.request().is_some() {
                if at_once {
                    peer.send(&[VALID_RESPONSE, SMUGGLED_RESPONSE].concat());
                } else {
                    peer.send(VALID_RESPONSE);
                    peer.send(SMUGGLED_RESPONSE);
                }
                written.send(()).unwrap();
            }
        });
        let gateway = Gateway::start_with(1, Duration::ZERO, &document(&upstream, ""));
        for number in 1..=3 {
            let response = gateway.client().get("/");
            assert_eq!(
                (response.status(), response.text().as_str()),
                (200, "good"),
                "{at_once} {response:?}"
            );
            both.recv_timeout(TIMEOUT).unwrap();
            assert_eq!(upstream.connections.load(Ordering::SeqCst), number);
        }
    }
}

#[test]
fn malformed_response_chunk_truncates_the_response() {
    let (read, is_read) = std::sync::mpsc::channel();
    let is_read = std::sync::Mutex::new(is_read);
    let (closed, is_closed) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.request();
        peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n");
        is_read.lock().unwrap().recv_timeout(TIMEOUT).unwrap();
        peer.send("zz\r\nmore\r\n0\r\n\r\n");
        closed.send(peer.is_closed()).unwrap();
    });
    let gateway = Gateway::start(&document(&upstream, ""));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    client.head();
    read.send(()).unwrap();
    let mut rest = String::new();
    client.0.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "4\r\nhalf\r\n", "there is no last chunk");
    assert_eq!(is_closed.recv_timeout(TIMEOUT), Ok(true), "the upstream connection is closed");
}

#[test]
fn upload_below_the_minimum_rate_gets_408() {
    let upstream = Upstream::echo();
    let limits = "limits: { body_rate_min: 100, body_rate_grace: 300ms }";
    let gateway = Gateway::start(&document(&upstream, limits));
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\n");
    let mut trickle = client.0.get_ref().try_clone().unwrap();
    let sender = std::thread::spawn(move || {
        // Send at most 50 bytes per second, with gaps too short to trigger an idle timeout.
        while trickle.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    let response = client.response();
    assert_eq!(response.status(), 408, "{response:?}");
    assert!(client.is_closed());
    // Stop the sender, because the gateway would discard its bytes for 30 s. `closing` tests that limit.
    client.0.get_ref().shutdown(Shutdown::Write).unwrap();
    sender.join().unwrap();
    // An upload above the minimum rate succeeds even though it outlasts the grace period.
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\n");
    for _ in 0..10 {
        client.send(&"x".repeat(100));
        std::thread::sleep(Duration::from_millis(40));
    }
    assert_eq!(client.response().status(), 200);
}

#[test]
fn malformed_upload_during_the_response_does_not_trip_the_breaker() {
    const BODY_BYTES: usize = 64 << 20;
    let upstream = Upstream::start(|mut peer| {
        peer.head();
        peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n"));
        peer.send(&"x".repeat(BODY_BYTES));
    });
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         services: {{ service: {{ circuit_breaker: {{ failures: 1, open_for: 1h }}, \
         endpoints: [{{ address: '{}' }}] }} }}\n\
         routes: [{{ name: all, match: {{ path_prefix: / }}, service: service }}]\n",
        upstream.address
    )));
    for _ in 0..2 {
        let mut client = gateway.client();
        client.send("GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n");
        let mut status = [0; 12];
        client.0.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200", "no circuit breaker is open");
        client.send("z");
        let mut rest = Vec::new();
        let _ = client.0.read_to_end(&mut rest);
        assert!(rest.len() < BODY_BYTES, "it is cut off");
    }
}

#[test]
fn request_timeout_does_not_apply_after_an_early_response_head() {
    let (responds, is_responding) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.head();
        peer.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n");
        peer.0.read_exact(&mut [0]).unwrap();
        // Delay the body for longer than the request timeout.
        std::thread::sleep(Duration::from_millis(400));
        peer.send("late");
        responds.send(()).unwrap();
    });
    let mut document = document(&upstream, "");
    document.services.get_mut("service").unwrap().timeouts.request = Duration::from_millis(100);
    let gateway = Gateway::start(&document);
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n");
    client.head();
    client.send("x");
    let mut body = [0; 4];
    client.0.read_exact(&mut body).unwrap();
    assert_eq!(&body, b"late");
    is_responding.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn truncated_response_resets_an_http_1_0_client() {
    let upstream = Upstream::replying("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n");
    let gateway = Gateway::start(&document(&upstream, ""));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.0\r\nHost: a\r\n\r\n");
    let ended = client.0.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert_eq!(ended, Err(std::io::ErrorKind::ConnectionReset));
}

#[test]
fn many_small_chunks_are_passed_on_whole() {
    let upstream = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
            let chunks = (0..3_000).map(|number| format!("5\r\n{number:05}\r\n"));
            peer.send(&chunks.chain(["0\r\n\r\n".to_owned()]).collect::<String>());
        }
    });
    let gateway = Gateway::start(&document(&upstream, ""));
    let response = gateway.client().get("/");
    let expected: String = (0..3_000).map(|number| format!("{number:05}")).collect();
    assert!(response.whole && response.text() == expected, "{response:?}");
}

#[test]
fn endpoint_backpressure_does_not_count_against_the_upload_rate() {
    // The endpoint starts reading only after the grace period of the minimum upload rate has ended.
    let upstream = Upstream::start(|mut peer| {
        std::thread::sleep(Duration::from_millis(1_500));
        if peer.request().is_some() {
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let limits = "limits: { body_rate_min: 1MiB, body_rate_grace: 1s }";
    let gateway = Gateway::start(&document(&upstream, limits));
    let mut client = gateway.client();
    const BODY_BYTES: usize = 16 << 20;
    client.send(&format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {BODY_BYTES}\r\n\r\n"));
    client.send(&"x".repeat(BODY_BYTES));
    assert_eq!(client.response().status(), 200);
}

#[test]
fn slow_reader_is_disconnected() {
    const BODY_BYTES: usize = 64 << 20;
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n"));
        peer.send(&"x".repeat(BODY_BYTES));
    });
    let mut document = document(&upstream, "");
    document.services.get_mut("service").unwrap().timeouts.idle = Duration::from_millis(200);
    let gateway = Gateway::start(&document);
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut piece = [0; 64];
    eventually("the connection is closed", || {
        client.0.get_mut().read(&mut piece).map_err(|error| error.to_string()).ok();
        let metrics = gateway.metrics();
        let closed = has_metric(&metrics, "gogate_connections_active{listener=\"web\"} 0");
        if closed { Ok(()) } else { Err(metrics) }
    });
}

#[test]
fn idle_connection_closes_after_the_keep_alive_timeout() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&upstream, "limits: { keep_alive: 100ms }"));
    let mut client = gateway.client();
    let idle = std::time::Instant::now();
    assert_eq!(client.get("/").status(), 200);
    assert!(client.is_closed());
    assert!(idle.elapsed() >= Duration::from_millis(90), "{:?}", idle.elapsed());
}

#[test]
fn forwarded_header_is_sent_only_if_enabled() {
    let upstream = Upstream::echo();
    for (more, expected) in [
        ("forwarded: true", "forwarded: for=127.0.0.1;host=\"a\";proto=http\n"),
        (
            "forwarded: true\ntrusted_proxies: [127.0.0.0/8]",
            "forwarded: for=6.6.6.6\nforwarded: for=127.0.0.1;host=\"a\";proto=http\n",
        ),
        ("forwarded: false", ""),
    ] {
        let gateway = Gateway::start(&document(&upstream, more));
        let mut client = gateway.client();
        client.send("GET / HTTP/1.1\r\nHost: a\r\nForwarded: for=6.6.6.6\r\n\r\n");
        let seen = client.response().text();
        let lines: String = seen
            .lines()
            .filter(|line| line.starts_with("forwarded:"))
            .map(|line| format!("{line}\n"))
            .collect();
        assert_eq!(lines, expected, "{more}");
    }
}

#[test]
fn early_response_closes_client_and_upstream_connections() {
    let upstream = Upstream::start(|mut peer| {
        peer.head();
        peer.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 2\r\n\r\nno");
        peer.is_closed();
    });
    let gateway = Gateway::start(&document(&upstream, ""));
    for number in 1..=2 {
        let mut client = gateway.client();
        client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000\r\n\r\nhalf");
        let response = client.response();
        assert_eq!((response.status(), response.text().as_str()), (413, "no"), "{response:?}");
        assert_eq!(response.field("connection"), Some("close"), "{response:?}");
        assert!(client.is_closed());
        assert_eq!(upstream.connections.load(Ordering::SeqCst), number);
    }
}
