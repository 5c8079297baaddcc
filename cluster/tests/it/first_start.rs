//! Tests of the first start of a cluster, including crashes during bootstrap.

use std::{fs::Permissions, os::unix::fs::PermissionsExt};

use gogate_cluster::storage::{
    DataDir, Identity, Owner,
    codec::{FORMAT, NodeRecord},
};

use crate::harness::{
    NodeFixture, has_instance, node_fixtures, register, shutdown_all, start_all, wait_for_leader,
};

/// Writes the identities that an interrupted bootstrap leaves behind, for the nodes in `marked`.
fn simulate_interrupted_bootstrap(fixtures: &[NodeFixture], uuid: &str, marked: &[usize]) {
    let mut directories: Vec<_> = fixtures
        .iter()
        .map(|fixture| {
            let owner = Owner {
                cluster_name: "demo",
                name: &fixture.name,
                learner: false,
                temporary: false,
                format: FORMAT,
            };
            DataDir::open(&fixture.data_dir(), owner).unwrap()
        })
        .collect();
    let mut records: Vec<_> = fixtures
        .iter()
        .zip(&directories)
        .map(|(fixture, directory)| NodeRecord {
            name: fixture.name.clone(),
            peer: fixture.address.clone(),
            admin: String::new(),
            incarnation: directory.identity.incarnation,
        })
        .collect();
    records.sort_by(|left, right| left.peer.cmp(&right.peer));
    let founders: Vec<_> = (1..).zip(records).collect();
    for at in marked {
        let directory = &mut directories[*at];
        let own = founders.iter().find(|(_, record)| record.peer == fixtures[*at].address);
        let identity = Identity {
            cluster_uuid: Some(uuid.to_owned()),
            node: own.map(|(id, _)| *id),
            founders: founders.clone(),
            ..directory.identity.clone()
        };
        directory.save_identity(identity).unwrap();
    }
}

/// Returns the index of the node that coordinates the bootstrap, which has the lowest address.
fn bootstrap_coordinator_index(fixtures: &[NodeFixture]) -> usize {
    let lowest = fixtures.iter().map(|fixture| &fixture.address).min();
    fixtures.iter().position(|fixture| Some(&fixture.address) == lowest).unwrap()
}

/// Starts all nodes, checks that they form one working cluster, and returns its UUID.
async fn assert_cluster_forms(fixtures: &[NodeFixture]) -> String {
    let nodes = start_all(fixtures).await;
    wait_for_leader(&nodes).await;
    register(&nodes[0], "a").await;
    nodes[1].linearizable(crate::harness::TIMEOUT).await.unwrap();
    assert!(has_instance(&nodes[1], "a"));
    let uuid = nodes[0].status().cluster_uuid;
    assert!(nodes.iter().all(|node| node.status().cluster_uuid == uuid));
    assert!(nodes.iter().all(|node| node.status().members.len() == 3));
    shutdown_all(nodes).await;
    uuid
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_resumes_after_a_crash_before_contacting_peers() {
    let fixtures = node_fixtures(3);
    simulate_interrupted_bootstrap(&fixtures, "5eed", &[bootstrap_coordinator_index(&fixtures)]);
    assert_eq!(assert_cluster_forms(&fixtures).await, "5eed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_resumes_after_a_crash_before_starting_raft() {
    let fixtures = node_fixtures(3);
    simulate_interrupted_bootstrap(&fixtures, "5eed", &[0, 1, 2]);
    assert_eq!(assert_cluster_forms(&fixtures).await, "5eed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_starts_over_if_the_coordinator_lost_its_disk() {
    let fixtures = node_fixtures(3);
    let others: Vec<_> = (0..3).filter(|at| *at != bootstrap_coordinator_index(&fixtures)).collect();
    simulate_interrupted_bootstrap(&fixtures, "5eed", &others);
    fixtures[bootstrap_coordinator_index(&fixtures)].wipe_data_dir();
    assert_ne!(assert_cluster_forms(&fixtures).await, "5eed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_replaces_an_initial_member_that_lost_its_disk() {
    let fixtures = node_fixtures(3);
    simulate_interrupted_bootstrap(&fixtures, "5eed", &[0, 1, 2]);
    fixtures[(bootstrap_coordinator_index(&fixtures) + 1) % 3].wipe_data_dir();
    assert_eq!(assert_cluster_forms(&fixtures).await, "5eed");
}

#[test]
fn a_data_directory_is_accessible_only_to_its_owner() {
    let fixture = node_fixtures(1).remove(0);
    let owner =
        Owner { cluster_name: "demo", name: &fixture.name, learner: false, temporary: false, format: FORMAT };
    let mode = || std::fs::metadata(fixture.data_dir()).unwrap().permissions().mode() & 0o777;
    for was_made in [false, true] {
        if was_made {
            // Create the data directory in advance and world-readable, as a package or an operator might.
            std::fs::create_dir(fixture.data_dir()).unwrap();
            std::fs::set_permissions(fixture.data_dir(), Permissions::from_mode(0o755)).unwrap();
        }
        DataDir::open(&fixture.data_dir(), owner).unwrap();
        assert_eq!(mode(), 0o700, "documents have secrets in them");
        fixture.wipe_data_dir();
    }
}
