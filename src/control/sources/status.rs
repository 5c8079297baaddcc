//! The notices of this node's sources, for `gogate config status`, the console and the log.
//!
//! A notice is logged once, when it appears. It may name labels and rules, but never middleware values, which
//! can contain passwords.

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
/// The name under which peers request a node's [`Duties`].
pub const DUTIES: &str = "docker duties";

/// Maximum number of notices that a node reports.
const NOTICES_MAX: usize = 500;
/// Timeout for requesting the [`Duties`] of a peer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A problem that a source reports to the operator.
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

/// The status of this node's sources, shared by their tasks.
#[derive(Debug)]
pub struct Status {
    duties: Mutex<Duties>,
    /// The current notices of each source.
    notices: Mutex<BTreeMap<&'static str, BTreeSet<Notice>>>,
}

/// Requests the [`Duties`] of all members. The entry of a member that does not respond is `None`.
pub(super) async fn query_sources_of_members(cluster: &Cluster) -> Vec<Option<Duties>> {
    let responses = cluster.member_observations(DUTIES, REQUEST_TIMEOUT).await;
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

    /// Returns the sources that this node is responsible for.
    pub fn duties(&self) -> Duties {
        self.duties.lock().clone()
    }

    /// Returns the current notices of all sources, up to a limit.
    pub fn notices(&self) -> Vec<Notice> {
        self.notices.lock().values().flatten().take(NOTICES_MAX).cloned().collect()
    }

    pub(super) fn set_engine(&self, engine: &str) {
        self.duties.lock().engine = Some(engine.to_owned());
    }

    /// Replaces the notices of `source`, and logs the new ones.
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
