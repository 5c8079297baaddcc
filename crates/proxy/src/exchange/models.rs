//! The `models` action, which admits a request to a language model and sends it to that model's targets in turn.

use std::{
    rc::Rc,
    sync::Arc,
    time::{Instant, SystemTime},
};

use bytes::Bytes;
use gogate_consumers::TokenEstimate;
use gogate_http::{
    head::headers::is_event_stream,
    worker::{
        deadline::TimeLimit,
        error::{ProxyError, TokenExcess},
    },
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use crate::{
    exchange::{
        forward::{ForwardOptions, UpstreamExchange, UpstreamResponse, forward},
        mirror::MirroredRequest,
        model_call::{ModelCall, span_label},
        model_response::ModelResponse,
        reply::{EndpointBody, Reply, ReplyBody},
        request_summary::Target,
        state::Exchange,
    },
    models::{
        api::Api,
        listing::{self, ListingRequest},
        request::{ModelRequest, RequestScanner},
        retry_after,
    },
    policy::TokenAccount,
    routing::action::models::{ModelRoute, ModelTarget},
    upstream::{LocalUpstream, body::RequestBody, outcome::Outcome, outgoing::OutgoingRequest},
};

const BODY_BYTES_MAX: u64 = 32 << 20;

/// The bytes of a body that are scanned before the worker's other tasks run.
const SCAN_STEP_BYTES: usize = 256 << 10;

/// Maximum number of characters of an unknown model that an error quotes.
const QUOTED_NAME_CHARS_MAX: usize = 256;

/// The label in the retry metrics for a request that goes on to the next target.
const FALLBACK_LABEL: &str = "fallback";

/// The request headers that are removed before forwarding. The first three carry the client's API key. The others could make
/// the provider decode the request differently than the gateway, or send only part of the response.
static REMOVED_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("x-api-key"),
    HeaderName::from_static("api-key"),
    HeaderName::from_static("x-goog-api-key"),
    header::CONTENT_ENCODING,
    header::RANGE,
];

/// A request that the consumer's plan has admitted.
struct AdmittedRequest<'a> {
    request: ModelRequest,
    targets: &'a [ModelTarget],
    call: Rc<ModelCall>,
}

pub(super) async fn respond(exchange: &mut Exchange<'_>, route: &ModelRoute) -> Result<Reply, ProxyError> {
    if exchange.parts.method != Method::POST {
        return list_models(exchange, route).inspect_err(|error| refund_request(exchange, error));
    }
    let admitted = admit(exchange, route).await.inspect_err(|error| refund_request(exchange, error))?;
    exchange.context.record.model_call = Some(Rc::clone(&admitted.call));
    start_mirrors(exchange, admitted.request.body());
    prepare_headers(exchange);
    admitted.send(exchange).await
}

/// Takes a request that the action refuses out of the consumer's count of requests. A body that is too large counts, as it
/// does on other routes.
fn refund_request(exchange: &mut Exchange<'_>, error: &ProxyError) {
    if let Some(bill) =
        exchange.context.record.settlement.bill.take_if(|_| *error != ProxyError::BodyTooLarge)
    {
        bill.refund(&exchange.client.server.node.enforcer);
    }
}

fn account<'a>(exchange: &'a Exchange<'_>) -> Result<TokenAccount<'a>, ProxyError> {
    exchange.view.table.routing.token_plans.account(exchange.consumer().map(Arc::as_ref))
}

/// Returns the route's name and targets for a model that the consumer may use.
fn find_model<'a>(
    route: &'a ModelRoute,
    account: TokenAccount<'_>,
    name: &str,
) -> Result<(&'a Arc<str>, &'a [ModelTarget]), ProxyError> {
    let unknown = || ProxyError::UnknownModel(name.chars().take(QUOTED_NAME_CHARS_MAX).collect());
    let (name, targets) = route.models.get_key_value(name).ok_or_else(unknown)?;
    if !account.allows_model(name) {
        return Err(ProxyError::ModelNotAllowed(Arc::clone(name)));
    }
    Ok((name, targets))
}

fn list_models(exchange: &Exchange<'_>, route: &ModelRoute) -> Result<Reply, ProxyError> {
    let is_read = matches!(exchange.parts.method, Method::GET | Method::HEAD);
    let account = account(exchange)?;
    let response = match ListingRequest::of_path(exchange.request.uri.path()).filter(|_| is_read) {
        Some(ListingRequest::All) => {
            let names = route.models.keys().map(|name| &**name).filter(|name| account.allows_model(name));
            listing::list_response(&names.collect::<Vec<_>>())
        }
        Some(ListingRequest::One(name)) => listing::model_response(find_model(route, account, &name)?.0),
        None => return Err(ProxyError::MethodNotAllowed(vec![Method::POST])),
    };
    Ok(Reply::generated(response))
}

async fn admit<'a>(
    exchange: &mut Exchange<'_>,
    route: &'a ModelRoute,
) -> Result<AdmittedRequest<'a>, ProxyError> {
    let mut scanner = RequestScanner::new(read_body(exchange, route).await?);
    while !scanner.advance(SCAN_STEP_BYTES) {
        tokio::task::yield_now().await;
    }
    let request = scanner.finish(Api::of_path(exchange.request.uri.path()))?;
    let (client, account, estimate) = (exchange.client, account(exchange)?, request.estimate);
    let (model, targets) = find_model(route, account, &request.model)?;
    let wanted = TokenEstimate { input: estimate.input, output_max: request.output_max() };
    let reservation = account
        .reserve(&client.server.node.enforcer, model, wanted, Instant::now(), &client.worker.metrics)
        .map_err(|refusal| {
            ProxyError::TokensExceeded(Box::new(TokenExcess {
                limit: refusal.limit,
                is_quota: refusal.is_quota,
                retry_after_s: refusal.retry_after_s,
                detail: refusal.message,
            }))
        })?;
    let is_traced = exchange.context.record.trace().is_some();
    let call = Rc::new(ModelCall::new(Arc::clone(model), estimate, reservation, is_traced));
    Ok(AdmittedRequest { request, targets, call })
}

async fn read_body(exchange: &mut Exchange<'_>, route: &ModelRoute) -> Result<Bytes, ProxyError> {
    let buffer_limit = exchange.request.policies.and_then(|policies| policies.buffered_body_bytes_max());
    let bytes_max = buffer_limit.map_or(BODY_BYTES_MAX, |limit| limit.min(BODY_BYTES_MAX));
    if exchange.request.body_bytes_min > bytes_max {
        return Err(ProxyError::BodyTooLarge);
    }
    // The model is not known yet, so the upload has the idle timeout of the route's first target.
    let first = route.models.values().flatten().next().ok_or(ProxyError::PartUnavailable)?;
    let view = exchange.view;
    let body =
        exchange.take_body_reader(&view.upstreams[first.service.upstream]).read_to_end(bytes_max).await?;
    exchange.upload.as_ref().inspect(|upload| upload.mark_responded());
    Ok(body)
}

/// Copies the request as the client sent it, and therefore without a provider's key.
fn start_mirrors(Exchange { client, view, parts, request, .. }: &Exchange<'_>, body: &Bytes) {
    for mirror in request.route.mirrors.iter().filter(|mirror| mirror.round_robin.next_index() == 0) {
        let hidden = (!mirror.credentials).then_some(&*view.table.routing.credentials);
        let (upstream, head) =
            (&view.upstreams[mirror.upstream], (&parts.method, &request.uri, &parts.headers));
        if let Some(mut copy) = MirroredRequest::try_new(client, upstream, head, hidden, body.len() as u64)
            && copy.append_body_chunk(body)
        {
            copy.start();
        }
    }
}

fn prepare_headers(Exchange { view, parts, request, .. }: &mut Exchange<'_>) {
    let (headers, credentials) = (&mut parts.headers, &view.table.routing.credentials);
    credentials.redact_query(&mut request.uri);
    credentials.redact_headers(headers);
    for name in &REMOVED_HEADERS {
        headers.remove(name);
    }
    // With another media type, a provider could read another model from the same bytes, for example as a form.
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // A decompressor would need more memory than the rest of an open stream.
    headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    // Each attempt fills in the address of its endpoint.
    headers.insert(header::HOST, HeaderValue::from_static(""));
}

impl AdmittedRequest<'_> {
    /// Tries the targets until one responds with neither 429 nor 5xx. Returns the last failure otherwise.
    async fn send(&self, exchange: &mut Exchange<'_>) -> Result<Reply, ProxyError> {
        let (view, now) = (exchange.view, Instant::now());
        // Avoided targets are tried last, because a request that may fail is better than one that certainly does.
        let (avoided, preferred): (Vec<_>, Vec<_>) = self.targets.iter().partition(|target| {
            target.is_avoided(&view.upstreams[target.service.upstream].plan.service, now)
        });
        let mut remaining = preferred.into_iter().chain(avoided).peekable();
        let mut target = remaining.next().ok_or(ProxyError::PartUnavailable)?;
        loop {
            let (upstream, begun) = (&view.upstreams[target.service.upstream], Instant::now());
            let result = self.attempt(exchange, target, remaining.peek().is_some()).await;
            let status =
                result.as_ref().map_or_else(|error| error.report_info().status, |own| own.head.status);
            if !status.is_success() {
                self.call.mark_failed();
            }
            if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
                return self.reply(exchange, upstream, status, result);
            }
            let now = Instant::now();
            if let Ok(response) = &result
                && let Some(delay) = retry_after::requested_delay(&response.head.headers, SystemTime::now())
            {
                target.avoid_until(&upstream.plan.service, now + delay);
            }
            let has_time = exchange.request.until.is_none_or(|until| now < until);
            // Each hop of a loop would multiply the requests.
            let Some(next) = remaining.next().filter(|_| has_time && status != StatusCode::LOOP_DETECTED)
            else {
                return self.reply(exchange, upstream, status, result);
            };
            if let Ok(UpstreamResponse { exchange: UpstreamExchange { pooled, selected }, .. }) = result {
                selected.count(status);
                pooled.give_back();
            }
            upstream.metrics.count_retry(FALLBACK_LABEL);
            // A fallback must not hide a failing service from the analysis of changes.
            let evidence = Outcome::of_http_status(status).consequences().rollouts;
            exchange.client.worker.metrics.count_outcome(
                &exchange.context.record.metrics,
                evidence,
                now - begun,
            );
            target = next;
        }
    }

    async fn attempt(
        &self,
        exchange: &mut Exchange<'_>,
        target: &ModelTarget,
        has_fallback: bool,
    ) -> Result<UpstreamResponse, ProxyError> {
        let (client, view) = (exchange.client, exchange.view);
        let (upstream, metrics) =
            (&view.upstreams[target.service.upstream], &view.metrics[target.service.counted]);
        exchange.context.record.metrics = Rc::clone(metrics);
        self.call.begin_target(metrics);
        let mut options = ForwardOptions { is_grpc: false, ..exchange.forward_options(upstream) };
        if has_fallback {
            // Otherwise, this target could use up the route's whole timeout.
            options.response_timeout = options.response_timeout.min(upstream.plan.service.timeouts.request);
        }
        let mut outgoing = encode_request(exchange, upstream, self.request.body_for(&target.model)?);
        let record = &exchange.context.record;
        record.trace().inspect(|trace| trace.label_attempts(Some(span_label(&self.request, &target.model))));
        let response = forward(client, upstream, &mut outgoing, &options, record).await;
        record.trace().inspect(|trace| trace.label_attempts(None));
        match response? {
            response if response.head.status.is_informational() => Err(ProxyError::UpstreamMalformed),
            response => Ok(response),
        }
    }

    fn reply(
        &self,
        exchange: &mut Exchange<'_>,
        upstream: &LocalUpstream,
        status: StatusCode,
        result: Result<UpstreamResponse, ProxyError>,
    ) -> Result<Reply, ProxyError> {
        let Exchange { context, request, parts, .. } = exchange;
        if status.is_server_error() {
            context.mark_for_failure_log(Target::of_client(request.host.as_ref(), &parts.uri), status);
        }
        let UpstreamResponse { mut head, exchange: connection } =
            result.inspect_err(|error| context.record.record_service_failure(error))?;
        context.record.record_service_response(&connection.selected, status);
        exchange.free_head();
        if !self.request.is_stream && !is_streamed(&head.headers) {
            self.call.tally().mark_generated();
        }
        let service = &upstream.plan.service;
        let filter =
            ModelResponse::new(Rc::clone(&self.call), &self.request, service.provider.as_ref(), &mut head);
        let body = EndpointBody {
            exchange: connection,
            limit: TimeLimit::from(service.timeouts.idle),
            upload: None,
        };
        let mut reply = Reply::new(head, ReplyBody::Endpoint(body));
        reply.add_filter(filter);
        Ok(reply)
    }
}

/// Returns whether a response has the media type of a stream. Ollama sends lines of JSON even if the request has no `stream`.
fn is_streamed(headers: &HeaderMap) -> bool {
    let media_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    is_event_stream(media_type) || media_type.starts_with(b"application/x-ndjson")
}

/// Encodes the request with the provider's key. The key does not stay in the headers, which the next target would receive.
fn encode_request(exchange: &mut Exchange<'_>, upstream: &LocalUpstream, body: Bytes) -> OutgoingRequest {
    let (headers, provider) = (&mut exchange.parts.headers, upstream.plan.service.provider.as_ref());
    if let Some(provider) = provider {
        headers.insert(&provider.header, provider.value.clone());
    }
    let (scratch, transport) = (&exchange.client.worker.buffers.scratch, &upstream.plan.transport);
    let (uri, body) = (&exchange.request.uri, RequestBody::from_buffered(body));
    let outgoing = OutgoingRequest::new(Method::POST, uri, headers, None, body, scratch, transport);
    if let Some(provider) = provider {
        headers.remove(&provider.header);
    }
    outgoing
}
