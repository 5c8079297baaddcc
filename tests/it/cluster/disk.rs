//! Tests disk failures. The affected node stops taking part in Raft, but keeps proxying and loses no
//! acknowledged write.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::harness::{TestCluster, TestService, eventually, get, has_metric, json};

const DOCUMENT: &str = "listeners: { web: { address: \"127.0.0.1:8080\" } }\n\
                        services: { api: {} }\n\
                        routes: [{ name: all, match: { path_prefix: / }, service: api }]\n";

/// Timeout for a node to detect a disk failure on a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a node to rejoin consensus once its disk is writable.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The instance TTL. It must exceed the time that a node takes to detect a full disk.
const TTL: Duration = Duration::from_secs(4);

fn readyz_contains(cluster: &TestCluster, node: usize, what: &str) -> Result<(), String> {
    let report = get(cluster.admin(node), "/readyz?verbose").map_err(|error| error.to_string())?.text();
    if report.contains(what) { Ok(()) } else { Err(report) }
}

/// Fills and then frees the disk of `victim`. Checks that the node keeps proxying, reports the failure, and
/// recovers all writes that `writer` acknowledged.
fn assert_recovers_from_full_disk(
    cluster: &TestCluster,
    service: &TestService,
    victim: usize,
    writer: usize,
) {
    let name = |what: &str| format!("{what}-{victim}");
    cluster.register(writer, &name("before"), "api", service.address);
    let heartbeats =
        format!(r#"{{"id":"{}","name":"beats","address":"h:1","ttl":"{}s"}}"#, name("beats"), TTL.as_secs());
    cluster.register_from_json(victim, &heartbeats);
    // The leader acknowledged the write. A consistent read ensures that the victim has applied it too.
    assert!(cluster.instances(victim).unwrap().contains(&name("beats")));
    cluster.fill_disk(victim, true);
    if writer != victim {
        cluster.register(writer, &name("meanwhile"), "api", service.address);
    }
    eventually(DETECTION_TIMEOUT, "it leaves the consensus", || {
        readyz_contains(cluster, victim, "[-] consensus")
    });
    for _ in 0..50 {
        assert_eq!(get(cluster.web(victim), "/").unwrap().text(), "echo");
    }
    // The node leaves the traffic to its peers if they work, and otherwise keeps serving.
    eventually(DETECTION_TIMEOUT, "its readiness follows its peers", || {
        let status = get(cluster.admin(victim), "/readyz").unwrap().status;
        if status == if writer == victim { 200 } else { 503 } { Ok(()) } else { Err(status.to_string()) }
    });
    assert_eq!(json(cluster.admin(victim), "DELETE", "/v1/services/none", "").0, 503);
    let metrics = get(cluster.admin(victim), "/metrics").unwrap().text();
    assert!(has_metric(&metrics, "gogate_raft_absent 1"), "{metrics}");
    assert!(
        has_metric(&metrics, "gogate_admin_requests_total{code=\"503\",method=\"DELETE\"} 1"),
        "{metrics}"
    );
    if writer != victim {
        assert_heartbeats_are_forwarded(cluster, victim, writer, &name("beats"));
    }

    cluster.fill_disk(victim, false);
    eventually(RECOVERY_TIMEOUT, "it takes part again", || readyz_contains(cluster, victim, "[+] quorum"));
    cluster.register(victim, &name("after"), "api", service.address);
    let mut expected = BTreeSet::from([name("before"), name("after")]);
    if writer != victim {
        expected.insert(name("meanwhile"));
    }
    let found = cluster.instances(victim).unwrap();
    assert!(expected.is_subset(&found), "{expected:?} are not all in {found:?}");
    // Wait for the instance to expire now, otherwise it could expire between two listings that are compared.
    eventually(DETECTION_TIMEOUT, "what has no more heartbeats expires", || {
        let ids = cluster.instances(victim)?;
        if ids.contains(&name("beats")) { Err(format!("{ids:?}")) } else { Ok(()) }
    });
}

/// Asserts that heartbeats sent to `victim`, which has left consensus, still keep instance `id` registered.
fn assert_heartbeats_are_forwarded(cluster: &TestCluster, victim: usize, other: usize, id: &str) {
    let begun = Instant::now();
    while begun.elapsed() < 2 * TTL {
        eventually(TTL, "a heartbeat is taken", || {
            match json(cluster.admin(victim), "PUT", &format!("/v1/services/{id}/heartbeat"), "") {
                (200, _) => Ok(()),
                (status, response) => Err(format!("{status}: {response}")),
            }
        });
        std::thread::sleep(TTL / 10);
    }
    assert!(cluster.instances(other).unwrap().contains(id));
}

#[test]
fn node_with_a_full_disk_keeps_serving_and_recovers_automatically() {
    let (mut cluster, service) = (TestCluster::start(3), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    let leader = cluster.leader();
    // Fail the leader's disk last, because that changes the leader.
    for victim in [(leader + 1) % 3, leader] {
        assert_recovers_from_full_disk(&cluster, &service, victim, (victim + 1) % 3);
    }
    // Restart all nodes to check that the recovered state was persisted.
    let before = cluster.instances(0).unwrap();
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(leader).unwrap(), before);
}

#[test]
fn a_node_with_a_full_disk_stays_unready_beside_a_newer_node_without_a_majority() {
    let mut cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    let leader = cluster.leader();
    let (full, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.fill_disk(full, true);
    eventually(DETECTION_TIMEOUT, "it leaves the consensus", || {
        readyz_contains(&cluster, full, "[-] consensus")
    });
    cluster.register(survivor, "missed", "api", crate::harness::free_address());
    assert!(cluster.instances(survivor).unwrap().contains("missed"));
    cluster.kill(leader);
    eventually(DETECTION_TIMEOUT, "the survivor cannot write", || {
        readyz_contains(&cluster, survivor, "[-] writes")
    });
    assert_eq!([full, survivor].map(|node| get(cluster.admin(node), "/readyz").unwrap().status), [503, 200]);
    cluster.kill(survivor);
    eventually(DETECTION_TIMEOUT, "the last node is ready", || readyz_contains(&cluster, full, "\nready"));
}

#[test]
fn only_the_node_that_has_missed_a_change_is_unready_when_all_disks_are_full() {
    let mut cluster = TestCluster::start(3);
    cluster.apply(0, DOCUMENT);
    let leader = cluster.leader();
    let [outdated, other] = [1, 2].map(|step| (leader + step) % 3);
    let await_line = |cluster: &TestCluster, node, line| {
        eventually(DETECTION_TIMEOUT, line, || readyz_contains(cluster, node, line));
    };
    cluster.fill_disk(outdated, true);
    await_line(&cluster, outdated, "[-] consensus");
    cluster.apply(leader, &DOCUMENT.replace("name: all", "name: renamed"));
    cluster.fill_disk(leader, true);
    await_line(&cluster, leader, "[-] consensus");
    // The third node would not notice a full disk, because it has nothing to write without a leader.
    cluster.kill(other);
    await_line(&cluster, leader, "\nready");
    eventually(DETECTION_TIMEOUT, "the status names the disks", || {
        match cluster.cli(Some(leader), &["cluster", "status"]) {
            (_, table, errors)
                if table.matches("stopped").count() >= 2 && errors.matches("disk is full").count() == 2 =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(get(cluster.admin(outdated), "/readyz").unwrap().status, 503);
}

#[test]
fn single_node_survives_a_full_disk() {
    let (mut cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    assert_recovers_from_full_disk(&cluster, &service, 0, 0);
    let before = cluster.instances(0).unwrap();
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(0).unwrap(), before);
}

#[test]
fn a_node_that_starts_on_a_read_only_disk_serves_the_last_document() {
    let (mut cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    cluster.register(0, "a", "api", service.address);
    cluster.stop(0);
    if !cluster.start_node_on_a_read_only_disk(0) {
        eprintln!("skipped: private mounts are not permitted here");
        return;
    }
    eventually(DETECTION_TIMEOUT, "it serves", || match get(cluster.web(0), "/") {
        Ok(response) if response.text() == "echo" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    eventually(DETECTION_TIMEOUT, "it is ready", || match get(cluster.admin(0), "/readyz") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    readyz_contains(&cluster, 0, "[-] consensus").unwrap();
    cluster.make_disk_writable(0);
    eventually(RECOVERY_TIMEOUT, "it takes part", || readyz_contains(&cluster, 0, "[+] quorum"));
    cluster.register(0, "b", "api", service.address);
    assert_eq!(cluster.instances(0).unwrap().len(), 2);
}

#[test]
fn node_with_a_corrupt_store_stays_live_serves_no_data_and_reports_the_remedy() {
    let mut cluster = TestCluster::start(1);
    for number in 0..20 {
        cluster.register(0, &format!("i{number}"), "api", "127.0.0.1:9".parse().unwrap());
    }
    cluster.kill(0);
    corrupt_largest_file(&cluster.data_dir(0));
    cluster.start_node(0);
    eventually(DETECTION_TIMEOUT, "it says what to do", || {
        readyz_contains(&cluster, 0, "move it away and restart")
    });
    assert_eq!(get(cluster.admin(0), "/livez").unwrap().status, 200);
    assert_eq!(get(cluster.admin(0), "/readyz").unwrap().status, 503);
    let (status, response) = json(cluster.admin(0), "GET", "/v1/services?stale&timeout=50ms", "");
    assert_eq!(status, 503, "{response}");
}

/// Corrupts the largest file below `folder`.
fn corrupt_largest_file(folder: &std::path::Path) {
    let mut folders = vec![folder.to_owned()];
    let mut largest = (0, folder.to_owned());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            let metadata = entry.metadata().unwrap();
            if metadata.is_dir() {
                folders.push(entry.path());
            } else {
                largest = largest.max((metadata.len(), entry.path()));
            }
        }
    }
    let mut bytes = std::fs::read(&largest.1).unwrap();
    // A new store is mostly zeros, so invert the non-zero bytes to hit its records.
    for byte in bytes.iter_mut().filter(|byte| **byte != 0).skip(256) {
        *byte = !*byte;
    }
    std::fs::write(&largest.1, bytes).unwrap();
}

#[test]
fn other_nodes_report_a_node_with_a_full_disk_as_stopped() {
    let cluster = TestCluster::start(3);
    let leader = cluster.leader();
    cluster.fill_disk((leader + 1) % 3, true);
    cluster.await_log(leader, &["a cluster member has left the consensus"], 1);
    eventually(DETECTION_TIMEOUT, "the event is listed", || {
        let events = get(cluster.admin(leader), "/v1/events").unwrap().json();
        let is_listed = events.as_array().unwrap().iter().any(|event| event["event"] == "stopped");
        if is_listed { Ok(()) } else { Err(events.to_string()) }
    });
    eventually(DETECTION_TIMEOUT, "the status of the configuration shows the node", || {
        let status = get(cluster.admin(leader), "/v1/config/status").unwrap().json();
        let nodes = status["nodes"].as_object().ok_or_else(|| status.to_string())?;
        let stopped = nodes.values().filter(|node| node["state"] == "stopped").count();
        if stopped == 1 { Ok(()) } else { Err(status.to_string()) }
    });
}
