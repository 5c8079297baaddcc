//! Tests Traefik's UDP labels.

use std::{
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use serde_json::json;

use super::{TIMEOUT, expect_instances, expect_notice, start_cluster};
use crate::harness::{
    engine::{TestEngine, container},
    eventually, free_address,
};

fn bind() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

#[track_caller]
fn expect_round_trip(listener: SocketAddr, server: &UdpSocket) {
    eventually(TIMEOUT, "a datagram reaches the container and returns", || {
        let ((client, _), mut buffer) = (bind(), [0; 16]);
        client.send_to(b"query", listener).unwrap();
        let (_, source) = server.recv_from(&mut buffer).map_err(|error| error.to_string())?;
        server.send_to(b"response", source).unwrap();
        client.recv(&mut buffer).map(drop).map_err(|error| error.to_string())
    });
}

#[test]
fn udp_routers_reach_exposed_labelled_and_published_ports() {
    let engine = TestEngine::start("a");
    let (servers, listeners) = ([bind(), bind(), bind()], [free_address(), free_address(), free_address()]);

    let mut exposed = container("exposed", servers[0].1, "traefik.udp.routers.a.entrypoints=a");
    exposed["NetworkSettings"]["Ports"] =
        json!({ "1/tcp": null, format!("{}/udp", servers[0].1.port()): null });
    engine.run(exposed);

    // The next two containers use the same service name, but must not receive each other's datagrams.
    let labels = |entry_point: &str, port: u16| {
        format!(
            "traefik.udp.routers.r.entrypoints={entry_point}\ntraefik.udp.services.dns.loadbalancer.server.port={port}"
        )
    };
    engine.run(container("labelled", servers[1].1, &labels("b", servers[1].1.port())));
    let mut published = container("published", servers[2].1, &labels("c", 53));
    let binding = |port: u16| json!([{ "HostIp": "127.0.0.1", "HostPort": port.to_string() }]);
    published["NetworkSettings"] = json!({ "Ports": { "53/tcp": binding(servers[0].1.port()), "53/udp": binding(servers[2].1.port()) } });
    engine.run(published);

    let [a, b, c] = listeners.map(|address| format!("{{ address: '{address}', protocol: udp }}"));
    let cluster = start_cluster(&[&engine], &format!("listeners: {{ a: {a}, b: {b}, c: {c} }}"));
    expect_instances(&cluster, 0, 3);
    for (listener, (server, _)) in listeners.into_iter().zip(&servers) {
        (0..4).for_each(|_| expect_round_trip(listener, server));
    }
}

#[test]
fn routers_use_only_listeners_of_their_protocol() {
    let (engine, (server, address)) = (TestEngine::start("a"), bind());
    let port = format!("traefik.udp.services.named.loadbalancer.server.port={}", address.port());
    engine.run(container(
        "tcp",
        address,
        "traefik.tcp.routers.r.rule=HostSNI(`*`)\ntraefik.tcp.routers.r.entrypoints=u",
    ));
    engine.run(container("udp", address, "traefik.udp.routers.r.entrypoints=t"));
    engine.run(container(
        "unknown",
        address,
        "traefik.udp.routers.r.entrypoints=u\ntraefik.udp.routers.r.middlewares=m",
    ));
    engine.run(container("named", address, &port));
    let (tcp, udp, named) = (free_address(), free_address(), free_address());
    let document = format!(
        "listeners:
  t: {{ address: '{tcp}', protocol: tcp }}
  u: {{ address: '{udp}', protocol: udp }}
  named: {{ address: '{named}', protocol: udp, service: named.docker-udp }}"
    );
    let cluster = start_cluster(&[&engine], &document);
    expect_round_trip(named, &server);
    expect_notice(&cluster, "tcp", "declare a listener u with `protocol: tcp`");
    expect_notice(&cluster, "udp", "declare a listener t with `protocol: udp`");
    expect_notice(&cluster, "udp", "exposes no UDP port");
    expect_notice(&cluster, "unknown", "closes the routers for UDP");
}
