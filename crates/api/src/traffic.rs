//! The traffic of the whole cluster: `/v1/stats` and `/v1/failures`.

use std::collections::BTreeMap;

use crate::{macros::responses, schema::Codes};

pub mod operations {
    use super::{Failures, Stats, StatsHistory};
    use crate::operation::Operation;

    pub const STATS: Operation<Stats> = Operation::new("GET", "/v1/stats");
    pub const HISTORY: Operation<StatsHistory> = Operation::new("GET", "/v1/stats/history");
    pub const FAILURES: Operation<Failures> = Operation::new("GET", "/v1/failures");
}

responses! {
    pub struct Stats {
        /// The window over which rates and latencies are measured.
        pub window_ms: u64,
        pub nodes: Vec<MemberStats>,
        pub routes: Vec<RouteStats>,
        pub services: Vec<ServiceStats>,
        pub budgets: Vec<BudgetStats>,
        /// The number of active routes that are omitted because each node reports only its 1,000 busiest.
        pub omitted_routes: usize,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    pub struct Totals {
        /// The number of requests since the nodes started.
        pub requests: u64,
        /// Requests per second within the window.
        pub rate: f64,
        /// 5xx responses per second within the window.
        pub error_rate: f64,
        /// 4xx responses per second within the window.
        pub client_error_rate: f64,
        #[schemars(with = "Codes")]
        pub codes: BTreeMap<String, u64>,
        pub latency_ms: Latencies,
    }

    /// Latency percentiles within the window. They are null if there were no requests.
    #[derive(Copy)]
    pub struct Latencies {
        pub p50: Option<f64>,
        pub p95: Option<f64>,
        pub p99: Option<f64>,
    }

    /// Connections from clients.
    pub struct Connections {
        pub active: u64,
        pub total: u64,
    }

    pub struct MemberStats {
        pub name: String,
        #[serde(flatten)]
        pub totals: Totals,
        pub connections: Connections,
        /// The number of refused or failed requests by reason.
        pub rejections: BTreeMap<String, u64>,
        /// The address at which each listener is open on this node. Omitted by nodes before 0.6.0.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub listeners: BTreeMap<String, String>,
    }

    pub struct RouteStats {
        /// The route's name. Empty for requests that matched no route, or if the route has no name.
        pub name: String,
        #[serde(flatten)]
        pub totals: Totals,
        pub services: Vec<RouteServiceStats>,
        /// The number of requests since the nodes started by cache result: `hit`, `stale`, `revalidated`,
        /// `miss` or `bypass`. Omitted if the route has not used the cache.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub cache: BTreeMap<String, u64>,
    }

    pub struct RouteServiceStats {
        pub name: String,
        #[serde(flatten)]
        pub totals: Totals,
    }

    pub struct ServiceStats {
        pub name: String,
        #[serde(flatten)]
        pub totals: Totals,
        /// The number of retries by reason.
        pub retries: BTreeMap<String, u64>,
        pub endpoints: Vec<EndpointStats>,
    }

    pub struct EndpointStats {
        pub address: String,
        #[serde(flatten)]
        pub totals: Totals,
    }

    pub struct BudgetStats {
        pub name: String,
        pub admitted_rate: f64,
        pub refused_rate: f64,
        /// Requests per second that exceeded the rate limit but were admitted because of `enforce: false`.
        pub tolerated_rate: f64,
        /// The number of over-limit requests admitted because of `enforce: false` since the nodes started.
        pub tolerated: u64,
        /// The five rate limit keys, such as client addresses, that exceeded the limit most often in the last
        /// one or two minutes.
        pub top_keys: Vec<RefusedKey>,
    }

    pub struct RefusedKey {
        /// The rate limit key: a consumer's name, a client's address, or, for a header or a JWT claim,
        /// `sha256:` and six digits of the value's hash.
        pub key: String,
        /// A lower bound on the number of requests with this key that exceeded the limit.
        pub refused: u64,
    }

    /// Time series of the last five minutes, oldest value first.
    pub struct StatsHistory {
        /// The interval between consecutive values of each time series.
        pub period_ms: u64,
        pub rate: Vec<f64>,
        pub error_rate: Vec<f64>,
        /// 4xx responses per second.
        pub client_error_rate: Vec<f64>,
        pub p95_ms: Vec<Option<f64>>,
        #[schemars(with = "Vec<f64>")]
        pub connections: Vec<u64>,
        /// The 100 busiest routes.
        pub routes: Vec<RouteHistory>,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    pub struct RouteHistory {
        pub name: String,
        pub rate: Vec<f64>,
    }

    pub struct Failures {
        pub failures: Vec<FailedRequest>,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    /// A request that failed, or that the gateway refused.
    pub struct FailedRequest {
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        pub node: String,
        pub request_id: String,
        pub client: String,
        pub method: Option<String>,
        pub host: Option<String>,
        /// The path without the query.
        pub path: Option<String>,
        pub status: u16,
        /// The reason, as in the access log. `upstream_status` means that the endpoint itself sent the status.
        pub reason: String,
        pub route: Option<String>,
        pub service: Option<String>,
        pub endpoint: Option<String>,
        pub duration_ms: Option<f64>,
    }
}
