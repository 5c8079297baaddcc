//! Tests the call that replaces a service's instance set.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{Events, TestCluster, TestService, eventually, free_address, get, json};

const PATH: &str = "/v1/services/api/instances";
const DOCUMENT: &str = "services: { api: {} }\nroutes: [{ name: api, service: api }]\n";

fn replace(cluster: &TestCluster, addresses: &[SocketAddr]) -> Value {
    let instances: Vec<_> = addresses.iter().map(|address| json!({ "address": address })).collect();
    cluster.write_once(
        0,
        "PUT",
        &format!("{PATH}?timeout=20s"),
        &json!({ "instances": instances }).to_string(),
        &[200],
    )
}

fn await_response(web: SocketAddr, expected: &str) {
    eventually(Duration::from_secs(30), expected, || {
        let text = get(web, "/").unwrap().text();
        if text == expected { Ok(()) } else { Err(text) }
    });
}

#[test]
fn no_request_fails_while_disjoint_sets_replace_each_other() {
    let cluster = TestCluster::start(2);
    let services = ["blue", "green"].map(|name| (name, TestService::start(name)));
    replace(&cluster, &[services[1].1.address]);
    cluster.apply(0, DOCUMENT);
    let web = cluster.web(1);
    thread::scope(|scope| {
        let replacements = scope.spawn(|| {
            for (name, service) in services.iter().cycle().take(20) {
                replace(&cluster, &[service.address]);
                await_response(web, name);
            }
        });
        while !replacements.is_finished() {
            assert_eq!(get(web, "/").unwrap().status, 200);
        }
    });
}

#[test]
fn a_request_to_a_removed_member_finishes() {
    let (cluster, new) = (TestCluster::start(1), TestService::start("new"));
    let old = TcpListener::bind("127.0.0.1:0").unwrap();
    replace(&cluster, &[old.local_addr().unwrap()]);
    cluster.apply(0, DOCUMENT);
    let web = cluster.web(0);
    let client = thread::spawn(move || get(web, "/").unwrap().text());
    let (mut stream, _) = old.accept().unwrap();
    drop(old);
    stream.read_exact(&mut [0]).unwrap();
    replace(&cluster, &[new.address]);
    await_response(web, "new");
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nold").unwrap();
    assert_eq!(client.join().unwrap(), "old");
}

#[test]
fn watchers_receive_only_the_difference_with_removals_last() {
    let cluster = TestCluster::start(1);
    let [old, kept, new] = [(); 3].map(|()| free_address());
    let index = replace(&cluster, &[old, kept])["index"].clone();
    let mut events = Events::open(cluster.admin(0), "/v1/watch");
    events.expect();
    assert_eq!(
        replace(&cluster, &[kept, old, old]),
        json!({ "registered": 0, "removed": 0, "index": index })
    );
    replace(&cluster, &[kept, new]);
    let expected = [("registered", new), ("deregistered", old)];
    assert_eq!(
        events.take(2),
        expected.map(|(event, address)| (event.to_owned(), format!("set:api:{address}")))
    );
}

#[test]
fn a_restored_set_is_removed_without_the_other_instances() {
    let cluster = TestCluster::start(1);
    let run = |arguments: &[&str]| cluster.cli(Some(0), arguments).0.unwrap();
    let file = cluster.dir.path().join("backup").display().to_string();
    cluster.register(0, "single", "api", free_address());
    replace(&cluster, &[free_address(), free_address()]);
    assert_eq!(run(&["cluster", "backup", &file]), 0);
    assert_eq!(run(&["service", "replace", "api", &free_address().to_string()]), 0);
    assert_eq!(cluster.instances(0).unwrap().len(), 2);
    assert_eq!(run(&["cluster", "restore", &file, "--force"]), 0);
    assert_eq!(run(&["service", "replace", "api"]), 2, "an empty set must be explicit");
    assert_eq!(cluster.instances(0).unwrap().len(), 3);
    assert_eq!(run(&["service", "replace", "api", "--empty"]), 0);
    assert_eq!(cluster.instances(0).unwrap(), ["single".to_owned()].into());
}

#[test]
fn an_invalid_set_changes_nothing() {
    let (cluster, address) = (TestCluster::start(1), free_address());
    let with = |member: Value| json!({ "instances": [{ "address": address }, member] });
    for (body, expected) in [
        (json!({}), "missing"),
        (with(json!({ "address": "nowhere" })), "instances[1].address"),
        (with(json!({ "address": address, "weight": 0 })), "instances[1].weight"),
        (with(json!({ "address": address, "weight": 2 })), "listed twice"),
    ] {
        let (status, response) = json(cluster.admin(0), "PUT", PATH, &body.to_string());
        assert!(status == 422 && response.to_string().contains(expected), "{response}");
    }
    assert!(cluster.instances(0).unwrap().is_empty());
}
