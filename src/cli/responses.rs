//! What the admin API says of the whole cluster: `/v1/stats`, `/v1/backends`, `/v1/cluster` and `/v1/failures`.
//!
//! Invariant: a member that is missing, or that this build does not know, is no error: during an upgrade, the node that
//! responds may be older or newer. Neighbours: `backends` and `top` show what is in here.

use std::collections::BTreeMap;

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::client;

/// `/v1/stats`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Stats {
    pub(super) nodes: Vec<NodeStats>,
    pub(super) routes: Vec<RouteStats>,
    pub(super) services: Vec<ServiceStats>,
    /// The nodes that did not respond.
    pub(super) missing: Vec<String>,
}

/// What is counted of nodes, routes, services and endpoints alike.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Totals {
    /// Since the nodes started.
    pub(super) requests: u64,
    /// Requests a second.
    pub(super) rate: f64,
    /// Responses with 5xx a second.
    pub(super) error_rate: f64,
    /// Since the nodes started.
    pub(super) codes: BTreeMap<String, u64>,
    pub(super) latency_ms: Option<Latency>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(super) struct Latency {
    pub(super) p50: Option<f64>,
    pub(super) p95: Option<f64>,
    pub(super) p99: Option<f64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct NodeStats {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) totals: Totals,
    pub(super) connections: Connections,
    pub(super) rejections: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(super) struct Connections {
    pub(super) active: u64,
    pub(super) total: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct RouteStats {
    /// Empty: it has none, or no route took the request.
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) totals: Totals,
    pub(super) services: Vec<ServiceStats>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ServiceStats {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) totals: Totals,
    pub(super) endpoints: Vec<EndpointStats>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct EndpointStats {
    pub(super) address: String,
    #[serde(flatten)]
    pub(super) totals: Totals,
}

/// `/v1/backends`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Backends {
    pub(super) services: Vec<Service>,
    /// Endpoints that are not listed, and those of them that fail.
    pub(super) omitted: usize,
    pub(super) omitted_failing: usize,
    /// The nodes that did not respond.
    pub(super) missing: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) name: String,
    /// A route or a listener leads to it.
    routed: bool,
    /// Its endpoints, listed or not, and those of them that fail.
    total: usize,
    failing: usize,
    pub(super) endpoints: Vec<Endpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    pub(super) address: String,
    /// By the name of the node that sees it so.
    pub(super) nodes: BTreeMap<String, EndpointState>,
}

/// An endpoint as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct EndpointState {
    /// healthy, unhealthy, or unknown: nothing checks it.
    pub(super) health: String,
    /// closed, half_open or open; none: it has no circuit breaker.
    pub(super) breaker: Option<String>,
    pub(super) ejected: bool,
    pub(super) last_error: Option<String>,
    pub(super) last_error_at: Option<String>,
    /// Since when its health is so; none: since the node started.
    pub(super) since: Option<String>,
}

/// `/v1/cluster`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Cluster {
    pub(super) leader: Option<u64>,
    pub(super) nodes: Vec<Node>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) name: String,
    /// leader, follower, …, or unreachable.
    pub(super) state: String,
    pub(super) draining: bool,
    /// Entries behind the furthest node; none: it does not respond.
    pub(super) lag: Option<u64>,
    pub(super) config_version: Option<u64>,
    pub(super) build: Option<String>,
}

/// `/v1/failures`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Failures {
    /// The newest first.
    pub(super) failures: Vec<FailedRequest>,
    pub(super) missing: Vec<String>,
}

/// A request that failed, or that the gateway refused.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct FailedRequest {
    pub(super) at: String,
    pub(super) node: String,
    pub(super) request_id: Option<String>,
    pub(super) client: Option<String>,
    pub(super) method: Option<String>,
    pub(super) host: Option<String>,
    pub(super) path: Option<String>,
    pub(super) status: Option<u16>,
    pub(super) reason: Option<String>,
    pub(super) route: Option<String>,
    pub(super) service: Option<String>,
    pub(super) endpoint: Option<String>,
    pub(super) duration_ms: Option<f64>,
}

/// What one node or several say of an endpoint.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Opinion<'a> {
    pub(super) nodes: Vec<&'a str>,
    /// The state of the first of them, with the earliest `since` of all.
    pub(super) state: EndpointState,
}

/// Reads a response; null is the same as missing.
pub(super) fn read<T: DeserializeOwned>(response: Value) -> Result<T, client::Error> {
    serde_json::from_value(without_nulls(response))
        .map_err(|error| client::Error::InvalidResponse(format!("the response is not understood: {error}")))
}

fn without_nulls(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        Value::Object(members) => {
            let members = members.into_iter().filter(|(_, member)| !member.is_null());
            members.map(|(key, member)| (key, without_nulls(member))).collect()
        }
        plain => plain,
    }
}

// === impl Service ===

impl Service {
    /// Its endpoints that are up, and all of them. Nodes up to 0.2.0 tell only the list.
    pub(super) fn up(&self) -> (usize, usize) {
        let failing = self.endpoints.iter().filter(|endpoint| endpoint.is_sick()).count().max(self.failing);
        let total = self.total.max(self.endpoints.len());
        (total.saturating_sub(failing), total)
    }

    /// Whether requests are sent to it though it has no endpoint.
    pub(super) fn lacks_endpoints(&self) -> bool {
        self.routed && self.total == 0
    }
}

// === impl Endpoint ===

impl Endpoint {
    /// What the nodes say, those that see it sick first. Nodes that agree share one opinion.
    pub(super) fn opinions(&self) -> Vec<Opinion<'_>> {
        let mut opinions: Vec<Opinion<'_>> = Vec::new();
        for (node, state) in &self.nodes {
            match opinions.iter_mut().find(|opinion| opinion.state.agrees_with(state)) {
                Some(opinion) => {
                    opinion.nodes.push(node);
                    let known = &mut opinion.state;
                    known.last_error = known.last_error.take().or_else(|| state.last_error.clone());
                    known.last_error_at = known.last_error_at.take().max(state.last_error_at.clone());
                    // None is the earliest: texts of one format are ordered as the times are.
                    known.since = known.since.take().min(state.since.clone());
                }
                None => opinions.push(Opinion { nodes: vec![node], state: state.clone() }),
            }
        }
        opinions.sort_by_key(|opinion| !opinion.state.is_sick());
        opinions
    }

    pub(super) fn is_sick(&self) -> bool {
        self.nodes.values().any(EndpointState::is_sick)
    }
}

// === impl EndpointState ===

impl EndpointState {
    /// Whether it gets fewer requests than it should, or none.
    pub(super) fn is_sick(&self) -> bool {
        self.health == "unhealthy" || self.ejected || self.is_breaker_open()
    }

    /// Whether it gets no requests because of its errors, or a single one to try it.
    pub(super) fn is_breaker_open(&self) -> bool {
        self.breaker.as_deref().is_some_and(|breaker| breaker != "closed")
    }

    /// Its health in words.
    pub(super) fn health(&self) -> String {
        let health = if self.health.is_empty() { "unknown" } else { &self.health };
        if self.ejected { format!("{health}, ejected") } else { health.to_owned() }
    }

    /// An old error of an endpoint that is well again makes no difference.
    fn agrees_with(&self, other: &Self) -> bool {
        let key = |state: &Self| (state.health.clone(), state.breaker.clone(), state.ejected);
        key(self) == key(other) && (!self.is_sick() || self.last_error == other.last_error)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_that_are_missing_or_unknown_are_no_errors() {
        let stats = json!({
            "new": 1,
            "nodes": [{ "name": null, "rate": 2, "latency_ms": null }, {}],
            "routes": [{ "name": "a", "requests": 7, "latency_ms": { "p99": 1 }, "services": [{ "rate": 0.5 }] }],
        });
        let stats: Stats = read(stats).unwrap();
        assert_eq!((stats.nodes[0].totals.rate, stats.nodes[1].connections.active), (2.0, 0));
        let route = &stats.routes[0];
        assert_eq!((route.totals.requests, route.services[0].totals.rate), (7, 0.5));
        let latency = route.totals.latency_ms.unwrap();
        assert_eq!((latency.p50, latency.p99), (None, Some(1.0)));
    }

    #[test]
    fn nodes_that_agree_share_an_opinion_and_sick_ones_come_first() {
        let state = |health: &str, error: Option<&str>, since: Option<&str>| EndpointState {
            health: health.into(),
            breaker: Some("closed".into()),
            last_error: error.map(str::to_owned),
            since: since.map(str::to_owned),
            ..EndpointState::default()
        };
        let nodes = [
            ("n1", state("healthy", None, Some("2026-12-20T22:00:01Z"))),
            ("n2", state("unhealthy", Some("refused"), Some("2026-12-20T22:00:02Z"))),
            ("n3", state("healthy", Some("reset"), None)),
            ("n4", state("unhealthy", Some("refused"), Some("2026-12-20T22:00:01Z"))),
        ];
        let nodes = nodes.map(|(name, state)| (name.to_owned(), state)).into();
        let endpoint = Endpoint { nodes, ..Endpoint::default() };
        let expected = [
            Opinion {
                nodes: vec!["n2", "n4"],
                state: state("unhealthy", Some("refused"), Some("2026-12-20T22:00:01Z")),
            },
            Opinion { nodes: vec!["n1", "n3"], state: state("healthy", Some("reset"), None) },
        ];
        assert_eq!(endpoint.opinions(), expected);
    }
}
