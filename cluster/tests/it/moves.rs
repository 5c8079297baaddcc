//! Nodes whose addresses change, and copies of their disks.

use std::{net::TcpListener, time::Duration};

use gogate_cluster::{Cluster, ClusterConfig, state::Command};

use crate::harness::{
    Place, TIMEOUT, eventually, eventually_within, has, leader, places, register, registration, shutdown_all,
    start_all,
};

/// Long enough for nodes that hear no leader to look for each other.
const FOUND_WITHIN: Duration = Duration::from_secs(20);

/// The node of `place` at a new address, with these for its peers.
fn at_new_address(place: &Place, peers: &[String]) -> ClusterConfig {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    at(place, listener, peers)
}

fn at(place: &Place, listener: TcpListener, peers: &[String]) -> ClusterConfig {
    let advertise = listener.local_addr().unwrap().to_string();
    let config = place.config_on(listener, &[]);
    ClusterConfig { advertise, expect: peers.len(), peers: peers.to_vec(), ..config }
}

fn addresses(places: &[Place]) -> Vec<String> {
    places.iter().map(|place| place.address.clone()).collect()
}

/// Where the others know it, and whether it votes.
fn known_at(node: &Cluster, id: u64) -> Option<(String, bool)> {
    let member = node.status().members.into_iter().find(|member| member.id == id)?;
    Some((member.peer, member.voter))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_at_a_new_address_comes_back_by_itself_and_keeps_its_seat() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let moves = (leader(&nodes).await + 1) % 3;
    let id = nodes[moves].node_id();
    nodes.remove(moves).shutdown().await;
    let leader = nodes.remove(leader(&nodes).await);
    let config = at_new_address(&places[moves], &addresses(&places));
    let known = Some((config.advertise.clone(), true));
    let moved = Cluster::start(config).await.unwrap();
    register(&nodes[0], "meanwhile").await;
    // From the very moment at which it is shown to vote, there is a majority without the leader.
    let votes = async {
        while known_at(&leader, id) != known {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, votes).await.expect("it is known there and votes");
    leader.shutdown().await;
    register(&moved, "after").await;
    eventually("it has what was written", || has(&moved, "meanwhile").then_some(())).await;
    nodes.push(moved);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_all_moved_find_each_other_by_their_configuration() {
    let places = places(3);
    let nodes = start_all(&places).await;
    register(&nodes[0], "before").await;
    shutdown_all(nodes).await;
    let listeners: Vec<_> = places.iter().map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let peers: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    let started =
        places.iter().zip(listeners).map(|(place, listener)| Cluster::start(at(place, listener, &peers)));
    let nodes: Vec<_> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    eventually_within(FOUND_WITHIN, "they agree on a leader", || {
        let leader = nodes[0].status().leader?;
        nodes.iter().all(|node| node.status().leader == Some(leader)).then_some(())
    })
    .await;
    register(&nodes[1], "after").await;
    eventually_within(FOUND_WITHIN, "all are known where they are, and vote", || {
        let members = nodes[0].status().members;
        members.iter().all(|member| member.voter && peers.contains(&member.peer)).then_some(())
    })
    .await;
    eventually("all have what was written", || nodes.iter().all(|node| has(node, "before")).then_some(()))
        .await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_alone_moves_without_anybody() {
    let places = places(1);
    let node = places[0].start(&places).await.unwrap();
    register(&node, "before").await;
    node.shutdown().await;
    let config = at_new_address(&places[0], &[]);
    let address = config.advertise.clone();
    let node = Cluster::start(ClusterConfig { expect: 1, ..config }).await.unwrap();
    register(&node, "after").await;
    eventually("it is known there", || {
        (known_at(&node, node.node_id()) == Some((address.clone(), true))).then_some(())
    })
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_added_at_a_new_address_is_known_there() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let moves = (leader(&nodes).await + 1) % 3;
    let id = nodes[moves].node_id();
    nodes.remove(moves).shutdown().await;
    let config = at_new_address(&places[moves], &[]);
    let address = config.advertise.clone();
    let moved = Cluster::start(config).await.unwrap();
    assert_eq!(nodes[0].add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&nodes[0], "meanwhile").await;
    eventually("it has what was written", || has(&moved, "meanwhile").then_some(())).await;
    nodes.push(moved);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_disk_beside_its_original_takes_part_in_nothing() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    register(&nodes[0], "before").await;
    let original = (leader(&nodes).await + 1) % 3;
    let (id, address) = (nodes[original].node_id(), places[original].address.clone());
    nodes.remove(original).shutdown().await;
    let copy = crate::differences::Copy::of(&places[original]);
    nodes.insert(original, places[original].start(&places).await.unwrap());
    leader(&nodes).await;

    let config = at_new_address(&places[original], &addresses(&places));
    let clone = Cluster::start(ClusterConfig { data_dir: copy.path(), ..config }).await.unwrap();
    let told = eventually("it is told so", || clone.copied()).await;
    assert!(told.contains(&address), "{told}");
    register(&nodes[0], "after").await;
    assert_eq!(known_at(&nodes[0], id), Some((address, true)));
    assert!(!has(&clone, "after"));

    // Once the original is gone for good it may take its place.
    nodes.remove(original).shutdown().await;
    eventually_within(FOUND_WITHIN, "it is the member", || {
        (clone.copied().is_none() && has(&clone, "after")).then_some(())
    })
    .await;
    nodes.push(clone);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_write_again_after_the_follower_has_moved() {
    let places = places(2);
    let mut nodes = start_all(&places).await;
    register(&nodes[0], "before").await;
    let moves = 1 - leader(&nodes).await;
    nodes.remove(moves).shutdown().await;
    nodes.push(Cluster::start(at_new_address(&places[moves], &addresses(&places))).await.unwrap());
    register(&nodes[1], "after").await;
    eventually("both have the write", || nodes.iter().all(|node| has(node, "after")).then_some(())).await;
    shutdown_all(nodes).await;
}

/// The two nodes cannot distinguish this from a clone beside a partition, where the other side may be writing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_beside_a_dead_one_votes_only_after_the_operator_confirms_it() {
    let places = places(3);
    let nodes = start_all(&places).await;
    register(&nodes[0], "before").await;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let id = nodes[1].node_id();
    shutdown_all(nodes).await;
    let config = at_new_address(&places[1], &addresses(&places));
    let address = config.advertise.clone();
    let nodes = vec![places[0].start(&places).await.unwrap(), Cluster::start(config).await.unwrap()];

    let advice = eventually("the moved node names the command", || nodes[1].vote_problem()).await;
    assert!(advice.contains(&format!("`gogate cluster add {address}`")), "{advice}");
    let early = nodes[0].propose(Command::Register(registration("early")), Duration::from_secs(4)).await;
    assert!(early.is_err(), "an unconfirmed node formed a majority: {early:?}");

    assert_eq!(nodes[0].add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&nodes[1], "after").await;
    assert_eq!(nodes[1].vote_problem(), None);
    assert!(has(&nodes[1], "before"));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_outlives_a_dead_and_a_moved_voter_writes_after_the_operator_confirms_the_move() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let leads = leader(&nodes).await;
    let moves = (leads + 1) % 3;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let id = nodes[moves].node_id();
    let survivor = nodes.remove(leads);
    shutdown_all(nodes).await;
    let config = at_new_address(&places[moves], &addresses(&places));
    let address = config.advertise.clone();
    let moved = Cluster::start(config).await.unwrap();
    // The survivor must be the new leader, which has not yet noticed that the third voter is dead.
    moved.hold_back();
    eventually("the survivor steps down", || survivor.status().leader.is_none().then_some(())).await;

    assert_eq!(survivor.add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&moved, "after").await;
    assert_eq!(known_at(&survivor, id), Some((address, true)));
    shutdown_all(vec![survivor, moved]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_learner_keeps_its_vote_when_it_moves() {
    let places = places(3);
    let mut nodes = start_all(&places[..2]).await;
    let as_learner = |config| ClusterConfig { learner: true, ..config };
    let learner = Cluster::start(as_learner(places[2].config(&places[..2]))).await.unwrap();
    let id = learner.node_id();
    nodes[0].promote_member(id, TIMEOUT).await.unwrap();
    eventually("it knows of its vote", || known_at(&learner, id)?.1.then_some(())).await;
    learner.shutdown().await;

    let config = as_learner(at_new_address(&places[2], &addresses(&places[..2])));
    let known = Some((config.advertise.clone(), true));
    nodes.push(Cluster::start(config).await.unwrap());
    eventually("it votes at its new address", || (known_at(&nodes[0], id) == known).then_some(())).await;
    shutdown_all(nodes).await;
}
