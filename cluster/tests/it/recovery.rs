//! Tests of recovering a cluster from one disk after the permanent loss of its majority.

use gogate_cluster::{Cluster, state::Command, storage::DataDir};

use crate::harness::{
    TIMEOUT, eventually, has_instance, node_fixtures, register, shutdown_all, start_all, wait_for_leader,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_node_forms_a_cluster_with_a_new_uuid_and_admits_nodes() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_leader(&nodes).await;
    for at in 0..20 {
        register(&nodes[at % 3], &format!("i{at}")).await;
    }
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let uuid = nodes[0].status().cluster_uuid;
    let id = nodes[0].node_id();
    let directory = fixtures[0].data_dir();
    let in_use = gogate_cluster::survivor(&directory).unwrap_err().to_string();
    assert!(in_use.contains("another gogate is using this folder"), "{in_use}");
    shutdown_all(nodes).await;

    let nobody = gogate_cluster::survivor(&directory.join("nowhere")).unwrap_err().to_string();
    assert!(nobody.contains("no node has its data here") && !directory.join("nowhere").exists(), "{nobody}");
    let survivor = gogate_cluster::survivor(&directory).unwrap();
    assert_eq!((survivor.node, survivor.instances, survivor.others.len()), (id, 20, 2));
    assert_eq!(survivor.cluster_uuid, uuid);
    let recovered = gogate_cluster::recover(&directory).unwrap();
    assert_ne!(recovered.cluster_uuid, uuid);
    let again = gogate_cluster::recover(&directory).unwrap_err().to_string();
    assert!(again.contains("the only member"), "{again}");

    // A member of the old cluster still runs with its old disk. The two clusters must not communicate.
    let old = fixtures[1].start(&fixtures).await.unwrap();
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let next = register(&node, "after").await.epoch;
    assert!(next > 1_000_000_000, "the index must exceed any of the old cluster: {next}");
    assert!((0..20).all(|at| has_instance(&node, &format!("i{at}"))));
    assert_eq!(node.status().members.len(), 1);
    assert_eq!(node.status().cluster_uuid, recovered.cluster_uuid);
    assert!(!has_instance(&old, "after"));
    let write =
        old.propose(Command::Deregister { id: "i1".into() }, std::time::Duration::from_millis(300)).await;
    assert!(write.is_err(), "{write:?}");
    old.shutdown().await;

    // With wiped disks, the other nodes rejoin under new ids.
    fixtures[1].wipe_data_dir();
    fixtures[2].wipe_data_dir();
    let (second, third) = tokio::join!(fixtures[1].start(&fixtures), fixtures[2].start(&fixtures));
    let nodes = vec![node, second.unwrap(), third.unwrap()];
    let mut ids: Vec<_> = nodes[1..].iter().map(Cluster::node_id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [4, 5]);
    eventually("all nodes vote and have all writes", || {
        let voters = nodes[0].status().members.iter().filter(|member| member.voter).count();
        let all = nodes.iter().all(|node| has_instance(node, "i0") && has_instance(node, "after"));
        (voters == 3 && all).then_some(())
    })
    .await;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let states: Vec<_> = nodes.iter().map(|node| node.read(|state| state.members().clone())).collect();
    assert_eq!(states[0], states[1]);
    assert_eq!(states[0], states[2]);
    assert_ne!(nodes[0].transfer_leader(None, TIMEOUT).await.unwrap(), id);
    register(&nodes[1], "later").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_recovery_can_be_repeated() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_leader(&nodes).await;
    register(&nodes[0], "a").await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    shutdown_all(nodes).await;
    let directory = fixtures[2].data_dir();
    // Simulate a recovery that crashed after changing the cluster's UUID.
    let mut dir = DataDir::open_existing(&directory).unwrap();
    let mut identity = dir.identity.clone();
    identity.cluster_uuid = Some("5eed".to_owned());
    dir.save_identity(identity).unwrap();
    drop(dir);
    let old = fixtures[0].start(&fixtures).await.unwrap();
    let alone = fixtures[2].start(&fixtures).await.unwrap();
    assert!(has_instance(&alone, "a"), "the node serves its last known state");
    assert!(
        alone.linearizable(std::time::Duration::from_millis(800)).await.is_err(),
        "the node has no quorum"
    );
    shutdown_all(vec![alone, old]).await;

    gogate_cluster::recover(&directory).unwrap();
    let dir = DataDir::open_existing(&directory).unwrap();
    assert!(dir.log.indexes().is_empty(), "its snapshot covers the log");
    drop(dir);
    let node = fixtures[2].start(&fixtures).await.unwrap();
    register(&node, "b").await;
    assert!(has_instance(&node, "a"));
    node.shutdown().await;
}
