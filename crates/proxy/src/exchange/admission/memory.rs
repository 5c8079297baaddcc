//! Decides which requests a node refuses first when its memory runs short.

use std::rc::Rc;

use gogate_http::{
    head::grpc,
    memory::{
        Kind, is_full_of_quiet_requests, memory_max,
        pressure::{self, Relief},
        worker_part,
    },
};
use http::{
    Method,
    header::{ACCEPT, CONTENT_LENGTH},
    request::Parts,
};

use crate::{
    exchange::{
        actions::upgrade,
        reply::{Reply, ReplyBody},
    },
    routing::{action::CompiledRoute, view::View},
};

/// A route is crowded if it has an open request for each this many bytes of the node's limit, which means 256 requests in 128 MiB.
const MEMORY_PER_CROWDING_REQUEST: usize = 512 << 10;
/// The worker and its views of the document also refer to a route's counters.
const IDLE_ROUTE_REFERENCES_MAX: usize = 8;
/// A response of more than this size is a download, which a slow client keeps open for long.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// Returns whether a request must be refused before it is routed.
#[inline]
pub(in crate::exchange) fn refuses_request(parts: &Parts) -> bool {
    Relief::Degrade.is_needed() && (pressure::refuses_everything() || opens_long_lived_stream(parts))
}

/// Returns whether the requests for `route` must be refused.
#[inline]
pub(in crate::exchange) fn refuses_route(route: &CompiledRoute, view: &View) -> bool {
    is_full_of_quiet_requests() && is_crowded(route, view)
}

/// Returns whether a service's response must be discarded. Otherwise the node would soon reset other downloads to make room for it.
/// Downloads stop at a quarter of the bodies' share, because each one that has begun keeps growing until its socket is full.
#[inline]
pub(in crate::exchange) fn refuses_download(request: &Parts, reply: &Reply) -> bool {
    let length = || reply.head.headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse::<u64>().ok();
    Relief::Degrade.is_needed()
        && request.method == Method::GET
        && reply.head.status.is_success()
        && matches!(reply.body, ReplyBody::Endpoint(_))
        && length() > Some(PAGE_BYTES_MAX)
        && Kind::Bodies.reserved_bytes() > pressure::share_of(Kind::Bodies) / 4
}

/// Returns whether the request opens a WebSocket, an event stream or a gRPC stream. The node never closes a quiet stream to free
/// memory, so it must refuse new streams earlier than other requests. Otherwise streams could take all of its memory.
fn opens_long_lived_stream(parts: &Parts) -> bool {
    upgrade::requested_upgrade(parts).is_some()
        || parts.headers.get(ACCEPT).is_some_and(|accepted| accepted == "text/event-stream")
        || is_probably_grpc_stream(parts)
}

/// A gRPC request does not say whether it opens a stream. Calls without a deadline count as streams only while open requests take
/// much of the memory, so that slow downloads do not cause the refusal of unary calls.
fn is_probably_grpc_stream(parts: &Parts) -> bool {
    grpc::is_grpc_request(parts)
        && grpc::parse_timeout(&parts.headers).is_none()
        && Kind::Requests.reserved_bytes() > pressure::share_of(Kind::Requests)
}

/// Returns whether a route has so many open requests that it must leave the last memory to other routes. No header
/// identifies a long poll, but each open request holds a reference to its worker's counters for the route.
#[cold]
fn is_crowded(route: &CompiledRoute, view: &View) -> bool {
    let references = route.all_counted.iter().map(|index| Rc::strong_count(&view.metrics[*index]));
    let open: usize = references.map(|count| count.saturating_sub(IDLE_ROUTE_REFERENCES_MAX)).sum();
    open > worker_part(memory_max() / MEMORY_PER_CROWDING_REQUEST)
}
