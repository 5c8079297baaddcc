//! Instances expire once, at one index on every node, and never early.

use std::time::{Duration, Instant};

use gogate_cluster::{
    Changes, Cluster, ProposeError,
    state::{ChangeKind, Command, Heartbeat, Outcome, Registration},
};

use crate::harness::{
    TIMEOUT, eventually, has, leader, places, register_as, registration, shutdown_all, start_all,
};

const TTL: Duration = Duration::from_secs(4);

/// The index and the time of the expiry that comes next.
async fn expired(changes: &mut Changes) -> (u64, Instant) {
    loop {
        let next = tokio::time::timeout(TIMEOUT, changes.next()).await.expect("it expires");
        for change in next.expect("the node runs").iter() {
            if matches!(change.kind, ChangeKind::Expired(_)) {
                return (change.index, Instant::now());
            }
        }
    }
}

async fn register_mortal(node: &Cluster) -> Heartbeat {
    register_for(node, TTL).await
}

async fn register_for(node: &Cluster, ttl: Duration) -> Heartbeat {
    let mut registration = registration("mortal");
    registration.ttl_ms = u64::try_from(ttl.as_millis()).unwrap();
    let instance = register_as(node, registration).await;
    Heartbeat { id: instance.id.clone(), epoch: instance.epoch, age_ms: 0 }
}

/// The places of those that are not there, once the leader was sure in time, on a busy machine.
async fn unknown(node: &Cluster, heartbeats: &[Heartbeat]) -> Vec<usize> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.forward_heartbeats(heartbeats.to_vec()).await {
            Ok(unknown) => return unknown,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_instance_expires_once_everywhere_and_not_early() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let leads = leader(&nodes).await;
    let silent = Registration { ttl_ms: 3_600_000, ..registration("silent") };
    register_as(&nodes[leads], silent).await;
    let log_clock = |node: &Cluster| node.read(|state| state.expires_in_ms("silent"));
    let heartbeat = register_mortal(&nodes[(leads + 1) % 3]).await;
    let (begun, mut last_heartbeat, mut leader_is_there) = (Instant::now(), Instant::now(), true);
    // Through a follower, past its first life, and past the life of a leader.
    while begun.elapsed() < TTL * 5 / 4 {
        if leader_is_there && begun.elapsed() > TTL / 2 {
            nodes.remove(leads).shutdown().await;
            leader_is_there = false;
        }
        let before = log_clock(&nodes[0]);
        eventually("a tick passes", || (log_clock(&nodes[0]) != before).then_some(())).await;
        let sent = Instant::now();
        assert_eq!(unknown(&nodes[0], std::slice::from_ref(&heartbeat)).await, [0; 0], "it lives");
        last_heartbeat = sent;
    }
    assert!(has(&nodes[0], "mortal"), "it was heard from");
    let mut changes: Vec<_> = nodes.iter().map(Cluster::changes).collect();
    let mut seen = Vec::new();
    for changes in &mut changes {
        seen.push(expired(changes).await);
    }
    assert_eq!(seen[0].0, seen[1].0, "at one index");
    let lived = seen.iter().map(|(_, at)| at.duration_since(last_heartbeat)).min().unwrap();
    assert!(lived >= TTL, "{lived:?}");
    eventually("it is gone", || (!has(&nodes[0], "mortal")).then_some(())).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_heartbeats_than_one_entry_holds_stop_no_tick() {
    let places = places(1);
    let node = places[0].start(&places).await.unwrap();
    let mortal = register_mortal(&node).await;
    let mut changes = node.changes();
    // Above what one write may hold; nobody knows these ids, and a heartbeat of theirs renews nothing.
    let stranger = |at| Heartbeat { id: format!("{at:0>250}").into(), epoch: 1, age_ms: 0 };
    let mut heartbeats: Vec<_> = (0..20_000).map(stranger).collect();
    // The last of them all, in the last of the ticks.
    heartbeats.push(mortal);
    let heard = Instant::now();
    unknown(&node, &heartbeats).await;
    let lived = expired(&mut changes).await.1.duration_since(heard);
    assert!(lived >= TTL, "{lived:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_beat_is_taken_of_the_life_that_is_there_only() {
    let places = places(3);
    let nodes = start_all(&places).await;
    let leads = leader(&nodes).await;
    let mortal = register_for(&nodes[(leads + 1) % 3], Duration::from_secs(60)).await;
    let another = Heartbeat { id: "another".into(), ..mortal.clone() };
    let before = Heartbeat { epoch: mortal.epoch - 1, ..mortal.clone() };
    for node in [leads, (leads + 1) % 3] {
        let heartbeats = [mortal.clone(), another.clone(), before.clone(), mortal.clone()];
        assert_eq!(unknown(&nodes[node], &heartbeats).await, [1, 2]);
    }
    let gone = nodes[leads].propose(Command::Deregister { id: mortal.id.clone() }, TIMEOUT).await;
    assert!(matches!(gone, Ok(Outcome::Deregistered { .. })), "{gone:?}");
    // Whatever this node has heard of it.
    assert_eq!(unknown(&nodes[(leads + 2) % 3], &[mortal]).await, [0]);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_nobody_follows_takes_no_beat() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let alone = nodes.remove(leader(&nodes).await);
    let mortal = register_for(&alone, Duration::from_secs(60)).await;
    shutdown_all(nodes).await;
    // At first it does not know: it leads by its own account, and has the instance.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match alone.forward_heartbeats(vec![mortal.clone()]).await {
            Ok(unknown) => panic!("it was taken but for {unknown:?}"),
            // It knows, so nothing is left open.
            Err(ProposeError::NotDone { .. }) => break,
            Err(ProposeError::Unknown { .. }) => assert!(Instant::now() < deadline, "it never knew"),
        }
    }
    alone.shutdown().await;
}

/// How much longer the mortal one lives on than the silent one, as a node knows it.
fn ahead_ms(node: &Cluster) -> u64 {
    let (mortal, silent) = node.read(|state| (state.expires_in_ms("mortal"), state.expires_in_ms("silent")));
    mortal.zip(silent).map_or(0, |(mortal, silent)| mortal.saturating_sub(silent))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_beat_that_was_taken_outlives_the_leader_wherever_it_arrived() {
    const LIFE: Duration = Duration::from_secs(60);
    const SPENT_MS: u64 = 1_500;
    for arrives in 0..2 {
        let places = places(3);
        let mut nodes = start_all(&places).await;
        let leads = leader(&nodes).await;
        let heartbeat = register_for(&nodes[leads], LIFE).await;
        let silent = Registration { ttl_ms: 60_000, ..registration("silent") };
        register_as(&nodes[leads], silent).await;
        eventually("some of its life is over everywhere", || {
            let over = |node: &Cluster| {
                node.read(|state| state.expires_in_ms("silent")).is_some_and(|left| left <= 60_000 - SPENT_MS)
            };
            nodes.iter().all(over).then_some(())
        })
        .await;
        // At the leader, or at another node; before the next tick, but for one time in a hundred.
        assert_eq!(unknown(&nodes[(leads + arrives) % 3], &[heartbeat]).await, [0; 0]);
        nodes.remove(leads).shutdown().await;
        eventually("the next leader knows of it", || {
            nodes.iter().all(|node| ahead_ms(node) > SPENT_MS / 2).then_some(())
        })
        .await;
        shutdown_all(nodes).await;
    }
}
