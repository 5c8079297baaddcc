//! `?dry_run`: the response that applying a document would get, without one.
//!
//! Invariants: nothing is proposed; the nodes are asked as for a document that is staged, so that what is approved here
//! is refused by none of them a moment later unless something changed. Neighbours: `config` has checked the document,
//! `publish` replies on every node.

use std::{collections::BTreeMap, sync::Arc};

use gogate_api as api;
use gogate_cluster::state::Refusal;
use tokio::{sync::Semaphore, time::Instant};

use crate::control::admin::{context::Context, error::ApiError, query::left};

/// Whether `content` could follow the current version, which is `expected` if that is said.
pub(crate) async fn dry_run(
    context: &Context,
    content: &Arc<str>,
    expected: Option<u64>,
    deadline: Instant,
) -> Result<api::Applied, ApiError> {
    context.cluster.linearizable(left(deadline)).await?;
    let (version, changed) = context.cluster.read(|state| {
        let current = state.documents().current();
        let is_same = current.is_some_and(|current| current.content == *content);
        (state.documents().current_version(), !is_same)
    });
    if let Some(expected) = expected.filter(|expected| *expected != version) {
        return Err(Refusal::StaleDocument { current: version, expected }.into());
    }
    let nodes = if changed { ask(context, content, deadline).await? } else { BTreeMap::new() };
    Ok(api::Applied { version, dry_run: true, changed, nodes })
}

/// What each node says, if none refuses the document.
async fn ask(
    context: &Context,
    content: &Arc<str>,
    deadline: Instant,
) -> Result<BTreeMap<String, String>, ApiError> {
    /// Each has the document once for every node.
    static TURN: Semaphore = Semaphore::const_new(1);
    let turn = tokio::time::timeout_at(deadline, TURN.acquire()).await;
    let _turn = turn.map_err(|_| ApiError::Unavailable("another dry run is under way: try again".into()))?;
    let mut refused = Vec::new();
    let mut nodes = BTreeMap::new();
    for (member, said) in context.cluster.dry_run(content, left(deadline)).await {
        let said = match said {
            Some(Ok(())) => "ready".to_owned(),
            Some(Err(reason)) => {
                refused.push(format!("{}: {reason}", member.name));
                format!("failed: {reason}")
            }
            None => "unknown: it did not respond in time".to_owned(),
        };
        nodes.insert(member.name, said);
    }
    if refused.is_empty() {
        return Ok(nodes);
    }
    let detail = format!("the document would be refused by {}; nothing was changed", refused.join("; "));
    Err(ApiError::Conflict { detail, nodes })
}
