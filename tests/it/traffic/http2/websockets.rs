//! Tests WebSockets over HTTP/2 streams (RFC 8441).

use std::{
    io::{Read, Write},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use h2::{Reason, SendStream, client::ResponseFuture, ext::Protocol};
use http::{Request, StatusCode};
use socket2::SockRef;

use super::Client;
use crate::harness::upstream::{Gateway, Upstream, document, eventually};

/// Starts a WebSocket echo endpoint that computes `Sec-WebSocket-Accept` with `accept`.
fn websocket_upstream(accept: fn(&str) -> String) -> Upstream {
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

/// Computes `Sec-WebSocket-Accept` (RFC 6455, section 4.2.2).
fn websocket_accept(key: &str) -> String {
    let text = format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64.encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

impl Client {
    /// Opens a WebSocket with an extended CONNECT request.
    fn open_websocket(&mut self) -> (ResponseFuture, SendStream<Bytes>) {
        eventually("the gateway enables extended CONNECT", || {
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
fn websocket_is_tunnelled_over_an_http2_stream() {
    let upstream = websocket_upstream(websocket_accept);
    let mut document = document(&[upstream.address]);
    document.routes[0].matches.path = gogate::config::document::PathPattern::Exact("/chat".to_owned());
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let (response, mut sending) = client.open_websocket();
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
        // The stream ends when the endpoint closes its connection.
        while let Some(data) = body.data().await {
            echoed.extend_from_slice(&data.unwrap());
        }
        assert_eq!(String::from_utf8_lossy(&echoed), "hi,hello world");
    });
    let (response, mut sending) = client.open_websocket();
    client.runtime.block_on(async {
        let mut body = response.await.unwrap().into_body();
        sending.send_data(Bytes::from("reset"), false).unwrap();
        let reason = loop {
            if let Err(error) = body.data().await.unwrap() {
                break error.reason();
            }
        };
        assert_eq!(reason, Some(Reason::CANCEL), "a TCP reset must reset the stream");
    });
    let (response, mut sending) = client.open_websocket();
    client.runtime.block_on(async {
        let mut body = response.await.unwrap().into_body();
        sending.send_data(Bytes::from("leave"), false).unwrap();
        while body.data().await.is_some() {}
        // Sending data after the endpoint has closed also ends the stream.
        sending.send_data(Bytes::from("more"), false).unwrap();
    });
    gateway.await_metric(r#"gogate_http2_streams_active{listener="web"} 0"#);
    gateway.await_metric(r#"gogate_requests_total{route="all",service="service",method="GET",code="101"} 3"#);
}

#[test]
fn invalid_upstream_websocket_handshake_becomes_502() {
    for upstream in [websocket_upstream(|_| "x".to_owned()), Upstream::echo()] {
        let gateway = Gateway::start(&document(&[upstream.address]));
        let mut client = Client::connect(gateway.address());
        let (response, _sending) = client.open_websocket();
        assert_eq!(client.runtime.block_on(response).unwrap().status(), 502);
    }
}

#[test]
fn a_websocket_counts_as_a_connection() {
    let upstream = websocket_upstream(websocket_accept);
    let mut document = document(&[upstream.address]);
    document.listeners.values_mut().for_each(|listener| listener.connections = Some(2));
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let (first, _first) = client.open_websocket();
    let first = client.runtime.block_on(first).unwrap();
    assert_eq!(first.status(), 200);
    let (second, _second) = client.open_websocket();
    assert_eq!(client.runtime.block_on(second).unwrap().status(), 503);
}

#[test]
fn plain_200_response_to_a_websocket_request_becomes_502() {
    let upstream = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let (response, _sending) = client.open_websocket();
    assert_eq!(client.runtime.block_on(response).unwrap().status(), 502);
}
