//! The HTTP adapters of the calls for instances.

use gogate_api as api;
use gogate_control::watch::Form;
use http::StatusCode;
use serde_json::Value;

use super::{disabled, instance_sets, instance_warnings, instances, page::PageRequest, registry, watch};
use crate::{
    call::{
        Request,
        body::{Fields, claim_for_parsing, read_body},
    },
    error::ApiError,
    resources::common::ok_json,
    response::{Response, json, no_content, with_index_header},
};

pub(super) async fn list_instances(request: Request<'_>) -> Result<Response, ApiError> {
    let query = request.query;
    let text = |name| query.text(name).map(|text| text.map(String::from));
    let (name, tag, search) = (text("name")?, text("tag")?, text("search")?);
    let (after, sort) = (text("after")?, text("sort")?);
    let page = PageRequest { name, tag, search, after, sort, limit: query.number("limit")? };
    let (known, wait) = (query.number("index")?, query.duration("wait", registry::BLOCKING_QUERY_WAIT_MAX)?);
    registry::list(request.invocation, Form::Json, page, known, wait).await
}

pub(super) async fn register_instance(request: Request<'_>) -> Result<Response, ApiError> {
    let call = request.invocation;
    let body = read_body(request.body, registry::BODY_BYTES_MAX, call.deadline).await?;
    let once = call.idempotency_key(&body)?;
    let (registration, fields) = Fields::from_json(&body)?;
    let done = registry::register(call, registration, fields, once).await?;
    let status = if done.created { StatusCode::CREATED } else { StatusCode::OK };
    let instance = instances::to_api_instance(&done.instance, done.expires_in_ms, Some(done.instance.epoch));
    let warning = instance_warnings::find(call.context, &done.instance, Some(call.caller.address()));
    Ok(done.add_index_and_audit_subject(json(status, &api::Instance { warning, ..instance })))
}

pub(super) async fn deregister_instance(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, id) = (request.invocation, request.path_parameter()?);
    Ok(with_index_header(
        no_content(),
        registry::deregister(call, &id, read_registration_epoch(request).await?).await?,
    ))
}

pub(super) async fn replace_instances(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?);
    let body = read_body(request.body, instance_sets::BODY_BYTES_MAX, call.deadline).await?;
    let _memory = claim_for_parsing(&body).await?;
    let (set, fields) = Fields::from_json(&body)?;
    let result = instance_sets::replace(call, &name, set, fields, call.idempotency_key(&body)?).await?;
    Ok(instance_sets::add_index_and_audit_subject(json(StatusCode::OK, &result), &result))
}

pub(super) async fn heartbeat(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, id) = (request.invocation, request.path_parameter()?);
    ok_json(&registry::heartbeat(call, &id, read_registration_epoch(request).await?).await?)
}

pub(super) async fn disable_instance(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, id) = (request.invocation, request.path_parameter()?);
    let body = read_body(request.body, disabled::BODY_BYTES_MAX, call.deadline).await?;
    let duration = match request.query.duration("for", disabled::DISABLE_DURATION_MAX)? {
        None => disabled::parse_body(&body)?,
        duration => duration,
    };
    Ok(with_index_header(
        no_content(),
        disabled::disable(call, &id, duration, call.idempotency_key(&body)?).await?,
    ))
}

pub(super) async fn enable_instance(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(with_index_header(
        no_content(),
        disabled::enable(request.invocation, &request.path_parameter()?).await?,
    ))
}

pub(super) async fn watch_changes(request: Request<'_>) -> Result<Response, ApiError> {
    if request.is_head() {
        // Reject `HEAD`, because a watch stream never ends and so has no length to report.
        return Err(ApiError::Method { allow: "GET".into() });
    }
    let (name, since) = (request.query.text("name")?, request.query.number("since")?);
    watch::watch(request.invocation, Form::Json, name.as_deref(), since).await
}

/// Returns the `epoch`, which identifies one registration of an instance, from the query or else from the
/// JSON body.
async fn read_registration_epoch(
    Request { query, body, invocation, .. }: Request<'_>,
) -> Result<Option<u64>, ApiError> {
    if let Some(epoch) = query.number("epoch")? {
        return Ok(Some(epoch));
    }
    // A body that is not JSON is ignored, because these calls require no body.
    let body = read_body(body, registry::BODY_BYTES_MAX, invocation.deadline).await?;
    match &serde_json::from_slice::<Value>(&body).unwrap_or_default()["epoch"] {
        Value::Null => Ok(None),
        epoch if epoch.is_u64() => Ok(epoch.as_u64()),
        _ => Err(ApiError::Malformed("`epoch` must be a whole number".into())),
    }
}
