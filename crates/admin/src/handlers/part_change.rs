//! Merges the change of one part into the current gateway document, and submits the result.

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::state::{Outcome, Refusal, StoredVersion};
use gogate_config::{
    Problem,
    incremental::PartUpdate,
    named_parts::{
        DEFAULT_PART, Entries, Limited, PartPatch, Rights, has_named_parts, refuse_empty, text_of_part,
    },
    references::SecretLookup,
};
use gogate_control::{
    document_memory,
    named_parts::{CONTENTION_TIMEOUT_MESSAGE, MergeBase, MergedDocument, ReplaceError, merged_on_node},
    rollouts::past_canaries::extend_rollback,
    running_index::IndexedVersion,
};
use tokio::time::Instant;

use super::{
    config::{stage_document, wait_for_activation},
    dry_run::dry_run,
    file_access, generated_part, impact,
    new_text::{self, NewPart, NewText},
    secret_use, trials,
};
use crate::{
    auth::Caller,
    context::Context,
    error::ApiError,
    invocation::Invocation,
    once::IdempotencyKey,
    work::{check_validation_deadline, run_on_blocking_thread, run_with_memory},
};

/// A configuration version that never exists. A write with this precondition cannot change anything, so it
/// can be used to look up the result stored for an idempotency key.
const NONEXISTENT_VERSION: u64 = u64::MAX;

/// A request to replace, patch, delete or roll back one named part of the gateway configuration.
pub(super) struct PartChange {
    pub(super) part: Arc<str>,
    pub(super) text: PartSource,
    /// The version that the caller specified in `If-Match`.
    pub(super) if_match: Option<u64>,
    pub(super) once: Option<IdempotencyKey>,
    pub(super) is_dry_run: bool,
    pub(super) deadline: Instant,
}

/// Where the new content of a named configuration part comes from.
#[derive(Clone)]
pub(super) enum PartSource {
    Submitted(Arc<str>),
    Patch {
        patch: Arc<PartPatch>,
        /// Whether the patch has placeholders of redacted secrets.
        has_marks: bool,
        /// The memory for compiling the entries that the patch sets.
        memory_bytes: usize,
    },
    FromVersion(Arc<StoredVersion>),
    Removed,
}

/// A valid new version.
struct Merged {
    new: NewText,
    /// Whether the submitted text is stored as it is, because the document has no other part.
    is_whole: bool,
}

pub(super) fn part_not_found_error(part: &str) -> ApiError {
    ApiError::NotFound(format!("there is no part `{part}`: `gogate config parts` lists those that there are"))
}

/// Returns the stored versions of the document, newest first.
pub(super) fn stored_versions(context: &Context) -> Vec<Arc<StoredVersion>> {
    context.cluster.read(|state| state.documents().history().rev().cloned().collect())
}

fn has_only_default_part(indexed: &IndexedVersion, update: &PartUpdate) -> bool {
    !indexed.index.has_named_parts() && !update.change.has_named_parts()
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

impl Merged {
    fn unchanged(base: &MergeBase) -> Self {
        Self { new: NewText { text: base.text(), update: None }, is_whole: false }
    }
}

impl PartChange {
    /// Merges the changed part into the current configuration and submits the result, retrying after a
    /// concurrent change.
    ///
    /// Each attempt uses its own idempotency key, derived from the caller's key, because the cluster would
    /// replay the stored conflict for a reused key. If the client repeats the request, it derives the same
    /// keys and so receives the original result.
    pub(super) async fn apply(self, call: Invocation<'_>) -> Result<api::Applied, ApiError> {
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
            let (Merged { new, is_whole }, refused) = match self.merged_document(context, caller, &base).await
            {
                Ok(merged) => (merged, None),
                // This request may be the retry of a successful write, which itself changed or deleted the
                // configuration part. Defer the error until the result stored for the idempotency key has
                // been looked up.
                Err(error @ (ApiError::Stale { .. } | ApiError::NotFound(_)))
                    if self.once.is_some() && !self.is_dry_run =>
                {
                    (Merged::unchanged(&base), Some(error))
                }
                Err(error) => return Err(error),
            };
            if self.is_dry_run {
                drop(guard);
                return dry_run(call, &new, None).await;
            }
            let expected = if refused.is_some() { NONEXISTENT_VERSION } else { base.version() };
            let impact =
                if refused.is_none() { impact::preview_if_requested(call, &new).await } else { None };
            let part = Some(self.part.clone());
            let command =
                base.staging_command(&new.text, part.clone().filter(|_| !is_whole), expected, by.clone());
            let mut command = trials::with_trial(call, part, (Some(expected), new.text), command).await?;
            if let PartSource::FromVersion(old) = &self.text {
                let (outlines, index) = (&context.published.outlines, &context.published.index);
                command =
                    extend_rollback(&context.cluster, outlines, index, old, Some(&self.part), command).await;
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
    ) -> Result<Merged, ApiError> {
        self.check_precondition(context, base).await?;
        let (rights, begun) = (Arc::new(caller_write_rights(context, caller)), Instant::now());
        let merged = match self.merge_with_index(context, caller, base, &rights).await {
            Some(merged) => merged?,
            None => self.merge_whole_document(context, caller, base, rights).await?,
        };
        check_validation_deadline(begun, self.deadline)?;
        match merged {
            Some(merged) => Ok(merged),
            None if matches!(self.text, PartSource::Removed)
                && !generated_part::is_generated(context, &self.part) =>
            {
                Err(part_not_found_error(&self.part))
            }
            None if base.text().is_empty() => {
                Err(ApiError::Invalid(vec![Problem::general("the part has no entries", None)]))
            }
            None => Ok(Merged::unchanged(base)),
        }
    }

    /// Returns `None` if the change needs the whole document, and `Ok(None)` if nothing changes.
    async fn merge_with_index(
        &self,
        context: &Context,
        caller: &Caller,
        base: &MergeBase,
        rights: &Arc<Rights>,
    ) -> Option<Result<Option<Merged>, ApiError>> {
        let new = match &self.text {
            PartSource::Submitted(text) if text.contains(gogate_config::MARK) => return None,
            PartSource::Submitted(text) if &*self.part == DEFAULT_PART && matches!(**rights, Rights::All) => {
                let new =
                    new_text::replace_document(context, caller, base, text, has_only_default_part).await?;
                return Some(new.map(|new| Some(Merged { new, is_whole: true })));
            }
            PartSource::Submitted(text) => {
                let submitted = Arc::clone(text);
                let checked = run_with_memory(
                    "the part could not be read",
                    document_memory::for_parsing(text),
                    move || refuse_if_empty(&submitted),
                );
                checked.await.ok()?.ok()?;
                NewPart::Text(Arc::clone(text))
            }
            PartSource::Patch { patch, has_marks: false, .. } => NewPart::Patch(Arc::clone(patch)),
            PartSource::Removed => NewPart::Text("".into()),
            PartSource::Patch { .. } | PartSource::FromVersion(_) => return None,
        };
        let new = new_text::change_part(
            context,
            caller,
            base,
            (self.part.clone(), new),
            Arc::clone(rights),
            self.text.memory_bytes(),
        )
        .await?;
        Some(new.map(|new| new.map(|new| Merged { new, is_whole: false })))
    }

    /// Returns `None` if nothing changes.
    async fn merge_whole_document(
        &self,
        context: &Context,
        caller: &Caller,
        base: &MergeBase,
        rights: Arc<Rights>,
    ) -> Result<Option<Merged>, ApiError> {
        let (current, part, text) = (base.text(), self.part.clone(), self.text.clone());
        let (running, store, may_use_secrets) =
            (context.proxy.table(), context.stored_secrets(), secret_use::is_unrestricted(caller));
        // The default part is usually the whole document, which must be replaceable by a smaller one on a node that it fills.
        let estimate = if &*part == DEFAULT_PART {
            document_memory::for_parsing
        } else {
            document_memory::for_compiling
        };
        let bytes = estimate(&current.render()).max(text.memory_bytes());
        let made = run_with_memory("the part could not be checked", bytes, move || {
            let whole = current.render();
            let text = text.resolve_part_text(&whole, &part).map_err(|problem| vec![problem])?;
            let lookup: SecretLookup<'_> = &|name| store.value(name);
            let made =
                merged_on_node(&whole, &part, &text, &rights, &running, may_use_secrets.then_some(lookup))?;
            Ok(made.map(|made| {
                (&*part == DEFAULT_PART && *made.content == text && !has_named_parts(&whole), made)
            }))
        });
        let Some((is_whole, MergedDocument { content, document })) =
            made.await?.map_err(ApiError::Invalid)?
        else {
            return Ok(None);
        };
        // All references of a caller with restrictions are unresolved at this point.
        if document.secrets.unresolved().next().is_some() {
            secret_use::check(context, caller, &content).await?;
        }
        file_access::check(context, caller, &content).await?;
        context.published.will_run(content.clone(), document);
        Ok(Some(Merged { new: NewText::whole(&content, base), is_whole }))
    }

    /// Checks that the part has not changed since the version in `If-Match`. Version 0 requires that the part
    /// does not exist.
    async fn check_precondition(&self, context: &Context, base: &MergeBase) -> Result<(), ApiError> {
        let Some(if_match) = self.if_match.filter(|if_match| *if_match != base.version()) else {
            return Ok(());
        };
        let (part, current) = (self.part.clone(), base.current.clone());
        let is_whole = move || {
            &*part == DEFAULT_PART && current.is_none_or(|current| !has_named_parts(&current.text.render()))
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

fn refuse_if_empty(text: &str) -> Result<(), Problem> {
    // A text with a section is not empty, which saves parsing a large part.
    let has_section = |line: &str| line.starts_with("routes:") || line.starts_with("services:");
    if text.starts_with("{\"") || text.lines().any(has_section) { Ok(()) } else { refuse_empty(text) }
}

impl PartSource {
    /// Returns the memory for compiling the new content.
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Submitted(text) => document_memory::for_compiling(text),
            Self::Patch { memory_bytes, .. } => *memory_bytes,
            Self::FromVersion(old) => document_memory::for_compiling(&old.text.render()),
            Self::Removed => 0,
        }
    }

    fn resolve_part_text(&self, current: &str, part: &str) -> Result<String, Problem> {
        let text = match self {
            Self::Submitted(text) => refuse_if_empty(text).map(|()| text.to_string())?,
            Self::Patch { patch, .. } => patch.apply_to_part(current, part)?,
            Self::FromVersion(old) => return part_of_version(old, part),
            Self::Removed => String::new(),
        };
        if !text.contains(gogate_config::MARK) {
            return Ok(text);
        }
        // Replace redaction placeholders with the stored secrets. Use only the configuration part
        // being written, so that a caller cannot copy another team's secrets.
        Ok(gogate_config::keep_secrets(&text, &text_of_part(current, part)?).into_owned())
    }
}

fn part_of_version(old: &StoredVersion, part: &str) -> Result<String, Problem> {
    let whole = old.text.render();
    if !Entries::parse(&whole)?.parts().contains_key(part) {
        let problem = format!("version {} has no part `{part}`", old.version);
        return Err(Problem::general(
            problem,
            Some(format!("`gogate config log --part {part}` lists its versions")),
        ));
    }
    Ok(text_of_part(&whole, part)?.into_owned())
}
