//! Tests the ports and kernel buffers of `udp` listeners and their sessions.

use rustix::process::Signal;

use super::{await_drops, client_of, document_text, endpoint, receive, round_trip};
use crate::{
    harness::{
        TestCluster, free_address, get,
        upstream::{Gateway, eventually, yaml},
    },
    https::tls::TlsFixture,
    traffic::http3::Http3Client,
};

#[test]
fn a_listener_that_points_at_itself_drops_the_datagram() {
    let address = free_address();
    let gateway = Gateway::start(&yaml(&document_text(&address.to_string(), "", &[address])));
    client_of(address).send(b"query").unwrap();
    await_drops(&gateway, "loop_detected", 1);
}

#[test]
fn a_listener_gets_all_clients_of_a_port_on_which_an_http3_request_is_open() {
    let (site, (server, address)) = (TlsFixture::new(), endpoint());
    let gateway = Gateway::start(&yaml(&site.document_text("").replace("tls: {", "http3: true, tls: {")));
    let port = gateway.address();
    let _upload = gateway.runtime.block_on(async {
        let mut client = Http3Client::connect(port, site.roots(), "a.example").await;
        let request = |method: &str| {
            http::Request::builder().method(method).uri("https://a.example/").body(()).unwrap()
        };
        let upload = client.requests.send_request(request("POST")).await.unwrap();
        // The response to a later request shows that the gateway has accepted the upload.
        let mut later = client.requests.send_request(request("GET")).await.unwrap();
        later.finish().await.unwrap();
        later.recv_response().await.unwrap();
        (client, upload)
    });
    gateway.publish(&yaml(&document_text(&port.to_string(), "", &[address])));
    for number in 0..40 {
        client_of(port).send(&[number]).unwrap();
        // The last packets of the HTTP/3 client reach the endpoint too.
        while receive(&server).0 != [number] {}
    }
}

#[test]
fn overflows_of_the_receive_buffers_are_counted_in_both_directions() {
    let (cluster, (server, address)) = (TestCluster::start(1), endpoint());
    let (up, down) = (free_address(), free_address());
    let document = format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  up: {{ address: '{up}', protocol: udp, service: s }}
  down: {{ address: '{down}', protocol: udp, service: s }}
services: {{ s: {{ endpoints: ['{address}'] }} }}"
    );
    cluster.apply(0, &document);
    let (sender, receiver, datagram) = (client_of(up), client_of(down), vec![0; 60_000]);
    let session = round_trip(&receiver, &server, b"subscribe");
    cluster.signal(0, Signal::STOP);
    for _ in 0..500 {
        sender.send(&datagram).unwrap();
        server.send_to(&datagram, session).unwrap();
    }
    cluster.signal(0, Signal::CONT);
    for listener in ["up", "down"] {
        let labels = format!(r#"listener="{listener}",reason="receive_buffer_full""#);
        eventually(&labels, || {
            let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
            if metrics.contains(&labels) { Ok(()) } else { Err(metrics) }
        });
    }
}
