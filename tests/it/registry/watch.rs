//! Tests that watches and blocking queries deliver each change once and in order, at any node.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate::control::watch::{Form, Notification, Watcher, Watches};
use gogate_cluster::{
    Cluster, ClusterConfig, Timers,
    state::{Command, FORMAT, Outcome, Registration, State},
};

use crate::harness::{Connection, Event, Events, TestCluster, call, eventually, get, has_metric, json};

/// How long a change may take to be seen, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn instance_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9))
}

/// Registers `id` and returns the index of the change.
fn register(cluster: &TestCluster, node: usize, id: &str, name: &str) -> u64 {
    let body = format!(r#"{{"id":"{id}","name":"{name}","address":"{}","ttl":"0s"}}"#, instance_address());
    cluster.write_once(node, "POST", "/v1/services", &body, &[200, 201])["index"].as_u64().unwrap()
}

fn deregister(admin: SocketAddr, id: &str) {
    assert_eq!(json(admin, "DELETE", &format!("/v1/services/{id}"), "").0, 204);
}

fn instance_ids(event: &Event) -> BTreeSet<&str> {
    let instances = event.data["instances"].as_array().unwrap();
    instances.iter().map(|instance| instance["id"].as_str().unwrap()).collect()
}

fn to_owned_pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(name, id)| ((*name).to_owned(), (*id).to_owned())).collect()
}

#[test]
fn a_watcher_begins_with_a_snapshot_and_sees_every_kind_of_change() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let first = register(&cluster, 0, "a", "api");
    let mut events = Events::open(admin, "/v1/watch");
    let snapshot = events.expect();
    assert_eq!((snapshot.name.as_str(), snapshot.id), ("snapshot", Some(first)));
    assert_eq!(instance_ids(&snapshot), BTreeSet::from(["a"]));
    assert_eq!((&snapshot.data["index"], &snapshot.data["config_version"]), (&first.into(), &0.into()));
    assert_eq!(snapshot.data["instances"][0]["address"], instance_address().to_string());

    let body = r#"{"id":"b","name":"api","address":"h:1","ttl":"4s","tags":["x"],"metadata":{"zone":"1"}}"#;
    let (_, response) = json(admin, "POST", "/v1/services", body);
    let registered = events.expect();
    assert_eq!(registered.name, "registered");
    assert_eq!(registered.data, response, "an event shows the instance as the response does");
    assert_eq!(registered.id, response["index"].as_u64());
    register(&cluster, 0, "a", "api");
    deregister(admin, "a");
    assert_eq!(events.take(3), to_owned_pairs(&[("updated", "a"), ("deregistered", "a"), ("expired", "b")]));
    cluster.apply(0, "routes: []\n");
    let config = events.expect();
    assert_eq!((config.name.as_str(), &config.data["version"]), ("config", &1.into()));
    assert_eq!(config.id, config.data["index"].as_u64());
}

#[test]
fn service_watch_filters_events_and_reports_a_moved_instance_as_deregistered() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let mut api = Events::open(admin, "/v1/watch?name=api");
    let mut web = Events::open(admin, "/v1/watch?name=web&since=0");
    assert_eq!(instance_ids(&api.expect()).len(), 0);
    register(&cluster, 0, "a", "api");
    register(&cluster, 0, "o", "other");
    register(&cluster, 0, "a", "web");
    register(&cluster, 0, "b", "api");
    assert_eq!(
        api.take(3),
        to_owned_pairs(&[("registered", "a"), ("deregistered", "a"), ("registered", "b")])
    );
    assert_eq!(web.take(1), to_owned_pairs(&[("registered", "a")]));
}

#[test]
fn every_node_delivers_changes_once_in_order_and_watches_resume_elsewhere() {
    const CHANGE_COUNT: usize = 300;
    let mut cluster = TestCluster::start(3);
    let mut watches: Vec<Events> =
        (0..3).map(|node| Events::open(cluster.admin(node), "/v1/watch?since=0")).collect();
    let mut expected = Vec::new();
    for number in 0..CHANGE_COUNT {
        expected.push(register(&cluster, number % 3, &format!("i{}", number % 50), "api"));
    }
    let seen = |events: &mut Events, count: usize| -> Vec<u64> {
        (0..count).map(|_| events.expect().id.unwrap()).collect()
    };
    for events in &mut watches {
        assert_eq!(seen(events, CHANGE_COUNT), expected);
    }
    let half = expected[CHANGE_COUNT / 2];
    for node in 0..3 {
        let mut since = Events::open(cluster.admin(node), &format!("/v1/watch?since={half}"));
        // A reconnecting browser sends the original URL together with `Last-Event-ID`.
        let mut last = Events::open_after(cluster.admin(node), "/v1/watch?since=0", Some(half));
        assert_eq!(seen(&mut since, CHANGE_COUNT / 2 - 1), expected[CHANGE_COUNT / 2 + 1..]);
        assert_eq!(seen(&mut last, CHANGE_COUNT / 2 - 1), expected[CHANGE_COUNT / 2 + 1..]);
    }
    // A node that has not applied the requested index yet waits for it.
    let newest = register(&cluster, 0, "last", "api");
    let mut ahead = Events::open(cluster.admin(2), &format!("/v1/watch?since={newest}"));
    let next = register(&cluster, 1, "next", "api");
    assert_eq!(seen(&mut ahead, 1), [next]);
    // An index that this cluster never issued yields a new snapshot.
    let mut foreign = Events::open(cluster.admin(1), "/v1/watch?since=1000000");
    assert_eq!(foreign.expect().name, "snapshot");

    // A stopping node sends an `end` event, and the watch resumes at another node.
    let leader = cluster.leader();
    cluster.stop(leader);
    let stopped = &mut watches[leader];
    assert_eq!(seen(stopped, 2), [newest, next]);
    let end = stopped.expect();
    assert_eq!((end.name.as_str(), end.id), ("end", None));
    assert_eq!(end.data["status"], 503, "{end:?}");
    assert_eq!(stopped.next().unwrap(), None);
    let other = (leader + 1) % 3;
    let meanwhile = register(&cluster, other, "meanwhile", "api");
    let mut moved = Events::open_after(cluster.admin(other), "/v1/watch", Some(next));
    assert_eq!(seen(&mut moved, 1), [meanwhile]);
}

#[test]
fn slow_watcher_is_disconnected_with_410_without_affecting_others() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let mut quick = Events::open(admin, "/v1/watch?since=0");
    let metadata: Vec<String> =
        (0..64).map(|number| format!(r#""key{number}":"{}""#, "x".repeat(250))).collect();
    let metadata = metadata.join(",");
    let tags: Vec<String> = (0..64).map(|number| format!(r#""{number}{}""#, "x".repeat(250))).collect();
    let tags = tags.join(",");
    let mut connection = Connection::open(admin).unwrap();
    let (mut slow, mut last) = (None, 0);
    // Produce more events than the node's event buffer and the socket buffers hold. The slow watcher connects
    // as late as possible while the first event is still buffered, because the kernel drops a connection that
    // is not read for a minute.
    for number in 0..600 {
        if number == 200 {
            slow = Some(Events::open_with_small_buffer(admin, "/v1/watch?since=0"));
        }
        let body = format!(
            r#"{{"id":"i{}","name":"api","address":"h:1","ttl":"0s","metadata":{{{metadata}}},"tags":[{tags}]}}"#,
            number % 10
        );
        let response = connection.call("POST", "/v1/services", &[], &body).unwrap();
        assert!(matches!(response.status, 200 | 201), "{}", response.text());
        last = response.json()["index"].as_u64().unwrap();
        assert_eq!(quick.expect().id, Some(last), "one that reads misses nothing");
    }
    let mut slow = slow.unwrap();
    // A cluster without changes has index 1.
    let mut seen = 1;
    let end = loop {
        let event = slow.expect();
        let Some(id) = event.id else { break event };
        assert_eq!(id, seen + 1, "what a slow one sees is in order, too");
        seen = id;
    };
    assert!(seen < last);
    assert_eq!((end.name.as_str(), &end.data["status"]), ("end", &410.into()));
    assert!(end.data["type"].as_str().unwrap().ends_with(":too-slow"), "{end:?}");
    assert_eq!(slow.next().unwrap(), None);
    let mut back = Events::open_after(admin, "/v1/watch", Some(seen));
    let snapshot = back.expect();
    assert_eq!((snapshot.name.as_str(), snapshot.id), ("snapshot", Some(last)));
    let metrics = get(admin, "/metrics").unwrap().text();
    assert!(has_metric(&metrics, "gogate_watchers_cut_total 1"), "{metrics}");
}

#[test]
fn blocking_query_returns_on_a_matching_change_or_timeout() {
    let cluster = TestCluster::start(3);
    let index = register(&cluster, 0, "a", "api");
    let follower = (cluster.leader() + 1) % 3;
    let admin = cluster.admin(follower);
    let query = |filter: &str, index: u64, wait: &str| {
        let path = format!("/v1/services?{filter}&index={index}&wait={wait}");
        let response = get(admin, &path).unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        let index: u64 = response.header("x-gogate-index").unwrap().parse().unwrap();
        (index, response.json().as_array().unwrap().len())
    };
    assert_eq!(query("name=api", 0, "20s"), (index, 1), "an old index returns immediately");

    let began = Instant::now();
    let other = register(&cluster, 0, "o", "other");
    assert_eq!(query("name=api", index, "300ms"), (index, 1), "nothing of it is newer");
    assert!(began.elapsed() >= Duration::from_millis(300));
    assert_eq!(query("name=other", index, "20s"), (other, 1));

    let woken = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| query("name=api&tag=blue", other, "60s"));
        eventually(TIMEOUT, "it waits", || {
            let metrics = get(admin, "/metrics").unwrap().text();
            if has_metric(&metrics, "gogate_watchers 1") { Ok(()) } else { Err("nobody watches".into()) }
        });
        // This instance matches the service but not the tag, so it must not wake the query.
        register(&cluster, 1, "b", "api");
        let body = r#"{"id":"c","name":"api","address":"h:1","ttl":"0s","tags":["blue"]}"#;
        let reply = call(cluster.admin(2), "POST", "/v1/services", &[], body).unwrap();
        let registered = reply.json()["index"].as_u64().unwrap();
        assert_eq!(waiting.join().unwrap(), (registered, 1));
        registered
    });
    // A blocking query returns immediately if its index is ahead of the cluster's, as can happen after a
    // restore from backup.
    let began = Instant::now();
    assert_eq!(query("", woken + 1000, "60s"), (woken, 4));
    assert!(began.elapsed() < TIMEOUT);
}

#[test]
fn disconnected_watchers_are_removed() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let watching = |count: usize| {
        eventually(TIMEOUT, "the watchers are counted", || {
            let metrics = get(admin, "/metrics").unwrap().text();
            let line = metrics.lines().find(|line| line.starts_with("gogate_watchers ")).unwrap_or_default();
            if line == format!("gogate_watchers {count}") { Ok(()) } else { Err(line.to_owned()) }
        });
    };
    let watches: Vec<Events> = (0..20).map(|_| Events::open(admin, "/v1/watch?name=api")).collect();
    watching(20);
    drop(watches);
    watching(0);
}

/// A TCP proxy in front of a node's peer port. While it is closed, traffic stalls without errors, as in a
/// network partition.
struct PartitionProxy {
    address: String,
    open: tokio::sync::watch::Sender<bool>,
}

impl PartitionProxy {
    async fn start_in_front_of(target: SocketAddr) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (open, opened) = tokio::sync::watch::channel(true);
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let mut open = opened.clone();
                tokio::spawn(async move {
                    // A connection that is opened during the partition must fail too. Its call would keep the
                    // leader from purging the log, and would then replicate the log instead of a snapshot.
                    if *open.borrow() {
                        let Ok(mut far) = tokio::net::TcpStream::connect(target).await else { return };
                        tokio::select! {
                            _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
                            _ = open.wait_for(|open| !*open) => {}
                        }
                    }
                    let _ = open.wait_for(|open| *open).await;
                });
            }
        });
        Self { address, open }
    }
}

/// Resynchronizes the watcher from a registry snapshot and returns the snapshot's index. Asserts that no
/// instance is missing, given one instance at `base_index` and one registration per later index.
async fn resync(watcher: &mut Watcher, node: &Cluster, base_index: u64) -> u64 {
    let render = || async { node.read(|state| (state.index(), state.registry().len().to_string().into())) };
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let snapshot = watcher.snapshot(Form::Json, deadline, node.read(State::index), render).await.unwrap();
    let instances = snapshot.index - base_index + 1;
    assert_eq!(snapshot.bytes, instances.to_string().as_bytes());
    snapshot.index
}

/// Returns the next notification, skipping the heartbeats that may occur on a busy machine.
async fn next_change(watcher: &mut Watcher) -> Notification {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match tokio::time::timeout_at(deadline, watcher.next()).await.expect("a notification arrives") {
            Notification::Heartbeat(_) => {}
            notification => return notification,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn installing_a_raft_snapshot_resets_watchers_which_then_resume() {
    const NODES: usize = 3;
    let dir = tempfile::tempdir().unwrap();
    let listeners: Vec<_> = (0..NODES).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let mut gates = Vec::new();
    for listener in &listeners {
        gates.push(PartitionProxy::start_in_front_of(listener.local_addr().unwrap()).await);
    }
    let peers: Vec<String> = gates.iter().map(|gate| gate.address.clone()).collect();
    let started = listeners.into_iter().zip(&peers).zip(1..).map(|((listener, advertise), number)| {
        Cluster::start(ClusterConfig {
            name: format!("n{number}"),
            data_dir: dir.path().join(format!("n{number}")),
            cluster_name: "demo".to_owned(),
            expect: NODES,
            peers: peers.clone(),
            learner: false,
            temporary: false,
            listener: Some(listener),
            unauthenticated_connections_max: 16,
            advertise: advertise.clone(),
            admin: String::new(),
            secret: None,
            tls: None,
            build: "test".to_owned(),
            format: FORMAT,
            timers: Timers { snapshot_entries: Some(40), ..Timers::default() },
            waits_for: tokio::sync::watch::Sender::default(),
        })
    });
    let nodes: Vec<Cluster> =
        futures_util::future::join_all(started).await.into_iter().map(Result::unwrap).collect();
    let register = async |node: &Cluster, id: String| {
        let (name, address) = ("api".into(), "10.0.0.1:9000".to_owned());
        let (metadata, tags) = (std::collections::BTreeMap::new(), Vec::new());
        let instance = Registration { id: id.into(), name, address, ttl_ms: 0, weight: 1, metadata, tags };
        match node.propose(Command::Register(instance), TIMEOUT).await {
            Ok(Outcome::Registered { instance, .. }) => instance.epoch,
            other => panic!("{other:?}"),
        }
    };
    register(&nodes[0], "first".to_owned()).await;
    let leader = nodes[0].status().leader;
    let leads = nodes.iter().position(|node| Some(node.node_id()) == leader).unwrap();
    let away = (leads + 1) % NODES;
    nodes[away].linearizable(TIMEOUT).await.unwrap();

    let changes = nodes[away].changes();
    // At this index the registry has exactly one instance.
    let base_index = nodes[away].read(State::index);
    let watches = Arc::new(Watches::new(base_index));
    let running = tokio::spawn({
        let watches = watches.clone();
        async move { watches.run(changes).await }
    });
    let mut watcher = watches.join(Some("api")).unwrap();
    assert!(watcher.resume(base_index));
    gates[away].open.send_replace(false);
    // Sequential proposals are not batched, so each creates its own log entry.
    for number in 0..150 {
        register(&nodes[leads], format!("i{number}")).await;
    }
    gates[away].open.send_replace(true);

    // A Raft message that was in flight when the partition began may still arrive before the snapshot.
    let mut notification = next_change(&mut watcher).await;
    while matches!(notification, Notification::Events(_)) {
        notification = next_change(&mut watcher).await;
    }
    assert!(matches!(notification, Notification::Reset), "{notification:?}");
    let mut reached = resync(&mut watcher, &nodes[away], base_index).await;
    assert!(reached > 40);
    let last = register(&nodes[leads], "last".to_owned()).await;
    while reached < last {
        let events = match next_change(&mut watcher).await {
            Notification::Events(events) => events,
            // A slow node may receive several Raft snapshots in a row.
            Notification::Reset => {
                reached = resync(&mut watcher, &nodes[away], base_index).await;
                continue;
            }
            notification => panic!("{notification:?}"),
        };
        for event in events {
            assert_eq!(event.index, reached + 1, "each once, and none is left out");
            reached = event.index;
        }
    }
    futures_util::future::join_all(nodes.iter().map(Cluster::shutdown)).await;
    running.await.unwrap();
    assert!(matches!(watcher.next().await, Notification::Stopping));
}

#[test]
fn nine_hundred_watchers_fit_into_1024_open_files() {
    let mut cluster = TestCluster::prepare(1);
    cluster.start_node_with_descriptors(0, 1024);
    cluster.wait_until_ready();
    let admin = cluster.admin(0);
    let mut watchers: Vec<_> = (0..900).map(|_| Events::open(admin, "/v1/watch")).collect();
    assert_eq!(get(admin, "/livez").unwrap().status, 200);
    register(&cluster, 0, "a", "api");
    for events in &mut watchers {
        assert_eq!([events.expect().name, events.expect().name], ["snapshot", "registered"]);
    }
}
