//! Tests accepting PROXY protocol headers from trusted proxies and sending them to endpoints.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    time::Duration,
};

use gogate::config::document::Service;

use super::tcp::{
    assert_byte_forwarded, endpoints_from_addresses, listen, tcp_listener_document, with_read_timeout,
};
use crate::{
    harness::upstream::{Gateway, Peer, Upstream, yaml},
    https::tls_passthrough::length_prefixed,
};

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

fn v2_header(command: u8, family: u8, content: &[u8]) -> Vec<u8> {
    [V2_SIGNATURE, &[command, family], &length_prefixed(2, content)].concat()
}

fn v2_tcp4_header() -> Vec<u8> {
    v2_header(0x21, 0x11, &[192, 0, 2, 7, 198, 51, 100, 1, 0x10, 0, 0, 80, 4, 0, 1, 9])
}

/// Starts a gateway whose HTTP listener accepts PROXY headers from `trusted`.
fn gateway_trusting(trusted: &str) -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', proxy_protocol: true }} }}
services: {{ s: {{ endpoints: [{{ address: '{}' }}] }} }}
routes: [{{ name: all, service: s }}]
limits: {{ header_timeout: 2s }}
trusted_proxies: [{trusted}]
",
        upstream.address
    ));
    (Gateway::start(&document), upstream)
}

const REQUEST: &[u8] = b"GET /x HTTP/1.1\r\nHost: a\r\n\r\n";

#[test]
fn proxy_header_sets_the_client_address() {
    let (gateway, _upstream) = gateway_trusting("127.0.0.0/8");
    for (header, client) in [
        (b"PROXY TCP4 192.0.2.7 198.51.100.1 4096 80\r\n".to_vec(), "192.0.2.7"),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 4096 80\r\n".to_vec(), "2001:db8::7"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1"),
        (v2_tcp4_header(), "192.0.2.7"),
        (v2_header(0x20, 0, &[]), "127.0.0.1"),
    ] {
        for in_pieces in [false, true] {
            let mut peer = gateway.client();
            let bytes = [&header[..], REQUEST].concat();
            if in_pieces {
                for byte in &bytes {
                    peer.0.get_mut().write_all(&[*byte]).unwrap();
                }
            } else {
                peer.0.get_mut().write_all(&bytes).unwrap();
            }
            let response = peer.response();
            assert!(response.text().contains(&format!("x-forwarded-for: {client}\n")), "{response:?}");
            assert_eq!(peer.get("/").status(), 200, "the connection goes on as any other");
        }
    }
}

#[test]
fn invalid_header_from_a_trusted_proxy_is_rejected_and_counted() {
    let (gateway, upstream) = gateway_trusting("127.0.0.1");
    for (number, bytes) in [
        REQUEST.to_vec(),
        b"PROXY TCP4 192.0.2.7 198.51.100.1 4096\r\n".to_vec(),
        v2_header(0x21, 0x11, &[1, 2, 3]),
        v2_header(0x21, 0x11, &[0; 5000]),
        b"PROXY TCP4".to_vec(),
    ]
    .iter()
    .enumerate()
    {
        let mut peer = gateway.client();
        // Ignore write errors, because the gateway may close the connection before all bytes are sent.
        let _ = peer.0.get_mut().write_all(bytes);
        assert!(peer.is_closed(), "{bytes:?}");
        gateway.await_metric(&format!("gogate_rejections_total{{reason=\"proxy_header\"}} {}", number + 1));
    }
    assert_eq!(upstream.connections.load(std::sync::atomic::Ordering::SeqCst), 0);
    drop(gateway.client());
    gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    gateway.await_metric("gogate_rejections_total{reason=\"proxy_header\"} 5");
}

#[test]
fn proxy_header_from_an_untrusted_peer_is_a_malformed_request() {
    let (gateway, upstream) = gateway_trusting("192.0.2.0/24");
    assert!(gateway.client().get("/").text().contains("x-forwarded-for: 127.0.0.1\n"));
    let before = upstream.connections.load(std::sync::atomic::Ordering::SeqCst);
    let mut peer = gateway.client();
    peer.0.get_mut().write_all(b"PROXY TCP4 192.0.2.7 198.51.100.1 4096 80\r\n").unwrap();
    peer.0.get_mut().write_all(REQUEST).unwrap();
    assert_eq!(peer.response().status(), 400, "it is a malformed request");
    assert_eq!(upstream.connections.load(std::sync::atomic::Ordering::SeqCst), before);
}

#[test]
fn proxy_header_is_stripped_from_a_tcp_stream_only_if_trusted() {
    for (trusted, expected) in [("127.0.0.1", &b"hello"[..]), ("192.0.2.1", b"PROXY UNKNOWN\r\nhello")] {
        let (endpoint, address) = listen();
        let mut document = tcp_listener_document(&[address], ", proxy_protocol: true");
        document.trusted_proxies =
            yaml(&format!("trusted_proxies: [{trusted}]\nservices: {{ a: {{}} }}")).trusted_proxies;
        let gateway = Gateway::start(&document);
        let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
        client.write_all(b"PROXY UNKNOWN\r\nhello").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut received = Vec::new();
        with_read_timeout(endpoint.accept().unwrap().0).read_to_end(&mut received).unwrap();
        assert_eq!(received, expected);
    }
}

#[test]
fn connection_rate_applies_per_client_behind_a_proxy() {
    let (gateway, _upstream) = gateway_trusting("127.0.0.1");
    let mut document = yaml(
        "listeners: { web: { address: '127.0.0.1:0', proxy_protocol: true, connection_rate: { rate: 1, burst: 1 } } }
services: { s: {} }
trusted_proxies: [127.0.0.1]
routes: [{ name: all, service: s }]",
    );
    document.services = gateway_services(&_upstream);
    gateway.publish(&document);
    let status = |client: &str| {
        let mut peer = gateway.client();
        peer.send(&format!("PROXY TCP4 {client} 198.51.100.1 4096 80\r\n"));
        peer.0.get_mut().write_all(REQUEST).unwrap();
        peer.response().status()
    };
    for client in ["192.0.2.1", "192.0.2.2", "192.0.2.3"] {
        assert_eq!(status(client), 200);
    }
    assert!((0..3).map(|_| status("192.0.2.1")).any(|status| status == 429));
}

fn gateway_services(upstream: &Upstream) -> std::collections::BTreeMap<String, Service> {
    let service = Service { endpoints: endpoints_from_addresses(&[upstream.address]), ..Service::default() };
    [("s".to_owned(), service)].into()
}

// === PROXY headers for endpoints ===

/// Starts a gateway with HTTP and TCP listeners that sends PROXY headers of `version` to the returned
/// endpoint.
fn gateway_sending_proxy_header(version: &str) -> (Gateway, TcpListener) {
    let (endpoint, address) = listen();
    let document = yaml(&format!(
        "listeners:
  web: {{ address: '127.0.0.1:0', proxy_protocol: true }}
  raw: {{ address: '127.0.0.1:0', protocol: tcp, service: s }}
services: {{ s: {{ endpoints: [{{ address: '{address}' }}], send_proxy_protocol: {version} }} }}
routes: [{{ name: all, service: s }}]
trusted_proxies: [127.0.0.1]
"
    ));
    (Gateway::start_with(1, Duration::ZERO, &document), endpoint)
}

fn read_exactly(stream: &mut impl Read, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

#[test]
fn tcp_endpoint_receives_the_configured_proxy_header() {
    for version in ["v1", "v2"] {
        let (gateway, endpoint) = gateway_sending_proxy_header(version);
        let raw = gateway.proxy.addresses()["raw"];
        let mut client = with_read_timeout(TcpStream::connect(raw).unwrap());
        let port = client.local_addr().unwrap().port();
        let mut accepted = with_read_timeout(endpoint.accept().unwrap().0);
        let expected = if version == "v1" {
            format!("PROXY TCP4 127.0.0.1 127.0.0.1 {port} {}\r\n", raw.port()).into_bytes()
        } else {
            let ports = [port.to_be_bytes(), raw.port().to_be_bytes()].concat();
            v2_header(0x21, 0x11, &[&[127, 0, 0, 1, 127, 0, 0, 1][..], &ports].concat())
        };
        assert_eq!(read_exactly(&mut accepted, expected.len()), expected, "before the client says anything");
        assert_byte_forwarded(&mut client, &mut accepted, 1);
        assert_byte_forwarded(&mut accepted, &mut client, 2);
    }
}

#[test]
fn each_request_gets_its_own_upstream_connection_and_proxy_header() {
    let (gateway, endpoint) = gateway_sending_proxy_header("v1");
    let clients = ["192.0.2.7 198.51.100.1 4096 80", "192.0.2.8 198.51.100.1 4097 81"];
    let mut peers: Vec<Peer> = clients
        .iter()
        .map(|client| {
            let mut peer = gateway.client();
            peer.send(&format!("PROXY TCP4 {client}\r\n"));
            peer
        })
        .collect();
    for turn in [0, 1, 0] {
        peers[turn].0.get_mut().write_all(REQUEST).unwrap();
        let mut accepted = Peer::new(endpoint.accept().unwrap().0);
        let expected = format!("PROXY TCP4 {}\r\n", clients[turn]);
        assert_eq!(read_exactly(&mut accepted.0, expected.len()), expected.as_bytes());
        assert_eq!(accepted.request().unwrap().start, "GET /x HTTP/1.1");
        accepted.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        assert_eq!(peers[turn].response().text(), "ok");
        assert!(accepted.is_closed(), "no other client may get this connection");
    }
}
