//! `/v1/cache/purge`: removes cached responses on all nodes.

use gogate_api as api;
use gogate_config::Problem;
use gogate_control::cache_purges::purge_all_nodes;
use gogate_proxy::Purge;

use crate::{
    call::{audit::AuditSubject, body::Fields, invocation::Invocation, query::time_left},
    error::ApiError,
    response::{Response, with_unreached_header},
};

/// Maximum size of a request body, which leaves space for the longest cached URL with JSON escapes.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 10;

/// `POST /v1/cache/purge`. `encode` builds the response of the caller's protocol.
pub(crate) async fn purge(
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
