//! The gRPC adapters of the calls for instances.

use gogate_api::{self as api, FromProto, IntoProto};
use gogate_control::watch::Form;
use gogate_proto::v1;

use super::{disabled, instance_sets, page::PageRequest, registry, watch};
use crate::{
    call::{
        GrpcRequest,
        body::Fields,
        grpc::{
            bounded_duration_from_ms, check_fits_i64, idempotency_fingerprint, instance_to_proto, non_empty,
            unary_reply,
        },
    },
    error::ApiError,
    response::{Response, with_index_header},
};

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

pub(super) async fn register_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let registration = api::Registration::from_proto(request.decode_message()?);
    let fields = Fields::from_grpc(&registration);
    let call = request.into_invocation();
    let once = call.idempotency_key(&idempotency_fingerprint(&registration))?;
    let done = registry::register(call, registration, fields, once).await?;
    let instance = Some(instance_to_proto(&done.instance, done.expires_in_ms));
    Ok(done.add_index_and_audit_subject(unary_reply(&v1::RegisterReply {
        instance,
        created: done.created,
        index: done.instance.epoch,
    })))
}

pub(super) async fn deregister_instance(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::DeregisterRequest { id, epoch } = request.decode_message()?;
    let index =
        registry::deregister(request.invocation_for_resource(&id)?, &id, check_fits_i64("epoch", epoch)?)
            .await?;
    Ok(with_index_header(unary_reply(&v1::DeregisterReply { index }), index))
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
