//! Runs several nodes in one process, with real gRPC connections and real storage.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::TcpListener,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tokio::sync::watch;

use gogate_cluster::{
    Cluster, ClusterConfig, ManageError, PeerSecret, StartError, Timers,
    state::{Command, FORMAT, Instance, Outcome, Registration},
};

/// The timeout for any test operation, long enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of unauthenticated connections per node.
pub const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 16;

/// The name, address and data directory of a test node, which persist across its restarts.
pub struct NodeFixture {
    pub name: String,
    pub address: String,
    directory: tempfile::TempDir,
}

pub fn node_fixtures(count: usize) -> Vec<NodeFixture> {
    let fixture = |number| NodeFixture {
        name: format!("n{number}"),
        address: free_address(),
        directory: tempfile::tempdir().unwrap(),
    };
    (1..=count).map(fixture).collect()
}

/// Returns a free address that no other test in this process gets. The port is below the ephemeral range, so
/// that it stays free while its node restarts.
fn free_address() -> String {
    static ASSIGNED_ADDRESSES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut given = ASSIGNED_ADDRESSES.lock().unwrap();
    loop {
        let address = format!("127.0.0.1:{}", rand::random_range(12_000..30_000));
        if given.insert(address.clone()) && TcpListener::bind(&address).is_ok() {
            return address;
        }
    }
}

impl NodeFixture {
    pub fn data_dir(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    pub fn wipe_data_dir(&self) {
        std::fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Binds the node's address, retrying while a previous listener is still closing.
    pub fn bind_listener(&self) -> TcpListener {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match TcpListener::bind(&self.address) {
                Ok(listener) => return listener,
                Err(error) if Instant::now() > deadline => panic!("{}: {error}", self.address),
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    pub fn config(&self, peers: &[NodeFixture]) -> ClusterConfig {
        self.config_with_listener(self.bind_listener(), peers)
    }

    pub fn config_with_listener(&self, listener: TcpListener, peers: &[NodeFixture]) -> ClusterConfig {
        ClusterConfig {
            name: self.name.clone(),
            data_dir: self.data_dir(),
            cluster_name: "demo".to_owned(),
            expect: peers.len(),
            peers: peers.iter().map(|peer| peer.address.clone()).collect(),
            learner: false,
            temporary: false,
            listener: Some(listener),
            unauthenticated_connections_max: UNAUTHENTICATED_CONNECTIONS_MAX,
            advertise: self.address.clone(),
            admin: String::new(),
            secret: Some(Arc::new(PeerSecret::new("between-us").unwrap())),
            tls: None,
            build: "test".to_owned(),
            format: FORMAT,
            timers: Timers { replacement: Duration::from_secs(1), ..Timers::default() },
            waits_for: watch::Sender::default(),
        }
    }

    pub async fn start(&self, peers: &[NodeFixture]) -> Result<Cluster, StartError> {
        Cluster::start(self.config(peers)).await
    }
}

/// Starts all nodes concurrently.
pub async fn start_all(fixtures: &[NodeFixture]) -> Vec<Cluster> {
    let started =
        futures_util::future::join_all(fixtures.iter().map(|fixture| fixture.start(fixtures))).await;
    started.into_iter().map(|started| started.unwrap()).collect()
}

/// Starts all nodes with long election timeouts, so that a pause on a busy machine does not change the
/// leader.
pub async fn start_with_stable_leader(fixtures: &[NodeFixture]) -> Vec<Cluster> {
    let started = fixtures.iter().map(|fixture| {
        let mut config = fixture.config(fixtures);
        config.timers.campaign_min = Duration::from_secs(3);
        config.timers.campaign_max = Duration::from_secs(4);
        Cluster::start(config)
    });
    futures_util::future::try_join_all(started).await.unwrap()
}

pub async fn shutdown_all(nodes: Vec<Cluster>) {
    futures_util::future::join_all(nodes.iter().map(Cluster::shutdown)).await;
}

/// Polls `condition` until it returns `Some`, and returns the value. Panics after [`TIMEOUT`].
pub async fn eventually<T>(what: &str, condition: impl FnMut() -> Option<T>) -> T {
    eventually_within(TIMEOUT, what, condition).await
}

pub async fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {timeout:?}: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until all nodes agree on a leader and have a membership, and returns the leader's index in `nodes`.
pub async fn wait_for_leader(nodes: &[Cluster]) -> usize {
    eventually("all nodes agree on a leader", || {
        let leader = nodes[0].status().leader?;
        // A new node learns of the leader before it receives the first membership.
        let mut statuses = nodes.iter().map(Cluster::status);
        let agreed = statuses.all(|status| status.leader == Some(leader) && !status.members.is_empty());
        nodes.iter().position(|node| agreed && node.node_id() == leader)
    })
    .await
}

/// Transfers leadership to node `to`. It retries, because the transfer can time out on a busy machine.
pub async fn make_leader(node: &Cluster, to: u64) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.transfer_leader(Some(to), TIMEOUT).await {
            Err(ManageError::NotDone(_) | ManageError::Unknown(_)) if Instant::now() < deadline => {}
            result => return assert_eq!(result, Ok(to)),
        }
    }
}

pub fn registration(id: &str) -> Registration {
    Registration {
        id: id.into(),
        name: "api".into(),
        address: "127.0.0.1:9000".to_owned(),
        ttl_ms: 0,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: Vec::new(),
    }
}

pub async fn register(node: &Cluster, id: &str) -> Arc<Instance> {
    register_with_retries(node, registration(id)).await
}

/// Registers an instance, retrying if a leader change leaves the outcome unknown. Registering the same id
/// again is harmless.
pub async fn register_with_retries(node: &Cluster, registration: Registration) -> Arc<Instance> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.propose(Command::Register(registration.clone()), TIMEOUT).await {
            Ok(Outcome::Registered { instance, .. }) => return instance,
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(10)).await,
            other => panic!("{} was not registered: {other:?}", registration.id),
        }
    }
}

pub fn has_instance(node: &Cluster, id: &str) -> bool {
    node.read(|state| state.registry().get(id).is_some())
}

/// A TCP proxy in front of a node, which can silently drop all traffic to simulate a partition.
pub struct BlockableProxy {
    pub address: String,
    open: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl BlockableProxy {
    pub async fn in_front_of(target: String) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (open, opened) = watch::channel(true);
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(relay_unless_blocked(near, target.clone(), opened.clone()));
            }
        });
        Self { address, open, task }
    }

    pub fn block_traffic(&self) {
        self.open.send_replace(false);
    }

    pub fn unblock_traffic(&self) {
        self.open.send_replace(true);
    }
}

impl Drop for BlockableProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Relays a connection until the proxy starts to block traffic. The connection then stalls, and is closed
/// when the proxy is unblocked.
async fn relay_unless_blocked(
    mut near: tokio::net::TcpStream,
    target: String,
    mut open: watch::Receiver<bool>,
) {
    if *open.borrow() {
        let Ok(mut far) = tokio::net::TcpStream::connect(target).await else { return };
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
            _ = open.wait_for(|open| !*open) => {}
        }
        let _ = open.wait_for(|open| *open).await;
    } else {
        let _ = open.wait_for(|open| *open).await;
    }
}
