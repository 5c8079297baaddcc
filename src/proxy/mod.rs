//! The data plane, which forwards traffic between clients and endpoints.
//!
//! [`Proxy`] owns the worker threads and their routing table. It does not depend on the cluster or the
//! control plane. Requests are decided from local memory, except under a rate limit too small to divide among
//! nodes, for which a request waits up to 0.1 s for another node. ARCHITECTURE.md lists the layers, and
//! `tests/it/imports.rs` enforces them.
//!
//! # HTTP requests
//!
//! 1. `downstream` accepts the connection and reads the request with `framing`, which rejects ambiguous
//!    messages.
//! 2. `exchange::respond` loads the worker's view of the routing table and uses it until the request ends.
//! 3. `exchange::find_route` normalizes the path and finds the route, or fails with 404 or 405.
//! 4. `head::headers` rewrites the headers, and `policy` runs the route's policies.
//! 5. `routing::action` selects a service or responds locally. `exchange::mirror` may copy the request to
//!    another service.
//! 6. `upstream` selects an endpoint and a connection. `exchange::forward` sends the request and retries it
//!    if allowed.
//! 7. The response is streamed back and the connection returns to its pool. After a 101, `exchange::upgrade`
//!    relays the tunnel.
//! 8. `exchange::record` updates the metrics and the access log when the response body is dropped.
//!
//! A failure at any step is a `ProxyError`, which only `worker::error` converts to a response.
//!
//! # TCP streams
//!
//! 1. `downstream::listener` accepts the connection and reads the PROXY header, if one is expected.
//! 2. `downstream::tcp` selects the service by listener or by SNI.
//! 3. `upstream` selects an endpoint. Another endpoint is tried if connecting fails.
//! 4. `net::relay` copies data until both directions have closed, regardless of later routing tables.

mod cache;
mod downstream;
mod exchange;
mod files;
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
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use gogate_consumers::{Clock, Enforcer};
use http::request::Parts;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::{
    cache::store::ResponseCache,
    downstream::{
        http3::ports::{UdpPorts, WorkerSockets},
        listener::BoundSockets,
        permit::NodeListener,
        thread::{Command, WorkerHandle},
    },
    exchange::{
        explain::explain,
        find_listener::{BoundListener, find_listener_for_url},
        server::NodeState,
    },
    policy::{PasswordVerifier, refresher::FileRefresher},
    routing::tickets::SharedTicketKeys,
    upstream::{backends, health::Prober},
    worker::gone::RetainedMetrics,
};
use crate::{
    clock::wall_clock_ms,
    config::document::{Document, Listener},
    reloading::{ReloadProblem, ReloadStatus},
    takeover::Sockets,
    telemetry::{
        access_log,
        failures::FailedRequest,
        metrics::{TASKS, gauge},
        outcomes::RouteOutcomes,
        traces,
        traffic::Traffic,
    },
};

#[expect(deprecated, reason = "released name")]
pub use self::routing::auth_bypass::ways_round;
pub(crate) use self::routing::certificate_store::{CertificateStore, OnDemandRequest};
pub(crate) use self::{
    cache::purge::Purge,
    files::{site::ServedSite, sources::FileSources},
    head::grpc::parse_timeout as grpc_timeout,
    limiter::client_rates::ClientRates,
    policy::{oidc, plan_period_unit},
    upstream::health::http2::check_grpc_health,
};
pub use self::{
    exchange::explain::Explanation,
    framing::Framing,
    limiter::{BudgetShare, ClusterBudget, ClusterBudgets, OwnerQuestion},
    routing::{
        auth_bypass::find_auth_bypasses,
        managed::ChallengeResponses,
        table::{CompileError, RoutingTable},
        tickets::{LIFETIME as TICKET_LIFETIME, TicketKeys},
    },
    upstream::{
        backends::{Backend, Backends, ServiceView},
        forbidden::ForbiddenAddresses,
        names::{Names, ResolvedAddress},
    },
    worker::{activity::Activity, descriptors::Descriptors, memory::memory_max},
};
pub(crate) use self::{
    exchange::explain::split_shares,
    policy::steps_in_execution_order,
    routing::replay::{Replay, ReplayResult},
    worker::samples::RequestSample,
};

/// Deprecated name of [`ForbiddenAddresses`].
#[deprecated(since = "0.4.0", note = "renamed to `ForbiddenAddresses`")]
pub type Forbidden = ForbiddenAddresses;

/// Deprecated name of [`ResolvedAddress`].
#[deprecated(since = "0.4.0", note = "renamed to `ResolvedAddress`")]
pub type Found = ResolvedAddress;

/// How long to wait for a worker thread to reply to a query, such as for its metrics.
const WORKER_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The startup settings of the data plane.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The number of worker threads. At least one is started.
    pub workers: usize,
    /// Overrides the addresses in the gateway document, by listener name.
    pub bind: BTreeMap<String, SocketAddr>,
    /// Listeners that bind to all interfaces if the document gives them a loopback address.
    pub exposed: Vec<String>,
    /// How long connections are still accepted after a drain begins.
    pub drain_wait: Duration,
    /// How long in-flight requests may take to finish after `drain_wait`.
    pub drain_deadline: Duration,
    /// Whether other processes of the same user may listen on the same ports.
    pub shares_ports: bool,
    /// Whether API callers with restricted permissions may register service instances on loopback addresses.
    pub allows_loopback: bool,
    /// The ports on which this process listens in addition to the proxy's listeners.
    pub own_ports: Vec<u16>,
    /// The access log, if enabled.
    pub access_log: Option<access_log::Handle>,
    /// The exporter for request spans, if tracing is enabled.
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
    udp_ports: Mutex<UdpPorts>,
    /// Serializes updates of the routing table. It is an async mutex, because it is held across awaits.
    publishing: tokio::sync::Mutex<()>,
    next_listener: AtomicUsize,
    /// The background thread that reloads files and JWKS URLs. It starts when a routing table first needs it.
    refresher: Mutex<Option<FileRefresher>>,
    /// Records a failure to start the thread of `refresher`.
    refresher_status: ReloadStatus,
    draining: AtomicBool,
    /// The listening sockets inherited from the previous process.
    taken_over: Mutex<Sockets>,
    ticket_keys: SharedTicketKeys,
}

/// A routing table could not be activated because a listener failed to open.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: cannot open {address}: {reason}")]
pub struct PublishError {
    /// The listener's name in the document.
    pub listener: String,
    /// The address that could not be opened.
    pub address: SocketAddr,
    /// The operating system's error, with a remedy if one is known.
    pub reason: String,
}

/// A listener that the workers accept on.
#[derive(Debug, Clone)]
struct OpenListener {
    id: u64,
    name: Arc<str>,
    requested: SocketAddr,
    serves_http3: bool,
    node: Arc<NodeListener>,
}

/// The ports of a table's new listeners, bound in advance so that no other process takes them before
/// activation.
#[derive(Debug, Default)]
pub struct Reserved {
    ports: HashMap<ListenerKey, BoundSockets>,
}

/// Identifies a listener across tables by its address and, if the port is 0, also by its name.
type ListenerKey = (SocketAddr, Option<String>);

/// The changes to the open listeners that a new table requires.
#[derive(Default)]
struct ListenerChanges {
    next: Vec<OpenListener>,
    renamed: Vec<(u64, Arc<str>)>,
    gone: Vec<u64>,
    /// The listeners to open, each with one socket per worker.
    new: Vec<(OpenListener, Vec<TcpListener>)>,
    /// The listeners that start to serve HTTP/3, with sockets for each worker, or that stop, with none.
    http3: Vec<(u64, Vec<WorkerSockets>)>,
}

impl Proxy {
    /// Starts the workers with an empty table: no listeners, and 404 everywhere.
    pub fn start(config: ProxyConfig) -> io::Result<Proxy> {
        let shared = Arc::new(NodeState {
            table: ArcSwap::from_pointee(RoutingTable::default()),
            connections: Arc::default(),
            files: Arc::default(),
            cache: OnceLock::new(),
            enforcer: Arc::new(Enforcer::new(Clock { at: Instant::now(), unix_ms: wall_clock_ms() })),
            passwords: PasswordVerifier::default(),
            sessions: Arc::default(),
            forbidden: Arc::new(ForbiddenAddresses::new(config.allows_loopback, config.own_ports.clone())),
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
            udp_ports: Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
            next_listener: AtomicUsize::new(0),
            refresher: Mutex::default(),
            refresher_status: ReloadStatus::default(),
            draining: AtomicBool::new(false),
            taken_over: Mutex::default(),
            ticket_keys: SharedTicketKeys::default(),
        })
    }

    /// Sets the sockets inherited from another process, which new listeners reuse. Replaces any earlier set.
    pub fn take_over(&self, sockets: Sockets) {
        *self.taken_over.lock() = sockets;
    }

    /// Returns whether a takeover of another process's sockets is in progress.
    #[must_use]
    pub fn is_taking_over(&self) -> bool {
        !self.taken_over.lock().is_empty()
    }

    /// Returns duplicates of all listening sockets.
    pub async fn sockets(&self) -> Vec<TcpListener> {
        let mut sockets = Vec::new();
        self.query_workers(Command::Sockets, |own| sockets.extend(own)).await;
        sockets
    }

    /// Binds the ports that `table` needs and that are not yet open. Dropping the result releases them.
    pub async fn reserve(&self, table: &RoutingTable) -> Result<Reserved, PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        let mut reserved = Reserved::default();
        if self.is_draining() {
            return Ok(reserved);
        }
        let open: HashSet<ListenerKey> =
            self.lock_open_listeners().iter().map(|open| listener_key(&open.name, open.requested)).collect();
        for (name, address) in self.listener_addresses(table) {
            let port = listener_key(name, address);
            if !open.contains(&port) {
                reserved.ports.insert(port, self.bind(name, address)?);
            }
            if table.routing.listeners[name].http3 {
                self.check_udp_port(name, address)?;
            }
        }
        Ok(reserved)
    }

    /// Activates a routing table. Binds all new listeners or none, swaps the table, and then closes the
    /// removed listeners. A renamed listener stays open.
    pub async fn publish(&self, table: RoutingTable) -> Result<(), PublishError> {
        self.publish_reserved(table, Reserved::default()).await
    }

    /// Like [`Proxy::publish`], but uses the ports from [`Proxy::reserve`].
    pub async fn publish_reserved(
        &self,
        mut table: RoutingTable,
        reserved: Reserved,
    ) -> Result<(), PublishError> {
        let _one_at_a_time = self.publishing.lock().await;
        if self.is_draining() {
            table.assign_listener_ids(
                self.lock_open_listeners().iter().map(|listener| (listener.id, &*listener.name)),
            );
            self.activate_table(table);
            return Ok(());
        }
        let mut plan = self.plan_listener_changes(&table, reserved)?;
        table.assign_listener_ids(plan.next.iter().map(|listener| (listener.id, &*listener.name)));
        for listener in &plan.next {
            for tls in table.listener(listener.id).into_iter().flat_map(|compiled| compiled.tls_configs()) {
                tls.enable_cluster_session_tickets(&listener.name, &self.ticket_keys);
            }
        }
        table.set_bound_ports(
            plan.next.iter().map(|listener| (Arc::clone(&listener.name), listener.node.address.port())),
        );
        self.activate_table(table);
        for (number, worker) in self.workers.iter().enumerate() {
            let new = plan.new.iter_mut().filter_map(|(listener, sockets)| {
                let socket = sockets.pop()?;
                Some((listener.id, Arc::clone(&listener.name), Arc::clone(&listener.node), socket))
            });
            let commands = [
                Command::Rename(plan.renamed.clone()),
                Command::Open(new.collect()),
                Command::Http3(plan.http3.iter_mut().map(|(id, sockets)| (*id, sockets.pop())).collect()),
                Command::Close(plan.gone.clone()),
            ];
            for command in commands {
                if worker.commands.send(command).await.is_err() {
                    tracing::error!(
                        worker = number,
                        "cannot update the listeners of a worker thread: it has exited"
                    );
                }
            }
        }
        *self.lock_open_listeners() = plan.next;
        self.wait_for_workers().await;
        Ok(())
    }

    /// Updates the endpoints of the active table, leaving its listeners and routes unchanged.
    pub async fn publish_endpoints(&self, change: impl FnOnce(RoutingTable) -> RoutingTable) {
        let _one_at_a_time = self.publishing.lock().await;
        self.swap_table(change(RoutingTable::clone(&self.table())));
        self.wait_for_workers().await;
    }

    /// Sets the cluster's TLS session ticket keys. With `None`, sessions resume only on this node.
    pub fn use_ticket_keys(&self, keys: Option<TicketKeys>) {
        self.ticket_keys.store(keys.map(Arc::new));
    }

    /// Sets the size of the response cache. This has an effect only before the first table is published.
    pub fn set_cache_memory(&self, bytes: u64) {
        self.shared.cache.get_or_init(|| ResponseCache::new(Some(bytes)));
    }

    /// Removes responses from this node's cache. This may visit every response, so it can block.
    pub(crate) fn purge_cache(&self, purges: &[Purge]) {
        if let Some(cache) = self.shared.cache.get() {
            cache.purge(purges);
        }
    }

    /// Returns the state of single sign-on, which the control plane maintains.
    pub(crate) fn sessions(&self) -> &Arc<oidc::Sessions> {
        &self.shared.sessions
    }

    /// Returns whether the active document has an `oidc` policy.
    pub(crate) fn has_oidc(&self) -> bool {
        self.table().routing.has_oidc
    }

    /// Returns whether any listener terminates TLS.
    pub fn has_tls(&self) -> bool {
        self.table().routing.listeners.values().any(Listener::terminates_tls)
    }

    fn activate_table(&self, table: RoutingTable) {
        self.update_refresher(&table);
        self.swap_table(table);
    }

    fn swap_table(&self, mut table: RoutingTable) {
        table.since = Some(Instant::now());
        let table = Arc::new(table);
        self.shared.table.store(Arc::clone(&table));
        self.prober.set_checked_services(table.upstreams.clone());
    }

    /// Makes the refresher reload the files and URLs of `table` instead of those of the previous table.
    fn update_refresher(&self, table: &RoutingTable) {
        let kept: Vec<_> = table.routing.refreshables().into_iter().map(|(_, value)| value).collect();
        let mut refresher = self.refresher.lock();
        self.refresher_status.record_success();
        if refresher.is_none() && !kept.is_empty() {
            match FileRefresher::start() {
                Ok(started) => *refresher = Some(started),
                Err(error) => {
                    tracing::error!(%error, "cannot start the reload thread; certificates, keys and user files will not be reloaded");
                    self.refresher_status.record_failure(&format!("cannot start the reload thread: {error}"));
                }
            }
        }
        if let Some(refresher) = &*refresher {
            refresher.set_refreshables(kept);
        }
    }

    /// Returns the files and JWKS URLs of the active routing table whose latest reload had a problem, each
    /// with the name of the component that uses it.
    pub(crate) fn reload_problems(&self) -> Vec<(String, Arc<ReloadProblem>)> {
        let of_thread = self.refresher_status.problem().map(|problem| ("all files".to_owned(), problem));
        let refreshables = self.table().routing.refreshables().into_iter();
        let of_table = refreshables.filter_map(|(name, value)| Some((name, value.status().problem()?)));
        let mut problems: Vec<_> = of_thread.into_iter().chain(of_table).collect();
        // Several server names of a listener may use the same CA file.
        problems.dedup_by(|one, other| one.0 == other.0 && one.1.reason == other.1.reason);
        problems
    }

    /// Returns the addresses that are forbidden for instances registered with restricted permissions.
    #[must_use]
    pub fn forbidden(&self) -> &ForbiddenAddresses {
        &self.shared.forbidden
    }

    /// Returns the consumers and bans that this proxy enforces, and its count of their requests.
    #[must_use]
    pub fn enforcer(&self) -> &Arc<Enforcer> {
        &self.shared.enforcer
    }

    /// Returns the published sites and the protected paths that `files` routes use.
    pub(crate) fn files(&self) -> &Arc<FileSources> {
        &self.shared.files
    }

    /// Returns the active routing table.
    #[must_use]
    pub fn table(&self) -> Arc<RoutingTable> {
        self.shared.table.load_full()
    }

    /// Returns whether the listener binds to all interfaces instead of a configured loopback address.
    #[must_use]
    pub fn exposes(&self, listener: &str) -> bool {
        self.config.exposed.iter().any(|exposed| exposed == listener)
    }

    /// The addresses that listeners are really bound to, by name.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<String, SocketAddr> {
        self.lock_open_listeners()
            .iter()
            .map(|listener| (listener.name.to_string(), listener.node.address))
            .collect()
    }

    /// Returns the metrics of the active table, summed over all workers.
    pub async fn traffic(&self) -> Traffic {
        let mut sum = self.dropped_telemetry_counts();
        self.query_workers(Command::Gather, |metrics| sum.add(&metrics)).await;
        sum
    }

    /// Returns the traffic totals of this node. This is much cheaper than the full metrics of
    /// [`Proxy::traffic`].
    pub async fn activity(&self) -> Activity {
        let mut sum = Activity::default();
        self.query_workers(Command::Activity, |own| sum.add(own)).await;
        sum
    }

    /// Returns the counts of dropped log lines and spans, which are not kept per worker.
    fn dropped_telemetry_counts(&self) -> Traffic {
        Traffic {
            access_log_dropped: self.config.access_log.as_ref().map(access_log::Handle::dropped),
            spans_dropped: self.config.traces.as_ref().map(traces::Handle::dropped),
            ..Traffic::default()
        }
    }

    /// Returns the most recent failed requests, unsorted.
    pub async fn failures(&self) -> Vec<FailedRequest> {
        let mut failures = Vec::new();
        self.query_workers(Command::Failures, |own| failures.extend(own)).await;
        failures
    }

    /// Returns the number of requests and streams that are open to `address`.
    pub(crate) async fn requests_in_flight_to(&self, address: &str) -> u64 {
        let mut total = 0;
        self.query_workers(|reply| Command::InFlight(address.into(), reply), |count| total += count).await;
        total
    }

    /// Returns whether an endpoint is ready for requests, or `None` if the service does not have it.
    pub(crate) fn endpoint_readiness(&self, service: &str, address: &str) -> Option<Result<(), String>> {
        let table = self.table();
        let upstream = table.upstreams.iter().find(|upstream| *upstream.name == *service)?;
        Some(upstream.endpoints[upstream.index_of_address(address)?].state.readiness(&upstream.service))
    }

    /// Returns the outcomes of the requests since the previous call. A route may appear once for each worker.
    pub(crate) async fn take_outcomes(&self) -> Vec<RouteOutcomes> {
        let mut outcomes = Vec::new();
        self.query_workers(Command::Outcomes, |own| outcomes.extend(own)).await;
        outcomes
    }

    /// Returns the workers' samples of recent requests.
    pub(crate) async fn request_samples(&self) -> Vec<RequestSample> {
        let mut samples = Vec::new();
        self.query_workers(Command::Samples, |own| samples.extend(own)).await;
        samples
    }

    /// Sends a command to each worker and passes the replies to `take`. Skips a worker that has exited or
    /// does not reply in time.
    async fn query_workers<T>(
        &self,
        command: impl Fn(oneshot::Sender<T>) -> Command,
        mut take: impl FnMut(T),
    ) {
        for worker in &self.workers {
            let (reply, replied) = oneshot::channel();
            let ask = async {
                worker.commands.send(command(reply)).await.ok()?;
                replied.await.ok()
            };
            if let Ok(Some(value)) = tokio::time::timeout(WORKER_REPLY_TIMEOUT, ask).await {
                take(value);
            }
        }
    }

    /// Returns the Prometheus metrics, including the counters of recently removed routes and services.
    pub async fn gather(&self) -> Vec<prometheus::proto::MetricFamily> {
        let (mut sum, mut gone) = (self.dropped_telemetry_counts(), RetainedMetrics::default());
        let add = |(own, own_gone): (Traffic, _)| {
            sum.add(&own);
            gone.add(own_gone);
        };
        self.query_workers(Command::Scrape, add).await;
        gone.merge_into(&mut sum, Instant::now());
        let mut families = sum.families();
        let routing = &self.table().routing;
        let streamed = routing.listeners.values().flat_map(Listener::services).map(String::as_str);
        let routed = routing.counted.iter().map(|(_, service)| &**service).chain(streamed).collect();
        families.extend(backends::endpoint_metric_families(&self.backends(), &routed));
        families.extend(routing.certificates.expiry_metric_family());
        families.extend(self.shared.cache.get().into_iter().flat_map(|cache| cache.metric_families()));
        families.extend(self.shared.sessions.metric_families());
        // Count the control plane's tasks, because this method is called on the control plane's runtime.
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
        Backends::from_upstreams(&self.table().upstreams, Instant::now())
    }

    /// Returns a handle for each service, so that callers can inspect endpoints one service at a time.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceView> {
        self.table().upstreams.iter().cloned().map(ServiceView).collect()
    }

    /// Returns the endpoints of DNS-resolved services that failed a request or health check within `time`.
    #[must_use]
    pub fn failed_within(&self, time: Duration) -> BTreeSet<SocketAddr> {
        backends::recently_failed_addresses(&self.table().upstreams, time)
    }

    /// Explains how `table`, compiled from `document`, would handle a request for an absolute URL. If
    /// `listener` is `None`, the URL's port selects the listener.
    pub fn explain(
        &self,
        document: &Document,
        table: &RoutingTable,
        request: &Parts,
        listener: Option<&str>,
    ) -> Result<Explanation, String> {
        let open = self.lock_open_listeners().clone();
        let bound = |name, address| {
            let same = open
                .iter()
                .find(|open| listener_key(&open.name, open.requested) == listener_key(name, address));
            BoundListener { name, address: same.map_or(address, |open| open.node.address) }
        };
        let listeners: Vec<BoundListener<'_>> =
            self.listener_addresses(table).map(|(name, address)| bound(name, address)).collect();
        let at = find_listener_for_url(document, &listeners, &request.uri, listener)?;
        Ok(explain(document, table, at, request))
    }

    /// Whether [`Proxy::drain`] has begun.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Shuts down gracefully. Accepts connections for another `drain_wait`, then closes each connection after
    /// its response, and aborts the rest after `drain_deadline`. A repeated call only waits for the workers
    /// to exit.
    pub async fn drain(&self) {
        self.drain_after(self.config.drain_wait).await;
    }

    /// Like [`Proxy::drain`], with `wait` instead of the configured `drain_wait`.
    pub async fn drain_after(&self, wait: Duration) {
        if !self.draining.swap(true, Ordering::Relaxed) {
            tokio::time::sleep(wait).await;
            let _no_publication = self.publishing.lock().await;
            let deadline = Instant::now() + self.config.drain_deadline;
            for worker in &self.workers {
                // Ignore a send error, which means that the worker has exited already.
                let _ = worker.commands.send(Command::Drain(deadline)).await;
            }
        }
        for worker in &self.workers {
            let mut ended = worker.ended.lock().await;
            if !ended.is_terminated() {
                // Wait for the worker thread to exit. A closed channel also means that it has exited.
                let _ = (&mut *ended).await;
            }
        }
    }

    /// Waits until every worker has executed its queued commands.
    async fn wait_for_workers(&self) {
        for worker in &self.workers {
            let (reply, settled) = oneshot::channel();
            if worker.commands.send(Command::Settle(reply)).await.is_ok() {
                // Wait for the worker's acknowledgement. The channel closes without one if the worker has
                // exited.
                let _ = settled.await;
            }
        }
    }

    fn lock_open_listeners(&self) -> parking_lot::MutexGuard<'_, Vec<OpenListener>> {
        self.open.lock()
    }

    /// Returns the name and address of each listener, after applying this node's overrides.
    fn listener_addresses<'a>(
        &'a self,
        table: &'a RoutingTable,
    ) -> impl Iterator<Item = (&'a str, SocketAddr)> {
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

    fn bind(&self, listener: &str, address: SocketAddr) -> Result<BoundSockets, PublishError> {
        let taken_over = self.taken_over.lock().at(address);
        let (count, shares) = (self.workers.len(), self.config.shares_ports);
        BoundSockets::new(address, count, taken_over, shares)
            .map_err(|error| PublishError::new(listener, address, &error))
    }

    /// Compares the table's listeners with the open ones by address, and opens what is missing.
    fn plan_listener_changes(
        &self,
        table: &RoutingTable,
        mut reserved: Reserved,
    ) -> Result<ListenerChanges, PublishError> {
        let open = self.lock_open_listeners().clone();
        let mut kept: HashMap<ListenerKey, OpenListener> = open
            .into_iter()
            .map(|listener| (listener_key(&listener.name, listener.requested), listener))
            .collect();
        let mut plan = ListenerChanges::default();
        for (name, address) in self.listener_addresses(table) {
            let name_shared: Arc<str> = name.into();
            let port = listener_key(name, address);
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
            let listener =
                OpenListener { id, name: name_shared, requested: address, serves_http3: false, node };
            plan.next.push(listener.clone());
            plan.new.push((listener, sockets));
        }
        plan.gone = kept.values().map(|listener| listener.id).collect();
        self.plan_http3_changes(table, &mut plan)?;
        Ok(plan)
    }

    fn plan_http3_changes(
        &self,
        table: &RoutingTable,
        plan: &mut ListenerChanges,
    ) -> Result<(), PublishError> {
        for OpenListener { id, name, serves_http3, node, .. } in &mut plan.next {
            let is_wanted = table.routing.listeners[&**name].http3;
            match (std::mem::replace(serves_http3, is_wanted), is_wanted) {
                (false, true) => {
                    self.check_udp_port(name, node.address)?;
                    let sockets = self.udp_ports.lock().bind(node.address, self.workers.len());
                    plan.http3.push((
                        *id,
                        sockets.map_err(|error| PublishError::for_udp(name, node.address, &error))?,
                    ));
                }
                (true, false) => plan.http3.push((*id, Vec::new())),
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a UDP port is free, or is held by a process with which this process is meant to share it.
    fn check_udp_port(&self, listener: &str, address: SocketAddr) -> Result<(), PublishError> {
        let is_shared = self.config.shares_ports || self.is_taking_over();
        self.udp_ports
            .lock()
            .check_available(address, is_shared)
            .map_err(|error| PublishError::for_udp(listener, address, &error))
    }
}

fn listener_key(name: &str, address: SocketAddr) -> ListenerKey {
    (address, (address.port() == 0).then(|| name.to_owned()))
}

impl PublishError {
    fn for_udp(listener: &str, address: SocketAddr, error: &io::Error) -> Self {
        Self {
            listener: listener.to_owned(),
            address,
            reason: format!("UDP, for `http3`: {}", describe_bind_error(error)),
        }
    }

    fn new(listener: &str, address: SocketAddr, error: &io::Error) -> Self {
        Self { listener: listener.to_owned(), address, reason: describe_bind_error(error) }
    }
}

fn describe_bind_error(error: &io::Error) -> String {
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
