//! Validation tests for listener protocols, SNI names and limits.

use std::time::Duration;

use crate::{
    check::{document, tests},
    document::{ConnectionRate, Document, HostPattern, Protocol, ProxyProtocol},
};

fn document_with_listeners(listeners: &str) -> String {
    format!("services: {{ a: {{}}, b: {{}} }}\nlisteners:\n{listeners}")
}

/// Asserts the problems of listeners in a document that declares the services `a` and `b`.
fn assert_listener_problems(listeners: &str, expected: &str) {
    tests::check(&document_with_listeners(listeners), expected);
}

fn parse_valid_listeners(listeners: &str) -> Document {
    tests::valid(&document_with_listeners(listeners))
}

#[test]
fn every_key_of_a_listener_is_read() {
    let document = parse_valid_listeners(
        "  t: { address: '127.0.0.1:1', protocol: tcp, service: a, proxy_protocol: true, connections: 7, connection_rate: { rate: 5, burst: 9 }, idle_timeout: 5m }
  s: { address: '127.0.0.1:2', protocol: tls_passthrough, sni: { A.example.com: a, '*.b.example.com': b }, service: a }
  n: { address: '127.0.0.1:3', protocol: tls_passthrough, sni: { a.example.com: a } }
  h: { address: '127.0.0.1:4', protocol: http, connection_rate: { rate: 5 } }
",
    );
    let listener = &document.listeners["t"];
    assert_eq!(listener.protocol, Protocol::Tcp { service: "a".into() });
    assert!(listener.proxy_protocol);
    assert_eq!(listener.connections, Some(7));
    assert_eq!(listener.connection_rate, Some(ConnectionRate { rate: 5, burst: 9 }));
    assert_eq!(listener.idle_timeout, Some(Duration::from_secs(300)));
    let exact = (HostPattern::Exact("a.example.com".into()), "a".to_owned());
    let wildcard = (HostPattern::Wildcard("b.example.com".into()), "b".to_owned());
    assert_eq!(
        document.listeners["s"].protocol,
        Protocol::TlsPassthrough { sni: vec![exact.clone(), wildcard], service: Some("a".into()) }
    );
    assert_eq!(
        document.listeners["n"].protocol,
        Protocol::TlsPassthrough { sni: vec![exact], service: None }
    );
    let listener = &document.listeners["h"];
    assert!(listener.is_http() && !listener.proxy_protocol && listener.connections.is_none());
    assert_eq!(listener.connection_rate, Some(ConnectionRate { rate: 5, burst: 5 }));
}

#[test]
fn listener_keys_must_suit_the_protocol() {
    assert_listener_problems(
        "  a: { address: '127.0.0.1:1', protocol: tpc }
  b: { address: '127.0.0.1:2', protocol: tcp }
  c: { address: '127.0.0.1:3', protocol: tcp, service: c, sni: { x: a } }
  d: { address: '127.0.0.1:4', protocol: tls_passthrough }
  e: { address: '127.0.0.1:5', service: a, sni: { x: a } }
",
        "f:3: listeners.a.protocol: expected `http`, `tcp`, `tls_passthrough` or `udp`, found `tpc` (did you mean `tcp`?)
         f:5: listeners.c.service: there is no service `c` (did you mean `a`?)
         f:5: listeners.c.sni: only a `tls_passthrough` listener reads the name that a TLS client asks for (add protocol: tls_passthrough, or remove it)
         f:6: listeners.d: neither `sni` nor `service` is there (add sni: with host names and their services, service: for all others, or both)
         f:7: listeners.e.service: routes say where the requests of an `http` listener go (add protocol: tcp, or a route with this service)
         f:7: listeners.e.sni: only a `tls_passthrough` listener reads the name that a TLS client asks for (add protocol: tls_passthrough, or remove it)",
    );
}

#[test]
fn sni_names_must_be_unique_host_names() {
    assert_listener_problems(
        "  t:
    address: '127.0.0.1:1'
    protocol: tls_passthrough
    sni:
      a.example.com: a
      A.example.com: b
      '*': a
      10.0.0.1: a
      'b.example.com:443': a
      c.example.com: nobody
",
        "f:8: listeners.t.sni.A.example.com: `a.example.com` is there already, on line 7 (keep one of them)
         f:9: listeners.t.sni.*: `*` is every host (write it as `service` of the listener)
         f:10: listeners.t.sni.10.0.0.1: `10.0.0.1` is an address: no client asks for one by name (write it as `service` of the listener, which clients without a name get)
         f:11: listeners.t.sni.b.example.com:443: `b.example.com:443` has a port (write \"b.example.com\": a route matches its host on every port)
         f:12: listeners.t.sni.c.example.com: there is no service `nobody` (declare it under `services`: `nobody: {}` is enough, instances registered under that name join it)",
    );
}

#[test]
fn out_of_range_listener_limits_are_rejected() {
    assert_listener_problems(
        "  t: { address: '127.0.0.1:1', connections: 0, connection_rate: { burst: 3 }, idle_timeout: 0s, proxy_protocol: yes }
  u: { address: '127.0.0.1:2', connection_rate: { rate: 0, per: 1s } }
",
        "f:3: listeners.t.connections: expected a whole number from 1 to 10000000, found the number 0
         f:3: listeners.t.connection_rate: `rate` is missing (add rate: with the connections that one client may open each second)
         f:3: listeners.t.idle_timeout: `0s` is not from 1ms to 24h
         f:3: listeners.t.proxy_protocol: expected true or false, found `yes`
         f:4: listeners.u.connection_rate.rate: expected a whole number from 1 to 1000000, found the number 0
         f:4: listeners.u.connection_rate.per: unknown key `per` (the keys here are `rate` and `burst`)",
    );
}

#[test]
fn routes_require_an_http_listener() {
    assert_listener_problems(
        "  t: { address: '127.0.0.1:1', protocol: tcp, service: a }
routes: [{ name: r, service: a, listeners: [t] }]
",
        "f:4: routes: no listener for HTTP is declared, so no route can be reached (add listeners: { web: { address: \"0.0.0.0:8080\" } })
         f:4: routes[0].listeners[0]: `t` is not a listener for HTTP, so it has no routes (name an `http` listener; the listener itself says where its streams go)",
    );
    assert_listener_problems(
        "  t: { address: '127.0.0.1:1', protocol: tcp, service: a }
  w: { address: '127.0.0.1:2' }
routes: [{ name: r, service: a, listeners: [w] }, { name: s, service: b }]
",
        "f:5: routes[1]: route `s` matches exactly what route `r` on line 5 matches (remove one, or change its match)",
    );
}

#[test]
fn send_proxy_protocol_disables_connection_reuse() {
    let text = "services: { a: { send_proxy_protocol: v1, pool: { max_idle: 9, max_connections: 3 } }, b: { send_proxy_protocol: v2 }, c: {} }";
    let services = document(text).unwrap().services;
    assert_eq!(services["a"].send_proxy_protocol, Some(ProxyProtocol::V1));
    assert_eq!((services["a"].pool.max_idle, services["a"].pool.max_connections), (0, 3));
    assert_eq!(services["b"].send_proxy_protocol, Some(ProxyProtocol::V2));
    assert_eq!((services["c"].send_proxy_protocol, services["c"].pool.max_idle), (None, 128));
    let problems = document("services: { a: { send_proxy_protocol: v3 } }").unwrap_err();
    assert_eq!(
        problems[0].in_file("f"),
        "f:1: services.a.send_proxy_protocol: expected `v1` or `v2`, found `v3` (did you mean `v1`?)"
    );
}

#[test]
fn requests_is_rejected_on_a_tcp_listener() {
    assert_listener_problems(
        "  t: { address: '127.0.0.1:1', protocol: tcp, service: a, requests: 1 }\n",
        "f:3: listeners.t.requests: only a `udp` listener counts requests (add protocol: udp, or remove it)",
    );
}

#[test]
fn a_udp_listener_shares_its_address_only_with_tcp() {
    let udp = "  u: { address: '127.0.0.1:1', protocol: udp, service: a, responses: 1 }\n";
    let document = parse_valid_listeners(&format!("{udp}  w: {{ address: '127.0.0.1:1' }}\n"));
    assert_eq!(
        document.listeners["u"].protocol,
        Protocol::Udp { service: Some("a".into()), responses: Some(1) }
    );
    assert_listener_problems(
        &format!("{udp}  v: {{ address: '127.0.0.1:1', protocol: udp, service: b }}\n"),
        "f:4: listeners.v: 127.0.0.1:1 is the address of listener `u` on line 3 already (give it an address of its own)",
    );
}

#[test]
fn a_udp_listener_refuses_what_needs_a_connection() {
    tests::check(
        "services: { a: {}, socket: { endpoints: ['unix:/run/a.sock'] } }
policies: { id: { request_id: {} } }
listeners:
  p: { address: '127.0.0.1:1', protocol: udp, service: a, proxy_protocol: true }
  s: { address: '127.0.0.1:2', protocol: udp, service: socket }
  i: { address: '127.0.0.1:3', protocol: udp, service: a, policies: [id] }
  t: { address: '127.0.0.1:4', protocol: tcp, service: a, responses: 1 }
",
        "f:4: listeners.p.proxy_protocol: a `udp` listener cannot have `proxy_protocol` (remove it)
         f:5: listeners.s.service: a `udp` listener cannot send to service `socket`, which has a Unix socket (declare a separate service for UDP)
         f:6: listeners.i.policies[0]: policy `id` applies to requests, which a `udp` listener does not have (use a policy that has only `ip_allow` or `ip_deny`)
         f:7: listeners.t.responses: only a `udp` listener counts responses (add protocol: udp, or remove it)",
    );
}

#[test]
fn an_undeclared_udp_service_of_a_container_requires_storage_format_8() {
    let document = parse_valid_listeners(
        "  a: { address: '127.0.0.1:1', protocol: tcp, service: dns.docker-tcp }
  b: { address: '127.0.0.1:2', protocol: tcp, service: dns.docker-udp }\n",
    );
    let problem = crate::check_container_references(&document, 7).unwrap_err();
    assert!(problem.contains("`dns.docker-udp` without declaring it requires the storage format 8"));
    assert_eq!(crate::check_container_references(&document, 8), Ok(()));
}
