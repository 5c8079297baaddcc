//! Three nodes: forming, forwarding, failing over, coming back.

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
    Gate, Place, STRANGERS, TIMEOUT, eventually, has, leader, places, register, register_as, registration,
    shutdown_all, start_all, start_steady,
};

fn voters(node: &Cluster) -> Vec<u64> {
    node.status().members.iter().filter(|member| member.voter).map(|member| member.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_at_once_they_form_one_cluster() {
    let places = places(3);
    let nodes = start_all(&places).await;
    leader(&nodes).await;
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
        assert!((0..3).all(|at| has(node, &format!("i{at}"))));
        assert_eq!(voters(node), [1, 2, 3]);
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_any_order_they_wait_for_the_last() {
    for late in 0..3 {
        let places = places(3);
        let early = places.iter().enumerate().filter(|(at, _)| *at != late);
        let mut early: Vec<_> = early.map(|(_, place)| Box::pin(place.start(&places))).collect();
        let waiting = futures_util::future::select_all(&mut early);
        let too_early = tokio::time::timeout(Duration::from_millis(300), waiting).await;
        assert!(too_early.is_err(), "nothing forms without node {late}");
        let (last, first) = tokio::join!(places[late].start(&places), futures_util::future::join_all(early));
        let mut nodes: Vec<_> = first.into_iter().map(Result::unwrap).collect();
        nodes.push(last.unwrap());
        let uuid = nodes[0].status().cluster_uuid;
        assert!(nodes.iter().all(|node| node.status().cluster_uuid == uuid));
        register(&nodes[0], "a").await;
        shutdown_all(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_when_the_leader_stops() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    for round in 0..5 {
        let stopped = leader(&nodes).await;
        let name = places.iter().position(|place| {
            nodes[stopped]
                .status()
                .members
                .iter()
                .any(|member| member.id == nodes[stopped].node_id() && member.name == place.name)
        });
        let old = nodes.remove(stopped);
        old.shutdown().await;
        register(&nodes[0], &format!("i{round}")).await;
        let back = places[name.unwrap()].start(&places).await.unwrap();
        eventually("the stopped node has what it missed", || has(&back, &format!("i{round}")).then_some(()))
            .await;
        nodes.push(back);
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_a_key_is_done_though_its_leader_stops_over_it() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let stopped = leader(&nodes).await;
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
        eventually("writes are under way", || has(&nodes[0], "31-9").then_some(())).await;
        old.shutdown().await;
        register(&nodes[0], "after").await;
        done.store(true, Ordering::SeqCst);
    };
    tokio::join!(futures_util::future::join_all(writers), stop);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_the_stop_of_all() {
    let places = places(3);
    let nodes = start_all(&places).await;
    for at in 0..20 {
        register(&nodes[at % 3], &format!("i{at}")).await;
    }
    shutdown_all(nodes).await;
    let nodes = start_all(&places).await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    assert!((0..20).all(|at| has(&nodes[2], &format!("i{at}"))));
    register(&nodes[1], "after").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_starts_and_shows_what_it_last_knew() {
    let places = places(3);
    let nodes = start_all(&places).await;
    register(&nodes[0], "a").await;
    nodes[1].linearizable(TIMEOUT).await.unwrap();
    shutdown_all(nodes).await;
    let alone = places[1].start(&places).await.unwrap();
    assert!(has(&alone, "a"));
    let read = alone.linearizable(Duration::from_millis(200)).await;
    assert!(read.is_err(), "nobody confirms it");
    let write = alone.propose(Command::Deregister { id: "a".into() }, Duration::from_millis(200)).await;
    assert!(write.is_err(), "{write:?}");
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_hears_no_leader_names_none() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    let leader = leader(&nodes).await;
    let last = nodes.remove((leader + 1) % 3);
    shutdown_all(nodes).await;
    eventually("the dead leader is named no more", || last.status().leader.is_none().then_some(())).await;
    last.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_comes_back_as_another() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    register(&nodes[0], "a").await;
    let wiped = nodes.remove(1);
    let old_id = wiped.node_id();
    wiped.shutdown().await;
    places[1].wipe();
    let back = places[1].start(&places).await.unwrap();
    assert_eq!(back.node_id(), 4);
    eventually("the new one votes in the place of the old one", || {
        let voters = voters(&nodes[0]);
        (voters.len() == 3 && voters.contains(&4) && !voters.contains(&old_id)).then_some(())
    })
    .await;
    assert!(nodes[0].status().members.iter().all(|member| member.id != old_id));
    eventually("it holds the state", || has(&back, "a").then_some(())).await;
    register(&back, "b").await;
    // It counts: with it and one other there is a majority.
    nodes.remove(0).shutdown().await;
    register(&back, "c").await;
    back.shutdown().await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_joins_and_a_living_name_is_refused() {
    let all = places(5);
    let (founders, others) = all.split_at(3);
    let nodes = start_all(founders).await;
    leader(&nodes).await;
    let mut learner = others[0].config(founders);
    learner.learner = true;
    let learner = Cluster::start(learner).await.unwrap();
    register(&learner, "a").await;
    eventually("it follows", || has(&learner, "a").then_some(())).await;
    assert_eq!(voters(&nodes[0]), [1, 2, 3]);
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
async fn strangers_are_refused_and_told_why() {
    let all = places(5);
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
async fn a_stranger_is_refused_before_its_message_and_does_not_stay() {
    let places = places(1);
    let nodes = start_all(&places).await;
    let mut stream = TcpStream::connect(&places[0].address).await.unwrap();
    // HTTP/2 by hand: settings, and the head of a call whose message does not come.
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

    let mut said = Vec::new();
    let closed = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut said)).await;
    assert!(closed.is_ok(), "it may stay");
    let mut kinds = Vec::new();
    let mut left = &said[..];
    while let [high, middle, low, kind, rest @ ..] = left {
        kinds.push(*kind);
        let length = usize::from(*high) << 16 | usize::from(*middle) << 8 | usize::from(*low);
        left = rest.get(5 + length..).unwrap_or_default();
    }
    assert!(kinds.contains(&1), "there is no response: {kinds:?}");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stranger_that_is_there_for_longest_makes_room() {
    let places = places(1);
    let nodes = start_all(&places).await;
    let mut silent = Vec::new();
    for _ in 0..=STRANGERS {
        silent.push(TcpStream::connect(&places[0].address).await.unwrap());
    }
    let (first, others) = silent.split_first_mut().unwrap();
    // Whichever way it is closed.
    let _ = tokio::time::timeout(TIMEOUT, first.read_to_end(&mut Vec::new())).await.unwrap();
    for other in others {
        assert!(other.read_to_end(&mut Vec::new()).now_or_never().is_none(), "one is enough");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_on_an_isolated_leader_is_unknown_in_time() {
    let places = places(3);
    let mut nodes = start_steady(&places).await;
    let alone = leader(&nodes).await;
    let registration = Registration { ttl_ms: 60_000, ..registration("a") };
    register_as(&nodes[0], registration).await;
    let alone = nodes.remove(alone);
    // The leader's own tick must not be what is on its way when the others go: the next one is a second off.
    let lives_ms = || alone.read(|state| state.expires_in_ms("a"));
    for _ in 0..2 {
        let before = lives_ms();
        eventually("a tick passes", || (lives_ms() != before).then_some(())).await;
    }
    // Writes are on their way then, so that some were taken into the log.
    let writes = async {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let begun = Instant::now();
            let write = || alone.propose(Command::Deregister { id: "b".into() }, Duration::from_millis(400));
            let replies = futures_util::future::join_all((0..50).map(|_| write())).await;
            assert!(begun.elapsed() < TIMEOUT, "they end at their deadline: {:?}", begun.elapsed());
            if replies.iter().any(|reply| matches!(reply, Err(ProposeError::Unknown { .. }))) {
                break;
            }
            assert!(Instant::now() < deadline, "{replies:?}");
        }
    };
    futures_util::future::join(shutdown_all(nodes), writes).await;
    eventually("it knows that nobody hears it", || alone.status().leader.is_none().then_some(())).await;
    // On a busy machine the caller's own timeout may come first, which is "unknown".
    for tries in 1.. {
        match alone.propose(Command::Deregister { id: "a".into() }, Duration::from_millis(400)).await {
            Err(ProposeError::NotDone { .. }) => break,
            reply => assert!(tries < 5 && matches!(reply, Err(ProposeError::Unknown { .. })), "{reply:?}"),
        }
    }
    alone.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_cut_off_does_not_depose_the_leader() {
    const ROUNDS: u64 = 6;
    let places = places(3);
    let mut gates = Vec::new();
    for place in &places {
        gates.push(Gate::before(place.address.clone()).await);
    }
    let addresses: Vec<_> = gates.iter().map(|gate| gate.address.clone()).collect();
    let started = places.iter().zip(&addresses).map(|(place, address)| {
        let mut config = place.config(&places);
        config.peers.clone_from(&addresses);
        config.advertise.clone_from(address);
        // Longer than a pause of a busy machine, after which a vote is granted with good reason.
        let (ms, timers) = (Duration::from_millis, &mut config.timers);
        (timers.election_min, timers.election_max) = (ms(1_400), ms(1_500));
        (timers.campaign_min, timers.campaign_max) = (ms(1_500), ms(1_600));
        Cluster::start(config)
    });
    let nodes: Vec<_> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    let leads = leader(&nodes).await;
    register(&nodes[leads], "a").await;
    let term = nodes[leads].status().term;
    for round in 0..ROUNDS {
        let cut = (leads + 1 + usize::try_from(round % 2).unwrap()) % 3;
        gates[cut].shut();
        // By then it has asked for votes.
        eventually("it hears no leader", || nodes[cut].status().leader.is_none().then_some(())).await;
        register(&nodes[leads], &format!("i{round}")).await;
        gates[cut].open();
        eventually("it has what it missed", || has(&nodes[cut], &format!("i{round}")).then_some(())).await;
        assert_eq!(leader(&nodes).await, leads, "round {round}");
        assert!(nodes.iter().all(|node| node.status().term == term), "round {round}");
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_stays_one_whatever_its_file_says_later() {
    let places = places(2);
    let (first, second) = (&places[..1], &places[1]);
    let voter = places[0].start(first).await.unwrap();
    let config = |learner| {
        let mut config = second.config(&places);
        config.expect = 1;
        config.learner = learner;
        config
    };
    let learner = Cluster::start(config(true)).await.unwrap();
    register(&learner, "a").await;
    learner.shutdown().await;
    let learner = Cluster::start(config(false)).await.unwrap();
    register(&learner, "b").await;
    // It would have asked for a vote by now, every 200 ms, and been given one.
    let asked = Instant::now() + Duration::from_secs(1);
    while Instant::now() < asked {
        assert_eq!(voters(&voter), [1]);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    shutdown_all(vec![learner, voter]).await;
}

/// Passes connections on to `target`, at about 25 Mbit/s in that direction.
async fn narrow_way(listener: tokio::net::TcpListener, target: String) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let Ok(mut far) = TcpStream::connect(&target).await else { continue };
        connections.spawn(async move {
            let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
            let there = async {
                let mut piece = vec![0; 32 << 10];
                while let length @ 1.. = from_near.read(&mut piece).await? {
                    to_far.write_all(&piece[..length]).await?;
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
    let (places, mut ways) = (places(3), tokio::task::JoinSet::new());
    let mut addresses = Vec::new();
    for place in &places {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());
        ways.spawn(narrow_way(listener, place.address.clone()));
    }
    let start = |(place, address): (&Place, &String)| {
        Cluster::start(ClusterConfig {
            advertise: address.clone(),
            peers: addresses.clone(),
            ..place.config(&places)
        })
    };
    let nodes = futures_util::future::try_join_all(places.iter().zip(&addresses).map(start)).await.unwrap();
    for id in ["a", "b", "c"] {
        let large = Registration { tags: vec!["x".repeat(500 << 10)], ..registration(id) };
        let mut is_written = false;
        // A busy machine may elect another leader.
        for _ in 0..3 {
            let leader = &nodes[leader(&nodes).await];
            is_written =
                is_written || leader.propose(Command::Register(large.clone()), TIMEOUT).await.is_ok();
        }
        assert!(is_written, "{id}");
        eventually("all have it", || nodes.iter().all(|node| has(node, id)).then_some(())).await;
    }
    shutdown_all(nodes).await;
}
