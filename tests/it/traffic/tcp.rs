//! Tests TCP listeners, including half-closes, resets, limits and draining.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use gogate::config::document::{Document, Endpoint, Service};
use socket2::SockRef;

use crate::harness::upstream::{Gateway, Peer, TIMEOUT, Upstream, eventually, yaml};

/// A gateway with one TCP listener, and an endpoint socket that the test controls.
struct TcpFixture {
    gateway: Gateway,
    endpoint: TcpListener,
}

/// Returns a document whose TCP listener `web` forwards to service `s`. `keys` are extra listener settings.
pub fn tcp_listener_document(endpoints: &[SocketAddr], keys: &str) -> Document {
    let mut document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, service: s{keys} }} }}\nservices: {{ s: {{}} }}\n"
    ));
    document.services.get_mut("s").unwrap().endpoints = endpoints_from_addresses(endpoints);
    document
}

pub fn endpoints_from_addresses(endpoints: &[SocketAddr]) -> Vec<Endpoint> {
    endpoints.iter().map(|address| Endpoint::new(address.to_string())).collect()
}

fn service_mut(document: &mut Document) -> &mut Service {
    document.services.get_mut("s").unwrap()
}

pub fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// An address that refuses connections.
fn refusing_address() -> SocketAddr {
    listen().1
}

pub fn with_read_timeout(stream: TcpStream) -> TcpStream {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

impl TcpFixture {
    fn start(keys: &str) -> TcpFixture {
        let (endpoint, address) = listen();
        TcpFixture { gateway: Gateway::start(&tcp_listener_document(&[address], keys)), endpoint }
    }

    fn client(&self) -> TcpStream {
        with_read_timeout(TcpStream::connect(self.gateway.address()).unwrap())
    }

    fn accept(&self) -> TcpStream {
        with_read_timeout(self.endpoint.accept().unwrap().0)
    }

    /// Opens a stream through the gateway and returns its client and endpoint sockets.
    fn open_stream(&self) -> (TcpStream, TcpStream) {
        let client = self.client();
        (client, self.accept())
    }
}

/// Writes one byte to `from` and asserts that it arrives at `to`.
pub fn assert_byte_forwarded(from: &mut TcpStream, to: &mut TcpStream, byte: u8) {
    from.write_all(&[byte]).unwrap();
    let mut read = [0];
    to.read_exact(&mut read).unwrap();
    assert_eq!(read, [byte]);
}

fn assert_eof(stream: &mut TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "an orderly end");
}

fn assert_reset(stream: &mut TcpStream) {
    let mut buffer = [0; 4096];
    let error = loop {
        match stream.read(&mut buffer) {
            Ok(0) => panic!("an orderly end, not a reset"),
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

/// Returns whether the gateway closed the connection, by FIN or by reset.
pub fn is_closed(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0]) {
        Ok(read) => read == 0,
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

/// Returns `Ok` if the kernel has a TCP keep-alive timer for the socket at the other end of this connection.
fn check_peer_has_keepalive(stream: &TcpStream) -> Result<(), String> {
    let ports = [stream.peer_addr(), stream.local_addr()].map(|end| format!(":{:04X}", end.unwrap().port()));
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let mut rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row[1].ends_with(&ports[0]) && row[2].ends_with(&ports[1]));
    row.as_ref().filter(|row| row[5].starts_with("02:")).map(drop).ok_or_else(|| format!("{row:?}"))
}

#[test]
fn quiet_connections_have_keep_alive_probes_on_both_sides() {
    let fixture = TcpFixture::start("");
    let (client, endpoint) = fixture.open_stream();
    let (service, address) = listen();
    let gateway = Gateway::start(&crate::harness::upstream::document(&[address]));
    let mut browser = TcpStream::connect(gateway.address()).unwrap();
    browser.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    SockRef::from(&service).set_read_timeout(Some(TIMEOUT)).unwrap();
    let (pooled, _) = service.accept().unwrap();
    for stream in [&client, &endpoint, &browser, &pooled] {
        eventually("the gateway probes", || check_peer_has_keepalive(stream));
    }
}

#[test]
fn half_close_is_forwarded_from_either_side() {
    let fixture = TcpFixture::start("");
    for client_ends_first in [true, false] {
        for other_goes_on in [true, false] {
            let (client, endpoint) = fixture.open_stream();
            let (mut first, mut second) =
                if client_ends_first { (client, endpoint) } else { (endpoint, client) };
            assert_byte_forwarded(&mut first, &mut second, 1);
            assert_byte_forwarded(&mut second, &mut first, 2);
            first.write_all(b"last").unwrap();
            first.shutdown(Shutdown::Write).unwrap();
            let mut last = Vec::new();
            second.read_to_end(&mut last).unwrap();
            assert_eq!(last, b"last", "all that was sent comes before the end");
            if other_goes_on {
                for byte in 0..100 {
                    assert_byte_forwarded(&mut second, &mut first, byte);
                }
            }
            second.shutdown(Shutdown::Write).unwrap();
            assert_eof(&mut first);
        }
    }
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
}

#[test]
fn both_directions_may_end_at_once() {
    let fixture = TcpFixture::start("");
    let (mut client, mut endpoint) = fixture.open_stream();
    client.shutdown(Shutdown::Write).unwrap();
    endpoint.shutdown(Shutdown::Write).unwrap();
    assert_eof(&mut client);
    assert_eof(&mut endpoint);
}

#[test]
fn reset_is_forwarded_as_a_reset() {
    let fixture = TcpFixture::start("");
    for client_resets in [true, false] {
        let (mut client, mut endpoint) = fixture.open_stream();
        assert_byte_forwarded(&mut client, &mut endpoint, 1);
        let (first, mut second) = if client_resets { (client, endpoint) } else { (endpoint, client) };
        reset(first);
        assert_reset(&mut second);
    }
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
}

#[test]
fn a_reset_is_passed_on_to_a_side_that_still_sends() {
    let fixture = TcpFixture::start("");
    let (mut client, endpoint) = fixture.open_stream();
    client.write_all(&[7; 100_000]).unwrap();
    reset(endpoint);
    let ended = eventually("the client's writes fail", || match client.write(&[7; 1000]) {
        Ok(_) => Err("it can still write".to_owned()),
        Err(error) => Ok(error.kind()),
    });
    assert!(matches!(ended, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{ended:?}");
}

/// Closes the connection with a TCP reset.
fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

#[test]
fn reset_after_half_close_is_detected_while_the_other_side_is_idle() {
    let fixture = TcpFixture::start("");
    for client_resets in [true, false] {
        let (client, endpoint) = fixture.open_stream();
        let (mut first, mut second) = if client_resets { (client, endpoint) } else { (endpoint, client) };
        assert_byte_forwarded(&mut first, &mut second, 1);
        first.shutdown(Shutdown::Write).unwrap();
        assert_eof(&mut second);
        reset(first);
        fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
        fixture.gateway.await_metric("gogate_upstream_connections{service=\"s\",state=\"active\"} 0");
        eventually("what it sends is refused", || match second.write(&[7]) {
            Ok(_) => Err("it can still write".to_owned()),
            Err(_) => Ok(()),
        });
    }
}

#[test]
fn data_sent_before_fin_is_delivered_despite_a_later_reset() {
    let fixture = TcpFixture::start("");
    let (mut client, mut endpoint) = fixture.open_stream();
    let sent = pseudo_random_bytes(4, 300_000);
    client.write_all(&sent).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    // Wait until the gateway has forwarded all the data before resetting the client.
    fixture.gateway.await_metric("gogate_stream_bytes_total{listener=\"web\",direction=\"in\"} 300000");
    reset(client);
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    let mut received = Vec::new();
    endpoint.read_to_end(&mut received).unwrap();
    assert!(received == sent, "{} bytes", received.len());
}

#[test]
fn client_reset_is_detected_under_backpressure() {
    let fixture = TcpFixture::start("");
    let (mut client, mut endpoint) = fixture.open_stream();
    client.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    let piece = vec![7; 1 << 20];
    while client.write(&piece).is_ok() {}
    reset(client);
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
    assert_reset(&mut endpoint);
}

/// Returns pseudo-random bytes, so that lost, duplicated or reordered data is detected.
fn pseudo_random_bytes(seed: u32, length: usize) -> Vec<u8> {
    let mut state = seed;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    std::iter::repeat_with(next).take(length).collect()
}

#[test]
fn large_transfers_go_both_ways_at_once_and_arrive_as_they_were() {
    const TRANSFER_BYTES: usize = 24 << 20;
    let fixture = TcpFixture::start("");
    let (client, endpoint) = fixture.open_stream();
    let (up, down) = (pseudo_random_bytes(1, TRANSFER_BYTES), pseudo_random_bytes(2, TRANSFER_BYTES));
    std::thread::scope(|scope| {
        for (stream, sent, expected) in [(&client, &up, &down), (&endpoint, &down, &up)] {
            scope.spawn(move || {
                let mut stream = stream;
                // Vary the write size, so that the gateway alternates between copying and splicing.
                let mut rest = &sent[..];
                for size in (0..).map(|turn| [1, 700, 16_384, 100_000, 1 << 20][turn % 5]) {
                    let (piece, after) = rest.split_at(size.min(rest.len()));
                    stream.write_all(piece).unwrap();
                    rest = after;
                    if rest.is_empty() {
                        break;
                    }
                }
                stream.shutdown(Shutdown::Write).unwrap();
            });
            scope.spawn(move || {
                let mut received = Vec::with_capacity(TRANSFER_BYTES);
                let mut stream = stream;
                stream.read_to_end(&mut received).unwrap();
                assert!(received == *expected, "{} bytes, not as they were sent", received.len());
            });
        }
    });
    drop((client, endpoint));
    fixture.gateway.await_metric(&format!(
        "gogate_stream_bytes_total{{listener=\"web\",direction=\"in\"}} {TRANSFER_BYTES}"
    ));
    fixture.gateway.await_metric(&format!(
        "gogate_stream_bytes_total{{listener=\"web\",direction=\"out\"}} {TRANSFER_BYTES}"
    ));
}

#[test]
fn stalled_reader_applies_backpressure_without_data_loss() {
    let fixture = TcpFixture::start("");
    let (mut client, mut endpoint) = fixture.open_stream();
    client.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    let piece = pseudo_random_bytes(3, 1 << 20);
    let mut sent = 0;
    let blocked = loop {
        match client.write(&piece[sent % piece.len()..]) {
            Ok(written) => sent += written,
            Err(error) => break error.kind(),
        }
        assert!(sent < 256 << 20, "the gateway takes more and more");
    };
    assert_eq!(blocked, ErrorKind::WouldBlock);
    // The opposite direction is not blocked.
    assert_byte_forwarded(&mut endpoint, &mut client, 9);
    client.shutdown(Shutdown::Write).unwrap();
    let mut received = Vec::new();
    endpoint.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), sent);
    assert!(received.chunks(piece.len()).all(|chunk| chunk == &piece[..chunk.len()]));
}

#[test]
fn an_endpoint_that_speaks_first_does_not_wait_for_a_delayed_acknowledgement() {
    /// A latency limit below the kernel's 200 ms ACK delay. Even on a busy machine, at least one of many
    /// connections is this fast.
    const FIRST_BYTE_LATENCY_MAX: Duration = Duration::from_millis(150);
    let fixture = TcpFixture::start("");
    let is_soon = |_| {
        let began = Instant::now();
        let _ends = fixture.open_stream();
        began.elapsed() < FIRST_BYTE_LATENCY_MAX
    };
    assert!((0..50).any(is_soon));
}

#[test]
fn another_endpoint_is_tried_before_the_first_byte() {
    let good = Upstream::start(|mut peer| {
        let mut byte = [0];
        while peer.0.read(&mut byte).is_ok_and(|read| read > 0) {
            peer.0.get_mut().write_all(&byte).unwrap();
        }
    });
    let gateway = Gateway::start_with(
        1,
        Duration::ZERO,
        &tcp_listener_document(&[refusing_address(), good.address], ""),
    );
    for _ in 0..4 {
        let mut client = Peer::connect(gateway.address());
        client.send("x");
        let mut echoed = [0];
        client.0.read_exact(&mut echoed).unwrap();
        assert_eq!(&echoed, b"x");
    }
    gateway.await_metric("gogate_retries_total{service=\"s\",reason=\"connect\"}");
}

#[test]
fn stream_without_a_reachable_endpoint_is_closed_and_counted() {
    let mut document = tcp_listener_document(&[refusing_address()], "");
    let gateway = Gateway::start(&document);
    assert!(Peer::connect(gateway.address()).is_closed());
    gateway.await_metric("gogate_rejections_total{reason=\"connect_failed\"} 1");
    service_mut(&mut document).endpoints.clear();
    gateway.publish(&document);
    assert!(Peer::connect(gateway.address()).is_closed());
    gateway.await_metric("gogate_rejections_total{reason=\"no_endpoint\"} 1");
    gateway.await_metric("gogate_connections_active{listener=\"web\"} 0");
}

#[test]
fn pool_max_connections_limits_streams() {
    let (endpoint, address) = listen();
    let mut document = yaml(
        "listeners: { web: { address: '127.0.0.1:0', protocol: tcp, service: s } }
services: { s: { pool: { max_connections: 1 } } }",
    );
    service_mut(&mut document).endpoints = endpoints_from_addresses(&[address]);
    let gateway = Gateway::start_with(1, Duration::ZERO, &document);
    let client = Peer::connect(gateway.address());
    let (accepted, _) = endpoint.accept().unwrap();
    gateway.await_metric("gogate_upstream_connections{service=\"s\",state=\"active\"} 1");
    assert!(Peer::connect(gateway.address()).is_closed());
    gateway.await_metric("gogate_rejections_total{reason=\"pool_overload\"} 1");
    drop((client, accepted));
    gateway.await_metric("gogate_upstream_connections{service=\"s\",state=\"active\"} 0");
    let _client = Peer::connect(gateway.address());
    endpoint.accept().unwrap();
}

#[test]
fn idle_stream_is_closed() {
    let fixture = TcpFixture::start(", idle_timeout: 2s");
    let (mut client, mut endpoint) = fixture.open_stream();
    let started = Instant::now();
    let mut last = started;
    while started.elapsed() < Duration::from_secs(3) {
        last = Instant::now();
        // Traffic in one direction is enough to reset the idle timeout.
        assert_byte_forwarded(&mut client, &mut endpoint, 1);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(is_closed(&mut client) && is_closed(&mut endpoint));
    assert!(last.elapsed() >= Duration::from_millis(1_800), "{:?}", last.elapsed());
    fixture.gateway.await_metric("gogate_rejections_total{reason=\"stream_idle\"} 1");
}

#[test]
fn stream_idle_timeout_defaults_to_that_of_the_service() {
    let (endpoint, address) = listen();
    let mut document = yaml(
        "listeners: { web: { address: '127.0.0.1:0', protocol: tcp, service: s } }
services: { s: { timeouts: { idle: 100ms } } }",
    );
    service_mut(&mut document).endpoints = endpoints_from_addresses(&[address]);
    let gateway = Gateway::start(&document);
    let mut client = Peer::connect(gateway.address());
    let _accepted = endpoint.accept().unwrap();
    assert!(client.is_closed());
    gateway.await_metric("gogate_rejections_total{reason=\"stream_idle\"} 1");
}

#[test]
fn listener_enforces_its_connection_limit() {
    let fixture = TcpFixture::start(", connections: 2");
    let (first, second) = (fixture.open_stream(), fixture.open_stream());
    assert!(is_closed(&mut fixture.client()));
    fixture.gateway.await_metric("gogate_rejections_total{reason=\"listener_full\"} 1");
    drop(first);
    fixture.gateway.await_metric("gogate_connections_active{listener=\"web\"} 1");
    let (mut client, mut endpoint) = fixture.open_stream();
    assert_byte_forwarded(&mut client, &mut endpoint, 1);
    drop(second);
}

#[test]
fn full_http_listener_returns_503() {
    let upstream = Upstream::echo();
    let mut document = crate::harness::upstream::document(&[upstream.address]);
    document.listeners.get_mut("web").unwrap().connections = Some(1);
    let gateway = Gateway::start(&document);
    let mut first = gateway.client();
    assert_eq!(first.get("/").status(), 200);
    let response = gateway.client().response();
    assert_eq!((response.status(), response.field("connection")), (503, Some("close")));
    assert_eq!(first.get("/").status(), 200);
}

#[test]
fn a_client_opens_connections_no_faster_than_its_rate() {
    let fixture = TcpFixture::start(", connection_rate: { rate: 1, burst: 3 }");
    let started = Instant::now();
    let streams: Vec<_> = (0..3).map(|_| fixture.open_stream()).collect();
    // The token bucket gains a token one second after the first connection.
    let refused = is_closed(&mut fixture.client());
    assert!(refused || started.elapsed() > Duration::from_secs(1));
    fixture.gateway.await_metric("gogate_rejections_total{reason=\"connection_rate\"}");
    drop(streams);

    let upstream = Upstream::echo();
    let mut document = crate::harness::upstream::document(&[upstream.address]);
    document.listeners.get_mut("web").unwrap().connection_rate =
        Some(gogate::config::document::ConnectionRate { rate: 1, burst: 1 });
    let gateway = Gateway::start(&document);
    let responses: Vec<_> = (0..3).map(|_| gateway.client().get("/")).collect();
    assert_eq!(responses[0].status(), 200);
    let limited = responses.iter().find(|response| response.status() == 429).expect("one is too many");
    assert!(limited.field("retry-after").is_some());
}

#[test]
fn streams_survive_reloads() {
    let (endpoint, address) = listen();
    let mut document = tcp_listener_document(&[address], "");
    let gateway = Gateway::start(&document);
    let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
    let mut accepted = with_read_timeout(endpoint.accept().unwrap().0);
    assert_byte_forwarded(&mut client, &mut accepted, 1);
    // Change the listener's settings, then the endpoints, and finally remove the listener.
    for turn in 0..20 {
        let web = document.listeners.get_mut("web").unwrap();
        web.connections = Some(1 + turn);
        web.idle_timeout = Some(Duration::from_secs(60 + turn as u64));
        gateway.publish(&document);
        assert_byte_forwarded(&mut client, &mut accepted, 2);
    }
    service_mut(&mut document).endpoints = endpoints_from_addresses(&[refusing_address()]);
    gateway.publish(&document);
    assert_byte_forwarded(&mut accepted, &mut client, 3);
    let gone = gateway.address();
    document.listeners.clear();
    gateway.publish(&document);
    eventually("the listener is closed", || match TcpStream::connect(gone) {
        Ok(_) => Err("still accepts".to_owned()),
        Err(_) => Ok(()),
    });
    assert_byte_forwarded(&mut client, &mut accepted, 4);
    assert_byte_forwarded(&mut accepted, &mut client, 5);
    accepted.shutdown(Shutdown::Write).unwrap();
    assert_eof(&mut client);
}

#[test]
fn listener_protocol_can_change_on_reload() {
    let upstream = Upstream::echo();
    let http = crate::harness::upstream::document(&[upstream.address]);
    let mut tcp = http.clone();
    tcp.routes.clear();
    let service = "service".to_owned();
    tcp.listeners.get_mut("web").unwrap().protocol = gogate::config::document::Protocol::Tcp { service };
    let gateway = Gateway::start(&http);
    assert!(gateway.client().get("/").text().contains("x-forwarded-for"));
    gateway.publish(&tcp);
    assert!(!gateway.client().get("/").text().contains("x-forwarded-for"), "as the client sent it");
    gateway.publish(&http);
    assert!(gateway.client().get("/").text().contains("x-forwarded-for"));
}

#[test]
fn a_drain_waits_for_streams_until_its_deadline() {
    let (endpoint, address) = listen();
    let gateway = Gateway::start_with_drain_deadline(
        Duration::from_millis(500),
        &tcp_listener_document(&[address], ""),
    );
    let mut client = with_read_timeout(TcpStream::connect(gateway.address()).unwrap());
    let mut accepted = with_read_timeout(endpoint.accept().unwrap().0);
    assert_byte_forwarded(&mut client, &mut accepted, 1);
    let proxy = std::sync::Arc::clone(&gateway.proxy);
    let started = Instant::now();
    let drained = gateway.runtime.spawn(async move { proxy.drain().await });
    let address = gateway.address();
    eventually("new connections are refused", || match TcpStream::connect(address) {
        Ok(_) => Err("still accepts".to_owned()),
        Err(_) => Ok(()),
    });
    if started.elapsed() < Duration::from_millis(400) {
        assert_byte_forwarded(&mut client, &mut accepted, 2);
    }
    assert!(is_closed(&mut client) && is_closed(&mut accepted));
    assert!(started.elapsed() >= Duration::from_millis(500));
    gateway.runtime.block_on(async { tokio::time::timeout(TIMEOUT, drained).await }).unwrap().unwrap();
}

#[test]
fn a_drain_ends_when_the_last_stream_has_ended() {
    let fixture = TcpFixture::start("");
    let (mut client, mut endpoint) = fixture.open_stream();
    assert_byte_forwarded(&mut client, &mut endpoint, 1);
    let proxy = std::sync::Arc::clone(&fixture.gateway.proxy);
    let drained = fixture.gateway.runtime.spawn(async move { proxy.drain().await });
    assert_byte_forwarded(&mut endpoint, &mut client, 2);
    assert!(!drained.is_finished());
    drop((client, endpoint));
    fixture
        .gateway
        .runtime
        .block_on(async { tokio::time::timeout(TIMEOUT, drained).await })
        .unwrap()
        .unwrap();
}

#[test]
fn routes_without_listeners_are_not_served_on_stream_listeners() {
    let upstream = Upstream::echo();
    let mut document = crate::harness::upstream::document(&[upstream.address]);
    let (endpoint, address) = listen();
    let service = Service { endpoints: endpoints_from_addresses(&[address]), ..Service::default() };
    document.services.insert("raw".to_owned(), service);
    let mut listener = document.listeners["web"].clone();
    listener.protocol = gogate::config::document::Protocol::Tcp { service: "raw".to_owned() };
    document.listeners.insert("raw".to_owned(), listener);
    let gateway = Gateway::start(&document);
    assert_eq!(gateway.client().get("/").status(), 200);
    let mut raw = Peer::connect(gateway.proxy.addresses()["raw"]);
    raw.send("GET / HTTP/1.1\r\n\r\n");
    let mut accepted = Peer::new(endpoint.accept().unwrap().0);
    assert_eq!(accepted.request().unwrap().start, "GET / HTTP/1.1");
}
