//! Tests the cluster's encrypted secrets: replication, key files, key rotation and restore.

use std::{net::TcpListener, path::Path, sync::Arc, time::Duration};

use gogate::control::secrets::{self, KeyFiles, KeySource, SecretError, Secrets};
use gogate_cluster::{Backup, Cluster, ClusterConfig, Timers, state::FORMAT};
use tempfile::TempDir;
use tokio::{task::JoinHandle, time::Instant};

use crate::harness::free_address;

const TIMEOUT: Duration = Duration::from_secs(60);

const KEY: &str = "0123456789abcdef0123456789abcdef";

const PLAINTEXT: &[u8] = b"what no disk may have";

/// An in-process cluster node with only the secrets component of the control plane.
struct Node {
    cluster: Cluster,
    secrets: Secrets,
    files: Arc<KeyFiles>,
    keeper: JoinHandle<()>,
}

/// The data directories, addresses and settings from which test nodes are started.
struct ClusterSetup {
    folder: TempDir,
    peers: Vec<String>,
    format: u8,
    start_over: bool,
}

type KeyFileContents<'a> = &'a [(KeySource, &'a str)];

impl ClusterSetup {
    fn new(count: usize) -> Self {
        let peers = (0..count).map(|_| free_address().to_string()).collect();
        Self { folder: TempDir::new().unwrap(), peers, format: FORMAT, start_over: false }
    }

    async fn start(&self, index: usize, files: KeyFileContents<'_>) -> Node {
        let data_dir = self.folder.path().join(index.to_string());
        let keys = Arc::new(KeyFiles::new(&data_dir));
        for (source, text) in files {
            keys.replace(*source, text).unwrap();
        }
        let listener = poll_until("the port is free", || TcpListener::bind(&self.peers[index]).ok()).await;
        let config = ClusterConfig {
            name: format!("n{index}"),
            data_dir,
            cluster_name: "test".to_owned(),
            expect: self.peers.len(),
            peers: self.peers.clone(),
            learner: false,
            temporary: false,
            listener: Some(listener),
            unauthenticated_connections_max: 16,
            advertise: self.peers[index].clone(),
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

    async fn start_all(&self, files: KeyFileContents<'_>) -> Vec<Node> {
        futures_util::future::join_all((0..self.peers.len()).map(|index| self.start(index, files))).await
    }
}

impl Node {
    /// Stores a secret, retrying because a busy machine may cause leader changes.
    async fn put(&self, name: &str, clear: &[u8]) -> u64 {
        retry(|| self.secrets.put(name, clear, None)).await
    }

    async fn await_secret(&self, name: &str, clear: &[u8]) {
        poll_until("it reads the secret", || self.secrets.get(name).filter(|(_, bytes)| bytes == clear))
            .await;
    }

    async fn await_secrets_locked(&self) -> String {
        poll_until("it has no key", || {
            self.secrets.problem().filter(|problem| problem.contains("old_key_file"))
        })
        .await
    }

    /// Waits until `nodes` nodes have stored encrypted copies of the cluster's encryption key, with `each`
    /// copies per node.
    async fn await_wrapped_key_copies(&self, nodes: usize, each: usize) {
        let counts = || {
            self.cluster.read(|state| {
                state.sealed().holders().values().map(|holder| holder.wraps.len()).collect::<Vec<_>>()
            })
        };
        poll_until("the key is wrapped", || (counts() == vec![each; nodes]).then_some(())).await;
    }

    async fn restore(&self, backup: &[u8]) {
        let mut backup = Backup::decode(backup).unwrap();
        let sealed = backup.sealed.take().unwrap();
        backup.sealed = Some(retry(|| self.secrets.adopt(sealed.clone())).await);
        retry(|| self.cluster.restore(backup.clone(), true, TIMEOUT)).await;
    }

    async fn stop(self) {
        self.keeper.abort();
        self.cluster.shutdown().await;
    }
}

async fn stop_all(nodes: Vec<Node>) {
    futures_util::future::join_all(nodes.into_iter().map(Node::stop)).await;
}

async fn poll_until<T>(condition: &str, mut check: impl FnMut() -> Option<T>) -> T {
    retry(|| std::future::ready(check().ok_or(condition))).await
}

async fn retry<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < deadline, "not in time: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the name and content of every file below a directory.
pub fn files_below(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let of = |path: &Path| match path.is_dir() {
        true => files_below(path),
        false => vec![(path.display().to_string(), std::fs::read(path).unwrap())],
    };
    std::fs::read_dir(folder).unwrap().flat_map(|entry| of(&entry.unwrap().path())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_replicate_encrypted_and_stale_updates_conflict() {
    let setup = ClusterSetup::new(3);
    let nodes = setup.start_all(&[(KeySource::Peers, "between-us")]).await;
    // The three concurrent writes race to create the cluster's first encryption key.
    let (first, ..) =
        tokio::join!(nodes[0].put("a/0", PLAINTEXT), nodes[1].put("a/1", b"1"), nodes[2].put("b", b"2"));
    for node in &nodes {
        for (name, clear) in [("a/0", PLAINTEXT), ("a/1", b"1"), ("b", b"2")] {
            node.await_secret(name, clear).await;
        }
    }
    let names: Vec<_> = nodes[2].secrets.names("a/").into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["a/0", "a/1"]);
    let mut changes = nodes[2].secrets.changes();
    let second = nodes[1].put("a/0", b"later").await;
    changes.changed().await.unwrap();
    let late = retry(|| async {
        match nodes[0].secrets.put("a/0", b"late", Some(first)).await {
            Err(error @ (SecretError::NotDone(_) | SecretError::Unknown(_))) => Err(error),
            decided => Ok(decided),
        }
    });
    assert_eq!(late.await, Err(SecretError::Conflict { current: second }));
    retry(|| nodes[0].secrets.remove("a/0", None)).await;
    assert_eq!(nodes[0].secrets.get("a/0"), None);
    nodes[0].cluster.snapshot_all(TIMEOUT).await;
    stop_all(nodes).await;
    for (name, bytes) in files_below(setup.folder.path()) {
        assert!(memchr::memmem::find(&bytes, PLAINTEXT).is_none(), "{name}");
        assert!(!name.ends_with("secrets.key"), "a node with a secret makes none");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_new_peer_secret_decrypts_after_a_rotation() {
    let setup = ClusterSetup::new(3);
    let nodes = setup.start_all(&[(KeySource::Peers, "old")]).await;
    nodes[0].put("a", PLAINTEXT).await;
    for (text, wraps) in [("old", 1), ("old\nnew", 2), ("new\nold", 2), ("new", 1)] {
        nodes.iter().for_each(|node| node.files.replace(KeySource::Peers, text).unwrap());
        for node in &nodes {
            node.await_wrapped_key_copies(3, wraps).await;
        }
    }
    for node in &nodes {
        node.cluster.keep_applied().await;
    }
    stop_all(nodes).await;
    // A node without a quorum can decrypt the secrets on its own disk.
    let node = setup.start(0, &[(KeySource::Peers, "new")]).await;
    assert_eq!(node.secrets.get("a").unwrap().1, PLAINTEXT);
    node.stop().await;
    let node = setup.start(1, &[(KeySource::Peers, "old")]).await;
    node.await_secrets_locked().await;
    assert!(node.secrets.get("a").is_none() && node.secrets.revision("a").is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_shared_secret_get_the_key_from_each_other() {
    let setup = ClusterSetup::new(3);
    let mut nodes = setup.start_all(&[]).await;
    nodes[0].put("a", PLAINTEXT).await;
    nodes[2].await_wrapped_key_copies(3, 1).await;
    nodes.remove(0).stop().await;
    std::fs::remove_file(setup.folder.path().join("0/secrets.key")).unwrap();
    nodes.push(setup.start(0, &[]).await);
    for node in &nodes {
        node.await_secret("a", PLAINTEXT).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_retains_secrets_across_key_changes() {
    let setup = ClusterSetup::new(1);
    let node = setup.start(0, &[]).await;
    node.put("a", PLAINTEXT).await;
    node.stop().await;
    let steps: [KeyFileContents<'_>; 3] = [
        &[(KeySource::Peers, "peers\nmore")],
        &[(KeySource::Peers, "peers"), (KeySource::KeyFile, KEY)],
        &[(KeySource::Old, KEY), (KeySource::Peers, "other\nmore")],
    ];
    for (files, wraps) in steps.into_iter().zip([2, 1, 2]) {
        let node = setup.start(0, files).await;
        node.await_secret("a", PLAINTEXT).await;
        node.await_wrapped_key_copies(1, wraps).await;
        node.cluster.keep_applied().await;
        node.stop().await;
    }
    // Neither the replaced key nor the node's generated key, which is still on disk, decrypts the secrets
    // now.
    let node = setup.start(0, &[(KeySource::KeyFile, KEY)]).await;
    node.await_secrets_locked().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecryptable_secrets_are_deleted_only_if_transient_or_on_start_over() {
    let mut setup = ClusterSetup::new(1);
    let node = setup.start(0, &[(KeySource::Peers, "first")]).await;
    retry(|| node.secrets.put_transient("transient", PLAINTEXT, None)).await;
    assert_eq!(node.cluster.backup(0).sealed, None);
    node.stop().await;

    let node = setup.start(0, &[(KeySource::Peers, "second")]).await;
    node.put("a", PLAINTEXT).await;
    assert_eq!(node.secrets.revision("transient"), None);
    node.stop().await;

    let node = setup.start(0, &[(KeySource::Peers, "third")]).await;
    let problem = node.await_secrets_locked().await;
    assert_eq!(node.secrets.put("b", b"", None).await, Err(SecretError::NotDone(problem)));
    assert!(node.secrets.revision("a").is_some());
    node.stop().await;

    setup.start_over = true;
    let node = setup.start(0, &[(KeySource::Peers, "third")]).await;
    node.put("b", PLAINTEXT).await;
    assert_eq!(node.secrets.revision("a"), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_restores_secrets_given_the_old_key() {
    let (old_setup, new_setup) = (ClusterSetup::new(1), ClusterSetup::new(1));
    let (old, new) = tokio::join!(
        old_setup.start(0, &[(KeySource::Peers, "old")]),
        new_setup.start(0, &[(KeySource::Peers, "new")])
    );
    for number in 0..20 {
        old.put(&format!("a/{number}"), PLAINTEXT).await;
    }
    new.put("own", b"stays").await;
    let backup = old.cluster.backup(0);
    assert!(memchr::memmem::find(&backup.encode(), PLAINTEXT).is_none());
    let refused = new.secrets.adopt(backup.sealed.clone().unwrap()).await.unwrap_err().to_string();
    assert!(refused.contains("secrets.old_key_file") && refused.contains("--without-secrets"), "{refused}");
    new.files.replace(KeySource::Old, "old").unwrap();
    new.restore(&backup.encode()).await;
    old.put("a/0", b"renewed").await;
    retry(|| old.secrets.remove("a/1", None)).await;
    old.restore(&backup.encode()).await;
    old.await_secret("a/1", PLAINTEXT).await;
    assert_eq!(old.secrets.get("a/0").unwrap().1, "renewed", "a cluster's own backup has nothing newer");
    stop_all(vec![old, new]).await;
    let new = new_setup.start(0, &[(KeySource::Peers, "new")]).await;
    new.await_secret("a/19", PLAINTEXT).await;
    new.await_secret("own", b"stays").await;
    assert_eq!(new.secrets.names("a/").len(), 20);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_cluster_format_reports_that_secrets_need_an_upgrade() {
    let setup = ClusterSetup { format: 5, ..ClusterSetup::new(1) };
    let node = setup.start(0, &[]).await;
    poll_until("the format has risen", || (node.cluster.status().format == 5).then_some(())).await;
    assert!(node.secrets.problem().unwrap().contains("gogate cluster upgrade --finish"));
    node.stop().await;
}

#[test]
fn guessable_key_file_line_is_rejected() {
    let files = KeyFiles::new(TempDir::new().unwrap().path());
    for line in ["short", "-----BEGIN OPENSSH PRIVATE KEY-----", &"#".repeat(40)] {
        let refused = files.replace(KeySource::KeyFile, &format!("{line}\n{KEY}\n")).unwrap_err();
        assert!(refused.contains("openssl rand"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_over_deletes_nothing_while_another_node_has_the_key() {
    let mut setup = ClusterSetup::new(3);
    let mut nodes = setup.start_all(&[(KeySource::Peers, "right")]).await;
    nodes[0].put("a", PLAINTEXT).await;
    nodes.remove(2).stop().await;
    setup.start_over = true;
    nodes.push(setup.start(2, &[(KeySource::Peers, "wrong")]).await);
    let is_answered = |state: &gogate_cluster::state::State| {
        state.sealed().holders().values().any(|holder| holder.grant.is_some()).then_some(())
    };
    poll_until("it has asked who has the key", || nodes[2].cluster.read(is_answered)).await;
    // The write fails because this node lacks the encryption key. Waiting for the failure gives the node time
    // to delete the secrets, which it must not do.
    assert!(nodes[2].secrets.put("b", b"", None).await.is_err());
    nodes[0].await_secret("a", PLAINTEXT).await;
    stop_all(nodes).await;
}
