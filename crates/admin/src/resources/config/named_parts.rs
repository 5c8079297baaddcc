//! `/v1/config/parts`: reads, replaces, patches, removes or rolls back one named part of the gateway document.
//!
//! Concurrent changes to other parts are never lost and never fail a precondition. A call with an
//! `Idempotency-Key` takes effect once, even if its merge is retried.

use std::{collections::BTreeMap, sync::Arc};

use gogate_api as api;
use gogate_config::{
    check_name,
    named_parts::{DEFAULT_PART, PartPatch},
    problem::shown,
};
use gogate_control::document_memory;
use gogate_control::running_index::IndexGuard;
use serde::Deserialize;

use super::{
    change::{Change, Content, OldPart, PartSource, WholeSource, part_not_found_error},
    document::{DocumentText, version_not_found},
    generated_part,
    review::{Proposal, is_reviewer, review},
};
use crate::{
    auth::Caller,
    call::{body::parse, invocation::Invocation, once::IdempotencyKey, trial_options::BRIEF},
    context::{
        Context,
        part_versions::{NotedVersion, TextForm, newest_text_with_same_part, stored_versions},
    },
    error::ApiError,
    resources::common::time::rfc3339,
};

/// The body of `PATCH /v1/config/parts/{part}`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PatchBody {
    set: serde_json::Map<String, serde_json::Value>,
    remove: BTreeMap<String, Vec<String>>,
    before: BTreeMap<String, String>,
}

/// The name of a configuration part that the caller is authorized to change. Constructing it checks the
/// permission, which can thus happen before a large body is read.
pub(crate) struct WritablePart(Arc<str>);

/// `GET /v1/config/parts`
pub(crate) async fn list(call: Invocation<'_>) -> Result<Vec<api::NamedPart>, ApiError> {
    call.ensure_consistent().await?;
    let versions = stored_versions(&call.context.cluster);
    let indexed = index_of_newest(call.context, &versions).await;
    let parts = call.context.part_versions.latest(versions, indexed).await?;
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
    let versions = stored_versions(&context.cluster);
    let indexed = index_of_newest(context, &versions).await;
    if let Some(wanted) = wanted.filter(|wanted| versions.iter().all(|own| own.stored.version != *wanted)) {
        return Err(version_not_found(wanted));
    }
    let form = match (secrets, call.has_flag_header(&BRIEF)) {
        (true, _) => TextForm::WithSecrets,
        (false, true) => TextForm::Brief,
        (false, false) => TextForm::Redacted,
    };
    let found = context
        .part_versions
        .text(versions, (part.clone(), wanted.unwrap_or(u64::MAX)), form, indexed)
        .await?;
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
    if is_reviewer(call) {
        return review(call, Proposal::Part(part.to_string()), body, is_dry_run).await;
    }
    let text = PartSource::Submitted(
        gogate_config::text(body).map_err(|problem| ApiError::Invalid(vec![problem]))?.into(),
    );
    let once = call.idempotency_key(body)?;
    Change { content: Content::Part(part, text), once, is_dry_run }.apply(call).await
}

/// `PATCH /v1/config/parts/{part}`
pub(crate) async fn patch(
    call: Invocation<'_>,
    WritablePart(part): WritablePart,
    body: &[u8],
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    if is_reviewer(call) {
        return Err(call.caller.permission_denied_error("patching a part requires the role write"));
    }
    let PatchBody { set, remove, before } = serde_json::from_value(parse(body)?).map_err(|error| {
        ApiError::Malformed(format!("the body must have `set`, `remove` or `before`: {error}"))
    })?;
    let set = serde_json::Value::Object(set).to_string();
    let patch = PartPatch::new(&set, remove, before).map_err(|problem| ApiError::Invalid(vec![problem]))?;
    let text = PartSource::Patch {
        patch: Arc::new(patch),
        memory_bytes: document_memory::for_compiling(&set),
        has_marks: set.contains(gogate_config::MARK),
    };
    let once = call.idempotency_key(body)?;
    let mut result = Change { content: Content::Part(part, text), once, is_dry_run }.apply(call).await;
    if let Err(ApiError::Invalid(problems)) = &mut result {
        // The positions refer to the text of the patched part, which the caller does not have.
        problems.iter_mut().for_each(|problem| (problem.line, problem.column) = (0, 0));
    }
    result
}

/// `DELETE /v1/config/parts/{part}`
pub(crate) async fn delete(
    call: Invocation<'_>,
    part: &str,
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    let WritablePart(part) = WritablePart::new(call.caller, part)?;
    if &*part == DEFAULT_PART {
        return Err(ApiError::Refused(format!("the part `{DEFAULT_PART}` cannot be removed: replace it")));
    }
    Change { content: Content::Part(part, PartSource::Removed), once: call.idempotency_key(&[])?, is_dry_run }
        .apply(call)
        .await
}

/// `POST /v1/config/rollback`. Rolls back one part or the whole document.
pub(crate) async fn rollback(
    call: Invocation<'_>,
    api::Rollback { version, part }: api::Rollback,
    once: Option<IdempotencyKey>,
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    call.caller.check_may_change_part(part.as_deref())?;
    let content = match part.as_deref().map(parse_part_name).transpose()? {
        None => Content::Whole(WholeSource::FromVersion(version)),
        Some(part) => {
            call.ensure_consistent().await?;
            let text = newest_text_with_same_part(&stored_versions(&call.context.cluster), version, &part);
            Content::Part(
                part,
                PartSource::FromVersion(OldPart {
                    version,
                    text: text.ok_or_else(|| version_not_found(version))?,
                }),
            )
        }
    };
    Change { content, once, is_dry_run }.apply(call).await
}

fn parse_part_name(name: &str) -> Result<Arc<str>, ApiError> {
    let wrong = |rule| ApiError::Malformed(format!("`{}` cannot be the name of a part: {rule}", shown(name)));
    check_name(name).map(|()| name.into()).map_err(wrong)
}

/// Returns the index of the first of the `versions`, if this node runs that version.
async fn index_of_newest(context: &Context, versions: &[NotedVersion]) -> Option<IndexGuard> {
    context.published.index.of(&versions.first()?.stored).await
}

impl WritablePart {
    pub(crate) fn new(caller: &Caller, name: &str) -> Result<Self, ApiError> {
        let part = parse_part_name(name)?;
        caller.check_may_change_part(Some(&part))?;
        Ok(Self(part))
    }
}
