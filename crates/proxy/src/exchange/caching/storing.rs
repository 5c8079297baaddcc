//! Updates the cache with the service's response to a fetch.

use std::time::Duration;

use bytes::Bytes;
use gogate_http::head::headers::prepare_response;
use http::{HeaderMap, Response, StatusCode, response};

use super::fill::{Fill, FillReader};
use crate::{
    cache::{response::StoredResponse, store::Fetch},
    exchange::forward::{UpstreamExchange, UpstreamResponse},
};

/// The body of a response that has been offered to the cache.
pub(super) enum FetchedBody {
    Filling(FillReader),
    NotStored(UpstreamExchange),
}

/// Renews `stale` with a 304 response, and returns the updated response.
pub(super) fn renew(fetch: Fetch, stale: &StoredResponse, not_modified: UpstreamResponse) -> Response<Bytes> {
    not_modified.exchange.pooled.give_back();
    let updated = stale.updated_by(end_to_end_headers(&not_modified.head));
    match fetch.storable_head(updated.status(), updated.headers()) {
        Some(head) => fetch.store(head, updated.body().clone()),
        None => fetch.discard(),
    }
    updated
}

/// Begins to store a response, if that is allowed and its body fits.
pub(super) fn offer(
    mut fetch: Box<Fetch>,
    head: &response::Parts,
    exchange: UpstreamExchange,
    idle_timeout: Duration,
) -> FetchedBody {
    if let Some(head) = fetch.storable_head(head.status, &end_to_end_headers(head))
        && let Some(buffer) = fetch.body_buffer(exchange.pooled.data_left())
    {
        return FetchedBody::Filling(Fill { fetch, head, exchange, idle_timeout }.start(buffer));
    }
    if is_unrelated_to_resource(head.status) {
        fetch.stop_sharing();
    } else {
        fetch.discard();
    }
    FetchedBody::NotStored(exchange)
}

/// Returns whether a status results from the service's condition or from one client's request. Such a response
/// does not remove a stale response, which other clients may still need.
fn is_unrelated_to_resource(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status.as_u16(), 304 | 400 | 408 | 429 | 431)
}

pub(super) fn end_to_end_headers(head: &response::Parts) -> HeaderMap {
    let mut headers = head.headers.clone();
    prepare_response(&mut headers, head.version);
    headers
}
