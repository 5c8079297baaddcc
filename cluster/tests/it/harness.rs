//! Nodes of one process with real gRPC between them and real stores.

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

/// Nothing takes longer, however busy the machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Connections of those who were not authenticated yet, at each node.
pub const STRANGERS: usize = 16;

/// A place for a node: its address, and the folder that outlives it.
pub struct Place {
    pub name: String,
    pub address: String,
    folder: tempfile::TempDir,
}

pub fn places(count: usize) -> Vec<Place> {
    let place = |number| Place {
        name: format!("n{number}"),
        address: free_address(),
        folder: tempfile::tempdir().unwrap(),
    };
    (1..=count).map(place).collect()
}

/// Given once, and below the ports that the system hands out: a node that restarts finds it free, and no other test's node there.
fn free_address() -> String {
    static GIVEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut given = GIVEN.lock().unwrap();
    loop {
        let address = format!("127.0.0.1:{}", rand::random_range(12_000..30_000));
        if given.insert(address.clone()) && TcpListener::bind(&address).is_ok() {
            return address;
        }
    }
}

impl Place {
    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    pub fn wipe(&self) {
        std::fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Where its node listens; the address was free a moment ago.
    pub fn listener(&self) -> TcpListener {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match TcpListener::bind(&self.address) {
                Ok(listener) => return listener,
                Err(error) if Instant::now() > deadline => panic!("{}: {error}", self.address),
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    pub fn config(&self, peers: &[Place]) -> ClusterConfig {
        self.config_on(self.listener(), peers)
    }

    pub fn config_on(&self, listener: TcpListener, peers: &[Place]) -> ClusterConfig {
        ClusterConfig {
            name: self.name.clone(),
            data_dir: self.data_dir(),
            cluster_name: "demo".to_owned(),
            expect: peers.len(),
            peers: peers.iter().map(|peer| peer.address.clone()).collect(),
            learner: false,
            temporary: false,
            listener: Some(listener),
            strangers: STRANGERS,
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

    pub async fn start(&self, peers: &[Place]) -> Result<Cluster, StartError> {
        Cluster::start(self.config(peers)).await
    }
}

/// Starts a node at each place, all at once.
pub async fn start_all(places: &[Place]) -> Vec<Cluster> {
    let started = futures_util::future::join_all(places.iter().map(|place| place.start(places))).await;
    started.into_iter().map(|started| started.unwrap()).collect()
}

/// The same, for a test in which the leader has to stay: no pause of a busy machine starts an election.
pub async fn start_steady(places: &[Place]) -> Vec<Cluster> {
    let started = places.iter().map(|place| {
        let mut config = place.config(places);
        config.timers.campaign_min = Duration::from_secs(3);
        config.timers.campaign_max = Duration::from_secs(4);
        Cluster::start(config)
    });
    futures_util::future::try_join_all(started).await.unwrap()
}

pub async fn shutdown_all(nodes: Vec<Cluster>) {
    futures_util::future::join_all(nodes.iter().map(Cluster::shutdown)).await;
}

/// Waits until `condition` holds and returns what it found.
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

/// The place in `nodes` of the one leader that all of them agree on.
pub async fn leader(nodes: &[Cluster]) -> usize {
    eventually("all nodes agree on a leader", || {
        let leader = nodes[0].status().leader?;
        let agreed = nodes.iter().all(|node| node.status().leader == Some(leader));
        nodes.iter().position(|node| agreed && node.node_id() == leader)
    })
    .await
}

/// Has `to` lead. A busy machine may not elect it in the time for which the leader pauses.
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
    register_as(node, registration(id)).await
}

/// A busy machine may elect another leader at any moment, which leaves an outcome unknown: the same id again does no harm.
pub async fn register_as(node: &Cluster, registration: Registration) -> Arc<Instance> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match node.propose(Command::Register(registration.clone()), TIMEOUT).await {
            Ok(Outcome::Registered { instance, .. }) => return instance,
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(10)).await,
            other => panic!("{} was not registered: {other:?}", registration.id),
        }
    }
}

pub fn has(node: &Cluster, id: &str) -> bool {
    node.read(|state| state.registry().get(id).is_some())
}

/// A TCP proxy before a node: while it is shut, nothing reaches the node, and nobody is told so.
pub struct Gate {
    pub address: String,
    open: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl Gate {
    pub async fn before(target: String) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (open, opened) = watch::channel(true);
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(pass(near, target.clone(), opened.clone()));
            }
        });
        Self { address, open, task }
    }

    pub fn shut(&self) {
        self.open.send_replace(false);
    }

    pub fn open(&self) {
        self.open.send_replace(true);
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Copies both ways until the gate is shut; then holds the connection until it opens, and drops it.
async fn pass(mut near: tokio::net::TcpStream, target: String, mut open: watch::Receiver<bool>) {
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
