//! Collects this node's service discovery warnings (notices) for `gogate config status`, the console and the
//! log.
//!
//! A warning is logged once, when it appears. It may name container labels and routing rules, but never
//! middleware values, which can contain passwords.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use gogate_cluster::Cluster;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The name under which peers request a node's service discovery warnings.
pub const NOTICES: &str = "docker notices";
/// The name of the peer query that returns which Docker engine a node watches and whether it has a gateway
/// file.
pub const DUTIES: &str = "docker duties";

/// Maximum number of service discovery warnings that a node reports.
const REPORTED_WARNINGS_MAX: usize = 500;
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A service discovery warning for the operator, such as an invalid container label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    /// The affected container, or an empty string if the problem concerns the whole source.
    pub container: String,
    /// A description of the problem.
    pub text: String,
}

/// The Docker engine and gateway file that a node watches, as reported to the leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Duties {
    /// The id of the Docker engine that the node watches, even while the engine is unreachable.
    pub(super) engine: Option<String>,
    /// Whether the node has a `gateway.file`.
    pub(super) has_file: bool,
}

/// This node's service discovery warnings and the Docker engine that it watches, shared by the discovery
/// tasks.
#[derive(Debug)]
pub struct Status {
    duties: Mutex<Duties>,
    /// The current warnings, by the name of the discovery source that reported them.
    notices: Mutex<BTreeMap<&'static str, BTreeSet<Notice>>>,
}

/// Queries each cluster member for the Docker engine that it watches and whether it has a gateway file. The
/// entry of a member that does not respond is `None`.
pub(super) async fn query_sources_of_members(cluster: &Cluster) -> Vec<Option<Duties>> {
    let responses = cluster.member_observations(DUTIES, PEER_QUERY_TIMEOUT).await;
    responses.into_iter().map(|(_, json)| serde_json::from_slice(&json?).ok()).collect()
}

impl Notice {
    pub(super) fn new(container: &str, text: impl Into<String>) -> Self {
        // Labels are untrusted and notices are printed to terminals, so strip control characters and limit
        // the length.
        let sanitize = |text: &str| text.chars().filter(|c| !c.is_control()).take(400).collect();
        Self { container: sanitize(container), text: sanitize(&text.into()) }
    }
}

impl Status {
    /// Creates an empty status. `has_file` is whether this node has a `gateway.file`.
    #[must_use]
    pub fn new(has_file: bool) -> Self {
        Self { duties: Mutex::new(Duties { engine: None, has_file }), notices: Mutex::default() }
    }

    /// Returns which Docker engine this node watches, and whether it has a gateway file.
    pub fn duties(&self) -> Duties {
        self.duties.lock().clone()
    }

    /// Returns the current service discovery warnings, up to 500.
    pub fn notices(&self) -> Vec<Notice> {
        self.notices.lock().values().flatten().take(REPORTED_WARNINGS_MAX).cloned().collect()
    }

    pub(super) fn set_engine(&self, engine: &str) {
        self.duties.lock().engine = Some(engine.to_owned());
    }

    /// Replaces the warnings of one discovery source, and logs those that are new.
    pub(super) fn set_notices(&self, source: &'static str, notices: BTreeSet<Notice>) {
        let mut by_source = self.notices.lock();
        let previous = by_source.entry(source).or_default();
        for Notice { container, text } in notices.difference(previous) {
            warn!(
                source,
                container = container.as_str(),
                problem = text.as_str(),
                "service discovery problem"
            );
        }
        *previous = notices;
    }
}
