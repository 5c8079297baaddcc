//! Tests the proxy's HTTP/1 behaviour as seen by clients.

use std::{
    io::{Read, Write},
    time::Duration,
};

use gogate::config::document::{IpNetwork, PathPattern};

use crate::harness::{
    has_metric,
    upstream::{Gateway, Peer, Upstream, document, route, service, yaml},
};

fn start_echo_gateway() -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    (Gateway::start(&document(&[upstream.address])), upstream)
}

/// Sends `request` and asserts that it is rejected with `status` and that the connection closes.
#[track_caller]
fn assert_rejected_and_closed(gateway: &Gateway, request: &str, status: u16) {
    let mut client = gateway.client();
    client.send(request);
    let response = client.response();
    assert_eq!(response.status(), status, "{request:?} {response:?}");
    assert_eq!(response.field("content-type"), Some("application/problem+json"), "{request:?} {response:?}");
    assert!(response.text().contains("request_id"), "{response:?}");
    assert!(response.field("proxy-status").unwrap().starts_with("gogate; error="), "{response:?}");
    assert!(client.is_closed(), "{request:?}");
}

#[test]
fn request_is_normalized_and_gets_forwarding_headers() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    client.send(
        "GET /a//b/../c?q=1 HTTP/1.1\r\nHost: gate.example\r\nX-Forwarded-For: 10.9.9.9\r\n\
         Connection: X-Hop\r\nX-Hop: 1\r\nX-Mine: kept\r\n\r\n",
    );
    let response = client.response();
    let seen = response.text();
    assert!(seen.starts_with("GET /a/c?q=1 HTTP/1.1\n"), "{seen}");
    for expected in [
        "x-forwarded-for: 127.0.0.1\n",
        "x-real-ip: 127.0.0.1\n",
        "x-forwarded-proto: http\n",
        "x-forwarded-host: gate.example\n",
        "host: gate.example\n",
        "x-forwarded-port: 80\n",
        "x-mine: kept\n",
    ] {
        assert!(seen.contains(expected), "{expected:?} in {seen}");
    }
    assert!(!seen.contains("via:"), "some services do not compress for proxies: {seen}");
    assert!(!seen.contains("traceparent"), "no trace begins without a collector: {seen}");
    assert!(!seen.contains("x-hop") && !seen.contains("10.9.9.9"), "{seen}");
    assert_eq!(response.field("via"), Some("1.1 gogate"));
}

#[test]
fn trace_headers_pass_unchanged_without_a_collector() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    for trace in ["00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00", "cc-of-another-kind"] {
        client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\ntraceparent: {trace}\r\ntracestate: a=1\r\n\r\n"));
        let seen = client.response().text();
        assert!(seen.contains(&format!("traceparent: {trace}\ntracestate: a=1\n")), "{seen}");
    }
}

#[test]
fn forwarding_headers_of_a_trusted_proxy_are_extended() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.trusted_proxies.push(IpNetwork { address: "127.0.0.0".parse().unwrap(), prefix: 8 }.into());
    let gateway = Gateway::start(&document);
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 10.9.9.9\r\nX-Forwarded-Proto: https\r\n\r\n");
    let seen = client.response().text();
    assert!(seen.contains("x-forwarded-for: 10.9.9.9\n"), "{seen}");
    assert!(seen.contains("x-forwarded-for: 127.0.0.1\n"), "{seen}");
    assert!(seen.contains("x-forwarded-proto: https\n"), "{seen}");
}

#[test]
fn ambiguous_framing_is_refused_and_the_connection_closed() {
    let (gateway, upstream) = start_echo_gateway();
    for request in [
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\nabc",
        "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        "GET / HTTP/1.1\nHost: a\n\n",
        "GET / HTTP/1.1\r\nHost: a\r\nX: 1\r\n 2\r\n\r\n",
        "GET / HTTP/1.1\r\nHost : a\r\n\r\n",
        "GET /a/..%2Fb HTTP/1.1\r\nHost: a\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a b\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        "\u{0}\u{1}\u{2}\r\n\r\n",
    ] {
        assert_rejected_and_closed(&gateway, request, 400);
    }
    assert_rejected_and_closed(
        &gateway,
        "GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
        501,
    );
    assert_eq!(gateway.client().get("/after").status(), 200, "others are served as before");
    drop(upstream);
}

#[test]
fn pipelined_bad_request_is_rejected_after_earlier_responses() {
    let (gateway, _upstream) = start_echo_gateway();
    const GET_REQUEST: &str = "GET /good HTTP/1.1\r\nHost: a\r\n\r\n";
    const PUT_REQUEST: &str = "PUT /good HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc";
    const CHUNKED_REQUEST_HEAD: &str = "PUT /good HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    let bad_chunk = format!("{CHUNKED_REQUEST_HEAD}3\r\nabcd\r\n");
    let good_chunk = format!("{CHUNKED_REQUEST_HEAD}3\r\nabc\r\n0\r\n\r\n");
    for bad in ["GET /bad HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", "\0", &bad_chunk] {
        for good in
            [&[GET_REQUEST][..], &[PUT_REQUEST], &[&good_chunk], &[GET_REQUEST, PUT_REQUEST, GET_REQUEST]]
        {
            let mut client = gateway.client();
            client.send(&format!("{}{bad}", good.concat()));
            for _ in good {
                let response = client.response();
                assert!(response.status() == 200 && response.text().contains(" /good "), "{response:?}");
            }
            assert_eq!(client.response().status(), 400, "{good:?} {bad:?}");
            assert!(client.is_closed());
        }
    }
}

#[test]
fn a_bad_request_waits_until_the_response_before_it_is_written_out() {
    // The body exceeds the socket and proxy buffers, so the gateway has to wait for the client to read.
    const BODY_BYTES: usize = 16 << 20;
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n"));
        peer.send(&"x".repeat(BODY_BYTES));
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\nGET /bad HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n");
    // Read in small steps until the first request is counted, so that the end of its response is still
    // buffered.
    let mut read = Vec::new();
    let mut piece = vec![0; 64 << 10];
    while !has_metric(&gateway.metrics(), "method=\"GET\",code=\"200\"} 1") {
        client.0.read_exact(&mut piece).unwrap();
        read.extend_from_slice(&piece);
    }
    client.0.read_to_end(&mut read).unwrap();
    let text = String::from_utf8(read).unwrap();
    let (_, rest) = text.split_once("\r\n\r\n").unwrap();
    assert!(rest.len() > BODY_BYTES, "the response ends after {} bytes", rest.len());
    let (body, next) = rest.split_at(BODY_BYTES);
    assert!(body.bytes().all(|byte| byte == b'x'));
    assert!(next.starts_with("HTTP/1.1 400 "), "{next:.100}");
}

#[test]
fn configured_request_limits_are_enforced() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    let limits = "limits: { uri_bytes: 100, headers: 5, header_bytes: 8KiB, body_bytes: 10 }";
    document.limits = yaml(&format!("services: {{ service: {{}} }}\n{limits}")).limits;
    let gateway = Gateway::start(&document);
    assert_rejected_and_closed(
        &gateway,
        &format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(100)),
        414,
    );
    assert_rejected_and_closed(
        &gateway,
        &format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(8 << 10)),
        431,
    );
    assert_rejected_and_closed(
        &gateway,
        &format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "X: 1\r\n".repeat(5)),
        431,
    );
    assert_rejected_and_closed(
        &gateway,
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 11\r\n\r\n01234567890",
        413,
    );
    assert_rejected_and_closed(
        &gateway,
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nb\r\n01234567890\r\n0\r\n\r\n",
        413,
    );
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n0123456789");
    assert_eq!(client.response().status(), 200);
}

#[test]
fn connection_above_the_limit_gets_503() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.limits.connections = 1;
    let gateway = Gateway::start(&document);
    let mut first = gateway.client();
    assert_eq!(first.get("/").status(), 200);
    // Keep a request in flight, so that the first connection is not evicted.
    first.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
    let mut second = gateway.client();
    let response = second.response();
    assert_eq!(response.status(), 503);
    assert!(response.field("retry-after").is_some());
    assert!(second.is_closed());
    first.send("x");
    assert_eq!(first.response().status(), 200);
}

#[test]
fn idle_client_is_evicted_at_the_connection_limit() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.limits.connections = 1;
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    // A client with an incomplete request head is evicted too.
    for begun in ["", "GET / HT", "GET / HTTP/1.1\r\nHost: a\r\n"] {
        let mut idle = gateway.client();
        idle.send(begun);
        gateway.await_metric("gogate_connections_active{listener=\"web\"} 1");
        let response = gateway.client().get("/");
        assert_eq!(response.status(), 200, "{begun:?}: {response:?}");
        assert!(idle.is_closed());
        gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    }
    gateway.await_metric("gogate_rejections_total{reason=\"gave_way\"} 3");
}

#[test]
fn header_timeout_sends_408_or_closes_an_unused_connection() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.limits.header_timeout = Duration::from_millis(100);
    let gateway = Gateway::start(&document);
    assert_rejected_and_closed(&gateway, "GET / HTTP/1.1\r\nHost:", 408);
    assert!(gateway.client().is_closed());
}

#[test]
fn an_unknown_path_is_404_and_another_method_405() {
    let upstream = Upstream::echo();
    let mut document = document(&[upstream.address]);
    document.routes = vec![
        route("read", PathPattern::Exact("/a".to_owned()), &["GET"]),
        route("write", PathPattern::Exact("/a".to_owned()), &["PUT"]),
    ];
    let gateway = Gateway::start(&document);
    let mut client = gateway.client();
    assert_eq!(client.get("/b").status(), 404);
    client.send("DELETE /a HTTP/1.1\r\nHost: a\r\n\r\n");
    let response = client.response();
    assert_eq!((response.status(), response.field("allow")), (405, Some("GET, PUT")));
    assert_eq!(client.get("/a").status(), 200, "the connection goes on");
    gateway.await_metric("gogate_rejections_total{reason=\"method_not_allowed\"} 1");
    gateway.await_metric(
        "gogate_requests_total{route=\"read\",service=\"service\",method=\"GET\",code=\"200\"} 1",
    );
}

#[test]
fn bodies_and_trailers_stream_both_ways() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            assert_eq!(request.field("x-sum"), Some("7"), "{request:?}");
            peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: x-total\r\n\r\n");
            for piece in request.body.chunks(1000) {
                peer.send(&format!("{:x}\r\n{}\r\n", piece.len(), String::from_utf8_lossy(piece)));
            }
            peer.send("0\r\nx-total: 9\r\n\r\n");
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    let body = "0123456789".repeat(20_000);
    for _ in 0..2 {
        client.send("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTrailer: x-sum\r\n");
        client.send("Transfer-Encoding: chunked\r\n\r\n");
        client.send(&format!("{:x}\r\n{body}\r\n0\r\nx-sum: 7\r\n\r\n", body.len()));
        let response = client.response();
        assert_eq!((response.status(), response.text() == body), (200, true), "{:?}", response.fields);
        assert_eq!(response.field("x-total"), Some("9"));
    }
    assert_eq!(upstream.connections.load(std::sync::atomic::Ordering::SeqCst), 1, "one connection is used");
}

#[test]
fn expect_header_gets_100_continue() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\n");
    assert_eq!(client.response().status(), 100);
    client.send("abc");
    let response = client.response();
    assert!(response.status() == 200 && response.text().ends_with("\nabc"), "{response:?}");
}

#[test]
fn responses_without_a_body_keep_the_connection() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            peer.send(match request.start.split(' ').nth(1) {
                Some("/204") => "HTTP/1.1 204 No Content\r\n\r\n",
                Some("/304") => "HTTP/1.1 304 Not Modified\r\nETag: \"1\"\r\n\r\n",
                Some("/103") => {
                    "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
                }
                _ => "HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n",
            });
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    assert_eq!(client.get("/204").status(), 204);
    let response = client.get("/304");
    assert_eq!((response.status(), response.field("etag")), (304, Some("\"1\"")));
    client.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(client.response_to_head().field("content-length"), Some("1000"));
    let response = client.get("/103");
    assert_eq!((response.status(), response.text().as_str()), (200, "ok"));
}

#[test]
fn close_delimited_response_is_forwarded() {
    let upstream = Upstream::replying("HTTP/1.1 200 OK\r\n\r\nuntil the end");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    for _ in 0..3 {
        let response = client.get("/");
        assert_eq!((response.status(), response.text().as_str()), (200, "until the end"));
    }
}

#[test]
fn an_http_1_0_client_is_served() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    client.send("GET /old HTTP/1.0\r\n\r\n");
    let response = client.response();
    assert!(response.text().starts_with("GET /old HTTP/1.1\n"), "{response:?}");
    assert!(client.is_closed());
}

#[test]
fn request_sent_byte_by_byte_is_forwarded() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    for byte in "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n".bytes()
    {
        client.0.get_mut().write_all(&[byte]).unwrap();
    }
    let response = client.response();
    assert!(response.status() == 200 && response.text().ends_with("abc"), "{response:?}");
}

#[test]
fn pipelined_requests_get_responses_in_order() {
    let (gateway, _upstream) = start_echo_gateway();
    let mut client = gateway.client();
    let requests: String = (0..20).map(|n| format!("GET /{n} HTTP/1.1\r\nHost: a\r\n\r\n")).collect();
    client.send(&requests);
    for n in 0..20 {
        let response = client.response();
        assert!(response.text().starts_with(&format!("GET /{n} ")), "{n}: {response:?}");
    }
}

#[test]
fn client_disconnect_cancels_the_upstream_request() {
    let (left, is_left) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.request();
        // Never respond, and wait for the gateway to close the connection.
        left.send(peer.is_closed()).unwrap();
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client: Peer = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
    drop(client);
    assert!(is_left.recv_timeout(crate::harness::upstream::TIMEOUT).unwrap());
    gateway.await_metric("method=\"GET\",code=\"499\"} 1");
}

#[test]
fn a_route_with_policies_forwards_the_request_of_a_client_that_closes_at_once() {
    let (sender, requests) = std::sync::mpsc::channel();
    let upstream = Upstream::start(move |mut peer| {
        peer.request();
        peer.send("HTTP/1.1 204 No Content\r\n\r\n");
        sender.send(peer.request()).unwrap();
    });
    let document = yaml(&crate::content::cache::cache_document(upstream.address, "ip_allow: [127.0.0.1]"));
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    assert_eq!(gateway.client().get("/opens-the-pooled-connection").status(), 204);
    let mut client = std::net::TcpStream::connect(gateway.address()).unwrap();
    // The cork puts the request and the end of the stream into one packet.
    socket2::SockRef::from(&client).set_tcp_cork(true).unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nHost: beacon\r\n\r\n").unwrap();
    drop(client);
    let request = requests.recv_timeout(crate::harness::upstream::TIMEOUT).unwrap().unwrap();
    assert_eq!(request.field("host"), Some("beacon"));
}

#[test]
fn client_reset_is_detected_despite_unread_data() {
    const GET_REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    const UPGRADE_REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n";
    let (asked, is_asked) = std::sync::mpsc::channel();
    let (over, is_over) = std::sync::mpsc::channel::<()>();
    let is_over = std::sync::Mutex::new(is_over);
    let upstream = Upstream::start(move |mut peer| {
        peer.head();
        // Lock the channel before notifying the test, so that the next connection's handler cannot receive
        // the message that unblocks this handler.
        let is_over = is_over.lock().unwrap();
        asked.send(()).unwrap();
        // Stop reading and never respond, until the test releases this handler.
        let _ = is_over.recv();
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let cases = [
        format!("{GET_REQUEST}{GET_REQUEST}"),
        UPGRADE_REQUEST.to_owned(),
        format!("{UPGRADE_REQUEST}\0early, and not HTTP"),
        // The body exceeds the socket and proxy buffers, so the gateway has stopped reading when the reset
        // arrives.
        format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{}", 1 << 30, "x".repeat(32 << 20)),
    ];
    for case in &cases {
        let mut client = gateway.client();
        client.0.get_ref().set_write_timeout(Some(Duration::from_millis(300))).unwrap();
        client.send(case);
        is_asked.recv_timeout(crate::harness::upstream::TIMEOUT).unwrap();
        client.reset();
        gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 0");
        gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
        over.send(()).unwrap();
    }
    gateway.await_metric("method=\"GET\",code=\"499\"} 3");
}

#[test]
fn client_disconnect_cancels_a_pending_upgrade() {
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 1");
    drop(client);
    gateway.await_metric("method=\"GET\",code=\"499\"} 1");
    gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 0");
}

#[test]
fn service_and_route_timeouts_produce_504() {
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.is_closed();
    });
    let mut document = document(&[upstream.address]);
    service(&mut document).timeouts.request = Duration::from_millis(100);
    let gateway = Gateway::start(&document);
    let mut client = gateway.client();
    let response = client.get("/");
    assert_eq!(response.status(), 504);
    assert_eq!(response.field("proxy-status"), Some("gogate; error=http_response_timeout"));
    // The route's timeout overrides the service's timeout.
    document.routes[0].timeout = Some(Duration::from_millis(100));
    service(&mut document).timeouts.request = Duration::from_secs(600);
    gateway.publish(&document);
    assert_eq!(client.get("/").status(), 504);
}
