//! The HTTP and gRPC adapters of `/v1/secrets`.

use gogate_api::IntoProto;
use gogate_proto::v1;
use http::StatusCode;

use crate::{
    call::{GrpcRequest, Request, body::read_body, grpc::unary_reply},
    error::ApiError,
    resources::secrets,
    response::{Response, json, no_content, with_unreached_header},
};

pub(super) async fn list(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &secrets::list(request.invocation).await?))
}

pub(super) async fn put(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name, part) = (request.invocation, request.path_parameter()?, request.query.get("part")?);
    let body = read_body(request.body, secrets::BODY_BYTES_MAX, call.deadline).await?;
    let (secret, unreached) = secrets::put(call, &name, part.as_deref(), &body).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &secret), &unreached))
}

pub(super) async fn undo(request: Request<'_>) -> Result<Response, ApiError> {
    let (secret, unreached) = secrets::undo(request.invocation, &request.path_parameter()?).await?;
    Ok(with_unreached_header(json(StatusCode::OK, &secret), &unreached))
}

pub(super) async fn delete(request: Request<'_>) -> Result<Response, ApiError> {
    secrets::delete(request.invocation, &request.path_parameter()?).await.map(|()| no_content())
}

pub(super) async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListSecretsRequest { stale } = request.decode_message()?;
    let secrets = secrets::list(request.into_invocation().with_stale(stale)).await?.into_proto();
    Ok(unary_reply(&v1::ListSecretsReply { secrets }))
}

pub(super) async fn grpc_put(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::SetSecretRequest { name, value, part } = request.decode_message()?;
    let call = request.invocation_for_resource(&name)?;
    let (secret, unreached) = secrets::put(call, &name, part.as_deref(), value.as_bytes()).await?;
    Ok(with_unreached_header(unary_reply(&secret.into_proto()), &unreached))
}

pub(super) async fn grpc_delete(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeleteSecretRequest { name } = request.decode_message()?;
    secrets::delete(request.invocation_for_resource(&name)?, &name).await?;
    Ok(unary_reply(&v1::DeleteSecretReply {}))
}
