//! Checks the version in `If-Match`.

use std::sync::Arc;

use gogate_cluster::state::Refusal;
use gogate_config::named_parts::{DEFAULT_PART, has_named_parts};
use gogate_control::change::MergeBase;

use crate::{
    call::invocation::Invocation,
    context::{Context, part_versions::stored_versions},
    error::ApiError,
    work::run_on_blocking_thread,
};

/// Checks that `part`, or else the whole document, has not changed since the version that the caller expects. Version 0 requires that
/// it does not exist.
pub(super) async fn check(
    call: Invocation<'_>,
    part: Option<&Arc<str>>,
    base: &MergeBase,
) -> Result<(), ApiError> {
    let Some(expected) = call.expected_version()?.filter(|expected| *expected != base.version()) else {
        return Ok(());
    };
    let part = match part {
        Some(part) if &**part != DEFAULT_PART || is_divided(call.context, base).await? => part,
        _ => return Err(error(None, base.version(), expected)),
    };
    let mut versions = stored_versions(&call.context.cluster);
    versions.retain(|own| own.stored.version <= base.version());
    let is_unchanged = call.context.part_versions.is_unchanged(versions, part.clone(), expected).await?;
    if is_unchanged { Ok(()) } else { Err(error(Some(part), base.version(), expected)) }
}

pub(super) fn error(part: Option<&Arc<str>>, current: u64, expected: u64) -> ApiError {
    let Some(part) = part else { return Refusal::StaleDocument { current, expected }.into() };
    let detail = format!(
        "the part `{part}` is not as in version {expected}, or that is no longer kept: read it again; nothing was changed"
    );
    ApiError::Stale { current, detail }
}

async fn is_divided(context: &Context, base: &MergeBase) -> Result<bool, ApiError> {
    let Some(current) = base.current.clone() else { return Ok(false) };
    match context.published.index.of(&current).await {
        Some(indexed) => Ok(indexed.index.has_named_parts()),
        None => {
            run_on_blocking_thread("the document could not be read", move || {
                has_named_parts(&current.text.render())
            })
            .await
        }
    }
}
