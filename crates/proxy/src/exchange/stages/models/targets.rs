//! The stage that sends a request to the endpoints and targets of its model in turn, until one of them begins its output.

use std::{
    mem, ptr,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use gogate_config::document::Service;
use gogate_consumers::ConsumerId;
use gogate_http::worker::error::ProxyError;
use gogate_models::{
    api::ACCOUNT_HEADERS,
    fault::Fault,
    headers::{has_long_delay, is_retried_by_sdks},
    path,
    retry_after::requested_delay,
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, StatusCode, Uri};

use super::{
    background,
    body::{ModelBody, Wait},
    dispatch::ModelDispatch,
    pending::PendingResponse,
    sealing::seal_ids,
};
use crate::{
    exchange::{
        record::{model_call::ModelCall, provenance::Responder, request_summary::Target},
        reply::{BodyOrigin, Reply, ReplyBody, TransformedBody},
        stage::{Next, Stage},
        stages::affinity::Affinity,
        state::Exchange,
    },
    routing::action::models::ModelTarget,
    upstream::{LocalUpstream, SelectedEndpoint, body::RequestBody, outcome::Outcome},
};

/// The label in the retry metrics for a request that goes on to the next endpoint or target.
const FALLBACK_LABEL: &str = "fallback";

/// Maximum number of a target's endpoints that receive one request.
const ENDPOINTS_PER_TARGET_MAX: usize = 3;

/// A client that leaves a stream or a whole response after this time counts like a timeout, because SDKs often give up before the gateway.
const STREAM_SILENCE: Duration = Duration::from_secs(10);
const WHOLE_SILENCE: Duration = Duration::from_secs(60);

pub(in crate::exchange) struct ModelTargets;

/// The parts of a request that each attempt starts from.
struct Attempts<'a> {
    dispatch: Box<ModelDispatch<'a>>,
    /// The target that is listed first, although it may be tried last.
    preferred: Option<&'a ModelTarget>,
    uri: Uri,
    headers: HeaderMap,
    picked: Option<Rc<[Box<str>]>>,
    consumer: Option<ConsumerId>,
    next: Next,
    /// The endpoints whose failures count only if another endpoint can serve the request, so that no client can open a breaker for all.
    suspects: Vec<SelectedEndpoint>,
}

/// Reports to a target whether it has responded. Dropping the value before the attempt `has_ended` means that the client has left.
struct SilenceWatch<'a> {
    target: &'a ModelTarget,
    service: &'a Service,
    call: Rc<ModelCall>,
    has_ended: bool,
}

impl Drop for SilenceWatch<'_> {
    fn drop(&mut self) {
        let (Some(sent), now) = (self.call.sent_at(), Instant::now()) else { return };
        let is_long = now - sent >= if self.call.is_stream { STREAM_SILENCE } else { WHOLE_SILENCE };
        if self.call.outcome() == Some(Outcome::Unanswered) || (!self.has_ended && is_long) {
            self.target.record_silence(self.service, sent);
        } else if self.has_ended && !self.call.has_failed() {
            self.target.record_response(now);
        }
    }
}

impl<'a> Stage<'a> for ModelTargets {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.model.as_ref().map(|_| Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let mut dispatch = exchange.model.take().ok_or(ProxyError::PartUnavailable)?;
        let (view, now) = (exchange.view, Instant::now());
        let mut targets = mem::take(&mut dispatch.targets);
        let preferred = targets.first().copied();
        // Avoided targets are tried last, because a request that may fail is better than one that certainly does.
        targets.sort_by_cached_key(|target| {
            target.is_avoided(&view.upstreams[target.service.upstream].plan.service, now)
        });
        let Exchange { parts, request, context, .. } = exchange;
        context.record.summarize(context.request_id(), Target::of_client(request.host.as_ref(), &parts.uri));
        view.table.routing.credentials.redact_query(&mut request.uri);
        let (uri, headers) = (mem::take(&mut request.uri), mem::take(&mut parts.headers));
        let consumer = exchange.consumer().map(|own| own.id);
        let mut attempts = Attempts {
            dispatch,
            preferred,
            uri,
            headers,
            consumer,
            picked: exchange.picked.take(),
            next,
            suspects: Vec::new(),
        };
        // The latest failure that a retry may overcome. The lasting failure of another target must not hide it.
        let mut transient_failure: Option<Box<Result<Reply, ProxyError>>> = None;
        for (index, target) in targets.iter().enumerate() {
            exchange.has_fallback = index + 1 < targets.len();
            let result = attempts.send_to_target(exchange, target).await;
            let is_unusable = attempts.is_target_unusable(target, &result);
            if !exchange.has_fallback || !attempts.go_on(exchange) {
                return match transient_failure {
                    Some(earlier) if is_unusable => *earlier,
                    _ => result,
                };
            }
            // A failed response with a successful status is dropped, because it may still occupy its connection.
            let has_error_status = !result.as_ref().is_ok_and(|reply| reply.head.status.is_success());
            if has_error_status && !is_unusable {
                transient_failure = Some(Box::new(result));
            }
        }
        Err(ProxyError::PartUnavailable)
    }
}

impl<'a> Attempts<'a> {
    fn is_fallback(&self, target: &ModelTarget) -> bool {
        self.preferred.is_some_and(|preferred| !ptr::eq(preferred, target))
    }

    /// Returns whether the last attempt's target has declined the request with an error status that no retry will overcome.
    fn is_target_unusable(&self, target: &ModelTarget, result: &Result<Reply, ProxyError>) -> bool {
        let (call, Ok(Reply { head, .. })) = (&self.dispatch.call, result) else { return false };
        let is_lasting = matches!(call.tally().fault, Some(Fault::Account | Fault::Model))
            || !is_retried_by_sdks(head.status)
            || (self.is_fallback(target) && has_long_delay(&head.headers));
        call.outcome() == Some(Outcome::Declined(head.status)) && is_lasting
    }

    /// Returns whether the last attempt has failed in time for another one, and then counts that failure.
    fn go_on(&self, exchange: &mut Exchange<'_>) -> bool {
        let (call, now, record) = (&self.dispatch.call, Instant::now(), &mut exchange.context.record);
        let has_time = exchange.request.until.is_none_or(|until| now < until);
        let Some(outcome) = call.outcome().filter(|outcome| outcome.needs_fallback() && has_time) else {
            return false;
        };
        exchange.upstream.inspect(|upstream| upstream.metrics.count_retry(FALLBACK_LABEL));
        // A fallback must not hide a failing service from the analysis of changes.
        let duration = now - call.sent_at().unwrap_or(now);
        exchange.client.worker.metrics.count_outcome(
            &record.metrics,
            outcome.consequences().rollouts,
            duration,
        );
        record.set_responder(Responder::Gateway);
        record.unmark_for_failure_log();
        true
    }

    async fn send_to_target(
        &mut self,
        exchange: &mut Exchange<'a>,
        target: &ModelTarget,
    ) -> Result<Reply, ProxyError> {
        let upstream = &exchange.view.upstreams[target.service.upstream];
        self.dispatch.call.tried_endpoints().clear();
        let mut result = self.attempt(exchange, target, upstream).await;
        while self.has_other_replica(upstream) && self.go_on(exchange) {
            let again = self.attempt(exchange, target, upstream).await;
            // If no other endpoint is available, the client learns more from the earlier response.
            if self.dispatch.call.sent_at().is_some() {
                result = again;
            }
        }
        // Another target has another model, so its success says nothing about these endpoints. Only this target cools down.
        let service = &upstream.plan.service;
        if !mem::take(&mut self.suspects).is_empty()
            && (service.outlier.is_some() || service.circuit_breaker.is_some())
        {
            target.record_silence(service, Instant::now());
        }
        // The retrieval of a stored response has its own rate limit at the provider.
        if let Ok(reply) = &result
            && self.dispatch.request.is_some()
            && self.dispatch.call.outcome().is_some_and(Outcome::needs_fallback)
            && let Some(delay) = requested_delay(&reply.head.headers, SystemTime::now())
        {
            target.avoid_until(&upstream.plan.service, Instant::now() + delay);
        }
        result
    }

    /// Returns whether another endpoint of the service could do better. A timeout is too expensive to repeat.
    fn has_other_replica(&self, upstream: &LocalUpstream) -> bool {
        let (call, plan) = (&self.dispatch.call, &upstream.plan);
        let is_account_wide = match call.outcome() {
            Some(Outcome::Declined(status)) if Fault::blames_request(status, call.tally().fault) => {
                return false;
            }
            Some(Outcome::Declined(status)) => status.is_client_error() && plan.service.provider.is_some(),
            Some(Outcome::FailedBeforeOutput) => false,
            _ => return false,
        };
        // The addresses of one name lead to the same account.
        let has_one_name = plan.endpoints.iter().all(|own| own.target.host == plan.endpoints[0].target.host);
        call.sent_at().is_some()
            && call.tried_endpoints().len() < plan.endpoints.len().min(ENDPOINTS_PER_TARGET_MAX)
            && !(is_account_wide && has_one_name)
            && self.dispatch.conversation.continued.is_none()
    }

    async fn attempt(
        &mut self,
        exchange: &mut Exchange<'a>,
        target: &ModelTarget,
        upstream: &'a Rc<LocalUpstream>,
    ) -> Result<Reply, ProxyError> {
        let (call, metrics) =
            (Rc::clone(&self.dispatch.call), &exchange.view.metrics[target.service.counted]);
        let trace = exchange.context.record.trace().cloned();
        let charged = self.dispatch.request.as_ref().map(|_| (target.names.clone(), Rc::clone(metrics)));
        call.begin_attempt(charged, trace.is_some() || self.needs_id());
        exchange.context.record.metrics = Rc::clone(metrics);
        (exchange.upstream, exchange.pinned) = (Some(upstream), None);
        let stored = self.dispatch.conversation.continued();
        (exchange.picked, exchange.storing_endpoint) =
            (self.picked.clone(), stored.and_then(|own| own.endpoint_in(&upstream.plan)));
        let may_repeat = exchange.has_fallback || upstream.plan.endpoints.len() > 1;
        exchange.parts.headers = if may_repeat { self.headers.clone() } else { mem::take(&mut self.headers) };
        (exchange.request.uri, exchange.hash) = (self.uri.clone(), None);
        exchange.hash = exchange.forward_options(upstream).hash;
        let affinity = Affinity::select(exchange).map(|stage| (stage.read_cookie(exchange), stage));

        let mut watch = SilenceWatch { target, service: &upstream.plan.service, call, has_ended: false };
        trace.as_ref().inspect(|trace| trace.label_attempts(self.dispatch.span_label(target)));
        let result = self.send(exchange, target, upstream, may_repeat).await;
        if matches!(result, Err(ProxyError::ConnectTimeout)) {
            // The watch ignores this attempt, because no request was sent.
            let (service, now) = (&upstream.plan.service, Instant::now());
            target.record_silence(service, now.checked_sub(service.timeouts.connect).unwrap_or(now));
        }
        trace.inspect(|trace| trace.label_attempts(None));
        watch.has_ended = true;
        let mut reply = result.inspect_err(|error| watch.call.end_attempt(Outcome::of_error(error)))?;
        if let Some((session, stage)) = affinity {
            stage.renew_cookie(session, exchange.responding_endpoint, exchange.view, &mut reply);
        }
        Ok(reply)
    }

    fn needs_id(&self) -> bool {
        self.dispatch.request.as_ref().is_none_or(|request| request.stored_tokens.is_some())
    }

    async fn send(
        &mut self,
        exchange: &mut Exchange<'_>,
        target: &ModelTarget,
        upstream: &Rc<LocalUpstream>,
        may_repeat: bool,
    ) -> Result<Reply, ProxyError> {
        let (dispatch, call, service) = (&*self.dispatch, &self.dispatch.call, &upstream.plan.service);
        let provider = service.provider.as_ref();
        exchange.view.table.routing.credentials.redact_headers(&mut exchange.parts.headers);
        dispatch.edit_headers_for(target, provider, &mut exchange.parts.headers);
        exchange.request.uri = dispatch.uri_for(target, provider, &self.uri)?;
        exchange.set_complete_body(RequestBody::from_chunks(dispatch.body_for(target, provider)?));
        let background = call
            .estimate
            .is_background
            .then(|| Box::new((exchange.request.uri.clone(), exchange.parts.headers.clone())));

        let Reply { mut head, body: ReplyBody::Endpoint(source), .. } = self.next.run(exchange).await? else {
            return Err(ProxyError::UpstreamMalformed);
        };
        let (limit, endpoint) = (source.limit, source.exchange.selected.pool().target.address.clone());
        let mut body = Box::new(ModelBody::new(dispatch, provider, &mut head, source, exchange.client));
        (body.is_fallback, body.context_fallback) = (self.is_fallback(target), target.context_fallback);
        let timeout = if exchange.has_fallback { service.timeouts.request } else { service.timeouts.stream };
        let fallback_at = may_repeat.then(|| Instant::now() + timeout);
        body.withhold_start(Wait { fallback_at, needs_id: self.needs_id() }).await?;
        self.suspects.extend(body.suspect.take().map(|suspect| *suspect));
        if head.status.is_success() && !call.has_failed() {
            for suspect in self.suspects.drain(..) {
                suspect.settle(
                    Outcome::Declined(StatusCode::INTERNAL_SERVER_ERROR),
                    "it failed a request that another endpoint has served",
                );
            }
        }

        let id = seal_ids(dispatch, &mut body, [&target.names.service, &endpoint]);
        if let Some((id, sent)) = id
            .zip(background)
            .filter(|_| head.status.is_success() && !call.has_failed() && !call.tally().status.is_final())
        {
            let text_of =
                |name: &&str| Some(((*name).to_owned(), sent.1.get(*name)?.to_str().ok()?.to_owned()));
            let pending = PendingResponse {
                consumer: self.consumer,
                listener: exchange.client.listener.name.borrow().to_string(),
                route: exchange.request.route.name.to_string(),
                model: call.model.to_string(),
                service: target.names.service.to_string(),
                target_model: target.names.model.to_string(),
                endpoint: endpoint.to_string(),
                uri: path::of_stored_response(&sent.0, &id)?.to_string(),
                headers: ACCOUNT_HEADERS.iter().filter_map(text_of).collect(),
                estimate: (call.estimate.input, call.estimate.output),
                started_ms: wall_clock_ms(),
            };
            background::follow(&exchange.client.server, call, pending);
        }
        Ok(Reply::new(
            head,
            ReplyBody::Transformed(TransformedBody { body, origin: BodyOrigin::Service, limit }),
        ))
    }
}
