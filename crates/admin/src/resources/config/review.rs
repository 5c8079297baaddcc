//! Dry runs by callers who may only read, such as the check of a pull request.
//!
//! The submitted text is untrusted, so it is validated but never compiled. No file or port is opened, no name is
//! resolved, and the result does not depend on the value of any secret.

use gogate_api as api;
use gogate_cluster::state::Refusal;
use gogate_config::{
    Problem,
    access::find_openings,
    check,
    document::Document,
    named_parts::{Rights, keep_parts, refuse_empty, replace_part, text_of_part},
    problem::PROBLEMS_MAX,
    tokens::Role,
};
use gogate_control::{
    document_memory, rollouts::impact::ClusterSamples, secrets::stored::missing_secret_message,
};
use tokio::{sync::Mutex, time::timeout_at};

use super::openings;
use crate::{
    call::{body::parse, invocation::Invocation},
    context::part_versions::stored_versions,
    error::ApiError,
    work::run_with_memory,
};

/// The meaning of the request's body.
pub(super) enum Proposal {
    Document,
    Patch,
    Part(String),
}

/// Returns whether the caller's role permits only a [`review`].
pub(super) fn is_reviewer(call: Invocation<'_>) -> bool {
    call.caller.role() < Role::Write
}

/// Validates a proposal together with the current document. Fails unless the caller requested a dry run.
pub(super) async fn review(
    call: Invocation<'_>,
    proposal: Proposal,
    body: &[u8],
    is_dry_run: bool,
) -> Result<api::Applied, ApiError> {
    /// Allows one review at a time, so that a flood of them cannot take more than one core from the proxy.
    static CONCURRENCY_LIMIT: Mutex<()> = Mutex::const_new(());
    let Invocation { context, caller, deadline, .. } = call;
    if !is_dry_run {
        return Err(caller.permission_denied_error("a change other than a dry run requires the role write"));
    }
    let text = gogate_config::text(body).map_err(invalid)?.to_owned();
    call.ensure_consistent().await?;
    let (current, format) =
        context.cluster.read(|state| (state.documents().current().cloned(), state.format()));
    let version = current.as_ref().map_or(0, |current| current.version);
    check_precondition(call, &proposal, version).await?;
    let stored = context.stored_secrets().names();
    let permit = timeout_at(deadline, CONCURRENCY_LIMIT.lock()).await;
    let permit =
        permit.map_err(|_| ApiError::Unavailable("another dry run is in progress: try again".into()))?;
    let samples = ClusterSamples::gather(&context.cluster).await;
    let generated = context.published.generated();
    let reviewed = run_with_memory(
        "the document could not be checked",
        document_memory::for_compiling(&text)
            + current.as_ref().map_or(0, |current| document_memory::for_compiling(&current.content)),
        move || -> Result<_, ApiError> {
            let _permit = permit;
            let current = &*gogate_config::redact(current.as_ref().map_or("", |current| &*current.content));
            let (part, text) = match &proposal {
                Proposal::Document => (None, text),
                Proposal::Patch => {
                    (None, gogate_config::patch_document(current, &parse(text.as_bytes())?).map_err(invalid)?)
                }
                Proposal::Part(part) => (Some(part.as_str()), text),
            };
            let (document, changed) = validate(current, part, &text).map_err(ApiError::Invalid)?;
            gogate_config::check_key_formats(&text, current, format).map_err(ApiError::Refused)?;
            check_secrets_exist(&document, &stored)?;
            let before = check::stored_document(&gogate_config::with_stand_ins(current)).ok();
            let mut opens = before
                .as_ref()
                .filter(|_| changed)
                .map(|(before, _)| find_openings(before, &document))
                .unwrap_or_default();
            // Stand-ins cannot show whether two credentials are equal.
            opens.retain(|opening| opening.credential().is_none());
            let impact = before.map(|(before, _)| {
                samples
                    .preview([before.clone(), if changed { document } else { before }], &generated, |_| false)
            });
            Ok((changed, impact, opens))
        },
    );
    let (changed, impact, opens) = reviewed.await??;
    Ok(api::Applied {
        version,
        dry_run: true,
        changed,
        impact,
        opens: openings::check(call, &opens)?,
        ..api::Applied::default()
    })
}

async fn check_precondition(call: Invocation<'_>, proposal: &Proposal, current: u64) -> Result<(), ApiError> {
    let Some(expected) = call.expected_version()?.filter(|expected| *expected != current) else {
        return Ok(());
    };
    if let Proposal::Part(part) = proposal {
        let versions = stored_versions(&call.context.cluster);
        if call.context.part_versions.is_unchanged(versions, part.as_str().into(), expected).await? {
            return Ok(());
        }
    }
    Err(Refusal::StaleDocument { current, expected }.into())
}

/// Returns the document that results from applying `text` to the redacted `current` document, and whether anything
/// other than an inline secret changes.
fn validate(current: &str, part: Option<&str>, text: &str) -> Result<(Document, bool), Vec<Problem>> {
    let single = |problem| vec![problem];
    refuse_empty(text).map_err(single)?;
    let before = part.map_or(Ok(current.into()), |part| text_of_part(current, part)).map_err(single)?;
    let problems = gogate_config::unrestorable_marks(text, &before);
    if !problems.is_empty() {
        return Err(problems);
    }
    let submitted = if text.contains(gogate_config::MARK) {
        gogate_config::with_stand_ins(text)
    } else {
        text.to_owned()
    };
    let (document, after) = match part {
        Some(part) => {
            match replace_part(&gogate_config::with_stand_ins(current), part, &submitted, &Rights::All)? {
                Some((_, document)) => (document, text.into()),
                None => return Ok((Document::default(), false)),
            }
        }
        None => {
            // Validate the submitted text first, so that errors have the caller's line numbers.
            check::document(&submitted)?;
            (check::document(&keep_parts(&submitted, current))?, keep_parts(text, current))
        }
    };
    let difference = gogate_config::diff_documents(("", &before), ("", &after)).map_err(single)?;
    Ok((document, !difference.is_empty()))
}

fn check_secrets_exist(document: &Document, stored: &[String]) -> Result<(), ApiError> {
    let references =
        document.secrets.0.iter().filter(|own| !own.name.starts_with(gogate_config::STAND_IN_PREFIX));
    let missing = references.filter(|own| stored.binary_search(&own.name).is_err());
    let problems: Vec<_> =
        missing.map(|own| own.problem(missing_secret_message(&own.name))).take(PROBLEMS_MAX).collect();
    if problems.is_empty() { Ok(()) } else { Err(ApiError::Invalid(problems)) }
}

fn invalid(problem: Problem) -> ApiError {
    ApiError::Invalid(vec![problem])
}
