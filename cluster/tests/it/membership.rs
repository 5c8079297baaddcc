//! Tests of leadership transfer, and of adding and removing members.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use gogate_cluster::{
    Cluster, ClusterConfig, ManageError,
    state::{Command, Outcome},
};

use crate::{
    differences::DiskCopy,
    harness::{
        NodeFixture, TIMEOUT, eventually, has_instance, make_leader, node_fixtures, register, registration,
        shutdown_all, start_all, start_with_stable_leader, wait_for_leader,
    },
};

fn voter_ids(node: &Cluster) -> Vec<u64> {
    node.status().members.iter().filter(|member| member.voter).map(|member| member.id).collect()
}

fn fixture_of<'a>(fixtures: &'a [NodeFixture], node: &Cluster) -> &'a NodeFixture {
    let members = node.status().members;
    let own = members.iter().find(|member| member.id == node.node_id()).expect("the node is a member");
    fixtures.iter().find(|fixture| fixture.name == own.name).expect("the node has a fixture")
}

/// Returns the configuration of a node that has no peers and waits to be added.
fn config_without_peers(fixture: &NodeFixture, learner: bool) -> ClusterConfig {
    let mut config = fixture.config(&[]);
    config.learner = learner;
    config
}

/// The ids of a writer's acknowledged registrations, and its failures.
#[derive(Default)]
struct WriteResults {
    acknowledged: Vec<String>,
    failures: Vec<String>,
}

/// Registers instances sequentially until `done` is set.
async fn register_until_done(node: &Cluster, name: &str, done: &AtomicBool) -> WriteResults {
    let mut written = WriteResults::default();
    let mut number = 0;
    while !done.load(Ordering::SeqCst) {
        let id = format!("{name}-{number}");
        number += 1;
        match node.propose(Command::Register(registration(&id)), TIMEOUT).await {
            Ok(Outcome::Registered { .. }) => written.acknowledged.push(id),
            other => written.failures.push(format!("{id}: {other:?}")),
        }
    }
    written
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_neither_lose_nor_fail_a_write() {
    const ROUNDS: usize = 8;
    let fixtures = node_fixtures(3);
    let nodes = start_with_stable_leader(&fixtures).await;
    wait_for_leader(&nodes).await;
    let done = AtomicBool::new(false);
    let hand_over = async {
        for round in 0..ROUNDS {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let before = nodes[wait_for_leader(&nodes).await].node_id();
            // Request the transfer at each node in turn, so that followers have to forward it.
            let after = nodes[round % 3].transfer_leader(None, TIMEOUT).await.unwrap();
            assert_ne!(before, after);
            assert_eq!(nodes[wait_for_leader(&nodes).await].node_id(), after);
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        done.store(true, Ordering::SeqCst);
    };
    let writers =
        ["a", "b", "c"].into_iter().zip(&nodes).map(|(name, node)| register_until_done(node, name, &done));
    let ((), written) = tokio::join!(hand_over, futures_util::future::join_all(writers));
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    for WriteResults { acknowledged, failures } in written {
        assert_eq!(failures, [""; 0]);
        let lost: Vec<_> = acknowledged.iter().filter(|id| !has_instance(&nodes[0], id)).collect();
        assert!(lost.is_empty(), "{lost:?}");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_to_the_requested_voter_but_not_to_a_learner() {
    let all = node_fixtures(4);
    let (founders, other) = all.split_at(3);
    let nodes = start_with_stable_leader(founders).await;
    let leads = wait_for_leader(&nodes).await;
    let to = nodes[(leads + 1) % 3].node_id();
    make_leader(&nodes[(leads + 2) % 3], to).await;
    assert_eq!(nodes[wait_for_leader(&nodes).await].node_id(), to);
    assert_eq!(nodes[0].transfer_leader(Some(to), TIMEOUT).await, Ok(to), "the target already leads");
    let unknown = nodes[0].transfer_leader(Some(9), TIMEOUT).await;
    assert!(matches!(unknown, Err(ManageError::UnknownNode(_))), "{unknown:?}");
    let mut config = other[0].config(founders);
    config.learner = true;
    let learner = Cluster::start(config).await.unwrap();
    let refused = nodes[0].transfer_leader(Some(learner.node_id()), TIMEOUT).await;
    assert!(
        matches!(&refused, Err(ManageError::Refused(why)) if why.contains("is a learner")),
        "{refused:?}"
    );
    learner.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_keeps_leading_after_a_failed_transfer() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_stable_leader(&fixtures).await;
    let leads = nodes.remove(wait_for_leader(&nodes).await);
    let gone = nodes.remove(0);
    let gone_id = gone.node_id();
    gone.shutdown().await;
    let refused = leads.transfer_leader(Some(gone_id), Duration::from_secs(2)).await;
    assert!(matches!(refused, Err(ManageError::NotDone(_))), "{refused:?}");
    assert_eq!(leads.status().leader, Some(leads.node_id()));
    register(&leads, "a").await;
    // Without a target, the leader picks the follower that is running.
    assert_eq!(leads.transfer_leader(None, TIMEOUT).await, Ok(nodes[0].node_id()));
    register(&leads, "b").await;
    leads.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_is_notified_and_cannot_rejoin_with_its_id() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_stable_leader(&fixtures).await;
    let out = nodes.remove((wait_for_leader(&nodes).await + 1) % 3);
    let (id, fixture) = (out.node_id(), fixture_of(&fixtures, &out));
    register(&out, "a").await;
    assert_eq!(out.remove_member(id, TIMEOUT).await, Ok(id));
    eventually("the node learns of its removal", || out.is_removed().then_some(())).await;
    assert!(has_instance(&out, "a"), "the node serves its last known state");
    eventually("two voters are left", || (voter_ids(&nodes[0]).len() == 2).then_some(())).await;
    assert!(nodes[0].status().members.iter().all(|member| member.id != id));
    let again = nodes[0].remove_member(id, TIMEOUT).await;
    assert!(
        matches!(&again, Err(ManageError::UnknownNode(why)) if why.contains("no longer a member")),
        "{again:?}"
    );
    register(&nodes[0], "b").await;
    out.shutdown().await;

    // Restarted with its old disk, the node gets no heartbeats, queries its peers and learns that it was
    // removed.
    let term = nodes[0].status().term;
    let back = fixture.start(&fixtures).await.unwrap();
    eventually("the restarted node learns of its removal", || back.is_removed().then_some(())).await;
    assert!(!has_instance(&back, "b"));
    assert_eq!(nodes[0].status().term, term, "the removed node causes no election");
    back.shutdown().await;
    // With a wiped disk, the node joins under a new id.
    fixture.wipe_data_dir();
    let back = fixture.start(&fixtures).await.unwrap();
    assert_eq!(back.node_id(), 4);
    eventually("the new node is a voter", || voter_ids(&nodes[0]).contains(&4).then_some(())).await;
    back.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_with_a_wiped_disk_replaces_its_old_membership() {
    let fixtures = node_fixtures(2);
    let nodes = start_all(&fixtures[..1]).await;
    for id in 2..5 {
        let config = ClusterConfig { learner: true, ..fixtures[1].config(&fixtures[..1]) };
        let learner = Cluster::start(config).await.unwrap();
        let members = || nodes[0].status().members.iter().map(|member| member.id).collect::<Vec<_>>();
        eventually("the new node is the only learner", || (members() == [1, id]).then_some(())).await;
        assert_eq!(nodes[0].read(|state| state.members().count()), 2);
        learner.shutdown().await;
        fixtures[1].wipe_data_dir();
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_after_the_leader_removes_itself() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let old = nodes.remove(wait_for_leader(&nodes).await);
    let id = old.node_id();
    assert_eq!(old.remove_member(id, TIMEOUT).await, Ok(id));
    eventually("the node learns of its removal", || old.is_removed().then_some(())).await;
    let begun = Instant::now();
    register(&nodes[0], "a").await;
    println!("the first write after it took {:?}", begun.elapsed());
    eventually("the old leader is no longer a voter", || (!voter_ids(&nodes[0]).contains(&id)).then_some(()))
        .await;
    old.shutdown().await;
    register(&nodes[1], "b").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_would_lose_the_quorum_is_refused() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_stable_leader(&fixtures).await;
    let leads = nodes.remove(wait_for_leader(&nodes).await);
    let dead = nodes.remove(0);
    let (dead_id, living) = (dead.node_id(), nodes.remove(0));
    dead.shutdown().await;
    let refused = leads.remove_member(living.node_id(), TIMEOUT).await;
    assert!(
        matches!(&refused, Err(ManageError::Refused(why)) if why.contains(&format!("node {dead_id}"))),
        "{refused:?}"
    );
    assert_eq!(voter_ids(&leads).len(), 3);
    // The dead node can be removed through a follower, and then that follower, but never the last voter.
    assert_eq!(living.remove_member(dead_id, TIMEOUT).await, Ok(dead_id));
    assert_eq!(leads.remove_member(living.node_id(), TIMEOUT).await, Ok(living.node_id()));
    let last = leads.remove_member(leads.node_id(), TIMEOUT).await;
    assert!(matches!(&last, Err(ManageError::Refused(why)) if why.contains("last voter")), "{last:?}");
    let unknown = leads.remove_member(77, TIMEOUT).await;
    assert!(matches!(unknown, Err(ManageError::UnknownNode(_))), "{unknown:?}");
    register(&leads, "a").await;
    living.shutdown().await;
    leads.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_stopped_before_storing_its_id_can_be_added_again() {
    let fixtures = node_fixtures(2);
    let (nodes, joining) = (start_all(&fixtures[..1]).await, &fixtures[1]);
    let mut disk_without_id = None;
    for _ in 0..2 {
        let config = config_without_peers(joining, true);
        let mut waits_for = config.waits_for.subscribe();
        let invited = async {
            waits_for.wait_for(|reason| reason.contains("cluster add")).await.unwrap();
            disk_without_id.get_or_insert_with(|| DiskCopy::from_fixture(joining));
            add_member_with_retries(&nodes[0], &joining.address, true).await
        };
        let (learner, id) = tokio::join!(tokio::time::timeout(TIMEOUT, Cluster::start(config)), invited);
        let learner = learner.expect("the node is invited").unwrap();
        assert_eq!((learner.node_id(), id), (2, 2));
        learner.shutdown().await;
        disk_without_id.as_ref().unwrap().restore(joining);
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_node_becomes_a_voter_after_catching_up() {
    let all = node_fixtures(5);
    let (founders, others) = all.split_at(3);
    let nodes = start_with_stable_leader(founders).await;
    let follower = &nodes[(wait_for_leader(&nodes).await + 1) % 3];
    register(follower, "a").await;

    let nobody = follower.add_member(&others[0].address, false, TIMEOUT).await;
    assert!(matches!(&nobody, Err(ManageError::Refused(why)) if why.contains("start it")), "{nobody:?}");
    let starting = Cluster::start(config_without_peers(&others[0], false));
    let invited = async { add_member_with_retries(follower, &others[0].address, false).await };
    let (fourth, id) = tokio::join!(starting, invited);
    let fourth = fourth.unwrap();
    assert_eq!((fourth.node_id(), id), (4, 4));
    eventually("the new node is a voter", || voter_ids(follower).contains(&4).then_some(())).await;
    eventually("the new node has the state", || has_instance(&fourth, "a").then_some(())).await;
    assert_eq!(
        follower.add_member(&others[0].address, false, TIMEOUT).await,
        Ok(4),
        "the node is already a member"
    );

    let starting = Cluster::start(config_without_peers(&others[1], true));
    let invited = async {
        let other_role = wait_for_add_member_refusal(follower, &others[1].address).await;
        assert!(other_role.contains("cluster.role"), "{other_role}");
        add_member_with_retries(follower, &others[1].address, true).await
    };
    let (fifth, id) = tokio::join!(starting, invited);
    let fifth = fifth.unwrap();
    assert_eq!((fifth.node_id(), id), (5, 5));
    assert_eq!(voter_ids(follower), [1, 2, 3, 4]);
    // A learner can be promoted later.
    assert_eq!(follower.promote_member(5, TIMEOUT).await, Ok(5));
    assert_eq!(voter_ids(follower), [1, 2, 3, 4, 5]);
    fifth.shutdown().await;
    fourth.shutdown().await;
    shutdown_all(nodes).await;
}

/// Adds a member, retrying until its server has started.
async fn add_member_with_retries(node: &Cluster, address: &str, learner: bool) -> u64 {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.add_member(address, learner, TIMEOUT).await {
            Ok(id) => return id,
            Err(error) if Instant::now() > deadline => panic!("{error}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

async fn wait_for_add_member_refusal(node: &Cluster, address: &str) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.add_member(address, false, TIMEOUT).await {
            Err(ManageError::Refused(why)) if !why.contains("does not respond") => return why,
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_that_still_runs_does_not_block_a_join() {
    // Sort the nodes by address, which is the order in which a joining node contacts them, so that the
    // removed node responds last.
    let mut all = node_fixtures(4);
    all.sort_by(|left, right| left.address.cmp(&right.address));
    let (joining, founders) = all.split_first().expect("there are four nodes");
    let nodes = start_all(founders).await;
    let [one, other, removed] = &nodes[..] else { panic!("expected three nodes") };
    wait_for_leader(&nodes).await;
    make_leader(one, one.node_id()).await;
    one.remove_member(removed.node_id(), TIMEOUT).await.unwrap();
    eventually("the node learns of its removal", || removed.is_removed().then_some(())).await;
    // Change the leader, so that the removed node's information about the leader is stale.
    make_leader(one, other.node_id()).await;
    let joined = tokio::time::timeout(TIMEOUT, joining.start(&all)).await;
    let joined = joined.expect("the node joins in time").unwrap();
    eventually("the new node is a voter", || voter_ids(other).contains(&joined.node_id()).then_some(()))
        .await;
    joined.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_does_not_answer_is_not_promoted() {
    let all = node_fixtures(4);
    let (founders, other) = all.split_at(3);
    let nodes = start_with_stable_leader(founders).await;
    wait_for_leader(&nodes).await;
    let mut config = other[0].config(founders);
    config.learner = true;
    let learner = Cluster::start(config).await.unwrap();
    let id = learner.node_id();
    learner.shutdown().await;
    let refused = nodes[0].promote_member(id, TIMEOUT).await;
    assert!(matches!(&refused, Err(ManageError::Refused(why)) if why.contains("respond")), "{refused:?}");
    assert_eq!(nodes[0].remove_member(id, TIMEOUT).await, Ok(id), "a dead learner can be removed");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_serves_all_requests_and_never_leads() {
    let all = node_fixtures(4);
    let (founders, other) = all.split_at(3);
    let mut nodes = start_all(founders).await;
    wait_for_leader(&nodes).await;
    let mut config = other[0].config(founders);
    config.learner = true;
    let learner = Cluster::start(config).await.unwrap();
    register(&learner, "a").await;
    learner.linearizable(TIMEOUT).await.unwrap();
    assert!(has_instance(&learner, "a"));
    let leads = learner.transfer_leader(None, TIMEOUT).await.unwrap();
    assert_ne!(leads, learner.node_id());
    // One remaining voter and a learner are no quorum, and the learner must not become the leader.
    nodes.remove(0).shutdown().await;
    nodes.remove(0).shutdown().await;
    // Wait until the loss of the quorum has been noticed.
    while nodes[0].linearizable(Duration::from_millis(300)).await.is_ok() {}
    let until = Instant::now() + Duration::from_secs(1);
    while Instant::now() < until {
        assert_ne!(learner.status().leader, Some(learner.node_id()));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(has_instance(&learner, "a"));
    let write = learner.propose(Command::Deregister { id: "a".into() }, Duration::from_millis(300)).await;
    assert!(write.is_err(), "{write:?}");
    learner.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_temporary_node_that_disappears_is_removed_and_another_learner_is_not() {
    let all = node_fixtures(3);
    let mut config = all[0].config(&all[..1]);
    config.timers.silence = Duration::from_secs(2);
    let leader = Cluster::start(config).await.unwrap();
    for (fixture, temporary) in all[1..].iter().zip([false, true]) {
        let config = ClusterConfig { learner: true, temporary, ..fixture.config(&all[..1]) };
        let learner = Cluster::start(config).await.unwrap();
        if temporary {
            let refused = leader.promote_member(learner.node_id(), TIMEOUT).await;
            assert!(
                matches!(&refused, Err(ManageError::Refused(why)) if why.contains("temporary")),
                "{refused:?}"
            );
            assert_eq!(leader.status().members.len(), 3);
        }
        learner.shutdown().await;
    }
    let names = || leader.status().members.iter().map(|member| member.name.clone()).collect::<Vec<_>>();
    eventually("the temporary node is removed", || (names().len() == 2).then_some(())).await;
    assert_eq!(names(), [all[0].name.clone(), all[1].name.clone()]);
    leader.shutdown().await;
}
