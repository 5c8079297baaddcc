//! The end of the pipeline, which performs the route's action.

mod abandoned;
pub(super) mod forward;
pub(super) mod mirror;
pub(super) mod private_connections;
mod stream_tunnel;
pub(crate) mod upgrade;
pub(crate) mod waiting;
pub(crate) mod write_batching;

use std::{mem, time::Instant};

use gogate_http::{
    head::{
        grpc,
        headers::{ClientFields, is_https},
        loops,
        protocol::Capabilities,
    },
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderValue, StatusCode, Uri};

use self::forward::{ForwardOptions, UpstreamResponse, forward};
use super::{
    context::RequestContext,
    record::{self, redirect_loops::UrlHash, request_summary::Target},
    reply::{EndpointBody, Reply, ReplyBody},
    state::Exchange,
};
use crate::{
    routing::action::{Action, local::ActionRequest},
    upstream::{LocalUpstream, body::RequestBody, outgoing::OutgoingRequest},
};

/// The host and the URI of a request before its route has rewritten them.
type OriginalTarget = (Option<HeaderValue>, Uri);

/// Summarizes a request for the list of failures when it is dropped, which also happens if the client leaves.
struct SentRequest<'a> {
    outgoing: &'a mut OutgoingRequest,
    original: Option<&'a OriginalTarget>,
    context: &'a RequestContext,
    may_stay_unfinished: bool,
}

impl Drop for SentRequest<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.may_stay_unfinished {
            self.context
                .record
                .summarize(self.context.request_id(), client_target(self.outgoing, self.original));
        }
    }
}

fn client_target<'a>(outgoing: &'a OutgoingRequest, original: Option<&'a OriginalTarget>) -> Target<'a> {
    match original {
        Some((host, uri)) => Target::of_client(host.as_ref(), uri),
        None => Target { host: outgoing.host(), path: outgoing.path() },
    }
}

pub(super) async fn perform(exchange: &mut Exchange<'_>) -> Result<Reply, ProxyError> {
    let Some(upstream) = exchange.upstream else { return respond_without_service(exchange).await };
    let client = exchange.client;
    let upload = exchange.begin_upload(upstream);
    client.spools_response.set(exchange.spools_bodies(upstream));
    let picked = exchange.picked.take();
    let options = ForwardOptions {
        upload: upload.as_deref(),
        picked: picked.as_deref(),
        ..exchange.forward_options(upstream)
    };
    let mut outgoing = build_upstream_request(exchange, upstream);
    outgoing.set_cgi_context(|| exchange.cgi_context());
    let original = exchange
        .is_rewritten()
        .then(|| Box::new((exchange.request.host.clone(), exchange.parts.uri.clone())));
    exchange.free_head();
    let mut sent = SentRequest {
        outgoing: &mut outgoing,
        original: original.as_deref(),
        context: exchange.context,
        may_stay_unfinished: true,
    };
    let response = forward(client, upstream, sent.outgoing, &options, &sent.context.record).await;
    sent.may_stay_unfinished = response.as_ref().is_ok_and(|response| {
        options.is_grpc
            || response.head.status == StatusCode::SWITCHING_PROTOCOLS
            || !response.exchange.pooled.has_whole_body()
    });
    drop(sent);
    let status =
        response.as_ref().map_or_else(|error| error.report_info().status, |response| response.head.status);
    match &response {
        Ok(response) => exchange.context.record.record_service_response(&response.exchange.selected, status),
        Err(error) => exchange.context.record.record_service_failure(error),
    }
    if response.is_err() || status.is_server_error() {
        exchange.context.mark_for_failure_log(client_target(&outgoing, original.as_deref()), status);
    } else if status.is_redirection() {
        exchange
            .context
            .url
            .get_or_insert_with(|| UrlHash::of_forwarded(&client.peer, &outgoing, original.as_deref()));
    }
    drop(outgoing);
    let UpstreamResponse { head, exchange: connection } = response?;
    exchange.responding_endpoint = Some(connection.selected.id());
    if head.status != StatusCode::SWITCHING_PROTOCOLS {
        // The route's timeout covers only the response head, but a gRPC deadline also covers the body.
        let is_quiet_stream = connection.pooled.data_left().is_none()
            && head
                .headers
                .get(http::header::CONTENT_TYPE)
                .is_some_and(|kind| gogate_http::head::headers::is_event_stream(kind.as_bytes()));
        let time = if is_quiet_stream || options.is_for_model {
            upstream.plan.service.timeouts.stream
        } else {
            options.idle
        };
        let limit = TimeLimit { time, until: options.grpc_deadline };
        return Ok(Reply::new(
            head,
            ReplyBody::Endpoint(EndpointBody { exchange: connection, limit, upload }),
        ));
    }
    let idle = exchange.view.table.listener(client.listener.id).and_then(|listener| listener.idle);
    let idle = idle.unwrap_or(upstream.plan.service.timeouts.stream);
    let requested = exchange.request.upgrade.take();
    let opened = upgrade::take_upgraded_connection(requested, &head.headers, connection, idle);
    Ok(Reply::new(head, ReplyBody::Tunnel(Box::new(opened.ok_or(ProxyError::UpstreamMalformed)?))))
}

async fn respond_without_service(exchange: &mut Exchange<'_>) -> Result<Reply, ProxyError> {
    let route = exchange.request.route;
    let Exchange { parts, request, .. } = &*exchange;
    match &route.action {
        Action::Local(action) => {
            let scheme = if is_https(&parts.headers) { "https" } else { "http" };
            let request = ActionRequest { headers: &parts.headers, uri: &request.uri, scheme };
            let response = action.respond(&request)?;
            if let Some(protection) = exchange.protection.filter(|_| route.matches.follows_own_redirect()) {
                protection.follow(response.headers())?;
            }
            Ok(Reply::generated(response))
        }
        Action::Files(route, _) => Box::pin(exchange.file_request(route).respond()).await.map(Reply::stored),
        Action::Send(_) | Action::Split(_) | Action::Canary(_) | Action::Models(_) => {
            Err(ProxyError::NoEndpoint)
        }
    }
}

/// Builds the request that is sent to the endpoint.
fn build_upstream_request(exchange: &mut Exchange<'_>, upstream: &LocalUpstream) -> OutgoingRequest {
    let Exchange { client, parts, request, context, body, .. } = exchange;
    let body = mem::replace(body, RequestBody::None);
    if !request.is_plain {
        loops::restore_hops(&mut parts.headers, request.hops);
    }
    if let Some(upgrade) = &request.upgrade {
        upgrade::set_upgrade_headers(&mut parts.headers, upgrade.protocols.clone());
    }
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
