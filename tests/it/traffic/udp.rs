//! Tests `udp` listeners: datagrams, sessions, their limits, and changes of the document.

mod failover;
mod sockets;

use std::{
    collections::BTreeSet,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use gogate::config::document::Document;

use crate::harness::{
    TestCluster, call, free_address, has_metric,
    upstream::{Gateway, Peer, TIMEOUT, eventually, yaml},
};

fn bind(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

pub fn endpoint() -> (UdpSocket, SocketAddr) {
    let socket = bind("127.0.0.1:0");
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Returns a socket that accepts datagrams only from `address`.
pub fn client_of(address: SocketAddr) -> UdpSocket {
    let socket = bind(if address.is_ipv4() { "127.0.0.1:0" } else { "[::1]:0" });
    socket.connect(address).unwrap();
    socket
}

/// Returns an endpoint that refuses datagrams. The socket keeps the port from other tests, and accepts only its own datagrams.
fn refusing_endpoint() -> (UdpSocket, SocketAddr) {
    let (socket, address) = endpoint();
    socket.connect(address).unwrap();
    (socket, address)
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let (length, source) = socket.recv_from(&mut buffer).unwrap();
    buffer.truncate(length);
    (buffer, source)
}

/// Sends a datagram to `endpoint` and back, and returns the source address that the endpoint saw.
pub fn round_trip(client: &UdpSocket, endpoint: &UdpSocket, datagram: &[u8]) -> SocketAddr {
    client.send(datagram).unwrap();
    let (received, source) = receive(endpoint);
    assert!(received == datagram, "{} bytes arrived as {}", datagram.len(), received.len());
    endpoint.send_to(datagram, source).unwrap();
    assert!(receive(client).0 == datagram, "{} bytes did not return", datagram.len());
    source
}

fn document_text(address: &str, keys: &str, endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
    format!(
        "listeners: {{ web: {{ address: '{address}', protocol: udp, service: s{keys} }} }}
services: {{ s: {{ endpoints: {endpoints:?} }} }}
"
    )
}

fn document(keys: &str, endpoints: &[SocketAddr]) -> Document {
    yaml(&document_text("127.0.0.1:0", keys, endpoints))
}

fn await_drops(gateway: &Gateway, reason: &str, count: usize) {
    gateway.await_metric(&format!(
        r#"gogate_udp_dropped_datagrams_total{{listener="web",reason="{reason}"}} {count}"#
    ));
}

fn await_sessions(gateway: &Gateway, count: usize) {
    gateway.await_metric(&format!(r#"gogate_connections_active{{listener="web"}} {count}"#));
}

#[test]
fn datagrams_of_all_sizes_pass_in_one_session_over_ipv4_and_ipv6() {
    for listener in ["127.0.0.1:0", "[::1]:0"] {
        let (server, address) = endpoint();
        let gateway = Gateway::start(&yaml(&document_text(listener, "", &[address])));
        let client = client_of(gateway.address());
        // Over IPv6, the largest size exceeds the MTU of the loopback interface and must be fragmented.
        let datagrams = [0, 1, 1472, 1473, 65_507, 2].map(|size| vec![size as u8; size]);
        let sources: BTreeSet<_> =
            datagrams.iter().map(|datagram| round_trip(&client, &server, datagram)).collect();
        assert_eq!(sources.len(), 1, "{listener}");
    }
}

#[test]
fn a_burst_of_a_new_client_keeps_its_order() {
    let (server, address) = endpoint();
    let gateway = Gateway::start(&document("", &[address]));
    let client = client_of(gateway.address());
    for number in 0..100 {
        client.send(&[number]).unwrap();
    }
    let received: Vec<u8> = (0..100).flat_map(|_| receive(&server).0).collect();
    assert_eq!(received, (0..100).collect::<Vec<u8>>());
}

#[test]
fn a_response_comes_from_the_address_that_the_client_used() {
    for listener in ["0.0.0.0:0", "[::]:0"] {
        let (server, address) = endpoint();
        let gateway = Gateway::start(&yaml(&document_text(listener, "", &[address])));
        let client = client_of(SocketAddr::from(([127, 0, 0, 53], gateway.address().port())));
        round_trip(&client, &server, b"query");
    }
}

#[test]
fn a_session_survives_a_change_and_moves_when_its_endpoint_is_removed() {
    let ((old, old_address), (new, new_address)) = (endpoint(), endpoint());
    let gateway = Gateway::start(&document("", &[old_address]));
    let client = client_of(gateway.address());
    let source = round_trip(&client, &old, b"first");
    gateway.publish(&document(", idle_timeout: 5m", &[new_address, old_address]));
    assert_eq!(round_trip(&client, &old, b"second"), source);
    gateway.publish(&document("", &[new_address]));
    round_trip(&client, &new, b"third");
}

#[test]
fn a_first_datagram_that_is_refused_goes_to_another_endpoint() {
    let ((_closed, refusing), (server, address)) = (refusing_endpoint(), endpoint());
    let gateway = Gateway::start(&document("", &[refusing, address]));
    for number in 0..8 {
        round_trip(&client_of(gateway.address()), &server, &[number]);
    }
}

#[test]
fn a_datagram_that_every_endpoint_refuses_is_counted() {
    let (_closed, refusing) = refusing_endpoint();
    let gateway = Gateway::start(&document("", &[refusing]));
    client_of(gateway.address()).send(b"query").unwrap();
    await_drops(&gateway, "connect_failed", 1);
    await_sessions(&gateway, 0);
}

#[test]
fn a_session_ends_after_its_responses_or_its_idle_timeout() {
    let (server, address) = endpoint();
    let gateway = Gateway::start(&document(", responses: 2", &[address]));
    let client = client_of(gateway.address());
    let source = round_trip(&client, &server, b"first");
    await_sessions(&gateway, 1);
    server.send_to(b"second", source).unwrap();
    assert_eq!(receive(&client).0, b"second");
    await_sessions(&gateway, 0);

    gateway.publish(&document(", idle_timeout: 100ms", &[address]));
    client.send(b"unanswered").unwrap();
    assert_eq!(receive(&server).0, b"unanswered");
    await_sessions(&gateway, 0);
}

#[test]
fn at_the_limit_new_clients_are_dropped_and_sessions_continue() {
    let (server, address) = endpoint();
    let gateway = Gateway::start(&document(", connections: 1", &[address]));
    let client = client_of(gateway.address());
    let source = round_trip(&client, &server, b"first");
    client_of(gateway.address()).send(b"late").unwrap();
    await_drops(&gateway, "listener_full", 1);
    assert_eq!(round_trip(&client, &server, b"second"), source);
}

#[test]
fn an_ip_list_stops_both_directions_of_an_open_session() {
    let (server, address) = endpoint();
    let with_list = |list: &str| {
        let text = document_text("127.0.0.1:0", ", policies: [office]", &[address]);
        yaml(&format!("{text}policies: {{ office: {{ {list} }} }}\n"))
    };
    let gateway = Gateway::start(&with_list("ip_allow: [127.0.0.0/8]"));
    let client = client_of(gateway.address());
    let source = round_trip(&client, &server, b"admitted");
    gateway.publish(&with_list("ip_deny: [127.0.0.1]"));
    client.send(b"denied").unwrap();
    await_drops(&gateway, "ip_denied", 1);
    server.send_to(b"news", source).unwrap();
    await_sessions(&gateway, 0);
    gateway.publish(&with_list("ip_allow: [127.0.0.0/8]"));
    // Neither of the stopped datagrams arrives before this one.
    round_trip(&client, &server, b"admitted again");
}

#[test]
fn removing_the_listener_frees_its_port_and_the_sockets_of_its_sessions() {
    let (server, address) = endpoint();
    let gateway = Gateway::start_with(2, Duration::ZERO, &document("", &[address]));
    let listener = gateway.address();
    let source = round_trip(&client_of(listener), &server, b"query");
    gateway.publish(&yaml("listeners: { web: { address: '127.0.0.1:0' } }\n"));
    for port in [listener, source] {
        eventually("the port is free", || UdpSocket::bind(port).map_err(|error| error.to_string()));
    }
}

#[test]
fn a_missing_response_opens_the_breaker_and_an_endpoint_that_need_not_respond_closes_it() {
    let (server, address) = endpoint();
    let with_keys = |keys: &str| {
        let breaker = "s: { circuit_breaker: { failures: 1, open_for: 2s }, ";
        yaml(
            &document_text("127.0.0.1:0", keys, &[address])
                .replace("s: { endpoints", &format!("{breaker}endpoints")),
        )
    };
    let gateway = Gateway::start(&with_keys(", responses: 1, idle_timeout: 100ms"));
    let send_until = |what: &str, is_done: &dyn Fn() -> bool| {
        eventually(what, || {
            client_of(gateway.address()).send(b"message").unwrap();
            if is_done() { Ok(()) } else { Err(gateway.metrics()) }
        });
    };
    send_until("the breaker opens", &|| gateway.metrics().contains(r#"reason="breaker_open""#));
    gateway.publish(&with_keys(""));
    server.set_nonblocking(true).unwrap();
    while server.recv(&mut []).is_ok() {}
    // A half-open breaker admits only one session.
    let received = std::cell::Cell::new(0);
    send_until("the breaker closes", &|| {
        received.update(|count| count + usize::from(server.recv(&mut []).is_ok()));
        received.get() > 5
    });
}

#[test]
fn sessions_leave_open_files_for_http() {
    // The proxy gets 288 of 512 files, and sessions get half of those.
    const SESSIONS_MAX: usize = 144;
    let mut cluster = TestCluster::prepare(1);
    cluster.start_node_with_descriptors(0, 512);
    cluster.wait_until_ready();
    let ((server, address), listener) = (endpoint(), free_address());
    cluster.apply(
        0,
        &format!(
            "listeners:
  web: {{ address: '127.0.0.1:0' }}
  dns: {{ address: '{listener}', protocol: udp, service: s, idle_timeout: 10m }}
services: {{ s: {{ endpoints: ['{address}'] }} }}
routes: [{{ name: all, respond: {{ status: 200 }} }}]"
        ),
    );
    let clients: Vec<_> = (0..SESSIONS_MAX + 100).map(|_| client_of(listener)).collect();
    for client in &clients[..SESSIONS_MAX] {
        round_trip(client, &server, b"admitted");
    }
    for client in &clients[SESSIONS_MAX..] {
        client.send(b"dropped").unwrap();
    }
    eventually("the datagrams of the other clients are dropped", || {
        let metrics = call(cluster.admin(0), "GET", "/metrics", &[], "").unwrap().text();
        let dropped =
            r#"gogate_udp_dropped_datagrams_total{listener="dns",reason="too_many_connections"} 100"#;
        if has_metric(&metrics, dropped) { Ok(()) } else { Err(metrics) }
    });
    cluster.await_log(0, &["UDP sessions have used up their share"], 1);
    let mut browsers: Vec<_> = (0..100).map(|_| Peer::connect(cluster.web(0))).collect();
    for browser in &mut browsers {
        assert_eq!(browser.get("/").status(), 200);
    }
    round_trip(&clients[0], &server, b"still open");
}
