//! Tests listeners that route TLS connections by their SNI without decrypting them.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use crate::{
    harness::upstream::{Gateway, Upstream, yaml},
    traffic::tcp::{is_closed, with_read_timeout},
};

pub fn length_prefixed(length_bytes: usize, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    [&length[length.len() - length_bytes..], content].concat()
}

/// Builds a ClientHello for `name`, split into TLS records of at most `record` bytes.
pub fn client_hello(name: Option<&str>, record: usize) -> Vec<u8> {
    let names =
        name.map(|name| length_prefixed(2, &[&[0][..], &length_prefixed(2, name.as_bytes())].concat()));
    let extensions =
        names.map(|names| [&[0, 0][..], &length_prefixed(2, &names)].concat()).unwrap_or_default();
    let body = [
        &[3, 3][..],
        &[7; 32],
        &length_prefixed(1, &[]),
        &length_prefixed(2, &[0x13, 1]),
        &length_prefixed(1, &[0]),
    ]
    .concat();
    let body = [body, length_prefixed(2, &extensions)].concat();
    let message = [&[1][..], &length_prefixed(3, &body)].concat();
    message.chunks(record).flat_map(|piece| [&[22, 3, 1][..], &length_prefixed(2, piece)].concat()).collect()
}

/// Starts a passthrough gateway with services `a`, `b` and `other`. Each sends its initial letter and then
/// echoes.
fn start_passthrough_gateway(fallback: bool) -> (Gateway, Vec<Upstream>) {
    let named_echo = |name: &'static str| {
        Upstream::start(move |mut peer| {
            peer.send(name);
            let mut buffer = [0; 4096];
            while let Ok(read @ 1..) = peer.0.read(&mut buffer) {
                peer.0.get_mut().write_all(&buffer[..read]).unwrap();
            }
        })
    };
    let upstreams = vec![named_echo("a"), named_echo("b"), named_echo("o")];
    let fallback = if fallback { ", service: other" } else { "" };
    let document = yaml(&format!(
        "listeners:
  web: {{ address: '127.0.0.1:0', protocol: tls_passthrough, sni: {{ a.example.com: a, '*.b.example.com': b, '*.example.com': a }}{fallback} }}
limits: {{ header_timeout: 2s }}
services:
  a: {{ endpoints: [{{ address: '{}' }}] }}
  b: {{ endpoints: [{{ address: '{}' }}] }}
  other: {{ endpoints: [{{ address: '{}' }}] }}
",
        upstreams[0].address, upstreams[1].address, upstreams[2].address
    ));
    (Gateway::start(&document), upstreams)
}

/// Returns the letter of the endpoint that the client reached, and asserts that it received `sent` unchanged.
fn reached_endpoint_letter(client: &mut TcpStream, sent: &[u8]) -> Option<char> {
    let mut name = [0];
    client.read_exact(&mut name).ok()?;
    let mut echoed = vec![0; sent.len()];
    client.read_exact(&mut echoed).unwrap();
    assert!(echoed == sent, "the endpoint gets the hello as it was sent");
    Some(name[0] as char)
}

#[test]
fn passthrough_routes_by_sni() {
    for (fallback, name, expected) in [
        (true, Some("a.example.com"), Some('a')),
        (true, Some("A.Example.COM"), Some('a')),
        (true, Some("x.b.example.com"), Some('b')),
        (true, Some("y.x.b.example.com"), Some('b')),
        (true, Some("b.example.com"), Some('a')),
        (true, Some("example.com"), Some('o')),
        (true, None, Some('o')),
        (false, Some("a.example.com"), Some('a')),
        (false, Some("example.org"), None),
        (false, None, None),
    ] {
        let (gateway, _upstreams) = start_passthrough_gateway(fallback);
        let sent = client_hello(name, 1 << 14);
        let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
        client.write_all(&sent).unwrap();
        assert_eq!(reached_endpoint_letter(&mut client, &sent), expected, "{name:?}");
        if expected.is_none() {
            gateway.await_metric("gogate_rejections_total{reason=\"no_server_name\"} 1");
        }
    }
}

#[test]
fn fragmented_client_hello_is_accepted() {
    let (gateway, _upstreams) = start_passthrough_gateway(false);
    for record in [1, 5, 1 << 14] {
        let sent = client_hello(Some("x.b.example.com"), record);
        let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
        for byte in &sent {
            client.write_all(&[*byte]).unwrap();
        }
        assert_eq!(reached_endpoint_letter(&mut client, &sent), Some('b'), "records of {record}");
        client.write_all(b"more").unwrap();
        let mut more = [0; 4];
        client.read_exact(&mut more).unwrap();
        assert_eq!(&more, b"more");
    }
}

#[test]
fn invalid_client_hello_is_rejected_and_counted() {
    let (gateway, upstreams) = start_passthrough_gateway(true);
    let long = client_hello(Some(&"a.".repeat(10_000)), 1 << 14);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[22, 3, 1, 0, 5, 2, 0, 0, 1, 0], &long] {
        let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
        // Ignore write errors, because the gateway may close the connection before all bytes are sent.
        let _ = client.write_all(bytes);
        assert!(is_closed(&mut client));
    }
    gateway.await_metric("gogate_rejections_total{reason=\"not_tls\"} 3");
    // An incomplete ClientHello times out.
    let mut slow = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
    slow.write_all(&client_hello(Some("a.example.com"), 1 << 14)[..20]).unwrap();
    assert!(is_closed(&mut slow));
    gateway.await_metric("gogate_rejections_total{reason=\"not_tls\"} 4");
    // A connection that closes without sending data, as in a port scan, is not counted as a rejection.
    drop(TcpStream::connect(gateway.address()).unwrap());
    gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    gateway.await_metric("gogate_rejections_total{reason=\"not_tls\"} 4");
    let connections = |upstream: &Upstream| upstream.connections.load(std::sync::atomic::Ordering::SeqCst);
    assert_eq!(upstreams.iter().map(connections).sum::<usize>(), 0);
}

#[test]
fn a_client_that_does_not_finish_its_hello_is_evicted_for_a_new_one() {
    let endpoint = Upstream::start(|mut peer| peer.send("a"));
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tls_passthrough, sni: {{ a.example.com: a }} }} }}
services: {{ a: {{ endpoints: [{{ address: '{}' }}] }} }}
limits: {{ connections: 1 }}",
        endpoint.address
    ));
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let sent = client_hello(Some("a.example.com"), 1 << 14);
    let mut slow = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
    slow.write_all(&sent[..20]).unwrap();
    gateway.await_metric("gogate_connections_active{listener=\"web\"} 1");
    let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
    client.write_all(&sent).unwrap();
    assert_eq!(reached_endpoint_letter(&mut client, &[]), Some('a'));
    assert!(is_closed(&mut slow));
}
