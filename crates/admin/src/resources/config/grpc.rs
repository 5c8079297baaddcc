//! The gRPC adapters of the calls for the gateway document.

use gogate_api::{self as api, FromProto, IntoProto};
use gogate_proto::v1;

use super::{
    activation,
    document::{self, DocumentText},
    named_parts::{self, WritablePart},
    version_messages::with_message,
};
use crate::{
    call::{
        GrpcRequest,
        body::SMALL_BODY_BYTES_MAX,
        grpc::{check_fits_i64, check_size, idempotency_fingerprint, non_empty, unary_reply},
        trial_options::TrialOptions,
    },
    error::ApiError,
    response::{Response, with_version_headers},
};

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
