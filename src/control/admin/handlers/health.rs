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

/// How long the probe waits for a quorum before it says that there is none.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// `GET /livez`
pub(crate) async fn alive(_: Request<'_>) -> Result<Response, ApiError> {
    Ok(text(StatusCode::OK, "ok\n"))
}

/// `GET /readyz` of a node that does not take part in its cluster yet.
pub(crate) fn starting(waits_for: &str, is_verbose: bool) -> Response {
    let waits_for = if waits_for.is_empty() { "this node opens its store" } else { waits_for };
    let why = if is_verbose { format!("[-] state: {waits_for}\n") } else { String::new() };
    text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}not ready\n"))
}

/// What has to hold for a node to get traffic.
struct Conditions {
    is_draining: bool,
    is_removed: bool,
    /// Why it is not to be the member that its data folder says.
    copied: Option<String>,
    /// Its data directory is from before the cluster grew.
    is_outdated: bool,
    /// It has heard from its cluster.
    is_informed: bool,
    /// It runs a document, or there is none yet.
    is_serving: bool,
    version: u64,
    /// Why it does not run the current document.
    error: String,
    /// Why its own gateway file is refused.
    file_error: String,
}

/// `GET /readyz`
pub(crate) async fn ready(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let conditions = Conditions::of(context);
    let failed_parts = context.published.failed_parts();
    let others_can = !failed_parts.is_empty() && another_runs_all(context, conditions.version).await;
    let is_ready = conditions.are_met() && !others_can;
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if !query.flag("verbose")? {
        return Ok(text(status, if is_ready { "ok\n" } else { "not ready\n" }));
    }
    let quorum = context.cluster.linearizable(QUORUM_TIMEOUT.min(query.timeout()?)).await;
    let Conditions {
        is_draining,
        is_removed,
        copied,
        is_informed,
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
        is_informed,
        "state",
        if is_informed { "ok" } else { "this node has not heard from its cluster yet" },
    );
    line(
        is_serving && error.is_empty(),
        "config",
        &match (version, error.as_str()) {
            (0, "") => "there is no gateway document yet".to_owned(),
            (_, "") => format!("version {version} runs"),
            (0, error) => format!("nothing runs: {error}"),
            (_, error) if !failed_parts.is_empty() => {
                let advice = if others_can { "another node runs all of it" } else { "the rest is served" };
                format!("not all can run on this node, {advice}; {error}")
            }
            (_, error) => format!("version {version} runs, not {error}"),
        },
    );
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

/// Whether this node should get traffic.
pub(crate) fn is_ready(context: &Context) -> bool {
    Conditions::of(context).are_met()
}

// === impl Conditions ===

impl Conditions {
    fn of(context: &Context) -> Self {
        let (version, error) = (context.published.version(), context.published.error());
        let file_error = context.file_error.as_ref().map(|error| error.borrow().clone());
        Self {
            is_draining: context.proxy.is_draining() || context.drain.has_begun(),
            is_removed: context.cluster.is_removed(),
            copied: context.cluster.copied(),
            is_outdated: context.cluster.is_outdated(),
            is_informed: context.published.once() && (version > 0 || *context.caught_up.borrow()),
            // A cluster without a document waits for its first one, which is applied at any node that is ready. A node
            // that brings its own has nothing to serve until that one runs, or another.
            is_serving: version > 0 || (error.is_empty() && file_error.is_none()),
            version,
            error,
            file_error: file_error.unwrap_or_default(),
        }
    }

    fn are_met(&self) -> bool {
        let is_member = !self.is_removed && self.copied.is_none() && !self.is_outdated;
        self.is_informed && self.is_serving && !self.is_draining && is_member
    }
}

/// Whether a node that responds runs all of the document, so that requests are better off there.
async fn another_runs_all(context: &Context, version: u64) -> bool {
    let own = context.cluster.node_id();
    let reports = context.cluster.member_reports(QUORUM_TIMEOUT).await;
    reports.into_iter().any(|(member, report)| {
        member.id != own
            && report.is_some_and(|report| report.config_version >= version && report.config_error.is_empty())
    })
}
