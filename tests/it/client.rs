//! The client library and `gogate service watch`, against nodes that come and go.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use gogate::client::{Call, Client, Error, Event, Instance};
use http::Method;
use rustix::process::Signal;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::harness::{Program, TestCluster, eventually, free_address, gogate, json};

/// How long a change may take to be seen, on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// A client of all nodes of `cluster`. Registrations and watches begin at any of them.
fn client(cluster: &TestCluster) -> Client {
    Client::new(cluster.admins().split(','), None).unwrap()
}

fn wait_for(cluster: &TestCluster, node: usize, id: &str, there: bool) {
    eventually(SOON, &format!("{id} is {}there", if there { "" } else { "not " }), || {
        let ids = cluster.instances(node)?;
        if ids.contains(id) == there { Ok(()) } else { Err(format!("{ids:?}")) }
    });
}

/// Returns once an instance that registers now and sends no heartbeat has expired.
fn wait_for_a_life(cluster: &TestCluster, node: usize) {
    let body = r#"{"id":"silent","name":"other","address":"h:1","ttl":"3s"}"#;
    cluster.register_as(node, body);
    wait_for(cluster, node, "silent", false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registration_lives_through_the_loss_of_a_node_and_ends_with_its_guard() {
    let mut cluster = TestCluster::start(3);
    let client = client(&cluster);
    let instance = Instance { ttl: Duration::from_secs(3), ..Instance::new("api", "10.0.0.1:9000") };
    let registration = client.register(instance.clone()).await.unwrap();
    let id = registration.instance().id.clone();
    assert!(registration.instance().epoch > 0);
    wait_for_a_life(&cluster, 1);
    wait_for(&cluster, 1, &id, true);

    // One of them is the node that gets its heartbeats.
    for (node, other) in [(0, 1), (1, 2), (2, 0)] {
        cluster.kill(node);
        wait_for_a_life(&cluster, other);
        wait_for(&cluster, other, &id, true);
        cluster.start_node(node);
        cluster.wait_until_ready();
    }

    // Forgotten, it registers again: a new life.
    let path = format!("/v1/services/{id}");
    cluster.write_once(1, "DELETE", &path, "", &[204]);
    wait_for(&cluster, 1, &id, true);
    let (_, again) = json(cluster.admin(1), "GET", &path, "");
    assert!(again["epoch"].as_u64().unwrap() > registration.instance().epoch);

    registration.close().await.unwrap();
    assert!(!cluster.instances(1).unwrap().contains(&id), "closed is gone");
    let registration = client.register(instance).await.unwrap();
    wait_for(&cluster, 1, &id, true);
    drop(registration);
    wait_for(&cluster, 1, &id, false);
}

/// The address that an instance has at a node.
fn address_of(cluster: &TestCluster, id: &str) -> Value {
    json(cluster.admin(0), "GET", &format!("/v1/services/{id}"), "").1["address"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_process_changes_nothing_of_what_the_new_one_registered_and_takes_over_if_that_one_ends_first()
 {
    let cluster = TestCluster::start(1);
    let client = client(&cluster);
    let at = |address: &str| Instance {
        id: "api-1".into(),
        ttl: Duration::from_secs(3),
        ..Instance::new("api", address)
    };
    // Started first, then the old one is stopped.
    let old = client.register(at("10.0.0.1:80")).await.unwrap();
    let new = client.register(at("10.0.0.2:80")).await.unwrap();
    wait_for_a_life(&cluster, 0);
    assert_eq!(
        address_of(&cluster, "api-1"),
        "10.0.0.2:80",
        "the old one's heartbeats are not the new one's"
    );
    old.close().await.unwrap();
    assert_eq!(address_of(&cluster, "api-1"), "10.0.0.2:80");
    // The next one fails, and this one stays.
    let failing = client.register(at("10.0.0.3:80")).await.unwrap();
    wait_for_a_life(&cluster, 0);
    failing.close().await.unwrap();
    eventually(SOON, "it is registered again", || match address_of(&cluster, "api-1") {
        address if address == "10.0.0.2:80" => Ok(()),
        other => Err(other.to_string()),
    });
    new.close().await.unwrap();
    assert_eq!(address_of(&cluster, "api-1"), Value::Null);
}

#[test]
fn heartbeats_and_deregistrations_without_an_epoch_count_for_whoever_has_the_id() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let [first, second] = [1, 2].map(|_| cluster.register(0, "a", "api", free_address())["epoch"].clone());
    let heartbeat = "/v1/services/a/heartbeat";
    for (query, body, status) in [
        (String::new(), String::new(), 200),
        (String::new(), "alive".to_owned(), 200),
        (format!("?epoch={second}"), String::new(), 200),
        (String::new(), format!(r#"{{"epoch":{second}}}"#), 200),
        (format!("?epoch={first}"), String::new(), 409),
        (String::new(), format!(r#"{{"epoch":{first}}}"#), 409),
        // As after a backup was restored: it registers again.
        ("?epoch=1000".to_owned(), String::new(), 404),
        ("?epoch=x".to_owned(), String::new(), 400),
        (String::new(), r#"{"epoch":"x"}"#.to_owned(), 400),
    ] {
        let (found, said) = json(admin, "PUT", &format!("{heartbeat}{query}"), &body);
        assert_eq!(found, status, "{query} {body}: {said}");
    }
    let delete = |query: &str| json(admin, "DELETE", &format!("/v1/services/a{query}"), "").0;
    assert_eq!([delete(&format!("?epoch={first}")), delete(""), delete("")], [409, 204, 404]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registration_may_begin_before_the_nodes_do() {
    let mut cluster = TestCluster::start(1);
    let client = client(&cluster);
    cluster.kill(0);
    let mut registration = client.keep_registered(Instance::new("api", "10.0.0.1:9000"));
    let early = registration.changed().await;
    assert!(matches!(early, Err(Error::Unreachable(_))), "{early:?}");
    cluster.start_node(0);
    tokio::time::timeout(SOON, async { while registration.changed().await.is_err() {} }).await.unwrap();
    assert_eq!(registration.status(), Ok(()));
    let id = registration.instance().id.clone();
    assert!(cluster.instances(0).unwrap().contains(&id));
    registration.close().await.unwrap();
    assert!(!cluster.instances(0).unwrap().contains(&id));
}

#[tokio::test]
async fn a_registration_says_why_its_heartbeats_are_refused_and_when_they_are_taken_again() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // A node at which the second heartbeat finds the token revoked, and the fourth finds it back.
    tokio::spawn(async move {
        let mut heartbeats = 0;
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let read = stream.read(&mut request).await.unwrap();
            heartbeats += u32::from(request[..read].starts_with(b"PUT"));
            let (status, body) = match heartbeats {
                2 | 3 => (401, r#"{"detail":"unknown token"}"#),
                _ => (
                    200,
                    r#"{"id":"a","name":"a","address":"h:1","ttl":"1s","weight":1,"metadata":{},"tags":[],"epoch":7}"#,
                ),
            };
            let length = body.len();
            let response =
                format!("HTTP/1.1 {status} S\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let instance = Instance { ttl: Duration::from_secs(1), ..Instance::new("a", "h:1") };
    let mut registration = Client::new([address], None).unwrap().register(instance).await.unwrap();
    assert_eq!((registration.status(), registration.instance().epoch), (Ok(()), 7));
    let lost = registration.changed().await.unwrap_err();
    assert!(
        matches!(&lost, Error::Refused { status: 401, detail, .. } if detail == "unknown token"),
        "{lost:?}"
    );
    assert_eq!(registration.status(), Err(lost));
    assert_eq!(registration.changed().await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_goes_on_at_the_next_node_where_it_was() {
    const CHANGES: usize = 60;
    let mut cluster = TestCluster::start(3);
    let mut watch = client(&cluster).watch(Some("api")).await.unwrap();
    let first = watch.next().await.unwrap();
    assert!(matches!(first, Event::Snapshot { ref instances, .. } if instances.is_empty()), "{first:?}");
    let mut expected = Vec::new();
    for number in 0..CHANGES {
        // Each node is away once, so the one that is watched at is: two die, and one stops in order.
        let away = number / 20;
        match number % 20 {
            8 if away == 1 => cluster.stop(away),
            8 => cluster.kill(away),
            18 => {
                cluster.start_node(away);
                cluster.wait_until_ready();
            }
            _ => {}
        }
        let response = cluster.register((away + 1) % 3, &format!("i{number}"), "api", free_address());
        expected.push(response["index"].as_u64().unwrap());
        // Two changes after its node has gone, and not after the next restart: a node has the changes since it started.
        if number % 10 == 9 {
            for index in expected.drain(..) {
                let event = tokio::time::timeout(SOON, watch.next()).await.expect("it goes on").unwrap();
                assert!(
                    matches!(event, Event::Registered { .. }) && event.index() == index,
                    "{index}: {event:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn errors_say_what_is_known() {
    let nobody = Client::new([free_address().to_string()], None).unwrap();
    assert!(matches!(nobody.watch(None).await, Err(Error::Unreachable(_))));
    let cluster = TestCluster::start(1);
    let client = client(&cluster);
    let wrong = client.register(Instance { weight: 0, ..Instance::new("api", "h:1") }).await;
    assert!(matches!(wrong, Err(Error::Refused { status: 422, .. })), "{wrong:?}");
}

/// A node that responds to every call with `status`, once a connection.
async fn node_that_answers(status: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let _ = stream.read(&mut request).await;
            let response =
                format!("HTTP/1.1 {status} S\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}");
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}

#[tokio::test]
async fn what_a_node_does_not_know_the_next_one_is_asked_if_it_may_be_repeated() {
    let once = Call::new(Method::PUT, "/v1/services/a/heartbeat");
    let heartbeat = once.clone().repeatable();
    for (nodes, call, status) in [
        (vec![504, 200], &heartbeat, 200),
        (vec![504, 404], &heartbeat, 404),
        (vec![504, 200], &once, 504),
        (vec![503, 504, 503], &heartbeat, 504),
        (vec![503, 200], &once, 200),
    ] {
        let mut addresses = Vec::new();
        for status in &nodes {
            addresses.push(node_that_answers(*status).await);
        }
        let reply = Client::new(addresses, None).unwrap().send(call).await.unwrap();
        assert_eq!(reply.status, status, "{nodes:?}");
    }
}

#[test]
fn the_command_prints_changes_and_goes_on_when_its_node_is_lost() {
    let mut cluster = TestCluster::start(3);
    cluster.register(0, "a", "api", free_address());
    let watch = |arguments: &[&str]| {
        let mut command = gogate();
        command.args(["--admin", &cluster.admins(), "service", "watch"]).args(arguments);
        Program::start(command.stdout(Stdio::piped()))
    };
    let (mut person, mut program) = (watch(&[]), watch(&["api", "-o", "json"]));
    let mut lines = BufReader::new(person.stdout()).lines().map(Result::unwrap);
    let mut values = BufReader::new(program.stdout()).lines().map(|line| {
        let value: Value = serde_json::from_str(&line.unwrap()).unwrap();
        value
    });
    assert!(lines.next().unwrap().contains("snapshot      instances: 1"));
    assert!(lines.next().unwrap().contains("present       a "));
    assert_eq!(values.next().unwrap()["instances"][0]["id"], "a");
    // Both are sent to every gogate when logs are rotated.
    person.signal(Signal::HUP);
    program.signal(Signal::USR1);
    // One of them is the node that is watched at.
    for (node, id) in ["b", "c", "d"].into_iter().enumerate() {
        cluster.kill(node);
        let address = free_address();
        let index = cluster.register((node + 1) % 3, id, "api", address)["index"].clone();
        let line = lines.next().unwrap();
        for part in [&format!("Z  registered    {id} "), "api ", &address.to_string()] {
            assert!(line.contains(part), "{line}");
        }
        let value = values.next().unwrap();
        assert_eq!(
            (&value["event"], &value["id"], &value["index"]),
            (&"registered".into(), &id.into(), &index)
        );
        cluster.start_node(node);
        cluster.wait_until_ready();
    }
}
