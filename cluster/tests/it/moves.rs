//! Tests of nodes that restart at a new address, and of nodes that run on a copy of another node's disk.

use std::{net::TcpListener, time::Duration};

use gogate_cluster::{Cluster, ClusterConfig, state::Command};

use crate::harness::{
    NodeFixture, TIMEOUT, eventually, eventually_within, has_instance, node_fixtures, register, registration,
    shutdown_all, start_all, wait_for_leader,
};

/// A timeout long enough for nodes without a leader to rediscover each other.
const REDISCOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the node's configuration with a new address and the given peers.
fn config_at_new_address(fixture: &NodeFixture, peers: &[String]) -> ClusterConfig {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    config_with_listener(fixture, listener, peers)
}

fn config_with_listener(fixture: &NodeFixture, listener: TcpListener, peers: &[String]) -> ClusterConfig {
    let advertise = listener.local_addr().unwrap().to_string();
    let config = fixture.config_with_listener(listener, &[]);
    ClusterConfig { advertise, expect: peers.len(), peers: peers.to_vec(), ..config }
}

fn addresses(fixtures: &[NodeFixture]) -> Vec<String> {
    fixtures.iter().map(|fixture| fixture.address.clone()).collect()
}

/// Returns the address and the voter flag of member `id`, as `node` sees them.
fn member_address_and_is_voter(node: &Cluster, id: u64) -> Option<(String, bool)> {
    let member = node.status().members.into_iter().find(|member| member.id == id)?;
    Some((member.peer, member.voter))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_at_a_new_address_rejoins_as_a_voter() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let moves = (wait_for_leader(&nodes).await + 1) % 3;
    let id = nodes[moves].node_id();
    nodes.remove(moves).shutdown().await;
    let leader = nodes.remove(wait_for_leader(&nodes).await);
    let config = config_at_new_address(&fixtures[moves], &addresses(&fixtures));
    let expected = Some((config.advertise.clone(), true));
    let moved = Cluster::start(config).await.unwrap();
    register(&nodes[0], "meanwhile").await;
    // As soon as the moved node is listed at its new address, the cluster must survive the loss of the leader.
    let votes = async {
        while let listed = member_address_and_is_voter(&leader, id)
            && listed != expected
        {
            assert!(listed.is_some_and(|(_, is_voter)| is_voter), "the set of voters has shrunk");
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, votes).await.expect("the node is a voter at its new address");
    leader.shutdown().await;
    register(&moved, "after").await;
    eventually("the moved node has the write", || has_instance(&moved, "meanwhile").then_some(())).await;
    nodes.push(moved);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_all_moved_find_each_other_by_their_configuration() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    register(&nodes[0], "before").await;
    // Every voter must confirm a move, which it cannot do before it has received the membership.
    wait_for_leader(&nodes).await;
    shutdown_all(nodes).await;
    let listeners: Vec<_> = fixtures.iter().map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let peers: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    let started = fixtures
        .iter()
        .zip(listeners)
        .map(|(fixture, listener)| Cluster::start(config_with_listener(fixture, listener, &peers)));
    let nodes: Vec<_> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    eventually_within(REDISCOVERY_TIMEOUT, "they agree on a leader", || {
        let leader = nodes[0].status().leader?;
        nodes.iter().all(|node| node.status().leader == Some(leader)).then_some(())
    })
    .await;
    register(&nodes[1], "after").await;
    eventually_within(REDISCOVERY_TIMEOUT, "all nodes are voters at their new addresses", || {
        let members = nodes[0].status().members;
        members.iter().all(|member| member.voter && peers.contains(&member.peer)).then_some(())
    })
    .await;
    eventually("all have what was written", || {
        nodes.iter().all(|node| has_instance(node, "before")).then_some(())
    })
    .await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_cluster_can_change_its_address() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    register(&node, "before").await;
    node.shutdown().await;
    let config = config_at_new_address(&fixtures[0], &[]);
    let address = config.advertise.clone();
    let node = Cluster::start(ClusterConfig { expect: 1, ..config }).await.unwrap();
    register(&node, "after").await;
    eventually("the membership has the new address", || {
        (member_address_and_is_voter(&node, node.node_id()) == Some((address.clone(), true))).then_some(())
    })
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_an_existing_member_updates_its_address() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let moves = (wait_for_leader(&nodes).await + 1) % 3;
    let id = nodes[moves].node_id();
    nodes.remove(moves).shutdown().await;
    let config = config_at_new_address(&fixtures[moves], &[]);
    let address = config.advertise.clone();
    let moved = Cluster::start(config).await.unwrap();
    assert_eq!(nodes[0].add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&nodes[0], "meanwhile").await;
    eventually("the moved node has the write", || has_instance(&moved, "meanwhile").then_some(())).await;
    nodes.push(moved);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cloned_node_does_not_participate_until_the_operator_adds_it() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    register(&nodes[0], "before").await;
    let original = (wait_for_leader(&nodes).await + 1) % 3;
    let (id, address) = (nodes[original].node_id(), fixtures[original].address.clone());
    nodes.remove(original).shutdown().await;
    let copy = crate::differences::DiskCopy::from_fixture(&fixtures[original]);
    nodes.insert(original, fixtures[original].start(&fixtures).await.unwrap());
    wait_for_leader(&nodes).await;

    let start_clone = async || {
        let config = config_at_new_address(&fixtures[original], &addresses(&fixtures));
        (
            config.advertise.clone(),
            Cluster::start(ClusterConfig { data_dir: copy.path(), ..config }).await.unwrap(),
        )
    };
    let (_, clone) = start_clone().await;
    let warning = eventually("the clone is detected", || clone.copied()).await;
    assert!(warning.contains(&address), "{warning}");
    register(&nodes[0], "after").await;
    assert_eq!(member_address_and_is_voter(&nodes[0], id), Some((address.clone(), true)));
    assert!(!has_instance(&clone, "after"));

    // The clone remembers that it is one, also if it restarts while the original is down.
    clone.shutdown().await;
    nodes.remove(original).shutdown().await;
    let (clone_address, clone) = start_clone().await;
    assert!(clone.copied().is_some());
    assert!(clone.linearizable(Duration::from_secs(3)).await.is_err(), "the clone has caught up");
    assert_eq!(member_address_and_is_voter(&nodes[0], id), Some((address, true)));

    assert_eq!(nodes[0].add_member(&clone_address, false, TIMEOUT).await, Ok(id));
    eventually_within(REDISCOVERY_TIMEOUT, "the clone replaces the original", || {
        (clone.copied().is_none() && has_instance(&clone, "after")).then_some(())
    })
    .await;

    // The original is now the copy, and reports that.
    let replaced = fixtures[original].start(&fixtures).await.unwrap();
    let warning =
        eventually_within(REDISCOVERY_TIMEOUT, "the original is excluded", || replaced.copied()).await;
    assert!(warning.contains(&clone_address), "{warning}");
    nodes.extend([clone, replaced]);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_write_again_after_the_follower_has_moved() {
    let fixtures = node_fixtures(2);
    let mut nodes = start_all(&fixtures).await;
    register(&nodes[0], "before").await;
    let moves = 1 - wait_for_leader(&nodes).await;
    nodes.remove(moves).shutdown().await;
    nodes.push(Cluster::start(config_at_new_address(&fixtures[moves], &addresses(&fixtures))).await.unwrap());
    register(&nodes[1], "after").await;
    eventually("both have the write", || nodes.iter().all(|node| has_instance(node, "after")).then_some(()))
        .await;
    shutdown_all(nodes).await;
}

/// One voter is dead and another has a new address, which the operator must confirm. The remaining voter
/// cannot rule out that the moved node is a clone, and that the two other voters still commit writes behind a
/// partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voting_from_a_new_address_needs_operator_confirmation_while_another_voter_is_down() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    register(&nodes[0], "before").await;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let id = nodes[1].node_id();
    shutdown_all(nodes).await;
    let config = config_at_new_address(&fixtures[1], &addresses(&fixtures));
    let address = config.advertise.clone();
    let nodes = vec![fixtures[0].start(&fixtures).await.unwrap(), Cluster::start(config).await.unwrap()];

    let advice = eventually("the moved node names the command", || nodes[1].vote_problem()).await;
    assert!(advice.contains(&format!("`gogate cluster add {address}`")), "{advice}");
    let early = nodes[0].propose(Command::Register(registration("early")), Duration::from_secs(4)).await;
    assert!(early.is_err(), "an unconfirmed node formed a majority: {early:?}");

    assert_eq!(nodes[0].add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&nodes[1], "after").await;
    assert_eq!(nodes[1].vote_problem(), None);
    assert!(has_instance(&nodes[1], "before"));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_with_one_voter_down_once_the_operator_confirms_another_voters_new_address() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let leads = wait_for_leader(&nodes).await;
    let moves = (leads + 1) % 3;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    let id = nodes[moves].node_id();
    let survivor = nodes.remove(leads);
    shutdown_all(nodes).await;
    let config = config_at_new_address(&fixtures[moves], &addresses(&fixtures));
    let address = config.advertise.clone();
    let moved = Cluster::start(config).await.unwrap();
    // Delay the moved node's election campaign, so that the old leader is re-elected before it notices that
    // the third voter is dead.
    moved.hold_back();
    eventually("the survivor steps down", || survivor.status().leader.is_none().then_some(())).await;

    assert_eq!(survivor.add_member(&address, false, TIMEOUT).await, Ok(id));
    register(&moved, "after").await;
    assert_eq!(member_address_and_is_voter(&survivor, id), Some((address, true)));
    shutdown_all(vec![survivor, moved]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_learner_keeps_its_vote_when_it_moves() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures[..2]).await;
    let as_learner = |config| ClusterConfig { learner: true, ..config };
    let learner = Cluster::start(as_learner(fixtures[2].config(&fixtures[..2]))).await.unwrap();
    let id = learner.node_id();
    nodes[0].promote_member(id, TIMEOUT).await.unwrap();
    eventually("the learner sees its promotion", || {
        member_address_and_is_voter(&learner, id)?.1.then_some(())
    })
    .await;
    learner.shutdown().await;

    let config = as_learner(config_at_new_address(&fixtures[2], &addresses(&fixtures[..2])));
    let expected = Some((config.advertise.clone(), true));
    nodes.push(Cluster::start(config).await.unwrap());
    eventually("it votes at its new address", || {
        (member_address_and_is_voter(&nodes[0], id) == expected).then_some(())
    })
    .await;
    shutdown_all(nodes).await;
}
