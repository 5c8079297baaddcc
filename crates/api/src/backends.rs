//! The state of every endpoint on every node: `/v1/backends`.

use std::collections::BTreeMap;

use crate::macros::responses;

pub mod operations {
    use super::{Backends, EndpointUse};
    use crate::operation::Operation;

    pub const LIST: Operation<Backends> = Operation::new("GET", "/v1/backends");
    pub const ENDPOINT_USE: Operation<EndpointUse> = Operation::new("GET", "/v1/backends/use");
}

responses! {
    pub struct Backends {
        pub services: Vec<Service>,
        /// The number of matching endpoints that are not listed because the response has reached its maximum
        /// number of endpoints.
        pub omitted: usize,
        /// The number of failing endpoints among those that the response does not list.
        pub omitted_failing: usize,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    pub struct Service {
        pub name: String,
        /// Whether a route or a listener uses the service.
        pub routed: bool,
        /// Whether some node has an endpoint of the service that is not failing.
        pub available: bool,
        /// The number of the service's endpoints, including those that the response does not list.
        pub total: usize,
        /// The number of endpoints that are unhealthy, ejected, or have a breaker that is not closed on some node.
        pub failing: usize,
        /// The number of requests on all nodes that wait for an endpoint, because of `pool.max_requests` or `timeouts.hold`.
        pub waiting: usize,
        pub endpoints: Vec<Endpoint>,
    }

    pub struct Endpoint {
        pub address: String,
        /// The origin of the endpoint: `static`, `discovered` or `registered`.
        pub source: String,
        pub weight: u32,
        pub nodes: BTreeMap<String, EndpointState>,
    }

    /// The state of an endpoint on one node.
    pub struct EndpointState {
        /// `unhealthy` if the health check fails, or if requests have shown that the endpoint is down. `last_error` has the reason.
        #[schemars(extend("enum" = ["healthy", "unhealthy", "unknown"]))]
        pub health: String,
        /// The state of the endpoint's circuit breaker. Null if the service has no circuit breaker.
        #[schemars(extend("enum" = ["closed", "half_open", "open", null]))]
        pub breaker: Option<String>,
        pub ejected: bool,
        pub last_error: Option<String>,
        #[schemars(extend("format" = "date-time"))]
        pub last_error_at: Option<String>,
        /// The time at which the endpoint entered this state. Null if the state is unchanged since the node started.
        #[schemars(extend("format" = "date-time"))]
        pub since: Option<String>,
    }

    /// How the nodes use one endpoint.
    pub struct EndpointUse {
        pub nodes: BTreeMap<String, NodeEndpointUse>,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    /// How one node uses an endpoint.
    pub struct NodeEndpointUse {
        /// Whether the service has the endpoint. A disabled or deregistered instance is not an endpoint.
        pub listed: bool,
        /// The reason why the endpoint is not ready for requests. Null if it is ready.
        pub unavailable: Option<String>,
        /// The number of requests and streams that are open to the endpoint's address, for any service.
        pub in_flight: u64,
    }
}

/// The nodes that report the same state for an endpoint.
#[derive(Debug, PartialEq)]
pub struct StateGroup<'a> {
    pub nodes: Vec<&'a str>,
    /// The endpoint state that the nodes agree on. Its `since` is the earliest time that any of them reports.
    pub state: EndpointState,
}

impl Service {
    /// Returns the number of working endpoints and the total. For nodes up to release 0.2.0, which send no
    /// counts, the listed endpoints are counted.
    pub fn up(&self) -> (usize, usize) {
        let failing =
            self.endpoints.iter().filter(|endpoint| endpoint.is_failing()).count().max(self.failing);
        let total = self.total.max(self.endpoints.len());
        (total.saturating_sub(failing), total)
    }

    /// Returns whether requests are routed to the service although it has no endpoint.
    pub fn lacks_endpoints(&self) -> bool {
        self.routed && self.total == 0
    }
}

impl Endpoint {
    /// Groups the nodes by the state that they report, failing states first.
    pub fn state_groups(&self) -> Vec<StateGroup<'_>> {
        let mut groups: Vec<StateGroup<'_>> = Vec::new();
        for (node, state) in &self.nodes {
            match groups.iter_mut().find(|group| group.state.agrees_with(state)) {
                Some(group) => {
                    group.nodes.push(node);
                    let merged = &mut group.state;
                    merged.last_error = merged.last_error.take().or_else(|| state.last_error.clone());
                    merged.last_error_at = merged.last_error_at.take().max(state.last_error_at.clone());
                    // Keep the earliest time at which a node saw this state. `min` works because RFC 3339
                    // timestamps in UTC sort chronologically, and `None` (unchanged since startup) sorts
                    // first.
                    merged.since = merged.since.take().min(state.since.clone());
                }
                None => groups.push(StateGroup { nodes: vec![node], state: state.clone() }),
            }
        }
        groups.sort_by_key(|group| !group.state.is_failing());
        groups
    }

    pub fn is_failing(&self) -> bool {
        self.nodes.values().any(EndpointState::is_failing)
    }
}

impl EndpointState {
    /// Returns whether the endpoint is unhealthy, is ejected as an outlier, or has a circuit breaker that is
    /// not closed.
    pub fn is_failing(&self) -> bool {
        self.health == "unhealthy" || self.ejected || self.is_breaker_open()
    }

    /// Returns whether the circuit breaker is open or half open.
    pub fn is_breaker_open(&self) -> bool {
        self.breaker.as_deref().is_some_and(|breaker| breaker != "closed")
    }

    /// Formats the endpoint's health for display, and notes if the endpoint is ejected as an outlier.
    pub fn health(&self) -> String {
        let health = if self.health.is_empty() { "unknown" } else { &self.health };
        if self.ejected { format!("{health}, ejected") } else { health.to_owned() }
    }

    /// Compares two states, ignoring the last error of an endpoint that has recovered.
    fn agrees_with(&self, other: &Self) -> bool {
        let key = |state: &Self| (state.health.clone(), state.breaker.clone(), state.ejected);
        key(self) == key(other) && (!self.is_failing() || self.last_error == other.last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_grouped_by_state_with_failing_states_first() {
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
            StateGroup {
                nodes: vec!["n2", "n4"],
                state: state("unhealthy", Some("refused"), Some("2026-12-20T22:00:01Z")),
            },
            StateGroup { nodes: vec!["n1", "n3"], state: state("healthy", Some("reset"), None) },
        ];
        assert_eq!(endpoint.state_groups(), expected);
    }
}
