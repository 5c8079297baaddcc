//! The data plane, which forwards traffic between clients and endpoints.
//!
//! [`Proxy`] owns the worker threads and their routing table. It does not depend on the cluster or the
//! control plane. Requests are decided from local memory, except under a rate limit too small to divide among
//! nodes, for which a request waits up to 0.1 s for another node. The crate's README lists the layers, and
//! `tests/it/project/imports.rs` enforces them. The modules `framing`, `head`, `net` and `worker` are in [`gogate_http`].
//!
//! The control plane compiles a [`RoutingTable`] and passes it to [`Proxy::publish`]. It also uses [`reloading`] for
//! its own files.
//!
//! # HTTP requests
//!
//! 1. `downstream` accepts the connection and reads the request with `framing`, which rejects ambiguous
//!    messages.
//! 2. `exchange::pipeline` loads the worker's view of the routing table and uses it until the request ends.
//! 3. `exchange::lookup` normalizes the path and finds the route, or fails with 404 or 405.
//! 4. `head::headers` rewrites the headers. The route's `exchange::stages` then run its policies, select a service, and may
//!    respond from the cache or copy the request to a mirror.
//! 5. `exchange::actions` responds locally or forwards the request.
//! 6. `upstream` selects an endpoint and a connection. `exchange::actions::forward` sends the request and retries it
//!    if allowed.
//! 7. The response is streamed back and the connection returns to its pool. After a 101, `exchange::actions::upgrade`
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
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

mod auth;
mod cache;
#[cfg(test)]
#[path = "../../../benches/cost.rs"]
mod cost;
mod decoder;
mod downstream;
mod exchange;
mod extension;
mod files;
#[doc(hidden)]
pub mod internal;
mod limiter;
mod listeners;
mod policy;
pub mod reloading;
mod reports;
mod routing;
mod shared;
mod spool;
mod upstream;

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use gogate_config::document::Listener;
use gogate_consumers::{Clock, Enforcer};
use gogate_http::takeover::Sockets;
use gogate_telemetry::{access_log, clock::wall_clock_ms, traces};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use self::{
    auth::passwords::PasswordVerifier,
    cache::store::ResponseCache,
    downstream::{
        permit::NodeListener,
        ports::UdpPorts,
        thread::{Command, WorkerHandle},
    },
    exchange::{admission::stream_loops::OpenHellos, server::NodeState},
    reloading::refresher::FileRefresher,
    routing::tickets::SharedTicketKeys,
    upstream::health::{Prober, snapshot::HealthSnapshot},
};
use crate::reloading::{ReloadProblem, ReloadStatus};

pub use self::{
    auth::oidc,
    cache::purge::Purge,
    exchange::{
        lookup::explain::{Explanation, split_shares},
        stages::models::response_ids::ResponseIdKey,
    },
    files::{site::ServedSite, sources::FileSources},
    limiter::{BudgetShare, ClusterBudget, ClusterBudgets, OwnerQuestion, client_rates::ClientRates},
    listeners::{PublishError, Reserved},
    policy::{plan_period_unit, plan_quota, steps_in_execution_order},
    routing::{
        action::canary::CanarySplit,
        auth_bypass::find_auth_bypasses,
        certificate_store::{CertificateStore, OnDemandRequest},
        compile_error::CompileError,
        compiled_document::Routing,
        managed::ChallengeResponses,
        replay::{Replay, ReplayResult},
        table::RoutingTable,
        tickets::{LIFETIME as TICKET_LIFETIME, TicketKeys},
    },
    upstream::{
        backends::{Backend, Backends, ServiceView},
        forbidden::ForbiddenAddresses,
        health::http2::check_grpc_health,
        names::{Names, ResolvedAddress},
        plan::ReleaseIdentity,
    },
};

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
    /// The health of endpoints in the previous process, until a routing table has those endpoints.
    inherited_health: Mutex<HealthSnapshot>,
    ticket_keys: SharedTicketKeys,
    zone: OnceLock<Arc<str>>,
    families: Arc<upstream::traffic::ServiceFamilies>,
    /// Whether listeners on `0.0.0.0` also accept IPv6.
    dual_stack: AtomicBool,
}

/// A listener that the workers accept on.
#[derive(Debug, Clone)]
struct OpenListener {
    id: u64,
    name: Arc<str>,
    requested: SocketAddr,
    is_udp: bool,
    serves_http3: bool,
    node: Arc<NodeListener>,
}

impl Proxy {
    /// Starts the workers with an empty table: no listeners, and 404 everywhere.
    pub fn start(config: ProxyConfig) -> io::Result<Proxy> {
        let shared = Arc::new(NodeState {
            table: ArcSwap::from_pointee(RoutingTable::default()),
            table_replaced: tokio::sync::Notify::new(),
            connections: Arc::default(),
            files: Arc::default(),
            spool: Arc::default(),
            hellos: OpenHellos::default(),
            cache: OnceLock::new(),
            enforcer: Arc::new(Enforcer::new(Clock { at: Instant::now(), unix_ms: wall_clock_ms() })),
            passwords: PasswordVerifier::default(),
            sessions: Arc::default(),
            response_id_key: ResponseIdKey::default(),
            background_directory: OnceLock::new(),
            background_slots: Arc::default(),
            resumes_responses: std::sync::Once::new(),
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
            inherited_health: Mutex::default(),
            ticket_keys: SharedTicketKeys::default(),
            zone: OnceLock::new(),
            families: Arc::default(),
            dual_stack: AtomicBool::new(false),
        })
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

    /// Sets the directory for bodies that do not fit into memory. This has an effect only before the first request.
    pub fn set_spool_directory(&self, directory: std::path::PathBuf) {
        self.shared.spool.set_directory(directory);
    }

    /// Sets the directory in which the background responses of language models survive a restart.
    pub fn set_background_directory(&self, directory: std::path::PathBuf) {
        self.shared.background_directory.get_or_init(|| directory);
    }

    /// Sets the size of the response cache. This has an effect only before the first table is published.
    pub fn set_cache_memory(&self, bytes: u64) {
        self.shared.cache.get_or_init(|| ResponseCache::new(Some(bytes)));
    }

    /// Sets the zone in which this node runs. Call it before the first table is published.
    pub fn set_zone(&self, zone: &str) {
        self.zone.get_or_init(|| zone.into());
    }

    /// Removes responses from this node's cache. This may visit every response, so it can block.
    pub fn purge_cache(&self, purges: &[Purge]) {
        if let Some(cache) = self.shared.cache.get() {
            cache.purge(purges, &self.table().routing.policy_usage.cache_query_filters);
        }
    }

    /// Returns the state of single sign-on, which the control plane maintains.
    pub fn sessions(&self) -> &Arc<oidc::Sessions> {
        &self.shared.sessions
    }

    /// Returns whether the active document has an `oidc` policy.
    pub fn has_oidc(&self) -> bool {
        self.table().routing.has_oidc
    }

    /// Returns the key that seals the ids of language models' stored responses.
    pub fn response_id_key(&self) -> &ResponseIdKey {
        &self.shared.response_id_key
    }

    /// Returns whether the active document has a route with `models`. This visits every route.
    pub fn has_models(&self) -> bool {
        self.table().routing.routes.iter().any(|route| route.models().is_some())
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
        (table.since, table.zone) = (Some(Instant::now()), self.zone.get().cloned());
        table.families = Arc::clone(&self.families);
        self.inherited_health.lock().restore(|service| table.upstream(service));
        let table = Arc::new(table);
        self.shared.table.store(Arc::clone(&table));
        self.shared.table_replaced.notify_waiters();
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
    pub fn reload_problems(&self) -> Vec<(String, Arc<ReloadProblem>)> {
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
    pub fn files(&self) -> &Arc<FileSources> {
        &self.shared.files
    }

    /// Returns the active routing table.
    #[must_use]
    pub fn table(&self) -> Arc<RoutingTable> {
        self.shared.table.load_full()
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
}
