//! Tests the commands with which a deployment waits for instances.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use crate::harness::{TestCluster, TestService, eventually, free_address, get};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats a command until it exits with `code` and prints `text`.
#[track_caller]
fn await_output(cluster: &TestCluster, command: &str, code: i32, text: &str) {
    eventually(TIMEOUT, command, || {
        let (found, output, errors) = cluster.cli(Some(0), &command.split(' ').collect::<Vec<_>>());
        let output = output + &errors;
        if found == Some(code) && output.contains(text) { Ok(()) } else { Err(output) }
    });
}

#[test]
fn an_instance_is_healthy_only_after_it_passes_its_check() {
    let (cluster, address) = (TestCluster::start(1), free_address());
    cluster.apply(
        0,
        "services: { api: { health_check: { interval: 200ms } } }\nroutes: [{ name: api, service: api }]\n",
    );
    await_output(&cluster, "service wait new --timeout 0s", 1, "not registered");
    assert!(cluster.register(0, "new", "api", address)["warning"].is_null());
    await_output(&cluster, "service list", 0, "unhealthy");
    await_output(&cluster, "service wait new --timeout 0s", 1, "n1: the health check fails");
    let _service = TestService::start_at(address, "new");
    await_output(&cluster, "service wait new", 0, "new is healthy");
    await_output(&cluster, "service list", 0, "serving");
    await_output(
        &cluster,
        &format!("service register --name apii --address {}", free_address()),
        0,
        "did you mean `api`",
    );
}

#[test]
fn an_instance_is_drained_when_its_last_request_on_any_node_ends() {
    let (cluster, service) = (TestCluster::start(2), TcpListener::bind("127.0.0.1:0").unwrap());
    cluster.apply(0, "services: { api: {} }\nroutes: [{ name: api, service: api }]\n");
    cluster.register(0, "old", "api", service.local_addr().unwrap());
    await_output(&cluster, "service wait old", 0, "healthy");
    let web = cluster.web(1);
    let client = std::thread::spawn(move || get(web, "/").unwrap().text());
    let (mut stream, _) = service.accept().unwrap();
    stream.read_exact(&mut [0]).unwrap();
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndo").unwrap();
    await_output(&cluster, "service wait old --until drained --timeout 0s", 1, "must be disabled");
    await_output(&cluster, "service disable old", 0, "no new requests");
    await_output(&cluster, "service wait old --until drained --timeout 0s", 1, "in flight: 1");
    stream.write_all(b"ne").unwrap();
    assert_eq!(client.join().unwrap(), "done");
    await_output(&cluster, "service deregister old --wait", 0, "old is drained");
}

#[test]
fn a_wait_names_the_nodes_that_do_not_respond() {
    let (mut cluster, service) = (TestCluster::start(3), TestService::start("api"));
    cluster.apply(0, "services: { api: {} }\nroutes: [{ name: api, service: api }]\n");
    cluster.register(0, "old", "api", service.address);
    cluster.kill(2);
    await_output(&cluster, "service wait old", 0, "may be unable to reach the instance: n3");
    await_output(&cluster, "service disable old", 0, "no new requests");
    await_output(
        &cluster,
        "service wait old --until drained",
        0,
        "may still send requests to the instance: n3",
    );
}

#[test]
fn a_dead_endpoint_of_a_tcp_listener_is_logged_and_listed_as_a_failure() {
    let (cluster, listener, dead) = (TestCluster::start(1), free_address(), free_address());
    let document = format!(
        "listeners: {{ db: {{ address: '{listener}', protocol: tcp, service: db }} }}\nservices: {{ db: {{ endpoints: ['{dead}'] }} }}\n"
    );
    cluster.write_once(0, "PUT", "/v1/config", &document, &[200]);
    let _client = TcpStream::connect(listener).unwrap();
    await_output(&cluster, "failures --service db", 0, &dead.to_string());
    cluster.await_log(0, &["an endpoint is down"], 1);
}

#[test]
fn a_restore_keeps_the_registration_of_a_running_instance() {
    let (old, new, address) = (TestCluster::start(1), TestCluster::start(1), free_address());
    let body = format!(r#"{{"id":"a","name":"api","address":"{address}","ttl":"1h"}}"#);
    for _ in 0..5 {
        old.register_from_json(0, &body);
    }
    let file = old.dir.path().join("backup").display().to_string();
    await_output(&old, &format!("cluster backup {file}"), 0, "INSTANCES");
    let epoch = new.register_from_json(0, &body)["epoch"].clone();
    // This command succeeds only when the new cluster has left its initial storage format.
    await_output(&new, "service enable a", 0, "enabled");
    await_output(&new, &format!("cluster restore {file} --force"), 0, "INSTANCES");
    await_output(&new, &format!("service heartbeat a --epoch {epoch}"), 0, "EPOCH");
}
