//! Tests HTTP/2 between the gateway and endpoints.

use std::time::Duration;

use http::{Request, Response};

use gogate::config::document::ServiceProtocol;

use super::{Client, get_request, start_chained_gateways};
use crate::harness::upstream::{Gateway, TIMEOUT, Upstream, document, eventually, service};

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
    assert_eq!(
        ["/50", "/100"].map(|path| client.send_and_read(get_request(path), "").0.as_u16()),
        [200, 502]
    );
}

#[test]
fn an_upload_that_the_service_does_not_read_blocks_no_later_upload() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut document = document(&[listener.local_addr().unwrap()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    service(&mut document).timeouts.idle = Duration::from_secs(3600);
    let (paused, has_paused) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            // By default, the window of the connection is no larger than that of one stream.
            let (mut connection, paused) = (h2::server::handshake(tcp).await.unwrap(), paused.clone());
            tokio::spawn(async move {
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path() == "/paused" {
                        paused.send((request, respond)).unwrap();
                        continue;
                    }
                    tokio::spawn(async move {
                        if let Some(Ok(_)) = request.into_body().data().await {
                            let _ = respond.send_response(Response::new(()), true);
                        }
                    });
                }
            });
        }
    });
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let post = |path: &str, bytes: usize| {
        let mut client = gateway.client();
        client.send(&format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {bytes}\r\n\r\n{}",
            "a".repeat(bytes)
        ));
        client
    };
    let _paused = (post("/paused", 70_000), has_paused.recv_timeout(TIMEOUT).unwrap());
    let mut uploads = Vec::new();
    eventually("an upload uses a second connection", || {
        uploads.push(post("/", 10));
        let metrics = gateway.metrics();
        let connections = metrics.lines().filter(|line| line.starts_with("gogate_upstream_connections{"));
        let count: u32 =
            connections.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum();
        if count == 2 { Ok(()) } else { Err(count.to_string()) }
    });
    assert_eq!(post("/", 10).response().status(), 200);
}

#[test]
fn many_requests_share_one_connection_to_an_endpoint() {
    let upstream = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            // Delay the response so that requests overlap. The exact duration does not matter.
            std::thread::sleep(Duration::from_millis(50));
            let body = request.text();
            peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let (gateway, behind) = start_chained_gateways(upstream.address);
    let mut client = Client::connect(gateway.address());
    let mut send_concurrently = |repeats| {
        let bodies: Vec<String> = (0..60).map(|number| format!("{number}-").repeat(repeats)).collect();
        let in_flight: Vec<_> =
            bodies.iter().map(|body| client.send(Request::post("http://a.example/"), body)).collect();
        for (response, expected) in in_flight.into_iter().zip(&bodies) {
            assert_eq!(client.read(response).unwrap().1, *expected);
        }
    };
    // These requests have no bodies, because the gateway opens another connection if a body waits for 100 ms, as it can on a busy machine.
    send_concurrently(0);
    send_concurrently(0);
    behind.await_metric(r#"gogate_connections_total{listener="web"} 1"#);
    send_concurrently(2000);
}

#[test]
fn draining_http2_endpoint_fails_no_request() {
    let upstream = Upstream::echo();
    let (gateway, behind) = start_chained_gateways(upstream.address);
    let next = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
    let mut both = document(&[behind.address(), next.address()]);
    service(&mut both).protocol = ServiceProtocol::Http2;
    gateway.publish(&both);
    let proxy = behind.proxy.clone();
    let drained = behind.runtime.spawn(async move { proxy.drain().await });
    for _ in 0..200 {
        assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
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
    let (gateway, _behind) = start_chained_gateways(upstream.address);
    let mut client = Client::connect(gateway.address());
    let response = client.send(get_request("/").header("te", "trailers"), "");
    let (_, text, trailers) = client.read(response).unwrap();
    assert_eq!((text.as_str(), &trailers.unwrap()["grpc-status"]), ("ok", &"5".parse().unwrap()));
    let response = client.send(get_request("/half"), "");
    assert!(client.read(response).is_err());
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
}

#[test]
fn cancelling_streamed_responses_does_not_close_the_connection() {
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
        let response = client.send(get_request("/events"), "");
        client.runtime.block_on(response).unwrap();
    }
    assert_eq!(client.send_and_read(get_request("/"), "").0, 200);
}
