//! `/v1/config/parts`: reads, replaces, removes or rolls back one named part of the gateway document.
//!
//! Concurrent changes to other parts are never lost and never fail a precondition. A call with an
//! `Idempotency-Key` takes effect once, even if its merge is retried.

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::state::{NewDocument, Outcome, Refusal, Version};
use gogate_config::{
    Problem, check_name,
    named_parts::{DEFAULT_PART, Entries, Limited, Rights, has_named_parts, refuse_empty, text_of_part},
    problem::shown,
    references::SecretLookup,
};
use gogate_control::{
    named_parts::{CONTENTION_TIMEOUT_MESSAGE, MergeBase, MergedDocument, ReplaceError, merged_on_node},
    rollouts::past_canaries::extend_rollback,
};
use gogate_telemetry::clock::wall_clock_ms;
use tokio::time::Instant;

use super::{
    config::{DocumentText, roll_back_document, stage_document, version_not_found, wait_for_activation},
    dry_run::dry_run,
    file_access, generated_part, impact, returning_credentials,
    review::{Proposal, is_reviewer, review},
    secret_use, trials,
};
use crate::{
    auth::Caller,
    context::Context,
    error::ApiError,
    invocation::Invocation,
    once::IdempotencyKey,
    time::rfc3339,
    work::{check_validation_deadline, run_on_blocking_thread},
};

/// A configuration version that never exists. A write with this precondition cannot change anything, so it
/// can be used to look up the result stored for an idempotency key.
const NONEXISTENT_VERSION: u64 = u64::MAX;

/// The name of a configuration part that the caller is authorized to change. Constructing it checks the
/// permission, which can thus happen before a large body is read.
pub(crate) struct WritablePart(Arc<str>);

/// A request to replace, delete or roll back one named part of the gateway configuration.
struct PartChange {
    part: Arc<str>,
    text: PartSource,
    /// The version that the caller specified in `If-Match`.
    if_match: Option<u64>,
    once: Option<IdempotencyKey>,
    is_dry_run: bool,
    deadline: Instant,
}

/// Where the new content of a named configuration part comes from.
#[derive(Clone)]
enum PartSource {
    Submitted(Arc<str>),
    FromVersion(Arc<Version>),
    Removed,
}

/// `GET /v1/config/parts`
pub(crate) async fn list(call: Invocation<'_>) -> Result<Vec<api::NamedPart>, ApiError> {
    call.ensure_consistent().await?;
    let parts = call.context.part_versions.latest(stored_versions(call.context)).await?;
    let parts = parts.into_iter().map(|(name, (version, entries))| {
        let (at, by) = (rfc3339(version.at_ms), version.by.clone());
        api::NamedPart { name, version: version.version, at, by, entries: entries as u64 }
    });
    Ok(generated_part::add_to_list(call.context, parts.collect()))
}

/// `GET /v1/config/parts/{part}`
pub(crate) async fn get(
    call: Invocation<'_>,
    part: &str,
    wanted: Option<u64>,
    secrets: bool,
) -> Result<DocumentText, ApiError> {
    let Invocation { context, caller, .. } = call;
    let part = parse_part_name(part)?;
    if secrets {
        caller.check_may_read_secrets()?;
    }
    call.ensure_consistent().await?;
    let version = context.published.version();
    if wanted.is_none_or(|wanted| wanted == version) && generated_part::is_generated(context, &part) {
        let content = generated_part::text(context, secrets).await?.into();
        return Ok(DocumentText { content, version, has_secrets: secrets });
    }
    let mut versions = stored_versions(context);
    if let Some(wanted) = wanted {
        versions.retain(|versions| versions.version <= wanted);
        versions
            .first()
            .filter(|versions| versions.version == wanted)
            .ok_or_else(|| version_not_found(wanted))?;
    }
    let found = context.part_versions.text(versions, part.clone(), secrets).await?;
    let (version, text) = found.ok_or_else(|| part_not_found_error(&part))?;
    Ok(DocumentText { content: text.into(), version, has_secrets: secrets })
}

/// `PUT /v1/config/parts/{part}`
pub(crate) async fn put(
    call: Invocation<'_>,
    WritablePart(part): WritablePart,
    body: &[u8],
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    let Invocation { deadline, .. } = call;
    if is_reviewer(call) {
        return review(call, Proposal::Part(part.to_string()), body, is_dry_run).await;
    }
    let if_match = call.expected_version()?;
    let text = PartSource::Submitted(
        gogate_config::text(body).map_err(|problem| ApiError::Invalid(vec![problem]))?.into(),
    );
    let once = call.idempotency_key(body)?;
    PartChange { part, text, if_match, once, is_dry_run, deadline }.apply(call).await
}

/// `DELETE /v1/config/parts/{part}`
pub(crate) async fn delete(
    call: Invocation<'_>,
    part: &str,
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    let Invocation { caller, deadline, .. } = call;
    let WritablePart(part) = WritablePart::new(caller, part)?;
    if &*part == DEFAULT_PART {
        return Err(ApiError::Refused(format!("the part `{DEFAULT_PART}` cannot be removed: replace it")));
    }
    let (if_match, once) = (call.expected_version()?, call.idempotency_key(&[])?);
    PartChange { part, text: PartSource::Removed, if_match, once, is_dry_run, deadline }.apply(call).await
}

/// `POST /v1/config/rollback`. Rolls back one part or the whole document.
pub(crate) async fn rollback(
    call: Invocation<'_>,
    request: api::Rollback,
    once: Option<IdempotencyKey>,
) -> Result<api::Applied, ApiError> {
    let mut applied = roll_back_document_or_part(call, request, once).await?;
    if applied.changed
        && let Some(warning) = returning_credentials::rollback_warning(call.context, applied.version).await
    {
        applied.credentials_warning = warning;
    }
    Ok(applied)
}

async fn roll_back_document_or_part(
    call: Invocation<'_>,
    api::Rollback { version: to, part }: api::Rollback,
    once: Option<IdempotencyKey>,
) -> Result<api::Applied, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let if_match = call.expected_version()?;
    caller.check_may_change_part(part.as_deref())?;
    let Some(part) = part else {
        return roll_back_document(context, caller, to, if_match, once, deadline).await;
    };
    let part = parse_part_name(&part)?;
    call.ensure_consistent().await?;
    let old = context
        .cluster
        .read(|state| state.documents().get(to).cloned())
        .ok_or_else(|| version_not_found(to))?;
    PartChange { part, text: PartSource::FromVersion(old), if_match, once, is_dry_run: false, deadline }
        .apply(call)
        .await
}

fn parse_part_name(name: &str) -> Result<Arc<str>, ApiError> {
    let wrong = |rule| ApiError::Malformed(format!("`{}` cannot be the name of a part: {rule}", shown(name)));
    check_name(name).map(|()| name.into()).map_err(wrong)
}

fn part_not_found_error(part: &str) -> ApiError {
    ApiError::NotFound(format!("there is no part `{part}`: `gogate config parts` lists those that there are"))
}

/// Returns the stored versions of the document, newest first.
fn stored_versions(context: &Context) -> Vec<Arc<Version>> {
    context.cluster.read(|state| state.documents().iter().rev().cloned().collect())
}

fn caller_write_rights(context: &Context, caller: &Caller) -> Rights {
    let Some(grant) = caller.part_grant().cloned() else { return Rights::All };
    let mut addresses: Vec<(String, String)> = context.cluster.read(|state| {
        state
            .registry()
            .iter()
            .map(|instance| (instance.name.to_string(), instance.address.clone()))
            .collect()
    });
    let registered = addresses.iter().map(|(service, _)| service.clone()).collect();
    for backends in context.proxy.backends() {
        let service = backends.service.to_string();
        addresses.extend(
            backends.endpoints.iter().map(|endpoint| (service.clone(), endpoint.address.to_string())),
        );
    }
    let proxy = context.proxy.clone();
    let forbidden = Box::new(move |address: &str| proxy.forbidden().reason(address));
    Rights::Limited(Box::new(Limited {
        grant,
        registered,
        addresses,
        container_hosts: generated_part::hosts(context),
        forbidden,
    }))
}

fn api_error(error: ReplaceError) -> ApiError {
    match error {
        ReplaceError::Invalid(problems) => ApiError::Invalid(problems),
        ReplaceError::Refused(detail) => ApiError::Refused(detail),
        ReplaceError::Unavailable(detail) => ApiError::Unavailable(detail),
    }
}

impl WritablePart {
    pub(crate) fn new(caller: &Caller, name: &str) -> Result<Self, ApiError> {
        let part = parse_part_name(name)?;
        caller.check_may_change_part(Some(&part))?;
        Ok(Self(part))
    }
}

impl PartChange {
    /// Merges the changed part into the current configuration and submits the result, retrying after a
    /// concurrent change.
    ///
    /// Each attempt uses its own idempotency key, derived from the caller's key, because the cluster would
    /// replay the stored conflict for a reused key. If the client repeats the request, it derives the same
    /// keys and so receives the original result.
    async fn apply(self, call: Invocation<'_>) -> Result<api::Applied, ApiError> {
        let Invocation { context, caller, deadline, .. } = call;
        let by = match &self.text {
            PartSource::FromVersion(old) => {
                format!("{caller} at {}, rollback of {} to {}", context.node, self.part, old.version)
            }
            _ if &*self.part == DEFAULT_PART => format!("{caller} at {}", context.node),
            _ => format!("{caller} at {}, part {}", context.node, self.part),
        };
        let mut attempt = 0;
        loop {
            let guard = tokio::time::timeout_at(deadline, context.merging.lock()).await;
            let guard = guard.map_err(|_| ApiError::Unavailable(CONTENTION_TIMEOUT_MESSAGE.into()))?;
            let base = MergeBase::read(&context.cluster, &self.part, deadline).await.map_err(api_error)?;
            let (content, refused) = match self.merged_document(context, caller, &base).await {
                Ok(content) => (content, None),
                // This request may be the retry of a successful write, which itself changed or deleted the
                // configuration part. Defer the error until the result stored for the idempotency key has
                // been looked up.
                Err(error @ (ApiError::Stale { .. } | ApiError::NotFound(_)))
                    if self.once.is_some() && !self.is_dry_run =>
                {
                    ("".into(), Some(error))
                }
                Err(error) => return Err(error),
            };
            if self.is_dry_run {
                drop(guard);
                return dry_run(call, &content, None).await;
            }
            let expected = Some(if refused.is_some() { NONEXISTENT_VERSION } else { base.version() });
            let impact =
                if refused.is_none() { impact::preview_if_requested(call, &content).await } else { None };
            let document = NewDocument { expected, content, by: by.clone(), at_ms: wall_clock_ms() };
            let mut command = trials::staging_command(call, Some(self.part.clone()), document).await?;
            if let PartSource::FromVersion(old) = &self.text {
                let outlines = &context.published.outlines;
                command = extend_rollback(&context.cluster, outlines, old, Some(&self.part), command).await;
            }
            let once = self.once.as_ref().map(|once| once.for_attempt(attempt));
            let outcome =
                stage_document(context, IdempotencyKey::wrap_command(once, command), deadline).await?;
            drop(guard);
            match outcome {
                Outcome::Refused(Refusal::StaleDocument { current, expected: NONEXISTENT_VERSION }) => {
                    return Err(refused.unwrap_or_else(|| self.precondition_error(current)));
                }
                Outcome::Refused(Refusal::StaleDocument { .. }) => attempt += 1,
                outcome => {
                    return Ok(api::Applied {
                        impact,
                        ..wait_for_activation(context, outcome, deadline).await?
                    });
                }
            }
        }
    }

    /// Returns the whole document that results from applying this change to `base`.
    async fn merged_document(
        &self,
        context: &Context,
        caller: &Caller,
        base: &MergeBase,
    ) -> Result<Arc<str>, ApiError> {
        self.check_precondition(context, base).await?;
        let current: Arc<str> =
            base.current.as_ref().map_or_else(|| "".into(), |current| current.content.clone());
        let (whole, part, text, rights) =
            (current.clone(), self.part.clone(), self.text.clone(), caller_write_rights(context, caller));
        let (running, store, may_use_secrets) =
            (context.proxy.table(), context.stored_secrets(), secret_use::is_unrestricted(caller));
        let made = run_on_blocking_thread("the part could not be checked", move || {
            let text = text.resolve_part_text(&whole, &part).map_err(|problem| vec![problem])?;
            let lookup: SecretLookup<'_> = &|name| store.value(name);
            merged_on_node(&whole, &part, &text, &rights, &running, may_use_secrets.then_some(lookup))
        });
        let begun = Instant::now();
        let made = made.await?.map_err(ApiError::Invalid)?;
        check_validation_deadline(begun, self.deadline)?;
        match made {
            Some(MergedDocument { content, document }) => {
                // All references of a caller with restrictions are unresolved at this point.
                if document.secrets.unresolved().next().is_some() {
                    secret_use::check(context, caller, &content).await?;
                }
                file_access::check(context, caller, &content).await?;
                context.published.will_run(content.clone(), document);
                Ok(content)
            }
            None if matches!(self.text, PartSource::Removed)
                && !generated_part::is_generated(context, &self.part) =>
            {
                Err(part_not_found_error(&self.part))
            }
            None if current.is_empty() => {
                Err(ApiError::Invalid(vec![Problem::general("the part has no entries", None)]))
            }
            None => Ok(current),
        }
    }

    /// Checks that the part has not changed since the version in `If-Match`. Version 0 requires that the part
    /// does not exist.
    async fn check_precondition(&self, context: &Context, base: &MergeBase) -> Result<(), ApiError> {
        let Some(if_match) = self.if_match.filter(|if_match| *if_match != base.version()) else {
            return Ok(());
        };
        let (part, current) = (self.part.clone(), base.current.clone());
        let is_whole = move || {
            &*part == DEFAULT_PART && current.is_none_or(|current| !has_named_parts(&current.content))
        };
        if run_on_blocking_thread("the document could not be read", is_whole).await? {
            return Err(Refusal::StaleDocument { current: base.version(), expected: if_match }.into());
        }
        let mut versions = stored_versions(context);
        versions.retain(|versions| versions.version <= base.version());
        if context.part_versions.is_unchanged(versions, self.part.clone(), if_match).await? {
            return Ok(());
        }
        Err(self.precondition_error(base.version()))
    }

    fn precondition_error(&self, current: u64) -> ApiError {
        let detail = format!(
            "the part `{}` is not as in version {}, or that is no longer kept: read it again; nothing was changed",
            self.part,
            self.if_match.unwrap_or_default()
        );
        ApiError::Stale { current, detail }
    }
}

impl PartSource {
    fn resolve_part_text(&self, current: &str, part: &str) -> Result<String, Problem> {
        match self {
            Self::Submitted(text) => {
                // A JSON object that begins with a key is not empty, which saves parsing a large generated part.
                if !text.starts_with("{\"") {
                    refuse_empty(text)?;
                }
                if !text.contains(gogate_config::MARK) {
                    return Ok(text.to_string());
                }
                // Replace redaction placeholders with the stored secrets. Use only the configuration part
                // being written, so that a caller cannot copy another team's secrets.
                Ok(gogate_config::keep_secrets(text, &text_of_part(current, part)?).into_owned())
            }
            Self::FromVersion(old) if !Entries::parse(&old.content)?.parts().contains_key(part) => {
                let problem = format!("version {} has no part `{part}`", old.version);
                Err(Problem::general(
                    problem,
                    Some(format!("`gogate config log --part {part}` lists its versions")),
                ))
            }
            Self::FromVersion(old) => Ok(text_of_part(&old.content, part)?.into_owned()),
            Self::Removed => Ok(String::new()),
        }
    }
}
