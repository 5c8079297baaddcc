//! Collects the workers' counters, and describes the services and routes of the active table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use gogate_config::document::{Document, Listener};
use gogate_http::{
    memory::{Kind, memory_max, used_bytes},
    worker::{activity::Activity, gone::RetainedMetrics, samples::RequestSample},
};
use gogate_telemetry::{
    access_log,
    failures::FailedRequest,
    metrics::{MEMORY_LIMIT_BYTES, MEMORY_USED_BYTES, RESERVED_BYTES, SPOOL_BYTES, TASKS, gauge},
    outcomes::RouteOutcomes,
    traces,
    traffic::Traffic,
};
use http::request::Parts;
use tokio::{sync::oneshot, time::timeout};

use super::{
    Backends, Explanation, Proxy, RoutingTable, ServiceView,
    downstream::{
        thread::{Command, WorkerHandle},
        udp::overflows::Overflows,
    },
    listeners::listener_key,
    upstream::{backends, health::usability::check_connections},
};
use crate::exchange::lookup::{
    explain::explain,
    find_listener::{BoundListener, find_listener_for_url},
};

/// Timeout for a query whose result is still useful without the reply of a stalled worker.
const WORKER_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

impl Proxy {
    /// Returns the metrics of the active table, summed over all workers. Waits while a worker is stalled.
    pub async fn traffic(&self) -> Traffic {
        let mut sum = self.dropped_telemetry_counts();
        self.query_all_workers(Command::Gather, |metrics| sum.add(&metrics)).await;
        sum
    }

    /// Returns the traffic totals of this node. This is much cheaper than the full metrics of
    /// [`Proxy::traffic`]. Waits while a worker is stalled.
    pub async fn activity(&self) -> Activity {
        let mut sum = Activity::default();
        self.query_all_workers(Command::Activity, |own| sum.add(own)).await;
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
        self.query_responsive_workers(Command::Failures, |own| failures.extend(own)).await;
        failures
    }

    /// Returns the number of requests and streams that are open to `address`. A worker that does not reply in
    /// time counts as one request, because a deployment stops the endpoint as soon as the number is zero.
    pub async fn requests_in_flight_to(&self, address: &str) -> u64 {
        // Query all workers at once, because the caller ignores a node that responds too late.
        let command = |reply| Command::InFlight(address.into(), reply);
        let queries =
            self.workers.iter().map(|worker| timeout(WORKER_REPLY_TIMEOUT, query_worker(worker, command)));
        join_all(queries).await.into_iter().map(|count| count.map_or(1, Option::unwrap_or_default)).sum()
    }

    /// Returns whether an endpoint is ready for requests, or `None` if the service does not have it. A host name is ready
    /// if any of its IP addresses is.
    pub fn endpoint_readiness(&self, service: &str, address: &str) -> Option<Result<(), String>> {
        let table = self.table();
        let upstream = table.upstream(service)?;
        let endpoints = upstream.endpoints.iter().filter(|endpoint| endpoint.target.belongs_to(address));
        endpoints.map(|endpoint| endpoint.state.readiness(&upstream.service)).reduce(Result::or)
    }

    /// Returns the outcomes of the requests since the previous call. A route may appear once for each worker.
    pub async fn take_outcomes(&self) -> Vec<RouteOutcomes> {
        let mut outcomes = Vec::new();
        self.query_responsive_workers(Command::Outcomes, |own| outcomes.extend(own)).await;
        outcomes
    }

    /// Connects to the endpoints of a route's canary, and if necessary of its stable side, so that this node knows whether they are running.
    #[doc(hidden)]
    pub async fn check_canary(&self, route: &str) {
        let table = self.table();
        if let Some(split) = table.canaries().iter().find(|split| *split.route == *route) {
            check_connections(&table.upstreams[split.canary.upstream], self.forbidden()).await;
            if !split.can_canary_serve(&table.upstreams) {
                check_connections(
                    &table.upstreams[split.stable_side(&table.upstreams).upstream],
                    self.forbidden(),
                )
                .await;
            }
        }
    }

    /// Returns the workers' samples of recent requests.
    pub async fn request_samples(&self) -> Vec<RequestSample> {
        let mut samples = Vec::new();
        self.query_responsive_workers(Command::Samples, |own| samples.extend(own)).await;
        samples
    }

    /// Sends a command to each worker and passes the replies to `take`. Skips a worker that has exited or
    /// does not reply in time.
    pub(super) async fn query_responsive_workers<T>(
        &self,
        command: impl Fn(oneshot::Sender<T>) -> Command,
        mut take: impl FnMut(T),
    ) {
        for worker in &self.workers {
            if let Ok(Some(value)) = timeout(WORKER_REPLY_TIMEOUT, query_worker(worker, &command)).await {
                take(value);
            }
        }
    }

    /// Sends a command to each running worker and passes the replies to `take`, however long they take. Use
    /// this for counters, because a sum that lacks a worker looks like a reset of the counter.
    async fn query_all_workers<T>(
        &self,
        command: impl Fn(oneshot::Sender<T>) -> Command,
        mut take: impl FnMut(T),
    ) {
        for worker in &self.workers {
            if let Some(value) = query_worker(worker, &command).await {
                take(value);
            }
        }
    }

    /// Returns the Prometheus metrics, including the counters of recently removed routes and services. Waits
    /// while a worker is stalled.
    pub async fn gather(&self) -> Vec<prometheus::proto::MetricFamily> {
        self.metric_families(&self.scrape().await)
    }

    /// Returns the counters for [`Self::metric_families`]. Waits while a worker is stalled.
    pub async fn scrape(&self) -> Traffic {
        self.count_udp_overflows().await;
        let (mut sum, mut gone) = (self.dropped_telemetry_counts(), RetainedMetrics::default());
        let add = |(own, own_gone): (Traffic, _)| {
            sum.add(&own);
            gone.add(own_gone);
        };
        self.query_all_workers(Command::Scrape, add).await;
        gone.merge_into(&mut sum, Instant::now());
        sum
    }

    /// Makes the workers count the datagrams that the kernel has dropped on their sockets.
    async fn count_udp_overflows(&self) {
        if !self.table().routing.listeners.values().any(Listener::is_udp) {
            return;
        }
        let overflows = Arc::new(tokio::task::spawn_blocking(Overflows::read).await.unwrap_or_default());
        if !overflows.is_empty() {
            for worker in &self.workers {
                // Ignore a send error, which means that the worker has exited.
                let _ = worker.commands.send(Command::CountOverflows(Arc::clone(&overflows))).await;
            }
        }
    }

    /// Converts the workers' counters to Prometheus metrics, and adds the gauges of the whole proxy.
    #[must_use]
    pub fn metric_families(&self, sum: &Traffic) -> Vec<prometheus::proto::MetricFamily> {
        let mut families = sum.families();
        let table = self.table();
        let routing = &table.routing;
        let streamed = routing.listeners.values().flat_map(Listener::services).map(String::as_str);
        // A pipeline stops the release that receives no requests, which must not look like an outage.
        let idle: BTreeSet<_> = table
            .canaries()
            .iter()
            .flat_map(|split| split.idle_services(&table.upstreams).map(|service| (&*split.route, service)))
            .collect();
        let counted =
            routing.counted.iter().filter(|(route, service)| !idle.contains(&(&**route, &**service)));
        let routed = counted.map(|(_, service)| &**service).chain(streamed).collect();
        families.extend(backends::waiting_requests_metric_families(&table.upstreams));
        families.extend(backends::endpoint_metric_families(&self.backends(), &routed));
        families.extend(routing.certificates.expiry_metric_family());
        families.extend(self.shared.cache.get().into_iter().flat_map(|cache| cache.metric_families()));
        families.extend(self.shared.sessions.metric_families());
        let mut reserved = BTreeMap::<_, usize>::new();
        for kind in Kind::ALL {
            *reserved.entry(kind.label()).or_default() += kind.reserved_bytes();
        }
        let reserved = reserved.into_iter().map(|(label, bytes)| (vec![("kind", label)], bytes as f64));
        families.push(gauge(RESERVED_BYTES, "memory that is reserved for traffic", reserved));
        let used = [(Vec::new(), used_bytes() as f64)];
        families.push(gauge(MEMORY_USED_BYTES, "memory that counts against the limit", used));
        families.push(gauge(MEMORY_LIMIT_BYTES, "the memory limit", [(Vec::new(), memory_max() as f64)]));
        let spooled = [(Vec::new(), self.shared.spool.used_bytes() as f64)];
        families.push(gauge(SPOOL_BYTES, "disk space of spooled bodies", spooled));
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
        Backends::from_upstreams(&self.table().upstreams_by_name(), Instant::now())
    }

    /// Returns a handle for each service, so that callers can inspect endpoints one service at a time.
    #[must_use]
    pub fn services(&self) -> Vec<ServiceView> {
        self.table().upstreams_by_name().into_iter().map(ServiceView).collect()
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
            let same = open.iter().find(|open| open.key() == listener_key(table, name, address));
            BoundListener { name, address: same.map_or(address, |open| open.node.address) }
        };
        let listeners: Vec<BoundListener<'_>> =
            self.listener_addresses(table).map(|(name, address)| bound(name, address)).collect();
        let at = find_listener_for_url(document, &listeners, &request.uri, listener)?;
        Ok(explain(document, table, at, request))
    }
}

/// Sends a command to a worker and waits for the reply. Returns `None` if the worker has exited.
async fn query_worker<T>(
    worker: &WorkerHandle,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Option<T> {
    let (reply, replied) = oneshot::channel();
    worker.commands.send(command(reply)).await.ok()?;
    replied.await.ok()
}
