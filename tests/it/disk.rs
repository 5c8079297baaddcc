//! Disks that fail while a node runs: it leaves the consensus, not the service (P1), and loses nothing (P2).

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::harness::{TestCluster, TestService, eventually, get, has_metric, json};

const DOCUMENT: &str = "listeners: { web: { address: \"127.0.0.1:8080\" } }\n\
                        services: { api: {} }\n\
                        routes: [{ name: all, match: { path_prefix: / }, service: api }]\n";

/// How long a node may take to notice, on a busy machine.
const NOTICES: Duration = Duration::from_secs(60);

/// How long it may take to return once its disk can be written.
const RETURNS: Duration = Duration::from_secs(10);

/// The life of an instance with heartbeats, longer than a node may take to notice that its disk is full.
const TTL: Duration = Duration::from_secs(4);

fn says(cluster: &TestCluster, node: usize, what: &str) -> Result<(), String> {
    let said = get(cluster.admin(node), "/readyz?verbose").map_err(|error| error.to_string())?.text();
    if said.contains(what) { Ok(()) } else { Err(said) }
}

/// Fills the disk of `victim`, and checks that it serves meanwhile, says so, and returns with all that `writers` acknowledged.
fn fill_and_empty(cluster: &TestCluster, service: &TestService, victim: usize, writer: usize) {
    let name = |what: &str| format!("{what}-{victim}");
    cluster.register(writer, &name("before"), "api", service.address);
    let heartbeats =
        format!(r#"{{"id":"{}","name":"beats","address":"h:1","ttl":"{}s"}}"#, name("beats"), TTL.as_secs());
    cluster.register_as(victim, &heartbeats);
    // A write is acknowledged by the leader: here it is known once a read has waited for it.
    assert!(cluster.instances(victim).unwrap().contains(&name("beats")));
    cluster.fill_disk(victim, true);
    if writer != victim {
        cluster.register(writer, &name("meanwhile"), "api", service.address);
    }
    eventually(NOTICES, "it leaves the consensus", || says(cluster, victim, "[-] consensus"));
    for _ in 0..50 {
        assert_eq!(get(cluster.web(victim), "/").unwrap().text(), "echo");
    }
    assert_eq!(get(cluster.admin(victim), "/readyz").unwrap().status, 200);
    assert_eq!(json(cluster.admin(victim), "DELETE", "/v1/services/none", "").0, 503);
    let metrics = get(cluster.admin(victim), "/metrics").unwrap().text();
    assert!(has_metric(&metrics, "gogate_raft_absent 1"), "{metrics}");
    assert!(
        has_metric(&metrics, "gogate_admin_requests_total{code=\"503\",method=\"DELETE\"} 1"),
        "{metrics}"
    );
    if writer != victim {
        heartbeats_go_on(cluster, victim, writer, &name("beats"));
    }

    cluster.fill_disk(victim, false);
    eventually(RETURNS, "it takes part again", || says(cluster, victim, "[+] quorum"));
    cluster.register(victim, &name("after"), "api", service.address);
    let mut expected = BTreeSet::from([name("before"), name("after")]);
    if writer != victim {
        expected.insert(name("meanwhile"));
    }
    let found = cluster.instances(victim).unwrap();
    assert!(expected.is_subset(&found), "{expected:?} are not all in {found:?}");
    // Else it would expire between two lists that are compared.
    eventually(NOTICES, "what has no more heartbeats expires", || {
        let ids = cluster.instances(victim)?;
        if ids.contains(&name("beats")) { Err(format!("{ids:?}")) } else { Ok(()) }
    });
}

/// An instance that only knows `victim`, which has left the consensus, lives on for all.
fn heartbeats_go_on(cluster: &TestCluster, victim: usize, other: usize, id: &str) {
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
fn a_node_whose_disk_is_full_serves_on_and_returns_by_itself() {
    let (mut cluster, service) = (TestCluster::start(3), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    let leader = cluster.leader();
    // The leader last: another one leads then.
    for victim in [(leader + 1) % 3, leader] {
        fill_and_empty(&cluster, &service, victim, (victim + 1) % 3);
    }
    // What it wrote anew is on its disk.
    let before = cluster.instances(0).unwrap();
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_until_ready();
    assert_eq!(cluster.instances(leader).unwrap(), before);
}

#[test]
fn a_node_alone_survives_its_full_disk_too() {
    let (mut cluster, service) = (TestCluster::start(1), TestService::start("echo"));
    cluster.apply(0, DOCUMENT);
    fill_and_empty(&cluster, &service, 0, 0);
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
        eprintln!("left out: mounts of one's own are not allowed here");
        return;
    }
    eventually(NOTICES, "it serves", || match get(cluster.web(0), "/") {
        Ok(response) if response.text() == "echo" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    eventually(NOTICES, "it is ready", || match get(cluster.admin(0), "/readyz") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    says(&cluster, 0, "[-] consensus").unwrap();
    cluster.make_disk_writable(0);
    eventually(RETURNS, "it takes part", || says(&cluster, 0, "[+] quorum"));
    cluster.register(0, "b", "api", service.address);
    assert_eq!(cluster.instances(0).unwrap().len(), 2);
}

#[test]
fn a_damaged_store_is_never_served_and_its_node_lives_and_says_what_to_do() {
    let mut cluster = TestCluster::start(1);
    for number in 0..20 {
        cluster.register(0, &format!("i{number}"), "api", "127.0.0.1:9".parse().unwrap());
    }
    cluster.kill(0);
    damage(&cluster.data_dir(0));
    cluster.start_node(0);
    eventually(NOTICES, "it says what to do", || says(&cluster, 0, "move it away and restart"));
    assert_eq!(get(cluster.admin(0), "/livez").unwrap().status, 200);
    assert_eq!(get(cluster.admin(0), "/readyz").unwrap().status, 503);
    let (status, response) = json(cluster.admin(0), "GET", "/v1/services?stale", "");
    assert_eq!((status, response.as_array().map(Vec::len)), (200, Some(0)));
}

/// Overwrites the middle of the largest file below `folder`, as a disk that lies does.
fn damage(folder: &std::path::Path) {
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
    // Records lie at the front of a young store: every byte there that is not zero is turned over.
    for byte in bytes.iter_mut().filter(|byte| **byte != 0).skip(256) {
        *byte = !*byte;
    }
    std::fs::write(&largest.1, bytes).unwrap();
}
