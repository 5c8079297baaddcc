//! Tests proxied gRPC calls: gRPC-Web, retries and calls that the service aborts.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use h2::{Reason, RecvStream, server::SendResponse};
use http::{HeaderMap, Request, Response};
use tokio::{net::TcpListener, runtime::Runtime, sync::mpsc};

use gogate::config::document::{PathPattern, Retries, RetryOn, ServiceProtocol};

use super::http2::Client;
use crate::harness::{
    free_address,
    upstream::{Gateway, Message, Peer, TIMEOUT, Upstream, document, service, yaml},
};

/// A length-prefixed gRPC message with the payload "hi".
const MESSAGE: &[u8] = b"\0\0\0\0\x02hi";

/// Starts a gRPC-Web gateway, and a second gateway behind it that exposes the HTTP/1 `endpoint` over HTTP/2.
fn start_grpc_web_gateways(endpoint: &Upstream, retries: Option<Retries>) -> (Gateway, Gateway) {
    let behind = Gateway::start(&document(&[endpoint.address]));
    let mut document = document(&[behind.address()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    // Enable compression to check that it is never applied to gRPC calls.
    let policies =
        "policies: { browsers: { grpc_web: true, compress: { min_bytes: 0, types: [application/*] } } }";
    document.policies = yaml(policies).policies;
    document.routes[0].policies.push("browsers".to_owned());
    document.routes[0].matches.path = PathPattern::Prefix("/shop.Cart".to_owned());
    document.routes[0].retries = retries;
    (Gateway::start(&document), behind)
}

/// Starts an endpoint that expects [`MESSAGE`] and sends it back with gRPC trailers.
fn grpc_echo_upstream() -> Upstream {
    Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            assert_eq!(request.field("content-type"), Some("application/grpc+proto"));
            assert_eq!((request.field("te"), &*request.body), (Some("trailers"), MESSAGE));
            peer.send("HTTP/1.1 200 OK\r\nContent-Type: application/grpc+proto\r\nTransfer-Encoding: chunked\r\nTrailer: grpc-status\r\n\r\n");
            peer.send("7\r\n\0\0\0\0\x02hi\r\n0\r\ngrpc-status: 0\r\ngrpc-message: fine\r\n\r\n");
        }
    })
}

/// Makes a gRPC-Web call over HTTP/1.1.
fn grpc_web_call(client: &mut Peer, path: &str, kind: &str, body: &[u8]) -> Message {
    let body = String::from_utf8(body.to_vec()).unwrap();
    let length = body.len();
    client.send(&format!(
        "POST {path} HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n{body}"
    ));
    client.response()
}

#[test]
fn grpc_web_encodes_trailers_in_the_body() {
    let endpoint = grpc_echo_upstream();
    let (gateway, _behind) = start_grpc_web_gateways(&endpoint, None);
    let mut client = gateway.client();
    let expected = [MESSAGE, b"\x80\0\0\0\x24grpc-status: 0\r\ngrpc-message: fine\r\n"].concat();
    let response = grpc_web_call(&mut client, "/shop.Cart/Add", "application/grpc-web+proto", MESSAGE);
    assert_eq!(response.field("content-type"), Some("application/grpc-web+proto"));
    assert_eq!(response.body, expected);
    let text = BASE64.encode(MESSAGE);
    let response =
        grpc_web_call(&mut client, "/shop.Cart/Add", "application/grpc-web-text+proto", text.as_bytes());
    assert_eq!(response.field("content-type"), Some("application/grpc-web-text+proto"));
    // The message and the trailers are base64-encoded and padded separately.
    let pieces = response.text();
    let cut = pieces.find("gAAA").unwrap();
    let decoded = [&pieces[..cut], &pieces[cut..]].map(|piece| BASE64.decode(piece).unwrap()).concat();
    assert_eq!(decoded, expected);
    gateway.await_metric(r#"gogate_grpc_calls_total{route="all",service="service",grpc_status="0"} 2"#);
}

#[test]
fn grpc_web_failure_is_reported_in_response_headers() {
    let endpoint = Upstream::start(drop);
    let (gateway, _behind) = start_grpc_web_gateways(&endpoint, None);
    let mut client = gateway.client();
    let response = grpc_web_call(&mut client, "/shop.Cart/Add", "application/grpc-web", MESSAGE);
    assert_eq!((response.status(), response.field("grpc-status")), (200, Some("14")));
    assert_eq!(response.field("content-type"), Some("application/grpc-web"));
    for body in ["no base64!!!", "AAAAAAA"] {
        let response = grpc_web_call(
            &mut gateway.client(),
            "/shop.Cart/Add",
            "application/grpc-web-text",
            body.as_bytes(),
        );
        assert_eq!((response.status(), response.field("grpc-status")), (200, Some("3")), "{body}");
    }
}

#[test]
fn call_is_retried_with_its_body_on_a_configured_status() {
    let calls = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&calls);
    let endpoint = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            assert_eq!(request.body, MESSAGE);
            let status = if seen.fetch_add(1, Ordering::SeqCst).is_multiple_of(2) { 14 } else { 0 };
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\nContent-Length: 0\r\ngrpc-status: {status}\r\n\r\n"
            ));
        }
    });
    for (grpc, expected, made) in [(1 << 14, "0", 2), (1 << 4, "14", 3)] {
        let on = RetryOn { grpc, ..RetryOn::default() };
        let (gateway, _behind) =
            start_grpc_web_gateways(&endpoint, Some(Retries { on, ..Retries::default() }));
        let response =
            grpc_web_call(&mut gateway.client(), "/shop.Cart/Add", "application/grpc-web", MESSAGE);
        assert_eq!(response.field("grpc-status"), Some(expected));
        assert_eq!(calls.load(Ordering::SeqCst), made);
    }
}

#[test]
fn call_is_retried_after_a_connect_failure() {
    let endpoint = grpc_echo_upstream();
    let behind = Gateway::start(&document(&[endpoint.address]));
    let mut document = document(&[free_address(), behind.address()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    let on = RetryOn { grpc: 1 << 14, ..RetryOn::default() };
    document.routes[0].retries = Some(Retries { on, ..Retries::default() });
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    // With two calls, round robin reaches the dead endpoint.
    for _ in 0..2 {
        let request = Request::post("http://a/shop.Cart/Add").header("te", "trailers");
        let request = request.header("content-type", "application/grpc+proto");
        let response = client.send(request, std::str::from_utf8(MESSAGE).unwrap());
        let trailers = client.read(response).unwrap().2;
        assert_eq!(trailers.expect("the call is answered")["grpc-status"], "0");
    }
    gateway.await_metric(r#"gogate_retries_total{service="service",reason="grpc"}"#);
}

#[test]
fn missing_grpc_status_is_derived_from_the_http_status_in_metrics() {
    let endpoint = Upstream::start(|mut peer| {
        while peer.request().is_some() {
            peer.send("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let (gateway, _behind) = start_grpc_web_gateways(&endpoint, None);
    let response = grpc_web_call(&mut gateway.client(), "/shop.Cart/Add", "application/grpc-web", MESSAGE);
    assert_eq!((response.status(), response.field("grpc-status")), (503, None));
    gateway.await_metric(r#"gogate_grpc_calls_total{route="all",service="service",grpc_status="14"} 1"#);
}

/// Starts a gRPC service that ends or aborts each call as selected by the request path.
fn faulty_service(runtime: &Runtime) -> SocketAddr {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let has_refused = Arc::new(AtomicBool::new(false));
    runtime.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let has_refused = Arc::clone(&has_refused);
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(tcp).await.unwrap();
                let (die, mut dies) = mpsc::unbounded_channel();
                loop {
                    tokio::select! {
                        call = connection.accept() => {
                            let Some(Ok((call, respond))) = call else { return };
                            tokio::spawn(serve_call(call, respond, die.clone(), Arc::clone(&has_refused)));
                        }
                        Some(()) = dies.recv() => return,
                    }
                }
            });
        }
    });
    address
}

async fn serve_call(
    call: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    die: mpsc::UnboundedSender<()>,
    has_refused: Arc<AtomicBool>,
) {
    let path = call.uri().path().to_owned();
    let left = call.headers().get("grpc-timeout").map(|left| left.to_str().unwrap().to_owned());
    let time_is_over = async || {
        let left = left.as_ref().unwrap();
        let (number, unit) = left.split_at(left.len() - 1);
        let nanoseconds = number.parse::<u64>().unwrap() * if unit == "u" { 1000 } else { 1 };
        tokio::time::sleep(Duration::from_nanos(nanoseconds)).await;
    };
    let mut body = call.into_body();
    let first = body.data().await.unwrap().unwrap();
    assert_eq!(first, MESSAGE);
    let head = Response::builder().header("content-type", "application/grpc");
    let head = head.header("left", left.as_deref().unwrap_or("")).body(()).unwrap();
    match &*path {
        "/at-once/late" => {
            time_is_over().await;
            return respond.send_reset(Reason::CANCEL);
        }
        "/at-once/dies" => return die.send(()).unwrap(),
        "/at-once/ends" => return drop(respond.send_response(head, true).unwrap()),
        "/at-once/resets" => return respond.send_reset(Reason::INTERNAL_ERROR),
        "/at-once/refuses" if !has_refused.swap(true, Ordering::SeqCst) => {
            return respond.send_reset(Reason::REFUSED_STREAM);
        }
        _ => {}
    }
    let mut sending = respond.send_response(head, false).unwrap();
    sending.send_data(first, false).unwrap();
    if path == "/begun/late" {
        time_is_over().await;
        return sending.send_reset(Reason::CANCEL);
    }
    // The client ends its request only after it has received the first message.
    assert!(body.data().await.is_none_or(|end| end.unwrap().is_empty()));
    match &*path {
        "/begun/dies" => die.send(()).unwrap(),
        "/begun/resets" => sending.send_reset(Reason::INTERNAL_ERROR),
        "/begun/ends" => sending.send_data(Bytes::new(), true).unwrap(),
        _ => {
            let status = HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]);
            sending.send_trailers(status).unwrap();
        }
    }
}

/// Starts a gateway in front of [`faulty_service`], with the given route timeout.
fn gateway_to_faulty_service(runtime: &Runtime, timeout: Option<Duration>) -> Gateway {
    let mut document = document(&[faulty_service(runtime)]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    document.routes[0].timeout = timeout;
    Gateway::start(&document)
}

fn call_with_timeout(client: &mut Client, path: &str, timeout: &str) -> (HeaderMap, Option<HeaderMap>) {
    let request = Request::post(format!("http://a{path}")).header("content-type", "application/grpc");
    let response = client.send(request.header("grpc-timeout", timeout), str::from_utf8(MESSAGE).unwrap());
    let (head, _, trailers) = client.read(response).unwrap();
    (head.into_parts().0.headers, trailers)
}

#[test]
fn a_call_that_its_service_resets_at_the_deadline_ends_with_deadline_exceeded() {
    let runtime = Runtime::new().unwrap();
    let gateway = gateway_to_faulty_service(&runtime, None);
    let mut client = Client::connect(gateway.address());
    // Repeat, because timer granularity decides whether the service or the gateway sees the deadline first.
    for path in ["/at-once/late", "/begun/late"].repeat(10) {
        let (head, trailers) = call_with_timeout(&mut client, path, "60m");
        assert_eq!(trailers.unwrap_or(head)["grpc-status"], "4", "{path}");
    }
}

#[test]
fn forwarded_grpc_timeout_is_the_calls_deadline_not_the_route_timeout() {
    let runtime = Runtime::new().unwrap();
    let gateway = gateway_to_faulty_service(&runtime, Some(Duration::from_secs(60)));
    let (head, _) = call_with_timeout(&mut Client::connect(gateway.address()), "/begun/well", "1H");
    let left = head["left"].to_str().unwrap();
    assert!(left.strip_suffix('m').is_some_and(|ms| ms.parse::<u32>().unwrap() > 3_500_000), "{left}");
}

#[test]
fn a_retried_call_gets_only_the_time_that_is_left() {
    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut document = document(&[listener.local_addr().unwrap()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    let (sender, timeouts) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((call, mut respond))) = connection.accept().await {
            drop(sender.send(call.headers()["grpc-timeout"].to_str().unwrap().to_owned()));
            respond.send_reset(Reason::REFUSED_STREAM);
        }
    });
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let request = Request::post("http://a/refused").header("content-type", "application/grpc");
    let response = client.send(request.header("grpc-timeout", "2S"), str::from_utf8(MESSAGE).unwrap());
    client.read(response).unwrap();
    let sent: Vec<_> = timeouts.try_iter().take(2).collect();
    let microseconds = |text: &str| text.strip_suffix('u').unwrap().parse::<u64>().unwrap();
    assert!(microseconds(&sent[1]) < microseconds(&sent[0]), "{sent:?}");
}

#[test]
fn call_aborted_by_the_service_ends_with_a_grpc_status() {
    let runtime = Runtime::new().unwrap();
    let gateway = gateway_to_faulty_service(&runtime, None);
    let mut client = Client::connect(gateway.address());
    for (path, expected) in [
        ("/at-once/dies", "14"),
        ("/at-once/resets", "14"),
        ("/at-once/ends", "2"),
        // A refused stream was not processed, so the gateway retries it.
        ("/at-once/refuses", "0"),
        ("/begun/dies", "14"),
        ("/begun/resets", "14"),
        ("/begun/ends", "2"),
        ("/begun/well", "0"),
    ] {
        let request = Request::post(format!("http://a{path}")).header("content-type", "application/grpc");
        let request = request.header("te", "trailers").body(()).unwrap();
        let (response, mut sending) = client.requests.send_request(request, false).unwrap();
        sending.send_data(Bytes::from_static(MESSAGE), false).unwrap();
        let status = client.runtime.block_on(async {
            let (head, mut body) = response.await.unwrap().into_parts();
            if let Some(status) = head.headers.get("grpc-status") {
                return status.clone();
            }
            if path != "/at-once/ends" {
                assert_eq!(body.data().await.unwrap().unwrap(), MESSAGE, "{path}");
            }
            sending.send_data(Bytes::new(), true).unwrap();
            while let Some(data) = body.data().await {
                assert!(data.unwrap().is_empty(), "{path}");
            }
            body.trailers().await.unwrap().unwrap()["grpc-status"].clone()
        });
        assert_eq!(status, expected, "{path}");
    }
}

#[test]
fn retried_body_is_sent_completely_despite_an_early_response() {
    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let mut document = document(&[listener.local_addr().unwrap()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    runtime.spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        // The window is smaller than the body, so that most of the body waits for flow control.
        let mut connection =
            h2::server::Builder::new().initial_window_size(500).handshake(tcp).await.unwrap();
        let (_, mut refused) = connection.accept().await.unwrap().unwrap();
        refused.send_reset(Reason::REFUSED_STREAM);
        let mut others = Vec::new();
        while let Some(Ok((call, mut respond))) = connection.accept().await {
            others.push(tokio::spawn(async move {
                let mut sending = respond.send_response(Response::new(()), false).unwrap();
                let (mut body, mut seen) = (call.into_body(), Vec::new());
                while let Some(data) = body.data().await {
                    let data = data.unwrap();
                    seen.extend_from_slice(&data);
                    body.flow_control().release_capacity(data.len()).unwrap();
                }
                sending.send_data(Bytes::from(seen), true).unwrap();
            }));
        }
    });
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let body: String = (0..1_000).map(|number| format!("{number} ")).collect();
    let response = client.send(Request::post("http://a/"), &body);
    assert_eq!(client.read(response).unwrap().1, body);
}

#[test]
fn request_timeout_applies_to_grpc_calls_to_an_http1_service() {
    let silent = Upstream::start(|mut peer| while peer.request().is_some() {});
    let mut document = document(&[silent.address]);
    service(&mut document).timeouts.request = Duration::from_millis(50);
    let gateway = Gateway::start(&document);
    let mut client = Client::connect(gateway.address());
    let request = Request::post("http://a/").header("content-type", "application/grpc");
    let response = client.send(request, "x");
    let head = client.runtime.block_on(async { tokio::time::timeout(TIMEOUT, response).await });
    assert_eq!(head.unwrap().unwrap().headers()["grpc-status"], "4");
}

#[test]
fn a_configured_error_status_becomes_a_grpc_status() {
    let gateway = Gateway::start(&yaml(
        "listeners: { web: { address: '127.0.0.1:0' } }
routes:
  - { name: a, match: { path: /shop.Cart/Missing }, respond: { status: 404, body: gone } }
  - { name: b, match: { path: /shop.Cart/Broken }, respond: { status: 500 } }
  - { name: c, match: { path: /shop.Cart/Share }, split: [{ status: 500, weight: 1 }] }",
    ));
    Runtime::new().unwrap().block_on(async {
        let tcp = tokio::net::TcpStream::connect(gateway.address()).await.unwrap();
        let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
        tokio::spawn(connection);
        for (method, expected) in [("Missing", "12"), ("Broken", "14"), ("Share", "14")] {
            let call = Request::post(format!("http://a/shop.Cart/{method}"))
                .header("content-type", "application/grpc");
            let response = client.send_request(call.body(()).unwrap(), true).unwrap().0.await.unwrap();
            assert!(response.status() == 200 && response.body().is_end_stream(), "{response:?}");
            assert_eq!(response.headers()["grpc-status"], expected);
        }
    });
}
