//! Handlers that change the membership, transfer the leadership, suspend storage format upgrades and drain a
//! node.
//!
//! Any node accepts these calls, and the leader decides on membership and leadership. Only `drain` acts on
//! just the node that receives the call.

use std::time::Duration;

use gogate_api as api;
use gogate_cluster::{ManageError, Member, state::NodeId};
use http::StatusCode;
use tokio::time::Instant;

use crate::{
    call::{Request, body::Fields, invocation::Invocation, query::time_left},
    context::Context,
    error::ApiError,
    response::{Response, json},
};

/// Interval between checks whether a member has its requested role.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// `POST /v1/cluster/members`
pub(crate) async fn add(
    call: Invocation<'_>,
    api::NewMember { address, role }: api::NewMember,
    mut fields: Fields,
) -> Result<api::Member, ApiError> {
    let Invocation { context, deadline, .. } = call;
    if !address.is_empty()
        && let Err((problem, suggestion)) = gogate_config::reach(&address)
    {
        fields.add_problem("address", problem, &suggestion.unwrap_or_default());
    }
    let learner = match role.as_deref() {
        None | Some("voter") => false,
        Some("learner") => true,
        Some(other) => {
            let problem =
                format!("expected `voter` or `learner`, found `{}`", gogate_config::problem::shown(other));
            fields.add_problem("role", problem, "");
            false
        }
    };
    fields.into_result()?;
    if !context.serves_peers {
        let detail = "this node is the only one of its cluster and opens no peer port: set `peer.listen` in its node file, and `peer.secret_file` to a file that all nodes share, then restart it; nothing was changed";
        return Err(ApiError::Refused(detail.into()));
    }
    let id = context.cluster.add_member(&address, learner, time_left(deadline)).await?;
    // A new voter joins as a learner. Wait for its promotion until the deadline, then report its current
    // role.
    let mut member = find_member(context, id);
    while member.as_ref().is_none_or(|member| member.voter == learner)
        && Instant::now() + POLL_INTERVAL < deadline
    {
        tokio::time::sleep(POLL_INTERVAL).await;
        member = find_member(context, id);
    }
    Ok(to_api_member(id, member))
}

/// `POST /v1/cluster/members/{id}/promote`
pub(crate) async fn promote(call: Invocation<'_>, id: NodeId) -> Result<api::Member, ApiError> {
    let Invocation { context, deadline, .. } = call;
    let id = context.cluster.promote_member(id, time_left(deadline)).await?;
    let mut member = find_member(context, id);
    while member.as_ref().is_none_or(|member| !member.voter) && Instant::now() + POLL_INTERVAL < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        member = find_member(context, id);
    }
    Ok(to_api_member(id, member))
}

/// `DELETE /v1/cluster/members/{id}`
pub(crate) async fn remove(call: Invocation<'_>, id: NodeId) -> Result<(), ApiError> {
    let Invocation { context, deadline, .. } = call;
    let once = call.idempotency_key(&[])?;
    match context.cluster.remove_member(id, time_left(deadline)).await {
        // Treat an already removed node as success if the request has an idempotency key, because the request
        // may be a retry. This is safe because node ids are never reused.
        Err(ManageError::UnknownNode(_)) if once.is_some() && was_removed(context, id, deadline).await? => {}
        removed => {
            removed?;
        }
    }
    Ok(())
}

/// `POST /v1/cluster/transfer-leader`
pub(crate) async fn transfer_leader(
    call: Invocation<'_>,
    api::NewLeader { to }: api::NewLeader,
    mut fields: Fields,
) -> Result<api::Leader, ApiError> {
    if to == Some(0) {
        fields.add_problem("to", "must be the id of a node, 1 or more".into(), "");
    }
    fields.into_result()?;
    Ok(api::Leader { leader: call.context.cluster.transfer_leader(to, time_left(call.deadline)).await? })
}

/// `PUT` and `DELETE /v1/cluster/hold`. Suspends or resumes automatic upgrades of the cluster's storage
/// format.
pub(crate) async fn set_format_upgrades_suspended(
    Request { context, query, .. }: Request<'_>,
    hold: bool,
) -> Result<Response, ApiError> {
    let timeout = query.timeout()?;
    let held = context.cluster.hold_format(hold, timeout).await;
    let nodes = held.into_iter().map(|(member, done)| (member.name, done)).collect();
    Ok(json(StatusCode::OK, &api::FormatHold { nodes }))
}

/// `POST /v1/node/drain`. Waits until the node is drained or the deadline passes.
pub(crate) async fn drain(call: Invocation<'_>) -> api::Drain {
    let Invocation { context, deadline, .. } = call;
    context.drain.begin();
    let drained = tokio::time::timeout(time_left(deadline), context.drain.done()).await.is_ok();
    api::Drain { node: context.node.clone(), state: if drained { "drained" } else { "draining" }.into() }
}

async fn was_removed(context: &Context, id: NodeId, deadline: Instant) -> Result<bool, ApiError> {
    context.cluster.linearizable(time_left(deadline)).await?;
    Ok(context.cluster.read(|state| state.members().is_retired(id)))
}

pub(crate) fn invalid_node_id_error(id: &str) -> ApiError {
    let id = gogate_config::problem::shown(id);
    ApiError::Malformed(format!("`{id}` is not the id of a node: GET /v1/cluster lists them"))
}

fn find_member(context: &Context, id: NodeId) -> Option<Member> {
    context.cluster.status().members.into_iter().find(|member| member.id == id)
}

fn to_api_member(id: NodeId, member: Option<Member>) -> api::Member {
    let role = member.as_ref().map(|member| if member.voter { "voter" } else { "learner" }.into());
    let (name, peer) = member.map(|member| (member.name, member.peer)).unzip();
    api::Member { id, name, role, peer }
}
