//! Requests that failed, as operators look at them.
//!
//! Neighbours: `proxy::worker::failures` keeps the last ones, the admin API shows them for the whole cluster.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A request that the gateway refused, or that ended with 5xx. Never its body, its query or its credentials.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailedRequest {
    /// When it ended, in ms since 1970.
    pub at_ms: u64,
    /// As in the response.
    pub request_id: String,
    /// Where it came from: the client's address, or that of a proxy before it.
    pub client: String,
    /// Empty, as what follows: it failed before that was known.
    pub method: String,
    /// As the client or, behind a route that changes it, the endpoint was told.
    #[serde(default)]
    pub host: String,
    /// As the route or, behind one that changes paths, the endpoint was asked for it.
    pub path: String,
    /// The status of the response.
    pub status: u16,
    /// As in the access log; [`UPSTREAM_STATUS`]: the endpoint itself said so.
    pub reason: String,
    /// The route's name.
    pub route: Arc<str>,
    /// The service's name.
    pub service: Arc<str>,
    /// The last endpoint that it was sent to.
    pub endpoint: Arc<str>,
    /// From its head to its end.
    pub duration_ms: f64,
}

/// The reason where the endpoint's own response is the failure.
pub const UPSTREAM_STATUS: &str = "upstream_status";
