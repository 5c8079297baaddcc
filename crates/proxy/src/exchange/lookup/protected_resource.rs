//! Serves the metadata of the routes that have `jwt.resource_metadata`. Its URLs need no route, and no policy applies to them.

use bytes::Bytes;
use gogate_config::document::ResourceMetadata;
use http::{HeaderName, HeaderValue, Method, Response, header, request::Parts};

use super::find_route::{Target, request_host};
use crate::{
    auth::jwt::resource_metadata::{described_path, render},
    routing::{
        route_match::{LookupResult, MatchRequest},
        table::RoutingTable,
    },
};

/// The metadata is public, and clients that run in a browser fetch it from another origin with headers of their own.
const RESPONSE_HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_TYPE, "application/json"),
    (header::CACHE_CONTROL, "no-cache"),
    (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
    (header::ACCESS_CONTROL_ALLOW_HEADERS, "*"),
];

/// Returns a `jwt` policy's OAuth metadata (RFC 9728) if the request is for its well-known URL.
/// Returns `None` for every other request, which is then routed as usual.
#[inline]
pub(in crate::exchange) fn find<'a>(
    table: &'a RoutingTable,
    listener: u64,
    parts: &Parts,
) -> Option<&'a ResourceMetadata> {
    if table.routing.has_resource_metadata { find_by_route(table, listener, parts) } else { None }
}

fn find_by_route<'a>(table: &'a RoutingTable, listener: u64, parts: &Parts) -> Option<&'a ResourceMetadata> {
    let path = described_path(parts.uri.path())
        .filter(|_| matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS))?;
    let (routes, host) = (table.routes(listener)?, request_host(parts));
    let target = Target::from_request(parts, host.as_ref()).ok()?;
    // The URL does not reveal the method of the refused request, and a route may accept only some methods.
    [Method::POST, Method::GET, Method::PUT, Method::PATCH, Method::DELETE].iter().find_map(|method| {
        let request =
            MatchRequest { path: if path.is_empty() { "/" } else { path }, ..target.route_query(method) };
        match routes.index.find(&request) {
            LookupResult::Route(index) => routes.policies(index)?.resource_metadata(),
            LookupResult::OtherMethods(_) | LookupResult::Nothing => None,
        }
    })
}

/// Builds the response to a request whose forwarding headers have been set.
#[cold]
pub(in crate::exchange) fn respond(metadata: &ResourceMetadata, parts: &Parts) -> Response<Bytes> {
    let body = render(metadata, &parts.headers, described_path(parts.uri.path()).unwrap_or_default());
    let length = HeaderValue::from(body.len());
    let mut response = Response::new(Bytes::from(body));
    response
        .headers_mut()
        .extend(RESPONSE_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response.headers_mut().insert(header::CONTENT_LENGTH, length);
    response
}
