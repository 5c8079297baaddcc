//! Tests the client library and `gogate service watch` while nodes stop and restart.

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
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client for all nodes of `cluster`. Registrations and watches may start at any node.
fn client(cluster: &TestCluster) -> Client {
    Client::new(cluster.admin_urls().split(','), None).unwrap()
}

fn await_instance_presence(cluster: &TestCluster, node: usize, id: &str, there: bool) {
    eventually(TIMEOUT, &format!("{id} is {}there", if there { "" } else { "not " }), || {
        let ids = cluster.instances(node)?;
        if ids.contains(id) == there { Ok(()) } else { Err(format!("{ids:?}")) }
    });
}

/// Waits for one instance TTL, by registering an instance without heartbeats and waiting until it expires.
fn wait_one_ttl(cluster: &TestCluster, node: usize) {
    let body = r#"{"id":"silent","name":"other","address":"h:1","ttl":"3s"}"#;
    cluster.register_from_json(node, body);
    await_instance_presence(cluster, node, "silent", false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_survives_node_loss_and_ends_when_dropped() {
    let mut cluster = TestCluster::start(3);
    let client = client(&cluster);
    let instance = Instance { ttl: Duration::from_secs(3), ..Instance::new("api", "10.0.0.1:9000") };
    let registration = client.register(instance.clone()).await.unwrap();
    let id = registration.instance().id.clone();
    assert!(registration.instance().epoch > 0);
    wait_one_ttl(&cluster, 1);
    await_instance_presence(&cluster, 1, &id, true);

    // Kill each node in turn, because any of them may be receiving the heartbeats.
    for (node, other) in [(0, 1), (1, 2), (2, 0)] {
        cluster.kill(node);
        wait_one_ttl(&cluster, other);
        await_instance_presence(&cluster, other, &id, true);
        cluster.start_node(node);
        cluster.wait_until_ready();
    }

    // After the instance is deleted, the client registers it again with a new epoch.
    let path = format!("/v1/services/{id}");
    cluster.write_once(1, "DELETE", &path, "", &[204]);
    await_instance_presence(&cluster, 1, &id, true);
    let (_, again) = json(cluster.admin(1), "GET", &path, "");
    assert!(again["epoch"].as_u64().unwrap() > registration.instance().epoch);

    registration.close().await.unwrap();
    assert!(!cluster.instances(1).unwrap().contains(&id), "closed is gone");
    let registration = client.register(instance).await.unwrap();
    await_instance_presence(&cluster, 1, &id, true);
    drop(registration);
    await_instance_presence(&cluster, 1, &id, false);
}

/// Returns the registered address of instance `id`.
fn address_of(cluster: &TestCluster, id: &str) -> Value {
    json(cluster.admin(0), "GET", &format!("/v1/services/{id}"), "").1["address"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn superseded_registration_yields_to_the_new_one_and_resumes_when_it_closes() {
    let cluster = TestCluster::start(1);
    let client = client(&cluster);
    let at = |address: &str| Instance {
        id: "api-1".into(),
        ttl: Duration::from_secs(3),
        ..Instance::new("api", address)
    };
    // Simulate a deployment that starts the new process before it stops the old process.
    let old = client.register(at("10.0.0.1:80")).await.unwrap();
    let new = client.register(at("10.0.0.2:80")).await.unwrap();
    wait_one_ttl(&cluster, 0);
    assert_eq!(
        address_of(&cluster, "api-1"),
        "10.0.0.2:80",
        "the old one's heartbeats are not the new one's"
    );
    old.close().await.unwrap();
    assert_eq!(address_of(&cluster, "api-1"), "10.0.0.2:80");
    // Simulate a failed deployment: the replacement exits, and the running process registers again.
    let failing = client.register(at("10.0.0.3:80")).await.unwrap();
    wait_one_ttl(&cluster, 0);
    failing.close().await.unwrap();
    eventually(TIMEOUT, "it is registered again", || match address_of(&cluster, "api-1") {
        address if address == "10.0.0.2:80" => Ok(()),
        other => Err(other.to_string()),
    });
    new.close().await.unwrap();
    assert_eq!(address_of(&cluster, "api-1"), Value::Null);
}

#[test]
fn calls_without_an_epoch_apply_to_the_current_registration() {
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
        // After a restore from backup, a client may hold a newer registration epoch than the cluster. The 404
        // makes the client register again.
        ("?epoch=1000".to_owned(), String::new(), 404),
        ("?epoch=x".to_owned(), String::new(), 400),
        (String::new(), r#"{"epoch":"x"}"#.to_owned(), 400),
    ] {
        let (found, problem) = json(admin, "PUT", &format!("{heartbeat}{query}"), &body);
        assert_eq!(found, status, "{query} {body}: {problem}");
    }
    let delete = |query: &str| json(admin, "DELETE", &format!("/v1/services/a{query}"), "").0;
    assert_eq!([delete(&format!("?epoch={first}")), delete(""), delete("")], [409, 204, 404]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_retries_until_a_node_is_available() {
    let mut cluster = TestCluster::start(1);
    let client = client(&cluster);
    cluster.kill(0);
    let mut registration = client.keep_registered(Instance::new("api", "10.0.0.1:9000"));
    let early = registration.changed().await;
    assert!(matches!(early, Err(Error::Unreachable(_))), "{early:?}");
    cluster.start_node(0);
    tokio::time::timeout(TIMEOUT, async { while registration.changed().await.is_err() {} }).await.unwrap();
    assert_eq!(registration.status(), Ok(()));
    let id = registration.instance().id.clone();
    assert!(cluster.instances(0).unwrap().contains(&id));
    registration.close().await.unwrap();
    assert!(!cluster.instances(0).unwrap().contains(&id));
}

#[tokio::test]
async fn registration_reports_rejected_heartbeats_and_recovery() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // A mock node that rejects the token for the second and third heartbeats only.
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
async fn watch_resumes_at_another_node_without_losing_events() {
    const CHANGE_COUNT: usize = 60;
    let mut cluster = TestCluster::start(3);
    let mut watch = client(&cluster).watch(Some("api")).await.unwrap();
    let first = watch.next().await.unwrap();
    assert!(matches!(first, Event::Snapshot { ref instances, .. } if instances.is_empty()), "{first:?}");
    let mut expected = Vec::new();
    for number in 0..CHANGE_COUNT {
        // Take each node down once, so that the watched node is among them. Two are killed and one stops
        // gracefully.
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
        // Read the events before the next restart, because a node retains only the changes since it started.
        if number % 10 == 9 {
            for index in expected.drain(..) {
                let event = tokio::time::timeout(TIMEOUT, watch.next()).await.expect("it goes on").unwrap();
                assert!(
                    matches!(event, Event::Registered { .. }) && event.index() == index,
                    "{index}: {event:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn errors_distinguish_unreachable_from_refused() {
    let nobody = Client::new([free_address().to_string()], None).unwrap();
    assert!(matches!(nobody.watch(None).await, Err(Error::Unreachable(_))));
    let cluster = TestCluster::start(1);
    let client = client(&cluster);
    let wrong = client.register(Instance { weight: 0, ..Instance::new("api", "h:1") }).await;
    assert!(matches!(wrong, Err(Error::Refused { status: 422, .. })), "{wrong:?}");
}

/// Starts a mock node that responds to every request with `status` and closes the connection.
async fn mock_node_with_status(status: u16) -> String {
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
async fn unknown_outcome_is_retried_at_the_next_node_only_if_repeatable() {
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
            addresses.push(mock_node_with_status(*status).await);
        }
        let reply = Client::new(addresses, None).unwrap().send(call).await.unwrap();
        assert_eq!(reply.status, status, "{nodes:?}");
    }
}

#[test]
fn watch_command_prints_changes_and_survives_node_loss() {
    let mut cluster = TestCluster::start(3);
    cluster.register(0, "a", "api", free_address());
    let watch = |arguments: &[&str]| {
        let mut command = gogate();
        command.args(["--admin", &cluster.admin_urls(), "service", "watch"]).args(arguments);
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
    // Log rotation may send SIGHUP or SIGUSR1 to every gogate process.
    person.signal(Signal::HUP);
    program.signal(Signal::USR1);
    // Kill each node in turn, because any of them may be serving the watch.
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_turn_to_the_next_node_without_sending_a_write_to_one_that_hangs() {
    let cluster = TestCluster::start(1);
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = [hanging.local_addr().unwrap().to_string(), cluster.admin(0).to_string()];
    let client = || Client::new(&addresses, None).unwrap().with_timeout(Duration::from_secs(3600));
    let write =
        Call::new(Method::POST, "/v1/services").json(&serde_json::json!({ "name": "api", "address": "h:1" }));
    for call in [write, Call::get("/v1/services")] {
        tokio::time::timeout(TIMEOUT, client().call(&call)).await.unwrap().unwrap();
    }
    let (backup, watching) = (Call::get("/v1/cluster/backup"), client());
    assert!(tokio::time::timeout(TIMEOUT, client().download(&backup)).await.unwrap().is_ok());
    assert!(tokio::time::timeout(TIMEOUT, watching.watch(None)).await.unwrap().is_ok());
    let mut first_request = [0; 10];
    hanging.accept().await.unwrap().0.read_exact(&mut first_request).await.unwrap();
    assert_eq!(&first_request, b"GET /livez");
}
