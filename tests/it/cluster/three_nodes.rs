//! Tests replication, node loss and restarts in a three-node cluster.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::harness::{Connection, TestCluster, TestService, call, eventually, get, json};

const NODES: usize = 3;

/// How long a node may take to catch up, on a busy machine.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a document with services `s0`, `s1` and so on, each with its own route and no static endpoints.
fn document(services: usize, prefix: &str) -> String {
    let mut text = String::from("listeners: { web: { address: \"127.0.0.1:8080\" } }\nservices:\n");
    for number in 0..services {
        text.push_str(&format!("  s{number}: {{}}\n"));
    }
    text.push_str("routes:\n");
    for number in 0..services {
        text.push_str(&format!(
            "  - {{ name: s{number}, match: {{ path_prefix: /{prefix}{number} }}, service: s{number} }}\n"
        ));
    }
    text
}

#[test]
fn instance_expiries_are_logged_once_and_summarized_after_twenty() {
    const INSTANCES_PER_SERVICE: usize = 10;
    let cluster = TestCluster::start(NODES);
    // Spread the instances over many small services, because the leader delays the expiry of many instances
    // of one service.
    // All instances register at once, so that more than twenty expire in one tick even if each write is slow.
    let start = std::sync::Barrier::new(INSTANCES_PER_SERVICE * INSTANCES_PER_SERVICE);
    std::thread::scope(|scope| {
        for index in 0..INSTANCES_PER_SERVICE * INSTANCES_PER_SERVICE {
            let (cluster, start, service) = (&cluster, &start, index / INSTANCES_PER_SERVICE);
            scope.spawn(move || {
                let body =
                    format!(r#"{{"id":"s{index}","name":"s{service}","address":"10.0.0.1:80","ttl":"1s"}}"#);
                start.wait();
                cluster.write_once(service % NODES, "POST", "/v1/services", &body, &[201]);
            });
        }
    });
    let (lines, more) = eventually(CATCH_UP_TIMEOUT, "all expiries are logged", || {
        let logs: String = (0..NODES).map(|node| cluster.log(node)).collect();
        let lines = logs.lines().filter(|line| line.contains("an instance expired"));
        let lines: Vec<String> = lines.map(str::to_owned).collect();
        let more = logs.lines().filter_map(|line| line.split_once("further instances expired more="));
        let more: usize = more.map(|(_, more)| more.parse::<usize>().unwrap()).sum();
        if lines.len() + more < INSTANCES_PER_SERVICE * INSTANCES_PER_SERVICE {
            Err(logs)
        } else {
            Ok((lines, more))
        }
    });
    assert_eq!(
        lines.len() + more,
        INSTANCES_PER_SERVICE * INSTANCES_PER_SERVICE,
        "each expiry is logged once"
    );
    assert!(more > 0, "{} lines", lines.len());
    assert!(lines[0].contains(" id=s") && lines[0].contains(" address=10.0.0.1:80"), "{}", lines[0]);
}

#[test]
fn instance_registered_at_one_node_is_routed_by_another() {
    const ROUNDS: usize = 5;
    let (cluster, service) = (TestCluster::start(NODES), TestService::start("echo"));
    cluster.apply(1, &document(ROUNDS, "s"));
    for round in 0..ROUNDS {
        let path = format!("/s{round}");
        let mut connection = Connection::open(cluster.web(0)).unwrap();
        assert_eq!(connection.call("GET", &path, &[], "").unwrap().status, 503, "nobody is there yet");
        cluster.register(2, &format!("i{round}"), &format!("s{round}"), service.address);
        eventually(CATCH_UP_TIMEOUT, "node 1 routes to it", || {
            match connection.call("GET", &path, &[], "") {
                Ok(response) if response.status == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    for node in 0..NODES {
        assert_eq!(get(cluster.web(node), "/s0/deep").unwrap().text(), "echo", "through node {}", node + 1);
    }
}

#[test]
fn document_applied_at_one_node_is_active_on_all_nodes() {
    let (cluster, service) = (TestCluster::start(NODES), TestService::start("echo"));
    cluster.register(0, "i", "s0", service.address);
    for (prefix, gone) in [("a", "b"), ("b", "a"), ("a", "b")] {
        let response = cluster.apply(1, &document(1, prefix));
        assert_eq!(response["nodes"], serde_json::json!({"n1": "active", "n2": "active", "n3": "active"}));
        for node in 0..NODES {
            // No polling is needed, because the apply returns only after every node has activated the
            // version.
            assert_eq!(get(cluster.web(node), &format!("/{prefix}0")).unwrap().status, 200);
            assert_eq!(get(cluster.web(node), &format!("/{gone}0")).unwrap().status, 404);
        }
    }
}

#[test]
fn losing_any_node_costs_no_request_on_the_others_and_writes_go_on() {
    const CLIENTS: usize = 4;
    const REQUESTS_BEFORE_KILL: u64 = 2_000;
    const TOTAL_REQUESTS: u64 = 6_000;
    let (mut cluster, service) = (TestCluster::start(NODES), TestService::start("echo"));
    cluster.apply(0, &document(1, "s"));
    cluster.register(0, "i", "s0", service.address);
    let leader = cluster.leader();
    for victim in [(leader + 1) % NODES, leader] {
        let survivors: Vec<usize> = (0..NODES).filter(|node| *node != victim).collect();
        for node in &survivors {
            eventually(CATCH_UP_TIMEOUT, "it is routed", || match get(cluster.web(*node), "/s0") {
                Ok(response) if response.status == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            });
        }
        let traffic = TrafficResults::default();
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                let (web, traffic) = (cluster.web(survivors[client % survivors.len()]), &traffic);
                scope.spawn(move || traffic.run(web));
            }
            traffic.await_successes(REQUESTS_BEFORE_KILL);
            cluster.kill(victim);
            write_until_acknowledged(cluster.admin(survivors[0]));
            traffic.await_successes(TOTAL_REQUESTS);
            traffic.done.store(true, Ordering::SeqCst);
        });
        let failures = traffic.failures.into_inner().unwrap();
        assert!(
            failures.is_empty(),
            "{} of {:?} requests failed: {failures:?}",
            failures.len(),
            traffic.answered
        );
        cluster.start_node(victim);
        cluster.wait_until_ready();
    }
}

/// Retries a write until it is acknowledged. The `failover` faults in CI measure how long that takes.
fn write_until_acknowledged(admin: SocketAddr) {
    let body = r#"{"id":"after","name":"other","address":"127.0.0.1:9","ttl":"0s"}"#;
    eventually(CATCH_UP_TIMEOUT, "a write is acknowledged", || {
        match call(admin, "POST", "/v1/services?timeout=250ms", &[], body) {
            Ok(response) if matches!(response.status, 200 | 201) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Shared results of clients that send requests continuously.
#[derive(Default)]
struct TrafficResults {
    answered: AtomicU64,
    failures: Mutex<Vec<String>>,
    done: AtomicBool,
}

impl TrafficResults {
    fn run(&self, web: SocketAddr) {
        let mut connection = Connection::open(web).unwrap();
        while !self.done.load(Ordering::SeqCst) {
            match connection.call("GET", "/s0", &[], "") {
                Ok(response) if response.status == 200 && response.body == b"echo" => {
                    self.answered.fetch_add(1, Ordering::SeqCst);
                }
                other => {
                    self.failures.lock().unwrap().push(format!("{other:?}"));
                    return;
                }
            }
        }
    }

    /// Waits until `count` requests have succeeded or one has failed.
    fn await_successes(&self, count: u64) {
        eventually(Duration::from_secs(60), "requests are answered", || {
            let answered = self.answered.load(Ordering::SeqCst);
            let failed = !self.failures.lock().unwrap().is_empty();
            if answered >= count || failed { Ok(()) } else { Err(answered.to_string()) }
        });
    }
}

#[test]
fn acknowledged_writes_survive_node_restart_cluster_restart_and_disk_wipe() {
    let (mut cluster, service) = (TestCluster::start(NODES), TestService::start("echo"));
    let text = document(1, "s");
    cluster.apply(2, &text);
    let mut written = std::collections::BTreeSet::new();
    let mut write = |cluster: &TestCluster, nodes: &[usize]| {
        for node in nodes {
            let id = format!("i{}", written.len());
            cluster.register(*node, &id, "s0", service.address);
            written.insert(id);
        }
        written.clone()
    };
    write(&cluster, &[0, 1, 2, 0, 1, 2]);

    cluster.kill(0);
    let expected = write(&cluster, &[1, 2, 1, 2]);
    cluster.start_node(0);
    cluster.wait_until_ready();
    await_caught_up(&cluster, 0, &expected, &text);

    for node in 0..NODES {
        cluster.kill(node);
    }
    for node in 0..NODES {
        cluster.start_node(node);
    }
    cluster.wait_until_ready();
    for node in 0..NODES {
        await_caught_up(&cluster, node, &expected, &text);
    }

    let ids = |cluster: &TestCluster| -> Vec<u64> {
        let status = cluster.status(0).unwrap();
        status["nodes"].as_array().unwrap().iter().filter_map(|node| node["id"].as_u64()).collect()
    };
    let before = ids(&cluster);
    cluster.kill(2);
    cluster.wipe(2);
    let expected = write(&cluster, &[0, 1]);
    cluster.start_node(2);
    await_caught_up(&cluster, 2, &expected, &text);
    let status = cluster.status(2).unwrap();
    let own = status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["name"] == "n3" && node["state"] != "unreachable");
    let own: Vec<u64> = own.filter_map(|node| node["id"].as_u64()).collect();
    assert!(own.len() == 1 && !before.contains(&own[0]), "ids before: {before:?}, now: {status}");
    let expected = write(&cluster, &[2]);
    await_caught_up(&cluster, 0, &expected, &text);
}

/// Waits until `node` has the expected instances and document, and proxies requests.
fn await_caught_up(
    cluster: &TestCluster,
    node: usize,
    expected: &std::collections::BTreeSet<String>,
    text: &str,
) {
    eventually(CATCH_UP_TIMEOUT, &format!("node {} has everything", node + 1), || {
        let found = cluster.instances(node)?;
        if found != *expected {
            return Err(format!("{found:?}"));
        }
        let document = get(cluster.admin(node), "/v1/config?stale").map_err(|error| error.to_string())?;
        if document.text() != text {
            return Err(document.text());
        }
        match get(cluster.web(node), "/s0") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn resumed_node_rejects_heartbeats_for_an_instance_that_expired_while_paused() {
    const HEARTBEAT_COUNT: usize = 20;
    let cluster = TestCluster::start(NODES);
    let leader = cluster.leader();
    let (sleeper, awake) = ((leader + 1) % NODES, (leader + 2) % NODES);
    let body = r#"{"id":"mortal","name":"s","address":"127.0.0.1:9","ttl":"4s"}"#;
    assert_eq!(json(cluster.admin(sleeper), "POST", "/v1/services", body).0, 201);
    assert_eq!(json(cluster.admin(sleeper), "PUT", "/v1/services/mortal/heartbeat", "").0, 200);
    cluster.signal(sleeper, rustix::process::Signal::STOP);
    eventually(CATCH_UP_TIMEOUT, "it expires", || {
        match json(cluster.admin(awake), "GET", "/v1/services/mortal", "") {
            (404, _) => Ok(()),
            (status, seen) => Err(format!("{status} {seen}")),
        }
    });
    // These heartbeats wait in the paused node's sockets, so it reads them as soon as it resumes.
    let mut calls: Vec<TcpStream> = (0..HEARTBEAT_COUNT)
        .map(|_| {
            let mut stream = TcpStream::connect(cluster.admin(sleeper)).unwrap();
            stream.set_read_timeout(Some(CATCH_UP_TIMEOUT)).unwrap();
            stream
                .write_all(
                    b"PUT /v1/services/mortal/heartbeat HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
                )
                .unwrap();
            stream
        })
        .collect();
    cluster.signal(sleeper, rustix::process::Signal::CONT);
    for stream in &mut calls {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
    }
}

#[test]
fn node_without_a_quorum_serves_its_last_state_and_reports_the_loss() {
    let (mut cluster, service) = (TestCluster::start(NODES), TestService::start("echo"));
    cluster.apply(0, &document(1, "s"));
    cluster.register(0, "i", "s0", service.address);
    let await_serving = |cluster: &TestCluster| {
        eventually(CATCH_UP_TIMEOUT, "node 1 serves", || match get(cluster.web(0), "/s0") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    await_serving(&cluster);
    // A node that restarts without a quorum applies only the Raft entries up to its stored commit index,
    // which lags by one entry. Wait for more entries, so that the stored index covers the test's writes.
    let applied = |cluster: &TestCluster| cluster.status(0).map(|status| status["applied"].as_u64());
    let registered = applied(&cluster).unwrap();
    eventually(CATCH_UP_TIMEOUT, "two more ticks were applied", || match applied(&cluster)? {
        now if now >= registered.map(|index| index + 2) => Ok(()),
        now => Err(format!("{now:?}")),
    });
    cluster.kill(1);
    cluster.kill(2);
    // The first round serves from memory, and the second from disk after a restart.
    for _ in 0..2 {
        await_serving(&cluster);
        eventually(CATCH_UP_TIMEOUT, "it is ready", || match get(cluster.admin(0), "/readyz") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        eventually(CATCH_UP_TIMEOUT, "it says that there is no quorum", || {
            let report = get(cluster.admin(0), "/readyz?verbose").map_err(|error| error.to_string())?.text();
            if report.contains("[-] quorum") { Ok(()) } else { Err(report) }
        });
        let begun = Instant::now();
        let body = r#"{"id":"x","name":"s0","address":"127.0.0.1:9"}"#;
        let (status, problem) = json(cluster.admin(0), "POST", "/v1/services?timeout=500ms", body);
        assert!(matches!(status, 503 | 504), "{problem}");
        assert!(begun.elapsed() < CATCH_UP_TIMEOUT, "a call ends at its deadline");
        assert_eq!(json(cluster.admin(0), "GET", "/v1/services?timeout=300ms", "").0, 503);
        assert_eq!(json(cluster.admin(0), "GET", "/v1/services/i?stale", "").0, 200);
        cluster.kill(0);
        cluster.start_node(0);
    }
}

#[test]
fn status_shows_the_active_data_format_and_each_nodes_newest_supported_format() {
    let cluster = TestCluster::start(NODES);
    eventually(CATCH_UP_TIMEOUT, "the cluster writes what all nodes understand", || {
        let status = cluster.status(1)?;
        let newest: Vec<_> =
            status["nodes"].as_array().into_iter().flatten().map(|node| node["format"].as_u64()).collect();
        match status["format"].as_u64() {
            format @ Some(3..) if newest == [format; NODES] => Ok(()),
            _ => Err(status.to_string()),
        }
    });
}

#[test]
fn a_lost_node_is_reported_and_reads_can_accept_a_stale_state() {
    let mut cluster = TestCluster::start(3);
    let leader = cluster.leader();
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(lost);
    for node in [leader, other] {
        cluster.await_log(node, &["a cluster member is unreachable"], 1);
    }
    cluster.start_node(lost);
    let expected = [("reachable", lost), ("unreachable", lost)]
        .map(|(event, node)| format!("\"{event}\" \"n{}\"", node + 1));
    crate::harness::upstream::eventually("both events are listed", || {
        let events = get(cluster.admin(other), "/v1/events").unwrap().json();
        let own = events.as_array().unwrap().iter().filter(|event| event["node"].is_string());
        let own: Vec<_> = own.map(|event| format!("{} {}", event["event"], event["node"])).collect();
        if own.starts_with(&expected) { Ok(()) } else { Err(events.to_string()) }
    });

    cluster.kill(lost);
    cluster.kill(leader);
    for command in [
        "config parts",
        "secret list",
        "consumer list",
        "ban list",
        "site list",
        "canary list",
        "budget list",
    ] {
        let (code, _, errors) =
            cluster.cli(Some(other), &command.split(' ').chain(["--stale"]).collect::<Vec<_>>());
        assert_eq!(code, Some(0), "{command}: {errors}");
    }
    assert_eq!(cluster.cli(Some(other), &["service", "deregister", "a", "--stale"]).0, Some(2));
    let client =
        gogate_client::Client::new(&[cluster.admin(other).to_string()], None).unwrap().with_stale_reads();
    assert!(tokio::runtime::Runtime::new().unwrap().block_on(client.watch(None)).is_ok());
    cluster.await_log(other, &["it does not respond to this node"], 1);
}

/// Starts a cluster with a learner, which is the last node.
fn start_with_learner(voters: usize) -> TestCluster {
    let mut cluster = TestCluster::start(voters);
    let learner = cluster.prepare_joining_node("learner");
    cluster.start_node(learner);
    cluster.await_log(learner, &["waiting to be added"], 1);
    assert_eq!(cluster.cli(Some(0), &["cluster", "add", "--learner", cluster.peer(learner)]).0, Some(0));
    cluster.wait_until_ready();
    cluster
}

fn await_behind(cluster: &TestCluster, node: usize) {
    eventually(CATCH_UP_TIMEOUT, "the node knows that it is behind", || {
        let report = get(cluster.admin(node), "/readyz?verbose").map_err(|error| error.to_string())?.text();
        if report.contains("is behind its cluster") && report.contains("not ready") {
            Ok(())
        } else {
            Err(report)
        }
    });
}

#[test]
fn a_learner_that_has_missed_one_revocation_is_not_ready_beside_the_last_voter() {
    let (mut cluster, learner) = (start_with_learner(2), 2);
    let leader = cluster.leader();
    cluster.apply(leader, "plans: { free: { rate: 100 } }");
    cluster.write_once(leader, "PUT", "/v1/consumers/ada", r#"{"plan": "free"}"#, &[200, 201]);
    cluster.instances(learner).unwrap();
    cluster.stop(learner);
    cluster.write_once(leader, "DELETE", "/v1/consumers/ada", "", &[200, 204]);
    cluster.instances(1 - leader).unwrap();
    cluster.kill(leader);
    cluster.start_node(learner);
    await_behind(&cluster, learner);
    assert_eq!(get(cluster.admin(1 - leader), "/readyz").unwrap().status, 200);
}

#[test]
fn a_voter_that_has_missed_one_registration_is_not_ready_beside_a_newer_learner() {
    let (mut cluster, learner) = (start_with_learner(3), 3);
    let leader = cluster.leader();
    let [outdated, other] = [1, 2].map(|step| (leader + step) % 3);
    cluster.instances(outdated).unwrap();
    cluster.stop(outdated);
    cluster.register(leader, "missed", "api", crate::harness::free_address());
    assert!(cluster.instances(learner).unwrap().contains("missed"));
    cluster.kill(leader);
    cluster.kill(other);
    cluster.start_node(outdated);
    await_behind(&cluster, outdated);
    assert_eq!(get(cluster.admin(learner), "/readyz").unwrap().status, 200);
}

#[test]
fn a_node_is_unready_only_while_a_majority_refuses_it() {
    let mut cluster = TestCluster::start(NODES);
    cluster.apply(0, "services: { api: {} }");
    cluster.instances(2).unwrap();
    cluster.stop(2);
    let secret = cluster.file(2).with_file_name("other-secret");
    std::fs::write(&secret, "a-secret-that-the-other-nodes-lack").unwrap();
    let settings = std::fs::read_to_string(cluster.file(2)).unwrap();
    let with_secret = format!("peer:    {{ secret_file: \"{}\", ", secret.display());
    std::fs::write(cluster.file(2), settings.replace("peer:    { ", &with_secret)).unwrap();
    cluster.start_node(2);
    let await_report = |cluster: &TestCluster, node: usize, status: u16, text: &str| {
        eventually(CATCH_UP_TIMEOUT, text, || match get(cluster.admin(node), "/readyz?verbose") {
            Ok(response) if response.status == status && response.text().contains(text) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    await_report(&cluster, 2, 503, "a majority of the voters refuses this node");

    // The two remaining nodes refuse each other, but neither of them can commit a change.
    cluster.kill(1);
    for node in [0, 2] {
        await_report(&cluster, node, 200, "[-] quorum");
    }
}
