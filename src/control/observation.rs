//! What this node sees of its traffic, its failures and its endpoints, for views of the whole cluster.
//!
//! Job: [`Observer`] responds to any node's admin API, through the peers' port. Invariants: each view is worked out once in
//! [`FRESH`], however many look; it is bounded, whatever the size of the document; rates need somebody who looks again
//! within [`WINDOW`], so that only the few totals of [`history`] are read while nobody does. Neighbours: `admin::views`
//! asks the nodes, the proxy's metrics are the source.

pub mod endpoints;
pub mod history;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_cluster::Cluster;
use serde::{Deserialize, Serialize};
use tokio::{runtime::Handle, task::spawn_blocking};

use self::{
    endpoints::{AllEndpoints, Selection},
    history::{History, rate},
};
use super::docker::status::{self as docker, Status as DockerStatus};
use crate::{
    proxy::Proxy,
    telemetry::{histogram::Histogram, traffic::Traffic},
};

/// The views that a node has.
pub const TRAFFIC: &str = "traffic";
/// The last requests that failed.
pub const FAILURES: &str = "failures";
/// The endpoints of all services as a plain list, which nodes up to 0.2.0 ask for.
pub const BACKENDS: &str = "backends";
/// The endpoints of the [`Selection`] that follows as JSON.
pub const SELECTED: &str = "endpoints ";
/// The traffic of the last minutes.
pub const HISTORY: &str = "history";

/// For how long a view is shown again as it is.
const FRESH: Duration = Duration::from_millis(500);
/// What rates and latencies are of, if somebody has looked for as long.
const WINDOW: Duration = Duration::from_secs(10);
/// Between two counts that are kept to compare with.
const STEP: Duration = Duration::from_secs(2);
/// Routes, and endpoints, that are told of: the busiest.
const ROWS_MAX: usize = 1000;

/// A value that many ask for and few work out.
#[derive(Debug)]
pub struct Fresh<T>(tokio::sync::Mutex<Option<(Instant, Arc<T>)>>);

/// The requests of a route, a service or an endpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Flow {
    /// By status, since the start.
    pub codes: BTreeMap<u16, u64>,
    /// A second, within the window.
    pub rate: f64,
    /// Those of them that ended with 5xx.
    pub error_rate: f64,
    /// Within the window; without one, since the start.
    pub durations: Histogram,
}

/// What a node says of its traffic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// 0: nobody looked lately, so there is nothing to compare with.
    pub window_ms: u64,
    /// Open now.
    pub connections_active: u64,
    /// Since the start.
    pub connections_total: u64,
    /// Requests refused or failed, by reason.
    pub rejections: BTreeMap<String, u64>,
    /// All requests.
    pub all: Flow,
    /// By route and service.
    pub routes: Vec<(Arc<str>, Arc<str>, Flow)>,
    /// By service and address.
    pub endpoints: Vec<(Arc<str>, Arc<str>, Flow)>,
    /// By service and reason.
    pub retries: Vec<(Arc<str>, String, u64)>,
    /// By budget: requests that it admitted and refused, a second.
    pub budgets: Vec<(Arc<str>, f64, f64)>,
    /// By budget.
    #[serde(default)]
    pub refusals: BTreeMap<Arc<str>, BudgetRefusals>,
    /// Rows of `routes` that were left out as less busy.
    #[serde(default)]
    pub omitted_routes: usize,
}

/// What a budget did not admit, or would not have.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BudgetRefusals {
    /// Requests a second that passed only because of `enforce: false`.
    pub tolerated_rate: f64,
    /// The same since the start.
    pub tolerated: u64,
    /// Refused or tolerated lately, by key.
    pub keys: BTreeMap<Arc<str>, u64>,
}

/// Sees what this node does.
#[derive(Debug)]
pub struct Observer {
    proxy: Arc<Proxy>,
    docker: Arc<DockerStatus>,
    /// What was counted lately, the oldest first.
    counted: parking_lot::Mutex<VecDeque<(Instant, Arc<Counted>)>>,
    history: parking_lot::Mutex<History>,
    traffic: Fresh<Bytes>,
    failures: Fresh<Bytes>,
    endpoints: Fresh<AllEndpoints>,
}

type Names = (Arc<str>, Arc<str>);

/// What is compared with later.
#[derive(Debug, Default)]
struct Counted {
    routes: BTreeMap<Names, Requests>,
    endpoints: BTreeMap<Names, Requests>,
    /// By budget: admitted, refused, and those of the admitted that were only tolerated.
    budgets: BTreeMap<Arc<str>, [u64; 3]>,
}

#[derive(Debug, Clone, Default)]
struct Requests {
    codes: BTreeMap<u16, u64>,
    durations: Histogram,
}

// === impl Fresh ===

impl<T> Default for Fresh<T> {
    fn default() -> Self {
        Self(tokio::sync::Mutex::default())
    }
}

impl<T> Fresh<T> {
    /// The value, from `work` if it is older than [`FRESH`].
    pub async fn get(&self, work: impl Future<Output = T>) -> Arc<T> {
        let mut kept = self.0.lock().await;
        if let Some((at, value)) = &*kept
            && at.elapsed() < FRESH
        {
            return Arc::clone(value);
        }
        let value = Arc::new(work.await);
        *kept = Some((Instant::now(), Arc::clone(&value)));
        value
    }
}

// === impl Observer ===

impl Observer {
    /// Sees what this proxy does, and tells all nodes that ask. On the runtime of whoever calls this: the cluster's own
    /// thread has no time for it.
    pub fn start(proxy: Arc<Proxy>, docker: Arc<DockerStatus>, cluster: &Cluster) -> Arc<Self> {
        let observer = Arc::new(Self {
            proxy,
            docker,
            counted: parking_lot::Mutex::default(),
            history: parking_lot::Mutex::default(),
            traffic: Fresh::default(),
            failures: Fresh::default(),
            endpoints: Fresh::default(),
        });
        let (control, asked) = (Handle::current(), Arc::clone(&observer));
        cluster.observe_with(move |view| {
            let observer = Arc::clone(&asked);
            let seen = control.spawn(async move { observer.view(&view).await });
            Box::pin(async { seen.await.ok().flatten().unwrap_or_default() })
        });
        observer
    }

    /// Samples the traffic, for ever.
    pub async fn keep_history(self: Arc<Self>) {
        let mut sampled = Instant::now();
        loop {
            tokio::time::sleep(history::PERIOD).await;
            let activity = self.proxy.activity().await;
            let before = std::mem::replace(&mut sampled, Instant::now());
            self.history.lock().add(activity, sampled - before);
        }
    }

    /// None: this build has no such view.
    async fn view(&self, view: &str) -> Option<Bytes> {
        let seen = match view {
            TRAFFIC => self.traffic.get(async { json(&self.see_traffic().await) }).await,
            FAILURES => self.failures.get(async { json(&self.proxy.failures().await) }).await,
            HISTORY => {
                return Some(json(&self.history.lock().samples));
            }
            docker::NOTICES => return Some(json(&self.docker.notices())),
            docker::DUTIES => return Some(json(&self.docker.duties())),
            BACKENDS => {
                return self.see_endpoints(|all| json(&all.select(&Selection::default()).endpoints)).await;
            }
            _ => {
                let selection: Selection = serde_json::from_str(view.strip_prefix(SELECTED)?).ok()?;
                return self.see_endpoints(move |all| json(&all.select(&selection))).await;
            }
        };
        Some(Bytes::clone(&seen))
    }

    /// Of many endpoints this takes longer than other calls should wait.
    async fn see_endpoints(
        &self,
        tell: impl FnOnce(&AllEndpoints) -> Bytes + Send + 'static,
    ) -> Option<Bytes> {
        let proxy = Arc::clone(&self.proxy);
        let all = async { spawn_blocking(move || AllEndpoints::of(&proxy)).await.unwrap_or_default() };
        let all = self.endpoints.get(all).await;
        spawn_blocking(move || tell(&all)).await.ok()
    }

    async fn see_traffic(&self) -> NodeTraffic {
        let mut refused_keys = self.proxy.activity().await.refusals;
        let traffic = self.proxy.traffic().await;
        let counted = Arc::new(Counted::of(&traffic));
        let (before, window) = self.compare_with(&counted);
        let nothing = Counted::default();
        let before = before.as_deref().unwrap_or(&nothing);
        let flows = |now: &BTreeMap<Names, Requests>, before: &BTreeMap<Names, Requests>| {
            let flow = |(names, requests): (&Names, &Requests)| {
                let flow = requests.since(before.get(names), window);
                (Arc::clone(&names.0), Arc::clone(&names.1), flow)
            };
            now.iter().map(flow).collect::<Vec<_>>()
        };
        let mut routes = flows(&counted.routes, &before.routes);
        let mut all = Flow::default();
        routes.iter().for_each(|(_, _, flow)| all.add(flow));
        let omitted_routes = routes.len().saturating_sub(ROWS_MAX);
        keep_busiest(&mut routes);
        let mut endpoints = flows(&counted.endpoints, &before.endpoints);
        keep_busiest(&mut endpoints);
        let budgets = counted.budgets.iter().map(|(name, now)| {
            let [admitted, refused, _] = before.budgets.get(name).copied().unwrap_or_default();
            (Arc::clone(name), rate(now[0], admitted, window), rate(now[1], refused, window))
        });
        let refusals = counted.budgets.iter().map(|(name, &[.., tolerated])| {
            let tolerated_rate = rate(tolerated, before.budgets.get(name).map_or(0, |old| old[2]), window);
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
            budgets: budgets.collect(),
            refusals: refusals.collect(),
            omitted_routes,
        }
    }

    /// What was counted about [`WINDOW`] ago, and how long that is; what is counted now is kept for later.
    fn compare_with(&self, now: &Arc<Counted>) -> (Option<Arc<Counted>>, Duration) {
        let at = Instant::now();
        let mut kept = self.counted.lock();
        kept.retain(|(before, _)| at.duration_since(*before) < WINDOW + STEP);
        let oldest = kept.front().map(|(before, counted)| (Arc::clone(counted), at.duration_since(*before)));
        if kept.back().is_none_or(|(last, _)| at.duration_since(*last) >= STEP) {
            kept.push_back((at, Arc::clone(now)));
        }
        match oldest {
            Some((counted, window)) => (Some(counted), window),
            None => (None, Duration::ZERO),
        }
    }
}

fn json(view: &impl Serialize) -> Bytes {
    serde_json::to_vec(view).expect("its keys are text and numbers").into()
}

fn keep_busiest(rows: &mut Vec<(Arc<str>, Arc<str>, Flow)>) {
    if rows.len() > ROWS_MAX {
        rows.sort_by(|(_, _, a), (_, _, b)| {
            b.rate.total_cmp(&a.rate).then_with(|| b.requests().cmp(&a.requests()))
        });
        rows.truncate(ROWS_MAX);
    }
}

// === impl Counted, Requests ===

impl Counted {
    fn of(traffic: &Traffic) -> Self {
        let mut counted = Self::default();
        for (labels, count) in &traffic.requests {
            let names = (Arc::clone(&labels.route), Arc::clone(&labels.service));
            *counted.routes.entry(names).or_default().codes.entry(labels.code).or_default() += count;
        }
        for (names, durations) in &traffic.durations {
            counted.routes.entry(names.clone()).or_default().durations = *durations;
        }
        for (names, totals) in &traffic.endpoints {
            let requests = Requests { codes: totals.codes.clone(), durations: totals.durations };
            counted.endpoints.insert(names.clone(), requests);
        }
        for ((budget, decision), count) in &traffic.decisions {
            let [admitted, refused, tolerated] = counted.budgets.entry(Arc::clone(budget)).or_default();
            *(if *decision == "refused" { refused } else { admitted }) += count;
            if *decision == "tolerated" {
                *tolerated += count;
            }
        }
        counted
    }
}

impl Requests {
    fn since(&self, before: Option<&Requests>, window: Duration) -> Flow {
        let count =
            |codes: &BTreeMap<u16, u64>, from| codes.range(from..).map(|(_, count)| count).sum::<u64>();
        let old = |from| before.map_or(0, |before| count(&before.codes, from));
        Flow {
            codes: self.codes.clone(),
            rate: rate(count(&self.codes, 0), old(0), window),
            error_rate: rate(count(&self.codes, 500), old(500), window),
            durations: before.map_or(self.durations, |before| self.durations.since(&before.durations)),
        }
    }
}

// === impl Flow ===

impl Flow {
    /// Requests since the start.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.codes.values().sum()
    }

    /// Adds what another node, or another route, saw.
    pub fn add(&mut self, more: &Flow) {
        for (code, count) in &more.codes {
            *self.codes.entry(*code).or_default() += count;
        }
        self.rate += more.rate;
        self.error_rate += more.error_rate;
        self.durations.add(&more.durations);
    }
}
