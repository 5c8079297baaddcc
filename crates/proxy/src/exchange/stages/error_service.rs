//! The stage that replaces an error response with the page of an `error_service` policy.

use std::time::{Duration, Instant};

use gogate_http::{
    head::{cache_control::overrides_cache_control, headers::X_REQUEST_ID, loops},
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};

use crate::{
    exchange::{
        actions::forward::{ForwardOptions, forward},
        record::provenance::Responder,
        reply::{self, BodyOrigin, Reply, ReplyBody},
        stage::{Next, Stage},
        state::Exchange,
    },
    policy::ErrorServicePolicy,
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

/// The headers that select the format and language of a page, and the request id. They include no credentials.
static PAGE_REQUEST_HEADERS: [HeaderName; 4] =
    [header::HOST, header::ACCEPT, header::ACCEPT_LANGUAGE, X_REQUEST_ID];

/// The headers from which the error page servers of ingress-nginx read the status and the media type.
const X_CODE: HeaderName = HeaderName::from_static("x-code");
const X_FORMAT: HeaderName = HeaderName::from_static("x-format");

pub(in crate::exchange) struct ErrorService<'a>(&'a ErrorServicePolicy);

impl<'a> Stage<'a> for ErrorService<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.policies?.error_service().filter(|_| !exchange.context.is_grpc).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let values = PAGE_REQUEST_HEADERS.each_ref().map(|name| exchange.parts.headers.get(name).cloned());
        let result = next.run(exchange).await;
        let status = reply::status_of(&result);
        // The gateway's own 4xx errors concern a broken or cancelled request, after which it may close the connection.
        if !status.is_server_error() && (result.is_err() || !status.is_client_error()) {
            return result;
        }
        if result.as_ref().is_ok_and(|reply| reply.head.extensions.get::<reply::PolicyResponse>().is_some()) {
            return result;
        }
        // Each hop of a loop would otherwise begin another loop for its page.
        if status == StatusCode::LOOP_DETECTED && exchange.request.hops > 0 {
            return result;
        }
        let headers =
            PAGE_REQUEST_HEADERS.iter().zip(values).filter_map(|(name, value)| Some((name.clone(), value?)));
        let Some(mut page) = Box::pin(self.fetch_page(status, &result, headers.collect(), exchange)).await
        else {
            return result;
        };
        page.head.status = status;
        let original = result.as_ref().ok().filter(|reply| reply.body.origin() != BodyOrigin::Generated);
        preserve_headers(original.map(|reply| &reply.head.headers), &mut page.head.headers);
        match &result {
            Ok(_) => exchange.context.record.set_responder(Responder::Gateway),
            Err(error) => exchange.context.count_failure(exchange.client, error, exchange.parts),
        }
        Ok(page)
    }
}

impl ErrorService<'_> {
    /// Returns `None` if the policy does not replace this status, or if the service does not deliver the page.
    async fn fetch_page(
        &self,
        status: StatusCode,
        failure: &Result<Reply, ProxyError>,
        mut headers: HeaderMap,
        exchange: &Exchange<'_>,
    ) -> Option<Reply> {
        let (client, target) = (exchange.client, self.0.target(status)?);
        // The service that has the pages could lead back to this route too.
        loops::restore_hops(&mut headers, exchange.request.hops);
        headers.insert(X_CODE, status.as_u16().into());
        if let Some(accept) = headers.get(header::ACCEPT).cloned() {
            headers.insert(X_FORMAT, accept);
        }
        let upstream = &exchange.view.upstreams[self.0.upstream];
        let method = if exchange.parts.method == Method::HEAD { Method::HEAD } else { Method::GET };
        let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
        let mut outgoing =
            OutgoingRequest::new(method, &target, &headers, None, RequestBody::None, scratch, transport);
        // The failed request still occupies its endpoint, which has finished the work. The page can use that capacity.
        let has_limit = upstream.plan.service.pool.max_requests.is_some();
        let is_usable = |address: &&str| has_limit && upstream.plan.index_of_address(address).is_some();
        let occupied = exchange.responding_address().filter(is_usable).map(|address| [Box::from(address)]);
        match failure {
            // A slow service for pages must not keep the failed request's endpoint occupied.
            Ok(Reply { body: ReplyBody::Endpoint(body), .. }) if occupied.is_none() => {
                drop(body.exchange.selected.take_over());
            }
            Err(ProxyError::QueueFull | ProxyError::QueueTimeout)
                if exchange.upstream.is_some_and(|own| own.plan.name == upstream.plan.name) =>
            {
                return None;
            }
            _ => {}
        }
        let options = ForwardOptions {
            queue_until: Some(Instant::now() + PAGE_TIMEOUT),
            picked: occupied.as_ref().map(|addresses| &addresses[..]),
            is_exempt_from_limit: occupied.is_some(),
            ..ForwardOptions::for_subrequest(upstream, PAGE_TIMEOUT, None)
        };
        let page = forward(client, upstream, &mut outgoing, &options, &exchange.context.record).await.ok()?;
        page.exchange.selected.count(page.head.status);
        (page.head.status == StatusCode::OK || page.head.status == status)
            .then(|| Reply::from_subrequest(page, TimeLimit::from(options.idle)))
    }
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
