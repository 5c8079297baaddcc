//! Validates a change with the index of the running document, which is much faster than validating the whole document.
//!
//! Each function returns `None` if it cannot decide. The caller then validates the whole document.

use std::{collections::BTreeMap, sync::Arc};

use gogate_cluster::state::{FORMAT, SharedText};
use gogate_config::{
    document::Action,
    incremental::{PartContent, PartUpdate, Validation},
    named_parts::{PartPatch, Rights},
};
use gogate_control::{
    compile::local_failure,
    named_parts::MergeBase,
    running_index::{IndexGuard, IndexedVersion},
};

use super::{file_access, secret_use};
use crate::{
    auth::Caller,
    context::Context,
    error::ApiError,
    work::{run_on_blocking_thread, run_with_memory},
};

/// A smaller document is validated as a whole, which takes about a millisecond.
const INDEXED_DOCUMENT_BYTES_MIN: usize = 32 << 10;

const PANIC_MESSAGE: &str = "the change could not be checked";

/// The text of a valid new version.
#[derive(Clone)]
pub(super) struct NewText {
    pub(super) text: SharedText,
    /// The differences from the base version and that version's number, if the index has validated the text.
    pub(super) update: Option<(u64, Arc<PartUpdate>)>,
}

/// The new content of a part.
pub(super) enum NewPart {
    Text(Arc<str>),
    Patch(Arc<PartPatch>),
}

impl NewText {
    /// Stores a text that has been validated as a whole.
    pub(super) fn whole(content: &str, base: &MergeBase) -> Self {
        Self { text: SharedText::new(content, &base.text()), update: None }
    }
}

async fn index_of(context: &Context, base: &MergeBase) -> Option<IndexGuard> {
    context.published.index.of(base.current.as_ref().filter(|_| base.format >= FORMAT)?).await
}

/// Validates a change of one part. The result is `Ok(None)` if nothing changes.
pub(super) async fn change_part(
    context: &Context,
    caller: &Caller,
    base: &MergeBase,
    (part, new): (Arc<str>, NewPart),
    rights: Arc<Rights>,
    memory_bytes: usize,
) -> Option<Result<Option<NewText>, ApiError>> {
    let indexed = index_of(context, base).await?;
    let changed = run_with_memory(PANIC_MESSAGE, memory_bytes, move || {
        let content = match &new {
            NewPart::Text(text) => PartContent::Text(text),
            NewPart::Patch(patch) => PartContent::Patch(patch),
        };
        (indexed.index.change_part(&part, content, &rights), indexed)
    });
    let (changed, indexed) = changed.await.ok()?;
    match changed? {
        Err(problems) => Some(Err(ApiError::Invalid(problems))),
        Ok(None) => Some(Ok(None)),
        Ok(Some(update)) => {
            let text = indexed.text_after(&update.splices)?;
            Some(check_update(context, caller, indexed, text, update).await?.map(Some))
        }
    }
}

/// Validates `content` as the successor of the whole base version. `accepts` restricts the documents and changes for which
/// the caller would store `content` as it is.
pub(super) async fn replace_document(
    context: &Context,
    caller: &Caller,
    base: &MergeBase,
    content: &Arc<str>,
    accepts: fn(&IndexedVersion, &PartUpdate) -> bool,
) -> Option<Result<NewText, ApiError>> {
    let content = Arc::clone(Some(content).filter(|content| content.len() >= INDEXED_DOCUMENT_BYTES_MIN)?);
    let indexed = index_of(context, base).await?;
    let shared =
        run_on_blocking_thread(PANIC_MESSAGE, move || (SharedText::new(&content, &indexed.text), indexed));
    let (text, indexed) = shared.await.ok()?;
    let changed = run_with_memory(PANIC_MESSAGE, indexed.memory_for_change(&text), move || {
        let (splices, change) = indexed.change_to(&text, Validation::Submitted)?;
        let update = Some(PartUpdate { splices, change }).filter(|update| accepts(&indexed, update))?;
        Some((indexed, text, update))
    });
    let (indexed, text, update) = changed.await.ok()??;
    check_update(context, caller, indexed, text, update).await
}

/// Checks that this node can compile a valid change, and that the caller may use the secrets and files that it names.
async fn check_update(
    context: &Context,
    caller: &Caller,
    indexed: IndexGuard,
    text: SharedText,
    update: PartUpdate,
) -> Option<Result<NewText, ApiError>> {
    let (running, version, is_restricted) =
        (context.proxy.table(), indexed.version, !secret_use::is_unrestricted(caller));
    let checked = run_on_blocking_thread(PANIC_MESSAGE, move || {
        let PartUpdate { splices, change } = &update;
        let changes_secrets = change.changed_secret_references().next().is_some();
        (running.version() == version && running.can_apply(change)).then_some(())?;
        // An entry with a stored secret is compiled by the check of the secrets, which has their values.
        let compiled = (!changes_secrets).then(|| running.with_change(0, change, &BTreeMap::new()).map(drop));
        let serves_files =
            change.document.routes.iter().any(|route| matches!(route.action, Action::Files(_)));
        let has_sockets = change.document.services.values().any(super::socket_access::has_socket);
        let needs_permission =
            serves_files || has_sockets || (is_restricted && !change.document.secrets.0.is_empty());
        let excerpts = match changes_secrets || needs_permission {
            true => Some(indexed.index.excerpts_around(splices, change, std::iter::empty())?),
            false => None,
        };
        Some((compiled, excerpts, update))
    });
    let (compiled, excerpts, update) = checked.await.ok()??;
    if let Some([before, after]) = excerpts.map(|excerpts| excerpts.map(Arc::<str>::from)) {
        // An excerpt may lack the entries that make a use permitted, so only the whole document can refuse it.
        secret_use::check_against(context, caller, Some(before.clone()), &after).await.ok()?;
        file_access::check_against(context, caller, Some(before), &after).await.ok()?;
    }
    Some(match compiled {
        Some(Err(error)) => Err(ApiError::Invalid(local_failure(&error))),
        Some(Ok(())) | None => Ok(NewText { text, update: Some((version, Arc::new(update))) }),
    })
}
