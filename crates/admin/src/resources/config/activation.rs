//! `/v1/config/status`, and the wait for a new version of the document to become active on the nodes.
//!
//! The response to a change reports the state of every node, but does not wait for unreachable nodes.

use std::{collections::BTreeMap, time::Duration};

use gogate_api as api;
use gogate_cluster::{
    Member, MemberReport,
    state::{ActivationStatus, Outcome},
};
use gogate_control::{publish::refusal_of, refusals};
use tokio::time::Instant;

use super::containers;
use crate::{
    call::{invocation::Invocation, query::time_left},
    context::{Context, peer_comparison::query_served_states, reload_problems},
    error::ApiError,
    resources::common::outcome_to_error,
};

/// The first and the longest interval between polls of the nodes' active versions. Most changes take only milliseconds.
const ACTIVATION_POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const ACTIVATION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// A node that does not report its active version within this time counts as unreachable.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_millis(1000);

/// A node counts as behind if it needs longer than this to apply the entries that the queried node already had.
const APPLY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Whether one node runs a given configuration version, and whether its gateway file has an error.
struct NodeConfigStatus {
    name: String,
    running: ActivationState,
    /// The reason why the node's gateway file is rejected, or an empty string.
    file_error: String,
    /// Whether the node is catching up, so that waiting for it is futile.
    is_behind: bool,
    /// The index of the last entry that the node has applied, if the node has responded.
    applied: Option<u64>,
}

impl NodeConfigStatus {
    fn is_awaited(&self) -> bool {
        self.running.is_pending() && !self.is_behind
    }
}

/// The activation state of a document version on one node. Each number is the version that the node runs.
enum ActivationState {
    /// The node runs the requested version or a later version.
    Active(u64),
    Pending(u64),
    Failed(u64, String),
    Unreachable,
    /// The node runs, but has left the consensus.
    Stopped,
    /// The node did not respond before the caller's deadline, which was too short to conclude that the node
    /// is unreachable.
    TimedOut,
}

/// `GET /v1/config/status`
pub(crate) async fn status(call: Invocation<'_>, wait: Option<u64>) -> Result<api::DocumentStatus, ApiError> {
    let Invocation { context, deadline, .. } = call;
    call.ensure_consistent().await?;
    let version = wait.unwrap_or_else(|| context.cluster.read(|state| state.documents().current_version()));
    // Wait for the cluster to activate the version before polling the nodes, because no node can run it
    // earlier.
    let is_activated = match wait {
        Some(version) if version > context.cluster.read(|state| state.documents().current_version()) => {
            context.cluster.activation_status(version, time_left(deadline)).await
                == ActivationStatus::Activated
        }
        wait => wait.is_some(),
    };
    let nodes = async {
        if is_activated {
            wait_for_nodes(context, version, deadline).await
        } else {
            query_node_states(context, version, time_left(deadline)).await
        }
    };
    let (nodes, containers, mut reload_problems) = tokio::join!(
        nodes,
        containers::collect_container_warnings(context, deadline),
        reload_problems::query(&context.cluster, NODE_REPORT_TIMEOUT.min(time_left(deadline))),
    );
    if wait.is_some() && nodes.iter().any(|node| node.running.is_pending()) {
        let detail = format!("not every node runs version {version} yet");
        return Err(ApiError::NotYet { detail, version, nodes: describe_states(nodes) });
    }
    let nodes = nodes
        .into_iter()
        .map(|node| {
            let problems = reload_problems.remove(&node.name).unwrap_or_default();
            (node.name, node.running.into_api_node_config(node.file_error, problems))
        })
        .collect();
    let version = context.cluster.read(|state| state.documents().current_version());
    Ok(api::DocumentStatus { version, nodes, containers })
}

/// Waits until a submitted configuration version is active on every reachable node, or is rejected because a
/// node cannot run it.
pub(crate) async fn wait_for_activation(
    context: &Context,
    outcome: Outcome,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    let (version, staged) = match outcome {
        Outcome::Staged { version } => (version, true),
        Outcome::Documented { version, .. } => (version, false),
        outcome => return Err(outcome_to_error(outcome)),
    };
    if staged {
        match context.cluster.activation_status(version, time_left(deadline)).await {
            ActivationStatus::Activated => {}
            ActivationStatus::Refused { reason } => {
                let detail = format!(
                    "version {version} was refused by {reason}; nothing was changed: correct the document or that node, then apply it again"
                );
                let current = context.cluster.read(|state| state.documents().current_version());
                let (nodes, refusals) = tokio::join!(
                    query_node_states(context, current, time_left(deadline)),
                    refusals::query(&context.cluster, version)
                );
                let describe = |running: ActivationState| match running {
                    ActivationState::Active(runs) => format!("runs version {runs}"),
                    other => other.text(),
                };
                let nodes = nodes.into_iter().map(|node| (node.name, describe(node.running))).collect();
                return Err(ApiError::Conflict { detail, nodes, refusals });
            }
            ActivationStatus::Staged | ActivationStatus::Unknown => {
                let detail = format!(
                    "version {version} is stored, but not every node has reported yet whether it can run it; see `gogate config status` or GET /v1/config/status?wait={version}"
                );
                let nodes = describe_states(query_node_states(context, version, time_left(deadline)).await);
                return Err(ApiError::NotYet { detail, version, nodes });
            }
        }
    }
    let nodes = wait_for_nodes(context, version, deadline).await;
    if nodes.iter().any(NodeConfigStatus::is_awaited) {
        let detail = format!(
            "version {version} is current, but not every node runs it yet; see `gogate config status` or GET /v1/config/status?wait={version}"
        );
        return Err(ApiError::NotYet { detail, version, nodes: describe_states(nodes) });
    }
    let lost_container_hosts =
        if staged { context.published.lost_container_hosts(version) } else { Vec::new() };
    Ok(api::Applied {
        version,
        changed: staged,
        nodes: describe_states(nodes),
        lost_container_hosts,
        ..api::Applied::default()
    })
}

/// Polls the nodes until `version` is no longer pending on any node that is reachable and not behind, or until the
/// deadline passes. Returns their states.
async fn wait_for_nodes(context: &Context, version: u64, deadline: Instant) -> Vec<NodeConfigStatus> {
    let mut interval = ACTIVATION_POLL_INTERVAL_MIN;
    let (own_applied, begun) = (context.cluster.status().applied, Instant::now());
    loop {
        let mut nodes = query_node_states(context, version, time_left(deadline)).await;
        for node in nodes.iter_mut().filter(|_| begun.elapsed() > APPLY_DELAY_MAX) {
            node.is_behind = node.applied.is_some_and(|applied| applied < own_applied);
        }
        let open = nodes.iter().any(NodeConfigStatus::is_awaited);
        if !open || time_left(deadline) <= ACTIVATION_POLL_INTERVAL_MAX {
            return nodes;
        }
        tokio::time::sleep(interval).await;
        interval = (interval * 3 / 2).min(ACTIVATION_POLL_INTERVAL_MAX);
    }
}

/// Waits for the nodes to run an activated version, and returns a description of each node's state.
pub(crate) async fn wait_for_node_states(
    context: &Context,
    version: u64,
    deadline: Instant,
) -> BTreeMap<String, String> {
    describe_states(wait_for_nodes(context, version, deadline).await)
}

async fn query_node_states(context: &Context, version: u64, left: Duration) -> Vec<NodeConfigStatus> {
    let deadline = Instant::now() + NODE_REPORT_TIMEOUT.min(left);
    let reports = context.cluster.member_reports(NODE_REPORT_TIMEOUT.min(left)).await;
    // A node that has left the consensus refuses the first query at once, so the second query needs no time of its own.
    let served = match reports.iter().all(|(_, report)| report.is_some()) {
        true => BTreeMap::new(),
        false => query_served_states(&context.cluster, time_left(deadline)).await,
    };
    let state = |(member, report): (Member, Option<MemberReport>)| {
        let running = match &report {
            Some(report) => ActivationState::from_report(version, report),
            None if served.get(&member.id).is_some_and(|own| own.is_absent) => ActivationState::Stopped,
            None if left < NODE_REPORT_TIMEOUT => ActivationState::TimedOut,
            None => ActivationState::Unreachable,
        };
        let applied = report.as_ref().map(|report| report.applied);
        let file_error = report.map(|report| report.file_error).unwrap_or_default();
        NodeConfigStatus { name: member.name, running, file_error, is_behind: false, applied }
    };
    reports.into_iter().map(state).collect()
}

fn describe_states(nodes: Vec<NodeConfigStatus>) -> BTreeMap<String, String> {
    nodes.into_iter().map(|node| (node.name, node.running.text())).collect()
}

impl ActivationState {
    fn from_report(version: u64, report: &MemberReport) -> Self {
        match refusal_of(version, &report.config_error) {
            Some(reason) => Self::Failed(report.config_version, reason.to_owned()),
            None if report.config_version >= version => Self::Active(report.config_version),
            None => Self::Pending(report.config_version),
        }
    }

    /// Returns whether further polling may yield a different state.
    fn is_pending(&self) -> bool {
        match self {
            Self::Pending(_) | Self::TimedOut => true,
            Self::Active(_) | Self::Failed(..) | Self::Unreachable | Self::Stopped => false,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Active(_) => "active".into(),
            Self::Pending(runs) => format!("pending: still runs version {runs}"),
            Self::Failed(_, reason) => format!("failed: {reason}"),
            Self::Unreachable => "unreachable".into(),
            Self::Stopped => "stopped: it has left the consensus; check its disk".into(),
            Self::TimedOut => "unknown: it did not respond in time".into(),
        }
    }

    fn into_api_node_config(
        self,
        file_error: String,
        reload_problems: Vec<api::ReloadProblem>,
    ) -> api::NodeConfig {
        let (state, version, error) = match self {
            Self::Active(runs) => ("active", Some(runs), None),
            Self::Pending(runs) => ("pending", Some(runs), None),
            Self::Failed(runs, reason) => ("failed", Some(runs), Some(reason)),
            Self::Unreachable => ("unreachable", None, None),
            Self::Stopped => ("stopped", None, None),
            Self::TimedOut => ("unknown", None, None),
        };
        api::NodeConfig { state: state.into(), version, error, file_error, reload_problems }
    }
}
