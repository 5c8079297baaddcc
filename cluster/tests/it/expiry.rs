//! Instances expire once, at one index on every node, and never early.

use std::time::{Duration, Instant};

use gogate_cluster::{
    Changes, Cluster, ProposeError,
    state::{ChangeKind, Command, Heartbeat, Outcome, Registration},
};

use crate::harness::{
    TIMEOUT, eventually, has_instance, node_fixtures, register_with_retries, registration, shutdown_all,
    start_all, wait_for_leader,
};

const TTL: Duration = Duration::from_secs(4);

/// Waits for the next expiry, and returns its change index and its time.
async fn wait_for_expiry(changes: &mut Changes) -> (u64, Instant) {
    loop {
        let next = tokio::time::timeout(TIMEOUT, changes.next()).await.expect("the instance expires");
        for change in next.expect("the node runs").iter() {
            if matches!(change.kind, ChangeKind::Expired(_)) {
                return (change.index, Instant::now());
            }
        }
    }
}

async fn register_expiring(node: &Cluster) -> Heartbeat {
    register_with_ttl(node, TTL).await
}

async fn register_with_ttl(node: &Cluster, ttl: Duration) -> Heartbeat {
    let mut registration = registration("mortal");
    registration.ttl_ms = u64::try_from(ttl.as_millis()).unwrap();
    let instance = register_with_retries(node, registration).await;
    Heartbeat { id: instance.id.clone(), epoch: instance.epoch, age_ms: 0 }
}

/// Sends heartbeats and returns the indexes of those for unknown instances. It retries, because a busy
/// machine can cause timeouts.
async fn send_heartbeats(node: &Cluster, heartbeats: &[Heartbeat]) -> Vec<usize> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.forward_heartbeats(heartbeats.to_vec()).await {
            Ok(rejected) => return rejected,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_without_heartbeats_expires_at_one_index_and_never_early() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let leads = wait_for_leader(&nodes).await;
    let silent = Registration { ttl_ms: 3_600_000, ..registration("silent") };
    register_with_retries(&nodes[leads], silent).await;
    let log_clock = |node: &Cluster| node.read(|state| state.expires_in_ms("silent"));
    let heartbeat = register_expiring(&nodes[(leads + 1) % 3]).await;
    let (begun, mut last_heartbeat, mut leader_is_there) = (Instant::now(), Instant::now(), true);
    // Send heartbeats for longer than one TTL, and across a leader failure.
    while begun.elapsed() < TTL * 5 / 4 {
        if leader_is_there && begun.elapsed() > TTL / 2 {
            nodes.remove(leads).shutdown().await;
            leader_is_there = false;
        }
        let before = log_clock(&nodes[0]);
        eventually("a tick passes", || (log_clock(&nodes[0]) != before).then_some(())).await;
        let sent = Instant::now();
        assert_eq!(
            send_heartbeats(&nodes[0], std::slice::from_ref(&heartbeat)).await,
            [0; 0],
            "the instance is registered"
        );
        last_heartbeat = sent;
    }
    assert!(has_instance(&nodes[0], "mortal"), "the heartbeats renewed the instance");
    let mut changes: Vec<_> = nodes.iter().map(Cluster::changes).collect();
    let mut seen = Vec::new();
    for changes in &mut changes {
        seen.push(wait_for_expiry(changes).await);
    }
    assert_eq!(seen[0].0, seen[1].0, "both nodes report the same index");
    let lived = seen.iter().map(|(_, at)| at.duration_since(last_heartbeat)).min().unwrap();
    assert!(lived >= TTL, "{lived:?}");
    eventually("the instance is removed", || (!has_instance(&nodes[0], "mortal")).then_some(())).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticks_continue_with_more_heartbeats_than_fit_in_one_entry() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let ttl = TTL + Duration::from_secs(2);
    let mortal = register_with_ttl(&node, ttl).await;
    let mut changes = node.changes();
    // These heartbeats exceed the size limit of one write. Their ids are unknown, so they renew nothing.
    let unregistered = |at| Heartbeat { id: format!("{at:0>250}").into(), epoch: 1, age_ms: 0 };
    let mut heartbeats: Vec<_> = (0..20_000).map(unregistered).collect();
    // Put the valid heartbeat last, so that it ends up in the last log entry when the batch is split.
    heartbeats.push(mortal);
    // Wait until two seconds of the TTL have passed, so that losing the heartbeat would make the instance
    // expire measurably early.
    let remaining = || node.read(|state| state.expires_in_ms("mortal")).map(Duration::from_millis);
    eventually("the registration ages", || remaining().filter(|left| *left <= TTL)).await;
    let sent_at = Instant::now();
    send_heartbeats(&node, &heartbeats).await;
    let lived = wait_for_expiry(&mut changes).await.1.duration_since(sent_at);
    assert!(lived >= ttl, "{lived:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_is_accepted_only_for_the_current_registration() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    let leads = wait_for_leader(&nodes).await;
    let mortal = register_with_ttl(&nodes[(leads + 1) % 3], Duration::from_secs(60)).await;
    let another = Heartbeat { id: "another".into(), ..mortal.clone() };
    let before = Heartbeat { epoch: mortal.epoch - 1, ..mortal.clone() };
    for node in [leads, (leads + 1) % 3] {
        let heartbeats = [mortal.clone(), another.clone(), before.clone(), mortal.clone()];
        assert_eq!(send_heartbeats(&nodes[node], &heartbeats).await, [1, 2]);
    }
    let gone = nodes[leads].propose(Command::Deregister { id: mortal.id.clone() }, TIMEOUT).await;
    assert!(matches!(gone, Ok(Outcome::Deregistered { .. })), "{gone:?}");
    // The heartbeat is rejected even if this follower has not applied the deregistration yet.
    assert_eq!(send_heartbeats(&nodes[(leads + 2) % 3], &[mortal]).await, [0]);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_accepts_no_heartbeat() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let alone = nodes.remove(wait_for_leader(&nodes).await);
    let mortal = register_with_ttl(&alone, Duration::from_secs(60)).await;
    shutdown_all(nodes).await;
    // Keep sending heartbeats. None may be accepted, even while the isolated node still believes that it is
    // the leader.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match alone.forward_heartbeats(vec![mortal.clone()]).await {
            Ok(rejected) => panic!("heartbeat accepted without a quorum; unknown instances: {rejected:?}"),
            // The node has noticed the lost quorum, so the failure is definite.
            Err(ProposeError::NotDone { .. }) => break,
            Err(ProposeError::Unknown { .. }) => {
                assert!(Instant::now() < deadline, "the leader never noticed the lost quorum");
            }
        }
    }
    alone.shutdown().await;
}

/// Returns how much later the instance `mortal` expires than the instance `silent`, according to `node`.
fn expiry_difference_ms(node: &Cluster) -> u64 {
    let (mortal, silent) = node.read(|state| (state.expires_in_ms("mortal"), state.expires_in_ms("silent")));
    mortal.zip(silent).map_or(0, |(mortal, silent)| mortal.saturating_sub(silent))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_accepted_heartbeat_survives_a_leader_failure() {
    const LONG_TTL: Duration = Duration::from_secs(60);
    const ELAPSED_TTL_MS: u64 = 1_500;
    for arrives in 0..2 {
        let fixtures = node_fixtures(3);
        let mut nodes = start_all(&fixtures).await;
        let leads = wait_for_leader(&nodes).await;
        let heartbeat = register_with_ttl(&nodes[leads], LONG_TTL).await;
        let silent = Registration { ttl_ms: 60_000, ..registration("silent") };
        register_with_retries(&nodes[leads], silent).await;
        eventually("part of the TTL has elapsed on every node", || {
            let over = |node: &Cluster| {
                node.read(|state| state.expires_in_ms("silent"))
                    .is_some_and(|left| left <= 60_000 - ELAPSED_TTL_MS)
            };
            nodes.iter().all(over).then_some(())
        })
        .await;
        // Send the heartbeat to the leader or to a follower, and stop the leader at once, almost always
        // before it has written the heartbeat to the log.
        assert_eq!(send_heartbeats(&nodes[(leads + arrives) % 3], &[heartbeat]).await, [0; 0]);
        nodes.remove(leads).shutdown().await;
        eventually("the new leader applies the heartbeat", || {
            nodes.iter().all(|node| expiry_difference_ms(node) > ELAPSED_TTL_MS / 2).then_some(())
        })
        .await;
        shutdown_all(nodes).await;
    }
}
