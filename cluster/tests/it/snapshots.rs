//! Tests of snapshot transfer and log compaction.

use std::{collections::BTreeMap, path::Path, time::Duration};

use gogate_cluster::{
    Cluster, ClusterConfig,
    state::State,
    storage::{
        DataDir, Meta,
        codec::{self, LogPosition},
    },
};

use crate::harness::{
    NodeFixture, TIMEOUT, eventually, has_instance, node_fixtures, register_with_retries, registration,
    shutdown_all, start_all, wait_for_leader,
};

fn config_with_frequent_snapshots(fixture: &NodeFixture, peers: &[NodeFixture]) -> ClusterConfig {
    let mut config = fixture.config(peers);
    config.timers.snapshot_entries = Some(40);
    config
}

/// Registers a large instance. Sequential calls create one log entry each.
async fn register_large_instance(node: &Cluster, id: &str) {
    let mut registration = registration(id);
    // The padding makes the snapshot large enough to need several chunks.
    registration.metadata = BTreeMap::from([("pad".to_owned(), id.repeat(32 << 10))]);
    register_with_retries(node, registration).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_node_receives_a_snapshot_in_chunks() {
    let fixtures = node_fixtures(3);
    let started =
        fixtures.iter().map(|fixture| Cluster::start(config_with_frequent_snapshots(fixture, &fixtures)));
    let mut nodes: Vec<_> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    let leads = wait_for_leader(&nodes).await;
    let away = (leads + 1) % 3;
    let name = nodes[away].status().members.iter().find(|member| member.id == nodes[away].node_id()).cloned();
    let fixture = fixtures.iter().find(|fixture| fixture.name == name.as_ref().unwrap().name).unwrap();
    nodes.remove(away).shutdown().await;
    for at in 0..150 {
        register_large_instance(&nodes[0], &format!("{at:03}")).await;
    }
    let snapshots = fixture.data_dir().join("snapshots");
    assert_eq!(std::fs::read_dir(&snapshots).unwrap().count(), 0, "the stopped node has no snapshot");
    let back = Cluster::start(config_with_frequent_snapshots(fixture, &fixtures)).await.unwrap();
    eventually("the restarted node catches up", || has_instance(&back, "149").then_some(())).await;
    let installed = std::fs::read_dir(&snapshots).unwrap().next().unwrap().unwrap().metadata().unwrap();
    assert!(installed.len() > 2 << 20, "{} bytes fit in one chunk", installed.len());

    nodes[0].linearizable(TIMEOUT).await.unwrap();
    back.linearizable(TIMEOUT).await.unwrap();
    eventually("both nodes have the same state", || {
        let equal = nodes[0].read(State::clone) == back.read(State::clone);
        equal.then_some(())
    })
    .await;
    // Restart the node, to check that it loads both the received snapshot and the log entries after it.
    back.shutdown().await;
    let back = Cluster::start(config_with_frequent_snapshots(fixture, &fixtures)).await.unwrap();
    assert!(has_instance(&back, "000") && has_instance(&back, "149"));
    back.linearizable(Duration::from_secs(5)).await.unwrap();
    back.shutdown().await;
    shutdown_all(nodes).await;
}

fn directory_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .map(|entry| {
            if entry.path().is_dir() {
                directory_bytes(&entry.path())
            } else {
                entry.metadata().unwrap().len()
            }
        })
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_usage_follows_the_state_size_and_not_the_number_of_writes() {
    const WRITES_PER_ROUND: usize = 600;
    let fixtures = node_fixtures(1);
    let node = Cluster::start(config_with_frequent_snapshots(&fixtures[0], &fixtures)).await.unwrap();
    let mut sizes = Vec::new();
    for _ in 0..6 {
        for at in 0..WRITES_PER_ROUND {
            let mut registration = registration(&format!("i{}", at % 10));
            registration.metadata = BTreeMap::from([("pad".to_owned(), format!("{at:03}").repeat(300))]);
            register_with_retries(&node, registration).await;
        }
        sizes.push(directory_bytes(&fixtures[0].data_dir()));
    }
    node.shutdown().await;
    println!("{sizes:?} bytes after each {WRITES_PER_ROUND} entries");
    let dir = DataDir::open_existing(&fixtures[0].data_dir()).unwrap();
    let entries = dir.log.indexes();
    // The log holds the entries retained before the last snapshot, plus those written since.
    assert!(entries.end - entries.start <= 2 * 40 + 10, "{entries:?}");
    assert!(sizes[5] < 2 * sizes[1], "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_requested_snapshot_purges_the_log_of_every_node() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    for at in 0..50 {
        register_large_instance(&nodes[0], &format!("{at:02}")).await;
    }
    let (written, leader) = (nodes[0].status().applied, &nodes[wait_for_leader(&nodes).await]);
    eventually("all nodes have applied the writes", || {
        let is_replicated = leader.status().members.iter().all(|member| member.lag == Some(0));
        (is_replicated && nodes.iter().all(|node| node.status().applied >= written)).then_some(())
    })
    .await;
    let snapshots = nodes[0].snapshot_all(TIMEOUT).await;
    assert!(snapshots.iter().all(|(_, index)| *index >= Some(written)), "{written} entries: {snapshots:?}");
    shutdown_all(nodes).await;
    for fixture in &fixtures {
        // Read the recorded position, because the entries themselves are deleted in the background.
        let purged = DataDir::open_existing(&fixture.data_dir()).unwrap().log.get(Meta::Purged).unwrap();
        let LogPosition { index, .. } = codec::decode("a position", &purged.unwrap()).unwrap();
        assert!(index >= written - 1, "the log of {} is purged up to {index} of {written}", fixture.name);
    }
    let nodes = start_all(&fixtures).await;
    register_large_instance(&nodes[0], "after").await;
    assert!(nodes.iter().all(|node| has_instance(node, "00") && has_instance(node, "49")));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_large_entries_trigger_log_compaction() {
    let fixtures = node_fixtures(1);
    let mut config = fixtures[0].config(&fixtures);
    config.timers.snapshot_bytes = Some(1 << 20);
    let node = Cluster::start(config).await.unwrap();
    let begun = node.status().applied;
    for _ in 0..100 {
        register_large_instance(&node, "a").await;
        register_large_instance(&node, "b").await;
    }
    let written = node.status().applied - begun;
    node.shutdown().await;
    let dir = DataDir::open_existing(&fixtures[0].data_dir()).unwrap();
    let retained = dir.log.indexes();
    assert!(retained.end - retained.start < written / 2, "{retained:?} of {written}");
}

fn log_file_bytes(data_dir: &Path) -> u64 {
    std::fs::metadata(data_dir.join("log/db")).map_or(u64::MAX, |file| file.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_was_written_without_a_memory_limit_shrinks_at_the_next_start() {
    let fixtures = node_fixtures(1);
    let (data_dir, node) =
        (fixtures[0].data_dir(), Cluster::start(fixtures[0].config(&fixtures)).await.unwrap());
    while log_file_bytes(&data_dir) < 8 << 20 {
        register_large_instance(&node, "a").await;
    }
    register_large_instance(&node, "last").await;
    node.shutdown().await;
    let mut config = fixtures[0].config(&fixtures);
    config.timers.memory_bytes = Some(32 << 20);
    let node = Cluster::start(config).await.unwrap();
    eventually("the space returns", || (log_file_bytes(&data_dir) < 2 << 20).then_some(())).await;
    register_large_instance(&node, "later").await;
    node.shutdown().await;
    let node = Cluster::start(fixtures[0].config(&fixtures)).await.unwrap();
    eventually("every write has survived", || {
        ["a", "last", "later"].iter().all(|id| has_instance(&node, id)).then_some(())
    })
    .await;
    node.shutdown().await;
}
