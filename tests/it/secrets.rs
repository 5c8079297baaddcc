//! The cluster's secrets: who can read them, and with which files.

use std::{net::TcpListener, path::Path, sync::Arc, time::Duration};

use gogate::control::secrets::{self, KeyFiles, KeySource, SecretError, Secrets};
use gogate_cluster::{Backup, Cluster, ClusterConfig, Timers, state::FORMAT};
use tempfile::TempDir;
use tokio::{task::JoinHandle, time::Instant};

use crate::harness::free_address;

const PATIENCE: Duration = Duration::from_secs(60);

const KEY: &str = "0123456789abcdef0123456789abcdef";

const CLEAR: &[u8] = b"what no disk may have";

/// The control plane's part with secrets, on a node of this process.
struct Node {
    cluster: Cluster,
    secrets: Secrets,
    files: Arc<KeyFiles>,
    keeper: JoinHandle<()>,
}

/// Where nodes live.
struct Places {
    folder: TempDir,
    peers: Vec<String>,
    format: u8,
    start_over: bool,
}

type Files<'a> = &'a [(KeySource, &'a str)];

// === impl Places, Node ===

impl Places {
    fn new(count: usize) -> Self {
        let peers = (0..count).map(|_| free_address().to_string()).collect();
        Self { folder: TempDir::new().unwrap(), peers, format: FORMAT, start_over: false }
    }

    async fn start(&self, place: usize, files: Files<'_>) -> Node {
        let data_dir = self.folder.path().join(place.to_string());
        let keys = Arc::new(KeyFiles::new(&data_dir));
        for (source, text) in files {
            keys.replace(*source, text).unwrap();
        }
        let listener = until("the port is free", || TcpListener::bind(&self.peers[place]).ok()).await;
        let config = ClusterConfig {
            name: format!("n{place}"),
            data_dir,
            cluster_name: "test".to_owned(),
            expect: self.peers.len(),
            peers: self.peers.clone(),
            learner: false,
            temporary: false,
            listener: Some(listener),
            strangers: 16,
            advertise: self.peers[place].clone(),
            admin: String::new(),
            secret: None,
            tls: None,
            build: "test".to_owned(),
            format: self.format,
            timers: Timers::default(),
            waits_for: tokio::sync::watch::Sender::default(),
        };
        let cluster = Cluster::start(config).await.unwrap();
        let secrets = Secrets::new(cluster.clone(), keys.clone());
        let keeper = tokio::spawn(secrets::keep(secrets.clone(), self.start_over));
        Node { cluster, secrets, files: keys, keeper }
    }

    async fn start_all(&self, files: Files<'_>) -> Vec<Node> {
        futures_util::future::join_all((0..self.peers.len()).map(|place| self.start(place, files))).await
    }
}

impl Node {
    /// Whatever the load of the machine does to the leader.
    async fn put(&self, name: &str, clear: &[u8]) -> u64 {
        again(|| self.secrets.put(name, clear, None)).await
    }

    async fn reads(&self, name: &str, clear: &[u8]) {
        until("it reads the secret", || self.secrets.get(name).filter(|(_, bytes)| bytes == clear)).await;
    }

    async fn is_locked(&self) -> String {
        until("it has no key", || self.secrets.problem().filter(|problem| problem.contains("old_key_file")))
            .await
    }

    /// Until each of so many nodes has so many wraps.
    async fn has_wraps(&self, nodes: usize, each: usize) {
        let counts = || {
            self.cluster.read(|state| {
                state.sealed().holders().values().map(|holder| holder.wraps.len()).collect::<Vec<_>>()
            })
        };
        until("the key is wrapped", || (counts() == vec![each; nodes]).then_some(())).await;
    }

    async fn restore(&self, backup: &[u8]) {
        let mut backup = Backup::decode(backup).unwrap();
        let sealed = backup.sealed.take().unwrap();
        backup.sealed = Some(again(|| self.secrets.adopt(sealed.clone())).await);
        again(|| self.cluster.restore(backup.clone(), true, PATIENCE)).await;
    }

    async fn stop(self) {
        self.keeper.abort();
        self.cluster.shutdown().await;
    }
}

async fn stop_all(nodes: Vec<Node>) {
    futures_util::future::join_all(nodes.into_iter().map(Node::stop)).await;
}

async fn until<T>(condition: &str, mut look: impl FnMut() -> Option<T>) -> T {
    again(|| std::future::ready(look().ok_or(condition))).await
}

async fn again<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < deadline, "not in time: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The name and the bytes of every file below a folder.
pub fn files_below(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let of = |path: &Path| match path.is_dir() {
        true => files_below(path),
        false => vec![(path.display().to_string(), std::fs::read(path).unwrap())],
    };
    std::fs::read_dir(folder).unwrap().flat_map(|entry| of(&entry.unwrap().path())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reads_what_one_has_stored_and_of_two_changes_one_counts() {
    let places = Places::new(3);
    let nodes = places.start_all(&[(KeySource::Peers, "between-us")]).await;
    // Each would make the cluster's first key.
    let (first, ..) =
        tokio::join!(nodes[0].put("a/0", CLEAR), nodes[1].put("a/1", b"1"), nodes[2].put("b", b"2"));
    for node in &nodes {
        for (name, clear) in [("a/0", CLEAR), ("a/1", b"1"), ("b", b"2")] {
            node.reads(name, clear).await;
        }
    }
    let names: Vec<_> = nodes[2].secrets.names("a/").into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["a/0", "a/1"]);
    let mut changes = nodes[2].secrets.changes();
    let second = nodes[1].put("a/0", b"later").await;
    changes.changed().await.unwrap();
    let late = again(|| async {
        match nodes[0].secrets.put("a/0", b"late", Some(first)).await {
            Err(error @ (SecretError::NotDone(_) | SecretError::Unknown(_))) => Err(error),
            decided => Ok(decided),
        }
    });
    assert_eq!(late.await, Err(SecretError::Conflict { current: second }));
    again(|| nodes[0].secrets.remove("a/0", None)).await;
    assert_eq!(nodes[0].secrets.get("a/0"), None);
    nodes[0].cluster.snapshot_all(PATIENCE).await;
    stop_all(nodes).await;
    for (name, bytes) in files_below(places.folder.path()) {
        assert!(memchr::memmem::find(&bytes, CLEAR).is_none(), "{name}");
        assert!(!name.ends_with("secrets.key"), "a node with a secret makes none");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_rotation_the_new_secret_opens_and_the_old_one_does_not() {
    let places = Places::new(3);
    let nodes = places.start_all(&[(KeySource::Peers, "old")]).await;
    nodes[0].put("a", CLEAR).await;
    for (text, wraps) in [("old", 1), ("old\nnew", 2), ("new\nold", 2), ("new", 1)] {
        nodes.iter().for_each(|node| node.files.replace(KeySource::Peers, text).unwrap());
        for node in &nodes {
            node.has_wraps(3, wraps).await;
        }
    }
    for node in &nodes {
        node.cluster.keep_applied().await;
    }
    stop_all(nodes).await;
    // Alone, from its disk.
    let node = places.start(0, &[(KeySource::Peers, "new")]).await;
    assert_eq!(node.secrets.get("a").unwrap().1, CLEAR);
    node.stop().await;
    let node = places.start(1, &[(KeySource::Peers, "old")]).await;
    node.is_locked().await;
    assert!(node.secrets.get("a").is_none() && node.secrets.revision("a").is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_shared_secret_get_the_key_from_each_other() {
    let places = Places::new(3);
    let mut nodes = places.start_all(&[]).await;
    nodes[0].put("a", CLEAR).await;
    nodes[2].has_wraps(3, 1).await;
    nodes.remove(0).stop().await;
    std::fs::remove_file(places.folder.path().join("0/secrets.key")).unwrap();
    nodes.push(places.start(0, &[]).await);
    for node in &nodes {
        node.reads("a", CLEAR).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_keeps_its_secrets_when_it_gets_other_keys() {
    let places = Places::new(1);
    let node = places.start(0, &[]).await;
    node.put("a", CLEAR).await;
    node.stop().await;
    let steps: [Files<'_>; 3] = [
        &[(KeySource::Peers, "peers\nmore")],
        &[(KeySource::Peers, "peers"), (KeySource::KeyFile, KEY)],
        &[(KeySource::Old, KEY), (KeySource::Peers, "other\nmore")],
    ];
    for (files, wraps) in steps.into_iter().zip([2, 1, 2]) {
        let node = places.start(0, files).await;
        node.reads("a", CLEAR).await;
        node.has_wraps(1, wraps).await;
        node.cluster.keep_applied().await;
        node.stop().await;
    }
    // Neither its own key, which is still there, nor the one that was replaced.
    let node = places.start(0, &[(KeySource::KeyFile, KEY)]).await;
    node.is_locked().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_whose_key_is_lost_are_deleted_only_if_that_costs_nothing_or_the_operator_says_so() {
    let mut places = Places::new(1);
    let node = places.start(0, &[(KeySource::Peers, "first")]).await;
    again(|| node.secrets.put_transient("transient", CLEAR, None)).await;
    assert_eq!(node.cluster.backup(0).sealed, None);
    node.stop().await;

    let node = places.start(0, &[(KeySource::Peers, "second")]).await;
    node.put("a", CLEAR).await;
    assert_eq!(node.secrets.revision("transient"), None);
    node.stop().await;

    let node = places.start(0, &[(KeySource::Peers, "third")]).await;
    let problem = node.is_locked().await;
    assert_eq!(node.secrets.put("b", b"", None).await, Err(SecretError::NotDone(problem)));
    assert!(node.secrets.revision("a").is_some());
    node.stop().await;

    places.start_over = true;
    let node = places.start(0, &[(KeySource::Peers, "third")]).await;
    node.put("b", CLEAR).await;
    assert_eq!(node.secrets.revision("a"), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_opens_in_another_cluster_that_is_given_its_key() {
    let (old_places, new_places) = (Places::new(1), Places::new(1));
    let (old, new) = tokio::join!(
        old_places.start(0, &[(KeySource::Peers, "old")]),
        new_places.start(0, &[(KeySource::Peers, "new")])
    );
    for number in 0..20 {
        old.put(&format!("a/{number}"), CLEAR).await;
    }
    new.put("own", b"stays").await;
    let backup = old.cluster.backup(0);
    assert!(memchr::memmem::find(&backup.encode(), CLEAR).is_none());
    let refused = new.secrets.adopt(backup.sealed.clone().unwrap()).await.unwrap_err().to_string();
    assert!(refused.contains("secrets.old_key_file") && refused.contains("--without-secrets"), "{refused}");
    new.files.replace(KeySource::Old, "old").unwrap();
    new.restore(&backup.encode()).await;
    old.put("a/0", b"renewed").await;
    again(|| old.secrets.remove("a/1", None)).await;
    old.restore(&backup.encode()).await;
    old.reads("a/1", CLEAR).await;
    assert_eq!(old.secrets.get("a/0").unwrap().1, "renewed", "a cluster's own backup has nothing newer");
    stop_all(vec![old, new]).await;
    let new = new_places.start(0, &[(KeySource::Peers, "new")]).await;
    new.reads("a/19", CLEAR).await;
    new.reads("own", b"stays").await;
    assert_eq!(new.secrets.names("a/").len(), 20);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_an_older_format_says_what_to_do() {
    let places = Places { format: 5, ..Places::new(1) };
    let node = places.start(0, &[]).await;
    until("the format has risen", || (node.cluster.status().format == 5).then_some(())).await;
    assert!(node.secrets.problem().unwrap().contains("gogate cluster upgrade --finish"));
    node.stop().await;
}

#[test]
fn a_key_file_with_a_line_that_anybody_could_guess_is_refused() {
    let files = KeyFiles::new(TempDir::new().unwrap().path());
    for line in ["short", "-----BEGIN OPENSSH PRIVATE KEY-----", &"#".repeat(40)] {
        let refused = files.replace(KeySource::KeyFile, &format!("{line}\n{KEY}\n")).unwrap_err();
        assert!(refused.contains("openssl rand"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_start_over_while_another_one_has_the_key() {
    let mut places = Places::new(3);
    let mut nodes = places.start_all(&[(KeySource::Peers, "right")]).await;
    nodes[0].put("a", CLEAR).await;
    nodes.remove(2).stop().await;
    places.start_over = true;
    nodes.push(places.start(2, &[(KeySource::Peers, "wrong")]).await);
    let is_answered = |state: &gogate_cluster::state::State| {
        state.sealed().holders().values().any(|holder| holder.grant.is_some()).then_some(())
    };
    until("it has asked who has the key", || nodes[2].cluster.read(is_answered)).await;
    // Longer than the node takes to act on the response.
    assert!(nodes[2].secrets.put("b", b"", None).await.is_err());
    nodes[0].reads("a", CLEAR).await;
    stop_all(nodes).await;
}
