//! Updates the cache with the service's response to a fetch.

use std::time::Duration;

use bytes::Bytes;
use gogate_http::head::{content, headers::prepare_response};
use http::{HeaderMap, Response, StatusCode, header, response};

use crate::{
    cache::{response::StoredResponse, store::Fetch},
    exchange::{
        actions::forward::{UpstreamExchange, UpstreamResponse},
        body::cache_fill::{Fill, FillReader},
    },
    upstream::LocalUpstream,
};

/// The body of a response that has been offered to the cache.
pub(super) enum FetchedBody {
    Filling(FillReader),
    NotStored(UpstreamExchange),
}

/// Renews `stale` with a 304 response, and returns the updated response.
pub(super) fn renew(
    fetch: Fetch,
    stale: &StoredResponse,
    not_modified: UpstreamResponse,
    upstream: &LocalUpstream,
) -> Response<Bytes> {
    let origin = origin(&not_modified.exchange, upstream);
    not_modified.exchange.pooled.give_back();
    let updated = stale.updated_by(end_to_end_headers(&not_modified.head));
    match fetch.storable_head(updated.status(), updated.headers(), origin) {
        Some(head) => fetch.store(head, updated.body().clone()),
        None => fetch.end_unshared(updated.status()),
    }
    updated
}

/// Begins to store a response, if that is allowed and its body fits.
pub(super) fn offer(
    mut fetch: Box<Fetch>,
    status: StatusCode,
    headers: &HeaderMap,
    exchange: UpstreamExchange,
    upstream: &LocalUpstream,
    idle_timeout: Duration,
) -> FetchedBody {
    let head = fetch.storable_head(status, headers, origin(&exchange, upstream));
    let is_shared = head.is_some();
    if let Some(head) = head
        && let Some(buffer) = fetch.body_buffer(exchange.pooled.data_left())
    {
        return FetchedBody::Filling(Fill { fetch, head, exchange, idle_timeout }.start(buffer));
    }
    if is_unrelated_to_resource(status) {
        fetch.stop_sharing();
    } else if is_shared {
        fetch.discard();
    } else {
        fetch.end_unshared(status);
    }
    FetchedBody::NotStored(exchange)
}

/// Returns whether a status results from the service's condition or from one client's request. Such a response
/// does not remove a stale response, which other clients may still need.
fn is_unrelated_to_resource(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status.as_u16(), 304 | 400 | 408 | 429 | 431)
}

/// Returns the status and the end-to-end headers of a response. A 206 that contains all content is converted to a 200.
pub(super) fn as_complete_response(
    head: &response::Parts,
    exchange: &UpstreamExchange,
) -> (StatusCode, HeaderMap) {
    let mut headers = end_to_end_headers(head);
    if head.status == StatusCode::PARTIAL_CONTENT
        && let Some((range, length)) = content::content_range(&headers)
        && range == (0..length)
        && exchange.pooled.data_left() == Some(length)
    {
        headers.remove(header::CONTENT_RANGE);
        return (StatusCode::OK, headers);
    }
    (head.status, headers)
}

fn origin(exchange: &UpstreamExchange, upstream: &LocalUpstream) -> Option<u64> {
    upstream.plan.origin_of(&exchange.selected.pool().target)
}

fn end_to_end_headers(head: &response::Parts) -> HeaderMap {
    let mut headers = head.headers.clone();
    prepare_response(&mut headers, head.version);
    headers
}
