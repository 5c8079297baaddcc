//! Tests HTTP `Upgrade` (WebSocket and other protocols), from the handshake until the tunnel closes.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use gogate::config::document::Document;

use crate::harness::upstream::{Gateway, Message, Peer, TIMEOUT, Upstream, document, eventually, service};

const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: h2c, Chat/1, websocket\r\nSec-WebSocket-Key: k\r\n\r\n";
const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: chat/1\r\nSec-WebSocket-Accept: x\r\n\r\n";

/// A gateway, and an endpoint socket that the test controls.
struct TunnelFixture {
    gateway: Gateway,
    endpoint: TcpListener,
}

fn fixture(change: impl FnOnce(&mut Document)) -> TunnelFixture {
    let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut document = document(&[endpoint.local_addr().unwrap()]);
    change(&mut document);
    TunnelFixture { gateway: Gateway::start(&document), endpoint }
}

impl TunnelFixture {
    /// Sends `request` and returns the client, the endpoint's connection and the request as it arrived.
    fn forward(&self, request: &str) -> (Peer, Peer, Message) {
        let mut client = self.gateway.client();
        client.send(request);
        let mut endpoint = Peer::new(self.endpoint.accept().unwrap().0);
        let request = endpoint.request().unwrap();
        (client, endpoint, request)
    }

    /// Completes an upgrade and returns the client and endpoint sides of the tunnel.
    fn open_tunnel(&self) -> (Peer, Peer) {
        let (mut client, mut endpoint, _) = self.forward(UPGRADE_REQUEST);
        endpoint.send(UPGRADE_RESPONSE);
        assert_eq!(client.response().status(), 101);
        (client, endpoint)
    }
}

fn assert_forwarded(from: &mut Peer, to: &mut Peer, text: &str) {
    from.send(text);
    assert_receives(to, text);
}

fn assert_receives(peer: &mut Peer, text: &str) {
    let mut read = vec![0; text.len()];
    peer.0.read_exact(&mut read).unwrap();
    assert_eq!(String::from_utf8_lossy(&read), text);
}

fn shutdown_write(peer: &mut Peer) {
    peer.0.get_mut().shutdown(Shutdown::Write).unwrap();
}

#[test]
fn upgrade_handshake_is_forwarded_without_hop_by_hop_options() {
    let fixture = fixture(|_| {});
    let (mut client, mut endpoint, request) = fixture.forward(UPGRADE_REQUEST);
    assert_eq!(request.field("upgrade"), Some("Chat/1, websocket"), "HTTP/2 is not offered");
    assert_eq!(request.field("connection"), Some("upgrade"));
    assert_eq!(request.field("sec-websocket-key"), Some("k"));
    assert_eq!(request.field("x-forwarded-for"), Some("127.0.0.1"));
    endpoint.send(UPGRADE_RESPONSE);
    let response = client.response();
    assert_eq!(response.status(), 101, "{response:?}");
    assert_eq!(response.field("upgrade"), Some("chat/1"));
    assert_eq!(response.field("connection"), Some("upgrade"));
    assert_eq!(response.field("sec-websocket-accept"), Some("x"));
    assert!(response.field("content-length").is_none() && response.field("transfer-encoding").is_none());
    assert_forwarded(&mut client, &mut endpoint, "\0not HTTP\r\n\r\n");
    assert_forwarded(&mut endpoint, &mut client, "HTTP/1.1 200 OK\r\n\r\n");
}

#[test]
fn a_tunnel_ends_one_direction_at_a_time() {
    let fixture = fixture(|_| {});
    for client_ends_first in [true, false] {
        for other_goes_on in [true, false] {
            let (client, endpoint) = fixture.open_tunnel();
            let (mut first, mut second) =
                if client_ends_first { (client, endpoint) } else { (endpoint, client) };
            assert_forwarded(&mut first, &mut second, "a");
            assert_forwarded(&mut second, &mut first, "b");
            shutdown_write(&mut first);
            assert!(second.is_closed());
            if other_goes_on {
                for _ in 0..50 {
                    assert_forwarded(&mut second, &mut first, "c");
                }
            }
            shutdown_write(&mut second);
            assert!(first.is_closed());
        }
    }
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    fixture.gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 0");
    fixture.gateway.await_metric(
        "gogate_requests_total{route=\"all\",service=\"service\",method=\"GET\",code=\"101\"} 4",
    );
}

#[test]
fn tunnel_closes_on_reset_after_half_close_while_the_endpoint_is_idle() {
    let fixture = fixture(|_| {});
    let (mut client, mut endpoint) = fixture.open_tunnel();
    shutdown_write(&mut client);
    assert!(endpoint.is_closed());
    client.reset();
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    fixture.gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 0");
}

#[test]
fn data_sent_along_with_the_handshake_is_not_lost() {
    let fixture = fixture(|_| {});
    let (mut client, mut endpoint, _) = fixture.forward(&format!("{UPGRADE_REQUEST}\0early, and not HTTP"));
    endpoint.send(&format!("{UPGRADE_RESPONSE}right behind"));
    assert_eq!(client.response().status(), 101);
    assert_receives(&mut endpoint, "\0early, and not HTTP");
    assert_receives(&mut client, "right behind");
    assert_forwarded(&mut client, &mut endpoint, "later");
}

#[test]
fn data_after_a_declined_upgrade_is_parsed_as_http() {
    let fixture = fixture(|_| {});
    let next = "GET /next HTTP/1.1\r\nHost: a\r\n\r\n";
    let (mut client, mut endpoint, _) = fixture.forward(&format!("{UPGRADE_REQUEST}{next}"));
    endpoint.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nno");
    assert_eq!(client.response().text(), "no");
    assert_eq!(endpoint.request().unwrap().start, "GET /next HTTP/1.1");
    endpoint.send("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nyes");
    assert_eq!(client.response().text(), "yes");

    // Ambiguous framing is also rejected after a declined upgrade.
    let fixture = self::fixture(|_| {});
    let (mut client, mut endpoint, _) = fixture.forward(&format!(
        "{UPGRADE_REQUEST}POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    ));
    endpoint.send("HTTP/1.1 426 Upgrade Required\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(client.response().status(), 426);
    assert_eq!(client.response().status(), 400);
    assert!(client.is_closed());
}

#[test]
fn unsolicited_101_becomes_502() {
    for (request, response) in [
        ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", UPGRADE_RESPONSE),
        (UPGRADE_REQUEST, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n"),
        (
            UPGRADE_REQUEST,
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: chat/2\r\n\r\n",
        ),
        (UPGRADE_REQUEST, "HTTP/1.1 101 Switching Protocols\r\n\r\n"),
        ("GET / HTTP/1.0\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: chat/1\r\n\r\n", UPGRADE_RESPONSE),
    ] {
        let upstream = Upstream::replying(response);
        let gateway = Gateway::start(&document(&[upstream.address]));
        let mut client = gateway.client();
        client.send(request);
        let response = client.response();
        assert_eq!(response.status(), 502, "{request}");
        assert_eq!(response.field("proxy-status"), Some("gogate; error=http_protocol_error"));
    }
}

#[test]
fn h2c_upgrade_offer_is_ignored() {
    let upstream = Upstream::echo();
    let gateway = Gateway::start(&document(&[upstream.address]));
    let mut client = gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n");
    let response = client.response();
    assert_eq!(response.status(), 200);
    let text = response.text();
    assert!(!text.contains("upgrade") && !text.contains("http2-settings"), "{text}");
    assert_eq!(client.get("/").status(), 200);
}

#[test]
fn tunnels_survive_reloads() {
    let fixture = fixture(|_| {});
    let (mut client, mut endpoint) = fixture.open_tunnel();
    let other = Upstream::echo();
    for turn in 0..100 {
        let mut document = document(&[other.address]);
        document.listeners.get_mut("web").unwrap().connections = Some(100 + turn);
        fixture.gateway.publish(&document);
        assert_forwarded(&mut client, &mut endpoint, "up");
        assert_forwarded(&mut endpoint, &mut client, "down");
    }
    assert_eq!(fixture.gateway.client().get("/").status(), 200);
    let mut document = document(&[other.address]);
    document.listeners.clear();
    fixture.gateway.publish(&document);
    assert_forwarded(&mut client, &mut endpoint, "and on");
}

#[test]
fn idle_tunnel_is_closed() {
    let fixture = fixture(|document| {
        document.listeners.get_mut("web").unwrap().idle_timeout = Some(Duration::from_millis(200));
    });
    let (mut client, mut endpoint) = fixture.open_tunnel();
    assert!(client.is_closed() && endpoint.is_closed());
    fixture.gateway.await_metric("gogate_rejections_total{reason=\"stream_idle\"} 1");
}

#[test]
fn request_timeouts_do_not_apply_to_tunnels() {
    let fixture = fixture(|document| {
        document.routes[0].timeout = Some(Duration::from_secs(2));
        service(document).timeouts.idle = Duration::from_secs(1);
    });
    let (mut client, mut endpoint) = fixture.open_tunnel();
    assert_eq!(fixture.gateway.client().get("/").status(), 504, "a later request has run out of time");
    assert_forwarded(&mut client, &mut endpoint, "still");
    assert_forwarded(&mut endpoint, &mut client, "here");
}

#[test]
fn tunnel_does_not_count_against_pool_max_connections() {
    let fixture = fixture(|document| service(document).pool.max_connections = 1);
    let (_client, _endpoint) = fixture.open_tunnel();
    let (_second, _other) = fixture.open_tunnel();
    fixture.gateway.await_metric("gogate_upstream_connections{service=\"service\",state=\"active\"} 2");
}

#[test]
fn a_drain_waits_for_tunnels_until_its_deadline() {
    let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = Gateway::start_with_drain_deadline(
        Duration::from_millis(500),
        &document(&[endpoint.local_addr().unwrap()]),
    );
    let fixture = TunnelFixture { gateway, endpoint };
    let (mut client, mut endpoint) = fixture.open_tunnel();
    let proxy = std::sync::Arc::clone(&fixture.gateway.proxy);
    let started = std::time::Instant::now();
    let drained = fixture.gateway.runtime.spawn(async move { proxy.drain().await });
    await_refused(fixture.gateway.address());
    if started.elapsed() < Duration::from_millis(400) {
        assert_forwarded(&mut client, &mut endpoint, "still here");
    }
    assert!(client.is_closed() && endpoint.is_closed());
    assert!(started.elapsed() >= Duration::from_millis(500));
    fixture
        .gateway
        .runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, drained).await })
        .unwrap()
        .unwrap();
}

fn await_refused(address: SocketAddr) {
    eventually("new connections are refused", || match TcpStream::connect(address) {
        Ok(_) => Err("still accepts".to_owned()),
        Err(_) => Ok(()),
    });
}

#[test]
fn tunnel_carries_large_transfers_in_both_directions() {
    const TRANSFER_BYTES: usize = 8 << 20;
    let fixture = fixture(|_| {});
    let (client, endpoint) = fixture.open_tunnel();
    let (client, endpoint) = (client.0.into_inner(), endpoint.0.into_inner());
    std::thread::scope(|scope| {
        for (stream, fill) in [(&client, 1_u8), (&endpoint, 2)] {
            scope.spawn(move || {
                let mut stream = stream;
                stream.write_all(&vec![fill; TRANSFER_BYTES]).unwrap();
                stream.shutdown(Shutdown::Write).unwrap();
            });
            scope.spawn(move || {
                let mut stream = stream;
                let mut received = Vec::new();
                stream.read_to_end(&mut received).unwrap();
                assert!(received.len() == TRANSFER_BYTES && received.iter().all(|byte| *byte == 3 - fill));
            });
        }
    });
    drop((client, endpoint));
    fixture.gateway.await_metric(&format!(
        "gogate_stream_bytes_total{{listener=\"web\",direction=\"in\"}} {TRANSFER_BYTES}"
    ));
}

#[test]
fn several_upgrades_and_requests_share_a_gateway() {
    let fixture = fixture(|_| {});
    let mut tunnels: Vec<_> = (0..20).map(|_| fixture.open_tunnel()).collect();
    for (client, endpoint) in &mut tunnels {
        assert_forwarded(client, endpoint, "one");
        assert_forwarded(endpoint, client, "two");
    }
    // Send an ordinary request first, so that the upgrade happens on a reused connection.
    let mut client = fixture.gateway.client();
    client.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut endpoint = Peer::new(fixture.endpoint.accept().unwrap().0);
    endpoint.request().unwrap();
    endpoint.send("HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(client.response().status(), 204);
    client.send(UPGRADE_REQUEST);
    assert_eq!(endpoint.request().unwrap().field("upgrade"), Some("Chat/1, websocket"));
    endpoint.send(UPGRADE_RESPONSE);
    assert_eq!(client.response().status(), 101);
    assert_forwarded(&mut client, &mut endpoint, "three");
}
