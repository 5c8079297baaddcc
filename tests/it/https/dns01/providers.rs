//! Tests the rate limits, the paging and the choice of zones at Route 53 and Cloudflare.

use std::{
    collections::BTreeMap,
    fs,
    net::{SocketAddr, UdpSocket},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use simple_dns::{Packet, QTYPE, TYPE};

use super::{order_and_await_state, route53_server};
use crate::harness::{
    TestCluster,
    acme_server::AcmeServer,
    eventually, get,
    upstream::{Message, Upstream},
};

const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the path segments and the query parameters of a request, still percent-encoded.
pub fn parse_target(request: &Message) -> (Vec<String>, BTreeMap<String, String>) {
    let target = request.start.split(' ').nth(1).unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    (
        path.split('/').skip(1).map(str::to_owned).collect(),
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
    )
}

/// Formats a response. `status` may be followed by header lines.
pub fn reply(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn encode_name(name: &str) -> Vec<u8> {
    let labels = name.split('.').chain([""]);
    labels.flat_map(|label| [u8::try_from(label.len()).unwrap()].into_iter().chain(label.bytes())).collect()
}

/// Starts a node whose resolver knows only that `example.com` is delegated to `name_server`.
fn start_node(name_server: &'static str) -> TestCluster {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let resolver = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let query = Packet::parse(&buffer[..length]).unwrap();
            let (name, kind) = (query.questions[0].qname.to_string(), query.questions[0].qtype);
            let has_answer = name == "example.com" && kind == QTYPE::TYPE(TYPE::NS);
            let mut response =
                vec![buffer[0], buffer[1], 0x81, 0x80, 0, 0, 0, u8::from(has_answer), 0, 0, 0, 0];
            if has_answer {
                let data = encode_name(name_server);
                response.extend(encode_name(&name));
                response.extend([0, 2, 0, 1, 0, 0, 0, 60, 0, u8::try_from(data.len()).unwrap()]);
                response.extend(data);
            }
            socket.send_to(&response, client).unwrap();
        }
    });
    let mut cluster = TestCluster::prepare(1);
    let file = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(cluster.file(0), format!("{file}dns: {{ servers: ['{resolver}'] }}\n")).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    cluster
}

fn route53_keys(api: SocketAddr) -> String {
    format!("provider: route53, access_key_id: ours, secret_access_key: hunter2, endpoint: 'http://{api}'")
}

/// Orders one certificate for each list of domains, and waits until all are issued. No attempt may fail.
fn issue(cluster: &TestCluster, dns: &str, lists: &[Vec<String>]) {
    let ca = AcmeServer::start();
    ca.state().offers_dns = true;
    let names: Vec<String> = (0..lists.len()).map(|number| format!("c{number}")).collect();
    let certificates = names.iter().zip(lists).map(|(name, domains)| {
        format!(
            "  {name}: {{ acme: {{ domains: {domains:?}, directory: '{}', dns: {{ {dns}, wait: 0s }} }} }}\n",
            ca.directory()
        )
    });
    let certificates = certificates.collect::<Vec<_>>().concat();
    let listener = format!("web: {{ address: '127.0.0.1:0', tls: {{ certificates: {names:?} }} }}");
    cluster.apply(0, &format!("listeners: {{ {listener} }}\ncertificates:\n{certificates}"));
    eventually(TIMEOUT, "all certificates are issued", || {
        let listed = get(cluster.admin(0), "/v1/certificates").unwrap().json();
        let count =
            |state: &str| listed.as_array().unwrap().iter().filter(|one| one["state"] == state).count();
        assert_eq!(count("failing"), 0, "{listed}");
        if count("active") == lists.len() { Ok(()) } else { Err(listed.to_string()) }
    });
}

#[test]
fn twenty_certificates_are_issued_within_the_rate_limit_of_route53_and_leave_no_record() {
    let (api, state) = route53_server::start(&[("example.com", "Z1")]);
    state.lock().unwrap().rejections = vec!["Throttling", "PriorRequestNotComplete"];
    let lists: Vec<Vec<String>> = (0..20)
        .map(|number| ["www", "api", "shop"].map(|host| format!("{host}.site{number}.example.com")).to_vec())
        .collect();
    issue(&start_node("ns.z1.test"), &route53_keys(api), &lists);
    let state = state.lock().unwrap();
    assert!(state.records.is_empty(), "{:?}", state.records);
    assert_eq!(
        (state.created_in.len(), state.changes),
        (60, 40),
        "each order adds one batch and removes one"
    );
    assert!(state.zone_lists <= 4, "the zones were listed {} times", state.zone_lists);
}

#[test]
fn route53_keeps_the_other_values_of_a_name() {
    let (api, state) = route53_server::start(&[("example.com", "Z1")]);
    let key = ("Z1".to_owned(), "_acme-challenge.example.com.".to_owned());
    let others = BTreeMap::from([(key, vec!["\"other\"".to_owned()])]);
    state.lock().unwrap().records.clone_from(&others);
    issue(
        &start_node("ns.z1.test"),
        &route53_keys(api),
        &[vec!["example.com".into(), "*.example.com".into()]],
    );
    let state = state.lock().unwrap();
    assert_eq!((&state.records, state.changes), (&others, 2));
}

#[test]
fn the_record_goes_into_the_delegated_zone_unless_the_operator_names_another() {
    let zones = [("example.com", "Z1"), ("example.com", "Z2"), ("dev.example.com", "Z3")];
    for (name_server, keys, expected) in [
        ("ns.z2.test", "", "Z2"),
        // The resolver serves an internal zone, which reveals nothing about the public delegation.
        ("ns.internal.test", "", "Z3"),
        ("ns.z2.test", ", zone: dev.example.com", "Z3"),
        ("ns.z2.test", ", zone: Z1", "Z1"),
    ] {
        let (api, state) = route53_server::start(&zones);
        let dns = format!("{}{keys}", route53_keys(api));
        issue(&start_node(name_server), &dns, &[vec!["*.dev.example.com".into()]]);
        assert_eq!(state.lock().unwrap().created_in, [expected], "{name_server}{keys}");
    }
}

#[test]
fn a_named_zone_that_the_account_lacks_is_reported() {
    let (api, _state) = route53_server::start(&[("example.com", "Z1")]);
    let dns = format!("{}, zone: example.org", route53_keys(api));
    let error = order_and_await_state(&start_node("ns.z1.test"), &dns, "failing");
    assert!(error.contains("dns.zone"), "{error}");
}

#[test]
fn cloudflare_gets_the_record_in_the_active_unicode_zone_after_its_retry_after() {
    let writes = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&writes);
    let api = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let (path, query) = parse_target(&request);
            let result: Value = if request.start.starts_with("POST") {
                let mut writes = recorded.lock().unwrap();
                writes.push((path[1].clone(), Instant::now()));
                if writes.len() == 1 {
                    peer.send(&reply("429 Too Many Requests\r\nRetry-After: 1", ""));
                    continue;
                }
                json!({})
            } else if query["name"] == "b%C3%BCcher.example" {
                let status = if query["page"] == "1" { "moved" } else { "active" };
                json!([{ "id": status, "name": "bücher.example", "status": status }])
            } else {
                json!([])
            };
            let pages = if result == json!([]) { 0 } else { 2 };
            let body = json!({ "success": true, "result": result, "result_info": { "total_pages": pages } });
            peer.send(&reply("200 OK", &body.to_string()));
        }
    });
    let dns = format!("provider: cloudflare, token: ours, endpoint: 'http://{}'", api.address);
    issue(&start_node("ns.z1.test"), &dns, &[vec!["xn--bcher-kva.example".into()]]);
    let writes = writes.lock().unwrap();
    assert_eq!(writes.iter().map(|(zone, _)| zone.as_str()).collect::<Vec<_>>(), ["active", "active"]);
    assert!(writes[1].1 - writes[0].1 >= Duration::from_secs(1));
}
