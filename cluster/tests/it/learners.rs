//! Many learners: they join together, and follow with few messages.

use std::{collections::BTreeSet, net::TcpListener, time::Duration};

use futures_util::future::join_all;
use gogate_cluster::{Cluster, ClusterConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{Place, eventually, has, leader, places, register, shutdown_all, start_all};

fn learner(place: &Place, voters: &[Place]) -> ClusterConfig {
    ClusterConfig { learner: true, ..place.config(voters) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learners_that_come_at_once_get_ids_of_their_own_and_follow_each_leader() {
    let places = places(15);
    let (voters, others) = places.split_at(3);
    let mut nodes = start_all(voters).await;
    register(&nodes[0], "before").await;
    let learners = join_all(others.iter().map(|place| Cluster::start(learner(place, voters)))).await;
    nodes.extend(learners.into_iter().map(Result::unwrap));
    assert_eq!(nodes.iter().map(Cluster::node_id).collect::<BTreeSet<_>>().len(), places.len());
    let all_have = |nodes: &[Cluster], id| nodes.iter().all(|node| has(node, id)).then_some(());
    eventually("all have what was there before them", || all_have(&nodes, "before")).await;
    let first = nodes.remove(leader(&nodes).await);
    first.shutdown().await;
    register(nodes.last().unwrap(), "after").await;
    eventually("all follow the next leader", || all_have(&nodes, "after")).await;
    let members = nodes[leader(&nodes).await].status().members;
    assert_eq!(members.iter().filter(|member| !member.voter).count(), others.len());
    shutdown_all(nodes).await;
}

/// Passes connections on to `target`, and holds back each piece of a response for `delay`.
async fn slow_way(listener: TcpListener, target: String, delay: Duration) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let Ok(mut far) = tokio::net::TcpStream::connect(&target).await else { continue };
        connections.spawn(async move {
            let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
            let back = async {
                let mut piece = vec![0; 1 << 16];
                while let length @ 1.. = from_far.read(&mut piece).await? {
                    tokio::time::sleep(delay).await;
                    to_near.write_all(&piece[..length]).await?;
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
async fn a_learner_that_responds_later_than_a_heartbeat_follows_all_the_same() {
    let places = places(2);
    let mut nodes = start_all(&places[..1]).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = listener.local_addr().unwrap().to_string();
    let way = tokio::spawn(slow_way(listener, places[1].address.clone(), Duration::from_millis(100)));
    nodes.push(
        Cluster::start(ClusterConfig { advertise, ..learner(&places[1], &places[..1]) }).await.unwrap(),
    );
    for round in 0..10 {
        let id = format!("i{round}");
        register(&nodes[0], &id).await;
        eventually("the learner has it", || has(&nodes[1], &id).then_some(())).await;
    }
    let has_no_lag = || nodes[0].status().members.iter().all(|member| member.lag == Some(0)).then_some(());
    eventually("the leader knows how far the learner is", has_no_lag).await;
    shutdown_all(nodes).await;
    way.abort();
}
