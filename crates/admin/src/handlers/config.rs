//! `/v1/config`: reads, applies and rolls back the gateway document, and reports its history and status.
//!
//! A document is validated before it is proposed, so an invalid document causes no work in the cluster. The
//! response to a change reports the state of every node, but does not wait for unreachable nodes to activate
//! the change.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::{
    Member, MemberReport,
    state::{ActivationStatus, Command, NewDocument, Outcome, Refusal, SharedText, StoredVersion, Version},
};
use gogate_config::{Problem, incremental::PartUpdate, named_parts::keep_parts};
use gogate_control::{
    compile, document_memory, named_parts::MergeBase, publish::refusal_of,
    rollouts::past_canaries::extend_rollback,
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderValue, StatusCode, header};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    containers, dry_run, file_access, impact,
    new_text::{self, NewText},
    returning_credentials,
    review::{Proposal, is_reviewer, review},
    rollouts::decisions_about,
    secret_use,
    services::outcome_to_error,
    trials,
    version_messages::message_of,
};
use crate::{
    audit::AuditSubject,
    auth::Caller,
    body::parse,
    call::Request,
    context::Context,
    error::ApiError,
    invocation::Invocation,
    once::IdempotencyKey,
    query::time_left,
    reload_problems,
    response::{Response, json, with_version_headers},
    time::rfc3339,
    work::{check_validation_deadline, run_with_memory},
};

/// Maximum size of a gateway document in bytes.
pub(crate) const BODY_BYTES_MAX: usize = gogate_config::TEXT_BYTES_MAX;

/// The first and the longest interval between polls of the nodes' active versions. Most changes take only milliseconds.
const ACTIVATION_POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const ACTIVATION_POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// A node that does not report its active version within this time counts as unreachable.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_millis(1000);

/// The text of the whole gateway document, or of one named part of it.
pub(crate) struct DocumentText {
    pub(crate) content: Bytes,
    pub(crate) version: u64,
    pub(crate) has_secrets: bool,
}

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
    /// The node did not respond before the caller's deadline, which was too short to conclude that the node
    /// is unreachable.
    TimedOut,
}

/// `GET /v1/config`
pub(crate) async fn get(
    call: Invocation<'_>,
    wanted: Option<u64>,
    secrets: bool,
) -> Result<DocumentText, ApiError> {
    let Invocation { context, caller, .. } = call;
    if secrets {
        caller.check_may_read_secrets()?;
    }
    call.ensure_consistent().await?;
    let found = context.cluster.read(|state| match wanted {
        Some(version) => state.documents().stored(version).cloned(),
        None => state.documents().stored_current().cloned(),
    });
    let document = found.ok_or_else(|| match wanted {
        Some(version) => version_not_found(version),
        None => ApiError::NotFound("there is no gateway document yet: apply one".into()),
    })?;
    let content = if secrets {
        Bytes::from_owner(Arc::<[u8]>::from(document.text.render()))
    } else {
        context.redacted.text(&document).await?
    };
    Ok(DocumentText { content, version: document.version, has_secrets: secrets })
}

/// `GET /v1/config/schema`
pub(crate) async fn schema(_: Request<'_>) -> Result<Response, ApiError> {
    let mut response = json(StatusCode::OK, &gogate_config::check::schema());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/schema+json"));
    Ok(response)
}

/// `PUT /v1/config`
pub(crate) async fn put(call: Invocation<'_>, body: &[u8], dry_run: bool) -> Result<api::Applied, ApiError> {
    if is_reviewer(call) {
        return review(call, Proposal::Document, body, dry_run).await;
    }
    let expected = call.expected_version()?;
    let content: Arc<str> =
        gogate_config::text(body).map_err(|problem| ApiError::Invalid(vec![problem]))?.into();
    let once = call.idempotency_key(body)?;
    if content.contains(gogate_config::MARK) || call.trial.is_requested() {
        let whole = move |current: &str| Ok(gogate_config::keep_secrets(&content, current).into_owned());
        return update_document(call, expected, once, dry_run, whole).await;
    }
    put_document(call, DocumentUpdate { content, expected, once, changes: None }, dry_run).await
}

/// A document to apply, with its precondition and idempotency key.
struct DocumentUpdate {
    content: Arc<str>,
    expected: Option<u64>,
    once: Option<IdempotencyKey>,
    /// The version from which the new document was derived.
    changes: Option<Arc<Version>>,
}

async fn put_document(
    call: Invocation<'_>,
    new: DocumentUpdate,
    dry_run: bool,
) -> Result<api::Applied, ApiError> {
    const VALIDATION_PANIC_MESSAGE: &str = "the document could not be checked";
    let Invocation { context, caller, deadline, .. } = call;
    let DocumentUpdate { content, expected, once, changes } = new;
    let by = format!("{caller} at {}", context.node);
    if !dry_run && let Some(applied) = put_as_edit(call, &content, expected, once.as_ref(), &by).await {
        return applied;
    }
    // Unchanged entries are not loaded again, so that a missing file of one policy does not block other changes.
    let running = context.proxy.table();
    let check = move |content: &str| {
        let document = match &changes {
            Some(current) => compile::parse_change(content, &current.content),
            None => gogate_config::check::document(content),
        };
        compile::ensure_changes_compile(document?, &running)
    };
    // Validate the submitted text first, so that errors have the caller's line numbers and are reported even
    // without a quorum.
    let (submitted, first) = (content.clone(), check.clone());
    let begun = Instant::now();
    let document =
        run_with_memory(VALIDATION_PANIC_MESSAGE, document_memory::for_compiling(&content), move || {
            first(&submitted)
        })
        .await?
        .map_err(ApiError::Invalid)?;
    check_validation_deadline(begun, deadline)?;
    context.cluster.linearizable(time_left(deadline)).await?;
    let current = context.cluster.read(|state| state.documents().current().cloned());
    let with_parts = run_with_memory(
        VALIDATION_PANIC_MESSAGE,
        current.as_ref().map_or(0, |current| document_memory::for_parsing(&current.content)),
        move || match current.and_then(|current| match keep_parts(&content, &current.content) {
            Cow::Owned(whole) => Some(whole),
            Cow::Borrowed(_) => None,
        }) {
            Some(whole) => check(&whole).map(|document| (whole.into(), document)),
            None => Ok((content, document)),
        },
    );
    let (content, document): (Arc<str>, _) = with_parts.await?.map_err(ApiError::Invalid)?;
    secret_use::check(context, caller, &content).await?;
    file_access::check(context, caller, &content).await?;
    let new = NewText::whole(&content, &context.cluster.read(MergeBase::of));
    if dry_run {
        return dry_run::dry_run(call, &new, expected).await;
    }
    context.published.will_run(content.clone(), document);
    let impact = impact::preview_if_requested(call, &new).await;
    let command = Command::PutDocument(NewDocument { expected, content, by, at_ms: wall_clock_ms() });
    let command = trials::with_trial(call, None, (expected, new.text), command).await?;
    let outcome = stage_document(context, IdempotencyKey::wrap_command(once, command), deadline).await?;
    Ok(api::Applied { impact, ..wait_for_activation(context, outcome, deadline).await? })
}

/// Applies a document that differs from the active version in a few entries, by validating and proposing only those
/// entries. Returns `None` if the whole document must be validated and proposed.
async fn put_as_edit(
    call: Invocation<'_>,
    content: &Arc<str>,
    expected: Option<u64>,
    once: Option<&IdempotencyKey>,
    by: &str,
) -> Option<Result<api::Applied, ApiError>> {
    let Invocation { context, caller, deadline, .. } = call;
    // Without a precondition a conflict leads to a second attempt, for which the cluster would replay that conflict.
    if once.is_some() && expected.is_none() {
        return None;
    }
    // This node's version may be outdated, in which case the cluster refuses the edit.
    let base = Some(context.cluster.read(MergeBase::of))
        .filter(|base| expected.is_none_or(|own| own == base.version()))?;
    let accepts = |_: &_, update: &PartUpdate| !update.change.disowns_entries;
    let new = new_text::replace_document(context, caller, &base, content, accepts).await?.ok()?;
    let applied = async {
        let impact = impact::preview_if_requested(call, &new).await;
        let command = base.staging_command(&new.text, None, base.version(), by.to_owned());
        let command = trials::with_trial(call, None, (expected, new.text.clone()), command).await?;
        let outcome =
            stage_document(context, IdempotencyKey::wrap_command(once.cloned(), command), deadline).await?;
        Ok(api::Applied { impact, ..wait_for_activation(context, outcome, deadline).await? })
    };
    Some(applied.await)
        .filter(|applied| expected.is_some() || !matches!(applied, Err(ApiError::Stale { .. })))
}

pub(crate) fn version_not_found(version: u64) -> ApiError {
    ApiError::NotFound(format!(
        "version {version} is not kept: GET /v1/config/versions (`gogate config log`) lists those that are"
    ))
}

/// `PATCH /v1/config`. Applies a JSON merge patch (RFC 7396) to the current version. Without `If-Match` or an
/// idempotency key, the patch is retried after a concurrent change.
pub(crate) async fn patch(
    call: Invocation<'_>,
    body: &[u8],
    dry_run: bool,
) -> Result<api::Applied, ApiError> {
    if is_reviewer(call) {
        return review(call, Proposal::Patch, body, dry_run).await;
    }
    let given = call.expected_version()?;
    let (bytes, owned) = (document_memory::for_compiling(&String::from_utf8_lossy(body)), body.to_vec());
    let patch = run_with_memory("the patch could not be read", bytes, move || parse(&owned)).await??;
    let once = call.idempotency_key(body)?;
    let merged = move |current: &str| {
        let merged = gogate_config::patch_document(current, &patch)?;
        Ok(gogate_config::keep_secrets(&merged, current).into_owned())
    };
    update_document(call, given, once, dry_run, merged).await
}

/// Applies the document that `make` derives from the current version. Retries after a concurrent change,
/// unless the caller specified a version (`given`) or an idempotency key.
async fn update_document(
    call: Invocation<'_>,
    given: Option<u64>,
    mut once: Option<IdempotencyKey>,
    dry_run: bool,
    make: impl Fn(&str) -> Result<String, Problem> + Send + Sync + 'static,
) -> Result<api::Applied, ApiError> {
    let Invocation { context, deadline, .. } = call;
    let make = Arc::new(make);
    loop {
        context.cluster.linearizable(time_left(deadline)).await?;
        let current = context.cluster.read(|state| state.documents().current().cloned());
        let version = current.as_ref().map_or(0, |current| current.version);
        // Do not reject an outdated `If-Match` version here if the request has an idempotency key. The
        // request may be the retry of a successful write, for which the cluster returns the original result.
        let may_be_done = |expected: u64| once.is_some() && expected < version;
        if let Some(expected) = given.filter(|expected| *expected != version && !may_be_done(*expected)) {
            return Err(Refusal::StaleDocument { current: version, expected }.into());
        }
        let (make, changes) = (make.clone(), current.clone());
        let made = run_with_memory(
            "the current version could not be changed",
            current.as_ref().map_or(0, |current| document_memory::for_parsing(&current.content)),
            move || make(current.as_ref().map_or("", |current| &*current.content)),
        );
        let made = made.await?.map_err(|problem| ApiError::Invalid(vec![problem]))?;
        let expected = Some(given.unwrap_or(version));
        let new = DocumentUpdate { content: made.into(), expected, once: once.take(), changes };
        let keyed = new.once.is_some();
        match put_document(call, new, dry_run).await {
            // Another write changed the configuration first, so try again. A request with an idempotency key
            // is not retried, because the cluster would replay the stored conflict.
            Err(ApiError::Stale { .. }) if given.is_none() && !keyed && Instant::now() < deadline => {}
            response => return response,
        }
    }
}

/// `GET /v1/config/diff`
pub(crate) async fn diff(
    call: Invocation<'_>,
    from: Option<u64>,
    to: Option<u64>,
) -> Result<String, ApiError> {
    /// Allows only one diff at a time, so that a flood of admin reads cannot take more than one core from the
    /// proxy.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let Invocation { context, deadline, .. } = call;
    call.ensure_consistent().await?;
    let found = context.cluster.read(|state| {
        let documents = state.documents();
        let to = to.unwrap_or_else(|| documents.current_version());
        // Search for the previous version, because refused versions leave gaps in the numbering.
        let before = documents.history().rev().find(|stored| stored.version < to);
        let from = from.or_else(|| before.map(|before| before.version));
        let one = |version: u64| documents.stored(version).cloned().ok_or(version);
        Ok((from.map(one).transpose()?, one(to)?))
    });
    let (from, to) = found.map_err(version_not_found)?;
    let name = |version: &StoredVersion| format!("version {}\t{}", version.version, rfc3339(version.at_ms));
    let old = match &from {
        Some(from) => (name(from), from.text.clone()),
        None => ("/dev/null".to_owned(), SharedText::default()),
    };
    let new = (name(&to), to.text.clone());
    let permit = tokio::time::timeout_at(deadline, CONCURRENCY_LIMIT.acquire()).await;
    let permit = permit.map_err(|_| ApiError::Unavailable("another diff is being made: try again".into()))?;
    let diff = run_with_memory(
        "the versions could not be compared",
        document_memory::for_parsing(&old.1.render()) + document_memory::for_parsing(&new.1.render()),
        move || {
            let _permit = permit.expect("the semaphore is never closed");
            gogate_config::diff_documents((&old.0, &old.1.render()), (&new.0, &new.1.render()))
        },
    );
    diff.await?.map_err(|problem| ApiError::Invalid(vec![problem]))
}

/// Creates a new version with the content of the version `to`.
pub(crate) async fn roll_back_document(
    context: &Context,
    caller: &Caller,
    to: u64,
    expected: Option<u64>,
    once: Option<IdempotencyKey>,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    context.cluster.linearizable(time_left(deadline)).await?;
    let by = format!("{caller} at {}, rollback to {to}", context.node);
    let mut command = Command::RollbackDocument { to, expected, by, at_ms: wall_clock_ms() };
    if let Some(old) = context.cluster.read(|state| state.documents().stored(to).cloned()) {
        let (content, published) = (old.text.render(), &context.published);
        secret_use::check(context, caller, &content).await?;
        file_access::check(context, caller, &content).await?;
        command =
            extend_rollback(&context.cluster, &published.outlines, &published.index, &old, None, command)
                .await;
    }
    wait_for_activation(
        context,
        stage_document(context, IdempotencyKey::wrap_command(once, command), deadline).await?,
        deadline,
    )
    .await
}

/// `GET /v1/config/versions`
pub(crate) async fn list_versions(
    call: Invocation<'_>,
    part: Option<String>,
) -> Result<Vec<api::Version>, ApiError> {
    let Invocation { context, caller, .. } = call;
    call.ensure_consistent().await?;
    let (current, oldest_hashed, stored) = context.cluster.read(|state| {
        let documents = state.documents();
        let oldest_hashed = documents.stored_recent().next().map_or(0, |oldest| oldest.version);
        (documents.current_version(), oldest_hashed, documents.history().rev().cloned().collect())
    });
    let stored = match part {
        Some(part) => context.part_versions.changes(stored, part).await?,
        None => stored,
    };
    let sees_secrets = caller.check_may_read_secrets().is_ok();
    let mut list = Vec::with_capacity(stored.len());
    for version in &stored {
        // Only callers who may read secrets get the hash of the unredacted document, because the hash would
        // allow a short secret to be brute-forced.
        let sha256 = match sees_secrets {
            // Hashing all versions of a large document would take minutes.
            _ if version.version < oldest_hashed => String::new(),
            true => version.sha256().to_owned(),
            false => context.redacted.get(version).await?.sha256.to_string(),
        };
        let (at, by, size) = (rfc3339(version.at_ms), version.by.clone(), version.text.len() as u64);
        let message = context.cluster.read(|state| message_of(state, version));
        let version = version.version;
        let decisions = context.cluster.read(|state| decisions_about(state, version));
        list.push(api::Version {
            version,
            at,
            by,
            size,
            decisions,
            sha256,
            current: version == current,
            message,
        });
    }
    Ok(list)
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
                let nodes = query_node_states(context, current, time_left(deadline)).await;
                let describe = |running: ActivationState| match running {
                    ActivationState::Active(runs) => format!("runs version {runs}"),
                    other => other.text(),
                };
                let nodes = nodes.into_iter().map(|node| (node.name, describe(node.running))).collect();
                return Err(ApiError::Conflict { detail, nodes });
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
        dry_run: false,
        changed: staged,
        nodes: describe_states(nodes),
        impact: None,
        lost_container_hosts,
        credentials_warning: returning_credentials::trial_warning(context, version).await.unwrap_or_default(),
    })
}

/// Proposes a document, waiting and retrying while another document is being activated.
pub(crate) async fn stage_document(
    context: &Context,
    command: Command,
    deadline: Instant,
) -> Result<Outcome, ApiError> {
    loop {
        match context.cluster.propose(command.clone(), time_left(deadline)).await? {
            Outcome::Refused(Refusal::Staging { version }) if Instant::now() < deadline => {
                context.cluster.activation_status(version, time_left(deadline)).await;
            }
            outcome => return Ok(outcome),
        }
    }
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
    let reports = context.cluster.member_reports(NODE_REPORT_TIMEOUT.min(left)).await;
    let no_response =
        || if left < NODE_REPORT_TIMEOUT { ActivationState::TimedOut } else { ActivationState::Unreachable };
    let state = |(member, report): (Member, Option<MemberReport>)| {
        let running =
            report.as_ref().map_or_else(no_response, |report| ActivationState::from_report(version, report));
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
            Self::Active(_) | Self::Failed(..) | Self::Unreachable => false,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Active(_) => "active".into(),
            Self::Pending(runs) => format!("pending: still runs version {runs}"),
            Self::Failed(_, reason) => format!("failed: {reason}"),
            Self::Unreachable => "unreachable".into(),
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
            Self::TimedOut => ("unknown", None, None),
        };
        api::NodeConfig { state: state.into(), version, error, file_error, reload_problems }
    }
}

impl DocumentText {
    /// Adds the version headers. If the text includes secrets, also marks the response for the audit log.
    pub(crate) fn add_version_and_audit_subject(&self, mut response: Response) -> Response {
        if self.has_secrets {
            response.extensions_mut().insert(AuditSubject("the document with its secrets".into()));
        }
        with_version_headers(response, self.version)
    }
}
