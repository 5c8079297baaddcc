//! One HTTP adapter for each call that also has a gRPC method. An adapter parses the path, query and body, calls the
//! typed handler and encodes the response. The handlers of HTTP-only calls need no adapter.

use gogate_api as api;
use gogate_cluster::state::NodeId;
use gogate_control::document_memory::headroom_warning;
use gogate_control::watch::Form;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use serde_json::Value;

use crate::{
    call::{
        Request,
        body::{Fields, SMALL_BODY_BYTES_MAX, claim_for_parsing, parse_request, read_body},
        invocation::Invocation,
        query::Query,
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
        services::{
            disabled, instance_sets, instance_warnings, instances, page::PageRequest, registry, watch,
        },
    },
    response::{Response, json, no_content, text, with_index_header, with_version_headers, with_warning},
};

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

pub(super) async fn replace_instances(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?);
    let body = read_body(request.body, instance_sets::BODY_BYTES_MAX, call.deadline).await?;
    let _memory = claim_for_parsing(&body).await?;
    let (set, fields) = Fields::from_json(&body)?;
    let result = instance_sets::replace(call, &name, set, fields, call.idempotency_key(&body)?).await?;
    Ok(instance_sets::add_index_and_audit_subject(json(StatusCode::OK, &result), &result))
}

pub(super) async fn list_instances(request: Request<'_>) -> Result<Response, ApiError> {
    let query = request.query;
    let text = |name| query.text(name).map(|text| text.map(String::from));
    let (name, tag, search) = (text("name")?, text("tag")?, text("search")?);
    let (after, sort) = (text("after")?, text("sort")?);
    let page = PageRequest { name, tag, search, after, sort, limit: query.number("limit")? };
    let (known, wait) = (query.number("index")?, query.duration("wait", registry::BLOCKING_QUERY_WAIT_MAX)?);
    registry::list(request.invocation, Form::Json, page, known, wait).await
}

pub(super) async fn deregister_instance(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, id) = (request.invocation, request.path_parameter()?);
    Ok(with_index_header(
        no_content(),
        registry::deregister(call, &id, read_registration_epoch(request).await?).await?,
    ))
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

pub(super) async fn get_document(request: Request<'_>) -> Result<Response, ApiError> {
    let (version, secrets) = (request.query.number("version")?, request.query.flag("secrets")?);
    Ok(document_response(&document::get(request.invocation, version, secrets).await?))
}

pub(super) async fn apply_document(request: Request<'_>) -> Result<Response, ApiError> {
    let content = read_body(request.body, document::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let change = document::put(request.invocation, &content, request.query.flag("dry_run")?);
    let response = run_config_change(request.invocation, &request.query, change).await?;
    Ok(with_warning(response, headroom_warning(&content)))
}

pub(super) async fn patch_document(request: Request<'_>) -> Result<Response, ApiError> {
    let content = read_body(request.body, document::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let change = document::patch(request.invocation, &content, request.query.flag("dry_run")?);
    run_config_change(request.invocation, &request.query, change).await
}

pub(super) async fn list_config_parts(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&named_parts::list(request.invocation).await?)
}

pub(super) async fn get_config_part(request: Request<'_>) -> Result<Response, ApiError> {
    let (version, secrets) = (request.query.number("version")?, request.query.flag("secrets")?);
    Ok(document_response(
        &named_parts::get(request.invocation, &request.path_parameter()?, version, secrets).await?,
    ))
}

pub(super) async fn apply_config_part(request: Request<'_>) -> Result<Response, ApiError> {
    let part = WritablePart::new(request.caller, &request.path_parameter()?)?;
    let content = read_body(request.body, document::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let change = named_parts::put(request.invocation, part, &content, request.query.flag("dry_run")?);
    let response = run_config_change(request.invocation, &request.query, change).await?;
    Ok(with_warning(response, headroom_warning(&content)))
}

pub(super) async fn patch_config_part(request: Request<'_>) -> Result<Response, ApiError> {
    let part = WritablePart::new(request.caller, &request.path_parameter()?)?;
    let content = read_body(request.body, document::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let change = named_parts::patch(request.invocation, part, &content, request.query.flag("dry_run")?);
    run_config_change(request.invocation, &request.query, change).await
}

pub(super) async fn remove_config_part(request: Request<'_>) -> Result<Response, ApiError> {
    let part = request.path_parameter()?;
    let change = named_parts::delete(request.invocation, &part, request.query.flag("dry_run")?);
    run_config_change(request.invocation, &request.query, change).await
}

pub(super) async fn list_config_versions(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(
        &document::list_versions(request.invocation, request.query.text("part")?.map(String::from)).await?,
    )
}

pub(super) async fn diff_config_versions(request: Request<'_>) -> Result<Response, ApiError> {
    let (from, to) = (request.query.number("from")?, request.query.number("to")?);
    Ok(text(StatusCode::OK, document::diff(request.invocation, from, to).await?))
}

pub(super) async fn document_status(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&activation::status(request.invocation, request.query.number("wait")?).await?)
}

pub(super) async fn roll_back_config(request: Request<'_>) -> Result<Response, ApiError> {
    let call = request.invocation;
    let body = read_body(request.body, SMALL_BODY_BYTES_MAX, call.deadline).await?;
    let once = call.idempotency_key(&body)?;
    let change = named_parts::rollback(call, parse_request(&body)?, once, request.query.flag("dry_run")?);
    run_config_change(request.invocation, &request.query, change).await
}

pub(super) async fn list_rate_limits(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&budgets::list(request.invocation).await)
}

pub(super) async fn get_rate_limit(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&budgets::get(request.invocation, &request.path_parameter()?).await?)
}

pub(super) async fn purge_cache(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, cache::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (purge, fields) = Fields::from_json(&body)?;
    cache::purge(request.invocation, purge, fields, |result| json(StatusCode::OK, &result)).await
}

pub(super) async fn list_certificates(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&certificates::list(request.invocation).await?)
}

pub(super) async fn export_certificate(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&certificates::export(request.invocation, &request.path_parameter()?).await?)
}

pub(super) async fn list_acme_accounts(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&certificates::list_accounts(request.invocation).await?)
}

pub(super) async fn import_acme_account(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, certificates::BODY_BYTES_MAX, request.invocation.deadline).await?;
    let api::AcmeAccountKey { certificate, key } = parse_request(&body)?;
    ok_json(&certificates::import_account(request.invocation, &certificate, &key).await?)
}

pub(super) async fn renew_certificate(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&certificates::renew(request.invocation, request.path_parameter()?.into_owned()).await?)
}

pub(super) async fn cluster_status(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&status::status(request.invocation).await)
}

pub(super) async fn add_member(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, SMALL_BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (member, fields) = Fields::from_json(&body)?;
    Ok(json(StatusCode::CREATED, &members::add(request.invocation, member, fields).await?))
}

pub(super) async fn remove_member(request: Request<'_>) -> Result<Response, ApiError> {
    members::remove(request.invocation, node_id_from_path(&request)?).await.map(|()| no_content())
}

pub(super) async fn promote_member(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&members::promote(request.invocation, node_id_from_path(&request)?).await?)
}

pub(super) async fn transfer_leader(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, SMALL_BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (leader, fields) = Fields::from_optional_json(&body)?;
    ok_json(&members::transfer_leader(request.invocation, leader, fields).await?)
}

pub(super) async fn trigger_raft_snapshot(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&backup::snapshot(request.invocation).await)
}

pub(super) async fn drain_node(request: Request<'_>) -> Result<Response, ApiError> {
    let drain = members::drain(request.invocation).await;
    Ok(json(if drain.state == "drained" { StatusCode::OK } else { StatusCode::ACCEPTED }, &drain))
}

fn ok_json(body: &impl Serialize) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, body))
}

fn document_response(document: &DocumentText) -> Response {
    let is_json = document.content.trim_ascii_start().starts_with(b"{");
    let kind = if is_json { "application/json" } else { "application/yaml" };
    let mut response = text(StatusCode::OK, document.content.clone());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    document.add_version_and_audit_subject(response)
}

async fn run_config_change(
    call: Invocation<'_>,
    query: &Query<'_>,
    change: impl Future<Output = Result<api::Applied, ApiError>>,
) -> Result<Response, ApiError> {
    let on_trial = document::parts_on_trial(call.context);
    let applied = &with_message(call, &query.get("message")?.unwrap_or_default(), change).await?;
    ok_json(applied).map(|response| {
        let response = with_warning(response, document::gateway_file_warning(call.context, applied));
        let response =
            with_warning(response, document::ended_trial_warning(call.context, &on_trial, applied));
        if applied.dry_run { response } else { with_version_headers(response, applied.version) }
    })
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

fn node_id_from_path(request: &Request<'_>) -> Result<NodeId, ApiError> {
    let segment = request.path_parameter()?;
    segment.parse().ok().filter(|id| *id > 0).ok_or_else(|| members::invalid_node_id_error(&segment))
}
