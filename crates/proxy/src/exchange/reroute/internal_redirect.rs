//! Passes a request on to another route, without the client noticing.
//!
//! That happens if another route protects the file that would be served (`resource_protection`), if a service names an internal
//! route (`accel_redirect`), or if the route has `follow_redirect`. The new route starts again with the head that the client has sent,
//! and applies all of its own policies.

use std::{mem, rc::Rc};

use bytes::Bytes;
use gogate_http::worker::error::ProxyError;
use http::{HeaderMap, request::Parts};

use super::{accel_redirect::AccelRedirect, resource_protection::ResourceProtection};
use crate::{
    exchange::{
        body::reader::BodyReader,
        client::Client,
        context::RequestContext,
        input::reader::ClientBody,
        lookup::{find_route::request_host, login},
        reply::Reply,
        routed::RoutedRequest,
        stage::Next,
        state::Exchange,
    },
    extension::encoding,
    policy::ResponsePolicies,
    routing::{listener_routes::ListenerRoutes, view::View},
    upstream::body::RequestBody,
};

/// Maximum number of internal redirects of one request.
const REDIRECTS_MAX: usize = 5;

const TOO_MANY_REDIRECTS: ProxyError =
    ProxyError::InternalRedirect("the request has caused too many internal redirects");

/// Maximum size of a streamed body that is buffered for the next route.
const BUFFERED_BODY_BYTES_MAX: u64 = 32 << 20;

/// A request body that an extension of an earlier route has read, and may have changed or decompressed.
struct BufferedBody {
    bytes: Bytes,
    /// The encoding and the digests of `bytes`, which replace those that the client has sent.
    headers: HeaderMap,
}

impl BufferedBody {
    /// Returns `None` if the route has not begun to read the body. A body that a processor is still streaming is read
    /// to its end, because the extensions of the next route may need all of it.
    async fn take_from(exchange: &mut Exchange<'_>) -> Result<Option<Self>, ProxyError> {
        let bytes = match mem::replace(&mut exchange.body, RequestBody::None) {
            RequestBody::None => return Ok(None),
            RequestBody::Whole(bytes) => bytes,
            body @ RequestBody::StreamingBody(_) => {
                let (upload, until) = (exchange.upload.clone(), exchange.request.until);
                let mut reader = BodyReader::new(body, upload, &exchange.client.deadline, until);
                reader.read_to_end(BUFFERED_BODY_BYTES_MAX).await?
            }
        };
        let lines = exchange.parts.headers.iter().filter(|(name, _)| encoding::describes_encoded_bytes(name));
        let headers = lines.map(|(name, value)| (name.clone(), value.clone())).collect();
        Ok(Some(Self { bytes, headers }))
    }

    /// Makes this the body of the next route's request. Fails if it exceeds the limit of that route.
    fn pass_to(self, exchange: &mut Exchange<'_>) -> Result<(), ProxyError> {
        if exchange.request.body_bytes_max.is_some_and(|bytes_max| self.bytes.len() as u64 > bytes_max) {
            return Err(ProxyError::BodyTooLarge);
        }
        encoding::mark_decoded(&mut exchange.parts.headers);
        exchange.parts.headers.extend(self.headers);
        exchange.replace_body(self.bytes);
        Ok(())
    }
}

/// Returns whether the request needs [`run`], which copies its head.
#[inline]
pub(in crate::exchange) fn may_happen(request: &RoutedRequest<'_>, client: &Client, view: &View) -> bool {
    // A script's name can be percent-encoded, so the path cannot rule out a request for a fixed script.
    let may_name_file = || {
        request.route.files().is_some()
            || request
                .route
                .action
                .sends_to_any(|service| service.transport.fastcgi.is_some(), &view.table.upstreams)
    };
    request.route.matches.redirects.is_some()
        || (view.table.routes(client.listener.id).is_some_and(ListenerRoutes::has_protected_routes)
            && may_name_file())
}

/// Runs the `stages` for the route of `request`, and then for each route to which the request is redirected.
pub(in crate::exchange) async fn run<'a>(
    client: &Rc<Client>,
    view: &'a View,
    parts: &mut Parts,
    mut request: RoutedRequest<'a>,
    mut body: Option<ClientBody>,
    context: &mut RequestContext,
    stages: fn() -> Next,
) -> Result<Reply, ProxyError> {
    let routes = view
        .table
        .routes(client.listener.id)
        .filter(|_| !request.route.matches.is_internal())
        .ok_or(ProxyError::NoRoute)?;
    let mut protection = ResourceProtection::new(view, routes, parts.clone());
    let (mut accel, mut buffered_body) = (None::<AccelRedirect>, None::<BufferedBody>);
    for _ in 0..=REDIRECTS_MAX {
        protection.enter(&request);
        if !protection.allows_cache() {
            // A request without these headers bypasses the cache.
            request.presented_headers = None;
        }
        let (route, identity, earlier_policies) =
            (request.route, client.identity.get(), context.policies.take());
        login::prepare_request_headers(&mut request, client, view, parts, context)?;
        let mut exchange = Exchange::new(client, view, parts, request, body.take(), context);
        exchange.protection = Some(&protection);
        if let Some(earlier) = earlier_policies {
            // A ban must also end a download whose own route has no authentication.
            client.identity.set(identity);
            exchange.context.policies =
                Some(ResponsePolicies::continue_after_redirect(*earlier, exchange.context.policies.take()));
        }
        if let Some(buffered) = buffered_body.take() {
            buffered.pass_to(&mut exchange)?;
        }
        let page = protection.find_page_of_fixed_script()?;
        let result =
            if page.is_some() { Err(ProxyError::NoRoute) } else { stages().run(&mut exchange).await };
        let found = if let Some(found) = page.or_else(|| protection.take_redirect()) {
            body = exchange.unread_body.take();
            buffered_body = BufferedBody::take_from(&mut exchange).await?;
            found
        } else {
            let mut reply = result?;
            if exchange.upstream.is_none() || !AccelRedirect::is_requested(route, &reply) {
                accel.inspect(|accel| accel.copy_headers_to(&mut reply.head));
                return Ok(reply);
            }
            drop(exchange);
            accel.insert(AccelRedirect::new(reply)).find_route(
                route,
                &mut protection.head,
                &view.table.routing,
                routes,
            )?
        };
        parts.clone_from(&protection.head);
        context.share_edits = None;
        request = RoutedRequest::new(
            (routes, found),
            request_host(parts),
            client,
            view,
            parts,
            body.as_ref(),
            context,
        )?;
    }
    Err(TOO_MANY_REDIRECTS)
}
