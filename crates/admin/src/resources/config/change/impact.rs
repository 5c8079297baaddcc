//! Adds the impact preview to the response of a dry run or a change.

use std::sync::Arc;

use gogate_api as api;
use gogate_config::{check, named_parts::Entries, tokens::Role};
use gogate_control::{change::NewText, document_memory, rollouts::impact::ClusterSamples};
use gogate_http::memory::{Ceiling, Claim};
use tokio::sync::Semaphore;

use crate::call::{invocation::Invocation, trial_options::IMPACT};

/// Returns the preview for a change that is not a dry run, if the caller has requested it.
pub(super) async fn preview_if_requested(call: Invocation<'_>, new: &NewText) -> Option<api::Impact> {
    // The preview of an unchanged text would parse the whole document.
    (call.has_flag_header(&IMPACT) && new.text != new.base.text()).then_some(())?;
    preview(call, new).await
}

/// Returns the effect of a valid document on recent requests, or `None` if it cannot be determined in time. A missing
/// preview never fails the call.
pub(super) async fn preview(call: Invocation<'_>, new: &NewText) -> Option<api::Impact> {
    /// A preview holds the samples of all nodes and two parsed documents.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let Invocation { context, caller, deadline, .. } = call;
    let Some(current) = new.base.current.clone() else {
        return Some(api::Impact::default());
    };
    let permit = tokio::time::timeout_at(deadline, CONCURRENCY_LIMIT.acquire()).await.ok()?;
    let (samples, NewText { text, update, .. }) =
        (ClusterSamples::gather(&context.cluster).await, new.clone());
    let (may_write, team) =
        (caller.role() >= Role::Write, caller.part_grant().map(|grant| grant.name.clone()));
    let whole_texts = [&current.text, &text].into_iter().filter(|_| update.is_none());
    let bytes = whole_texts.map(|text| document_memory::for_compiling(&text.render())).sum();
    let memory = Claim::new(bytes).await.ok()?;
    let (generated, indexed) = (context.published.generated(), context.published.index.get().await);
    let preview = Ceiling::Optional.run_blocking(move || {
        let _guards = (permit, memory);
        let excerpts = indexed.zip(update).filter(|(indexed, _)| indexed.version == current.version);
        let excerpts = excerpts.and_then(|(indexed, update)| {
            indexed.index.excerpts_around(
                &update.splices,
                &update.change,
                samples.hosts().iter().map(|host| &**host),
            )
        });
        let [before, after] = excerpts
            .map_or_else(|| [current.text.render(), text.render()], |excerpts| excerpts.map(Arc::from));
        let parse = |text: &str| check::stored_document(text).ok().map(|(document, _)| document);
        let team = team.map(|team| (team, Entries::parse(&before).unwrap_or_default().expanded()));
        // Ownership is taken from the current document, so that a team cannot see the paths of other requests
        // by proposing a route for them.
        let shows_example = |route: Option<&str>| {
            let is_own = |(team, entries): &(String, Entries)| {
                route.and_then(|route| entries.owner("routes", route)) == Some(team.as_str())
            };
            may_write && team.as_ref().is_none_or(is_own)
        };
        Some(samples.preview([parse(&before)?, parse(&after)?], &generated, shows_example))
    });
    preview.await.ok().flatten()
}
