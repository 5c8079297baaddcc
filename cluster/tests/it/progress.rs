//! A majority that can communicate makes progress, and a node that cannot write reports it.

use std::{net::TcpListener, time::Duration};

use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use gogate_cluster::{
    Cluster, ClusterConfig,
    state::{Command, PART_BYTES},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    task::JoinSet,
    time::Instant,
};

use crate::harness::{
    BlockableProxy, NodeFixture, TIMEOUT, eventually, has_instance, node_fixtures, register, registration,
    shutdown_all, start_all, wait_for_leader,
};

/// Starts nodes that are reached only through `addresses`.
async fn start_with_advertised_addresses(fixtures: &[NodeFixture], addresses: &[String]) -> Vec<Cluster> {
    let start = |(fixture, address): (&NodeFixture, &String)| {
        let config = fixture.config(fixtures);
        Cluster::start(ClusterConfig { advertise: address.clone(), peers: addresses.to_vec(), ..config })
    };
    let nodes = try_join_all(fixtures.iter().zip(addresses).map(start)).await.unwrap();
    register(&nodes[0], "first").await;
    nodes
}

async fn start_behind_proxies(fixtures: &[NodeFixture]) -> (Vec<Cluster>, Vec<BlockableProxy>) {
    let mut gates = Vec::new();
    for fixture in fixtures {
        gates.push(BlockableProxy::in_front_of(fixture.address.clone()).await);
    }
    let addresses: Vec<_> = gates.iter().map(|gate| gate.address.clone()).collect();
    (start_with_advertised_addresses(fixtures, &addresses).await, gates)
}

/// Forwards connections to `target`, and delays the bytes of each direction by `delay`.
async fn delaying_proxy(listener: TcpListener, target: String, delay: Duration) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        let Ok(far) = tokio::net::TcpStream::connect(&target).await else { continue };
        let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
        connections.spawn(copy_delayed(from_near, to_far, delay));
        connections.spawn(copy_delayed(from_far, to_near, delay));
    }
}

async fn copy_delayed(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, delay: Duration) {
    let (sender, mut in_flight) = mpsc::channel(256);
    let read = async move {
        let mut chunk = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut chunk).await {
            if sender.send((Instant::now() + delay, chunk[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((arrival, chunk)) = in_flight.recv().await {
            tokio::time::sleep_until(arrival).await;
            if to.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(read, write);
}

/// Starts nodes with round trips of 300 ms between them. Also returns the tasks of the links.
async fn start_far_apart(fixtures: &[NodeFixture]) -> (Vec<Cluster>, JoinSet<()>) {
    let (mut links, mut addresses) = (JoinSet::new(), Vec::new());
    for fixture in fixtures {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        links.spawn(delaying_proxy(listener, fixture.address.clone(), Duration::from_millis(150)));
    }
    (start_with_advertised_addresses(fixtures, &addresses).await, links)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_nodes_agree_on_the_owner_of_a_small_budget() {
    let fixtures = node_fixtures(3);
    let (nodes, _links) = start_far_apart(&fixtures).await;
    // Each node admits another number of requests, which identifies the node.
    (0..).zip(&nodes).for_each(|(index, node)| node.admit_with(move |_, _| Some(index)));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let owners = join_all(nodes.iter().map(|node| node.ask_owner("small", 3))).await;
        if owners.iter().all(|owner| owner.is_some() && *owner == owners[0]) {
            break;
        }
        assert!(Instant::now() < deadline, "{owners:?}");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_round_trips_of_300_ms_writes_reads_and_fails_over() {
    let fixtures = node_fixtures(3);
    let (mut nodes, _links) = start_far_apart(&fixtures).await;
    nodes.remove(wait_for_leader(&nodes).await).shutdown().await;
    register(&nodes[0], "after").await;
    nodes[1].linearizable(TIMEOUT).await.unwrap();
    assert!(has_instance(&nodes[1], "first") && has_instance(&nodes[1], "after"));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_the_leader_cannot_reach_learns_from_its_peers_that_it_is_behind() {
    let fixtures = node_fixtures(3);
    let (nodes, gates) = start_behind_proxies(&fixtures).await;
    let follower = (wait_for_leader(&nodes).await + 1) % 3;
    gates[follower].block_traffic();
    eventually("the follower is behind", || nodes[follower].behind()).await;
    gates[follower].unblock_traffic();
    eventually("the follower has caught up", || nodes[follower].behind().is_none().then_some(())).await;
    shutdown_all(nodes).await;
}

/// The runtime has one thread, so that all commands are queued in order before the first one is sent.
#[tokio::test]
async fn a_small_write_overtakes_bulk_data_on_the_leader_and_on_a_follower() {
    const CHUNKS: u32 = 12;
    let fixtures = node_fixtures(2);
    let nodes = start_all(&fixtures).await;
    for (upload, node) in (0..).zip(&nodes) {
        register(node, "first").await;
        let chunks =
            (0..CHUNKS).map(|part| Command::StorePart { upload, part, bytes: vec![0; PART_BYTES].into() });
        let writes = chunks.chain([Command::Register(registration("small"))]).map(async |command| {
            let is_small = matches!(command, Command::Register(_));
            node.propose(command, TIMEOUT).await.map(|_| is_small).unwrap()
        });
        let finished: Vec<bool> = writes.collect::<FuturesUnordered<_>>().collect().await;
        assert!(finished.iter().position(|is_small| *is_small) < Some(3), "{finished:?}");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_steps_down_and_reports_that_writes_are_impossible() {
    let fixtures = node_fixtures(3);
    let (nodes, gates) = start_behind_proxies(&fixtures).await;
    let old = &nodes[wait_for_leader(&nodes).await];
    gates.iter().for_each(BlockableProxy::block_traffic);
    eventually("no node leads, and all report it", || {
        nodes.iter().all(|node| !node.metrics().is_leader && node.write_problem().is_some()).then_some(())
    })
    .await;
    gates.iter().for_each(BlockableProxy::unblock_traffic);
    register(old, "after").await;
    eventually("writes are possible again", || old.write_problem().is_none().then_some(())).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_write_although_a_firewall_blocks_calls_to_the_leader() {
    let fixtures = node_fixtures(3);
    let (nodes, gates) = start_behind_proxies(&fixtures).await;
    let blocked = wait_for_leader(&nodes).await;
    gates[blocked].block_traffic();
    for follower in (0..3).filter(|node| *node != blocked) {
        // Retry with a short timeout, because a write that is forwarded to the blocked leader hangs until it
        // times out.
        let deadline = Instant::now() + TIMEOUT;
        let write = || Command::Register(registration(&format!("at-{follower}")));
        while let Err(error) = nodes[follower].propose(write(), Duration::from_secs(2)).await {
            assert!(Instant::now() < deadline, "no write succeeds: {error}");
        }
    }
    gates[blocked].unblock_traffic();
    shutdown_all(nodes).await;
}
