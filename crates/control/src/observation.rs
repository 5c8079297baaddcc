//! Reports this node's traffic, failed requests and endpoints to the admin API of any node, through the peer
//! port.
//!
//! Expensive reports are cached for half a second, and their size is bounded regardless of the
//! configuration's size. Rates are computed by comparing the counters with those saved by a query up to about
//! ten seconds earlier. While no reports are requested, only the few totals for [`history`] are collected.

pub mod endpoints;
pub mod history;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_cluster::Cluster;
use gogate_proxy::Proxy;
use gogate_telemetry::{histogram::Histogram, traffic::Traffic};
use serde::{Deserialize, Serialize};
use tokio::{runtime::Handle, task::spawn_blocking};

use self::{
    endpoints::{AllEndpoints, Selection},
    history::{History, counter_rate_per_second},
};
use crate::sources::docker::status::{self as docker, Status as DockerStatus};

/// The name under which peers request a node's traffic statistics.
pub const TRAFFIC: &str = "traffic";
/// The name under which peers request a node's most recent failed requests.
pub const FAILURES: &str = "failures";
/// The name under which nodes up to version 0.2.0 request a peer's unfiltered list of endpoints.
pub const BACKENDS: &str = "backends";
/// The prefix of the name under which peers request a filtered list of endpoints. A [`Selection`] in JSON
/// follows the prefix.
pub const SELECTED: &str = "endpoints ";
/// The name under which peers request a node's traffic of the last five minutes.
pub const HISTORY: &str = "history";

/// How long a report about traffic or endpoints is cached.
const CACHE_TTL: Duration = Duration::from_millis(500);
/// Timeout for a report about traffic. Without it, queries would pile up while a proxy worker is stalled.
const TRAFFIC_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time window over which request rates and latencies are computed. The window is shorter at first,
/// because counters are only sampled while statistics are being requested.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Minimum interval between the counter snapshots that are stored for computing rates.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of routes, and of endpoints, in a report. The busiest are included.
const REPORT_ROWS_MAX: usize = 1000;

/// A briefly cached value that concurrent callers compute only once.
#[derive(Debug)]
pub struct Fresh<T>(tokio::sync::Mutex<Option<(Instant, Arc<T>)>>);

/// The request statistics of a route, a service or an endpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RequestStatistics {
    /// The number of responses by status code since the node started.
    pub codes: BTreeMap<u16, u64>,
    /// Requests per second within the measurement window.
    pub rate: f64,
    /// 5xx responses per second within the measurement window.
    pub error_rate: f64,
    /// 4xx responses per second within the measurement window.
    #[serde(default)]
    pub client_error_rate: f64,
    /// Request durations within the measurement window, or since the node started if there is no window.
    pub durations: Histogram,
    /// The number of requests by cache result since the node started.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub cache: BTreeMap<String, u64>,
}

/// A node's report of its traffic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// The length of the measurement window. It is 0 if there was no recent query to compute rates from.
    pub window_ms: u64,
    /// The number of open client connections.
    pub connections_active: u64,
    /// The number of client connections since the node started.
    pub connections_total: u64,
    /// Requests refused or failed, by reason.
    pub rejections: BTreeMap<String, u64>,
    /// The statistics of all requests together.
    pub all: RequestStatistics,
    /// Request statistics by route and service.
    pub routes: Vec<(Arc<str>, Arc<str>, RequestStatistics)>,
    /// Request statistics by service and endpoint address.
    pub endpoints: Vec<(Arc<str>, Arc<str>, RequestStatistics)>,
    /// The number of retries by service and reason.
    pub retries: Vec<(Arc<str>, String, u64)>,
    /// Each rate limit's name, and its admitted and refused requests per second.
    pub budgets: Vec<(Arc<str>, f64, f64)>,
    /// Details of the requests that exceeded a rate limit, by the limit's name.
    #[serde(default)]
    pub refusals: BTreeMap<Arc<str>, BudgetRefusals>,
    /// The number of less busy entries that were omitted from `routes`.
    #[serde(default)]
    pub omitted_routes: usize,
    /// The address at which each listener is open on this node.
    #[serde(default)]
    pub listeners: BTreeMap<String, String>,
}

/// The requests that a rate limit refused, or would have refused if it were enforced.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BudgetRefusals {
    /// Requests per second that were admitted only because of `enforce: false`.
    pub tolerated_rate: f64,
    /// The number of requests since the node started that were admitted only because of `enforce: false`.
    pub tolerated: u64,
    /// The number of recent requests over the limit, by rate limit key.
    pub keys: BTreeMap<Arc<str>, u64>,
}

/// Produces the reports about this node's traffic and endpoints.
#[derive(Debug)]
pub struct Observer {
    proxy: Arc<Proxy>,
    docker: Arc<DockerStatus>,
    /// Recent counter snapshots, oldest first.
    counters: parking_lot::Mutex<VecDeque<(Instant, Arc<CounterSnapshot>)>>,
    history: parking_lot::Mutex<History>,
    traffic: Fresh<Bytes>,
    failures: Fresh<Bytes>,
    endpoints: Fresh<AllEndpoints>,
}

type MetricLabelPair = (Arc<str>, Arc<str>);

/// A snapshot of the traffic counters, from which a later query computes rates.
#[derive(Debug, Default)]
struct CounterSnapshot {
    routes: BTreeMap<MetricLabelPair, RequestCounters>,
    endpoints: BTreeMap<MetricLabelPair, RequestCounters>,
    /// For each rate limit, the numbers of requests that were admitted, rejected, and admitted only because
    /// of `enforce: false`. The first number includes the third.
    budgets: BTreeMap<Arc<str>, [u64; 3]>,
}

#[derive(Debug, Clone, Default)]
struct RequestCounters {
    cache: BTreeMap<String, u64>,
    codes: BTreeMap<u16, u64>,
    durations: Histogram,
}

impl<T> Default for Fresh<T> {
    fn default() -> Self {
        Self(tokio::sync::Mutex::default())
    }
}

impl<T> Fresh<T> {
    /// Returns the cached value, or computes it with `work` if it is missing or older than half a second.
    pub async fn get(&self, work: impl Future<Output = T>) -> Arc<T> {
        let mut stored = self.0.lock().await;
        if let Some((at, value)) = &*stored
            && at.elapsed() < CACHE_TTL
        {
            return Arc::clone(value);
        }
        let value = Arc::new(work.await);
        *stored = Some((Instant::now(), Arc::clone(&value)));
        value
    }
}

impl Observer {
    /// Creates the observer and registers it to respond to the queries of all nodes. Reports are computed on
    /// the caller's runtime, so that they do not delay the cluster's thread.
    pub fn start(proxy: Arc<Proxy>, docker: Arc<DockerStatus>, cluster: &Cluster) -> Arc<Self> {
        let observer = Arc::new(Self {
            proxy,
            docker,
            counters: parking_lot::Mutex::default(),
            history: parking_lot::Mutex::default(),
            traffic: Fresh::default(),
            failures: Fresh::default(),
            endpoints: Fresh::default(),
        });
        let (control, shared) = (Handle::current(), Arc::clone(&observer));
        cluster.observe_with(move |view| {
            let observer = Arc::clone(&shared);
            let report = control.spawn(async move { observer.render_named_report(&view).await });
            Box::pin(async { report.await.ok().flatten().unwrap_or_default() })
        });
        observer
    }

    /// Samples the traffic periodically. Never returns.
    pub async fn keep_history(self: Arc<Self>) {
        let mut sampled = Instant::now();
        loop {
            tokio::time::sleep(history::PERIOD).await;
            let activity = self.proxy.activity().await;
            let before = std::mem::replace(&mut sampled, Instant::now());
            self.history.lock().add(activity, sampled - before);
        }
    }

    /// Returns the report with the name `view`, such as `traffic`, as JSON. Returns `None` if the name is
    /// unknown or the report times out.
    async fn render_named_report(&self, view: &str) -> Option<Bytes> {
        let report = match view {
            TRAFFIC => {
                let report = self.traffic.get(async { to_json_bytes(&self.report_traffic().await) });
                tokio::time::timeout(TRAFFIC_REPORT_TIMEOUT, report).await.ok()?
            }
            FAILURES => self.failures.get(async { to_json_bytes(&self.proxy.failures().await) }).await,
            HISTORY => {
                return Some(to_json_bytes(&self.history.lock().samples));
            }
            docker::NOTICES => return Some(to_json_bytes(&self.docker.notices())),
            docker::DUTIES => return Some(to_json_bytes(&self.docker.duties())),
            BACKENDS => {
                return self
                    .report_endpoints(|all| to_json_bytes(&all.select(&Selection::default()).endpoints))
                    .await;
            }
            _ => {
                let selection: Selection = serde_json::from_str(view.strip_prefix(SELECTED)?).ok()?;
                return self.report_endpoints(move |all| to_json_bytes(&all.select(&selection))).await;
            }
        };
        Some(Bytes::clone(&report))
    }

    /// Collects and encodes the endpoints on blocking threads, because a long list would delay other calls.
    async fn report_endpoints(
        &self,
        encode: impl FnOnce(&AllEndpoints) -> Bytes + Send + 'static,
    ) -> Option<Bytes> {
        let proxy = Arc::clone(&self.proxy);
        let all =
            async { spawn_blocking(move || AllEndpoints::from_proxy(&proxy)).await.unwrap_or_default() };
        let all = self.endpoints.get(all).await;
        spawn_blocking(move || encode(&all)).await.ok()
    }

    async fn report_traffic(&self) -> NodeTraffic {
        let mut refused_keys = self.proxy.activity().await.refusals;
        let traffic = self.proxy.traffic().await;
        let counters = Arc::new(CounterSnapshot::from_traffic(&traffic));
        let (before, window) = self.rotate_counter_snapshots(&counters);
        let nothing = CounterSnapshot::default();
        let before = before.as_deref().unwrap_or(&nothing);
        let flows = |now: &BTreeMap<MetricLabelPair, RequestCounters>,
                     before: &BTreeMap<MetricLabelPair, RequestCounters>| {
            let flow = |(names, requests): (&MetricLabelPair, &RequestCounters)| {
                let flow = requests.stats_since(before.get(names), window);
                (Arc::clone(&names.0), Arc::clone(&names.1), flow)
            };
            now.iter().map(flow).collect::<Vec<_>>()
        };
        let mut routes = flows(&counters.routes, &before.routes);
        let mut all = RequestStatistics::default();
        routes.iter().for_each(|(_, _, flow)| all.add(flow));
        let omitted_routes = routes.len().saturating_sub(REPORT_ROWS_MAX);
        truncate_to_busiest_rows(&mut routes);
        let mut endpoints = flows(&counters.endpoints, &before.endpoints);
        truncate_to_busiest_rows(&mut endpoints);
        let budgets = counters.budgets.iter().map(|(name, now)| {
            let [admitted, refused, _] = before.budgets.get(name).copied().unwrap_or_default();
            (
                Arc::clone(name),
                counter_rate_per_second(now[0], admitted, window),
                counter_rate_per_second(now[1], refused, window),
            )
        });
        let refusals = counters.budgets.iter().map(|(name, &[.., tolerated])| {
            let tolerated_rate =
                counter_rate_per_second(tolerated, before.budgets.get(name).map_or(0, |old| old[2]), window);
            let keys = refused_keys.remove(name).unwrap_or_default();
            (Arc::clone(name), BudgetRefusals { tolerated_rate, tolerated, keys })
        });
        let retries = traffic.retries.iter();
        NodeTraffic {
            window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
            connections_active: traffic.connections.values().map(|own| own.active).sum(),
            connections_total: traffic.connections.values().map(|own| own.total).sum(),
            rejections: traffic
                .rejections
                .iter()
                .map(|(reason, count)| ((*reason).to_owned(), *count))
                .collect(),
            all,
            routes,
            endpoints,
            retries: retries
                .map(|((service, reason), count)| (Arc::clone(service), (*reason).to_owned(), *count))
                .collect(),
            listeners: self
                .proxy
                .addresses()
                .into_iter()
                .map(|(name, address)| (name, address.to_string()))
                .collect(),
            budgets: budgets.collect(),
            refusals: refusals.collect(),
            omitted_routes,
        }
    }

    /// Returns the counter snapshot from about [`RATE_WINDOW`] ago and its age, and stores `now` for later
    /// queries.
    fn rotate_counter_snapshots(
        &self,
        now: &Arc<CounterSnapshot>,
    ) -> (Option<Arc<CounterSnapshot>>, Duration) {
        let at = Instant::now();
        let mut stored = self.counters.lock();
        stored.retain(|(before, _)| at.duration_since(*before) < RATE_WINDOW + SNAPSHOT_INTERVAL);
        let oldest =
            stored.front().map(|(before, counters)| (Arc::clone(counters), at.duration_since(*before)));
        if stored.back().is_none_or(|(last, _)| at.duration_since(*last) >= SNAPSHOT_INTERVAL) {
            stored.push_back((at, Arc::clone(now)));
        }
        match oldest {
            Some((counters, window)) => (Some(counters), window),
            None => (None, Duration::ZERO),
        }
    }
}

fn to_json_bytes(view: &impl Serialize) -> Bytes {
    serde_json::to_vec(view).expect("a view has only string and integer keys").into()
}

fn truncate_to_busiest_rows(rows: &mut Vec<(Arc<str>, Arc<str>, RequestStatistics)>) {
    if rows.len() > REPORT_ROWS_MAX {
        rows.sort_by(|(_, _, a), (_, _, b)| {
            b.rate.total_cmp(&a.rate).then_with(|| b.requests().cmp(&a.requests()))
        });
        rows.truncate(REPORT_ROWS_MAX);
    }
}

impl CounterSnapshot {
    fn from_traffic(traffic: &Traffic) -> Self {
        let mut counters = Self::default();
        for (labels, count) in &traffic.requests {
            let names = (Arc::clone(&labels.route), Arc::clone(&labels.service));
            *counters.routes.entry(names).or_default().codes.entry(labels.code).or_default() += count;
        }
        for ((route, service, result), count) in &traffic.cache {
            let names = (Arc::clone(route), Arc::clone(service));
            counters.routes.entry(names).or_default().cache.insert((*result).to_owned(), *count);
        }
        for (names, durations) in &traffic.durations {
            counters.routes.entry(names.clone()).or_default().durations = *durations;
        }
        for (names, totals) in &traffic.endpoints {
            let requests = RequestCounters {
                codes: totals.codes.clone(),
                durations: totals.durations,
                cache: BTreeMap::new(),
            };
            counters.endpoints.insert(names.clone(), requests);
        }
        for ((budget, decision), count) in &traffic.decisions {
            let [admitted, refused, tolerated] = counters.budgets.entry(Arc::clone(budget)).or_default();
            *(if *decision == "refused" { refused } else { admitted }) += count;
            if *decision == "tolerated" {
                *tolerated += count;
            }
        }
        counters
    }
}

impl RequestCounters {
    fn stats_since(&self, before: Option<&RequestCounters>, window: Duration) -> RequestStatistics {
        let count =
            |codes: &BTreeMap<u16, u64>, from| codes.range(from..).map(|(_, count)| count).sum::<u64>();
        let old = |from| before.map_or(0, |before| count(&before.codes, from));
        RequestStatistics {
            codes: self.codes.clone(),
            cache: self.cache.clone(),
            rate: counter_rate_per_second(count(&self.codes, 0), old(0), window),
            error_rate: counter_rate_per_second(count(&self.codes, 500), old(500), window),
            client_error_rate: counter_rate_per_second(
                count(&self.codes, 400) - count(&self.codes, 500),
                old(400) - old(500),
                window,
            ),
            durations: before.map_or(self.durations, |before| self.durations.since(&before.durations)),
        }
    }
}

impl RequestStatistics {
    /// Returns the number of requests since the node started.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.codes.values().sum()
    }

    /// Adds the statistics of another node or route.
    pub fn add(&mut self, more: &RequestStatistics) {
        for (code, count) in &more.codes {
            *self.codes.entry(*code).or_default() += count;
        }
        for (result, count) in &more.cache {
            *self.cache.entry(result.clone()).or_default() += count;
        }
        self.rate += more.rate;
        self.error_rate += more.error_rate;
        self.client_error_rate += more.client_error_rate;
        self.durations.add(&more.durations);
    }
}
