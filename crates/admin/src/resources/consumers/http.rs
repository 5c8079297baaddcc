//! The HTTP adapters of the calls for consumers, usage and bans.

use gogate_api as api;
use gogate_config::problem::shown;
use gogate_control::watch::Form;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;

use super::{
    accounts, bans, credits,
    export::{CsvLayout, ExportFormat, UsageExport},
    import::{ImportOptions, import},
    keys,
    snapshot::{ConsumerQuery, ConsumerSnapshot},
    usage::UsageQuery,
    usage_watch,
};
use crate::{
    call::{
        Request,
        body::{Fields, claim_for_parsing, read_body},
        query::Query,
    },
    error::ApiError,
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
    let options = ImportOptions {
        is_dry_run: request.query.flag("dry_run")?,
        keeps_metadata: request.query.flag("keep_metadata")?,
        skips_deleted: request.query.flag("skip_deleted")?,
    };
    let api::ConsumerImport { consumers } = parse_body(request).await?;
    Ok(import(call, consumers, options).await?.respond(|summary| json(StatusCode::OK, &summary)))
}

pub(super) async fn delete_consumer(request: Request<'_>) -> Result<Response, ApiError> {
    let name = request.path_parameter()?;
    Ok(accounts::delete(request.invocation, &name, request.query.flag("erase")?)
        .await?
        .respond(|_| no_content()))
}

pub(super) async fn create_key(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name) = (request.invocation, request.path_parameter()?);
    let key = parse_body(request).await?;
    let mut response =
        keys::create_key(call, &name, key).await?.respond(|key| json(StatusCode::CREATED, &key));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

pub(super) async fn revoke_key(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, id) = (request.path_parameter()?, last_segment(&request));
    Ok(keys::revoke_key(request.invocation, &name, id).await?.respond(|()| no_content()))
}

pub(super) async fn update_key(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name, id) = (request.invocation, request.path_parameter()?, last_segment(&request));
    let settings = parse_body(request).await?;
    Ok(keys::update_key(call, &name, id, settings).await?.respond(|key| json(StatusCode::OK, &key)))
}

pub(super) async fn credit_usage(request: Request<'_>) -> Result<Response, ApiError> {
    let (call, name, id) = (request.invocation, request.path_parameter()?, last_segment(&request));
    let credit = parse_body(request).await?;
    Ok(credits::credit(call, &name, id, credit).await?.respond(|credit| json(StatusCode::OK, &credit)))
}

pub(super) async fn get_usage(request: Request<'_>) -> Result<Response, ApiError> {
    let query = usage_query(&request.query)?;
    let snapshot = ConsumerSnapshot::read(request.invocation).await?;
    Ok(json(StatusCode::OK, &snapshot.usage_by_name(&request.path_parameter()?, &query)?))
}

pub(super) async fn list_usage(request: Request<'_>) -> Result<Response, ApiError> {
    let query = &request.query;
    let accept = request.head.headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    let has_tokens = query.flag("tokens")?;
    let rows = (query.flag("by_plan")?, query.flag("by_model")?, query.flag("by_target")?);
    let csv = ExportFormat::Csv(match rows {
        (false, false, false) => CsvLayout::Consumers { has_tokens },
        (true, false, false) => CsvLayout::Plans { has_tokens },
        (false, true, false) => CsvLayout::Models,
        (false, false, true) => CsvLayout::Targets,
        _ => {
            return Err(ApiError::Malformed("give only one of `by_plan`, `by_model` and `by_target`".into()));
        }
    });
    let format = match text(query, "format")?.as_str() {
        "csv" => csv,
        "" if accept.is_some_and(|accept| accept.starts_with("text/csv")) => csv,
        "" | "json" => ExportFormat::Json,
        other => return Err(ApiError::Malformed(format!("`format` is json or csv, not `{}`", shown(other)))),
    };
    let (selection, after) = (usage_query(query)?, text(query, "after")?);
    let limit = query.number("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let snapshot = ConsumerSnapshot::read(request.invocation).await?;
    Ok(UsageExport { snapshot, query: selection, format, after, limit }.into_response())
}

pub(super) async fn watch_usage(request: Request<'_>) -> Result<Response, ApiError> {
    if request.is_head() {
        // Reject `HEAD`, because a watch stream never ends and so has no length to report.
        return Err(ApiError::Method { allow: "GET".into() });
    }
    if request.query.number("above")?.is_none() {
        return Err(ApiError::Malformed(
            "`above` is required: give a percentage of the quota, such as 80".into(),
        ));
    }
    usage_watch::watch(request.invocation, Form::Json, usage_query(&request.query)?).await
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
    let _memory = claim_for_parsing(&body).await?;
    let (parsed, fields) = Fields::from_optional_json(&body)?;
    fields.into_result().map(|()| parsed)
}

/// Returns a query parameter, or an empty text if it is absent.
fn text(query: &Query<'_>, name: &str) -> Result<String, ApiError> {
    Ok(query.text(name)?.unwrap_or_default().into_owned())
}

fn last_segment<'a>(request: &Request<'a>) -> &'a str {
    request.head.uri.path().rsplit('/').next().unwrap_or_default()
}

fn usage_query(query: &Query<'_>) -> Result<UsageQuery, ApiError> {
    let metadata =
        query.all("metadata").map(|name| Ok(name?.into_owned())).collect::<Result<_, ApiError>>()?;
    UsageQuery::parse(
        &text(query, "per")?,
        query.number("ago")?.unwrap_or(0),
        metadata,
        query.number("above")?,
    )
}

fn page_response(page: &impl Serialize, total: u64) -> Response {
    let mut response = json(StatusCode::OK, page);
    response.headers_mut().insert("x-gogate-total", HeaderValue::from(total));
    response
}
