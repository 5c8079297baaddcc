//! The HTTP adapters of the calls for the gateway document.

use gogate_api as api;
use gogate_control::document_memory::headroom_warning;
use http::{HeaderValue, StatusCode, header};

use super::{
    activation,
    document::{self, DocumentText},
    named_parts::{self, WritablePart},
    version_messages::with_message,
};
use crate::{
    call::{
        Request,
        body::{SMALL_BODY_BYTES_MAX, parse_request, read_body},
        invocation::Invocation,
        query::Query,
    },
    error::ApiError,
    resources::common::ok_json,
    response::{Response, text, with_version_headers, with_warning},
};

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
