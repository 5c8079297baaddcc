//! Tests when the clients of a `udp` listener change their endpoint.

use std::{
    cell::Cell,
    net::{SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
    time::Duration,
};

use super::{await_sessions, bind, client_of, document, endpoint, receive, refusing_endpoint, round_trip};
use crate::harness::{
    TestCluster, free_address, has_metric,
    upstream::{Gateway, eventually, yaml},
};

fn start(listener: &str, service: &str) -> Gateway {
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: udp, service: s, idle_timeout: 10m{listener} }} }}
services: {{ s: {{ {service} }} }}"
    );
    Gateway::start_with(1, Duration::ZERO, &yaml(&text))
}

fn with_backup(primary: SocketAddr, backup: SocketAddr) -> String {
    format!("endpoints: ['{primary}', {{ address: '{backup}', priority: 1 }}]")
}

/// Returns the sender of a waiting datagram, without blocking.
fn try_receive(socket: &UdpSocket) -> Result<SocketAddr, String> {
    socket.set_nonblocking(true).unwrap();
    let received = socket.recv_from(&mut [0; 64]);
    socket.set_nonblocking(false).unwrap();
    received.map(|(_, source)| source).map_err(|error| error.to_string())
}

fn respond_to_all(server: &UdpSocket) {
    while let Ok(source) = try_receive(server) {
        server.send_to(b"response", source).unwrap();
    }
}

fn send_until_received(client: &UdpSocket, server: &UdpSocket) {
    eventually("a datagram reaches the endpoint", || {
        client.send(b"line").unwrap();
        try_receive(server)
    });
}

fn down_metric(address: SocketAddr) -> String {
    format!(r#"gogate_backend_health{{service="s",endpoint="{address}"}} 0"#)
}

#[test]
fn a_client_that_keeps_sending_leaves_a_silent_endpoint_and_loses_nothing_to_trials() {
    let ((silent, primary), (server, backup)) = (endpoint(), endpoint());
    let gateway =
        start(", responses: 1", &format!("{}, timeouts: {{ request: 2s }}", with_backup(primary, backup)));
    let client = client_of(gateway.address());
    for _ in 0..5 {
        client.send(b"unanswered").unwrap();
    }
    eventually("the backup responds", || {
        client.send(b"query").unwrap();
        respond_to_all(&server);
        try_receive(&client)
    });
    gateway.await_metric(&down_metric(primary));
    eventually("all requests are answered", || {
        respond_to_all(&server);
        let metrics = gateway.metrics();
        if has_metric(&metrics, r#"gogate_connections_active{listener="web"} 0"#) {
            Ok(())
        } else {
            Err(metrics)
        }
    });
    while try_receive(&silent).is_ok() {}
    let trial = eventually("the silent endpoint gets a copy of a request", || {
        round_trip(&client_of(gateway.address()), &server, b"answered");
        try_receive(&silent)
    });
    silent.send_to(b"response", trial).unwrap();
    eventually("the endpoint returns", || {
        client_of(gateway.address()).send(b"query").unwrap();
        respond_to_all(&silent);
        respond_to_all(&server);
        let metrics = gateway.metrics();
        if has_metric(&metrics, &down_metric(primary)) { Err(metrics) } else { Ok(()) }
    });
}

#[test]
fn a_late_response_still_reaches_its_client() {
    let (server, address) = endpoint();
    let gateway =
        start(", responses: 1", &format!("endpoints: ['{address}'], timeouts: {{ request: 50ms }}"));
    let client = client_of(gateway.address());
    for _ in 0..5 {
        client.send(b"query").unwrap();
    }
    gateway.await_metric(&down_metric(address));
    server.send_to(b"late", receive(&server).1).unwrap();
    assert_eq!(receive(&client).0, b"late");
}

#[test]
fn one_way_datagrams_avoid_a_stopped_collector() {
    let ((_closed, refusing), (server, address)) = (refusing_endpoint(), endpoint());
    let gateway = Gateway::start(&document(", responses: 0", &[refusing, address]));
    let client = client_of(gateway.address());
    for number in 0..20 {
        client.send(&[number]).unwrap();
        assert_eq!(receive(&server).0, [number]);
    }
    gateway.await_metric(&down_metric(refusing));
    await_sessions(&gateway, 0);
}

#[test]
fn a_client_changes_its_endpoint_after_its_requests_and_receives_the_earlier_responses() {
    let ((one, one_address), (other, other_address)) = (endpoint(), endpoint());
    let gateway = Gateway::start(&document(", requests: 2, responses: 1", &[one_address, other_address]));
    let client = client_of(gateway.address());
    for number in 0..4 {
        client.send(&[number]).unwrap();
    }
    let received = [&one, &one, &other, &other].map(|server| (server, receive(server)));
    for (server, (datagram, source)) in received {
        server.send_to(&datagram, source).unwrap();
        assert_eq!(receive(&client).0, datagram);
    }
    await_sessions(&gateway, 0);
}

#[test]
fn a_one_way_client_returns_from_the_backup_when_the_probed_port_opens_and_a_conversation_stays() {
    let ((server, primary), spare, port) = (endpoint(), bind("127.0.0.2:0"), free_address().port());
    let check =
        format!("health_check: {{ type: tcp, port: {port}, interval: 1s, timeout: 1m, unhealthy_after: 1 }}");
    let _spare_probes = TcpListener::bind(("127.0.0.2", port)).unwrap();
    let gateway = start("", &format!("{}, {check}", with_backup(primary, spare.local_addr().unwrap())));
    gateway.await_metric(&down_metric(primary));
    let (sender, player) = (client_of(gateway.address()), client_of(gateway.address()));
    let source = round_trip(&player, &spare, b"move");
    send_until_received(&sender, &spare);
    let _probes = TcpListener::bind(("127.0.0.1", port)).unwrap();
    send_until_received(&sender, &server);
    while try_receive(&spare).is_ok() {}
    assert_eq!(round_trip(&player, &spare, b"move"), source);
}

#[test]
fn a_name_reaches_a_server_at_any_of_its_addresses() {
    for address in "localhost:0".to_socket_addrs().unwrap() {
        let server = bind(&address.to_string());
        let gateway = start("", &format!("endpoints: ['localhost:{}']", server.local_addr().unwrap().port()));
        for _ in 0..2 {
            round_trip(&client_of(gateway.address()), &server, b"query");
        }
    }
}

#[test]
fn a_disabled_instance_keeps_its_sessions_until_it_is_deregistered() {
    let ((old, old_address), (new, new_address), listener) = (endpoint(), endpoint(), free_address());
    let cluster = TestCluster::start(1);
    cluster.register(0, "old", "game", old_address);
    let keys = format!("address: '{listener}', protocol: udp, service: game, idle_timeout: 10m");
    cluster.apply(0, &format!("listeners: {{ web: {{ address: '127.0.0.1:0' }}, game: {{ {keys} }} }}\nservices: {{ game: {{}} }}"));
    let player = client_of(listener);
    let source = round_trip(&player, &old, b"join");
    assert_eq!(cluster.cli(Some(0), &["service", "disable", "old"]).0, Some(0));
    cluster.register(0, "new", "game", new_address);
    eventually("new clients reach the new instance", || {
        client_of(listener).send(b"join").unwrap();
        try_receive(&new)
    });
    while try_receive(&old).is_ok() {}
    assert_eq!(round_trip(&player, &old, b"move"), source);
    assert_eq!(cluster.cli(Some(0), &["service", "deregister", "old"]).0, Some(0));
    eventually("the player moves", || {
        player.send(b"move").unwrap();
        respond_to_all(&new);
        try_receive(&player)
    });
}

#[test]
fn a_collector_receives_lines_again_only_after_several_unrefused_trials() {
    for keys in [", responses: 0", ""] {
        let (primary, (_spare, backup)) = (free_address(), endpoint());
        let gateway = start(keys, &with_backup(primary, backup));
        let client = client_of(gateway.address());
        client.send(b"line").unwrap();
        gateway.await_metric(&down_metric(primary));
        let (collector, trials) = (bind(&primary.to_string()), Cell::new(0_u32));
        collector.set_nonblocking(true).unwrap();
        eventually("the collector receives a line", || {
            client.send(b"line").unwrap();
            while collector.recv(&mut [0; 64]).map_err(|error| error.to_string())? == 0 {
                trials.update(|count| count + 1);
            }
            Ok::<_, String>(())
        });
        assert!(trials.get() >= 4, "{} trials", trials.get());
    }
}

#[test]
fn a_client_leaves_a_slow_endpoint_by_default_and_still_receives_its_response() {
    let ((slow, primary), (server, backup)) = (endpoint(), endpoint());
    let gateway = start(", responses: 1", &with_backup(primary, backup));
    let client = client_of(gateway.address());
    send_until_received(&client, &server);
    slow.send_to(b"late", receive(&slow).1).unwrap();
    assert_eq!(receive(&client).0, b"late");
}

#[test]
fn a_long_session_at_the_backup_starts_trials() {
    let (primary, (spare, backup)) = (free_address(), endpoint());
    // The session never receives all its responses, so it stays open.
    let gateway =
        start(", responses: 2", &format!("{}, timeouts: {{ request: 5m }}", with_backup(primary, backup)));
    let client = client_of(gateway.address());
    let source = round_trip(&client, &spare, b"query");
    let silent = bind(&primary.to_string());
    eventually("the primary gets a copy of a request", || {
        assert_eq!(round_trip(&client, &spare, b"query"), source);
        try_receive(&silent)
    });
}

#[test]
fn a_client_keeps_trying_all_endpoints_while_all_are_silent() {
    let ((first, primary), (_second, backup)) = (endpoint(), endpoint());
    let gateway =
        start(", responses: 1", &format!("{}, timeouts: {{ request: 200ms }}", with_backup(primary, backup)));
    let client = client_of(gateway.address());
    eventually("both endpoints are down", || {
        client.send(b"query").unwrap();
        let metrics = gateway.metrics();
        [primary, backup]
            .iter()
            .all(|own| has_metric(&metrics, &down_metric(*own)))
            .then_some(())
            .ok_or(metrics)
    });
    while try_receive(&first).is_ok() {}
    send_until_received(&client, &first);
    gateway.await_metric(&down_metric(primary));
}

#[test]
fn tcp_connections_do_not_hide_that_a_server_is_silent_on_udp() {
    let address = free_address();
    let (_silent, tcp) = (UdpSocket::bind(address).unwrap(), TcpListener::bind(address).unwrap());
    let stream = free_address();
    let listeners = format!(", responses: 1 }}, stream: {{ address: '{stream}', protocol: tcp, service: s");
    let gateway = start(&listeners, &format!("endpoints: ['{address}'], timeouts: {{ request: 500ms }}"));
    eventually("the endpoint is down", || {
        client_of(gateway.address()).send(b"query").unwrap();
        let _connection = (std::net::TcpStream::connect(stream).unwrap(), tcp.accept().unwrap());
        let metrics = gateway.metrics();
        has_metric(&metrics, &down_metric(address)).then_some(()).ok_or(metrics)
    });
}

#[test]
fn the_old_sessions_of_a_client_do_not_fill_the_listener() {
    for (limit, other_clients) in [(1, 0), (20, 8)] {
        let (server, address) = endpoint();
        let keys = format!(", requests: 1, connections: {limit}");
        let gateway = Gateway::start_with(4, Duration::ZERO, &document(&keys, &[address]));
        let client = client_of(gateway.address());
        for number in 0..40 {
            round_trip(&client, &server, &[number]);
        }
        for _ in 0..other_clients {
            round_trip(&client_of(gateway.address()), &server, b"other");
        }
    }
}

#[test]
fn a_refused_datagram_stays_in_its_service_of_a_split() {
    let ((_closed, refusing), (one, backup), (other, address)) =
        (refusing_endpoint(), endpoint(), endpoint());
    let split = "split: [{ service: a, weight: 2 }, { service: b, weight: 1 }]";
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: udp, {split} }} }}
services: {{ a: {{ {} }}, b: {{ endpoints: ['{address}'] }} }}",
        with_backup(refusing, backup)
    );
    let gateway = Gateway::start_with(1, Duration::ZERO, &yaml(&text));
    let clients = [&one, &other, &one].map(|server| (client_of(gateway.address()), server));
    for (client, server) in &clients {
        round_trip(client, server, b"query");
    }
}

#[test]
fn a_disabled_instance_loses_stateless_clients_at_once_and_conversations_when_it_is_unhealthy() {
    let [old_address, new_address, game, dns] = [(); 4].map(|()| free_address());
    let [old, new] = [old_address, new_address].map(|address| bind(&address.to_string()));
    let [old_probes, _new_probes] =
        [old_address, new_address].map(|address| TcpListener::bind(address).unwrap());
    let cluster = TestCluster::start(1);
    cluster.register(0, "old", "s", old_address);
    let text = format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  game: {{ address: '{game}', protocol: udp, service: s, idle_timeout: 10m }}
  dns: {{ address: '{dns}', protocol: udp, service: s, idle_timeout: 10m, responses: 2 }}
services:
  s: {{ timeouts: {{ request: 5m }}, health_check: {{ type: tcp, interval: 1s, timeout: 1m, unhealthy_after: 1 }} }}"
    );
    cluster.apply(0, &text);
    let (player, resolver) = (client_of(game), client_of(dns));
    let source = round_trip(&player, &old, b"join");
    round_trip(&resolver, &old, b"query");
    assert_eq!(cluster.cli(Some(0), &["service", "disable", "old"]).0, Some(0));
    cluster.register(0, "new", "s", new_address);
    send_until_received(&resolver, &new);
    while try_receive(&old).is_ok() {}
    assert_eq!(round_trip(&player, &old, b"move"), source);
    drop(old_probes);
    eventually("the player moves", || {
        player.send(b"move").unwrap();
        respond_to_all(&new);
        try_receive(&player)
    });
}

#[test]
fn datagrams_lost_in_an_outage_do_not_open_the_breaker_after_the_recovery() {
    let (server, address) = endpoint();
    // The outage begins after 3 s, and the responses are overdue after the idle timeout.
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: udp, service: s, responses: 1, idle_timeout: 10s }} }}
services: {{ s: {{ endpoints: ['{address}'], circuit_breaker: {{ open_for: 10m }} }} }}"
    );
    let gateway = Gateway::start_with(1, Duration::ZERO, &yaml(&text));
    let clients = [(); 8].map(|()| client_of(gateway.address()));
    for client in &clients {
        client.send(b"lost").unwrap();
        receive(&server);
    }
    gateway.await_metric(&down_metric(address));
    round_trip(&client_of(gateway.address()), &server, b"recovery");
    await_sessions(&gateway, 0);
    round_trip(&client_of(gateway.address()), &server, b"query");
}

#[test]
fn unanswered_sessions_give_their_capacity_to_new_clients() {
    for (listener, service) in [
        (", connections: 2", "timeouts: { request: 200ms }"),
        ("", "timeouts: { request: 200ms }, pool: { max_requests: 2 }"),
        ("", "pool: { max_requests: 2 }"),
        ("", "pool: { max_connections: 2 }"),
    ] {
        let (server, address) = endpoint();
        let gateway =
            start(&format!(", responses: 1{listener}"), &format!("endpoints: ['{address}'], {service}"));
        let clients = [(); 3].map(|()| client_of(gateway.address()));
        for client in &clients[..2] {
            client.send(b"lost").unwrap();
            receive(&server);
        }
        send_until_received(&clients[2], &server);
    }
}

#[test]
fn a_client_at_a_silent_endpoint_finds_another_that_recovers_while_all_are_down() {
    let ((server, primary), (spare, backup)) = (endpoint(), endpoint());
    let gateway = start(", responses: 1", &with_backup(primary, backup));
    let client = client_of(gateway.address());
    eventually("the backup responds", || {
        client.send(b"query").unwrap();
        respond_to_all(&spare);
        try_receive(&client)
    });
    eventually("the backup is down too", || {
        client.send(b"query").unwrap();
        let metrics = gateway.metrics();
        has_metric(&metrics, &down_metric(backup)).then_some(()).ok_or(metrics)
    });
    while try_receive(&server).is_ok() {}
    let trial = eventually("the primary gets a copy of a request", || {
        client.send(b"query").unwrap();
        try_receive(&server)
    });
    while try_receive(&spare).is_ok() {}
    send_until_received(&client, &spare);
    server.send_to(b"response", trial).unwrap();
    while try_receive(&client).is_ok() {}
    eventually("the primary responds to the client", || {
        client.send(b"query").unwrap();
        respond_to_all(&server);
        try_receive(&client)
    });
}

#[test]
fn datagrams_lost_without_an_outage_do_not_open_the_breaker_of_an_endpoint_that_responds() {
    let (server, address) = endpoint();
    // The datagram counts as unanswered after 3 s, and its response is overdue after the idle timeout.
    let text = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: udp, service: s, responses: 1, idle_timeout: 10s }} }}
services: {{ s: {{ endpoints: ['{address}'], circuit_breaker: {{ failures: 1, share: '0%', open_for: 10m }} }} }}"
    );
    let gateway = Gateway::start_with(1, Duration::ZERO, &yaml(&text));
    let client = client_of(gateway.address());
    client.send(b"lost").unwrap();
    receive(&server);
    eventually("the session of the lost datagram ends", || {
        round_trip(&client_of(gateway.address()), &server, b"query");
        let metrics = gateway.metrics();
        has_metric(&metrics, r#"gogate_connections_active{listener="web"} 0"#).then_some(()).ok_or(metrics)
    });
    round_trip(&client_of(gateway.address()), &server, b"query");
}

#[test]
fn a_half_open_breaker_admits_another_trial_when_its_trial_is_unanswered() {
    let (server, address) = endpoint();
    let with_service = |keys: &str| {
        yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: udp, service: s, responses: 1, idle_timeout: 10m }} }}
services: {{ s: {{ endpoints: ['{address}'], circuit_breaker: {{ failures: 1, open_for: 2s }}{keys} }} }}"
        ))
    };
    let gateway = Gateway::start_with(1, Duration::ZERO, &with_service(", timeouts: { request: 100ms }"));
    eventually("the breaker opens", || {
        client_of(gateway.address()).send(b"lost").unwrap();
        let metrics = gateway.metrics();
        metrics.contains(r#"reason="breaker_open""#).then_some(()).ok_or(metrics)
    });
    gateway.publish(&with_service(""));
    while try_receive(&server).is_ok() {}
    for _ in 0..2 {
        eventually("a trial reaches the endpoint", || {
            client_of(gateway.address()).send(b"trial").unwrap();
            try_receive(&server)
        });
    }
}

#[test]
fn a_conversation_leaves_an_unresponsive_endpoint_whose_refusals_reach_only_other_clients() {
    let ((server, primary), (spare, backup)) = (endpoint(), endpoint());
    let gateway = start("", &with_backup(primary, backup));
    let player = client_of(gateway.address());
    // The connected socket refuses only other clients, like a machine that limits the rate of its ICMP errors.
    server.connect(round_trip(&player, &server, b"join")).unwrap();
    round_trip(&client_of(gateway.address()), &spare, b"join");
    eventually("the player moves", || {
        player.send(b"move").unwrap();
        respond_to_all(&spare);
        try_receive(&player)
    });
}

#[test]
fn a_client_receives_the_outstanding_response_of_a_removed_endpoint() {
    let ((old, old_address), (new, new_address)) = (endpoint(), endpoint());
    let gateway = Gateway::start(&document(", responses: 1", &[old_address]));
    let client = client_of(gateway.address());
    client.send(b"first").unwrap();
    let source = receive(&old).1;
    gateway.publish(&document(", responses: 1", &[new_address]));
    round_trip(&client, &new, b"second");
    old.send_to(b"late", source).unwrap();
    assert_eq!(receive(&client).0, b"late");
}
