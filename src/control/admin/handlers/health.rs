//! The probes `/livez` and `/readyz`.
//!
//! Liveness never depends on a quorum. A node is ready if it can serve traffic, which it can do without a quorum too;
//! `?verbose` reports the missing quorum.

use std::{fmt::Write as _, time::Duration};

use http::StatusCode;

use crate::control::admin::{
    call::Request,
    context::Context,
    error::ApiError,
    response::{Response, text},
};

/// How long the probe waits before it reports that there is no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// `GET /livez`
pub(crate) async fn liveness(_: Request<'_>) -> Result<Response, ApiError> {
    Ok(text(StatusCode::OK, "ok\n"))
}

/// Returns the `/readyz` response of a node that has not joined its cluster yet.
pub(crate) fn not_ready_during_startup(waits_for: &str, is_verbose: bool) -> Response {
    let waits_for = if waits_for.is_empty() { "this node opens its store" } else { waits_for };
    let why = if is_verbose { format!("[-] state: {waits_for}\n") } else { String::new() };
    text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}not ready\n"))
}

/// The conditions that determine whether this node is ready for traffic.
struct ReadinessConditions {
    is_draining: bool,
    is_removed: bool,
    /// Set to an explanation if this node is excluded from the cluster because its data directory is a copy
    /// of another member's.
    copied: Option<String>,
    /// Whether this node was started from an outdated copy of its data directory, made before other members
    /// joined the cluster.
    is_outdated: bool,
    /// Whether this node has loaded a document or caught up with its cluster.
    has_cluster_state: bool,
    /// Whether this node runs a gateway configuration, or has none only because none has been provided yet.
    is_serving: bool,
    version: u64,
    /// The reason why this node does not run the current document.
    error: String,
    /// The reason why this node's gateway file is rejected.
    file_error: String,
}

/// `GET /readyz`
pub(crate) async fn readiness(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let conditions = ReadinessConditions::from_context(context);
    let failed_parts = context.published.failed_parts();
    let has_better_peer =
        !failed_parts.is_empty() && peer_runs_complete_document(context, conditions.version).await;
    let is_loading_sites = context.sites.is_loading();
    let is_ready = conditions.are_met() && !has_better_peer && !is_loading_sites;
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if !query.flag("verbose")? {
        return Ok(text(status, if is_ready { "ok\n" } else { "not ready\n" }));
    }
    let quorum = context.cluster.linearizable(QUORUM_TIMEOUT.min(query.timeout()?)).await;
    let ReadinessConditions {
        is_draining,
        is_removed,
        copied,
        has_cluster_state,
        is_serving,
        version,
        error,
        file_error,
        ..
    } = conditions;
    let mut lines = String::new();
    let mut line = |good: bool, what: &str, detail: &str| {
        let mark = if good { '+' } else { '-' };
        let _ = writeln!(lines, "[{mark}] {what}: {detail}");
    };
    line(!is_draining, "accepting", if is_draining { "draining" } else { "ok" });
    if is_removed {
        line(false, "member", "this node was removed from its cluster; it serves what it last knew: stop it");
    }
    if let Some(reason) = copied.or_else(|| context.cluster.vote_problem()) {
        line(false, "member", &reason);
    }
    line(
        has_cluster_state,
        "state",
        if has_cluster_state { "ok" } else { "this node has not heard from its cluster yet" },
    );
    line(
        is_serving && error.is_empty(),
        "config",
        &match (version, error.as_str()) {
            (0, "") => "there is no gateway document yet".to_owned(),
            (_, "") => format!("version {version} runs"),
            (0, error) => format!("nothing runs: {error}"),
            (_, error) if !failed_parts.is_empty() => {
                let advice =
                    if has_better_peer { "another node runs all of it" } else { "the rest is served" };
                format!("not all can run on this node, {advice}; {error}")
            }
            (_, error) => format!("version {version} runs, not {error}"),
        },
    );
    if is_loading_sites {
        line(false, "sites", "this node is fetching the published sites");
    }
    if !file_error.is_empty() {
        line(false, "gateway.file", &file_error);
    }
    if let Some(reason) = context.cluster.absence() {
        line(false, "consensus", &format!("{reason}; this node returns by itself as soon as it can"));
    }
    match quorum {
        Ok(()) => line(true, "quorum", "ok"),
        Err(error) => line(false, "quorum", &format!("{}; serving what this node last knew", error.reason)),
    }
    match context.cluster.write_problem() {
        None => line(true, "writes", "ok"),
        Some(problem) => line(false, "writes", &format!("impossible at this node: {problem}")),
    }
    let _ = writeln!(lines, "{}", if is_ready { "ready" } else { "not ready" });
    Ok(text(status, lines))
}

/// Returns whether this node should receive traffic, judging by its own state only.
pub(crate) fn is_ready(context: &Context) -> bool {
    ReadinessConditions::from_context(context).are_met()
}

impl ReadinessConditions {
    fn from_context(context: &Context) -> Self {
        let (version, error) = (context.published.version(), context.published.error());
        let file_error = context.file_error.as_ref().map(|error| error.borrow().clone());
        Self {
            is_draining: context.proxy.is_draining() || context.drain.has_begun(),
            is_removed: context.cluster.is_removed(),
            copied: context.cluster.copied(),
            is_outdated: context.cluster.is_outdated(),
            has_cluster_state: context.published.once() && (version > 0 || *context.caught_up.borrow()),
            // A node without a document is ready, so that the first document can be applied through it. A
            // node that has a gateway file is ready only once some document is active.
            is_serving: version > 0 || (error.is_empty() && file_error.is_none()),
            version,
            error,
            file_error: file_error.unwrap_or_default(),
        }
    }

    fn are_met(&self) -> bool {
        let is_member = !self.is_removed && self.copied.is_none() && !self.is_outdated;
        self.has_cluster_state && self.is_serving && !self.is_draining && is_member
    }
}

/// Returns whether another reachable node runs this configuration version without any failed component. If
/// so, that node should receive the traffic instead of this one.
async fn peer_runs_complete_document(context: &Context, version: u64) -> bool {
    let own = context.cluster.node_id();
    let reports = context.cluster.member_reports(QUORUM_TIMEOUT).await;
    reports.into_iter().any(|(member, report)| {
        member.id != own
            && report.is_some_and(|report| report.config_version >= version && report.config_error.is_empty())
    })
}
