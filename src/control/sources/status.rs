//! What this node has to say about containers: for `config status`, the console and the log.
//!
//! Invariant: a notice is logged when it appears, and names labels and rules, never the values of middlewares. Neighbour: `observation` tells
//! other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use gogate_cluster::Cluster;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The view with a node's notices.
pub const NOTICES: &str = "docker notices";
/// The view with a node's [`Duties`].
pub const DUTIES: &str = "docker duties";

/// Notices that a node tells of.
const TOLD_MAX: usize = 500;
/// How long a node may take to tell its duties.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Notice {
    /// Empty: it is about all of them.
    pub container: String,
    /// What is the matter.
    pub text: String,
}

/// What the leader must know of each node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Duties {
    /// The engine that it reports, also while that cannot be reached.
    pub(super) engine: Option<String>,
    /// Whether it has a `gateway.file`.
    pub(super) has_file: bool,
}

/// Shared by the tasks of one node.
#[derive(Debug)]
pub struct Status {
    duties: Mutex<Duties>,
    /// The current notices of each source.
    notices: Mutex<BTreeMap<&'static str, BTreeSet<Notice>>>,
}

/// The duties of each member; none of those that do not respond.
pub(super) async fn duties_of_all(cluster: &Cluster) -> Vec<Option<Duties>> {
    let said = cluster.member_observations(DUTIES, ASK_TIMEOUT).await;
    said.into_iter().map(|(_, json)| serde_json::from_slice(&json?).ok()).collect()
}

impl Notice {
    pub(super) fn new(container: &str, text: impl Into<String>) -> Self {
        // Labels are anybody's, and this goes to terminals.
        let shown = |text: &str| text.chars().filter(|c| !c.is_control()).take(400).collect();
        Self { container: shown(container), text: shown(&text.into()) }
    }
}

impl Status {
    /// `has_file`: whether this node has a `gateway.file`.
    #[must_use]
    pub fn new(has_file: bool) -> Self {
        Self { duties: Mutex::new(Duties { engine: None, has_file }), notices: Mutex::default() }
    }

    /// For the view [`DUTIES`].
    pub fn duties(&self) -> Duties {
        self.duties.lock().clone()
    }

    /// For the view [`NOTICES`].
    pub fn notices(&self) -> Vec<Notice> {
        self.notices.lock().values().flatten().take(TOLD_MAX).cloned().collect()
    }

    pub(super) fn set_engine(&self, engine: &str) {
        self.duties.lock().engine = Some(engine.to_owned());
    }

    /// Replaces the notices of an author.
    pub(super) fn set_notices(&self, source: &'static str, notices: BTreeSet<Notice>) {
        let mut by_source = self.notices.lock();
        let known = by_source.entry(source).or_default();
        for Notice { container, text } in notices.difference(known) {
            warn!(
                source,
                container = container.as_str(),
                problem = text.as_str(),
                "service discovery problem"
            );
        }
        *known = notices;
    }
}
