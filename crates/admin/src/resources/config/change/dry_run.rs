//! `?dry_run`: checks whether a gateway configuration could be applied, without applying it.
//!
//! Nothing is written to the Raft log. Every node runs the same checks as for a real update, so a
//! configuration that passes can be applied unless something changes in between.

use std::{collections::BTreeMap, sync::Arc};

use gogate_api as api;
use gogate_control::change::NewText;
use tokio::{sync::Semaphore, time::Instant};

use super::impact;
use crate::{
    call::{invocation::Invocation, query::time_left},
    context::Context,
    error::ApiError,
};

/// Checks that all nodes could run `new`, and adds the result to `report`.
pub(super) async fn dry_run(
    call: Invocation<'_>,
    new: &NewText,
    report: api::Applied,
) -> Result<api::Applied, ApiError> {
    let Invocation { context, deadline, .. } = call;
    let (version, changed) = (new.base.version(), new.base.text() != new.text);
    let nodes = async {
        if changed {
            check_on_all_nodes(context, &new.text.render(), deadline).await
        } else {
            Ok(BTreeMap::new())
        }
    };
    let (nodes, impact) = tokio::join!(nodes, impact::preview(call, new));
    Ok(api::Applied { version, dry_run: true, changed, nodes: nodes?, impact, ..report })
}

/// Has every node check the document. Returns each node's result, or an error if any node refuses the
/// document.
async fn check_on_all_nodes(
    context: &Context,
    content: &Arc<str>,
    deadline: Instant,
) -> Result<BTreeMap<String, String>, ApiError> {
    /// Allows one dry run at a time, because a dry run holds one copy of the document per node.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let permit = tokio::time::timeout_at(deadline, CONCURRENCY_LIMIT.acquire()).await;
    let _permit =
        permit.map_err(|_| ApiError::Unavailable("another dry run is under way: try again".into()))?;
    let mut refused = Vec::new();
    let mut nodes = BTreeMap::new();
    for (member, result) in context.cluster.dry_run(content, time_left(deadline)).await {
        let result = match result {
            Some(Ok(())) => "ready".to_owned(),
            Some(Err(reason)) => {
                refused.push(format!("{}: {reason}", member.name));
                format!("failed: {reason}")
            }
            None => "unknown: it did not respond in time".to_owned(),
        };
        nodes.insert(member.name, result);
    }
    if refused.is_empty() {
        return Ok(nodes);
    }
    let detail = format!("the document would be refused by {}; nothing was changed", refused.join("; "));
    Err(ApiError::Conflict { detail, nodes, refusals: Vec::new() })
}
