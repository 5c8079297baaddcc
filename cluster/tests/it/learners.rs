//! Tests of learners that join concurrently or respond slowly.

use std::{collections::BTreeSet, net::TcpListener, time::Duration};

use futures_util::future::join_all;
use gogate_cluster::{Cluster, ClusterConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{
    NodeFixture, eventually, has_instance, node_fixtures, register, shutdown_all, start_all, wait_for_leader,
};

fn learner_config(fixture: &NodeFixture, voters: &[NodeFixture]) -> ClusterConfig {
    ClusterConfig { learner: true, ..fixture.config(voters) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrently_joining_learners_get_unique_ids_and_follow_a_new_leader() {
    let fixtures = node_fixtures(15);
    let (voters, others) = fixtures.split_at(3);
    let mut nodes = start_all(voters).await;
    register(&nodes[0], "before").await;
    let learners =
        join_all(others.iter().map(|fixture| Cluster::start(learner_config(fixture, voters)))).await;
    nodes.extend(learners.into_iter().map(Result::unwrap));
    assert_eq!(nodes.iter().map(Cluster::node_id).collect::<BTreeSet<_>>().len(), fixtures.len());
    let all_have = |nodes: &[Cluster], id| nodes.iter().all(|node| has_instance(node, id)).then_some(());
    eventually("all learners have the earlier write", || all_have(&nodes, "before")).await;
    let first = nodes.remove(wait_for_leader(&nodes).await);
    first.shutdown().await;
    register(nodes.last().unwrap(), "after").await;
    eventually("all follow the next leader", || all_have(&nodes, "after")).await;
    let members = nodes[wait_for_leader(&nodes).await].status().members;
    assert_eq!(members.iter().filter(|member| !member.voter).count(), others.len());
    shutdown_all(nodes).await;
}

/// Forwards connections to `target`, and delays each response chunk by `delay`.
async fn delaying_proxy(listener: TcpListener, target: String, delay: Duration) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let Ok(mut far) = tokio::net::TcpStream::connect(&target).await else { continue };
        connections.spawn(async move {
            let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
            let back = async {
                let mut chunk = vec![0; 1 << 16];
                while let length @ 1.. = from_far.read(&mut chunk).await? {
                    tokio::time::sleep(delay).await;
                    to_near.write_all(&chunk[..length]).await?;
                }
                std::io::Result::Ok(())
            };
            tokio::select! {
                _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
                _ = back => {}
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_slower_than_the_heartbeat_interval_still_replicates() {
    let fixtures = node_fixtures(2);
    let mut nodes = start_all(&fixtures[..1]).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = listener.local_addr().unwrap().to_string();
    let proxy =
        tokio::spawn(delaying_proxy(listener, fixtures[1].address.clone(), Duration::from_millis(100)));
    nodes.push(
        Cluster::start(ClusterConfig { advertise, ..learner_config(&fixtures[1], &fixtures[..1]) })
            .await
            .unwrap(),
    );
    for round in 0..10 {
        let id = format!("i{round}");
        register(&nodes[0], &id).await;
        eventually("the learner has the write", || has_instance(&nodes[1], &id).then_some(())).await;
    }
    let has_no_lag = || nodes[0].status().members.iter().all(|member| member.lag == Some(0)).then_some(());
    eventually("the leader knows how far the learner is", has_no_lag).await;
    shutdown_all(nodes).await;
    proxy.abort();
}
