//! The request pipeline: the checks before routing, the stages, and the route's action.

use std::{future::poll_fn, pin::pin, rc::Rc, task::Poll};

use gogate_http::{framing::local_body::LocalBody, head::headers, worker::error::ProxyError};
use http::request::Parts;

use super::{
    actions::{self, upgrade},
    admission::{bans, memory},
    client::Client,
    context::RequestContext,
    input::reader::ClientBody,
    lookup::{automatic_https, find_route, login, protected_resource},
    reply::Reply,
    reroute::internal_redirect,
    response::ClientResponse,
    routed::RoutedRequest,
    stage::{Next, Stage, StageFuture},
    stages::{
        affinity::Affinity,
        authentication::Authentication,
        buffer::Buffer,
        cache::{Cache, Invalidation},
        compression::Compression,
        error_service::ErrorService,
        ext_proc::ExternalProcessing,
        file_or_service::FileOrService,
        mirrors::Mirrors,
        models::{ModelAdmission, ModelTargets},
        policies::{PoliciesAfterAuthentication, PoliciesBeforeAuthentication, RemoteRateLimits},
        script_links::ScriptLinks,
        traffic_split::TrafficSplit,
    },
    state::Exchange,
};
use crate::{auth::recovery, routing::view::View};

/// Generates the functions that run a list of stages. Only a stage that selects the request allocates a future.
macro_rules! stages {
    ($($stage:ident,)*) => {
        fn has_stages(exchange: &Exchange<'_>) -> bool {
            $($stage::select(exchange).is_some())||*
        }

        /// Starts the first stage from position `first` on that selects the request, or else the route's action.
        fn start<'a>(first: usize, exchange: &'a mut Exchange<'_>) -> StageFuture<'a> {
            let mut position = 0;
            $(
                position += 1;
                if position > first && let Some(stage) = $stage::select(exchange) {
                    return Box::pin(stage.run(exchange, Next { position, start }));
                }
            )*
            Box::pin(actions::perform(exchange))
        }
    };
}

// A request passes the stages from top to bottom, and its reply passes them from bottom to top.
stages! {
    Compression,
    PoliciesBeforeAuthentication,
    RemoteRateLimits,
    Authentication,
    PoliciesAfterAuthentication,
    // From here on, the request is admitted. An error page may replace the errors of the stages below.
    ErrorService,
    TrafficSplit,
    FileOrService,
    ScriptLinks,
    // From here on, the service is known. The sticky cookie is personal, so it is added after the cache has stored a reply.
    Affinity,
    // The cache stores the service's own response, so that processors also see each hit.
    ExternalProcessing,
    Invalidation,
    Cache,
    // A route with `models` knows its service only here, because a processor may change the model in the body.
    ModelAdmission,
    // From here on, the request really goes to the service.
    Mirrors,
    Buffer,
    // The action runs once for each target, which has its own key.
    ModelTargets,
}

/// Handles one request. Errors and panics are turned into responses.
pub(crate) async fn respond(
    client: &Rc<Client>,
    parts: &mut Parts,
    body: Option<ClientBody>,
) -> ClientResponse {
    let view = client.server.view();
    headers::remove_untrusted_forwarding_headers(
        &mut parts.headers,
        client.address,
        &view.table.routing.trusted_proxies,
    );
    let mut context = RequestContext::new(client, &view, parts);
    let opens_websocket = upgrade::is_extended_connect(parts);
    let mut reply = {
        let mut pipeline = pin!(run_request_pipeline(client, &view, parts, body, &mut context));
        poll_fn(|cx| match recovery::catch_panic(|| pipeline.as_mut().poll(cx)) {
            Some(Poll::Pending) if client.is_newly_banned() => Poll::Ready(Err(ProxyError::Banned)),
            Some(polled) => polled,
            None => Poll::Ready(Err(ProxyError::Panicked)),
        })
        .await
    };
    if opens_websocket && reply.as_ref().is_ok_and(|reply| reply.head.status.is_success()) {
        // A WebSocket request over HTTP/2 got an ordinary 2xx response instead of an upgrade. Return an
        // error, because the client would treat any 2xx as an open WebSocket (RFC 8441, section 5).
        reply = Err(ProxyError::UpstreamMalformed);
    }
    if reply.as_ref().is_ok_and(|reply| memory::refuses_download(parts, reply)) {
        reply = Err(ProxyError::OutOfMemory);
    }
    context.respond(client, reply, parts)
}

/// Frees the head of a request that [`respond`] has answered, so that a slow download does not retain a large head.
#[cold]
pub(crate) fn free_request_head(parts: &mut Parts) {
    (parts.uri, parts.headers) = Default::default();
}

async fn run_request_pipeline(
    client: &Rc<Client>,
    view: &View,
    parts: &mut Parts,
    body: Option<ClientBody>,
    context: &mut RequestContext,
) -> Result<Reply, ProxyError> {
    check_client(client, view, parts, context)?;
    // Some URLs belong to the gateway itself, and have no route.
    if let Some(response) = automatic_https::challenge_or_redirect(&view.table, client.listener.id, parts) {
        return Ok(Reply::generated(response.map(LocalBody::Full)));
    }
    if let Some(endpoint) = login::find_endpoint(client, view, parts) {
        return login::serve_endpoint(endpoint, client, view, parts, context).await;
    }
    if let Some(metadata) = protected_resource::find(&view.table, client.listener.id, parts) {
        context.set_forwarding_headers(client, view, parts);
        return Ok(Reply::generated(protected_resource::respond(metadata, parts).map(LocalBody::Full)));
    }
    let mut request = RoutedRequest::from_route_lookup(client, view, parts, body.as_ref(), context)?;
    if memory::refuses_route(request.route, view) {
        return Err(ProxyError::OutOfMemory);
    }
    if internal_redirect::may_happen(&request, client, view) {
        let stages = || Next { position: 0, start };
        return Box::pin(internal_redirect::run(client, view, parts, request, body, context, stages)).await;
    }
    login::prepare_request_headers(&mut request, client, view, parts, context)?;
    let exchange = &mut Exchange::new(client, view, parts, request, body, context);
    if has_stages(exchange) { start(0, exchange).await } else { actions::perform(exchange).await }
}

/// Refuses a request that no route may receive.
fn check_client(
    client: &Client,
    view: &View,
    parts: &Parts,
    context: &mut RequestContext,
) -> Result<(), ProxyError> {
    if memory::refuses_request(parts) {
        return Err(ProxyError::OutOfMemory);
    }
    if bans::is_address_banned(client, view, parts, &mut context.record) {
        return Err(ProxyError::Banned);
    }
    if view.table.routing.checks_handshakes
        && let Some(tls) = &client.peer.tls
        && let Some(listener) = view.table.listener(client.listener.id)
    {
        find_route::check_handshake(listener, tls, parts)?;
    }
    Ok(())
}
