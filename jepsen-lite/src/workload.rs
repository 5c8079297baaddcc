//! Runs the client threads that put load on a cluster.
//!
//! The default workload is a seeded random mix of registrations, removals, heartbeats, reads, documents and
//! invalid requests. To keep checking simple, each id has one writer, which abandons it after a write with an
//! unknown outcome, and no content is sent twice. The submodules contain the workloads of the `faults`
//! scenario.

pub mod budgets;
pub mod certificates;
mod contended;
mod documents;
mod leases;
mod start_first;
mod traffic;
mod watches;

use std::{
    io,
    sync::{
        Arc, PoisonError, RwLock, RwLockWriteGuard,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use crate::{
    client::{
        Client, DOCUMENT_MARKER_PREFIX, INVALID_DOCUMENT_FLAW, Instance, Nodes, Timeouts, marker_route,
    },
    history::{Observation, Outcome, Recorder},
};

/// The default timeouts. The client waits longer than the node, so that it receives the node's own timeout
/// response.
pub const TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_secs(2)), client: Duration::from_secs(4) };

/// Short timeouts for leader polling, so that an unresponsive node does not delay the next poll.
const OBSERVER_TIMEOUTS: Timeouts =
    Timeouts { server: Some(Duration::from_millis(400)), client: Duration::from_millis(600) };

/// The pause between two background updates of the gateway document.
const DOCUMENT_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between two polls of the current leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest pause of a writer during an upgrade.
const UPGRADE_PAUSE_MS_MAX: u64 = 40;

/// The number of instances per client above which it removes more than it adds.
const INSTANCES_PER_CLIENT_MAX: usize = 400;

/// The payload sizes of instances. Most are small, and a few are large enough to fill a log entry.
const PAYLOAD_BYTES: [usize; 3] = [16, 2 << 10, 12 << 10];

/// The client workload of the `faults` scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkloadKind {
    /// all clients write and read the same few instances
    Registry,
    /// instances with a TTL, of which some receive heartbeats and some are left to expire
    Leases,
    /// clients replace the gateway document concurrently and check which version each proxy serves
    Documents,
    /// clients send requests through every proxy
    Traffic,
    /// clients exceed a cluster-wide rate limit, shifting their load between nodes
    Budgets,
    /// watchers move between nodes while instances are registered and removed
    Watches,
    /// the `registry` workload, while nodes are added, promoted, removed and replaced, and leadership is
    /// transferred
    Membership,
    /// a new process registers an id, then the old process tries to send a heartbeat and deregister
    StartFirst,
    /// clients renew certificates and check which one each proxy presents
    Certificates,
}

/// The addresses and settings from which a workload creates its clients.
pub struct WorkloadEnv {
    /// The admin API address of each node.
    pub admin: Nodes,
    /// The plaintext proxy address of each node.
    pub web: Nodes,
    /// The TLS proxy address of each node, used if the document has a listener named `secure`.
    pub secure: Nodes,
    pub recorder: Arc<Recorder>,
    pub seed: u64,
    /// The number of clients.
    pub clients: usize,
}

/// One iteration of a client's loop. It returns the pause before the next iteration.
type ClientStepFn = Box<dyn FnMut() -> Duration + Send>;

/// The running client threads. Dropping this value stops them.
pub struct Workload {
    stop: Arc<AtomicBool>,
    /// Each client holds a read lock during a step, so that taking the write lock pauses all clients.
    steps: Arc<RwLock<()>>,
    threads: Vec<JoinHandle<()>>,
}

/// A client of the default workload, with the instances that it has registered.
struct Writer {
    client: Client,
    rng: StdRng,
    owned: Vec<Instance>,
    next: u64,
    /// Whether this client also replaces the gateway document. It must not while other clients use the
    /// proxies, because its documents have no routes.
    writes_documents: bool,
}

impl WorkloadKind {
    /// Returns the minimum rate of acknowledged writes, which a cluster should reach even under almost
    /// continuous faults.
    pub fn acknowledged_per_minute(self) -> usize {
        match self {
            Self::Registry | Self::Watches | Self::Membership => 300,
            Self::StartFirst => 100,
            Self::Leases | Self::Documents | Self::Certificates => 15,
            Self::Traffic | Self::Budgets => 10,
        }
    }

    /// Returns the duration of the fault-free periods at the start and the end of a run.
    pub fn quiet_period(self) -> Duration {
        match self {
            // The utilization of a rate limit can be measured only while there are no faults.
            Self::Budgets => Duration::from_secs(12),
            _ => Duration::from_secs(3),
        }
    }
}

impl Workload {
    /// Starts `clients` writers with disjoint instance ids. Each pauses for up to `pause_ms_max` after every
    /// operation.
    pub fn start(
        clients: usize,
        pause_ms_max: u64,
        nodes: &Nodes,
        recorder: &Arc<Recorder>,
        seed: u64,
    ) -> Self {
        let writers = (0..clients).map(|index| Writer::new(index, nodes, recorder, seed));
        Self::spawn(writers.map(|writer| writer.into_step(pause_ms_max)))
    }

    /// Starts the clients of the `traffic` workload, and as many writers with disjoint instance ids.
    pub fn start_for_upgrade(env: &WorkloadEnv) -> io::Result<Self> {
        let writers = (0..env.clients).map(|index| {
            let writer = Writer::new(index, &env.admin, &env.recorder, env.seed);
            Writer { writes_documents: false, ..writer }.into_step(UPGRADE_PAUSE_MS_MAX)
        });
        Ok(Self::spawn(traffic::clients(env)?.chain(writers).chain([leader_polling_client(env)])))
    }

    /// Starts the clients of a workload, and one client that polls the current leader.
    pub fn start_kind(work: WorkloadKind, env: &WorkloadEnv) -> io::Result<Self> {
        let clients: Box<dyn Iterator<Item = ClientStepFn>> = match work {
            WorkloadKind::Registry | WorkloadKind::Membership => Box::new(contended::clients(env)),
            WorkloadKind::Leases => Box::new(leases::clients(env)),
            WorkloadKind::Documents => Box::new(documents::clients(env)),
            WorkloadKind::Traffic => Box::new(traffic::clients(env)?),
            WorkloadKind::Budgets => Box::new(budgets::clients(env)?),
            WorkloadKind::Certificates => Box::new(certificates::clients(env)?),
            WorkloadKind::StartFirst => Box::new(start_first::clients(env)),
            WorkloadKind::Watches => Box::new(watches::clients(env)),
        };
        Ok(Self::spawn(clients.chain(std::iter::once(leader_polling_client(env)))))
    }

    /// Starts one thread per client, which repeats the client's step until the workload stops.
    fn spawn(clients: impl Iterator<Item = ClientStepFn>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let steps = Arc::new(RwLock::new(()));
        let threads = clients
            .map(|mut step| {
                let (stop, steps) = (stop.clone(), steps.clone());
                thread::spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let stepping = steps.read();
                        let pause = step();
                        drop(stepping);
                        thread::sleep(pause);
                    }
                })
            })
            .collect();
        Self { stop, steps, threads }
    }

    /// Waits for in-flight operations, and pauses all clients until the guard is dropped.
    pub fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.steps.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops the clients and waits for their in-flight operations. Returns false if a client panicked.
    pub fn stop(mut self) -> bool {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).all(|thread| thread.join().is_ok())
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl WorkloadEnv {
    fn client(&self, name: &str, timeouts: Timeouts) -> Client {
        Client::new(name.to_owned(), self.admin.clone(), self.recorder.clone(), timeouts)
    }

    fn web_client(&self, name: &str, timeouts: Timeouts) -> Client {
        Client::new(name.to_owned(), self.web.clone(), self.recorder.clone(), timeouts)
    }

    /// Applies `document` and waits until every proxy serves `path`. Returns a client that keeps creating new
    /// versions of the document, which differ only in a unique string.
    fn document_updater(&self, document: Value, path: &str) -> io::Result<ClientStepFn> {
        let mut client = self.client("c0", TIMEOUTS);
        let mut web = self.web_client("probe", TIMEOUTS);
        let mut number = 0;
        let mut replace = move |node| {
            let Outcome::Ok { seen: Observation::Document { version, .. } } =
                client.get_config(node, false, None)
            else {
                return false;
            };
            let marker = format!("{DOCUMENT_MARKER_PREFIX}{}-{number}", client.name());
            number += 1;
            let mut document = document.clone();
            document["routes"]
                .as_array_mut()
                .expect("the document has a `routes` array")
                .push(marker_route(&marker));
            matches!(client.put_document(node, &document, &marker, version, None), Outcome::Ok { .. })
        };
        let mut is_first_served = || {
            thread::sleep(Duration::from_millis(100));
            replace(0) && (0..self.web.len()).all(|node| web.get_returns_200(node, path))
        };
        if !(0..100).any(|_| is_first_served()) {
            return Err(io::Error::other(
                "the first document was not accepted, or did not become active on every node",
            ));
        }
        let (mut rng, nodes) = (StdRng::seed_from_u64(self.seed), self.admin.len());
        Ok(Box::new(move || {
            replace(rng.random_range(0..nodes));
            DOCUMENT_UPDATE_INTERVAL
        }))
    }
}

/// Returns a client that polls leader and term, which the checker needs for election safety and for expiry
/// deadlines.
fn leader_polling_client(env: &WorkloadEnv) -> ClientStepFn {
    let mut client = env.client("observer", OBSERVER_TIMEOUTS);
    let mut turn = 0;
    Box::new(move || {
        turn += 1;
        client.status(turn % client.node_count());
        LEADER_POLL_INTERVAL
    })
}

impl Writer {
    fn new(index: usize, nodes: &Nodes, recorder: &Arc<Recorder>, seed: u64) -> Self {
        let client = Client::new(format!("c{index}"), nodes.clone(), recorder.clone(), TIMEOUTS);
        let rng = StdRng::seed_from_u64(seed.wrapping_add(index as u64));
        Self { client, rng, owned: Vec::new(), next: 0, writes_documents: true }
    }

    fn into_step(mut self, pause_ms_max: u64) -> ClientStepFn {
        Box::new(move || {
            self.send_random_operation();
            Duration::from_millis(self.rng.random_range(0..=pause_ms_max))
        })
    }

    fn send_random_operation(&mut self) {
        let node = self.rng.random_range(0..self.client.node_count());
        let registers = if self.owned.len() < INSTANCES_PER_CLIENT_MAX { 50 } else { 15 };
        match self.rng.random_range(0..100) {
            choice if choice < registers => self.register(node),
            50..53 => self.register_invalid(node),
            53..54 if self.writes_documents => self.put_invalid_config(node),
            54..56 if self.writes_documents => self.put_config(node),
            56..60 => self.replace(node),
            60..68 => self.heartbeat(node),
            68..76 => self.read_own_instance(node),
            _ => self.deregister(node),
        }
    }

    fn random_instance(&mut self, id: String) -> Instance {
        let length = match self.rng.random_range(0..1000) {
            0..950 => PAYLOAD_BYTES[0],
            950..995 => PAYLOAD_BYTES[1],
            _ => PAYLOAD_BYTES[2],
        };
        let mut payload = String::with_capacity(length);
        while payload.len() < length {
            payload.push_str(&format!("{:016x}", self.rng.random::<u64>()));
        }
        let name = format!("service-{}", self.rng.random_range(0..8));
        Instance {
            id,
            name,
            address: format!("127.0.0.1:{}", self.rng.random_range(1..=65_535)),
            payload,
            ttl_ms: 0,
        }
    }

    fn next_id(&mut self) -> String {
        self.next += 1;
        format!("{}-{}", self.client.name(), self.next)
    }

    fn register(&mut self, node: usize) {
        let id = self.next_id();
        let instance = self.random_instance(id);
        if let Outcome::Ok { .. } = self.client.register(node, &instance) {
            self.owned.push(instance);
        }
    }

    /// Registers new content under an existing id.
    fn replace(&mut self, node: usize) {
        let Some(previous) = self.take_random_instance() else { return };
        let instance = self.random_instance(previous.id.clone());
        match self.client.register(node, &instance) {
            Outcome::Ok { .. } => self.owned.push(instance),
            Outcome::Fail { .. } => self.owned.push(previous),
            Outcome::Unknown { .. } => {}
        }
    }

    fn deregister(&mut self, node: usize) {
        let Some(instance) = self.take_random_instance() else { return };
        if let Outcome::Fail { status, .. } = self.client.deregister(node, &instance.id)
            && status != Some(404)
        {
            self.owned.push(instance);
        }
    }

    fn heartbeat(&mut self, node: usize) {
        if let Some(index) = self.random_owned_index() {
            self.client.heartbeat(node, &self.owned[index].id);
        }
    }

    fn read_own_instance(&mut self, node: usize) {
        if let Some(index) = self.random_owned_index() {
            self.client.get(node, &self.owned[index].id);
        }
    }

    fn register_invalid(&mut self, node: usize) {
        let id = self.next_id();
        let instance = self.random_instance(id);
        let mut body = instance.body();
        let flaw = match self.rng.random_range(0..5) {
            0 => {
                body["name"] = json!(null);
                "its name is null"
            }
            1 => {
                body["address"] = json!("nowhere");
                "its address has no port"
            }
            2 => {
                body["weight"] = json!("heavy");
                "its weight is a string"
            }
            3 => {
                body["ttl"] = json!("soon");
                "its ttl is not a duration"
            }
            _ => {
                let whole = body.to_string();
                let cut = &whole[..whole.len() - 2];
                self.client.register_invalid(node, &instance, "its JSON is truncated", cut);
                return;
            }
        };
        self.client.register_invalid(node, &instance, flaw, &body.to_string());
    }

    /// Reads the document and replaces it, as an operator would.
    fn put_config(&mut self, node: usize) {
        let Some(version) = self.read_document_version(node) else { return };
        let marker = format!("{DOCUMENT_MARKER_PREFIX}{}", self.next_id());
        self.client.put_config(node, &marker, version, None);
    }

    fn put_invalid_config(&mut self, node: usize) {
        let Some(version) = self.read_document_version(node) else { return };
        let marker = format!("{DOCUMENT_MARKER_PREFIX}{}", self.next_id());
        if self.rng.random() {
            self.client.put_config(
                node,
                &marker,
                version + 1_000_000,
                Some("its If-Match names a version that does not exist"),
            );
        } else {
            self.client.put_config(node, &marker, version, Some(INVALID_DOCUMENT_FLAW));
        }
    }

    fn read_document_version(&mut self, node: usize) -> Option<u64> {
        match self.client.get_config(node, false, None) {
            Outcome::Ok { seen: Observation::Document { version, .. } } => Some(version),
            _ => None,
        }
    }

    fn random_owned_index(&mut self) -> Option<usize> {
        (!self.owned.is_empty()).then(|| self.rng.random_range(0..self.owned.len()))
    }

    fn take_random_instance(&mut self) -> Option<Instance> {
        self.random_owned_index().map(|index| self.owned.swap_remove(index))
    }
}
