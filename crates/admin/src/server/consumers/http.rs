//! The HTTP adapters of the calls for consumers, usage and bans.

use gogate_api as api;
use gogate_config::problem::shown;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;

use crate::{
    body::{Fields, read_body},
    call::Request,
    error::ApiError,
    handlers::consumers::{
        accounts, bans,
        export::{ExportFormat, UsageExport},
        snapshot::{ConsumerQuery, ConsumerSnapshot, PeriodChoice},
    },
    query::Query,
    response::{Response, json, no_content},
};

pub(super) async fn list_consumers(request: Request<'_>) -> Result<Response, ApiError> {
    let query = &request.query;
    let (search, plan, after) = (text(query, "search")?, text(query, "plan")?, text(query, "after")?);
    let query = ConsumerQuery { search, plan, after, limit: query.number("limit")? };
    let (consumers, total) = ConsumerSnapshot::read(request.invocation).await?.list(query).await?;
    Ok(page_response(&consumers, total))
}

pub(super) async fn get_consumer(request: Request<'_>) -> Result<Response, ApiError> {
    let snapshot = ConsumerSnapshot::read(request.invocation).await?;
    Ok(json(StatusCode::OK, &snapshot.describe(snapshot.find(&request.path_parameter()?)?)))
}

pub(super) async fn put_consumer(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?.into_owned());
    let settings = parse_body(request).await?;
    let result = accounts::put(call, name, settings).await?;
    Ok(result.respond(|(consumer, is_new)| {
        json(if is_new { StatusCode::CREATED } else { StatusCode::OK }, &consumer)
    }))
}

pub(super) async fn import_consumers(request: Request<'_>) -> Result<Response, ApiError> {
    let call = request.invocation;
    let api::ConsumerImport { consumers } = parse_body(request).await?;
    Ok(accounts::import(call, consumers).await?.respond(|summary| json(StatusCode::OK, &summary)))
}

pub(super) async fn delete_consumer(request: Request<'_>) -> Result<Response, ApiError> {
    let name = request.path_parameter()?;
    Ok(accounts::delete(request.invocation, &name).await?.respond(|_| no_content()))
}

pub(super) async fn create_key(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?);
    let key = parse_body(request).await?;
    let mut response =
        accounts::create_key(call, &name, key).await?.respond(|key| json(StatusCode::CREATED, &key));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

pub(super) async fn revoke_key(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, id) =
        (request.path_parameter()?, request.head.uri.path().rsplit('/').next().unwrap_or_default());
    Ok(accounts::revoke_key(request.invocation, &name, id).await?.respond(|()| no_content()))
}

pub(super) async fn get_usage(request: Request<'_>) -> Result<Response, ApiError> {
    let period = period_choice(&request.query)?;
    let snapshot = ConsumerSnapshot::read(request.invocation).await?;
    Ok(json(StatusCode::OK, &snapshot.usage(snapshot.find(&request.path_parameter()?)?, period)))
}

pub(super) async fn list_usage(request: Request<'_>) -> Result<Response, ApiError> {
    let query = &request.query;
    let accept = request.head.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    let format = match text(query, "format")?.as_str() {
        "csv" => ExportFormat::Csv,
        "" if accept.is_some_and(|accept| accept.starts_with("text/csv")) => ExportFormat::Csv,
        "" | "json" => ExportFormat::Json,
        other => return Err(ApiError::Malformed(format!("`format` is json or csv, not `{}`", shown(other)))),
    };
    let (period, after) = (period_choice(query)?, text(query, "after")?);
    let limit = query.number("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let snapshot = ConsumerSnapshot::read(request.invocation).await?;
    Ok(UsageExport { snapshot, period, format, after, limit }.into_response())
}

pub(super) async fn list_plans(request: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &ConsumerSnapshot::read(request.invocation).await?.plans()))
}

pub(super) async fn list_bans(request: Request<'_>) -> Result<Response, ApiError> {
    let query = &request.query;
    let (search, after, limit) = (text(query, "search")?, query.number("after")?, query.number("limit")?);
    let (bans, total) = bans::list(request.invocation, &search, after, limit).await?;
    Ok(page_response(&bans, total))
}

pub(super) async fn add_ban(request: Request<'_>) -> Result<Response, ApiError> {
    let call = request.invocation;
    let ban = parse_body(request).await?;
    Ok(bans::add(call, ban).await?.respond(|ban| json(StatusCode::CREATED, &ban)))
}

pub(super) async fn import_bans(request: Request<'_>) -> Result<Response, ApiError> {
    let call = request.invocation;
    let api::BanImport { bans: list } = parse_body(request).await?;
    Ok(bans::import(call, list).await?.respond(|summary| json(StatusCode::OK, &summary)))
}

pub(super) async fn lift_ban(request: Request<'_>) -> Result<Response, ApiError> {
    let id = request.path_parameter()?;
    Ok(bans::lift(request.invocation, &id).await?.respond(|_| no_content()))
}

/// Reads a JSON body. An empty body counts as an empty object.
async fn parse_body<R: api::request::Request>(request: Request<'_>) -> Result<R, ApiError> {
    let body = read_body(request.body, api::IMPORT_BYTES_MAX, request.invocation.deadline).await?;
    let (parsed, fields) = Fields::from_optional_json(&body)?;
    fields.into_result().map(|()| parsed)
}

/// Returns a query parameter, or an empty text if it is absent.
fn text(query: &Query<'_>, name: &str) -> Result<String, ApiError> {
    Ok(query.text(name)?.unwrap_or_default().into_owned())
}

fn period_choice(query: &Query<'_>) -> Result<PeriodChoice, ApiError> {
    PeriodChoice::parse(&text(query, "per")?, query.number("ago")?.unwrap_or(0))
}

fn page_response(page: &impl Serialize, total: u64) -> Response {
    let mut response = json(StatusCode::OK, page);
    response.headers_mut().insert("x-gogate-total", HeaderValue::from(total));
    response
}
