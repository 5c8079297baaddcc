//! The data plane: moves bytes between clients and endpoints.
//!
//! Job: [`Proxy`] owns the workers and the table they serve by. Invariants: nothing here names the cluster or the
//! control plane; a request is served from this process's memory, but for budgets too small to divide, for which
//! another node is asked, 0.1 s at most. Neighbours: `control::publish` is the only caller of [`Proxy::publish`].
//!
//! The folders are floors: each uses what is listed before it, never what comes after. [`worker`] (one thread's buffers,
//! deadlines and counts), [`net`] (sockets, TLS streams and relays),
//! [`framing`] (what is ambiguous on the wire), [`limiter`] (budgets), [`head`] (addresses, paths,
//! header fields), [`policy`], [`upstream`] (endpoints and the connections to them), [`routing`] (the table), [`exchange`]
//! (a request and its response), [`downstream`] (clients' connections). `tests/it/imports.rs` holds them to it.
//!
//! The life of a request:
//! 1. [`downstream::listener`] accepts under a permit; [`downstream::http1`] serves the connection, and
//!    [`exchange::reader`] reads the head by the rules of [`framing`], which refuses what is ambiguous.
//! 2. [`exchange::respond`] responds by the worker's view of the table ([`routing::view`]), the same to the end.
//! 3. [`exchange::find_route`]: [`head::path`] says what the path may mean, [`routing::route_match`] finds the route,
//!    or 404, or 405. [`exchange::explain`] tells the same of a request that nobody sent.
//! 4. [`head::headers`] makes the client's head the endpoint's; the route's policies run, in [`policy`]'s order.
//! 5. The route sends it to a service, to one of several in turns, or responds itself
//!    ([`routing::action`]); a copy may go to another service ([`exchange::mirror`]).
//! 6. [`upstream`] chooses the endpoint, by [`upstream::balance`] and [`upstream::sticky`], among those that
//!    [`upstream::endpoint`] has nothing against; [`upstream::pool`] lends a connection or opens one;
//!    [`exchange::forward`] sends, and decides whether to send again, by the rules of [`upstream::retry`].
//! 7. The response streams back, and its connection returns to the pool.
//! 8. A failure at any step is one [`worker::error::ProxyError`], and that module alone makes it a response. After a 101
//!    that was asked for, [`exchange::upgrade`] carries what follows with [`net::relay`].
//! 9. [`exchange::record`] has the worker's metrics count the request when its body is gone, and the access log take
//!    its line.
//!
//! The life of a stream, on a listener that is not for HTTP:
//! 1. [`downstream::listener`] accepts as above, and reads the PROXY header where there is to be one.
//! 2. [`downstream::tcp`] finds the service: the listener's, or the one of the name that a TLS client asks for
//!    ([`framing::client_hello`]).
//! 3. [`upstream::balance`] chooses the endpoint; another one is tried while nothing was sent.
//! 4. [`net::relay`] copies both ways until both have ended; a new table changes nothing for it.

mod downstream;
mod exchange;
mod framing;
mod head;
mod limiter;
mod net;
mod policy;
mod routing;
mod upstream;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use http::request::Parts;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::{
    downstream::{
        listener::Bound,
        permit::NodeListener,
        thread::{Command, WorkerHandle},
    },
    exchange::{
        explain::explain,
        find_listener::{BoundListener, listener_of},
        server::NodeState,
    },
    policy::{Passwords, refresher::FileRefresher},
    routing::tickets::SharedKeys,
    upstream::{backends, health::Prober},
    worker::gone::Gone,
};
use crate::{
    config::document::{Document, Listener},
    takeover::Sockets,
    telemetry::{
        access_log,
        failures::FailedRequest,
        metrics::{TASKS, gauge},
        traces,
        traffic::Traffic,
    },
};

pub use self::{
    exchange::explain::Explanation,
    framing::Framing,
    limiter::{BudgetShare, ClusterBudget, ClusterBudgets, OwnerQuestion},
    routing::{
        managed::ChallengeResponses,
        table::{CompileError, RoutingTable},
        tickets::{LIFETIME as TICKET_LIFETIME, TicketKeys},
        way_round::ways_round,
    },
    upstream::{
        backends::{Backend, Backends, ServiceView},
        forbidden::Forbidden,
        names::{Found, Names},
    },
    worker::{activity::Activity, descriptors::Descriptors, memory::memory_max},
};
pub(crate) use self::{
    head::grpc::timeout as grpc_timeout, limiter::client_rates::ClientRates,
    upstream::health::http2::ask_grpc,
};

/// How long a scrape waits for a worker.
const GATHER_WAIT: Duration = Duration::from_secs(2);

/// What the data plane needs to start.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// Threads; at least 1.
    pub workers: usize,
    /// Listener name → the address to open instead of the document's.
    pub bind: BTreeMap<String, SocketAddr>,
    /// Listeners that are opened on all addresses where the document has them on loopback.
    pub exposed: Vec<String>,
    /// How long to go on accepting after the drain began.
    pub drain_wait: Duration,
    /// How long work may take to finish after that.
    pub drain_deadline: Duration,
    /// Whether other processes of this user may listen where it does.
    pub shares_ports: bool,
    /// Whether instances may be on loopback that somebody with few rights registers.
    pub allows_loopback: bool,
    /// Where else this process listens.
    pub own_ports: Vec<u16>,
    /// Where requests are logged, if they are.
    pub access_log: Option<access_log::Handle>,
    /// Where spans of requests go, if they do.
    pub traces: Option<traces::Handle>,
}

/// A running data plane.
#[derive(Debug)]
pub struct Proxy {
    config: ProxyConfig,
    shared: Arc<NodeState>,
    workers: Vec<WorkerHandle>,
    prober: Prober,
    open: Mutex<Vec<OpenListener>>,
    /// One publication at a time; it is held across awaits, `open` is not.
    publishing: tokio::sync::Mutex<()>,
    next_listener: AtomicUsize,
    /// Started when a table first has something to keep fresh.
    refresher: Mutex<Option<FileRefresher>>,
    draining: AtomicBool,
    /// What the process before this one listens on.
    taken_over: Mutex<Sockets>,
    ticket_keys: SharedKeys,
}

/// Why a table was not put into force.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: cannot open {address}: {reason}")]
pub struct PublishError {
    /// The listener's name in the document.
    pub listener: String,
    /// The address that was asked for.
    pub address: SocketAddr,
    /// What the system said, and what to do.
    pub reason: String,
}

/// A listener that the workers accept on.
#[derive(Debug, Clone)]
struct OpenListener {
    id: u64,
    name: Arc<str>,
    requested: SocketAddr,
    node: Arc<NodeListener>,
}

/// The ports of a table's new listeners, taken before it is in force, so that nobody has them when it is.
#[derive(Debug, Default)]
pub struct Reserved {
    ports: HashMap<Port, Bound>,
}

/// What tells listeners apart: the address, and for any port (0) the name too.
type Port = (SocketAddr, Option<String>);

/// What it takes to go from the open listeners to a table's.
#[derive(Default)]
struct Plan {
    next: Vec<OpenListener>,
    renamed: Vec<(u64, Arc<str>)>,
    gone: Vec<u64>,
    /// With a socket for each worker.
    new: Vec<(OpenListener, Vec<TcpListener>)>,
}

// === impl Proxy ===

impl Proxy {
    /// Starts the workers with an empty table: no listeners, and 404 everywhere.
    pub fn start(config: ProxyConfig) -> io::Result<Proxy> {
        let shared = Arc::new(NodeState {
            table: ArcSwap::from_pointee(RoutingTable::default()),
            connections: Arc::default(),
            passwords: Passwords::default(),
            forbidden: Arc::new(Forbidden::new(config.allows_loopback, config.own_ports.clone())),
        });
        let workers = (0..config.workers.max(1))
            .map(|number| {
                WorkerHandle::start(
                    number,
                    Arc::clone(&shared),
                    config.access_log.clone(),
                    config.traces.clone(),
                )
            })
            .collect::<io::Result<_>>()?;
        let prober = Prober::start(Arc::clone(&shared.forbidden))?;
        Ok(Proxy {
            config,
            shared,
            workers,
            prober,
            open: Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
            next_listener: AtomicUsize::new(0),
            refresher: Mutex::default(),
            draining: AtomicBool::new(false),
            taken_over: Mutex::default(),
            ticket_keys: SharedKeys::default(),
        })
    }

    /// Has tables use what another process listens on, until there is another call.
    pub fn take_over(&self, sockets: Sockets) {
        *self.taken_over.lock() = sockets;
    }

    /// Whether another process still serves what this one is to take over.
    #[must_use]
    pub fn is_taking_over(&self) -> bool {
        !self.taken_over.lock().is_empty()
    }

    /// Copies of all sockets that clients come in by.
    pub async fn sockets(&self) -> Vec<TcpListener> {
        let mut sockets = Vec::new();
        self.ask_workers(Command::Sockets, |own| sockets.extend(own)).await;
        sockets
    }

    /// Takes the ports that `table` needs and that are not open, or says which one cannot be had. What is not
    /// published is given back when it is dropped.
    pub async fn reserve(&self, table: &RoutingTable) -> Result<Reserved, PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        let mut reserved = Reserved::default();
        if self.is_draining() {
            return Ok(reserved);
        }
        let open: HashSet<Port> =
            self.open_listeners().iter().map(|open| port(&open.name, open.requested)).collect();
        for (name, address) in self.listeners(table) {
            let port = port(name, address);
            if !open.contains(&port) {
                reserved.ports.insert(port, self.bind(name, address)?);
            }
        }
        Ok(reserved)
    }

    /// Puts a table into force: new listeners are opened on every worker or none, then the table is swapped,
    /// then listeners that it no longer has are closed. A listener that changed only its name stays open.
    pub async fn publish(&self, table: RoutingTable) -> Result<(), PublishError> {
        self.publish_reserved(table, Reserved::default()).await
    }

    /// The same, with the ports that were taken for this table.
    pub async fn publish_reserved(
        &self,
        mut table: RoutingTable,
        reserved: Reserved,
    ) -> Result<(), PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        if self.is_draining() {
            table.serve(self.open_listeners().iter().map(|listener| (listener.id, &*listener.name)));
            self.put(table);
            return Ok(());
        }
        let mut plan = self.plan(&table, reserved)?;
        table.serve(plan.next.iter().map(|listener| (listener.id, &*listener.name)));
        for listener in &plan.next {
            if let Some(tls) = table.listener(listener.id).and_then(|compiled| compiled.tls.as_ref()) {
                tls.share_sessions(&listener.name, &self.ticket_keys);
            }
        }
        table.open_at(
            plan.next.iter().map(|listener| (Arc::clone(&listener.name), listener.node.address.port())),
        );
        self.put(table);
        for (number, worker) in self.workers.iter().enumerate() {
            let new = plan.new.iter_mut().filter_map(|(listener, sockets)| {
                let socket = sockets.pop()?;
                Some((listener.id, Arc::clone(&listener.name), Arc::clone(&listener.node), socket))
            });
            let commands = [
                Command::Rename(plan.renamed.clone()),
                Command::Open(new.collect()),
                Command::Close(plan.gone.clone()),
            ];
            for command in commands {
                if worker.commands.send(command).await.is_err() {
                    tracing::error!(worker = number, "a worker has ended");
                }
            }
        }
        *self.open_listeners() = plan.next;
        self.settle().await;
        Ok(())
    }

    /// Changes endpoints of the table in force. Its listeners and routes stay as they are.
    pub async fn publish_endpoints(&self, change: impl FnOnce(RoutingTable) -> RoutingTable) {
        let _one_at_a_time = self.publishing.lock().await;
        self.swap(change(RoutingTable::clone(&self.table())));
        self.settle().await;
    }

    /// Sessions resume wherever these keys are in use; none: at this node only.
    pub fn use_ticket_keys(&self, keys: Option<TicketKeys>) {
        self.ticket_keys.store(keys.map(Arc::new));
    }

    /// Whether a listener speaks TLS.
    pub fn has_tls(&self) -> bool {
        self.table().routing.listeners.values().any(|listener| listener.tls.is_some())
    }

    fn put(&self, table: RoutingTable) {
        self.keep_fresh(&table);
        self.swap(table);
    }

    fn swap(&self, mut table: RoutingTable) {
        table.since = Some(Instant::now());
        let table = Arc::new(table);
        self.shared.table.store(Arc::clone(&table));
        self.prober.show(table.upstreams.clone());
    }

    /// Has what the table knows from files and URLs kept fresh, and no longer what other tables did.
    fn keep_fresh(&self, table: &RoutingTable) {
        let kept = table.routing.kept();
        let mut refresher = self.refresher.lock();
        if refresher.is_none() && !kept.is_empty() {
            match FileRefresher::start() {
                Ok(started) => *refresher = Some(started),
                Err(error) => {
                    tracing::error!(%error, "keys and users are not reloaded: cannot start a thread");
                }
            }
        }
        if let Some(refresher) = &*refresher {
            refresher.keep(kept);
        }
    }

    /// Where endpoints may not lead that somebody with few rights registered.
    #[must_use]
    pub fn forbidden(&self) -> &Forbidden {
        &self.shared.forbidden
    }

    /// The table in force.
    #[must_use]
    pub fn table(&self) -> Arc<RoutingTable> {
        self.shared.table.load_full()
    }

    /// Whether a listener is open on all addresses where the document has it on loopback.
    #[must_use]
    pub fn exposes(&self, listener: &str) -> bool {
        self.config.exposed.iter().any(|exposed| exposed == listener)
    }

    /// The addresses that listeners are really bound to, by name.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<String, SocketAddr> {
        self.open_listeners()
            .iter()
            .map(|listener| (listener.name.to_string(), listener.node.address))
            .collect()
    }

    /// What the workers counted for what the table has, added up.
    pub async fn traffic(&self) -> Traffic {
        let mut sum = self.dropped();
        self.ask_workers(Command::Gather, |metrics| sum.add(&metrics)).await;
        sum
    }

    /// A few totals of the same, which cost the workers much less.
    pub async fn activity(&self) -> Activity {
        let mut sum = Activity::default();
        self.ask_workers(Command::Activity, |own| sum.add(own)).await;
        sum
    }

    /// The counts that are no worker's.
    fn dropped(&self) -> Traffic {
        Traffic {
            access_log_dropped: self.config.access_log.as_ref().map(access_log::Handle::dropped),
            spans_dropped: self.config.traces.as_ref().map(traces::Handle::dropped),
            ..Traffic::default()
        }
    }

    /// The last requests that failed, in no order.
    pub async fn failures(&self) -> Vec<FailedRequest> {
        let mut failures = Vec::new();
        self.ask_workers(Command::Failures, |own| failures.extend(own)).await;
        failures
    }

    /// Asks each worker. One that has ended or hangs is left out rather than holding whoever asks.
    async fn ask_workers<T>(&self, command: fn(oneshot::Sender<T>) -> Command, mut take: impl FnMut(T)) {
        for worker in &self.workers {
            let (reply, replied) = oneshot::channel();
            let ask = async {
                worker.commands.send(command(reply)).await.ok()?;
                replied.await.ok()
            };
            if let Ok(Some(value)) = tokio::time::timeout(GATHER_WAIT, ask).await {
                take(value);
            }
        }
    }

    /// The metrics as Prometheus families, with the counters of what has gone lately.
    pub async fn gather(&self) -> Vec<prometheus::proto::MetricFamily> {
        let (mut sum, mut gone) = (self.dropped(), Gone::default());
        let add = |(own, own_gone): (Traffic, _)| {
            sum.add(&own);
            gone.add(own_gone);
        };
        self.ask_workers(Command::Scrape, add).await;
        gone.show_in(&mut sum, Instant::now());
        let mut families = sum.families();
        let routing = &self.table().routing;
        let streamed = routing.listeners.values().flat_map(Listener::services).map(String::as_str);
        let routed = routing.counted.iter().map(|(_, service)| &**service).chain(streamed).collect();
        families.extend(backends::families(&self.backends(), &routed));
        families.extend(routing.certificates.family());
        // Who asks is the control plane.
        let control = tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let tasks = [
            ("proxy", sum.tasks),
            ("health_checks", self.prober.runtime.num_alive_tasks()),
            ("control", control),
        ];
        let tasks = tasks.map(|(part, tasks)| (vec![("part", part)], tasks as f64));
        families.push(gauge(TASKS, "asynchronous tasks", tasks));
        families
    }

    /// Every service's endpoints, as this node sees them.
    #[must_use]
    pub fn backends(&self) -> Vec<Backends> {
        Backends::of(&self.table().upstreams, Instant::now())
    }

    /// The same, to be looked at one by one.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceView> {
        self.table().upstreams.iter().cloned().map(ServiceView).collect()
    }

    /// The endpoints of services with names to which requests or health checks have failed within `time`.
    #[must_use]
    pub fn failed_within(&self, time: Duration) -> BTreeSet<SocketAddr> {
        backends::failed(&self.table().upstreams, time)
    }

    /// What would become of a request, whose target is a URL, by a table that was made of `document`. `listener`: where it
    /// comes to; none: where the URL's port leads.
    pub fn explain(
        &self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
        listener: Option<&str>,
    ) -> Result<Explanation, String> {
        let open = self.open_listeners().clone();
        let bound = |name, address| {
            let same = open.iter().find(|open| port(&open.name, open.requested) == port(name, address));
            BoundListener { name, address: same.map_or(address, |open| open.node.address) }
        };
        let listeners: Vec<BoundListener<'_>> =
            self.listeners(table).map(|(name, address)| bound(name, address)).collect();
        let at = listener_of(document, &listeners, &request.uri, listener)?;
        Ok(explain(document, table, at, request))
    }

    /// Whether [`Proxy::drain`] has begun.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Stops: accepts for `drain_wait` more, then takes no connection, closes each after its response, and returns
    /// when all are gone or at the deadline, which cuts the rest. Once is enough; again only waits.
    pub async fn drain(&self) {
        self.drain_after(self.config.drain_wait).await;
    }

    /// The same, with another time to go on accepting.
    pub async fn drain_after(&self, wait: Duration) {
        if !self.draining.swap(true, Ordering::Relaxed) {
            tokio::time::sleep(wait).await;
            let _no_publication = self.publishing.lock().await;
            let deadline = Instant::now() + self.config.drain_deadline;
            for worker in &self.workers {
                // A worker that has ended has nothing to drain.
                let _ = worker.commands.send(Command::Drain(deadline)).await;
            }
        }
        for worker in &self.workers {
            let mut ended = worker.ended.lock().await;
            if !ended.is_terminated() {
                // An error says that the thread is gone without a word, which is as good.
                let _ = (&mut *ended).await;
            }
        }
    }

    /// Waits until every worker has done what it was told.
    async fn settle(&self) {
        for worker in &self.workers {
            let (reply, settled) = oneshot::channel();
            if worker.commands.send(Command::Settle(reply)).await.is_ok() {
                // An error says that the worker has ended.
                let _ = settled.await;
            }
        }
    }

    fn open_listeners(&self) -> parking_lot::MutexGuard<'_, Vec<OpenListener>> {
        // The list is replaced whole, so a panic elsewhere cannot have left it half changed.
        self.open.lock()
    }

    /// A table's listeners by name, and where this node opens them.
    fn listeners<'a>(&'a self, table: &'a RoutingTable) -> impl Iterator<Item = (&'a str, SocketAddr)> {
        table.routing.listeners.iter().map(|(name, listener)| {
            let mut address = listener.address;
            if let Some(bound) = self.config.bind.get(name) {
                address = *bound;
            } else if address.ip().is_loopback() && self.exposes(name) {
                address.set_ip(match address {
                    SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                    SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                });
            }
            (name.as_str(), address)
        })
    }

    fn bind(&self, listener: &str, address: SocketAddr) -> Result<Bound, PublishError> {
        let taken_over = self.taken_over.lock().at(address);
        let (count, shares) = (self.workers.len(), self.config.shares_ports);
        Bound::new(address, count, taken_over, shares)
            .map_err(|error| PublishError::new(listener, address, &error))
    }

    /// Compares the table's listeners with the open ones by address, and opens what is missing.
    fn plan(&self, table: &RoutingTable, mut reserved: Reserved) -> Result<Plan, PublishError> {
        let open = self.open_listeners().clone();
        let mut kept: HashMap<Port, OpenListener> =
            open.into_iter().map(|listener| (port(&listener.name, listener.requested), listener)).collect();
        let mut plan = Plan::default();
        for (name, address) in self.listeners(table) {
            let name_shared: Arc<str> = name.into();
            let port = port(name, address);
            if let Some(mut same) = kept.remove(&port) {
                if same.name != name_shared {
                    plan.renamed.push((same.id, Arc::clone(&name_shared)));
                    same.name = name_shared;
                }
                plan.next.push(same);
                continue;
            }
            let bound = match reserved.ports.remove(&port) {
                Some(bound) => bound,
                None => self.bind(name, address)?,
            };
            let node = Arc::new(NodeListener::new(bound.address));
            let sockets = bound.listen().map_err(|error| PublishError::new(name, address, &error))?;
            let id = self.next_listener.fetch_add(1, Ordering::Relaxed) as u64;
            let listener = OpenListener { id, name: name_shared, requested: address, node };
            plan.next.push(listener.clone());
            plan.new.push((listener, sockets));
        }
        plan.gone = kept.values().map(|listener| listener.id).collect();
        Ok(plan)
    }
}

fn port(name: &str, address: SocketAddr) -> Port {
    (address, (address.port() == 0).then(|| name.to_owned()))
}

// === impl PublishError ===

impl PublishError {
    fn new(listener: &str, address: SocketAddr, error: &io::Error) -> Self {
        Self { listener: listener.to_owned(), address, reason: reason(error) }
    }
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "the port is in use; stop what listens there or choose another port; several nodes on one machine need one each: `bind` in their node files".to_owned()
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have that address; use one of its own or 0.0.0.0".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "not permitted; choose a port above 1023 or grant CAP_NET_BIND_SERVICE".to_owned()
        }
        _ => error.to_string(),
    }
}
