//! Tests of disk failures. The node serves its last known state, and later rejoins with all that it had
//! acknowledged.

use std::fs;

use futures_util::future::join_all;
use gogate_cluster::{Changes, Cluster, state::ChangeKind};
use gogate_proto::v1::{IdentifyRequest, peer_client::PeerClient};

use crate::harness::{TIMEOUT, eventually, has_instance, node_fixtures, register};

async fn wait_for_rejoin(node: &Cluster) {
    eventually("the node participates again", || node.absence().is_none().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_unreadable_storage_recovers_later_and_never_appears_pristine() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    register(&node, "a").await;
    node.shutdown().await;
    // Make both the data directory and a full copy of it impossible to open, as on a machine without free
    // space.
    let obstacle = fixtures[0].data_dir().join("snapshots/1.new");
    fs::create_dir(&obstacle).unwrap();

    let mut config = fixtures[0].config(&fixtures);
    config.secret = None;
    let node = Cluster::start(config).await.unwrap();
    assert!(node.absence().is_some() && !has_instance(&node, "a"));
    assert!(!node.is_current(), "an empty state must not be served");
    let mut peer = PeerClient::connect(format!("http://{}", fixtures[0].address)).await.unwrap();
    let reply = peer.identify(IdentifyRequest::default()).await;
    assert!(!reply.is_ok_and(|reply| reply.into_inner().pristine), "the node must not appear pristine");

    fs::remove_dir(obstacle).unwrap();
    wait_for_rejoin(&node).await;
    assert!(has_instance(&node, "a"));
    eventually("the node serves its state again", || node.is_current().then_some(())).await;
    register(&node, "b").await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_subscriptions_survive_a_storage_reopen() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    register(&node, "a").await;
    let mut subscribers: Vec<_> = (0..20).map(|_| node.changes()).collect();
    // Make the next snapshot fail, which stops Raft on this node. The storage can be reopened immediately.
    fs::remove_dir_all(fixtures[0].data_dir().join("snapshots")).unwrap();
    let written = node.snapshot_all(TIMEOUT).await;
    assert!(written.iter().all(|(_, index)| index.is_none()), "{written:?}");
    wait_for_change(&mut subscribers, |kind| *kind == ChangeKind::Reset).await;
    wait_for_rejoin(&node).await;
    assert!(has_instance(&node, "a"));
    register(&node, "b").await;
    wait_for_change(&mut subscribers, |kind| matches!(kind, ChangeKind::Registered(now) if &*now.id == "b"))
        .await;
    node.shutdown().await;
}

async fn wait_for_change(subscribers: &mut [Changes], what: fn(&ChangeKind) -> bool) {
    let each = subscribers.iter_mut().map(|subscriber| async move {
        while !subscriber.next().await.expect("the node is running").iter().any(|change| what(&change.kind)) {
        }
    });
    tokio::time::timeout(TIMEOUT, join_all(each)).await.expect("every subscriber receives the change");
}
