//! Fetches the page of an `error_service` policy.

use std::time::{Duration, Instant};

use gogate_http::{
    head::cache_control::overrides_cache_control,
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderMap, HeaderName, header};

use crate::{
    exchange::{
        client::Client,
        context::RequestContext,
        forward::{ForwardOptions, UpstreamResponse, forward},
        response::{EndpointResponse, Outcome},
    },
    policy::ErrorPageRequest,
    routing::view::View,
    upstream::{body::RequestBody, outgoing::OutgoingRequest},
};

const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Headers that describe the failure or its caching, and therefore come from the original response.
static PRESERVED_HEADERS: [HeaderName; 9] = [
    header::AGE,
    header::ALLOW,
    header::CACHE_CONTROL,
    header::ETAG,
    header::EXPIRES,
    header::LAST_MODIFIED,
    header::RETRY_AFTER,
    header::SET_COOKIE,
    header::WWW_AUTHENTICATE,
];

/// Replaces an error response with the page for its status. The outcome stays unchanged if there is no page.
pub(super) async fn replace_error(
    page: Box<ErrorPageRequest>,
    mut outcome: Result<Outcome, ProxyError>,
    client: &Client,
    view: &View,
    context: &mut RequestContext,
    request: &http::request::Parts,
) -> Result<Outcome, ProxyError> {
    let status = outcome.as_ref().map_or_else(|error| error.report_info().status, Outcome::status);
    // The gateway's own 4xx errors concern a broken or cancelled request, after which it may close the connection.
    let is_replaceable = !context.is_grpc && (outcome.is_ok() || status.is_server_error());
    let Some(target) = page.target(status).filter(|_| is_replaceable) else { return outcome };
    let upstream = &view.upstreams[page.upstream];
    let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
    let mut outgoing = OutgoingRequest::new(
        page.method.clone(),
        &target,
        &page.headers,
        None,
        RequestBody::None,
        scratch,
        transport,
    );
    let options = ForwardOptions {
        hash: None,
        pinned: None,
        retries: None,
        response_timeout: PAGE_TIMEOUT,
        idle: upstream.plan.service.timeouts.idle,
        until: Some(Instant::now() + PAGE_TIMEOUT),
        grpc_deadline: None,
        is_grpc: false,
        upload: None,
    };
    let response = forward(client, upstream, &mut outgoing, &options, &context.record).await;
    let response = response.ok().filter(|page| page.head.status == 200 || page.head.status == status);
    let Some(UpstreamResponse { mut head, exchange }) = response else { return outcome };
    head.status = status;
    let original = outcome.as_mut().ok().filter(|outcome| {
        matches!(outcome, Outcome::Endpoint(_) | Outcome::Filling(..) | Outcome::Cached(_))
    });
    preserve_headers(original.map(|outcome| &*outcome.headers_mut()), &mut head.headers);
    if let Err(error) = &outcome {
        context.count_failure(client, error, request);
    }
    Ok(Outcome::Endpoint(EndpointResponse {
        head,
        exchange,
        limit: TimeLimit::from(options.idle),
        upload: None,
    }))
}

/// Gives the page the headers of the service's response that it replaces. Otherwise, a cache in front of the
/// gateway could reuse one user's error for other users.
fn preserve_headers(original: Option<&HeaderMap>, page: &mut HeaderMap) {
    let is_preserved = |name: &HeaderName| PRESERVED_HEADERS.contains(name) || overrides_cache_control(name);
    while let Some(name) = page.keys().find(|name| is_preserved(name)).cloned() {
        page.remove(name);
    }
    // The page keeps its own `Vary` too, because the response depends on the choices of both services.
    for (name, value) in original.into_iter().flatten() {
        if is_preserved(name) || name == header::VARY {
            page.append(name, value.clone());
        }
    }
}
