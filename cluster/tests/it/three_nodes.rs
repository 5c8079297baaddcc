//! Tests of bootstrap, forwarding, failover and restarts in a three-node cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use gogate_cluster::{
    Cluster, ClusterConfig, PeerSecret, ProposeError, StartError,
    state::{Command, Registration},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::harness::{
    BlockableProxy, NodeFixture, TIMEOUT, UNAUTHENTICATED_CONNECTIONS_MAX, eventually, has_instance,
    node_fixtures, register, register_with_retries, registration, shutdown_all, start_all,
    start_with_stable_leader, wait_for_leader,
};

fn voter_ids(node: &Cluster) -> Vec<u64> {
    node.status().members.iter().filter(|member| member.voter).map(|member| member.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_started_together_form_one_cluster() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_leader(&nodes).await;
    let mut ids: Vec<_> = nodes.iter().map(Cluster::node_id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [1, 2, 3]);
    let uuid = nodes[0].status().cluster_uuid;
    assert!(nodes.iter().all(|node| node.status().cluster_uuid == uuid));
    for (at, node) in nodes.iter().enumerate() {
        register(node, &format!("i{at}")).await;
    }
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
        assert!((0..3).all(|at| has_instance(node, &format!("i{at}"))));
        assert_eq!(voter_ids(node), [1, 2, 3]);
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_for_the_last_node_in_any_start_order() {
    for late in 0..3 {
        let fixtures = node_fixtures(3);
        let early = fixtures.iter().enumerate().filter(|(at, _)| *at != late);
        let mut early: Vec<_> = early.map(|(_, fixture)| Box::pin(fixture.start(&fixtures))).collect();
        let waiting = futures_util::future::select_all(&mut early);
        let too_early = tokio::time::timeout(Duration::from_millis(300), waiting).await;
        assert!(too_early.is_err(), "nothing forms without node {late}");
        let (last, first) =
            tokio::join!(fixtures[late].start(&fixtures), futures_util::future::join_all(early));
        let mut nodes: Vec<_> = first.into_iter().map(Result::unwrap).collect();
        nodes.push(last.unwrap());
        let uuid = nodes[0].status().cluster_uuid;
        assert!(nodes.iter().all(|node| node.status().cluster_uuid == uuid));
        register(&nodes[0], "a").await;
        shutdown_all(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_when_the_leader_stops() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    for round in 0..5 {
        let stopped = wait_for_leader(&nodes).await;
        let name = fixtures.iter().position(|fixture| {
            nodes[stopped]
                .status()
                .members
                .iter()
                .any(|member| member.id == nodes[stopped].node_id() && member.name == fixture.name)
        });
        let old = nodes.remove(stopped);
        old.shutdown().await;
        register(&nodes[0], &format!("i{round}")).await;
        let back = fixtures[name.unwrap()].start(&fixtures).await.unwrap();
        eventually("the stopped node has what it missed", || {
            has_instance(&back, &format!("i{round}")).then_some(())
        })
        .await;
        nodes.push(back);
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotent_write_succeeds_across_a_leader_shutdown() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let stopped = wait_for_leader(&nodes).await;
    let old = nodes.remove(stopped);
    let done = AtomicBool::new(false);
    let writers = (0..32).map(|writer| {
        let (node, done) = (&nodes[writer % 2], &done);
        async move {
            for number in (0..).take_while(|_| !done.load(Ordering::SeqCst)) {
                let key = format!("{writer}-{number}");
                let command = Box::new(Command::Register(registration(&key)));
                let once = Command::Once { key: key.as_str().into(), fingerprint: [0; 16], command };
                node.propose(once, TIMEOUT).await.unwrap();
            }
        }
    });
    let stop = async {
        eventually("writes are under way", || has_instance(&nodes[0], "31-9").then_some(())).await;
        old.shutdown().await;
        register(&nodes[0], "after").await;
        done.store(true, Ordering::SeqCst);
    };
    tokio::join!(futures_util::future::join_all(writers), stop);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_full_restart() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    for at in 0..20 {
        register(&nodes[at % 3], &format!("i{at}")).await;
    }
    shutdown_all(nodes).await;
    let nodes = start_all(&fixtures).await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    assert!((0..20).all(|at| has_instance(&nodes[2], &format!("i{at}"))));
    register(&nodes[1], "after").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_starts_and_serves_its_last_known_state() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    register(&nodes[0], "a").await;
    nodes[1].linearizable(TIMEOUT).await.unwrap();
    shutdown_all(nodes).await;
    let alone = fixtures[1].start(&fixtures).await.unwrap();
    assert!(has_instance(&alone, "a"));
    let read = alone.linearizable(Duration::from_millis(200)).await;
    assert!(read.is_err(), "a linearizable read needs a quorum");
    let write = alone.propose(Command::Deregister { id: "a".into() }, Duration::from_millis(200)).await;
    assert!(write.is_err(), "{write:?}");
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_heartbeats_reports_no_leader() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    let leader = wait_for_leader(&nodes).await;
    let last = nodes.remove((leader + 1) % 3);
    shutdown_all(nodes).await;
    eventually("the dead leader is named no more", || last.status().leader.is_none().then_some(())).await;
    last.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_rejoins_under_a_new_id() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    register(&nodes[0], "a").await;
    let wiped = nodes.remove(1);
    let old_id = wiped.node_id();
    wiped.shutdown().await;
    fixtures[1].wipe_data_dir();
    let back = fixtures[1].start(&fixtures).await.unwrap();
    assert_eq!(back.node_id(), 4);
    eventually("the new node replaces the old voter", || {
        let voters = voter_ids(&nodes[0]);
        (voters.len() == 3 && voters.contains(&4) && !voters.contains(&old_id)).then_some(())
    })
    .await;
    assert!(nodes[0].status().members.iter().all(|member| member.id != old_id));
    eventually("the new node has the state", || has_instance(&back, "a").then_some(())).await;
    register(&back, "b").await;
    // Stop another node, so that the next write succeeds only if the rejoined node counts towards the
    // majority.
    nodes.remove(0).shutdown().await;
    register(&back, "c").await;
    back.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_joins_but_a_duplicate_name_is_refused() {
    let all = node_fixtures(5);
    let (founders, others) = all.split_at(3);
    let nodes = start_all(founders).await;
    wait_for_leader(&nodes).await;
    let mut learner = others[0].config(founders);
    learner.learner = true;
    let learner = Cluster::start(learner).await.unwrap();
    register(&learner, "a").await;
    eventually("the learner has the write", || has_instance(&learner, "a").then_some(())).await;
    assert_eq!(voter_ids(&nodes[0]), [1, 2, 3]);
    let mut namesake = others[1].config(founders);
    namesake.name = "n2".to_owned();
    match Cluster::start(namesake).await {
        Err(StartError::Bootstrap { problem, .. }) => assert!(problem.contains("is running"), "{problem}"),
        other => panic!("the name is taken: {:?}", other.err()),
    }
    learner.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_wrong_secret_or_cluster_name_is_refused_with_a_reason() {
    let all = node_fixtures(5);
    let (founders, others) = all.split_at(3);
    let nodes = start_all(founders).await;
    let mut config = others[0].config(founders);
    config.secret = Some(Arc::new(PeerSecret::new("a-guess").unwrap()));
    match Cluster::start(config).await {
        Err(StartError::Bootstrap { problem, .. }) => assert!(problem.contains("secret"), "{problem}"),
        other => panic!("its secret is wrong: {:?}", other.err()),
    }
    let mut config = others[1].config(founders);
    config.cluster_name = "other".to_owned();
    match Cluster::start(config).await {
        Err(StartError::Bootstrap { problem, .. }) => assert!(problem.contains("`demo`"), "{problem}"),
        other => panic!("it is of another cluster: {:?}", other.err()),
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unauthenticated_call_is_refused_before_its_body_and_disconnected() {
    let fixtures = node_fixtures(1);
    let nodes = start_all(&fixtures).await;
    let mut stream = TcpStream::connect(&fixtures[0].address).await.unwrap();
    // Send raw HTTP/2 settings and the headers of a gRPC call, but never its body.
    let mut head = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/gogate.v1.Peer/AppendEntries"),
        ("content-type", "application/grpc"),
    ] {
        head.push(0);
        for text in [name, value] {
            head.push(u8::try_from(text.len()).unwrap());
            head.extend(text.as_bytes());
        }
    }
    let mut call = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    call.extend([0, 0, u8::try_from(head.len()).unwrap(), 1, 4, 0, 0, 0, 1]);
    call.extend(head);
    stream.write_all(&call).await.unwrap();

    let mut response = Vec::new();
    let closed = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
    assert!(closed.is_ok(), "the connection was not closed");
    let mut kinds = Vec::new();
    let mut left = &response[..];
    while let [high, middle, low, kind, rest @ ..] = left {
        kinds.push(*kind);
        let length = usize::from(*high) << 16 | usize::from(*middle) << 8 | usize::from(*low);
        left = rest.get(5 + length..).unwrap_or_default();
    }
    assert!(kinds.contains(&1), "there is no response: {kinds:?}");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_oldest_unauthenticated_connection_is_evicted_at_the_limit() {
    let fixtures = node_fixtures(1);
    let nodes = start_all(&fixtures).await;
    let mut silent = Vec::new();
    for _ in 0..=UNAUTHENTICATED_CONNECTIONS_MAX {
        silent.push(TcpStream::connect(&fixtures[0].address).await.unwrap());
    }
    let (first, others) = silent.split_first_mut().unwrap();
    // Accept both a clean close and a reset.
    let _ = tokio::time::timeout(TIMEOUT, first.read_to_end(&mut Vec::new())).await.unwrap();
    for other in others {
        assert!(
            other.read_to_end(&mut Vec::new()).now_or_never().is_none(),
            "only the oldest connection is evicted"
        );
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_on_an_isolated_leader_times_out_with_an_unknown_outcome() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_stable_leader(&fixtures).await;
    let alone = wait_for_leader(&nodes).await;
    let registration = Registration { ttl_ms: 60_000, ..registration("a") };
    register_with_retries(&nodes[0], registration).await;
    let alone = nodes.remove(alone);
    // Wait until the leader has just committed its periodic clock update, so that none is in flight when the
    // followers stop.
    let remaining_ms = || alone.read(|state| state.expires_in_ms("a"));
    for _ in 0..2 {
        let before = remaining_ms();
        eventually("a tick passes", || (remaining_ms() != before).then_some(())).await;
    }
    // Keep writes in flight while the followers stop, so that some reach the leader's log.
    let writes = async {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let begun = Instant::now();
            let write = || alone.propose(Command::Deregister { id: "b".into() }, Duration::from_millis(400));
            let replies = futures_util::future::join_all((0..50).map(|_| write())).await;
            assert!(begun.elapsed() < TIMEOUT, "the writes end at their deadline: {:?}", begun.elapsed());
            if replies.iter().any(|reply| matches!(reply, Err(ProposeError::Unknown { .. }))) {
                break;
            }
            assert!(Instant::now() < deadline, "{replies:?}");
        }
    };
    futures_util::future::join(shutdown_all(nodes), writes).await;
    eventually("the isolated leader steps down", || alone.status().leader.is_none().then_some(())).await;
    // A write without a leader must fail definitely. Allow a few retries, because on a busy machine the
    // timeout may fire first and leave the outcome unknown.
    for tries in 1.. {
        match alone.propose(Command::Deregister { id: "a".into() }, Duration::from_millis(400)).await {
            Err(ProposeError::NotDone { .. }) => break,
            reply => assert!(tries < 5 && matches!(reply, Err(ProposeError::Unknown { .. })), "{reply:?}"),
        }
    }
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_follower_does_not_depose_the_leader() {
    const ROUNDS: u64 = 6;
    let fixtures = node_fixtures(3);
    let mut gates = Vec::new();
    for fixture in &fixtures {
        gates.push(BlockableProxy::in_front_of(fixture.address.clone()).await);
    }
    let addresses: Vec<_> = gates.iter().map(|gate| gate.address.clone()).collect();
    let started = fixtures.iter().zip(&addresses).map(|(fixture, address)| {
        let mut config = fixture.config(&fixtures);
        config.peers.clone_from(&addresses);
        config.advertise.clone_from(address);
        // Use timeouts longer than a pause on a busy machine, which would cause a legitimate election.
        let (ms, timers) = (Duration::from_millis, &mut config.timers);
        (timers.election_min, timers.election_max) = (ms(1_400), ms(1_500));
        (timers.campaign_min, timers.campaign_max) = (ms(1_500), ms(1_600));
        Cluster::start(config)
    });
    let nodes: Vec<_> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    let leads = wait_for_leader(&nodes).await;
    register(&nodes[leads], "a").await;
    let term = nodes[leads].status().term;
    for round in 0..ROUNDS {
        let cut = (leads + 1 + usize::try_from(round % 2).unwrap()) % 3;
        gates[cut].block_traffic();
        // Wait until the partitioned follower reports no leader, by which time it has tried to start an
        // election.
        eventually("the follower reports no leader", || nodes[cut].status().leader.is_none().then_some(()))
            .await;
        register(&nodes[leads], &format!("i{round}")).await;
        gates[cut].unblock_traffic();
        eventually("the follower catches up", || {
            has_instance(&nodes[cut], &format!("i{round}")).then_some(())
        })
        .await;
        assert_eq!(wait_for_leader(&nodes).await, leads, "round {round}");
        assert!(nodes.iter().all(|node| node.status().term == term), "round {round}");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_not_promoted_by_changing_its_configuration() {
    let fixtures = node_fixtures(2);
    let (first, second) = (&fixtures[..1], &fixtures[1]);
    let voter = fixtures[0].start(first).await.unwrap();
    let config = |learner| {
        let mut config = second.config(&fixtures);
        config.expect = 1;
        config.learner = learner;
        config
    };
    let learner = Cluster::start(config(true)).await.unwrap();
    register(&learner, "a").await;
    learner.shutdown().await;
    let learner = Cluster::start(config(false)).await.unwrap();
    register(&learner, "b").await;
    // Watch the voters for one second. That is long enough, because a learner that wants to be promoted
    // requests it every 200 ms.
    let until = Instant::now() + Duration::from_secs(1);
    while Instant::now() < until {
        assert_eq!(voter_ids(&voter), [1]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    shutdown_all(vec![learner, voter]).await;
}

/// Forwards connections to `target`, limited to about 25 Mbit/s towards the target.
async fn throttling_proxy(listener: tokio::net::TcpListener, target: String) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let Ok(mut far) = TcpStream::connect(&target).await else { continue };
        connections.spawn(async move {
            let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
            let there = async {
                let mut chunk = vec![0; 32 << 10];
                while let length @ 1.. = from_near.read(&mut chunk).await? {
                    to_far.write_all(&chunk[..length]).await?;
                    if length > 1 << 10 {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
                std::io::Result::Ok(())
            };
            tokio::select! {
                _ = there => {}
                _ = tokio::io::copy(&mut from_far, &mut to_near) => {}
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_takes_longer_than_a_heartbeat_to_send_is_committed() {
    let (fixtures, mut proxies) = (node_fixtures(3), tokio::task::JoinSet::new());
    let mut addresses = Vec::new();
    for fixture in &fixtures {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        proxies.spawn(throttling_proxy(listener, fixture.address.clone()));
    }
    let start = |(fixture, address): (&NodeFixture, &String)| {
        Cluster::start(ClusterConfig {
            advertise: address.clone(),
            peers: addresses.clone(),
            ..fixture.config(&fixtures)
        })
    };
    let nodes = futures_util::future::try_join_all(fixtures.iter().zip(&addresses).map(start)).await.unwrap();
    for id in ["a", "b", "c"] {
        let large = Registration { tags: vec!["x".repeat(500 << 10)], ..registration(id) };
        let mut is_written = false;
        // Try the write up to three times, because the leader may change on a busy machine.
        for _ in 0..3 {
            let leader = &nodes[wait_for_leader(&nodes).await];
            is_written =
                is_written || leader.propose(Command::Register(large.clone()), TIMEOUT).await.is_ok();
        }
        assert!(is_written, "{id}");
        eventually("all nodes have the write", || {
            nodes.iter().all(|node| has_instance(node, id)).then_some(())
        })
        .await;
    }
    shutdown_all(nodes).await;
}
