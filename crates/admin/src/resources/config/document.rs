//! `/v1/config`: reads, applies and compares the whole gateway document, and lists its versions.

use std::sync::Arc;

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::state::{SharedText, StoredVersion, VersionSource};
use gogate_config::named_parts::DEFAULT_PART;
use gogate_control::document_memory;
use http::{HeaderValue, StatusCode, header};
use tokio::sync::Semaphore;

use super::{
    change::{Change, Content, WholeSource},
    review::{Proposal, is_reviewer, review},
    version_messages::message_of,
};
use crate::{
    call::{Request, audit::AuditSubject, body::parse, invocation::Invocation, trial_options::BRIEF},
    context::{
        Context,
        part_versions::{NotedVersion, stored_versions},
    },
    error::ApiError,
    resources::{common::time::rfc3339, rollouts::summary::decisions_about},
    response::{Response, json, with_version_headers},
    work::run_with_memory,
};

/// Maximum size of a gateway document in bytes.
pub(crate) const BODY_BYTES_MAX: usize = gogate_config::TEXT_BYTES_MAX;

/// The length of a brief list of versions, which is enough to choose the previous version.
const BRIEF_VERSIONS: usize = 2;

/// The text of the whole gateway document, or of one named part of it.
pub(crate) struct DocumentText {
    pub(crate) content: Bytes,
    pub(crate) version: u64,
    pub(crate) has_secrets: bool,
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
    let text = gogate_config::text(body).map_err(|problem| ApiError::Invalid(vec![problem]))?;
    let content = Content::Whole(WholeSource::Submitted(text.into()));
    Change { content, once: call.idempotency_key(body)?, is_dry_run: dry_run }.apply(call).await
}

pub(crate) fn version_not_found(version: u64) -> ApiError {
    ApiError::NotFound(format!(
        "version {version} is not kept: GET /v1/config/versions (`gogate config log`) lists those that are"
    ))
}

/// `PATCH /v1/config`. Applies a JSON merge patch (RFC 7396) to the current version.
pub(crate) async fn patch(
    call: Invocation<'_>,
    body: &[u8],
    dry_run: bool,
) -> Result<api::Applied, ApiError> {
    if is_reviewer(call) {
        return review(call, Proposal::Patch, body, dry_run).await;
    }
    let (bytes, owned) = (document_memory::for_compiling(&String::from_utf8_lossy(body)), body.to_vec());
    let patch = run_with_memory("the patch could not be read", bytes, move || parse(&owned)).await??;
    let content = Content::Whole(WholeSource::Patch(Arc::new(patch)));
    Change { content, once: call.idempotency_key(body)?, is_dry_run: dry_run }.apply(call).await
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

/// `GET /v1/config/versions`
pub(crate) async fn list_versions(
    call: Invocation<'_>,
    part: Option<String>,
) -> Result<Vec<api::Version>, ApiError> {
    let Invocation { context, caller, .. } = call;
    call.ensure_consistent().await?;
    let oldest_hashed = context
        .cluster
        .read(|state| state.documents().stored_recent().next().map_or(0, |oldest| oldest.version));
    let (stored, is_brief) = (stored_versions(&context.cluster), call.has_flag_header(&BRIEF));
    let current = stored.first().map_or(0, |newest| newest.stored.version);
    let count = if is_brief { BRIEF_VERSIONS } else { stored.len() };
    let stored = match part {
        Some(part) => context.part_versions.changes(stored, part, count).await?,
        None => stored,
    };
    let sees_secrets = caller.check_may_read_secrets().is_ok();
    let mut list = Vec::with_capacity(stored.len());
    for NotedVersion { stored: version, note } in stored.iter().take(count) {
        // Only callers who may read secrets get the hash of the unredacted document, because the hash would
        // allow a short secret to be brute-forced.
        let sha256 = match sees_secrets {
            // Hashing all versions of a large document would take minutes.
            _ if is_brief || version.version < oldest_hashed => String::new(),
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
            by: if note.source == Some(VersionSource::Restore) {
                format!("restore of a backup (written by {by})")
            } else {
                by
            },
            size,
            decisions,
            sha256,
            current: version == current,
            message,
            source: note.source.map(|source| source.name().to_owned()).unwrap_or_default(),
        });
    }
    Ok(list)
}

/// Returns a warning if the next change of a gateway file would replace what a call has just applied.
pub(crate) fn gateway_file_warning(context: &Context, applied: &api::Applied) -> Option<String> {
    let versions = stored_versions(&context.cluster);
    let mut of_default =
        versions.iter().filter(|own| own.stored.version <= applied.version && own.may_change(DEFAULT_PART));
    of_default
        .next()
        .filter(|own| applied.changed && !applied.dry_run && own.stored.version == applied.version)?;
    let file = match of_default.next().filter(|own| own.note.source == Some(VersionSource::File)) {
        Some(replaced) => replaced.stored.by.escape_default().to_string(),
        None => context.file_error.as_ref().map(|_| format!("of {}", context.node))?,
    };
    Some(format!(
        "the next change of the gateway file {file} will overwrite this change and bring deleted routes back, unless that would undo a protection: make sure that the file has this change too"
    ))
}

/// Returns the parts that are on trial, each with the version that has changed it.
pub(crate) fn parts_on_trial(context: &Context) -> Vec<(u64, String)> {
    context.cluster.read(|state| {
        let trials = state.rollouts().trials();
        trials.flat_map(|trial| trial.terms.parts.keys().map(|part| (trial.version, part.clone()))).collect()
    })
}

/// Returns a warning if a call has changed one of the parts that were `on_trial`, without a trial of its own.
pub(crate) fn ended_trial_warning(
    context: &Context,
    on_trial: &[(u64, String)],
    applied: &api::Applied,
) -> Option<String> {
    let has_own_trial = || parts_on_trial(context).iter().any(|(version, _)| *version == applied.version);
    if on_trial.is_empty() || !applied.changed || applied.dry_run || has_own_trial() {
        return None;
    }
    let versions = stored_versions(&context.cluster);
    let new = versions
        .iter()
        .find(|own| own.stored.version == applied.version && own.note.source == Some(VersionSource::Api))?;
    let (version, part) = on_trial.iter().find(|(_, part)| new.may_change(part))?;
    Some(format!(
        "version {version} was still on trial; once the part `{part}` has other entries, the cluster no longer reverts that part"
    ))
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
