//! Tests cluster operations on real nodes: planned stops, drains, and adding and removing members.

mod catch_up;

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::harness::{Events, TestCluster, TestService, call, eventually, get, gogate, json, run};

/// Timeout for a node to reach an expected state on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const DOCUMENT: &str = "listeners: { web: { address: \"127.0.0.1:8080\" } }\nservices: { echo: {} }\n\
    routes: [{ name: echo, match: { path_prefix: / }, service: echo }]\n";

/// A cluster that serves `echo` on every node.
fn start_echo_cluster(nodes: usize) -> (TestCluster, TestService) {
    let (cluster, service) = (TestCluster::start(nodes), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    cluster.register(0, "i", "echo", service.address);
    for node in 0..nodes {
        await_serving(&cluster, node);
    }
    (cluster, service)
}

#[track_caller]
fn await_serving(cluster: &TestCluster, node: usize) {
    eventually(TIMEOUT, "it serves", || match get(cluster.web(node), "/") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Returns the entry for node `index` in the cluster status reported by `node`.
fn member_status(cluster: &TestCluster, node: usize, index: usize) -> Option<Value> {
    let status = cluster.status(node).ok()?;
    let nodes = status["nodes"].as_array()?;
    nodes.iter().find(|entry| entry["peer"] == cluster.peer(index)).cloned()
}

fn member_id(cluster: &TestCluster, node: usize, index: usize) -> u64 {
    eventually(TIMEOUT, "it is a member", || {
        member_status(cluster, node, index)
            .and_then(|node| node["id"].as_u64())
            .ok_or_else(|| "not yet".to_owned())
    })
}

fn readyz_verbose(cluster: &TestCluster, node: usize) -> (u16, String) {
    match get(cluster.admin(node), "/readyz?verbose") {
        Ok(response) => (response.status, response.text()),
        Err(error) => (0, error.to_string()),
    }
}

#[test]
fn a_planned_stop_of_the_leader_fails_no_write_and_costs_no_election() {
    let mut cluster = TestCluster::start(3);
    let leader = cluster.leader();
    let survivor = (leader + 1) % 3;
    let done = AtomicBool::new(false);
    let admin = cluster.admin(survivor);
    let term = |cluster: &TestCluster| cluster.status(survivor).unwrap()["term"].as_u64().unwrap();
    let before = term(&cluster);
    let written = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::SeqCst) {
                let count = written.load(Ordering::SeqCst);
                let body = format!(r#"{{"id":"w{count}","name":"w","address":"127.0.0.1:1","ttl":"0s"}}"#);
                let (status, response) = json(admin, "POST", "/v1/services", &body);
                assert_eq!(status, 201, "{response}");
                written.store(count + 1, Ordering::SeqCst);
            }
        });
        cluster.stop(leader);
        let stopped = written.load(Ordering::SeqCst);
        eventually(TIMEOUT, "writes go on without it", || match written.load(Ordering::SeqCst) {
            count if count > stopped + 20 => Ok(()),
            count => Err(format!("{count} writes")),
        });
        done.store(true, Ordering::SeqCst);
    });
    assert_eq!(term(&cluster), before + 1, "the hand-over is the only change of term");
}

#[test]
fn drained_node_keeps_running_but_is_not_ready_or_leader() {
    let (mut cluster, _service) = start_echo_cluster(3);
    let leader = cluster.leader();
    let (code, _, error) = cluster.cli(None, &["cluster", "drain"]);
    assert_eq!(code, Some(2), "drain requires a single node: {error}");
    let (code, out, error) = cluster.cli(Some(leader), &["cluster", "drain"]);
    assert_eq!(code, Some(0), "{error}");
    assert!(out.contains("can be stopped"), "{out}");
    let (status, text) = readyz_verbose(&cluster, leader);
    assert_eq!(status, 503);
    assert!(text.contains("draining") && text.contains("[+] quorum"), "{text}");
    assert!(get(cluster.web(leader), "/").is_err(), "it takes no connection");
    let other = (leader + 1) % 3;
    eventually(TIMEOUT, "another leads", || match member_status(&cluster, other, leader) {
        Some(node) if node["state"] == "follower" && node["draining"] == true => Ok(()),
        other => Err(format!("{other:?}")),
    });
    await_serving(&cluster, other);
    let (code, _, error) =
        cluster.cli(Some(other), &["cluster", "transfer-leader", &format!("n{}", leader + 1)]);
    assert!(code == Some(1) && error.contains("is draining"), "{error}");
    // A drained node still serves the admin API, and draining is idempotent.
    cluster.register(leader, "j", "echo", "127.0.0.1:1".parse().unwrap());
    assert_eq!(json(cluster.admin(leader), "POST", "/v1/node/drain", "").0, 200);
    cluster.stop(leader);
}

#[test]
fn node_is_added_serves_and_reports_its_removal() {
    let (mut cluster, _service) = start_echo_cluster(3);
    let fourth = cluster.prepare_joining_node("voter");
    let (code, _, error) = cluster.cli(None, &["cluster", "add", cluster.peer(fourth)]);
    assert_eq!(code, Some(1));
    assert!(error.contains("start it first"), "{error}");
    cluster.start_node(fourth);
    let admin = cluster.admin(fourth).to_string();
    eventually(TIMEOUT, "its admin port is recognised", || {
        match cluster.cli(Some(1), &["cluster", "add", &admin]) {
            (Some(1), _, error) if error.contains("is an admin port") && error.contains("127.0.0.1:7170") => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
    let waits = format!(
        "[-] state: waiting to be added to the cluster: run `gogate cluster add {}`",
        cluster.peer(fourth)
    );
    eventually(TIMEOUT, "it says what it waits for", || match readyz_verbose(&cluster, fourth) {
        (503, text) if text.contains(&waits) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    eventually(TIMEOUT, "it is added", || {
        match cluster.cli(Some(1), &["cluster", "add", cluster.peer(fourth), "-o", "json"]) {
            (Some(0), out, _) => Ok(out),
            (_, _, error) => Err(error),
        }
    });
    let (_, _, error) = cluster.cli(Some(1), &["cluster", "add", &admin]);
    assert!(error.contains("admin port of node") && error.contains(cluster.peer(fourth)), "{error}");
    let id = member_id(&cluster, 0, fourth);
    eventually(TIMEOUT, "it votes", || match member_status(&cluster, 0, fourth) {
        Some(node) if node["role"] == "voter" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    await_serving(&cluster, fourth);

    let (code, _, error) = cluster.cli(Some(0), &["cluster", "remove", &id.to_string()]);
    assert_eq!(code, Some(0), "{error}");
    // Poll, because the node that forwarded the call learns of the removal through replication.
    eventually(TIMEOUT, "the member is removed", || {
        member_status(&cluster, 0, fourth).map_or(Ok(()), |node| Err(node.to_string()))
    });
    eventually(TIMEOUT, "the node reports its removal", || match readyz_verbose(&cluster, fourth) {
        (503, text) if text.contains("[-] member") => Ok(()),
        (_, text) => Err(text),
    });
    assert_eq!(get(cluster.admin(fourth), "/livez").unwrap().status, 200);
    assert_eq!(get(cluster.web(fourth), "/").unwrap().status, 200, "it serves what it last knew");
    let (code, _, error) = cluster.cli(Some(0), &["cluster", "remove", &id.to_string()]);
    assert_eq!(code, Some(1));
    assert!(error.contains("no longer a member"), "{error}");
    // With an idempotency key, a repeated removal succeeds. An ID that never existed still gets 404.
    for (id, status) in [(id, 204), (99, 404)] {
        let (path, key) = (format!("/v1/cluster/members/{id}"), [("idempotency-key", "k")]);
        assert_eq!(call(cluster.admin(0), "DELETE", &path, &key, "").unwrap().status, status);
    }
    // A removed ID is never reused. With an empty data directory, the node joins under a new ID.
    cluster.stop(fourth);
    cluster.wipe(fourth);
    cluster.start_node(fourth);
    eventually(TIMEOUT, "it is added again", || {
        match cluster.cli(Some(2), &["cluster", "add", cluster.peer(fourth)]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        }
    });
    assert_eq!(member_id(&cluster, 0, fourth), id + 1);
}

#[test]
fn a_command_about_a_node_takes_its_name_and_lists_the_names_when_it_is_unknown() {
    let cluster = TestCluster::start(2);
    let follower = 1 - cluster.leader();
    let (id, name) = (member_id(&cluster, 0, follower), format!("n{}", follower + 1));
    let (code, _, error) = cluster.cli(None, &["cluster", "remove", "n9"]);
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("no node is named `n9`"), "{error}");
    assert!(
        error.contains(&format!("{name} (id {id})")) && error.contains("n1") && error.contains("n2"),
        "{error}"
    );
    for command in ["promote", "transfer-leader"] {
        let (code, out, error) = cluster.cli(None, &["cluster", command, &name]);
        assert_eq!(code, Some(0), "{command}: {error}");
        assert!(out.contains(&id.to_string()), "{command}: {out}");
    }
    let (code, _, error) = cluster.cli(None, &["cluster", "remove", &name]);
    assert_eq!(code, Some(0), "{error}");
    eventually(TIMEOUT, "the member is removed", || {
        member_status(&cluster, 1 - follower, follower).map_or(Ok(()), |node| Err(node.to_string()))
    });
}

#[test]
fn leader_can_be_removed_through_its_own_admin_api() {
    let cluster = TestCluster::start(3);
    let leader = cluster.leader();
    let id = member_id(&cluster, leader, leader);
    let mut watch = Events::open(cluster.admin(leader), "/v1/watch");
    let response = call(cluster.admin(leader), "DELETE", &format!("/v1/cluster/members/{id}"), &[], "");
    assert_eq!(response.unwrap().status, 204);
    let other = (leader + 1) % 3;
    // The removed node's state is permanently stale, so it ends watches and clients fail over immediately.
    let end = std::iter::from_fn(|| watch.next().unwrap()).last().unwrap();
    assert_eq!((end.name.as_str(), &end.data["status"]), ("end", &503.into()));
    let admins = format!("http://{},http://{}", cluster.admin(leader), cluster.admin(other));
    let (code, out, stderr) = run(gogate().args(["--admin", &admins, "cluster", "status"]));
    assert_eq!(code, Some(0), "{stderr}");
    assert!(!out.contains(cluster.peer(leader)), "{out}");
    cluster.register(other, "i", "echo", "127.0.0.1:1".parse().unwrap());
    eventually(TIMEOUT, "the member is removed", || {
        member_status(&cluster, other, leader).map_or(Ok(()), |node| Err(node.to_string()))
    });
}

/// Registers `id`, trying the nodes in turn as a client with several addresses does.
fn register_with_failover(admins: &[SocketAddr], first: usize, id: &str) {
    let body = format!(r#"{{"id":"{id}","name":"w","address":"127.0.0.1:1","ttl":"0s"}}"#);
    let deadline = Instant::now() + TIMEOUT;
    for at in first.. {
        match call(admins[at % admins.len()], "POST", "/v1/services", &[], &body) {
            Ok(response) if matches!(response.status, 200 | 201) => return,
            // A 503 means that nothing was written, so try the next node.
            Ok(response) if response.status == 503 => {}
            Ok(response) => panic!("{}", response.text()),
            Err(_) => {}
        }
        assert!(Instant::now() < deadline, "no node takes it");
    }
}

#[test]
fn a_rolling_restart_fails_no_write() {
    let mut cluster = TestCluster::start(3);
    let admins: Vec<_> = (0..3).map(|node| cluster.admin(node)).collect();
    let done = AtomicBool::new(false);
    let count = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut count = 0;
            while !done.load(Ordering::SeqCst) {
                register_with_failover(&admins, count, &format!("w{count}"));
                count += 1;
            }
            count
        });
        for node in 0..3 {
            cluster.stop(node);
            cluster.start_node(node);
            cluster.wait_until_ready();
        }
        done.store(true, Ordering::SeqCst);
        writer.join().unwrap()
    });
    for node in 0..3 {
        assert_eq!(cluster.instances(node).unwrap().len(), count);
    }
}

#[test]
fn invalid_or_unsafe_membership_changes_are_rejected_with_a_reason() {
    let mut cluster = TestCluster::start(3);
    let leader = cluster.leader();
    let refused = |method: &str, path: &str, body: &str| {
        let (status, response) = json(cluster.admin(leader), method, path, body);
        (status, response["detail"].as_str().unwrap_or_default().to_owned())
    };
    assert_eq!(refused("DELETE", "/v1/cluster/members/99", "").0, 404);
    assert_eq!(refused("DELETE", "/v1/cluster/members/n1", "").0, 400);
    assert_eq!(refused("POST", "/v1/cluster/members/99/promote", "").0, 404);
    assert_eq!(refused("POST", "/v1/cluster/transfer-leader", r#"{"to": 99}"#).0, 404);
    assert_eq!(refused("POST", "/v1/cluster/transfer-leader", r#"{"too": 1}"#).0, 422);
    assert_eq!(refused("POST", "/v1/cluster/members", r#"{"role": "king"}"#).0, 422);
    let nobody = refused("POST", "/v1/cluster/members", r#"{"address": "127.0.0.1:9"}"#);
    assert_eq!(nobody.0, 409, "{}", nobody.1);

    let (dead, living) = ((leader + 1) % 3, (leader + 2) % 3);
    let (dead_id, living_id) = (member_id(&cluster, leader, dead), member_id(&cluster, leader, living));
    cluster.kill(dead);
    let path = format!("/v1/cluster/members/{living_id}");
    let (status, response) = json(cluster.admin(leader), "DELETE", &path, "");
    assert_eq!(status, 409);
    assert!(response["detail"].as_str().unwrap().contains("no majority"), "{response}");
    let path = format!("/v1/cluster/members/{dead_id}");
    assert_eq!(call(cluster.admin(leader), "DELETE", &path, &[], "").unwrap().status, 204);
    // A removed node that restarts learns of its removal and does not disrupt the cluster.
    cluster.start_node(dead);
    eventually(TIMEOUT, "the node reports its removal", || match readyz_verbose(&cluster, dead) {
        (503, text) if text.contains("[-] member") => Ok(()),
        (_, text) => Err(text),
    });
    cluster.register(leader, "i", "echo", "127.0.0.1:1".parse().unwrap());
}

#[test]
fn removal_without_a_quorum_fails_fast_and_status_reports_missing_voters() {
    let mut cluster = TestCluster::start(2);
    let leader = cluster.leader();
    let dead = member_id(&cluster, leader, 1 - leader);
    cluster.kill(1 - leader);
    let (status, response) =
        json(cluster.admin(leader), "DELETE", &format!("/v1/cluster/members/{dead}?timeout=30s"), "");
    assert_eq!(status, 409, "{response}");
    assert!(response["detail"].as_str().unwrap().contains("only 1 of 2 respond"), "{response}");
    // Restart the leader, which cannot be re-elected without a quorum.
    cluster.kill(leader);
    cluster.start_node(leader);
    eventually(TIMEOUT, "the missing quorum is reported", || {
        match cluster.cli(Some(leader), &["cluster", "status"]) {
            (Some(0), _, stderr) if stderr.contains("1 of 2 voters respond, 2 are required") => Ok(()),
            (_, _, stderr) => Err(stderr),
        }
    });
}

#[test]
fn learner_serves_admin_calls_and_keeps_proxying_without_voters() {
    let (mut cluster, _service) = start_echo_cluster(3);
    let learner = cluster.prepare_joining_node("learner");
    cluster.start_node(learner);
    let mismatch = eventually(TIMEOUT, "its role is compared", || {
        match cluster.cli(Some(0), &["cluster", "add", cluster.peer(learner)]) {
            (Some(1), _, error) if error.contains("cluster.role") => Ok(error),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(mismatch.contains("nothing was changed"), "{mismatch}");
    let (code, out, error) = cluster.cli(Some(0), &["cluster", "add", cluster.peer(learner), "--learner"]);
    assert_eq!(code, Some(0), "{error}");
    assert!(out.contains("learner"), "{out}");
    await_serving(&cluster, learner);
    cluster.register(learner, "j", "other", "127.0.0.1:1".parse().unwrap());
    assert!(cluster.instances(learner).unwrap().contains("j"));
    let reply = cluster.apply(learner, &DOCUMENT.replace("path_prefix: /", "path_prefix: /echo"));
    assert_eq!(reply["nodes"]["n4"], "active", "{reply}");
    assert_eq!(json(cluster.admin(learner), "POST", "/v1/cluster/transfer-leader", "").0, 200);

    for voter in 0..3 {
        cluster.kill(voter);
    }
    assert_eq!(get(cluster.web(learner), "/echo").unwrap().status, 200);
    cluster.kill(learner);
    cluster.start_node(learner);
    eventually(TIMEOUT, "it serves from its own disk", || match get(cluster.web(learner), "/echo") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    eventually(TIMEOUT, "it is ready", || match get(cluster.admin(learner), "/readyz") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_temporary_learner_leaves_when_it_stops_and_joins_as_a_new_node() {
    let (mut cluster, _service) = start_echo_cluster(1);
    let learner = cluster.prepare_temporary_learner();
    let mut last = 0;
    for _ in 0..2 {
        cluster.start_node(learner);
        await_serving(&cluster, learner);
        let now = member_id(&cluster, 0, learner);
        assert!(now > last, "{now}, {last}");
        last = now;
        cluster.stop(learner);
        assert_eq!(member_status(&cluster, 0, learner), None);
    }
}

#[test]
fn scale_down_ignores_nodes_outside_the_stateful_set() {
    let cluster = TestCluster::start(3);
    // The names n1 to n3 do not match the StatefulSet pattern `n-ORDINAL`.
    let (code, _, stderr) = cluster.cli(Some(0), &["cluster", "scale-down", "n", "--replicas", "1"]);
    assert_eq!((code, stderr.trim()), (Some(0), "no member is beyond n-0"));
}

#[test]
fn a_wiped_seed_that_forms_a_cluster_of_its_own_is_not_ready() {
    let mut cluster = TestCluster::start(1);
    for _ in 0..2 {
        let node = cluster.prepare_joining_node("voter");
        cluster.start_node(node);
        eventually(TIMEOUT, "the node is added", || {
            match cluster.cli(Some(0), &["cluster", "add", cluster.peer(node)]) {
                (Some(0), ..) => Ok(()),
                (_, _, error) => Err(error),
            }
        });
    }
    cluster.wait_until_ready();
    cluster.kill(0);
    cluster.wipe(0);
    cluster.start_node(0);
    eventually(TIMEOUT, "the seed notices its former cluster", || {
        let response = get(cluster.admin(0), "/readyz?verbose").map_err(|error| error.to_string())?;
        let is_explained = response.status == 503 && response.text().contains("still counts it as a member");
        if is_explained { Ok(()) } else { Err(response.text()) }
    });
    assert_eq!(get(cluster.admin(0), "/v1/services").unwrap().status, 503);
}

#[test]
fn a_node_that_was_removed_while_it_was_down_remembers_its_removal() {
    let mut cluster = TestCluster::start(3);
    let await_removal = |cluster: &TestCluster| {
        eventually(TIMEOUT, "the node reports its removal", || {
            let text = get(cluster.admin(2), "/readyz?verbose").map_err(|error| error.to_string())?.text();
            if text.contains("was removed") { Ok(()) } else { Err(text) }
        });
    };
    cluster.kill(2);
    eventually(TIMEOUT, "the node is removed", || match cluster.cli(Some(0), &["cluster", "remove", "n3"]) {
        (Some(0), ..) => Ok(()),
        (_, _, error) => Err(error),
    });
    cluster.start_node(2);
    await_removal(&cluster);
    (0..3).for_each(|node| cluster.kill(node));
    cluster.start_node(2);
    await_removal(&cluster);
}
