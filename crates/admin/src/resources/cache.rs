//! `/v1/cache/purge`: removes cached responses on all nodes.

use gogate_api::{self as api, FromProto, IntoProto, internal as operations};
use gogate_config::{Problem, tokens::Role::Write};
use gogate_control::cache_purges::purge_all_nodes;
use gogate_proxy::Purge;
use http::StatusCode;

use crate::{
    call::{
        Call, GrpcRequest, Request, UNREACHED_HEADERS,
        audit::AuditSubject,
        body::{Fields, read_body},
        grpc::unary_reply,
        invocation::Invocation,
        json_request_body, json_success,
        query::{TIMEOUT_PARAMETER, time_left},
    },
    error::ApiError,
    response::{Response, json, with_unreached_header},
};

/// Maximum size of a request body, which leaves space for the longest cached URL with JSON escapes.
const BODY_BYTES_MAX: usize = 16 << 10;

pub(super) const CALLS: &[Call] =
    &[Call::new(operations::cache::PURGE, Some(Write), |call| Box::pin(http_purge(call)))
        .named("traffic", "purgeCache", "Remove cached responses on all nodes")
        .with_description("A purge covers all variants, both schemes, and responses that are being fetched.")
        .with_parameters(&[TIMEOUT_PARAMETER])
        .with_body(json_request_body::<api::CachePurge>())
        .with_responses(&[
            json_success(200, "Every live node has removed the responses.").with_headers(UNREACHED_HEADERS)
        ])
        .with_error_statuses(&[409, 422, 504])
        .grpc(&["Cache/Purge"], |call| Box::pin(grpc_purge(call)))];

async fn http_purge(request: Request<'_>) -> Result<Response, ApiError> {
    let body = read_body(request.body, BODY_BYTES_MAX, request.invocation.deadline).await?;
    let (selection, fields) = Fields::from_json(&body)?;
    purge(request.invocation, selection, fields, |result| json(StatusCode::OK, &result)).await
}

async fn grpc_purge(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let selection = api::CachePurge::from_proto(request.decode_message()?);
    purge(request.into_invocation(), selection, Fields::default(), |result| unary_reply(&result.into_proto()))
        .await
}

/// `POST /v1/cache/purge`. `encode` builds the response of the caller's protocol.
async fn purge(
    call: Invocation<'_>,
    request: api::CachePurge,
    fields: Fields,
    encode: fn(api::CachePurgeResult) -> Response,
) -> Result<Response, ApiError> {
    // URLs and tags do not belong to a part, so a team's token could purge the responses of other teams.
    call.caller.check_may_change_part(None)?;
    fields.into_result()?;
    let (purge, subject) = parse_purge(request)?;
    let unreached = purge_all_nodes(&call.context.cluster, &purge, time_left(call.deadline)).await?;
    let mut response = encode(api::CachePurgeResult { unreached: unreached.clone() });
    response.extensions_mut().insert(subject);
    Ok(with_unreached_header(response, &unreached))
}

fn parse_purge(request: api::CachePurge) -> Result<(Purge, AuditSubject), ApiError> {
    let invalid = |key: &str, problem: String| {
        ApiError::Invalid(vec![Problem { path: key.into(), ..Problem::general(problem, None) }])
    };
    let (key, purge, text) = match (request.url, request.prefix, request.tag, request.all == Some(true)) {
        (Some(url), None, None, false) => ("url", Purge::url(&url), url),
        (None, Some(prefix), None, false) => ("prefix", Purge::prefix(&prefix), prefix),
        (None, None, Some(tag), false) => ("tag", Purge::tag(&tag), tag),
        (None, None, None, true) => ("all", Ok(Purge::Everything), "responses".to_owned()),
        _ => {
            return Err(invalid("", "expected exactly one of `url`, `prefix`, `tag` and `all: true`".into()));
        }
    };
    Ok((purge.map_err(|problem| invalid(key, problem))?, AuditSubject(format!("{key} {text}"))))
}
