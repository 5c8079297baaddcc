//! Tests DNS discovery against a mock name server that changes its records or stops responding.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{Arc, Mutex},
    time::Duration,
};

use simple_dns::{
    CLASS, Name, Packet, RCODE, ResourceRecord, TYPE,
    rdata::{RData, SRV},
};

use crate::{
    harness::{TestCluster, TestService, eventually, free_address, get, gogate, json},
    traffic::udp,
};

const TTL: u32 = 1;
/// Twice the promised refresh delay (TTL plus one second), to allow for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(2 * (TTL as u64 + 1));

/// DNS records by name and record type.
type Records = BTreeMap<(&'static str, u16), Vec<RData<'static>>>;

/// A mock name server that runs until the test process exits.
struct NameServer {
    address: SocketAddr,
    /// The records to serve, or `None` to ignore all queries.
    records: Arc<Mutex<Option<Records>>>,
}

impl NameServer {
    fn start() -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let (address, records) = (socket.local_addr().unwrap(), Arc::new(Mutex::new(Some(Records::new()))));
        let zone = Arc::clone(&records);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                let query = Packet::parse(&buffer[..length]).unwrap();
                let Some(zone) = zone.lock().unwrap().clone() else { continue };
                let mut response = Packet::new_reply(query.id());
                let question = query.questions[0].clone();
                let name = question.qname.to_string().to_lowercase();
                if name.contains("silent") {
                    continue;
                }
                let found = zone.get(&(name.as_str(), question.qtype.into()));
                let ttl = if name.contains("slow") { 3600 } else { TTL };
                for data in found.into_iter().flatten() {
                    let record = ResourceRecord::new(question.qname.clone(), CLASS::IN, ttl, data.clone());
                    response.answers.push(record);
                }
                if response.answers.is_empty() {
                    *response.rcode_mut() =
                        if found.is_some() { RCODE::ServerFailure } else { RCODE::NameError };
                }
                response.questions.push(question);
                socket.send_to(&response.build_bytes_vec().unwrap(), client).unwrap();
            }
        });
        Self { address, records }
    }

    /// Sets the records of one name and type. If `data` is empty, queries get SERVFAIL.
    fn set_records(&self, name: &'static str, kind: TYPE, data: Vec<RData<'static>>) {
        self.records.lock().unwrap().get_or_insert_default().insert((name, kind.into()), data);
    }

    fn set_loopback_a_records(&self, name: &'static str, last: &[u8]) {
        let address = |last: &u8| match IpAddr::from([127, 0, 0, *last]) {
            IpAddr::V4(ip) => RData::A(ip.into()),
            IpAddr::V6(_) => unreachable!(),
        };
        self.set_records(name, TYPE::A, last.iter().map(address).collect());
    }

    fn stop_responding(&self) {
        *self.records.lock().unwrap() = None;
    }
}

/// Starts one node that uses `dns`, and three services on the same port of 127.0.0.2 to 127.0.0.4.
fn start_node_and_services(
    dns: &NameServer,
    document: impl Fn(u16) -> String,
) -> (TestCluster, [TestService; 3], u16) {
    let port = free_address().port();
    let service = |last, name| TestService::start_at(SocketAddr::from(([127, 0, 0, last], port)), name);
    let services = [service(2, "two"), service(3, "three"), service(4, "four")];
    let mut cluster = TestCluster::prepare(1);
    let mut command = gogate();
    command.env("GOGATE_DNS_SERVERS", dns.address.to_string());
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    cluster.apply(0, &document(port));
    (cluster, services, port)
}

fn document(service: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         services: {{ api: {{ {service} }} }}\n\
         routes: [{{ name: all, service: api }}]"
    )
}

/// Sends six requests, which must succeed, and returns the names of the services that responded.
fn responding_services(cluster: &TestCluster) -> BTreeSet<String> {
    let ask = |_| {
        let response = get(cluster.web(0), "/").unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        response.text()
    };
    (0..6).map(ask).collect()
}

fn await_responders(cluster: &TestCluster, expected: &[&str]) {
    let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
    eventually(TIMEOUT, &format!("{expected:?} respond"), || {
        let now = responding_services(cluster);
        if now == expected { Ok(()) } else { Err(format!("{now:?}")) }
    });
}

#[test]
fn endpoints_follow_dns_changes_and_survive_a_dns_outage() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("api.internal", &[2, 3]);
    let (cluster, _services, port) =
        start_node_and_services(&dns, |port| document(&format!("endpoints: ['api.internal:{port}']")));
    assert_eq!(
        responding_services(&cluster).len(),
        2,
        "a document has its addresses from the first request on"
    );
    dns.set_loopback_a_records("api.internal", &[3, 4]);
    await_responders(&cluster, &["three", "four"]);

    dns.stop_responding();
    await_lookup_failures(&cluster, 1);
    assert_eq!(responding_services(&cluster).len(), 2);
    dns.set_loopback_a_records("api.internal", &[2]);
    await_responders(&cluster, &["two"]);

    let backends = get(cluster.admin(0), "/v1/backends").unwrap().json();
    let endpoint = &backends["services"][0]["endpoints"][0];
    assert_eq!(endpoint["address"], format!("127.0.0.2:{port}"));
    assert_eq!(endpoint["source"], "static");
}

/// Waits until at least `times` lookups have failed.
fn await_lookup_failures(cluster: &TestCluster, times: u64) {
    eventually(4 * TIMEOUT, "lookups fail", || {
        let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
        let errors = metrics
            .lines()
            .find_map(|line| line.strip_prefix("gogate_discovery_errors_total{service=\"api\"} "));
        match errors.map(|errors| errors.parse::<u64>().unwrap()) {
            Some(errors) if errors >= times => Ok(()),
            errors => Err(format!("{errors:?}")),
        }
    });
}

#[test]
fn servfail_for_a_records_does_not_switch_to_aaaa_records() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("api.internal", &[2]);
    dns.set_records("api.internal", TYPE::AAAA, vec![RData::AAAA(Ipv6Addr::LOCALHOST.into())]);
    let (cluster, _services, _) =
        start_node_and_services(&dns, |port| document(&format!("endpoints: ['api.internal:{port}']")));
    dns.set_records("api.internal", TYPE::A, vec![]);
    await_lookup_failures(&cluster, 2);
    assert_eq!(responding_services(&cluster), ["two".to_owned()].into());
}

#[test]
fn instance_host_name_resolves_to_at_most_eight_endpoints() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("many.internal", &[2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    let (cluster, _services, port) = start_node_and_services(&dns, |_| document("allow_loopback: true"));
    let instance = format!(r#"{{"name": "api", "address": "many.internal:{port}", "ttl": "1m"}}"#);
    assert_eq!(json(cluster.admin(0), "POST", "/v1/services", &instance).0, 201);
    eventually(TIMEOUT, "its addresses are used", || {
        let backends = get(cluster.admin(0), "/v1/backends").unwrap().json();
        match backends["services"][0]["endpoints"].as_array().map(Vec::len) {
            Some(8) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn service_wait_follows_the_addresses_of_an_instance_with_a_host_name() {
    let (dns, (server, endpoint), listener) = (NameServer::start(), udp::endpoint(), free_address());
    dns.set_loopback_a_records("game.internal", &[1]);
    let (cluster, _services, _) = start_node_and_services(&dns, |_| {
        format!(
            "listeners:
  web: {{ address: '127.0.0.1:0' }}
  game: {{ address: '{listener}', protocol: udp, service: game, idle_timeout: 10m }}
services: {{ game: {{ allow_loopback: true }} }}"
        )
    });
    let instance = format!(
        r#"{{"id": "old", "name": "game", "address": "game.internal:{}", "ttl": "10m"}}"#,
        endpoint.port()
    );
    assert_eq!(json(cluster.admin(0), "POST", "/v1/services", &instance).0, 201);
    eventually(TIMEOUT, "the name is resolved", || {
        let backends = get(cluster.admin(0), "/v1/backends").unwrap().text();
        backends.contains(&endpoint.to_string()).then_some(()).ok_or(backends)
    });
    let await_state = |state: &str, code: i32, message: &str| {
        eventually(Duration::from_secs(60), state, || {
            let (actual, _, errors) =
                cluster.cli(Some(0), &["service", "wait", "old", "--until", state, "--timeout", "0s"]);
            (actual == Some(code) && errors.contains(message)).then_some(()).ok_or(errors)
        });
    };
    await_state("healthy", 0, "");
    await_state("drained", 1, "must be disabled");
    let player = udp::client_of(listener);
    udp::round_trip(&player, &server, b"join");
    assert_eq!(cluster.cli(Some(0), &["service", "disable", "old"]).0, Some(0));
    await_state("drained", 1, "in flight: 1");
}

#[test]
fn srv_records_set_port_and_priority() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("two.internal", &[2]);
    dns.set_loopback_a_records("three.internal", &[3]);
    let set_records = |port| {
        let target =
            |priority, name| RData::SRV(SRV { priority, weight: 1, port, target: Name::new_unchecked(name) });
        let records =
            vec![target(10, "gone.internal."), target(10, "two.internal."), target(20, "three.internal.")];
        dns.set_records("_http._tcp.api.internal", TYPE::SRV, records);
    };
    let (cluster, [two, _three, _four], _) = start_node_and_services(&dns, |port| {
        set_records(port);
        document(
            "discover: { srv: _http._tcp.api.internal }, health_check: { type: tcp, interval: 50ms, unhealthy_after: 1 }",
        )
    });
    await_responders(&cluster, &["two"]);
    drop(two);
    eventually(TIMEOUT, "the second priority takes over", || match get(cluster.web(0), "/") {
        Ok(response) if response.text() == "three" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let backends = get(cluster.admin(0), "/v1/backends").unwrap().json();
    assert_eq!(backends["services"][0]["endpoints"][0]["source"], "discovered");
}

#[test]
fn a_registered_instance_shares_the_requests_with_the_preferred_srv_records() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("two.internal", &[2]);
    dns.set_loopback_a_records("three.internal", &[3]);
    let (cluster, [_two, _three, four], _) = start_node_and_services(&dns, |port| {
        let target =
            |priority, name| RData::SRV(SRV { priority, weight: 1, port, target: Name::new_unchecked(name) });
        dns.set_records(
            "api.internal",
            TYPE::SRV,
            vec![target(1, "two.internal."), target(2, "three.internal.")],
        );
        document("discover: { srv: api.internal }")
    });
    cluster.register(0, "moved", "api", four.address);
    await_responders(&cluster, &["two", "four"]);
}

#[test]
fn failed_srv_targets_do_not_affect_others_and_are_retried_before_the_ttl() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("first.slow.internal", &[2]);
    dns.set_records("second.slow.internal", TYPE::A, Vec::new());
    let (cluster, _services, _) = start_node_and_services(&dns, |port| {
        let target =
            |name| RData::SRV(SRV { priority: 0, weight: 1, port, target: Name::new_unchecked(name) });
        let records = ["first.slow.internal.", "second.slow.internal.", "silent.internal."].map(target);
        dns.set_records("_http._tcp.slow.internal", TYPE::SRV, records.into());
        document("discover: { srv: _http._tcp.slow.internal }")
    });
    eventually(TIMEOUT, "the first host is found", || match get(cluster.web(0), "/") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    await_responders(&cluster, &["two"]);
    dns.set_loopback_a_records("second.slow.internal", &[3]);
    await_responders(&cluster, &["two", "three"]);
}

#[test]
fn swapped_container_addresses_are_detected_before_the_ttl() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("shop.slow.internal", &[2]);
    dns.set_loopback_a_records("blog.slow.internal", &[3]);
    let (cluster, _services, _) = start_node_and_services(&dns, |port| {
        let service = |name| format!("{name}: {{ endpoints: ['{name}.slow.internal:{port}'] }}");
        let route = |name| format!("{{ name: {name}, match: {{ path_prefix: /{name} }}, service: {name} }}");
        let [services, routes] = [["shop", "blog"].map(service), ["shop", "blog"].map(route)];
        format!("services: {{ {} }}\nroutes: [{}]", services.join(", "), routes.join(", "))
    });
    let respond = |expected: [&str; 2]| {
        eventually(3 * TIMEOUT + Duration::from_secs(5), &format!("{expected:?} respond"), || {
            // Send several requests per service, so that round robin would reach a stale address.
            let paths = ["/shop", "/blog"].into_iter().cycle().take(8);
            let found: Vec<_> = paths.map(|path| get(cluster.web(0), path).unwrap().text()).collect();
            if found.chunks(2).all(|found| found == expected) { Ok(()) } else { Err(format!("{found:?}")) }
        });
    };
    respond(["two", "three"]);
    dns.set_loopback_a_records("shop.slow.internal", &[3]);
    dns.set_loopback_a_records("blog.slow.internal", &[2]);
    respond(["three", "two"]);
}

#[test]
fn service_discovers_endpoints_by_dns_name() {
    let dns = NameServer::start();
    dns.set_loopback_a_records("api.internal", &[4]);
    let (cluster, _services, _) = start_node_and_services(&dns, |port| {
        document(&format!("discover: {{ dns: api.internal, port: {port} }}"))
    });
    await_responders(&cluster, &["four"]);
}
