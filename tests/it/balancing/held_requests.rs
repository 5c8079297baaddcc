//! Tests `timeouts.hold`, and retries while a service has no available endpoint.

use std::{io::Write, net::TcpStream, thread};

use serde_json::{Value, json};

use crate::{
    configuration::rollouts::TIMEOUT,
    harness::{TestCluster, TestService, call, eventually, free_address, get, has_metric},
};

fn start_with(nodes: usize, service: &Value, retries: Option<Value>) -> TestCluster {
    let (cluster, mut route) = (TestCluster::start(nodes), json!({ "name": "app", "service": "app" }));
    retries.into_iter().for_each(|retries| route["retries"] = retries);
    let listeners = json!({ "web": { "address": "127.0.0.1:0" } });
    cluster.apply(
        0,
        &json!({ "listeners": listeners, "services": { "app": service }, "routes": [route] }).to_string(),
    );
    cluster
}

#[track_caller]
fn await_metric(cluster: &TestCluster, node: usize, wanted: &str) {
    eventually(TIMEOUT, wanted, || {
        let metrics = get(cluster.admin(node), "/metrics").unwrap().text();
        has_metric(&metrics, wanted).then_some(()).ok_or(metrics)
    });
}

#[track_caller]
fn await_held(cluster: &TestCluster, node: usize, count: usize) {
    await_metric(cluster, node, &format!("gogate_held_requests{{service=\"app\"}} {count}"));
}

#[test]
fn held_requests_are_delivered_when_the_endpoint_listens_again() {
    for health_check in [None, Some(json!({ "type": "tcp", "interval": "100ms" }))] {
        let address = free_address();
        let mut service = json!({ "endpoints": [address], "circuit_breaker": { "failures": 1, "open_for": "1h" }, "timeouts": { "hold": "1h" } });
        health_check.into_iter().for_each(|check| service["health_check"] = check);
        let cluster = start_with(1, &service, None);
        thread::scope(|scope| {
            let web = cluster.web(0);
            let requests = ["GET", "POST", "POST"]
                .map(|method| scope.spawn(move || call(web, method, "/", &[], "").unwrap().text()));
            await_held(&cluster, 0, 3);
            let _service = TestService::start_at(address, "back");
            assert_eq!(requests.map(|request| request.join().unwrap()), ["back"; 3]);
        });
        await_held(&cluster, 0, 0);
    }
}

#[test]
fn a_registration_at_one_node_releases_the_requests_on_all_nodes() {
    let (cluster, service) =
        (start_with(3, &json!({ "timeouts": { "hold": "1h" } }), None), TestService::start("first"));
    thread::scope(|scope| {
        let requests = [0, 1, 2]
            .map(|node| cluster.web(node))
            .map(|web| scope.spawn(move || get(web, "/").unwrap().text()));
        (0..3).for_each(|node| await_held(&cluster, node, 1));
        cluster.register(2, "first", "app", service.address);
        assert_eq!(requests.map(|request| request.join().unwrap()), ["first"; 3]);
    });
}

#[test]
fn the_next_request_takes_over_when_the_first_client_leaves() {
    let (cluster, service) =
        (start_with(1, &json!({ "timeouts": { "hold": "1h" } }), None), TestService::start("first"));
    let mut leaving = TcpStream::connect(cluster.web(0)).unwrap();
    leaving.write_all(b"POST / HTTP/1.1\r\nHost: app\r\nContent-Length: 4\r\n\r\nbody").unwrap();
    await_held(&cluster, 0, 1);
    thread::scope(|scope| {
        let staying = scope.spawn(|| get(cluster.web(0), "/").unwrap().text());
        await_held(&cluster, 0, 2);
        drop(leaving);
        await_held(&cluster, 0, 1);
        cluster.register(0, "first", "app", service.address);
        assert_eq!(staying.join().unwrap(), "first");
    });
}

#[test]
fn a_held_request_gets_503_when_its_time_is_over_or_its_service_is_removed() {
    let cluster =
        start_with(1, &json!({ "endpoints": [free_address()], "timeouts": { "hold": "300ms" } }), None);
    assert_eq!(get(cluster.web(0), "/").unwrap().status, 503);

    let cluster = start_with(1, &json!({ "timeouts": { "hold": "1h" } }), None);
    thread::scope(|scope| {
        let request = scope.spawn(|| get(cluster.web(0), "/").unwrap().status);
        await_held(&cluster, 0, 1);
        cluster.apply(0, "listeners: { web: { address: '127.0.0.1:0' } }");
        assert_eq!(request.join().unwrap(), 503);
    });
}

#[test]
fn retries_continue_while_a_health_check_has_marked_every_endpoint_as_down() {
    let address = free_address();
    let service = json!({ "endpoints": [address], "health_check": { "type": "tcp", "interval": "100ms" } });
    let cluster =
        start_with(1, &service, Some(json!({ "attempts": 10, "backoff": "1s", "on": ["connect"] })));
    await_metric(&cluster, 0, "gogate_endpoints_available{service=\"app\"} 0");
    let mut client = TcpStream::connect(cluster.web(0)).unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nHost: app\r\nConnection: close\r\n\r\n").unwrap();
    // The worker handles this call after it has begun the request.
    await_metric(&cluster, 0, "gogate_endpoints_available{service=\"app\"} 0");
    let _service = TestService::start_at(address, "back");
    let response = std::io::read_to_string(client).unwrap();
    assert!(response.ends_with("back"), "{response}");
}
