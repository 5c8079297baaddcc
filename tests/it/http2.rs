//! HTTP/2 from clients: the same requests, many at a time.

use std::{
    future::poll_fn,
    io::{Read, Write},
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use h2::{
    Reason, SendStream,
    client::{ResponseFuture, SendRequest},
    ext::Protocol,
};
use http::{HeaderMap, Request, Response, StatusCode};
use socket2::SockRef;

use gogate::config::document::ServiceProtocol;

use crate::upstream::{Gateway, PATIENCE, Upstream, document, eventually, service, yaml};

/// A client with prior knowledge, and the runtime that it lives on.
pub struct Client {
    pub runtime: tokio::runtime::Runtime,
    pub requests: SendRequest<Bytes>,
}

// === impl Client ===

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let requests = runtime.block_on(async {
            let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
            // Tests read one response after the other.
            let mut builder = h2::client::Builder::new();
            let greeted = builder.initial_connection_window_size(16 << 20).handshake(tcp).await;
            let (requests, connection) = greeted.unwrap();
            tokio::spawn(connection);
            requests.ready().await.unwrap()
        });
        Client { runtime, requests }
    }

    /// Sends a request whose body is all here.
    pub fn send(&mut self, request: http::request::Builder, body: &str) -> ResponseFuture {
        // A handle takes no further request while its last one waits to be opened.
        let (response, mut sending) =
            self.requests.clone().send_request(request.body(()).unwrap(), body.is_empty()).unwrap();
        if !body.is_empty() {
            sending.send_data(Bytes::copy_from_slice(body.as_bytes()), true).unwrap();
        }
        response
    }

    /// The head, the body and the trailers of a response; or why there is none.
    pub fn read(
        &self,
        response: ResponseFuture,
    ) -> Result<(Response<()>, String, Option<HeaderMap>), Reason> {
        self.runtime.block_on(async {
            let reason = |error: h2::Error| error.reason().unwrap();
            let (head, mut body) = response.await.map_err(reason)?.into_parts();
            let mut text = Vec::new();
            while let Some(data) = body.data().await {
                let data = data.map_err(reason)?;
                text.extend_from_slice(&data);
                body.flow_control().release_capacity(data.len()).unwrap();
            }
            let trailers = body.trailers().await.map_err(reason)?;
            Ok((Response::from_parts(head, ()), String::from_utf8(text).unwrap(), trailers))
        })
    }

    fn ask(&mut self, request: http::request::Builder, body: &str) -> (StatusCode, String) {
        let response = self.send(request, body);
        let (head, text, _) = self.read(response).unwrap();
        (head.status(), text)
    }
}

/// An endpoint that responds to requests of this path only while nobody has the lock.
fn held_upstream(path: &'static str) -> (Upstream, Arc<Mutex<()>>) {
    let held = Arc::new(Mutex::new(()));
    let lock = Arc::clone(&held);
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if request.start.starts_with(&format!("GET {path} ")) {
                drop(lock.lock());
            }
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    (upstream, held)
}

fn get(path: &str) -> http::request::Builder {
    Request::get(format!("http://a.example{path}"))
}

#[test]
fn services_see_a_request_as_of_http_1() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let request =
        get("/a/../b?c").header("cookie", "a=1").header("cookie", "b=2").header("x_forwarded_for", "1.2.3.4");
    let (status, seen) = client.ask(request, "");
    assert_eq!(status, 200);
    assert!(seen.starts_with("GET /b?c HTTP/1.1\n"), "{seen}");
    for expected in
        ["host: a.example\n", "cookie: a=1; b=2\n", "x-forwarded-for: 127.0.0.1\n", "x-forwarded-port: 80\n"]
    {
        assert!(seen.contains(expected), "{seen}");
    }
    assert!(!seen.contains("1.2.3.4"), "{seen}");
    let (status, seen) = client.ask(Request::post("http://a.example/"), "hello");
    assert!(status == 200 && seen.ends_with("\nhello"), "{seen}");
    gateway.await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="200"} 1"#);
}

#[test]
fn a_slow_stream_holds_up_no_other() {
    let (upstream, held) = held_upstream("/slow");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let closed = held.lock().unwrap();
    let slow = client.send(get("/slow"), "");
    for _ in 0..20 {
        assert_eq!(client.ask(get("/"), "").0, 200);
    }
    drop(closed);
    assert_eq!(client.read(slow).unwrap().0.status(), 200);
}

#[test]
fn bodies_are_as_long_as_they_are() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let body = "0123456789abcdef".repeat(2_000);
    for _ in 0..10 {
        let (status, seen) = client.ask(Request::post("http://a.example/"), &body);
        assert!(status == 200 && seen.ends_with(&body));
    }
}

/// The client is a library with tables and a Huffman code of its own.
#[test]
fn fields_pass_in_both_directions_however_often_and_however_large() {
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
        let response = client.send(get("/").header("x-same", "same").header("x-other", &other), "");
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
        let under_way: Vec<_> =
            bodies.iter().map(|body| client.send(Request::post("http://a.example/"), body)).collect();
        for (response, body) in under_way.into_iter().zip(&bodies).rev() {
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
fn the_rules_of_requests_hold() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for request in [
        get("/").header("host", "b.example"),
        get("/").header("authorization", "a").header("authorization", "b"),
        Request::get("http://a:b@c/"),
    ] {
        assert_eq!(client.ask(request, "").0, 400);
    }
    for (request, expected) in [
        (Request::builder().method("TRACE").uri("http://a.example/"), 501),
        (get("/").header("expect", "x"), 417),
        (get(&format!("/{}", "a".repeat(9000))), 414),
        (get("/%00"), 400),
    ] {
        assert_eq!(client.ask(request, "").0.as_u16(), expected);
    }
    assert_eq!(client.ask(get("/"), "").0, 200, "the connection goes on");
}

#[test]
fn many_refused_requests_do_not_close_the_connection() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for _ in 0..10 {
        let responses: Vec<_> =
            (0..100).map(|_| client.send(get("/").header("host", "b.example"), "")).collect();
        for response in responses {
            assert_eq!(client.read(response).unwrap().0.status(), 400);
        }
    }
    assert_eq!(client.ask(get("/"), "").0, 200);
}

#[test]
fn a_response_that_breaks_off_is_reset() {
    let upstream = Upstream::says("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let response = client.send(get("/"), "");
    assert_eq!(client.read(response).err(), Some(Reason::INTERNAL_ERROR));
}

#[test]
fn a_client_that_only_resets_is_sent_away() {
    let upstream = Upstream::start(|mut peer| while peer.request().is_some() {});
    let mut document = document(&[upstream.address]);
    service(&mut document).pool.max_connections = 10_000;
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let reason = client.runtime.block_on(async {
        for _ in 0..10_000 {
            let sent = poll_fn(|cx| client.requests.poll_ready(cx))
                .await
                .and_then(|()| client.requests.send_request(get("/").body(()).unwrap(), true));
            match sent {
                Ok((response, _)) => {
                    // Mostly it has left by then; one that has not costs the gateway nothing, and another one follows.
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
fn a_client_whose_deadlines_pass_keeps_its_connection() {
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
        let slow: Vec<_> = (0..STREAMS).map(|_| client.send(get("/slow"), "")).collect();
        assert_eq!(client.ask(get("/"), "").0, 204, "all of them have arrived");
        // The client's deadline.
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(client.ask(get("/"), "").0, 204);
        drop(slow);
        gateway.await_metric(&format!("code=\"499\"}} {}", round * STREAMS));
    }
    assert_eq!(client.ask(get("/"), "").0, 204);
}

#[test]
fn an_upload_that_its_client_gives_up_is_no_malformed_request() {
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
        arrivals.recv_timeout(PATIENCE).unwrap();
        if leaves {
            drop(client);
        } else {
            sending.send_reset(Reason::CANCEL);
        }
        gateway.await_metric(&format!("method=\"POST\",code=\"499\"}} {count}"));
    }
}

#[test]
fn a_new_document_and_a_drain_lose_no_stream() {
    const CLIENTS: usize = 10;
    const STREAMS: usize = 100;
    let (upstream, held) = held_upstream("/");
    let mut document = document(&[upstream.address]);
    let service = service(&mut document);
    service.pool.max_connections = CLIENTS * STREAMS;
    // The endpoint's queue is shorter than all that connect at once: the system tries the others again after seconds.
    service.timeouts.connect = Duration::from_secs(60);
    let gateway = Gateway::start(&document);
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| Client::connect(gateway.address())).collect();
    let closed = held.lock().unwrap();
    let mut under_way = Vec::new();
    for client in &mut clients {
        under_way.push((0..STREAMS).map(|_| client.send(get("/"), "")).collect::<Vec<_>>());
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
    for (client, responses) in clients.iter().zip(under_way) {
        for response in responses {
            assert_eq!(client.read(response).unwrap().1, "ok");
        }
    }
    gateway.runtime.block_on(drained).unwrap();
}

#[test]
fn the_last_response_of_a_connection_reaches_a_client_that_writes_while_it_reads() {
    // More than the client's receive buffer takes, so the rest waits in the gateway's socket, which holds 128 KiB.
    const LENGTH: usize = 200_000;
    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {LENGTH}\r\n\r\n{}", "x".repeat(LENGTH)));
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut tcp = gateway.client().0.into_inner();
    let frame = |kind, flags, id, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, id], payload].concat()
    };
    let window_update = frame(8, 0, 0, &[0, 0x10, 0, 0]);
    // SETTINGS with a large window, the same for the connection, a request, and GOAWAY.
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
    assert!(received > LENGTH, "{received}");
}

#[test]
fn a_request_beyond_the_streams_of_its_connection_waits_and_is_counted() {
    let (upstream, held) = held_upstream("/slow");
    let mut document = document(&[upstream.address]);
    document.limits = yaml("limits: { streams: 3 }").limits;
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    assert_eq!(client.ask(get("/"), "").0, 200, "by now it knows the limit");
    let closed = held.lock().unwrap();
    let under_way: Vec<_> = (0..4).map(|_| client.send(get("/slow"), "")).collect();
    gateway.await_metric(r#"gogate_http2_streams_full_total{listener="web"} 1"#);
    gateway.await_metric(r#"gogate_http2_streams_active{listener="web"} 3"#);
    drop(closed);
    for response in under_way {
        assert_eq!(client.read(response).unwrap().0.status(), 200);
    }
}

#[test]
fn an_old_connection_is_replaced_and_what_is_under_way_on_it_ends_well() {
    let (upstream, held) = held_upstream("/slow");
    let mut document = document(&[upstream.address]);
    document.limits = yaml("limits: { connection_age: 2s }").limits;
    let gateway = Gateway::start(&document);
    let (mut http1, mut client) = (gateway.client(), Client::connect(gateway.address()));
    let closed = held.lock().unwrap();
    let slow = client.send(get("/slow"), "");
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

/// A gateway that speaks HTTP/2 to another one, which has this endpoint.
fn chain(endpoint: SocketAddr) -> (Gateway, Gateway) {
    let behind = Gateway::start(&document(&[endpoint]));
    let mut document = document(&[behind.address()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    (Gateway::start_with(1, Duration::ZERO, &document), behind)
}

#[test]
fn a_response_head_above_the_limit_from_an_http2_service_becomes_502() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut document = document(&[listener.local_addr().unwrap()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    runtime.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let mut connection = h2::server::handshake(tcp).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let kilobytes = request.uri().path()[1..].parse().unwrap();
                // HPACK sends each repetition of the header as one byte.
                let head =
                    (0..kilobytes).fold(Response::builder(), |head, _| head.header("x-a", "a".repeat(1000)));
                respond.send_response(head.body(()).unwrap(), true).unwrap();
            }
        }
    });
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    assert_eq!(["/50", "/100"].map(|path| client.ask(get(path), "").0.as_u16()), [200, 502]);
}

#[test]
fn many_requests_share_one_connection_to_an_endpoint() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            // So that they overlap; nothing depends on how long it is.
            std::thread::sleep(Duration::from_millis(50));
            let body = request.text();
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let (gateway, behind) = chain(upstream.address);
    let mut client = Client::connect(gateway.address());
    for _ in 0..2 {
        let bodies: Vec<String> = (0..60).map(|number| format!("{number}-").repeat(2000)).collect();
        let under_way: Vec<_> =
            bodies.iter().map(|body| client.send(Request::post("http://a.example/"), body)).collect();
        for (response, expected) in under_way.into_iter().zip(&bodies) {
            assert_eq!(client.read(response).unwrap().1, *expected);
        }
    }
    behind.await_metric(r#"gogate_connections_total{listener="web"} 1"#);
}

#[test]
fn an_endpoint_that_drains_costs_no_request() {
    let upstream = Upstream::echo();
    let (gateway, behind) = chain(upstream.address);
    let next = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    assert_eq!(client.ask(get("/"), "").0, 200);
    let mut both = document(&[behind.address(), next.address()]);
    service(&mut both).protocol = ServiceProtocol::Http2;
    gateway.publish(&both);
    let proxy = behind.proxy.clone();
    let drained = behind.runtime.spawn(async move { proxy.drain().await });
    for _ in 0..200 {
        assert_eq!(client.ask(get("/"), "").0, 200);
    }
    behind.runtime.block_on(drained).unwrap();
}

#[test]
fn trailers_and_broken_responses_come_through_two_gateways() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            if request.start.contains("/half") {
                return peer.send("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
            }
            peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: grpc-status\r\n\r\n2\r\nok\r\n0\r\ngrpc-status: 5\r\n\r\n");
        }
    });
    let (gateway, _behind) = chain(upstream.address);
    let mut client = Client::connect(gateway.address());
    let response = client.send(get("/").header("te", "trailers"), "");
    let (_, text, trailers) = client.read(response).unwrap();
    assert_eq!((text.as_str(), &trailers.unwrap()["grpc-status"]), ("ok", &"5".parse().unwrap()));
    let response = client.send(get("/half"), "");
    assert!(client.read(response).is_err());
    assert_eq!(client.ask(get("/"), "").0, 200);
}

#[test]
fn subscriptions_may_be_ended_by_their_clients() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            if request.start.contains("/events") {
                peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n");
            } else {
                peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
            }
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    for _ in 0..250 {
        let response = client.send(get("/events"), "");
        client.runtime.block_on(response).unwrap();
    }
    assert_eq!(client.ask(get("/"), "").0, 200);
}

#[test]
fn who_waits_to_send_a_body_is_told_to_go_on_only_if_it_is_wanted() {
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
                let told = poll_fn(|cx| response.poll_informational(cx)).await.unwrap().unwrap();
                assert_eq!(told.status(), 100);
                sending.send_data(Bytes::from_static(b"hello"), true).unwrap();
            }
            response.await.unwrap()
        });
        assert_eq!(head.status().as_u16(), expected);
    }
}

/// An endpoint of WebSockets that responds to their keys with this, and then echoes.
fn websocket(accept: fn(&str) -> String) -> Upstream {
    Upstream::start(move |mut peer| {
        let Some(request) = peer.request() else { return };
        assert!(request.start.starts_with("GET /chat HTTP/1.1"), "{request:?}");
        let upgrade = (request.field("upgrade"), request.field("connection"));
        assert_eq!(upgrade, (Some("websocket"), Some("upgrade")));
        let accept = accept(request.field("sec-websocket-key").unwrap());
        peer.send(&format!(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {accept}\r\n\r\nhi,"
        ));
        let mut bytes = [0; 1024];
        while let Ok(read @ 1..) = peer.0.read(&mut bytes) {
            if bytes[..read].starts_with(b"leave") {
                return;
            }
            if bytes[..read].starts_with(b"reset") {
                return SockRef::from(peer.0.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
            }
            peer.0.get_mut().write_all(&bytes[..read]).unwrap();
        }
    })
}

/// As RFC 6455 has it, section 4.2.2.
fn accepted(key: &str) -> String {
    let text = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64.encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

impl Client {
    /// Asks for a WebSocket.
    fn websocket(&mut self) -> (ResponseFuture, SendStream<Bytes>) {
        eventually("the gateway's settings say that it may", || {
            if self.requests.is_extended_connect_protocol_enabled() {
                Ok(())
            } else {
                Err("not yet".to_owned())
            }
        });
        let mut request = Request::builder().method("CONNECT").uri("http://a.example/chat").body(()).unwrap();
        request.extensions_mut().insert(Protocol::from_static("websocket"));
        self.requests.send_request(request, false).unwrap()
    }
}

#[test]
fn a_websocket_is_a_stream() {
    let upstream = websocket(accepted);
    let mut document = document(&[upstream.address]);
    document.routes[0].matches.path = gogate::config::document::PathPattern::Exact("/chat".to_owned());
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let (response, mut sending) = client.websocket();
    client.runtime.block_on(async {
        let (head, mut body) = response.await.unwrap().into_parts();
        assert_eq!((head.status, head.headers.get("sec-websocket-accept")), (StatusCode::OK, None));
        let mut echoed = Vec::new();
        for piece in ["hello", " ", "world"] {
            sending.send_data(Bytes::from(piece), false).unwrap();
            while !echoed.ends_with(piece.as_bytes()) {
                echoed.extend_from_slice(&body.data().await.unwrap().unwrap());
            }
        }
        sending.send_data(Bytes::new(), true).unwrap();
        // The endpoint's end is the stream's.
        while let Some(data) = body.data().await {
            echoed.extend_from_slice(&data.unwrap());
        }
        assert_eq!(String::from_utf8_lossy(&echoed), "hi,hello world");
    });
    let (response, mut sending) = client.websocket();
    client.runtime.block_on(async {
        let mut body = response.await.unwrap().into_body();
        sending.send_data(Bytes::from("reset"), false).unwrap();
        let reason = loop {
            if let Err(error) = body.data().await.unwrap() {
                break error.reason();
            }
        };
        assert_eq!(reason, Some(Reason::CANCEL), "a reset is no end");
    });
    let (response, mut sending) = client.websocket();
    client.runtime.block_on(async {
        let mut body = response.await.unwrap().into_body();
        sending.send_data(Bytes::from("leave"), false).unwrap();
        while body.data().await.is_some() {}
        // Nobody is there to take it, which ends the stream, too.
        sending.send_data(Bytes::from("more"), false).unwrap();
    });
    gateway.await_metric(r#"gogate_http2_streams_active{listener="web"} 0"#);
    gateway.await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="101"} 3"#);
}

#[test]
fn an_endpoint_that_does_not_answer_the_key_or_does_not_switch_is_no_websocket() {
    for upstream in [websocket(|_| "x".to_owned()), Upstream::echo()] {
        let gateway = Gateway::start(&document(&[upstream.address]));
        let mut client = Client::connect(gateway.address());
        let (response, _sending) = client.websocket();
        assert_eq!(client.runtime.block_on(response).unwrap().status(), 502);
    }
}

#[test]
fn early_hints_come_before_the_response() {
    let upstream = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nConnection: x\r\n\r\n");
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let (gateway, behind) = chain(upstream.address);
    for gateway in [&gateway, &behind] {
        let mut client = Client::connect(gateway.address());
        let mut response = client.send(get("/"), "");
        let hints = client.runtime.block_on(poll_fn(|cx| response.poll_informational(cx))).unwrap().unwrap();
        assert_eq!((hints.status().as_u16(), hints.headers().get("connection")), (103, None));
        assert_eq!(hints.headers()["link"], "</a.css>; rel=preload");
        assert_eq!(client.read(response).unwrap().1, "ok");
    }
    assert_eq!(behind.client().get("/").text(), "ok", "clients of HTTP/1.1 are spared them");
}

#[test]
fn a_websocket_counts_as_a_connection() {
    let upstream = websocket(accepted);
    let mut document = document(&[upstream.address]);
    document.listeners.values_mut().for_each(|listener| listener.connections = Some(2));
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let (first, _first) = client.websocket();
    let first = client.runtime.block_on(first).unwrap();
    assert_eq!(first.status(), 200);
    let (second, _second) = client.websocket();
    assert_eq!(client.runtime.block_on(second).unwrap().status(), 503);
}

#[test]
fn a_page_is_no_websocket() {
    let upstream = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let (response, _sending) = client.websocket();
    assert_eq!(client.runtime.block_on(response).unwrap().status(), 502);
}
