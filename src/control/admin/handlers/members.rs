//! `/v1/cluster/members`, `/v1/cluster/transfer-leader` and `/v1/node/drain`: running the cluster.
//!
//! Invariants: any node takes these calls, and the leader decides; only `drain` is about the node that is asked.
//! Neighbours: `gogate_cluster` says what is allowed, `drain` lets this node go.

use std::time::Duration;

use gogate_cluster::{ManageError, Member, state::NodeId};
use http::StatusCode;
use http_body_util::Full;
use serde_json::json as value;
use tokio::time::Instant;

use crate::{
    config,
    control::admin::{
        body::{Fields, read_body},
        call::Request,
        context::Context,
        error::ApiError,
        once::Once,
        query::left,
        response::{Response, json},
    },
};

/// Bytes of a body.
const BODY_MAX: usize = 4096;

/// Between two looks at whether a node votes by now.
const POLL: Duration = Duration::from_millis(25);

/// `POST /v1/cluster/members`
pub(crate) async fn add(Request { context, query, body, .. }: Request<'_>) -> Result<Response, ApiError> {
    let deadline = query.deadline()?;
    let mut fields = Fields::new(&read_body(body, BODY_MAX, deadline).await?, &["address", "role"])?;
    let address = fields.needed("address").unwrap_or_default();
    if !address.is_empty()
        && let Err((problem, suggestion)) = config::reach(&address)
    {
        fields.wrong("address", problem, &suggestion.unwrap_or_default());
    }
    let learner = match fields.text("role").as_deref() {
        None | Some("voter") => false,
        Some("learner") => true,
        Some(other) => {
            let problem = format!("expected `voter` or `learner`, found `{}`", config::problem::shown(other));
            fields.wrong("role", problem, "");
            false
        }
    };
    fields.checked()?;
    if !context.serves_peers {
        let detail = "this node is the only one of its cluster and opens no peer port: set `peer.listen` in its node file, and `peer.secret_file` to a file that all nodes share, then restart it; nothing was changed";
        return Err(ApiError::Refused(detail.into()));
    }
    let id = context.cluster.add_member(&address, learner, left(deadline)).await?;
    // One that is to vote follows first; how far it came is told, not waited for beyond the call's time.
    let mut member = known(context, id);
    while member.as_ref().is_none_or(|member| member.voter == learner) && Instant::now() + POLL < deadline {
        tokio::time::sleep(POLL).await;
        member = known(context, id);
    }
    Ok(json(StatusCode::CREATED, &shown(id, member.as_ref())))
}

/// `POST /v1/cluster/members/{id}/promote`
pub(crate) async fn promote(request: Request<'_>) -> Result<Response, ApiError> {
    let (context, deadline) = (request.context, request.query.deadline()?);
    let id = context.cluster.promote_member(node_id(&request)?, left(deadline)).await?;
    let mut member = known(context, id);
    while member.as_ref().is_none_or(|member| !member.voter) && Instant::now() + POLL < deadline {
        tokio::time::sleep(POLL).await;
        member = known(context, id);
    }
    Ok(json(StatusCode::OK, &shown(id, member.as_ref())))
}

/// `DELETE /v1/cluster/members/{id}`
pub(crate) async fn remove(request: Request<'_>) -> Result<Response, ApiError> {
    let (context, deadline) = (request.context, request.query.deadline()?);
    let (id, once) = (node_id(&request)?, Once::of(request.head, &[])?);
    match context.cluster.remove_member(id, left(deadline)).await {
        // An id is never used again: whoever repeats a call finds it done.
        Err(ManageError::UnknownNode(_)) if once.is_some() && was_removed(context, id, deadline).await? => {}
        removed => {
            removed?;
        }
    }
    let mut response = Response::new(Full::default().into());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// `POST /v1/cluster/transfer-leader`
pub(crate) async fn transfer_leader(
    Request { context, query, body, .. }: Request<'_>,
) -> Result<Response, ApiError> {
    let deadline = query.deadline()?;
    let body = read_body(body, BODY_MAX, deadline).await?;
    let to = if body.is_empty() {
        None
    } else {
        let mut fields = Fields::new(&body, &["to"])?;
        let to = fields.number("to");
        if to == Some(0) {
            fields.wrong("to", "must be the id of a node, 1 or more".into(), "");
        }
        fields.checked()?;
        to
    };
    let leader = context.cluster.transfer_leader(to, left(deadline)).await?;
    Ok(json(StatusCode::OK, &value!({ "leader": leader })))
}

/// `PUT` and `DELETE /v1/cluster/hold`
pub(crate) async fn hold(
    Request { context, query, .. }: Request<'_>,
    hold: bool,
) -> Result<Response, ApiError> {
    let timeout = query.timeout()?;
    let held = context.cluster.hold_format(hold, timeout).await;
    let nodes: serde_json::Map<String, serde_json::Value> =
        held.into_iter().map(|(member, done)| (member.name, done.into())).collect();
    Ok(json(StatusCode::OK, &value!({ "nodes": nodes })))
}

/// `POST /v1/node/drain`: 200 once all is done, 202 while it goes on.
pub(crate) async fn drain(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let deadline = query.deadline()?;
    context.drain.begin();
    let drained = tokio::time::timeout(left(deadline), context.drain.done()).await.is_ok();
    let (status, state) =
        if drained { (StatusCode::OK, "drained") } else { (StatusCode::ACCEPTED, "draining") };
    Ok(json(status, &value!({ "node": context.node, "state": state })))
}

async fn was_removed(context: &Context, id: NodeId, deadline: Instant) -> Result<bool, ApiError> {
    context.cluster.linearizable(left(deadline)).await?;
    Ok(context.cluster.read(|state| state.members().is_retired(id)))
}

fn node_id(request: &Request<'_>) -> Result<NodeId, ApiError> {
    let segment = request.id()?;
    let id = segment.parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| {
        let shown = config::problem::shown(&segment);
        ApiError::Malformed(format!("`{shown}` is not the id of a node: GET /v1/cluster lists them"))
    })
}

fn known(context: &Context, id: NodeId) -> Option<Member> {
    context.cluster.status().members.into_iter().find(|member| member.id == id)
}

fn shown(id: NodeId, member: Option<&Member>) -> serde_json::Value {
    let role = member.map(|member| if member.voter { "voter" } else { "learner" });
    value!({ "id": id, "name": member.map(|member| &member.name), "role": role, "peer": member.map(|member| &member.peer) })
}
