//! Tests real-world protocol behaviour: NTLM, HTTP/2 stream limits, upgrades, protocol mismatches and
//! PostgreSQL.

use std::{
    io::{Read, Write},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use h2::Reason;
use http::{Request, Response};
use tokio::{net::TcpListener, runtime::Runtime, sync::watch};

use gogate::config::document::ServiceProtocol;

use super::http2::Client;
use crate::{
    harness::upstream::{Gateway, Message, Peer, Upstream, document, eventually, service, yaml},
    https::tls_passthrough::client_hello,
};

/// Mimics NTLM in IIS: after both handshake tokens, the connection stays authenticated as alice.
fn ntlm_upstream(open: &Arc<AtomicUsize>) -> Upstream {
    let open = Arc::clone(open);
    Upstream::start(move |mut peer| {
        let (mut challenged, mut user) = (false, None);
        open.fetch_add(1, Ordering::SeqCst);
        while let Some(request) = peer.request() {
            let token = request.field("authorization").and_then(|value| value.strip_prefix("NTLM "));
            match token {
                Some("first") => challenged = true,
                Some("last") if challenged => user = Some("alice"),
                _ => {}
            }
            match user {
                Some(user) => {
                    peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{user}", user.len()));
                }
                None => peer.send(
                    "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: NTLM challenge\r\nContent-Length: 0\r\n\r\n",
                ),
            }
        }
        open.fetch_sub(1, Ordering::SeqCst);
    })
}

fn get_with_auth_token(client: &mut Peer, token: &str) -> Message {
    client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nAuthorization: NTLM {token}\r\n\r\n"));
    client.response()
}

#[test]
fn ntlm_upstream_connection_is_not_shared_between_clients() {
    let open = Arc::default();
    let upstream = ntlm_upstream(&open);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    let mut alice = gateway.client();
    assert_eq!(
        [alice.get("/"), get_with_auth_token(&mut alice, "first")].map(|response| response.status()),
        [401; 2]
    );
    assert_eq!(get_with_auth_token(&mut alice, "last").text(), "alice");
    for _ in 0..3 {
        let mut other = gateway.client();
        assert_eq!([other.get("/"), other.get("/")].map(|response| response.status()), [401; 2]);
        assert_eq!(alice.get("/").text(), "alice", "she stays logged in");
    }
    drop(alice);
    eventually("the connections end with their clients'", || match open.load(Ordering::SeqCst) {
        0 => Ok(()),
        left => Err(format!("{left} connections")),
    });
}

#[test]
fn ntlm_connection_of_an_http2_client_is_never_reused() {
    let open = Arc::default();
    let upstream = ntlm_upstream(&open);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    let mut alice = Client::connect(gateway.address());
    for token in ["first", "last", "first", "last"] {
        let request = Request::get("http://a/").header("authorization", format!("NTLM {token}"));
        let response = alice.send(request, "");
        assert_eq!(alice.read(response).unwrap().0.status(), 401, "the next request has another connection");
        assert_eq!(gateway.client().get("/").status(), 401);
    }
}

/// An HTTP/2 service with a low stream limit. It delays its SETTINGS until `ready` is set, and can refuse its
/// first streams.
struct StreamLimitedService {
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    ready: watch::Sender<bool>,
}

fn stream_limited_service(runtime: &Runtime, streams_max: u32, refused: usize) -> StreamLimitedService {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let (left, connections) = (Arc::new(AtomicUsize::new(refused)), Arc::new(AtomicUsize::new(0)));
    let (ready, may_speak) = watch::channel(false);
    let counted = Arc::clone(&connections);
    runtime.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::SeqCst);
            let (left, mut may_speak) = (Arc::clone(&left), may_speak.clone());
            tokio::spawn(async move {
                may_speak.wait_for(|may| *may).await.unwrap();
                let mut builder = h2::server::Builder::new();
                let mut connection =
                    builder.max_concurrent_streams(streams_max).handshake::<_, Bytes>(tcp).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    let take = |left: usize| left.checked_sub(1);
                    if left.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok() {
                        respond.send_reset(Reason::REFUSED_STREAM);
                    } else {
                        let _ = respond.send_response(Response::new(()), true);
                    }
                }
            });
        }
    });
    StreamLimitedService { address, connections, ready }
}

#[test]
fn request_burst_is_queued_at_the_upstream_stream_limit() {
    let runtime = Runtime::new().unwrap();
    for (streams_max, refused) in [(10, 0), (1, 0), (10, 30)] {
        let small = stream_limited_service(&runtime, streams_max, refused);
        let mut document = document(&[small.address]);
        service(&mut document).protocol = ServiceProtocol::Http2;
        service(&mut document).pool.max_connections = 3;
        let gateway = Gateway::start_with(1, Duration::ZERO, &document);
        let mut client = Client::connect(gateway.address());
        let calls: Vec<_> = (0..60).map(|_| client.send(Request::post("http://a/"), "")).collect();
        gateway.await_metric(r#"gogate_http2_streams_active{listener="web"} 60"#);
        small.ready.send_replace(true);
        for call in calls {
            assert_eq!(
                client.read(call).unwrap().0.status(),
                200,
                "{streams_max} streams, {refused} refused"
            );
        }
        assert!(small.connections.load(Ordering::SeqCst) <= 3);
    }
}

#[test]
fn a_request_may_be_slow_once_its_response_has_begun() {
    let upstream = Upstream::start(|mut peer| {
        peer.head();
        peer.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        for _ in 0..3 {
            let received = String::from_utf8(peer.chunk()).unwrap();
            peer.send(&format!("{:x}\r\n{received}\r\n", received.len()));
        }
        peer.send("0\r\n\r\n");
    });
    let silent = Upstream::start(|mut peer| while !peer.is_closed() {});
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
limits: {{ body_rate_min: 1000, body_rate_grace: 1s }}
services: {{ s: {{ endpoints: ['{}'] }}, silent: {{ endpoints: ['{}'] }} }}
routes: [{{ name: silent, match: {{ path: /silent }}, service: silent }}, {{ name: all, match: {{}}, service: s }}]",
        upstream.address, silent.address
    )));
    let begin = |path: &str| {
        let mut client = gateway.client();
        client.send(&format!("POST {path} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"));
        client
    };
    let mut client = begin("/");
    client.head();
    for _ in 0..3 {
        assert_eq!(begin("/silent").response().status(), 408, "it is as slow, and nobody responds to it");
        client.send("2\r\nhi\r\n");
        assert_eq!(client.chunk(), b"hi");
    }
}

#[test]
fn an_upgrade_may_have_a_body() {
    let upstream = Upstream::start(|mut peer| {
        let request = peer.request().unwrap();
        assert_eq!((request.field("upgrade"), request.text().as_str()), (Some("tcp"), "{\"Tty\":true}"));
        peer.send("HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\nhello ");
        let mut received = [0; 3];
        peer.0.read_exact(&mut received).unwrap();
        peer.0.get_mut().write_all(&received).unwrap();
    });
    let gateway = Gateway::start(&document(&[upstream.address]));
    let head = "POST /exec/1/start HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n";
    for body in [
        "Content-Length: 12\r\n\r\n{\"Tty\":true}",
        "Transfer-Encoding: chunked\r\n\r\nc\r\n{\"Tty\":true}\r\n0\r\n\r\n",
    ] {
        let mut client = gateway.client();
        client.send(&format!("{head}{body}"));
        assert_eq!(client.response().status(), 101);
        client.send("you");
        let mut received = String::new();
        client.0.read_to_string(&mut received).unwrap();
        assert_eq!(received, "hello you");
    }
}

#[test]
fn a_response_without_a_body_has_no_length_over_http_2() {
    let upstream = Upstream::replying("HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n");
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = Client::connect(gateway.address());
    let response = client.send(Request::get("http://a/"), "");
    let (head, ..) = client.read(response).unwrap();
    assert!(head.status() == 204 && !head.headers().contains_key("content-length"), "{head:?}");
}

#[test]
fn protocol_mismatch_error_names_the_setting_to_change() {
    // Mimic how TLS, HTTP/2 and HTTP/1 servers respond to a client that uses another protocol.
    let tls = Upstream::start(|mut peer| {
        peer.head();
        peer.0.get_mut().write_all(b"\x15\x03\x01\0\x02\x02\x46").unwrap();
    });
    let http2 = Upstream::start(|mut peer| {
        peer.0.get_mut().write_all(b"\0\0\0\x04\0\0\0\0\0").unwrap();
        peer.head();
    });
    let http1 = Upstream::start(|mut peer| {
        peer.head();
        peer.send("HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        // Read until EOF, because closing with unread data sends a reset that may overtake the response.
        while !peer.is_closed() {}
    });
    for (endpoint, protocol, expected) in [
        (tls.address, ServiceProtocol::Http1, "`tls: {}`"),
        (http2.address, ServiceProtocol::Http1, "`protocol: h2c`"),
        (http1.address, ServiceProtocol::Http2, "`protocol: http1`"),
    ] {
        let mut document = document(&[endpoint]);
        service(&mut document).protocol = protocol;
        let reply = Gateway::start(&document).client().get("/");
        assert!(reply.status() == 502 && reply.text().contains(expected), "{expected}: {reply:?}");
    }
    // gRPC servers close an HTTP/1 connection without responding.
    let silent = Upstream::start(|mut peer| peer.head());
    let gateway = Gateway::start(&document(&[silent.address]));
    let mut client = Client::connect(gateway.address());
    let response = client.send(Request::post("http://a/").header("content-type", "application/grpc"), "x");
    let (head, ..) = client.read(response).unwrap();
    assert!(head.headers()["grpc-message"].to_str().unwrap().contains("`protocol: h2c`"), "{head:?}");
}

/// The plaintext `SSLRequest` message that a PostgreSQL client sends first.
pub const POSTGRES_SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
pub const POSTGRES_GSSAPI_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];

#[test]
fn postgresql_connections_are_routed_by_sni() {
    let database = |name: &'static str, agrees: &'static str| {
        Upstream::start(move |mut peer| {
            let mut request = [0; 8];
            peer.0.read_exact(&mut request).unwrap();
            assert_eq!(request, POSTGRES_SSL_REQUEST);
            peer.send(agrees);
            let mut hello = vec![0; client_hello(Some("x.example"), 1 << 14).len()];
            if peer.0.read_exact(&mut hello).is_ok() {
                assert_eq!(hello[0], 22);
                peer.send(name);
            }
        })
    };
    let databases = [database("a", "S"), database("b", "S"), database("c", "N")];
    let [a, b, clear] = databases.each_ref().map(|database| database.address);
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tls_passthrough, sni: {{ a.example: a, b.example: b, c.example: c }} }} }}
services: {{ a: {{ endpoints: ['{a}'] }}, b: {{ endpoints: ['{b}'] }}, c: {{ endpoints: ['{clear}'] }} }}"
    )));
    for (first, name, expected) in [
        (&[(POSTGRES_SSL_REQUEST, "S")][..], "a.example", "a"),
        (&[(POSTGRES_GSSAPI_REQUEST, "N"), (POSTGRES_SSL_REQUEST, "S")][..], "b.example", "b"),
        (&[(POSTGRES_SSL_REQUEST, "S")][..], "c.example", ""),
    ] {
        let mut client = gateway.client();
        for (request, expected) in first {
            client.0.get_mut().write_all(request).unwrap();
            let mut response = [0];
            client.0.read_exact(&mut response).unwrap();
            assert_eq!(response, expected.as_bytes());
        }
        client.0.get_mut().write_all(&client_hello(Some(name), 1 << 14)).unwrap();
        let mut received = String::new();
        let _ = client.0.read_to_string(&mut received);
        assert_eq!(received, expected, "{name}");
    }
    gateway.await_metric(r#"gogate_rejections_total{reason="tls_failed"} 1"#);
    // A client without TLS sends its startup message immediately.
    let mut client = gateway.client();
    client.0.get_mut().write_all(b"\0\0\0\x10\0\x03\0\0user\0me\0").unwrap();
    let mut error = String::new();
    client.0.read_to_string(&mut error).unwrap();
    assert!(error.starts_with('E') && error.contains("sslmode=require"), "{error:?}");
    gateway.await_metric(r#"gogate_rejections_total{reason="not_tls"} 1"#);
}
