//! Tests of a single-node cluster.

use std::time::Duration;

use gogate_cluster::{
    StartError,
    state::{ChangeKind, Command, Outcome, Refusal},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{TIMEOUT, has_instance, node_fixtures, register};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_commits_writes_and_retains_them_across_a_restart() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    assert_eq!(node.node_id(), 1);
    let mut changes = node.changes();
    let instance = register(&node, "a").await;
    let change = changes.next().await.unwrap();
    assert_eq!(change[0].index, instance.epoch);
    assert!(matches!(&change[0].kind, ChangeKind::Registered(registered) if *registered == instance));
    let refused = node.propose(Command::Deregister { id: "b".into() }, TIMEOUT).await;
    assert_eq!(refused, Ok(Outcome::Refused(Refusal::UnknownInstance { id: "b".into() })));
    node.linearizable(TIMEOUT).await.unwrap();
    node.shutdown().await;
    assert!(changes.next().await.is_none());

    let again = fixtures[0].start(&fixtures).await.unwrap();
    assert!(has_instance(&again, "a"), "its last known state is readable at once");
    register(&again, "b").await;
    again.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_in_use_or_of_another_cluster_is_refused() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let elsewhere = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = fixtures[0].config_with_listener(elsewhere, &fixtures);
    match gogate_cluster::Cluster::start(config).await {
        Err(StartError::DataDir { problem, .. }) => assert!(problem.contains("another gogate"), "{problem}"),
        other => panic!("the folder is in use: {:?}", other.err()),
    }
    node.shutdown().await;
    let mut config = fixtures[0].config(&fixtures);
    config.cluster_name = "other".to_owned();
    match gogate_cluster::Cluster::start(config).await {
        Err(StartError::DataDir { problem, .. }) => assert!(problem.contains("demo"), "{problem}"),
        other => panic!("the folder is another cluster's: {:?}", other.err()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_are_batched_into_shared_log_entries() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    register(&node, "first").await;
    let before = node.status().applied;
    let writers = (0..500).map(|writer| {
        let node = node.clone();
        tokio::spawn(async move { register(&node, &format!("i{writer}")).await })
    });
    let instances = futures_util::future::join_all(writers).await;
    let mut epochs: Vec<_> = instances.iter().map(|instance| instance.as_ref().unwrap().epoch).collect();
    epochs.sort_unstable();
    epochs.dedup();
    assert_eq!(epochs.len(), 500, "each has its own index");
    let entries = node.status().applied - before;
    assert!(entries < 250, "{entries} entries for 500 writes");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_with_a_zero_timeout_fails() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let reply = node.propose(Command::Deregister { id: "a".into() }, Duration::ZERO).await;
    assert!(reply.is_err(), "{reply:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_connection_of_an_unresponsive_peer_is_closed() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let mut vanished = tokio::net::TcpStream::connect(&fixtures[0].address).await.unwrap();
    // Send the HTTP/2 preface and an empty SETTINGS frame (RFC 9113, 3.4), and then ignore all pings.
    vanished.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let ended = tokio::time::timeout(TIMEOUT, vanished.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the connection is still open after {TIMEOUT:?}");
    node.shutdown().await;
}
