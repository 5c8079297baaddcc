//! The gRPC adapters of the calls for consumers, usage and bans.

use gogate_api::{self as api, FromProto, IntoProto};
use gogate_control::watch::Form;
use gogate_proto::v1;

use super::{
    accounts, bans, credits,
    import::{ImportOptions, import},
    keys,
    snapshot::{ConsumerQuery, ConsumerSnapshot, page_size},
    usage::UsageQuery,
    usage_watch,
};
use crate::{
    call::{GrpcRequest, grpc::unary_reply},
    error::ApiError,
    response::Response,
};

pub(super) async fn list_consumers(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListConsumersRequest { search, plan, after, limit, stale } = request.decode_message()?;
    let snapshot = ConsumerSnapshot::read(request.into_invocation().with_stale(stale)).await?;
    let (consumers, total) = snapshot.list(ConsumerQuery { search, plan, after, limit }).await?;
    Ok(unary_reply(&v1::ListConsumersReply { consumers: consumers.into_proto(), total }))
}

pub(super) async fn get_consumer(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetConsumerRequest { name, stale } = request.decode_message()?;
    let snapshot = ConsumerSnapshot::read(request.invocation_for_resource(&name)?.with_stale(stale)).await?;
    Ok(unary_reply(&snapshot.describe(snapshot.find(&name)?).into_proto()))
}

pub(super) async fn put_consumer(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let message: v1::PutConsumerRequest = request.decode_message()?;
    let (call, name) = (request.invocation_for_resource(&message.name)?, message.name.clone());
    let result = accounts::put(call, name, api::ConsumerSettings::from_proto(message)).await?;
    Ok(result.respond(|(consumer, _)| unary_reply(&consumer.into_proto())))
}

pub(super) async fn import_consumers(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let api::ConsumerImport { consumers } = FromProto::from_proto(request.decode_message()?);
    let result = import(request.into_invocation(), consumers, ImportOptions::default()).await?;
    Ok(result.respond(|summary| unary_reply(&summary.into_proto())))
}

pub(super) async fn delete_consumer(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeleteConsumerRequest { name, erase } = request.decode_message()?;
    let result = accounts::delete(request.invocation_for_resource(&name)?, &name, erase).await?;
    Ok(result.respond(|_| unary_reply(&v1::DeleteConsumerReply {})))
}

pub(super) async fn create_key(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::CreateKeyRequest { name, key } = request.decode_message()?;
    let key = api::NewKey::from_proto(key.unwrap_or_default());
    let result = keys::create_key(request.invocation_for_resource(&name)?, &name, key).await?;
    Ok(result.respond(|key| unary_reply(&key.into_proto())))
}

pub(super) async fn revoke_key(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::RevokeKeyRequest { name, id } = request.decode_message()?;
    let result = keys::revoke_key(request.invocation_for_resource(&name)?, &name, &id).await?;
    Ok(result.respond(|()| unary_reply(&v1::RevokeKeyReply {})))
}

pub(super) async fn update_key(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let message: v1::UpdateKeyRequest = request.decode_message()?;
    let (call, name, id) =
        (request.invocation_for_resource(&message.name)?, message.name.clone(), message.id.clone());
    let result = keys::update_key(call, &name, &id, api::KeySettings::from_proto(message)).await?;
    Ok(result.respond(|key| unary_reply(&key.into_proto())))
}

pub(super) async fn credit_usage(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let message: v1::CreditUsageRequest = request.decode_message()?;
    let (call, name, id) =
        (request.invocation_for_resource(&message.name)?, message.name.clone(), message.id.clone());
    let result = credits::credit(call, &name, &id, api::NewCredit::from_proto(message)).await?;
    Ok(result.respond(|credit| unary_reply(&credit.into_proto())))
}

pub(super) async fn get_usage(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetUsageRequest { name, per, ago, stale, metadata } = request.decode_message()?;
    let query = UsageQuery::parse(&per, ago, metadata, None)?;
    let snapshot = ConsumerSnapshot::read(request.invocation_for_resource(&name)?.with_stale(stale)).await?;
    Ok(unary_reply(&snapshot.usage_by_name(&name, &query)?.into_proto()))
}

pub(super) async fn list_usage(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListUsageRequest { per, ago, after, limit, stale, metadata, above } = request.decode_message()?;
    let (query, limit) = (UsageQuery::parse(&per, ago, metadata, above)?, page_size(limit)?);
    let snapshot = ConsumerSnapshot::read(request.into_invocation().with_stale(stale)).await?;
    Ok(unary_reply(&v1::ListUsageReply {
        usage: snapshot.usage_page(&query, &after, limit).await?.into_proto(),
    }))
}

pub(super) async fn watch_usage(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::WatchUsageRequest { above, metadata } = request.decode_message()?;
    let query = UsageQuery::parse("", 0, metadata, Some(above))?;
    usage_watch::watch(request.into_invocation(), Form::Grpc, query).await
}

pub(super) async fn list_plans(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListPlansRequest { stale } = request.decode_message()?;
    let snapshot = ConsumerSnapshot::read(request.into_invocation().with_stale(stale)).await?;
    Ok(unary_reply(&v1::ListPlansReply { plans: snapshot.plans().into_proto() }))
}

pub(super) async fn list_bans(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListBansRequest { search, after, limit, stale } = request.decode_message()?;
    let (bans, total) =
        bans::list(request.into_invocation().with_stale(stale), &search, after, limit).await?;
    Ok(unary_reply(&v1::ListBansReply { bans: bans.into_proto(), total }))
}

pub(super) async fn add_ban(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let ban = api::NewBan::from_proto(request.decode_message()?);
    Ok(bans::add(request.into_invocation(), ban).await?.respond(|ban| unary_reply(&ban.into_proto())))
}

pub(super) async fn import_bans(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let api::BanImport { bans } = FromProto::from_proto(request.decode_message()?);
    let result = bans::import(request.into_invocation(), bans).await?;
    Ok(result.respond(|summary| unary_reply(&summary.into_proto())))
}

pub(super) async fn lift_ban(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::LiftBanRequest { id } = request.decode_message()?;
    let result = bans::lift(request.invocation_for_resource(&id)?, &id).await?;
    Ok(result.respond(|_| unary_reply(&v1::LiftBanReply {})))
}
