//! Validates a change by parsing the whole new document.

use std::{borrow::Cow, sync::Arc};

use gogate_config::{
    MARK, Problem, check, keep_secrets,
    named_parts::{DEFAULT_PART, Rights, has_named_parts, keep_parts, text_of_part},
    references::SecretLookup,
};
use gogate_control::{
    change::{MergeBase, Scope, ValidChange},
    compile,
    document_memory::{for_compiling, for_parsing},
    named_parts::{MergedDocument, merged_on_node},
};
use gogate_http::memory::Claim;

use super::content::{Content, PartSource, WholeSource, stored_version};
use crate::{
    call::invocation::Invocation,
    error::ApiError,
    resources::config::secret_use,
    work::{claim_memory, run_on_blocking_thread, run_with_memory},
};

const FAILURE: &str = "the document could not be checked";
const PART_FAILURE: &str = "the part could not be checked";

/// Returns `None` if a part does not change.
pub(super) async fn validate(
    call: Invocation<'_>,
    base: MergeBase,
    content: Content,
    rights: Arc<Rights>,
) -> Result<Option<ValidChange>, ApiError> {
    match content {
        Content::Part(part, source) => validate_part(call, base, (part, source), rights).await,
        Content::Whole(WholeSource::Submitted(text)) => {
            validate_text(call, base, text, call.trial.is_requested()).await.map(Some)
        }
        Content::Whole(WholeSource::Derived(text)) => validate_text(call, base, text, true).await.map(Some),
        Content::Whole(WholeSource::Patch(_)) => {
            let derived = with_derived_text(&base, content).await?;
            Box::pin(validate(call, base, derived, rights)).await
        }
        // A stored version has been validated before, and each node checks whether it can still run that version.
        Content::Whole(WholeSource::FromVersion(number)) => {
            let old = stored_version(call.context, number)?;
            run_on_blocking_thread(FAILURE, move || {
                Some(ValidChange::whole(base, Scope::Version(number), old.text.render(), None))
            })
            .await
        }
    }
}

/// Replaces a patch of the whole document, or a document with redacted secrets, with the text that it stands for.
pub(super) async fn with_derived_text(base: &MergeBase, content: Content) -> Result<Content, ApiError> {
    match content {
        Content::Whole(WholeSource::Submitted(text)) if text.contains(MARK) => {
            derive(base, move |_| Ok(text.to_string())).await
        }
        Content::Whole(WholeSource::Patch(patch)) => {
            derive(base, move |current| gogate_config::patch_document(current, &patch)).await
        }
        other => Ok(other),
    }
}

async fn derive(
    base: &MergeBase,
    make: impl FnOnce(&str) -> Result<String, Problem> + Send + 'static,
) -> Result<Content, ApiError> {
    let current = base.text().render();
    let made =
        run_with_memory("the current version could not be changed", for_parsing(&current), move || {
            make(&current).map(|text| WholeSource::Derived(keep_secrets(&text, &current).into()))
        });
    made.await?.map(Content::Whole).map_err(|problem| ApiError::Invalid(vec![problem]))
}

/// Validates a submitted document that does not depend on the active version.
pub(super) async fn validate_alone(content: &Content) -> Result<(), ApiError> {
    match content.clone() {
        Content::Whole(WholeSource::Submitted(text)) if !text.contains(MARK) => {
            run_with_memory(FAILURE, for_compiling(&text), move || check::document(&text).map(drop))
                .await?
                .map_err(ApiError::Invalid)
        }
        _ => Ok(()),
    }
}

/// With `keeps_problems`, the text may have the problems that the active version has from an older release.
async fn validate_text(
    call: Invocation<'_>,
    base: MergeBase,
    text: Arc<str>,
    keeps_problems: bool,
) -> Result<ValidChange, ApiError> {
    let (running, current) = (call.context.proxy.table(), base.text().render());
    let checked = run_with_memory(FAILURE, for_compiling(&text).max(for_parsing(&current)), move || {
        let check = |text: &str| {
            let document = if keeps_problems && !current.is_empty() {
                compile::parse_change(text, &current)
            } else {
                check::document(text)
            };
            // Unchanged entries are not loaded again, so that a missing file of one policy does not block other changes.
            compile::ensure_changes_compile(document?, &running)
        };
        // Validate the submitted text first, so that errors have the caller's line numbers.
        let document = check(&text)?;
        let (document, text) = match keep_parts(&text, &current) {
            Cow::Owned(whole) => (check(&whole)?, whole.into()),
            Cow::Borrowed(_) => (document, text),
        };
        Ok(ValidChange::whole(base, Scope::Whole, text, Some(document)))
    });
    checked.await?.map_err(ApiError::Invalid)
}

async fn validate_part(
    Invocation { context, caller, .. }: Invocation<'_>,
    base: MergeBase,
    (part, source): (Arc<str>, PartSource),
    rights: Arc<Rights>,
) -> Result<Option<ValidChange>, ApiError> {
    let (running, store, may_use_secrets) =
        (context.proxy.table(), context.stored_secrets(), secret_use::is_unrestricted(caller));
    let current = base.text().render();
    let memory = claim_for_part(&current, &part, &source).await?;
    let made = run_on_blocking_thread(PART_FAILURE, move || {
        let _memory = memory;
        let text = source.resolve_part_text(&current, &part).map_err(|problem| vec![problem])?;
        let lookup: SecretLookup<'_> = &|name| store.value(name);
        let made =
            merged_on_node(&current, &part, &text, &rights, &running, may_use_secrets.then_some(lookup))?;
        Ok(made.map(|MergedDocument { content, document }| {
            let is_whole = &*part == DEFAULT_PART && *content == text && !has_named_parts(&current);
            ValidChange::whole(
                base,
                if is_whole { Scope::Whole } else { Scope::Part(part) },
                content,
                Some(document),
            )
        }))
    });
    made.await?.map_err(ApiError::Invalid)
}

/// Claims the memory for validating a change of `part`. A part that fills the node must be replaceable by a smaller one.
async fn claim_for_part(current: &Arc<str>, part: &Arc<str>, source: &PartSource) -> Result<Claim, ApiError> {
    let whole = for_compiling(current);
    // The default part is usually the whole document.
    let bytes = if &**part == DEFAULT_PART { for_parsing(current) } else { whole };
    if let Ok(memory) = claim_memory(PART_FAILURE, bytes.max(source.memory_bytes())).await {
        return Ok(memory);
    }
    let (current, part, source) = (current.clone(), part.clone(), source.clone());
    let parsing = for_parsing(&current);
    let measured = run_with_memory(PART_FAILURE, parsing.max(source.memory_bytes()), move || {
        let old = for_compiling(&text_of_part(&current, &part)?);
        Ok(whole.saturating_sub(old) + for_compiling(&source.resolve_part_text(&current, &part)?))
    });
    let compiling = measured.await?.map_err(|problem| ApiError::Invalid(vec![problem]))?;
    claim_memory(PART_FAILURE, compiling.max(parsing)).await
}
