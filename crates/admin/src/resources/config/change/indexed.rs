//! Validates a change with the index of the running document, which is much faster than validating the whole document.
//!
//! Each function returns `None` if it cannot decide. The caller then validates the whole document.

use std::{collections::BTreeMap, sync::Arc};

use gogate_cluster::state::{FORMAT, SharedText};
use gogate_config::{
    MARK,
    incremental::{PartContent, PartUpdate, Validation},
    named_parts::{DEFAULT_PART, Entries, Rights},
};
use gogate_control::{
    change::{MergeBase, NewText, Scope, ValidChange},
    compile::local_failure,
    running_index::IndexGuard,
};

use super::{
    content::{Content, OldPart, PartSource, WholeSource, refuse_if_empty, stored_version},
    permissions,
};
use crate::{
    call::invocation::Invocation,
    error::ApiError,
    work::{run_on_blocking_thread, run_with_memory},
};

/// A smaller document is validated as a whole, which takes about a millisecond.
const INDEXED_DOCUMENT_BYTES_MIN: usize = 32 << 10;

const FAILURE: &str = "the change could not be checked";

/// A valid change, or `None` if a part does not change.
type Verdict = Result<Option<ValidChange>, ApiError>;

/// The index of the base version, during one validation.
struct Validator<'a> {
    call: Invocation<'a>,
    base: &'a MergeBase,
    indexed: Arc<IndexGuard>,
    is_rollback: bool,
}

pub(super) async fn validate(
    call: Invocation<'_>,
    base: &MergeBase,
    content: &Content,
    rights: &Arc<Rights>,
) -> Option<Verdict> {
    let indexed =
        call.context.published.index.of(base.current.as_ref().filter(|_| base.format >= FORMAT)?).await?;
    let is_undivided = !indexed.index.has_named_parts() && matches!(**rights, Rights::All);
    let validator = Validator {
        call,
        base,
        indexed: Arc::new(indexed),
        is_rollback: content.restored_version().is_some(),
    };
    let stays_undivided = |update: &PartUpdate| !update.change.has_named_parts();
    match content {
        Content::Whole(WholeSource::Submitted(text) | WholeSource::Derived(text)) => {
            let text = validator.share(text).await?;
            validator
                .replace_document(text, Scope::Whole, |update| !update.change.disowns_entries)
                .await
                .filter(Result::is_ok)
        }
        Content::Whole(WholeSource::FromVersion(number)) => {
            let text = stored_version(call.context, *number).ok()?.text.clone();
            validator.replace_document(text, Scope::Version(*number), |_| true).await.filter(Result::is_ok)
        }
        Content::Whole(WholeSource::Patch(_))
        | Content::Part(_, PartSource::Patch { has_marks: true, .. }) => None,
        Content::Part(_, PartSource::Submitted(text)) if text.contains(MARK) => None,
        Content::Part(part, source) => match source {
            PartSource::Submitted(_) | PartSource::FromVersion(_)
                if &**part == DEFAULT_PART && !is_undivided =>
            {
                None
            }
            PartSource::Submitted(text) if &**part == DEFAULT_PART => {
                validator.replace_document(validator.share(text).await?, Scope::Whole, stays_undivided).await
            }
            PartSource::FromVersion(old) if &**part == DEFAULT_PART => {
                validator.replace_document(old.text.clone(), Scope::Whole, stays_undivided).await
            }
            PartSource::FromVersion(old) => {
                validator.change_part(part, validator.part_of_version(old, part).await?, rights).await
            }
            _ => validator.change_part(part, source.clone(), rights).await,
        },
    }
}

impl Validator<'_> {
    async fn share(&self, text: &Arc<str>) -> Option<SharedText> {
        let (text, relative) =
            (Some(text).filter(|text| text.len() >= INDEXED_DOCUMENT_BYTES_MIN)?.clone(), self.base.text());
        run_on_blocking_thread(FAILURE, move || SharedText::new(&text, &relative)).await.ok()
    }

    async fn part_of_version(&self, old: &OldPart, part: &Arc<str>) -> Option<PartSource> {
        let (indexed, text, part) = (self.indexed.clone(), old.text.clone(), part.clone());
        let extracted = run_with_memory(FAILURE, indexed.memory_for_change(&text), move || {
            let excerpt = indexed.without_other_parts(&text, &part).map_or_else(|| text.render(), Arc::from);
            let entries = Entries::parse(&excerpt).ok()?;
            entries.parts().contains_key(&*part).then(|| PartSource::Submitted(entries.text_of(&part).into()))
        });
        extracted.await.ok()?
    }

    async fn change_part(
        &self,
        part: &Arc<str>,
        source: PartSource,
        rights: &Arc<Rights>,
    ) -> Option<Verdict> {
        let (indexed, name, rights) = (self.indexed.clone(), part.clone(), rights.clone());
        let changed = run_with_memory(FAILURE, source.memory_bytes(), move || {
            let content = match &source {
                PartSource::Submitted(text) => {
                    refuse_if_empty(text).ok().map(|()| PartContent::Text(text))?
                }
                PartSource::Patch { patch, .. } => PartContent::Patch(patch),
                PartSource::Removed => PartContent::Text(""),
                PartSource::FromVersion(_) => return None,
            };
            indexed.index.change_part(&name, content, &rights)
        });
        match changed.await.ok()?? {
            Err(problems) => Some(Err(ApiError::Invalid(problems))),
            Ok(None) => Some(Ok(None)),
            Ok(Some(update)) => {
                self.compile(self.indexed.text_after(&update.splices)?, Scope::Part(part.clone()), update)
                    .await
            }
        }
    }

    /// Validates `text` as the successor of the whole base version. `accepts` selects the changes for which `text` is stored as it is.
    async fn replace_document(
        &self,
        text: SharedText,
        scope: Scope,
        accepts: fn(&PartUpdate) -> bool,
    ) -> Option<Verdict> {
        let (indexed, new) = (
            self.indexed.clone(),
            Some(text.clone()).filter(|text| text.len() >= INDEXED_DOCUMENT_BYTES_MIN)?,
        );
        let changed = run_with_memory(FAILURE, indexed.memory_for_change(&text), move || {
            indexed.change_to(&new, Validation::Submitted)
        });
        let (splices, change) = changed.await.ok()??;
        self.compile(text, scope, Some(PartUpdate { splices, change }).filter(accepts)?).await
    }

    /// Checks that this node can compile a valid change, and extracts the entries that the later steps examine.
    async fn compile(&self, text: SharedText, scope: Scope, update: PartUpdate) -> Option<Verdict> {
        let (running, indexed, base) =
            (self.call.context.proxy.table(), self.indexed.clone(), self.base.clone());
        let needs_excerpts = self.is_rollback || permissions::concerns(self.call.caller, &update.change);
        let compiled = run_on_blocking_thread(FAILURE, move || {
            let change = &update.change;
            (running.version() == indexed.version && running.can_apply(change)).then_some(())?;
            // An entry with a stored secret is compiled by the check of the secrets, which has their values.
            if change.changed_secret_references().next().is_none()
                && let Err(error) = running.with_change(0, change, &BTreeMap::new())
            {
                return Some(Err(ApiError::Invalid(local_failure(&error))));
            }
            let excerpts = indexed.index.excerpts_for_access(&update, needs_excerpts)?.map(Arc::from);
            Some(Ok(Some(ValidChange::indexed(
                NewText { base, scope, text, update: Some(Arc::new(update)) },
                excerpts,
            ))))
        });
        compiled.await.ok()?
    }
}
