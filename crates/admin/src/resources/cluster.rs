//! The calls for the status, the members and the backups of the cluster.

mod backup;
mod members;
mod restore_losses;
mod restore_report;
mod status;

use gogate_api::{self as api, FromProto, IntoProto, internal as operations, schema::Binary};
use gogate_cluster::state::NodeId;
use gogate_config::tokens::Role::{Admin, Read};
use gogate_proto::v1;
use http::StatusCode;

use super::common::ok_json;
use crate::{
    call::{
        Call, GrpcRequest, INDEX_HEADERS, Request, RequestBody,
        body::{Fields, SMALL_BODY_BYTES_MAX, read_body},
        empty_success,
        grpc::unary_reply,
        json_request_body, json_success,
        query::{
            IDEMPOTENCY_KEY, Parameter, STALE_READ_PARAMETER, TIMEOUT_PARAMETER, boolean_parameter,
            header_parameter, path_parameter,
        },
        success_with_content_types,
    },
    error::ApiError,
    response::{Response, json, no_content},
};

const NODE_ID: Parameter = path_parameter("id", "The node id, as in `/v1/cluster`.")
    .with_schema(r##"{ "$ref": "#/components/schemas/Id" }"##);

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::cluster::STATUS, Some(Read), |call| Box::pin(http_status(call)))
        .served_while_behind()
        .named("cluster", "getCluster", "The nodes and the leader")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The status, available even without a quorum.")])
        .grpc(&["Cluster/Status"], |call| Box::pin(grpc_status(call))),
    Call::new(operations::cluster::ADD_MEMBER, Some(Admin), |call| Box::pin(http_add_member(call)))
        .served_while_behind()
        .named("cluster", "addMember", "Add a node that waits to join")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::NewMember>())
        .with_responses(&[json_success(201, "The node was added.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Cluster/AddMember"], |call| Box::pin(grpc_add_member(call))),
    Call::new(operations::cluster::REMOVE_MEMBER, Some(Admin), |call| Box::pin(http_remove_member(call)))
        .served_while_behind()
        .named("cluster", "removeMember", "Remove a node for good")
        .with_parameters(&[NODE_ID, TIMEOUT_PARAMETER, IDEMPOTENCY_KEY])
        .with_responses(&[empty_success(204, "The node was removed.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Cluster/RemoveMember"], |call| Box::pin(grpc_remove_member(call))),
    Call::new(operations::cluster::PROMOTE_MEMBER, Some(Admin), |call| Box::pin(http_promote_member(call)))
        .served_while_behind()
        .named("cluster", "promoteMember", "Promote a learner to voter")
        .with_parameters(&[NODE_ID, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The node votes, or will once it has caught up.")])
        .with_error_statuses(&[404, 409, 504])
        .grpc(&["Cluster/PromoteMember"], |call| Box::pin(grpc_promote_member(call))),
    Call::new(operations::cluster::TRANSFER_LEADER, Some(Admin), |call| Box::pin(http_transfer_leader(call)))
        .served_while_behind()
        .named("cluster", "transferLeader", "Hand over the leadership")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(RequestBody { is_required: false, ..json_request_body::<api::NewLeader>() })
        .with_responses(&[json_success(200, "Another node leads.")])
        .with_error_statuses(&[404, 409, 422, 504])
        .grpc(&["Cluster/TransferLeader"], |call| Box::pin(grpc_transfer_leader(call))),
    // A backup requires the admin role, because it contains all secrets.
    Call::new(operations::cluster::BACK_UP, Some(Admin), |call| Box::pin(backup::backup(call)))
        .audited()
        .named("cluster", "backUp", "All instances and documents as one file")
        .with_parameters(&[
            STALE_READ_PARAMETER,
            TIMEOUT_PARAMETER,
            header_parameter(
                "X-Gogate-Compact",
                "With `true`, the file is smaller, but the commands of earlier releases may be unable \
                 to read it.",
            )
            .with_schema(r#"{ "type": "string" }"#),
        ])
        .with_responses(&[success_with_content_types(
            200,
            "The backup, with secrets.",
            &["application/octet-stream"],
        )
        .with_headers(INDEX_HEADERS)]),
    Call::new(operations::cluster::RESTORE, Some(Admin), |call| Box::pin(backup::restore(call)))
        .named("cluster", "restore", "Restore a backup, and keep withdrawn access withdrawn")
        .with_parameters(&[
            boolean_parameter(
                "dry_run",
                "List what the restore would remove and open, without restoring anything.",
            ),
            boolean_parameter("force", "Replace the contents of a cluster that is not empty."),
            boolean_parameter(
                "without_secrets",
                "Leaves out the old cluster's certificates and stored secrets, whose key is lost.",
            ),
            boolean_parameter(
                "check_nodes",
                "Refuse the restore if a node cannot run the backup's document.",
            ),
            boolean_parameter(
                "keep_usage",
                "Keep the usage and the credits that the cluster has recorded since the backup.",
            ),
            boolean_parameter(
                "revive_withdrawn",
                "Also undo the revocations, bans, deletions and changes of secrets since the backup.",
            ),
            TIMEOUT_PARAMETER,
            header_parameter(
                "X-Gogate-Extend-Timeout",
                "With `true`, the timeout starts again whenever the restore progresses, so only a \
                 stalled restore fails.",
            )
            .with_schema(r#"{ "type": "string" }"#),
        ])
        .with_body(RequestBody {
            content_types: &["application/octet-stream"],
            ..json_request_body::<Binary>()
        })
        .with_responses(&[json_success(200, "The backup was restored.")])
        .with_error_statuses(&[409, 504]),
    Call::new(operations::cluster::RESTORE_STATUS, Some(Admin), |call| {
        Box::pin(backup::restore_status(call))
    })
    .named("cluster", "restoreStatus", "The progress of a restore that was sent to this node")
    .with_responses(&[json_success(200, "The progress.")]),
    Call::new(operations::cluster::SNAPSHOT, Some(Admin), |call| Box::pin(http_snapshot(call)))
        .named("cluster", "takeSnapshots", "Have every node take a snapshot")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "The result for each node.")])
        .grpc(&["Cluster/Snapshot"], |call| Box::pin(grpc_snapshot(call))),
    Call::new(operations::cluster::HOLD_FORMAT, Some(Admin), |call| {
        Box::pin(members::set_format_upgrades_suspended(call, true))
    })
    .named(
        "cluster",
        "holdFormat",
        "Keep the storage format during an upgrade, so that the old release can start again",
    )
    .with_parameters(&[TIMEOUT_PARAMETER])
    .with_responses(&[json_success(200, "The result on each node.")]),
    Call::new(operations::cluster::RELEASE_FORMAT, Some(Admin), |call| {
        Box::pin(members::set_format_upgrades_suspended(call, false))
    })
    .named("cluster", "releaseFormat", "Let the storage format rise")
    .with_parameters(&[TIMEOUT_PARAMETER])
    .with_responses(&[json_success(200, "The result on each node.")]),
    Call::new(operations::node::DRAIN, Some(Admin), |call| Box::pin(http_drain(call)))
        .about_this_node()
        .named("node", "drain", "Drain this node")
        .with_description(
            "It reports not ready, finishes open requests, and hands over if it leads. It does not \
             end by itself.",
        )
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_responses(&[
            json_success(200, "The node is drained and can be stopped."),
            json_success(202, "The node is still draining. Repeat the call."),
        ])
        .grpc(&["Cluster/Drain"], |call| Box::pin(grpc_drain(call))),
];

async fn http_status(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&status::status(request.invocation).await)
}

async fn grpc_status(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ClusterStatusRequest {} = request.decode_message()?;
    Ok(unary_reply(&status::status(request.into_invocation()).await.into_proto()))
}

async fn http_add_member(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, SMALL_BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (member, fields) = Fields::from_json(&body)?;
    Ok(json(StatusCode::CREATED, &members::add(request.invocation, member, fields).await?))
}

async fn grpc_add_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    if request.message.len() > SMALL_BODY_BYTES_MAX {
        return Err(ApiError::TooLarge { limit: SMALL_BODY_BYTES_MAX });
    }
    let member = api::NewMember::from_proto(request.decode_message()?);
    let fields = Fields::from_grpc(&member);
    Ok(unary_reply(&members::add(request.into_invocation(), member, fields).await?.into_proto()))
}

async fn http_remove_member(request: Request<'_>) -> Result<Response, ApiError> {
    members::remove(request.invocation, node_id_from_path(&request)?).await.map(|()| no_content())
}

async fn grpc_remove_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RemoveMemberRequest { id } = request.decode_message()?;
    members::remove(request.invocation_for_resource(&id.to_string())?, validate_node_id(id)?).await?;
    Ok(unary_reply(&v1::RemoveMemberReply {}))
}

async fn http_promote_member(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&members::promote(request.invocation, node_id_from_path(&request)?).await?)
}

async fn grpc_promote_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::PromoteMemberRequest { id } = request.decode_message()?;
    Ok(unary_reply(
        &members::promote(request.invocation_for_resource(&id.to_string())?, validate_node_id(id)?)
            .await?
            .into_proto(),
    ))
}

async fn http_transfer_leader(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, SMALL_BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (leader, fields) = Fields::from_optional_json(&body)?;
    ok_json(&members::transfer_leader(request.invocation, leader, fields).await?)
}

async fn grpc_transfer_leader(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let leader = api::NewLeader::from_proto(request.decode_message()?);
    let leader = members::transfer_leader(request.into_invocation(), leader, Fields::default());
    Ok(unary_reply(&leader.await?.into_proto()))
}

async fn http_snapshot(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&backup::snapshot(request.invocation).await)
}

async fn grpc_snapshot(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ClusterSnapshotRequest {} = request.decode_message()?;
    let api::Snapshots { nodes } = backup::snapshot(request.into_invocation()).await;
    let nodes = nodes.into_iter().filter_map(|(name, index)| Some((name, index?))).collect();
    Ok(unary_reply(&v1::ClusterSnapshotReply { nodes }))
}

async fn http_drain(request: Request<'_>) -> Result<Response, ApiError> {
    let drain = members::drain(request.invocation).await;
    Ok(json(if drain.state == "drained" { StatusCode::OK } else { StatusCode::ACCEPTED }, &drain))
}

async fn grpc_drain(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DrainRequest {} = request.decode_message()?;
    Ok(unary_reply(&members::drain(request.into_invocation()).await.into_proto()))
}

fn node_id_from_path(request: &Request<'_>) -> Result<NodeId, ApiError> {
    let segment = request.path_parameter()?;
    segment.parse().ok().filter(|id| *id > 0).ok_or_else(|| members::invalid_node_id_error(&segment))
}

fn validate_node_id(id: u64) -> Result<NodeId, ApiError> {
    if id == 0 { Err(members::invalid_node_id_error("0")) } else { Ok(id) }
}
