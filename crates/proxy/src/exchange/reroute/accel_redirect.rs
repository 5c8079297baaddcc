//! Interprets `X-Accel-Redirect`, with which a service lets an internal route send the response, usually a protected download.

use std::time::Duration;

use gogate_http::worker::{error::ProxyError, warnings::WarningLimiter};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header, request::Parts, response};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use super::resource_protection::may_enter_internal_route;
use crate::{
    exchange::{
        lookup::find_route::{RouteMatch, Target, request_host},
        reply::{Reply, ReplyBody},
    },
    routing::{action::CompiledRoute, compiled_document::Routing, listener_routes::ListenerRoutes},
};

const X_ACCEL_REDIRECT: HeaderName = HeaderName::from_static("x-accel-redirect");

/// The service's headers that describe the download, and replace those of the internal route.
static CONTENT_HEADERS: [HeaderName; 4] =
    [header::CONTENT_TYPE, header::CONTENT_DISPOSITION, header::CACHE_CONTROL, header::EXPIRES];

/// The request headers that belong to the body or the upgrade, neither of which the internal route receives.
static DROPPED_REQUEST_HEADERS: [HeaderName; 5] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::TRANSFER_ENCODING,
    header::EXPECT,
    header::UPGRADE,
];

/// Applications often write file names without encoding them.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'`');

const WARNING_INTERVAL: Duration = Duration::from_secs(10);
static WARNINGS: WarningLimiter = WarningLimiter::new();

/// The headers of a response that has requested a redirect.
pub(in crate::exchange) struct AccelRedirect(HeaderMap);

impl AccelRedirect {
    pub(in crate::exchange) fn is_requested(route: &CompiledRoute, reply: &Reply) -> bool {
        route.matches.redirects.as_ref().is_some_and(|own| own.follows_accel_redirect)
            && reply.head.headers.contains_key(X_ACCEL_REDIRECT)
    }

    /// Discards the body of the service's reply.
    pub(in crate::exchange) fn new(Reply { head, body, .. }: Reply) -> Self {
        if let ReplyBody::Endpoint(endpoint) = body {
            endpoint.exchange.pooled.give_back();
        }
        Self(head.headers)
    }

    /// Turns the client's `request` into one without a body, and returns the internal route that the service of `origin` has named.
    pub(in crate::exchange) fn find_route(
        &self,
        origin: &CompiledRoute,
        request: &mut Parts,
        routing: &Routing,
        routes: &ListenerRoutes,
    ) -> Result<RouteMatch, ProxyError> {
        if request.method != Method::HEAD {
            request.method = Method::GET;
        }
        for name in &DROPPED_REQUEST_HEADERS {
            request.headers.remove(name);
        }
        let fail = |cause| {
            if WARNINGS.admit(WARNING_INTERVAL) {
                tracing::warn!(route = &*origin.name, path = ?self.0[X_ACCEL_REDIRECT], cause, "cannot follow an internal redirect");
            }
            ProxyError::InternalRedirect(cause)
        };
        let (host, mut redirected) = (request_host(request), request.clone());
        redirected.uri =
            self.target().ok_or_else(|| fail("X-Accel-Redirect must be an absolute path without `..`"))?;
        let part = origin.matches.redirects.as_ref().map_or("", |own| &own.part);
        let found =
            Target::from_request(&redirected, host.as_ref()).and_then(|target| target.route(routing, routes));
        found
            .ok()
            .filter(|found| may_enter_internal_route(part, &routing.routes[found.index]))
            .ok_or_else(|| fail("X-Accel-Redirect names no route with `internal: true` in the same part"))
    }

    /// Refuses `..`, because the service may have built the path from a client's input, below the directory of that client.
    fn target(&self) -> Option<Uri> {
        let text = percent_encode(self.0.get(X_ACCEL_REDIRECT)?.as_bytes(), ESCAPED).to_string();
        // Applications also encode a whole relative path, including its slashes.
        let (path, query) = text.split_at(text.find('?').unwrap_or(text.len()));
        let text = path.replace("%2F", "/").replace("%2f", "/") + query;
        let target: Uri = text.parse().ok().filter(|_| text.starts_with('/'))?;
        let has_parent =
            percent_decode_str(target.path()).decode_utf8_lossy().split('/').any(|segment| segment == "..");
        (!has_parent).then_some(target)
    }

    pub(in crate::exchange) fn copy_headers_to(&self, response: &mut response::Parts) {
        let has_content = response.status.is_success() || response.status == StatusCode::NOT_MODIFIED;
        let replaces = |name: &HeaderName| has_content && CONTENT_HEADERS.contains(name);
        for name in self.0.keys().filter(|name| replaces(name)) {
            response.headers.remove(name);
        }
        for (name, value) in self.0.iter().filter(|(name, _)| replaces(name) || *name == header::SET_COOKIE) {
            response.headers.append(name, value.clone());
        }
    }
}
