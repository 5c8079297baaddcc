//! `/v1/cluster`: who is in it, who leads, who lags.
//!
//! Served without a quorum too: it is what an operator looks at when there is none.

use std::time::Duration;

use gogate_cluster::{Member, MemberReport, state::NodeId};
use http::StatusCode;
use serde::Serialize;

use crate::control::admin::{
    call::Request,
    error::ApiError,
    response::{Response, json},
};

/// How long a node may take to say how it is.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Serialize)]
struct ClusterJson {
    cluster: String,
    leader: Option<NodeId>,
    term: u64,
    applied: u64,
    /// In which the cluster writes: each node understands it.
    format: u8,
    nodes: Vec<NodeJson>,
}

#[derive(Serialize)]
struct NodeJson {
    id: NodeId,
    name: String,
    role: &'static str,
    admin: String,
    peer: String,
    state: String,
    /// Whether it is to stop soon.
    draining: bool,
    /// Entries that its state is behind the furthest one that responds; null: it does not respond.
    lag: Option<u64>,
    config_version: Option<u64>,
    /// The parts of the current document that it cannot run, and why.
    config_error: Option<String>,
    build: Option<String>,
    /// The newest that it understands.
    format: Option<u8>,
    /// How its state differed from the majority's since it started; null: it did not, or it does not respond.
    difference: Option<String>,
}

/// `GET /v1/cluster`
pub(crate) async fn status(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let timeout = query.timeout()?;
    let reports = context.cluster.member_reports(REPORT_TIMEOUT.min(timeout)).await;
    let status = context.cluster.status();
    // What the leader has applied, or the furthest of those that respond.
    let furthest = reports
        .iter()
        .filter_map(|(_, report)| Some(report.as_ref()?.applied))
        .max()
        .unwrap_or(status.applied);
    let mut nodes: Vec<_> =
        reports.into_iter().map(|(member, report)| NodeJson::new(member, report, furthest)).collect();
    let (leader, term, applied, format) = (status.leader, status.term, status.applied, status.format);
    if leader.is_none() {
        // A leader that no majority hears leads nobody.
        nodes
            .iter_mut()
            .filter(|node| node.state == "leader")
            .for_each(|node| node.state = "follower".into());
    }
    Ok(json(
        StatusCode::OK,
        &ClusterJson { cluster: context.cluster_name.clone(), leader, term, applied, format, nodes },
    ))
}

// === impl NodeJson ===

impl NodeJson {
    fn new(member: Member, report: Option<MemberReport>, furthest: u64) -> Self {
        let Member { id, name, peer, admin, voter, lag: _ } = member;
        let role = if voter { "voter" } else { "learner" };
        let state = report.as_ref().map_or_else(|| "unreachable".to_owned(), |report| report.state.clone());
        Self {
            id,
            name,
            role,
            admin,
            peer,
            state,
            draining: report.as_ref().is_some_and(|report| report.draining),
            lag: report.as_ref().map(|report| furthest.saturating_sub(report.applied)),
            config_version: report.as_ref().map(|report| report.config_version),
            config_error: report
                .as_ref()
                .map(|report| report.config_error.clone())
                .filter(|error| !error.is_empty()),
            format: report.as_ref().map(|report| report.format),
            difference: report
                .as_ref()
                .map(|report| report.difference.clone())
                .filter(|difference| !difference.is_empty()),
            build: report.map(|report| report.build),
        }
    }
}
