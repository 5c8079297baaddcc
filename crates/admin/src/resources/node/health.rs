//! The probes `/livez` and `/readyz`.
//!
//! Liveness never depends on a quorum. A node is ready if it can serve traffic, which it can do without a quorum too;
//! `?verbose` reports the missing quorum.

use std::{fmt::Write as _, time::Duration};

use http::StatusCode;

use crate::{
    call::Request,
    context::{Context, peer_comparison::Standing},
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
    /// of another member's, because it has formed a cluster of its own after losing its data, or because the majority refuses it.
    exclusion: Option<String>,
    /// Whether this node was started from an outdated copy of its data directory, made before other members
    /// joined the cluster.
    is_outdated: bool,
    /// The reason why this node serves nothing, while it has not caught up with its cluster.
    catch_up_reason: Option<String>,
    /// Whether the proxy has loaded the document, or this node knows that the cluster has none.
    has_cluster_state: bool,
    /// Whether this node runs a gateway configuration, or has none only because none has been provided yet.
    is_serving: bool,
    version: u64,
    /// The reason why this node does not run the current document.
    error: String,
    /// The reason why this node's gateway file is rejected.
    file_error: String,
    /// Whether a component of the document cannot run on this node.
    has_failed_parts: bool,
    standing: Standing,
    is_loading_sites: bool,
}

/// `GET /readyz`
pub(crate) async fn readiness(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let conditions = ReadinessConditions::from_context(context).await;
    let is_ready = conditions.are_met();
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if !query.flag("verbose")? {
        return Ok(text(status, if is_ready { "ok\n" } else { "not ready\n" }));
    }
    let quorum = context.cluster.linearizable(QUORUM_TIMEOUT.min(query.timeout()?)).await;
    let ReadinessConditions {
        is_draining,
        is_removed,
        exclusion,
        catch_up_reason,
        has_cluster_state,
        is_serving,
        version,
        error,
        file_error,
        has_failed_parts,
        standing,
        is_loading_sites,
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
    if let Some(reason) = exclusion.or_else(|| context.cluster.vote_problem()) {
        line(false, "member", &reason);
    }
    match (&catch_up_reason, &standing) {
        (Some(reason), _) => line(false, "state", reason),
        (None, Standing::Behind(reason)) => {
            line(false, "state", &format!("this node is behind its cluster: {reason}"));
        }
        _ if has_cluster_state => line(true, "state", "ok"),
        _ if !context.published.once() => line(false, "state", "this node is loading its configuration"),
        _ => line(false, "state", "this node has not heard from its cluster yet"),
    }
    let is_document_pending =
        version == 0 && context.cluster.read(|state| state.documents().current_version() > 0);
    line(
        is_serving && error.is_empty() && !is_document_pending,
        "config",
        &match (version, error.as_str()) {
            (0, "") if is_document_pending => "the gateway document does not run yet".to_owned(),
            (0, "") => "there is no gateway document yet".to_owned(),
            (_, "") => format!("version {version} runs"),
            (0, error) => format!("nothing runs: {error}"),
            (_, error) if has_failed_parts => {
                let advice = if standing == Standing::Best {
                    "the rest is served"
                } else {
                    "another node runs all of it"
                };
                format!("not all can run on this node, {advice}; {error}")
            }
            (_, error) => format!("version {version} runs, not {error}"),
        },
    );
    if is_loading_sites {
        line(false, "sites", "this node is fetching the published sites");
    } else if context.sites.lacks_current_version() {
        line(
            false,
            "sites",
            "this node cannot fetch the current version of a published site; its log has the cause",
        );
    }
    if !file_error.is_empty() {
        line(false, "gateway.file", &file_error);
    }
    if let Some(reason) = context.cluster.absence() {
        line(false, "consensus", &format!("{reason}; this node returns by itself as soon as it can"));
    }
    if let Some(refusal) = context.cluster.peer_refusal().filter(|_| quorum.is_err()) {
        line(false, "peers", &refusal);
    }
    match quorum {
        Ok(()) => line(true, "quorum", "ok"),
        Err(error) if catch_up_reason.is_some() => line(false, "quorum", &error.reason),
        Err(error) => line(false, "quorum", &format!("{}; serving what this node last knew", error.reason)),
    }
    match context.cluster.write_problem() {
        None => line(true, "writes", "ok"),
        Some(problem) => line(false, "writes", &format!("impossible at this node: {problem}")),
    }
    let _ = writeln!(lines, "{}", if is_ready { "ready" } else { "not ready" });
    Ok(text(status, lines))
}

/// Returns whether this node should receive traffic, which is the decision that `/readyz` reports.
pub(crate) async fn is_ready(context: &Context) -> bool {
    ReadinessConditions::from_context(context).await.are_met()
}

impl ReadinessConditions {
    async fn from_context(context: &Context) -> Self {
        let has_failed_parts = !context.published.failed_parts().is_empty();
        // Query the peers first, so that the local conditions are not outdated by the wait.
        let standing = Standing::of(context).await;
        let (version, error) = (context.published.version(), context.published.error());
        let file_error = context.file_error.as_ref().map(|error| error.borrow().clone());
        Self {
            is_draining: context.proxy.is_draining() || context.drain.has_begun(),
            is_removed: context.cluster.is_removed(),
            exclusion: context
                .cluster
                .copied()
                .or_else(|| context.cluster.stray_cluster_problem())
                .or_else(|| context.cluster.majority_refusal()),
            is_outdated: context.cluster.is_outdated(),
            catch_up_reason: context.catch_up.reason_to_wait(),
            has_cluster_state: context.published.has_cluster_state(*context.caught_up.borrow()),
            // A node without a document is ready, so that the first document can be applied through it. A
            // node that has a gateway file is ready only once some document is active.
            is_serving: version > 0 || (error.is_empty() && file_error.is_none()),
            version,
            error,
            file_error: file_error.unwrap_or_default(),
            has_failed_parts,
            standing,
            is_loading_sites: context.sites.is_loading(),
        }
    }

    fn are_met(&self) -> bool {
        let is_member = !self.is_removed && self.exclusion.is_none() && !self.is_outdated;
        let has_state = self.catch_up_reason.is_none() && self.has_cluster_state && !self.is_loading_sites;
        has_state && self.is_serving && self.standing == Standing::Best && !self.is_draining && is_member
    }
}
