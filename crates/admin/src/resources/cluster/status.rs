//! `/v1/cluster`: the members, the leader and the replication lag.
//!
//! The call works without a quorum, because operators use it to diagnose a lost quorum.

use std::time::Duration;

use gogate_api as api;
use gogate_cluster::{Member, MemberReport};
use gogate_control::zones::{majority_warning, zones_of_nodes};

use crate::{call::invocation::Invocation, context::peer_comparison::query_served_states};

/// Timeout for a node's status report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// `GET /v1/cluster`
pub(crate) async fn status(call: Invocation<'_>) -> api::Cluster {
    let (context, timeout) = (call.context, call.timeout());
    let timeout = REPORT_TIMEOUT.min(timeout);
    let (reports, mut zones, served) = tokio::join!(
        context.cluster.member_reports(timeout),
        zones_of_nodes(&context.cluster, timeout),
        query_served_states(&context.cluster, timeout)
    );
    let status = context.cluster.status();
    // Lag is measured against the highest applied index among the responding nodes, which is usually the
    // leader's.
    let furthest = reports
        .iter()
        .filter_map(|(_, report)| Some(report.as_ref()?.applied))
        .max()
        .unwrap_or(status.applied);
    let mut nodes: Vec<_> =
        reports.into_iter().map(|(member, report)| describe_node(member, report, furthest)).collect();
    nodes.iter_mut().for_each(|node| node.zone = zones.remove(&node.id));
    for node in nodes.iter_mut().filter(|node| served.get(&node.id).is_some_and(|own| own.is_absent)) {
        node.state = "stopped".into();
    }
    let voters: Vec<_> =
        nodes.iter().filter(|node| node.role == "voter").map(|node| node.zone.as_deref()).collect();
    let zone_warning = majority_warning(&voters);
    let (leader, term, applied, format) = (status.leader, status.term, status.applied, status.format);
    if leader.is_none() && context.cluster.absence().is_none() {
        // The cluster has no working leader, so show a node that still considers itself the leader as a
        // follower.
        nodes
            .iter_mut()
            .filter(|node| node.state == "leader")
            .for_each(|node| node.state = "follower".into());
    }
    api::Cluster { cluster: context.cluster_name.clone(), leader, term, applied, format, nodes, zone_warning }
}

fn describe_node(member: Member, report: Option<MemberReport>, furthest: u64) -> api::ClusterNode {
    let Member { id, name, peer, admin, voter, lag: _ } = member;
    let role = if voter { "voter" } else { "learner" };
    let state = report.as_ref().map_or_else(|| "unreachable".to_owned(), |report| report.state.clone());
    api::ClusterNode {
        id,
        name,
        role: role.into(),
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
        zone: None,
    }
}
