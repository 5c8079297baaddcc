//! The request pipeline, which is the same for every HTTP version.
//!
//! [`respond`] is the entry point, and [`run_request_pipeline`] lists the phases in order. A request uses one [`View`] of
//! the routing table throughout. Every failure is a [`ProxyError`], and every request is counted exactly
//! once.

pub(super) mod admission;
mod automatic_https;
pub(super) mod bans;
mod buffer;
mod caching;
pub(super) mod client;
pub(super) mod context;
pub(super) mod early_rejection;
mod error_page;
pub(super) mod explain;
pub(super) mod find_listener;
pub(super) mod find_route;
pub(super) mod forward;
pub(super) mod grpc_web;
pub(super) mod http3_request;
mod logged_headers;
mod login;
pub(super) mod mirror;
pub(super) mod private_connections;
pub(super) mod reader;
pub(super) mod record;
pub(super) mod response;
pub(super) mod response_body;
pub(super) mod routed;
pub(super) mod server;
pub(super) mod stream;
pub(super) mod stream_tunnel;
pub(super) mod trace;
pub(super) mod upgrade;
pub(super) mod upload;
pub(super) mod write_batching;

use std::{
    future::{Future, poll_fn},
    mem,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Instant,
};

use gogate_config::document::Balance;
use gogate_http::{
    framing::local_body::LocalBody,
    head::{
        grpc,
        headers::{self, ClientFields, is_https},
        protocol::Capabilities,
    },
    worker::{deadline::TimeLimit, error::ProxyError, memory},
};
use http::{HeaderMap, StatusCode, request::Parts};

use crate::{
    exchange::{
        admission::run_request_policies,
        caching::lookup::{CacheLookup, LookupResult},
        client::Client,
        context::RequestContext,
        forward::{ForwardOptions, UpstreamResponse, forward},
        grpc_web::GrpcWeb,
        mirror::MirroredRequest,
        reader::ClientBody,
        record::Target,
        response::{ClientResponse, EndpointResponse, Outcome},
        routed::RoutedRequest,
        upload::Upload,
    },
    files::request::FileRequest,
    policy::recovery,
    routing::{
        action::{
            Action,
            local::{ActionRequest, empty_response},
            split::Branch,
        },
        view::View,
    },
    upstream::{
        LocalUpstream,
        balance::hash_key,
        body::{RequestBody, StreamingBody},
        outgoing::OutgoingRequest,
        sticky,
    },
};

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
    let mut outcome = {
        let mut exchange = pin!(run_request_pipeline(client, &view, parts, body, &mut context));
        poll_fn(|cx| match recovery::catch_panic(|| exchange.as_mut().poll(cx)) {
            Some(Poll::Pending) if client.is_newly_banned() => Poll::Ready(Err(ProxyError::Banned)),
            Some(polled) => polled,
            None => Poll::Ready(Err(ProxyError::Panicked)),
        })
        .await
    };
    if opens_websocket && outcome.as_ref().is_ok_and(|outcome| outcome.status().is_success()) {
        // A WebSocket request over HTTP/2 got an ordinary 2xx response instead of an upgrade. Return an
        // error, because the client would treat any 2xx as an open WebSocket (RFC 8441, section 5).
        outcome = Err(ProxyError::UpstreamMalformed);
    }
    if let Some(page) = context.policies.as_mut().and_then(|policies| policies.take_error_page_request()) {
        let replaced = Box::pin(error_page::replace_error(page, outcome, client, &view, &mut context, parts));
        outcome = replaced.await;
    }
    context.respond(client, outcome, parts)
}

/// Routes a request, runs its policies and performs the route's action.
async fn run_request_pipeline(
    client: &Rc<Client>,
    view: &View,
    parts: &mut Parts,
    body: Option<ClientBody>,
    context: &mut RequestContext,
) -> Result<Outcome, ProxyError> {
    if memory::is_over_limit() {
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
    if let Some(response) = automatic_https::challenge_or_redirect(&view.table, client.listener.id, parts) {
        return Ok(Outcome::Local(response.map(LocalBody::Full)));
    }
    if view.table.routing.has_oidc
        && let Some(endpoint) = login::find_endpoint(client, view, parts)
    {
        return login::serve_endpoint(endpoint, client, view, parts, context).await;
    }
    let mut request = RoutedRequest::from_route_lookup(client, view, parts, body.as_ref(), context)?;
    if view.table.routing.has_oidc {
        login::prepare_request_headers(&mut request, client, view, parts, context)?;
    } else {
        request.prepare_request_headers(client, view, parts, context)?;
    }
    if let Some(policies) = request.policies
        && let Some(outcome) =
            run_request_policies(policies, client, view, parts, &mut request, context).await?
    {
        return Ok(outcome);
    }
    if let Some(upgrade) = &request.upgrade {
        upgrade::set_upgrade_headers(&mut parts.headers, upgrade.protocols.clone());
    }
    let branch = match &request.route.action {
        Action::Local(action) => {
            let scheme = if is_https(&parts.headers) { "https" } else { "http" };
            let request = ActionRequest { headers: &parts.headers, uri: &request.uri, scheme };
            return action.respond(&request).map(Outcome::Local);
        }
        Action::Files(route) => {
            let request = FileRequest {
                route,
                head: parts,
                path: request.uri.path(),
                is_for_page: context.prefers_html,
                now: context.record.started,
                sources: &client.server.node.files,
                cache: &client.server.files,
            };
            return Box::pin(request.respond()).await.map(Outcome::File);
        }
        Action::Send(branch) => branch,
        Action::Canary(split) => {
            let branch = split.select(&view.table.upstreams, &parts.headers);
            context.record.metrics = Rc::clone(&view.metrics[branch.counted]);
            branch
        }
        Action::Split(split) => {
            let (branch, edits) = match split.select(&view.table.upstreams, &parts.headers) {
                Branch::Service(target, edits) => (target, edits),
                Branch::Status(status) => return Ok(Outcome::Local(empty_response(*status))),
            };
            if let Some(edits) = edits {
                request.mirrored_headers =
                    (!request.route.mirrors.is_empty()).then(|| Box::new(parts.headers.clone()));
                edits.edit_request(&mut parts.headers);
                context.share_edits = Some(Arc::clone(edits));
            }
            context.record.metrics = Rc::clone(&view.metrics[branch.counted]);
            branch
        }
    };
    let upstream = &view.upstreams[branch.upstream];
    let mut options = forward_options(view, upstream, parts, &request, context);
    let mut uncached = None;
    if let Some(cache) = request.cache.take()
        && request.upgrade.is_none()
    {
        let (policy, presented_headers) = *cache;
        let lookup = CacheLookup {
            policy,
            parts: &mut *parts,
            presented_headers,
            request: &request,
            has_body: body.is_some(),
            share_fingerprint: context.share_edits.as_ref().map_or(0, |edits| edits.fingerprint),
            is_proxied: view.table.is_trusted_proxy(client.address),
            upstream,
            options: &options,
            record: &context.record,
        };
        match Box::pin(lookup.run()).await? {
            LookupResult::Response(response) => return Ok(Outcome::Cached(response)),
            LookupResult::Forward(forwarded) => uncached = Some(forwarded),
        }
    }
    let upload = body.map(|body| begin_upload(body, view, upstream, &request, &options, context));
    options.upload = upload.as_deref();
    begin_mirrors(client, view, parts, &request, upload.as_deref());
    let buffered_body_bytes_max = request.policies.and_then(|policies| policies.buffered_body_bytes_max());
    let body = match (&upload, buffered_body_bytes_max) {
        (None, _) => RequestBody::None,
        (Some(upload), Some(bytes_max)) if upload.length().is_none() => {
            let whole = Box::pin(buffer::read_whole_body(client, upload, bytes_max, request.until)).await?;
            upload.mark_responded();
            RequestBody::from_buffered(whole)
        }
        (Some(upload), _) => RequestBody::StreamingBody(Rc::clone(upload) as _),
    };
    let mut outgoing = build_upstream_request(client, upstream, parts, &request, context, body);
    let session = upstream.plan.service.sticky.as_ref().map(|sticky| {
        sticky::Session::from_request(sticky, &upstream.plan, &parts.headers, is_https(&parts.headers))
    });
    options.pinned = session.as_ref().and_then(|session| session.pinned);
    // Free the request head before waiting for the endpoint, because freeing is cheaper while the memory is
    // still in the CPU cache.
    let upgrade = request.upgrade.take();
    drop((request, mem::take(&mut parts.uri), mem::take(&mut parts.headers)));
    let response = forward(client, upstream, &mut outgoing, &options, &context.record).await;
    let status =
        response.as_ref().map_or_else(|error| error.report_info().status, |response| response.head.status);
    if response.is_err() || status.is_server_error() {
        context.mark_for_failure_log(Target { host: outgoing.host(), path: outgoing.path() }, status);
    }
    drop(outgoing);
    // The route's timeout covers only the response head, but a gRPC deadline also covers the body.
    let limit = TimeLimit { time: options.idle, until: options.grpc_deadline };
    if let Some(uncached) = uncached {
        let mut cookie = HeaderMap::new();
        if let (Some(session), Ok(response)) = (session, &response) {
            session.renew(
                response.exchange.selected.sticky_cookie_value(),
                &view.table.upstreams,
                &mut cookie,
            );
        }
        return uncached.finish(response, &cookie, limit, upload, &mut context.record);
    }
    let UpstreamResponse { mut head, exchange } = response?;
    context.record.set_serving_endpoint(&exchange.selected);
    if let Some(session) = session {
        session.renew(exchange.selected.sticky_cookie_value(), &view.table.upstreams, &mut head.headers);
    }
    if head.status != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Outcome::Endpoint(EndpointResponse { head, exchange, limit, upload }));
    }
    let idle = view.table.listener(client.listener.id).and_then(|listener| listener.idle);
    let idle = idle.unwrap_or(upstream.plan.service.timeouts.stream);
    let opened = upgrade::take_upgraded_connection(upgrade, &head.headers, exchange, idle);
    Ok(Outcome::Upgraded(head, opened.ok_or(ProxyError::UpstreamMalformed)?))
}

fn forward_options<'a>(
    view: &View,
    upstream: &LocalUpstream,
    parts: &Parts,
    request: &RoutedRequest<'a>,
    context: &mut RequestContext,
) -> ForwardOptions<'a> {
    let (route, service) = (request.route, &*upstream.plan.service);
    let timeouts = &service.timeouts;
    // Use the longer stream timeout for gRPC calls, which may pause between messages. The service must
    // support gRPC too, because any client can send a gRPC content type.
    let is_grpc_stream = context.is_grpc && Capabilities::for_service_protocol(service.protocol).carries_grpc;
    let (request_time, idle) =
        if is_grpc_stream { (timeouts.stream, timeouts.stream) } else { (timeouts.request, timeouts.idle) };
    let retries = route.retries.as_ref();
    let mut response_timeout = route.timeout.unwrap_or(request_time);
    if retries.is_some_and(|retries| retries.on.timeout) {
        // The route retries on timeouts, so cap each attempt at the service's request timeout. Otherwise the
        // first attempt could use up the route's overall timeout.
        response_timeout = response_timeout.min(request_time);
    }
    let trusted_proxies = &view.table.routing.trusted_proxies;
    let hash = match &service.balance {
        Balance::ConsistentHash(on) => hash_key(on, &parts.headers, request.uri.path(), || {
            context.record.client_address(&parts.headers, trusted_proxies)
        }),
        _ => None,
    };
    ForwardOptions {
        hash,
        pinned: None,
        retries,
        response_timeout,
        idle,
        until: request.until,
        grpc_deadline: request.grpc_deadline,
        is_grpc: context.is_grpc,
        upload: None,
    }
}

fn begin_upload(
    body: ClientBody,
    view: &View,
    upstream: &LocalUpstream,
    request: &RoutedRequest<'_>,
    options: &ForwardOptions<'_>,
    context: &RequestContext,
) -> Rc<Upload> {
    let protocol = Capabilities::for_service_protocol(upstream.plan.service.protocol);
    let is_grpc_stream = options.is_grpc && protocol.carries_grpc;
    let pace = (!is_grpc_stream).then_some(&*view.table.routing.limits);
    let upload = Upload::new(
        body,
        &context.record,
        request.body_bytes_max,
        pace,
        options.idle,
        options.response_timeout,
    );
    if request.policies.is_some()
        || context.share_edits.is_some()
        || !request.route.reserved_fields.is_empty()
    {
        upload.drop_trailers();
    }
    if context.web == Some(GrpcWeb::Text) {
        upload.enable_base64_decoding();
    }
    // Buffer the body for a retry, because an HTTP/2 endpoint may refuse a stream after it has received some
    // of the body.
    if protocol.can_refuse_streams {
        upload.enable_replay_buffer();
    }
    upload
}

/// Starts mirroring the request to each of the route's mirrors that samples it.
fn begin_mirrors(
    client: &Client,
    view: &View,
    parts: &Parts,
    request: &RoutedRequest<'_>,
    upload: Option<&Upload>,
) {
    // Upgrades are not mirrored, because the second tunnel would never carry data.
    let mirrors = request.route.mirrors.iter().filter(|_| request.upgrade.is_none());
    for mirror in mirrors.filter(|mirror| mirror.round_robin.next_index() == 0) {
        let hidden = (!mirror.credentials).then_some(&view.table.routing.credentials);
        let bytes_min = upload.map_or(0, Upload::bytes_left);
        let copied =
            (&parts.method, &request.uri, request.mirrored_headers.as_deref().unwrap_or(&parts.headers));
        let copy =
            MirroredRequest::try_new(client, &view.upstreams[mirror.upstream], copied, hidden, bytes_min);
        match (copy, upload) {
            (Some(copy), Some(upload)) => upload.mirror_to(copy),
            (Some(copy), None) => copy.start(),
            (None, _) => {}
        }
    }
}

/// Builds the request that is sent to the endpoint.
fn build_upstream_request(
    client: &Client,
    upstream: &LocalUpstream,
    parts: &mut Parts,
    request: &RoutedRequest<'_>,
    context: &RequestContext,
    body: RequestBody,
) -> OutgoingRequest {
    if let Some(until) = request.grpc_deadline {
        grpc::set_timeout(&mut parts.headers, until.saturating_duration_since(Instant::now()));
    }
    let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
    let fields =
        ClientFields { peer: &client.peer, request_id: &context.request_id, host: request.host.as_ref() };
    let fields = request.is_plain.then_some(fields);
    let outgoing = OutgoingRequest::new(
        parts.method.clone(),
        &request.uri,
        &parts.headers,
        fields,
        body,
        scratch,
        transport,
    );
    let is_http1 = Capabilities::for_http_version(parts.version).has_header_lines;
    client.batches_writes.set(is_http1 && !request.is_plain);
    OutgoingRequest {
        keeps_lines: request.is_plain
            // The service's `Alt-Svc` can be replaced only in a header map.
            && !client.listener.serves_http3.get()
            && is_http1
            && record::logged_response_headers(&client.worker).is_empty(),
        ..outgoing
    }
}
