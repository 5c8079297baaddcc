//! Responses about the node that is called: `/v1/caller`, `/v1/node/drain`, `/stats` and `/backends`.

use std::collections::BTreeMap;

use crate::{macros::responses, schema::Codes, traffic::Connections};

pub mod operations {
    use super::{Caller, Drain, NodeBackends, NodeStats};
    use crate::{
        operation::Operation,
        schema::{AnyObject, Binary},
    };

    pub const LIVENESS: Operation<String> = Operation::new("GET", "/livez");
    pub const READINESS: Operation<String> = Operation::new("GET", "/readyz");
    pub const HEALTH: Operation<String> = Operation::new("GET", "/health");
    pub const CONSOLE_FILE: Operation<Binary, 1> = Operation::new("GET", "/console/{file}");
    pub const LIST_CALLS: Operation<String> = Operation::new("GET", "/");
    pub const OPENAPI_DOCUMENT: Operation<AnyObject> = Operation::new("GET", "/openapi.json");
    pub const METRICS: Operation<String> = Operation::new("GET", "/metrics");
    pub const BACKENDS: Operation<NodeBackends> = Operation::new("GET", "/backends");
    pub const STATS: Operation<NodeStats> = Operation::new("GET", "/stats");
    pub const CALLER: Operation<Caller> = Operation::new("GET", "/v1/caller");
    pub const DRAIN: Operation<Drain> = Operation::new("POST", "/v1/node/drain");
}

responses! {
    /// The caller's identity.
    pub struct Caller {
        /// The name of the caller's credential. Null if the admin API requires no authentication.
        pub name: Option<String>,
        #[schemars(extend("enum" = ["read", "register", "write", "admin"]))]
        pub role: String,
        /// If set, the caller may change only the gateway document's entries that have this `part` name.
        pub part: Option<String>,
        pub node: String,
        pub cluster: String,
        /// The time on this node's clock.
        #[schemars(extend("format" = "date-time"))]
        pub now: String,
    }

    pub struct Drain => v1::DrainReply {
        pub node: String,
        #[schemars(extend("enum" = ["draining", "drained"]))]
        pub state: String,
    }

    /// The traffic of one node since it started.
    pub struct NodeStats {
        pub node: String,
        #[serde(flatten)]
        pub totals: NodeTotals,
        pub connections: Connections,
        /// The bytes transferred by TCP and TLS passthrough listeners.
        pub stream_bytes: Bytes,
        pub services: Vec<NodeServiceStats>,
    }

    pub struct NodeServiceStats {
        pub name: String,
        #[serde(flatten)]
        pub totals: NodeTotals,
        pub connections: Pool,
        pub endpoints: Vec<NodeEndpointStats>,
    }

    pub struct NodeEndpointStats {
        pub address: String,
        #[serde(flatten)]
        pub totals: NodeTotals,
        pub connections: Pool,
    }

    pub struct NodeTotals {
        pub requests: u64,
        #[schemars(with = "Codes")]
        pub codes: BTreeMap<String, u64>,
        pub bytes: Bytes,
        pub latency_ms: NodeLatencies,
    }

    /// Latency percentiles since the node started. They are null if there were no requests.
    pub struct NodeLatencies {
        pub p50: Option<f64>,
        pub p90: Option<f64>,
        pub p99: Option<f64>,
    }

    /// Statistics of the connection pool for upstream endpoints.
    pub struct Pool {
        pub active: u64,
        pub idle: u64,
    }

    pub struct Bytes {
        pub r#in: u64,
        pub out: u64,
    }

    /// The state of every endpoint on one node.
    pub struct NodeBackends {
        pub node: String,
        pub services: Vec<NodeService>,
    }

    pub struct NodeService {
        pub name: String,
        pub endpoints: Vec<NodeEndpoint>,
    }

    pub struct NodeEndpoint {
        pub address: String,
        pub weight: u32,
        /// Whether the endpoint receives requests.
        pub available: bool,
        #[schemars(extend("enum" = ["healthy", "unhealthy", "unknown"]))]
        pub health: String,
        pub ejected_for_ms: Option<u64>,
        #[schemars(extend("enum" = ["closed", "half-open", "open", null]))]
        pub circuit_breaker: Option<String>,
    }
}
