//! One adapter for each gRPC method. An adapter decodes the message, calls the typed handler and encodes the reply.

use std::time::Duration;

use gogate_api::{self as api, FromProto, IntoProto};
use gogate_cluster::state::NodeId;
use gogate_control::watch::Form;
use gogate_proto::v1;
use serde::Serialize;

use crate::{
    call::{
        GrpcRequest,
        body::{Fields, SMALL_BODY_BYTES_MAX},
        grpc::{self, unary_reply},
        trial_options::TrialOptions,
    },
    error::ApiError,
    resources::{
        budgets, cache, certificates,
        cluster::{backup, members, status},
        config::{
            activation,
            document::{self, DocumentText},
            named_parts::{self, WritablePart},
            version_messages::with_message,
        },
        services::{disabled, instance_sets, page::PageRequest, registry, watch},
    },
    response::{Response, json_bytes, with_index_header, with_version_headers},
};

pub(super) async fn register_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let registration = api::Registration::from_proto(request.decode_message()?);
    let fields = Fields::from_grpc(&registration);
    let call = request.into_invocation();
    let once = call.idempotency_key(&idempotency_fingerprint(&registration))?;
    let done = registry::register(call, registration, fields, once).await?;
    let instance = Some(grpc::instance_to_proto(&done.instance, done.expires_in_ms));
    Ok(done.add_index_and_audit_subject(unary_reply(&v1::RegisterReply {
        instance,
        created: done.created,
        index: done.instance.epoch,
    })))
}

pub(super) async fn replace_instances(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let message: v1::ReplaceInstancesRequest = request.decode_message()?;
    let (name, set) = (message.name.clone(), api::InstanceSet::from_proto(message));
    let call = request.invocation_for_resource(&name)?;
    let once = call.idempotency_key(&idempotency_fingerprint(&set))?;
    let result = instance_sets::replace(call, &name, set, Fields::default(), once).await?;
    let reply: v1::ReplaceInstancesReply = result.clone().into_proto();
    Ok(instance_sets::add_index_and_audit_subject(unary_reply(&reply), &result))
}

pub(super) async fn list_instances(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListRequest { name, tag, stale, index, wait_ms, search, limit, after, sort } =
        request.decode_message()?;
    let [name, tag, search, after, sort] = [name, tag, search, after, sort].map(non_empty);
    let page = PageRequest { name, tag, search, after, sort, limit: check_fits_i64("limit", limit)? };
    let (known, wait) = (
        check_fits_i64("index", index)?,
        bounded_duration_from_ms("wait_ms", wait_ms, registry::BLOCKING_QUERY_WAIT_MAX)?,
    );
    registry::list(request.into_invocation().with_stale(stale), Form::Grpc, page, known, wait).await
}

pub(super) async fn deregister_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeregisterRequest { id, epoch } = request.decode_message()?;
    let index =
        registry::deregister(request.invocation_for_resource(&id)?, &id, check_fits_i64("epoch", epoch)?)
            .await?;
    Ok(with_index_header(unary_reply(&v1::DeregisterReply { index }), index))
}

pub(super) async fn heartbeat(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::HeartbeatRequest { id, epoch } = request.decode_message()?;
    let api::Heartbeat { epoch, expires_in_ms, index, held_back: _ } =
        registry::heartbeat(request.invocation_for_resource(&id)?, &id, check_fits_i64("epoch", epoch)?)
            .await?;
    Ok(unary_reply(&v1::HeartbeatReply { epoch, expires_in_ms, index }))
}

pub(super) async fn disable_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DisableRequest { id, for_ms } = request.decode_message()?;
    let (call, duration) = (
        request.invocation_for_resource(&id)?,
        bounded_duration_from_ms("for_ms", for_ms, disabled::DISABLE_DURATION_MAX)?,
    );
    let index = disabled::disable(call, &id, duration, call.idempotency_key(&[])?).await?;
    Ok(with_index_header(unary_reply(&v1::DisableReply { index }), index))
}

pub(super) async fn enable_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::EnableRequest { id } = request.decode_message()?;
    let index = disabled::enable(request.invocation_for_resource(&id)?, &id).await?;
    Ok(with_index_header(unary_reply(&v1::EnableReply { index }), index))
}

pub(super) async fn watch_changes(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::WatchRequest { name, since, stale } = request.decode_message()?;
    let call = request.into_invocation().with_stale(stale);
    watch::watch(call, Form::Grpc, non_empty(name).as_deref(), check_fits_i64("since", since)?).await
}

pub(super) async fn get_document(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetConfigRequest { version, stale, secrets } = request.decode_message()?;
    Ok(document_reply(
        &document::get(
            request.into_invocation().with_stale(stale),
            check_fits_i64("version", version)?,
            secrets,
        )
        .await?,
    ))
}

pub(super) async fn apply_document(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ApplyConfigRequest { content, dry_run, if_version, message, trial } = request.decode_message()?;
    let call =
        request.into_invocation().with_if_version(if_version).with_trial(TrialOptions::from_proto(trial)?);
    let change = document::put(call, check_size(&content, document::BODY_BYTES_MAX)?, dry_run);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn patch_document(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::PatchConfigRequest { content, dry_run, if_version, message, trial } = request.decode_message()?;
    let call =
        request.into_invocation().with_if_version(if_version).with_trial(TrialOptions::from_proto(trial)?);
    let change = document::patch(call, check_size(&content, document::BODY_BYTES_MAX)?, dry_run);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn list_config_parts(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListPartsRequest { stale } = request.decode_message()?;
    let parts = named_parts::list(request.into_invocation().with_stale(stale)).await?.into_proto();
    Ok(unary_reply(&v1::ListPartsReply { parts }))
}

pub(super) async fn get_config_part(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetPartRequest { part, version, stale, secrets } = request.decode_message()?;
    let call = request.invocation_for_resource(&part)?.with_stale(stale);
    Ok(document_reply(&named_parts::get(call, &part, check_fits_i64("version", version)?, secrets).await?))
}

pub(super) async fn apply_config_part(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ApplyPartRequest { part, content, dry_run, if_version, message, trial } =
        request.decode_message()?;
    let call = request
        .invocation_for_resource(&part)?
        .with_if_version(if_version)
        .with_trial(TrialOptions::from_proto(trial)?);
    let part = WritablePart::new(call.caller, &part)?;
    let change = named_parts::put(call, part, check_size(&content, document::BODY_BYTES_MAX)?, dry_run);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn patch_config_part(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ApplyPartRequest { part, content, dry_run, if_version, message, trial } =
        request.decode_message()?;
    let call = request.invocation_for_resource(&part)?.with_if_version(if_version);
    let call = call.with_trial(TrialOptions::from_proto(trial)?);
    let part = WritablePart::new(call.caller, &part)?;
    let change = named_parts::patch(call, part, check_size(&content, document::BODY_BYTES_MAX)?, dry_run);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn remove_config_part(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RemovePartRequest { part, dry_run, if_version, message, trial } = request.decode_message()?;
    let call = request
        .invocation_for_resource(&part)?
        .with_if_version(if_version)
        .with_trial(TrialOptions::from_proto(trial)?);
    let change = named_parts::delete(call, &part, dry_run);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn list_config_versions(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListVersionsRequest { stale, part } = request.decode_message()?;
    let versions =
        document::list_versions(request.into_invocation().with_stale(stale), non_empty(part)).await?;
    Ok(unary_reply(&v1::ListVersionsReply { versions: versions.into_proto() }))
}

pub(super) async fn diff_config_versions(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DiffConfigRequest { from, to, stale } = request.decode_message()?;
    let content = document::diff(
        request.into_invocation().with_stale(stale),
        check_fits_i64("from", from)?,
        check_fits_i64("to", to)?,
    )
    .await?;
    Ok(unary_reply(&v1::DiffConfigReply { content }))
}

pub(super) async fn document_status(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ConfigStatusRequest { wait, stale } = request.decode_message()?;
    let status =
        activation::status(request.into_invocation().with_stale(stale), check_fits_i64("wait", wait)?)
            .await?;
    Ok(unary_reply(&status.into_proto()))
}

pub(super) async fn roll_back_config(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let decoded: v1::RollbackConfigRequest = request.decode_message()?;
    check_size(&decoded.part, SMALL_BODY_BYTES_MAX)?;
    let call = request.into_invocation().with_if_version(decoded.if_version);
    let (message, rollback) = (decoded.message.clone(), api::Rollback::from_proto(decoded));
    let once = call.idempotency_key(&idempotency_fingerprint(&rollback))?;
    let change = named_parts::rollback(call, rollback, once, false);
    with_message(call, &message, change).await.map(config_applied_reply)
}

pub(super) async fn list_rate_limits(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListBudgetsRequest {} = request.decode_message()?;
    Ok(unary_reply(&v1::ListBudgetsReply {
        budgets: budgets::list(request.into_invocation()).await.into_proto(),
    }))
}

pub(super) async fn get_rate_limit(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetBudgetRequest { id } = request.decode_message()?;
    Ok(unary_reply(&budgets::get(request.invocation_for_resource(&id)?, &id).await?.into_proto()))
}

pub(super) async fn purge_cache(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let purge = api::CachePurge::from_proto(request.decode_message()?);
    cache::purge(request.into_invocation(), purge, Fields::default(), |result| {
        unary_reply(&result.into_proto())
    })
    .await
}

pub(super) async fn list_certificates(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListCertificatesRequest {} = request.decode_message()?;
    let certificates = certificates::list(request.into_invocation()).await?.into_proto();
    Ok(unary_reply(&v1::ListCertificatesReply { certificates }))
}

pub(super) async fn export_certificate(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ExportCertificateRequest { name } = request.decode_message()?;
    Ok(unary_reply(&certificates::export(request.invocation_for_resource(&name)?, &name).await?.into_proto()))
}

pub(super) async fn list_acme_accounts(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListAcmeAccountsRequest {} = request.decode_message()?;
    let accounts = certificates::list_accounts(request.into_invocation()).await?.into_proto();
    Ok(unary_reply(&v1::ListAcmeAccountsReply { accounts }))
}

pub(super) async fn import_acme_account(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let api::AcmeAccountKey { certificate, key } = FromProto::from_proto(request.decode_message()?);
    Ok(unary_reply(
        &certificates::import_account(request.into_invocation(), &certificate, &key).await?.into_proto(),
    ))
}

pub(super) async fn renew_certificate(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RenewCertificateRequest { name } = request.decode_message()?;
    Ok(unary_reply(&certificates::renew(request.invocation_for_resource(&name)?, name).await?.into_proto()))
}

pub(super) async fn cluster_status(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ClusterStatusRequest {} = request.decode_message()?;
    Ok(unary_reply(&status::status(request.into_invocation()).await.into_proto()))
}

pub(super) async fn add_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    if request.message.len() > SMALL_BODY_BYTES_MAX {
        return Err(ApiError::TooLarge { limit: SMALL_BODY_BYTES_MAX });
    }
    let member = api::NewMember::from_proto(request.decode_message()?);
    let fields = Fields::from_grpc(&member);
    Ok(unary_reply(&members::add(request.into_invocation(), member, fields).await?.into_proto()))
}

pub(super) async fn remove_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RemoveMemberRequest { id } = request.decode_message()?;
    members::remove(request.invocation_for_resource(&id.to_string())?, validate_node_id(id)?).await?;
    Ok(unary_reply(&v1::RemoveMemberReply {}))
}

pub(super) async fn promote_member(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::PromoteMemberRequest { id } = request.decode_message()?;
    Ok(unary_reply(
        &members::promote(request.invocation_for_resource(&id.to_string())?, validate_node_id(id)?)
            .await?
            .into_proto(),
    ))
}

pub(super) async fn transfer_leader(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let leader = api::NewLeader::from_proto(request.decode_message()?);
    let leader = members::transfer_leader(request.into_invocation(), leader, Fields::default());
    Ok(unary_reply(&leader.await?.into_proto()))
}

pub(super) async fn trigger_raft_snapshot(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ClusterSnapshotRequest {} = request.decode_message()?;
    let api::Snapshots { nodes } = backup::snapshot(request.into_invocation()).await;
    let nodes = nodes.into_iter().filter_map(|(name, index)| Some((name, index?))).collect();
    Ok(unary_reply(&v1::ClusterSnapshotReply { nodes }))
}

pub(super) async fn drain_node(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DrainRequest {} = request.decode_message()?;
    Ok(unary_reply(&members::drain(request.into_invocation()).await.into_proto()))
}

fn document_reply(document: &DocumentText) -> Response {
    let content = String::from_utf8_lossy(&document.content).into_owned();
    document.add_version_and_audit_subject(unary_reply(&v1::Document { content, version: document.version }))
}

fn config_applied_reply(applied: api::Applied) -> Response {
    let message = applied.into_proto();
    if message.dry_run {
        unary_reply(&message)
    } else {
        with_version_headers(unary_reply(&message), message.version)
    }
}

/// Returns the bytes that identify a request for its idempotency key. They must remain JSON with sorted keys, so that a
/// node of another release recognizes a retry.
fn idempotency_fingerprint(request: &impl Serialize) -> Vec<u8> {
    json_bytes(&serde_json::json!(request))
}

/// Returns `None` for an empty string, which is how proto3 represents an absent string.
fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn check_size(text: &str, limit: usize) -> Result<&[u8], ApiError> {
    if text.len() > limit { Err(ApiError::TooLarge { limit }) } else { Ok(text.as_bytes()) }
}

/// Rejects a number above `i64::MAX`, as the HTTP API does.
fn check_fits_i64(name: &str, number: Option<u64>) -> Result<Option<u64>, ApiError> {
    check_at_most(name, number, i64::MAX as u128)
}

fn bounded_duration_from_ms(
    name: &str,
    ms: Option<u64>,
    max: Duration,
) -> Result<Option<Duration>, ApiError> {
    Ok(check_at_most(name, ms, max.as_millis())?.map(Duration::from_millis))
}

fn check_at_most(name: &str, number: Option<u64>, max: u128) -> Result<Option<u64>, ApiError> {
    if number.is_some_and(|number| u128::from(number) > max) {
        return Err(ApiError::Malformed(format!("`{name}` must be at most {max}")));
    }
    Ok(number)
}

fn validate_node_id(id: u64) -> Result<NodeId, ApiError> {
    if id == 0 { Err(members::invalid_node_id_error("0")) } else { Ok(id) }
}
