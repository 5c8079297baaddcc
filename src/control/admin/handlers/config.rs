//! `/v1/config`: read, apply, history, status, rollback.
//!
//! Invariants: what is proposed was validated here, so a document with problems costs the cluster nothing;
//! the response to a change tells what every node runs, and a node that does not respond is not waited for.
//! Neighbours: `config::check` judges, the leader activates, `publish` on every node reports.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::{
    Member, MemberReport,
    state::{Command, Fate, NewDocument, Outcome, Refusal, Version},
};
use http::{HeaderValue, StatusCode, header};
use tokio::{sync::Semaphore, time::Instant};

use super::{containers, dry_run, services::unexpected};
use crate::{
    clock::wall_clock_ms,
    config::{self, Problem, named_parts::keep_parts},
    control::{
        admin::{
            body::parse,
            call::Request,
            context::Context,
            error::ApiError,
            invocation::Invocation,
            once::Once,
            query::left,
            response::{Response, json, with_version},
            server::{audit::Subject, auth::Caller},
            time::rfc3339,
            work::{blocking, checked_in_time},
        },
        compile,
        publish::refusal_of,
    },
};

/// Bytes of a gateway document.
pub(crate) const BODY_MAX: usize = config::TEXT_BYTES_MAX;

/// Between two looks at what the nodes run.
const POLL: Duration = Duration::from_millis(10);

/// How long a node may take to say what it runs before it counts as unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1000);

/// The text of the document, or of one part.
pub(crate) struct DocumentText {
    pub(crate) content: Bytes,
    pub(crate) version: u64,
    pub(crate) has_secrets: bool,
}

/// What one node makes of a version, and of its own gateway file.
struct NodeState {
    name: String,
    running: Running,
    /// Why that file is refused; empty: it is not.
    file_error: String,
}

/// What one node makes of a version.
enum Running {
    /// That version, or a later one.
    Active(u64),
    Pending(u64),
    Failed(u64, String),
    Unreachable,
    /// The call's own deadline was too short to hear from it.
    Unheard,
}

/// `GET /v1/config`
pub(crate) async fn get(
    call: Invocation<'_>,
    wanted: Option<u64>,
    secrets: bool,
) -> Result<DocumentText, ApiError> {
    let Invocation { context, caller, .. } = call;
    if secrets {
        caller.check_secrets()?;
    }
    call.consistent().await?;
    let found = context.cluster.read(|state| match wanted {
        Some(version) => state.documents().get(version).cloned(),
        None => state.documents().current().cloned(),
    });
    let document = found.ok_or_else(|| match wanted {
        Some(version) => not_kept(version),
        None => ApiError::NotFound("there is no gateway document yet: apply one".into()),
    })?;
    let content = if secrets {
        Bytes::copy_from_slice(document.content.as_bytes())
    } else {
        context.redacted.text(&document).await?
    };
    Ok(DocumentText { content, version: document.version, has_secrets: secrets })
}

/// `GET /v1/config/schema`
pub(crate) async fn schema(_: Request<'_>) -> Result<Response, ApiError> {
    let mut response = json(StatusCode::OK, &config::check::schema());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/schema+json"));
    Ok(response)
}

/// `PUT /v1/config`
pub(crate) async fn put(call: Invocation<'_>, body: &[u8], dry_run: bool) -> Result<api::Applied, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let expected = call.expected_version()?;
    let content: Arc<str> = config::text(body).map_err(|problem| ApiError::Invalid(vec![problem]))?.into();
    let once = call.once(body)?;
    if content.contains(config::MARK) {
        let whole = move |current: &str| Ok(config::keep_secrets(&content, current).into_owned());
        return change(context, caller, expected, once, dry_run, deadline, whole).await;
    }
    put_document(context, caller, New { content, expected, once, changes: None }, dry_run, deadline).await
}

/// A document that shall become the current one.
struct New {
    content: Arc<str>,
    expected: Option<u64>,
    once: Option<Once>,
    /// The version that it was made from.
    changes: Option<Arc<Version>>,
}

async fn put_document(
    context: &Context,
    caller: &Caller,
    new: New,
    dry_run: bool,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    const FAILED: &str = "the document could not be checked";
    let New { content, expected, once, changes } = new;
    let check = move |content: &str| match &changes {
        Some(current) => compile::check_change(content, &current.content),
        None => compile::check(content),
    };
    // As it was written first, for the lines of its problems, and without a quorum too.
    let (judged, first) = (content.clone(), check.clone());
    let begun = Instant::now();
    let document = blocking(FAILED, move || first(&judged)).await?.map_err(ApiError::Invalid)?;
    checked_in_time(begun, deadline)?;
    context.cluster.linearizable(left(deadline)).await?;
    let current = context.cluster.read(|state| state.documents().current().cloned());
    let with_parts = blocking(FAILED, move || {
        match current.and_then(|current| match keep_parts(&content, &current.content) {
            Cow::Owned(whole) => Some(whole),
            Cow::Borrowed(_) => None,
        }) {
            Some(whole) => check(&whole).map(|document| (whole.into(), document)),
            None => Ok((content, document)),
        }
    });
    let (content, document): (Arc<str>, _) = with_parts.await?.map_err(ApiError::Invalid)?;
    if dry_run {
        return dry_run::dry_run(context, &content, expected, deadline).await;
    }
    context.published.will_run(content.clone(), document);
    let by = format!("{caller} at {}", context.node);
    let command = Command::PutDocument(NewDocument { expected, content, by, at_ms: wall_clock_ms() });
    activated(context, stage(context, Once::command(once, command), deadline).await?, deadline).await
}

pub(crate) fn not_kept(version: u64) -> ApiError {
    ApiError::NotFound(format!(
        "version {version} is not kept: GET /v1/config/versions (`gogate config log`) lists those that are"
    ))
}

/// `PATCH /v1/config`: a JSON merge patch (RFC 7396) on the current version. Without `If-Match` a change that came in
/// between is merged with, too.
pub(crate) async fn patch(
    call: Invocation<'_>,
    body: &[u8],
    dry_run: bool,
) -> Result<api::Applied, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let given = call.expected_version()?;
    let patch = parse(body)?;
    let once = call.once(body)?;
    let merged = move |current: &str| {
        let merged = config::merge(current, &patch)?;
        Ok(config::keep_secrets(&merged, current).into_owned())
    };
    change(context, caller, given, once, dry_run, deadline, merged).await
}

/// Applies what `make` makes of the current version, again if another change came in between and `given` does not
/// forbid it.
async fn change(
    context: &Context,
    caller: &Caller,
    given: Option<u64>,
    mut once: Option<Once>,
    dry_run: bool,
    deadline: Instant,
    make: impl Fn(&str) -> Result<String, Problem> + Send + Sync + 'static,
) -> Result<api::Applied, ApiError> {
    let make = Arc::new(make);
    loop {
        context.cluster.linearizable(left(deadline)).await?;
        let current = context.cluster.read(|state| state.documents().current().cloned());
        let version = current.as_ref().map_or(0, |current| current.version);
        // One that is done already finds its own version: with a key the cluster knows, and answers it as before.
        let may_be_done = |expected: u64| once.is_some() && expected < version;
        if let Some(expected) = given.filter(|expected| *expected != version && !may_be_done(*expected)) {
            return Err(Refusal::StaleDocument { current: version, expected }.into());
        }
        let (make, changes) = (make.clone(), current.clone());
        let made = blocking("the current version could not be changed", move || {
            make(current.as_ref().map_or("", |current| &*current.content))
        });
        let made = made.await?.map_err(|problem| ApiError::Invalid(vec![problem]))?;
        let expected = Some(given.unwrap_or(version));
        let new = New { content: made.into(), expected, once: once.take(), changes };
        let keyed = new.once.is_some();
        match put_document(context, caller, new, dry_run, deadline).await {
            // With a key, the first response is sent again.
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
    /// Reads are not counted: however many ask, they take one core from the proxy.
    static TURN: Semaphore = Semaphore::const_new(1);
    let Invocation { context, deadline, .. } = call;
    call.consistent().await?;
    let found = context.cluster.read(|state| {
        let documents = state.documents();
        let to = to.unwrap_or_else(|| documents.current_version());
        // The one before, whose number is lower by more than one where versions were refused.
        let before = documents.iter().rev().find(|kept| kept.version < to);
        let from = from.or_else(|| before.map(|before| before.version));
        let one = |version: u64| documents.get(version).cloned().ok_or(version);
        Ok((from.map(one).transpose()?, one(to)?))
    });
    let (from, to) = found.map_err(not_kept)?;
    let name = |version: &Version| format!("version {}\t{}", version.version, rfc3339(version.at_ms));
    let old = match &from {
        Some(from) => (name(from), context.redacted.text(from).await?),
        None => ("/dev/null".to_owned(), Bytes::new()),
    };
    let new = (name(&to), context.redacted.text(&to).await?);
    let turn = tokio::time::timeout_at(deadline, TURN.acquire()).await;
    let turn = turn.map_err(|_| ApiError::Unavailable("another diff is being made: try again".into()))?;
    let told = blocking("the versions could not be compared", move || {
        let _turn = turn.expect("it is never closed");
        let [before, after] = [&old.1, &new.1].map(|text| String::from_utf8_lossy(text));
        config::diff(&old.0, &before, &new.0, &after)
    });
    told.await
}

/// A new version with the content of the version `to`.
pub(crate) async fn roll_back_whole(
    context: &Context,
    caller: &Caller,
    to: u64,
    expected: Option<u64>,
    once: Option<Once>,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    let by = format!("{caller} at {}, rollback to {to}", context.node);
    let command = Command::RollbackDocument { to, expected, by, at_ms: wall_clock_ms() };
    activated(context, stage(context, Once::command(once, command), deadline).await?, deadline).await
}

/// `GET /v1/config/versions`
pub(crate) async fn versions(
    call: Invocation<'_>,
    part: Option<String>,
) -> Result<Vec<api::Version>, ApiError> {
    let Invocation { context, caller, .. } = call;
    call.consistent().await?;
    let (current, kept) = context.cluster.read(|state| {
        let kept: Vec<Arc<Version>> = state.documents().iter().rev().cloned().collect();
        (state.documents().current_version(), kept)
    });
    let kept = match part {
        Some(part) => context.part_versions.changes(kept, part).await?,
        None => kept,
    };
    let sees_secrets = caller.check_secrets().is_ok();
    let mut list = Vec::with_capacity(kept.len());
    for version in &kept {
        // A short secret could be guessed from the redacted text and the hash of the full text.
        let sha256 = match sees_secrets {
            true => version.sha256.clone(),
            false => context.redacted.shown(version).await?.sha256.to_string(),
        };
        let (at, by, size) = (rfc3339(version.at_ms), version.by.clone(), version.content.len() as u64);
        let version = version.version;
        list.push(api::Version { version, at, by, size, sha256, current: version == current });
    }
    Ok(list)
}

/// `GET /v1/config/status`
pub(crate) async fn status(call: Invocation<'_>, wait: Option<u64>) -> Result<api::DocumentStatus, ApiError> {
    let Invocation { context, deadline, .. } = call;
    call.consistent().await?;
    let version = wait.unwrap_or_else(|| context.cluster.read(|state| state.documents().current_version()));
    // Nobody runs a version that is not in force: until it is, the nodes are not asked again and again.
    let in_force = match wait {
        Some(version) if version > context.cluster.read(|state| state.documents().current_version()) => {
            context.cluster.fate(version, left(deadline)).await == Fate::Activated
        }
        wait => wait.is_some(),
    };
    let nodes = async {
        if in_force {
            settled(context, version, deadline).await
        } else {
            look(context, version, left(deadline)).await
        }
    };
    let (nodes, containers) = tokio::join!(nodes, containers::notices(context, deadline));
    if wait.is_some() && nodes.iter().any(|node| node.running.is_open()) {
        let detail = format!("not every node runs version {version} yet");
        return Err(ApiError::NotYet { detail, version, nodes: in_words(nodes) });
    }
    let nodes = nodes.into_iter().map(|node| (node.name, node.running.json(node.file_error))).collect();
    let version = context.cluster.read(|state| state.documents().current_version());
    Ok(api::DocumentStatus { version, nodes, containers })
}

/// Waits until what was staged is activated and every live node runs it, or until it is refused because one cannot (P7).
pub(crate) async fn activated(
    context: &Context,
    outcome: Outcome,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    let (version, staged) = match outcome {
        Outcome::Staged { version } => (version, true),
        Outcome::Documented { version, .. } => (version, false),
        outcome => return Err(unexpected(outcome)),
    };
    if staged {
        match context.cluster.fate(version, left(deadline)).await {
            Fate::Activated => {}
            Fate::Refused { reason } => {
                let detail = format!(
                    "version {version} was refused by {reason}; nothing was changed: correct the document or that node, then apply it again"
                );
                let current = context.cluster.read(|state| state.documents().current_version());
                let nodes = look(context, current, left(deadline)).await;
                let goes_on = |running: Running| match running {
                    Running::Active(runs) => format!("runs version {runs}"),
                    other => other.text(),
                };
                let nodes = nodes.into_iter().map(|node| (node.name, goes_on(node.running))).collect();
                return Err(ApiError::Conflict { detail, nodes });
            }
            Fate::Staged | Fate::Unknown => {
                let detail = format!(
                    "version {version} is stored, but not every node has reported yet whether it can run it; see `gogate config status` or GET /v1/config/status?wait={version}"
                );
                let nodes = in_words(look(context, version, left(deadline)).await);
                return Err(ApiError::NotYet { detail, version, nodes });
            }
        }
    }
    let nodes = settled(context, version, deadline).await;
    if nodes.iter().any(|node| node.running.is_open()) {
        let detail = format!(
            "version {version} is current, but not every node runs it yet; see `gogate config status` or GET /v1/config/status?wait={version}"
        );
        return Err(ApiError::NotYet { detail, version, nodes: in_words(nodes) });
    }
    Ok(api::Applied { version, dry_run: false, changed: staged, nodes: in_words(nodes) })
}

/// Proposes a document once no other one is being put into force.
pub(crate) async fn stage(
    context: &Context,
    command: Command,
    deadline: Instant,
) -> Result<Outcome, ApiError> {
    loop {
        match context.cluster.propose(command.clone(), left(deadline)).await? {
            Outcome::Refused(Refusal::Staging { version }) if Instant::now() < deadline => {
                context.cluster.fate(version, left(deadline)).await;
            }
            outcome => return Ok(outcome),
        }
    }
}

/// What each node makes of `version`: once none that responds is still on its way to it, or at the deadline.
async fn settled(context: &Context, version: u64, deadline: Instant) -> Vec<NodeState> {
    loop {
        let nodes = look(context, version, left(deadline)).await;
        let open = nodes.iter().any(|node| node.running.is_open());
        if !open || left(deadline) <= POLL {
            return nodes;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// By node, whether it runs a version that is in force, or why not.
pub(crate) async fn runs_on(context: &Context, version: u64, deadline: Instant) -> BTreeMap<String, String> {
    in_words(settled(context, version, deadline).await)
}

async fn look(context: &Context, version: u64, left: Duration) -> Vec<NodeState> {
    let reports = context.cluster.member_reports(REPORT_TIMEOUT.min(left)).await;
    let silent = || if left < REPORT_TIMEOUT { Running::Unheard } else { Running::Unreachable };
    let state = |(member, report): (Member, Option<MemberReport>)| {
        let running = report.as_ref().map_or_else(silent, |report| Running::of(version, report));
        let file_error = report.map(|report| report.file_error).unwrap_or_default();
        NodeState { name: member.name, running, file_error }
    };
    reports.into_iter().map(state).collect()
}

fn in_words(nodes: Vec<NodeState>) -> BTreeMap<String, String> {
    nodes.into_iter().map(|node| (node.name, node.running.text())).collect()
}

// === impl Running ===

impl Running {
    fn of(version: u64, report: &MemberReport) -> Self {
        match refusal_of(version, &report.config_error) {
            Some(reason) => Self::Failed(report.config_version, reason.to_owned()),
            None if report.config_version >= version => Self::Active(report.config_version),
            None => Self::Pending(report.config_version),
        }
    }

    /// Whether waiting may still show something else.
    fn is_open(&self) -> bool {
        match self {
            Self::Pending(_) | Self::Unheard => true,
            Self::Active(_) | Self::Failed(..) | Self::Unreachable => false,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Active(_) => "active".into(),
            Self::Pending(runs) => format!("pending: still runs version {runs}"),
            Self::Failed(_, reason) => format!("failed: {reason}"),
            Self::Unreachable => "unreachable".into(),
            Self::Unheard => "unknown: it did not respond in time".into(),
        }
    }

    fn json(self, file_error: String) -> api::NodeConfig {
        let (state, version, error) = match self {
            Self::Active(runs) => ("active", Some(runs), None),
            Self::Pending(runs) => ("pending", Some(runs), None),
            Self::Failed(runs, reason) => ("failed", Some(runs), Some(reason)),
            Self::Unreachable => ("unreachable", None, None),
            Self::Unheard => ("unknown", None, None),
        };
        api::NodeConfig { state: state.into(), version, error, file_error }
    }
}

// === impl DocumentText ===

impl DocumentText {
    /// Adds the version headers. If the text includes secrets, also marks the response for the audit log.
    pub(crate) fn annotate(&self, mut response: Response) -> Response {
        if self.has_secrets {
            response.extensions_mut().insert(Subject("the document with its secrets".into()));
        }
        with_version(response, self.version)
    }
}
