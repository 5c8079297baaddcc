//! The stage that lets the processors of `ext_proc` policies change a request and its response.
//!
//! A request passes the processors in the route's order, and its response passes them in reverse. A head is held back until
//! the processor has answered it, and the part of the body that `Flow::is_head_ready` waits for.

mod bodies;
mod compression;
mod flow;
mod messages;
mod modes;
mod outbox;
mod session;

use std::{cell::Cell, future::poll_fn, mem, pin::pin, rc::Rc, sync::Arc, task::Poll, time::Duration};

use gogate_config::document::BodyMode;
use gogate_http::{
    framing::bodiless,
    head::headers::{address_value, remove_underscore_aliases_of},
    worker::error::ProxyError,
};
use http::{HeaderMap, Method, Version, header};

use self::{
    bodies::{ProcessedRequestBody, ProcessedResponseBody},
    flow::Flow,
    messages::Direction,
    outbox::Outbox,
    session::{Interrupted, Session},
};
use super::extension_call::{ExtensionCall, PresentedRequest, call_headers};
use crate::{
    exchange::{
        actions::forward::ForwardOptions,
        body::{
            decoding::{DecodedBody, Decoding},
            reader::BodyReader,
            response::DetachedBody,
        },
        record::provenance::Responder,
        reply::{PolicyResponse, Reply, ReplyBody, TransformedBody},
        stage::{Next, Stage, StageFuture},
        state::Exchange,
    },
    extension::{
        call::CallFailure,
        encoding,
        header_edits::HeaderEdits,
        metadata::{self, DESTINATION_KEY},
    },
    policy::{ExtProc, compress::weaken_etag},
    routing::action::models::ModelRoute,
    upstream::body::RequestBody,
};

const PROCESS_METHOD: &str = "/envoy.service.ext_proc.v3.ExternalProcessor/Process";
/// Maximum number of a picker's endpoints that are considered.
const PICKED_ENDPOINTS_MAX: usize = 16;
/// In the `full_duplex` mode, a processor may send its first bytes only after the whole upload. The session has the timeout then.
const FULL_DUPLEX_OPEN_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The processors that the request has not passed yet.
pub(in crate::exchange) struct ExternalProcessing<'a>(&'a [Arc<ExtProc>]);

/// One processor's work on one request.
struct Processor<'a> {
    policy: &'a Arc<ExtProc>,
    session: Rc<Session>,
}

impl<'a> Stage<'a> for ExternalProcessing<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        Some(exchange.request.policies?.processors()).filter(|policies| !policies.is_empty()).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let Some((policy, later)) = self.0.split_first() else { return next.run(exchange).await };
        let (outbox, metrics) = (Rc::default(), &exchange.view.upstreams[policy.extension.upstream].metrics);
        let processor =
            Processor { policy, session: Session::new(policy, &outbox, &exchange.client.deadline, metrics) };
        // Boxed, so that the state of opening the call is freed before the request waits for its service.
        let Ok(streamed) = Box::pin(processor.process_request(outbox, exchange)).await else {
            return processor.interrupted_reply(exchange);
        };
        if streamed.is_none() && !processor.session.modes().includes_response() {
            drop(processor);
            return run_later(later, exchange, next).await;
        }
        let Ok(result) = processor.unless_interrupted(run_later(later, exchange, next)).await else {
            // An internal redirect may still read the body, and must then receive the error.
            streamed.inspect(|body| body.mark_responded());
            return processor.interrupted_reply(exchange);
        };
        streamed.inspect(|body| body.mark_responded());
        let reply = result?;
        if !processor.session.modes().includes_response() || processor.session.is_closed() {
            return Ok(reply);
        }
        processor.process_response(reply, exchange).await
    }
}

fn run_later<'e, 'a>(
    later: &'a [Arc<ExtProc>],
    exchange: &'e mut Exchange<'a>,
    next: Next,
) -> StageFuture<'e> {
    if later.is_empty() {
        next.run(exchange)
    } else {
        Box::pin(ExternalProcessing(later).run(exchange, next))
    }
}

impl Processor<'_> {
    /// Returns whether an earlier processor of the request runs in the same service.
    fn follows_call_to_same_service(&self, exchange: &Exchange<'_>) -> bool {
        let processors = exchange.request.policies.into_iter().flat_map(|policies| policies.processors());
        let mut earlier = processors.take_while(|policy| !Arc::ptr_eq(policy, self.policy));
        earlier.any(|policy| policy.extension.upstream == self.policy.extension.upstream)
    }

    /// Processes the request's head. Returns the body if the processor receives the rest of it while it is forwarded.
    async fn process_request(
        &self,
        outbox: Rc<Outbox>,
        exchange: &mut Exchange<'_>,
    ) -> Result<Option<Rc<ProcessedRequestBody>>, Interrupted> {
        let (extension, session) = (&self.policy.extension, &self.session);
        let upstream = &exchange.view.upstreams[extension.upstream];
        let decoding = self.begin_request(exchange);
        let span = exchange.context.record.begin_policy_span("ext_proc");
        // In the other modes, the answer to the head decides whether the body is read.
        let is_full_duplex = session.flow(Direction::Request).is_full_duplex();
        let source = if is_full_duplex {
            exchange.take_body_reader(upstream)
        } else {
            BodyReader::new(RequestBody::None, None, &exchange.client.deadline, None)
        };
        let mut original_length = source.length();
        let mut reader = DecodedBody { source, decoding };
        {
            let record = &exchange.context.record;
            let call = (
                PROCESS_METHOD,
                call_headers(extension, &exchange.parts.headers),
                RequestBody::StreamingBody(outbox),
            );
            let timeout = if is_full_duplex { FULL_DUPLEX_OPEN_TIMEOUT } else { extension.timeout };
            let has_timed_out = Cell::new(false);
            let options = ForwardOptions {
                has_timed_out: Some(&has_timed_out),
                is_exempt_from_limit: self.follows_call_to_same_service(exchange),
                ..ForwardOptions::for_subrequest(upstream, timeout, None)
            };
            let mut opening =
                pin!(ExtensionCall::open(extension, call, options, (exchange.client, upstream, record)));
            poll_fn(|cx| {
                if session.is_opening()
                    && let Poll::Ready(call) = opening.as_mut().poll(cx)
                {
                    session.attach(call);
                }
                let polled = session.poll_until(Direction::Request, Flow::is_head_answered, &mut reader, cx);
                // Only the session's timeout closes a call that is still being opened.
                has_timed_out.set(session.is_closed());
                polled
            })
            .await?;
        }
        let reads_body = is_full_duplex || session.flow(Direction::Request).is_reading();
        if reads_body && !is_full_duplex {
            reader.source = exchange.take_body_reader(upstream);
            original_length = reader.source.length();
        }
        poll_fn(|cx| session.poll_until(Direction::Request, Flow::is_head_ready, &mut reader, cx)).await?;
        drop(span);
        let mut flow = session.flow(Direction::Request);
        compression::restore_if_unchanged(&mut flow, &mut reader);
        if reader.decoding.is_some() {
            original_length = None;
            encoding::mark_decoded(&mut exchange.parts.headers);
            if let Some(mirrored) = exchange.request.mirrored_headers.as_deref_mut() {
                encoding::mark_decoded(mirrored);
            }
        }
        let edits = mem::take(&mut flow.edits);
        let mut streamed = None;
        if flow.buffered_length().is_some() {
            let body = flow.take_output().and_then(|frame| frame.into_data().ok());
            exchange.replace_body(body.unwrap_or_default());
        } else if reads_body {
            let length = original_length.filter(|_| flow.is_bypassed());
            reader.source = reader.source.without_timeout();
            let body = streamed.insert(ProcessedRequestBody::new(session, reader, length));
            exchange.body = RequestBody::StreamingBody(Rc::clone(body) as _);
            set_length(&mut exchange.parts.headers, length);
        }
        drop(flow);
        self.edit_request(edits, exchange);
        // A processor that receives the response's head can still request the body in its answer to that head.
        if self.policy.settings.allow_mode_override
            && session.modes().includes_response()
            && !session.is_closed()
        {
            self.request_readable_response(exchange.parts);
        }
        Ok(streamed)
    }

    fn request_readable_response(
        &self,
        http::request::Parts { method, headers, .. }: &mut http::request::Parts,
    ) {
        encoding::request_whole_response(method, headers);
        if !self.policy.settings.allow_encoded {
            encoding::request_plain_response(headers);
        }
    }

    /// Queues the request's head. Returns the decoding that the body needs if the processor reads it.
    fn begin_request(&self, exchange: &mut Exchange<'_>) -> Option<Box<Decoding>> {
        let settings = &self.policy.settings;
        if settings.picks_endpoint {
            exchange.parts.headers.remove(DESTINATION_KEY);
        }
        if !settings.allow_mode_override && self.policy.may_read_response_body() {
            self.request_readable_response(exchange.parts);
        }
        let trusted = &exchange.view.table.routing.trusted_proxies;
        let client_address =
            address_value(exchange.context.record.client_address(&exchange.parts.headers, trusted));
        let upgrade = exchange.request.upgrade.as_ref().map(|upgrade| &upgrade.protocols);
        // In HTTP/2 and HTTP/3, an upgraded stream takes the place of the body. In HTTP/1.1, a request may have both.
        let has_body =
            exchange.has_body() && (upgrade.is_none() || exchange.parts.version <= Version::HTTP_11);
        let (parts, bytes_max) = (&*exchange.parts, exchange.request.body_bytes_max);
        let (content, decoding) =
            compression::inspect(self.policy, Direction::Request, &parts.headers, has_body, bytes_max);
        let decoded_head = decoding.is_some().then(|| {
            let mut copy = parts.clone();
            encoding::mark_decoded(&mut copy.headers);
            copy
        });
        let request = PresentedRequest {
            parts: decoded_head.as_ref().unwrap_or(parts),
            uri: &exchange.request.uri,
            client_address: &client_address,
            upgrade,
        };
        let head =
            messages::request_head(request, has_body, settings, exchange.caller().identity().to_metadata());
        self.session.begin(Direction::Request, Some(&head), content);
        decoding
    }

    fn edit_request(&self, edits: HeaderEdits, exchange: &mut Exchange<'_>) {
        let mirrored = exchange.request.mirrored_headers.as_deref_mut();
        for headers in [&mut exchange.parts.headers].into_iter().chain(mirrored).filter(|_| !edits.is_empty())
        {
            remove_underscore_aliases_of(headers, || edits.names());
            edits.apply(headers);
        }
        if self.policy.settings.picks_endpoint {
            let in_header = || Some(edits.value_of(DESTINATION_KEY)?.to_str().ok()?.to_owned());
            if let Some(addresses) = self.session.take_picked_endpoints().or_else(in_header) {
                self.pick_endpoints(&addresses, exchange);
            }
        }
        if let Some(target) = edits.target {
            let keeps_path = target.written.path() == exchange.request.uri.path();
            exchange.request.uri = if keeps_path { target.written } else { target.normalized };
        }
    }

    /// Makes the request try the listed endpoints first. Addresses outside the route's service are never used.
    fn pick_endpoints(&self, addresses: &str, exchange: &mut Exchange<'_>) {
        let models = exchange.request.route.models();
        if exchange.upstream.is_none() && models.is_none() {
            return;
        }
        let is_endpoint = |address: &&str| {
            let targets = models
                .into_iter()
                .flat_map(ModelRoute::targets)
                .map(|own| &exchange.view.upstreams[own.service.upstream]);
            targets.chain(exchange.upstream).any(|upstream| upstream.plan.index_of_address(address).is_some())
        };
        let listed = addresses.split(',').map(str::trim).take(PICKED_ENDPOINTS_MAX);
        let picked: Rc<[Box<str>]> = listed.filter(is_endpoint).map(Box::from).collect();
        if picked.is_empty() {
            let shown = addresses.split(',').next().unwrap_or_default().chars().take(100).collect::<String>();
            self.policy.extension.warn(
                "an extension picked an address that is not an endpoint of the route's service",
                &shown,
            );
        }
        exchange.picked = Some(picked);
    }

    /// Waits for the later stages, unless the processor ends the request while it receives the request body.
    async fn unless_interrupted(
        &self,
        mut later: StageFuture<'_>,
    ) -> Result<Result<Reply, ProxyError>, Interrupted> {
        poll_fn(|cx| match later.as_mut().poll(cx) {
            _ if self.session.is_interrupted() => Poll::Ready(Err(Interrupted)),
            polled => polled.map(Ok),
        })
        .await
    }

    async fn process_response(self, reply: Reply, exchange: &mut Exchange<'_>) -> Result<Reply, ProxyError> {
        let (settings, session) = (&self.policy.settings, &self.session);
        let Reply { mut head, body, filters } = reply;
        let is_tunnel = matches!(body, ReplyBody::Tunnel(_));
        let may_have_body =
            !is_tunnel && bodiless::has_body(exchange.parts.method == Method::HEAD, head.status);
        let has_body = may_have_body && body.length() != Some(0);
        // The gateway's own responses to gRPC calls are converted to a status later.
        let is_converted = exchange.context.is_grpc && matches!(body, ReplyBody::Generated(_));
        let (content, decoding) = compression::inspect(
            self.policy,
            Direction::Response,
            &head.headers,
            has_body && !is_converted,
            None,
        );
        let served_by =
            exchange.responding_address().filter(|_| settings.picks_endpoint).map(metadata::served_by);
        let message = session.modes().sends_response_head.then(|| {
            let decoded_head = decoding.is_some().then(|| {
                let mut copy = head.clone();
                mark_response_decoded(&mut copy.headers);
                copy
            });
            messages::response_head(decoded_head.as_ref().unwrap_or(&head), has_body, served_by)
        });
        session.begin(Direction::Response, message.as_ref(), content);
        drop(message);

        let (origin, limit) = (body.origin(), body.time_limit(exchange.client.keep_alive));
        let mut reader = DecodedBody { source: DetachedBody::default(), decoding };
        let mut untouched = Some((body, filters));
        let span = exchange.context.record.begin_policy_span("ext_proc");
        let has_final_mode: fn(&Flow) -> bool = |flow| flow.is_full_duplex() || flow.is_head_answered();
        if poll_fn(|cx| session.poll_until(Direction::Response, has_final_mode, &mut reader, cx))
            .await
            .is_err()
        {
            return self.interrupted_reply(exchange);
        }
        // The length in a response to HEAD is that of the unprocessed body. An empty body is never processed.
        let is_empty = head.headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0");
        if session.modes().bodies[Direction::Response as usize].mode != BodyMode::None
            && !may_have_body
            && !is_empty
        {
            set_length(&mut head.headers, None);
        }
        if let Some((body, filters)) = untouched.take_if(|_| session.flow(Direction::Response).is_reading()) {
            reader.source = DetachedBody::new(body, filters, &mut head, exchange.client);
        }
        let answered =
            poll_fn(|cx| session.poll_until(Direction::Response, Flow::is_head_ready, &mut reader, cx)).await;
        drop(span);
        if answered.is_err() {
            return self.interrupted_reply(exchange);
        }

        let (edits, is_replaced, length) = {
            let mut flow = session.flow(Direction::Response);
            compression::restore_if_unchanged(&mut flow, &mut reader);
            (mem::take(&mut flow.edits), flow.is_replaced, flow.buffered_length())
        };
        // A HEAD or 304 response must not promise an encoding that the processed body may lack.
        let describes_decoded_body = !may_have_body
            && !settings.allow_encoded
            && session.modes().includes_response_body()
            && matches!(encoding::select_decoder(&head.headers, 0), Ok(Some(_)));
        if reader.decoding.is_some() || describes_decoded_body {
            mark_response_decoded(&mut head.headers);
        }
        edits.apply(&mut head.headers);
        if let Some(status) = edits.status.filter(|status| *status != head.status) {
            if is_tunnel || status.is_informational() {
                return Err(
                    session.reject(&CallFailure::invalid("`:status` cannot be changed to or from 1xx"))
                );
            }
            // The length of a HEAD or 304 response describes a body that does not follow.
            if !may_have_body {
                set_length(&mut head.headers, None);
            }
            (head.status, head.extensions) = (status, http::Extensions::new());
        }
        if let Some((body, filters)) = untouched.filter(|_| !is_replaced || is_tunnel) {
            return Ok(Reply { head, body, filters });
        }
        set_length(&mut head.headers, length);
        let body = Box::new(ProcessedResponseBody { session: self.session, source: reader });
        Ok(Reply::new(head, ReplyBody::Transformed(TransformedBody { body, origin, limit })))
    }

    /// Returns the processor's own response, or the error that has ended the request.
    fn interrupted_reply(&self, exchange: &mut Exchange<'_>) -> Result<Reply, ProxyError> {
        let Some(immediate) = self.session.take_immediate_response() else {
            return Err(self.session.error());
        };
        let response = messages::immediate_response(*immediate, exchange.context.is_grpc);
        let mut response = response.map_err(|failure| self.session.reject(&failure))?;
        response.extensions_mut().insert(PolicyResponse);
        exchange.context.record.set_responder(Responder::Gateway);
        Ok(Reply::generated(response))
    }
}

fn mark_response_decoded(headers: &mut HeaderMap) {
    encoding::mark_decoded(headers);
    weaken_etag(headers);
}

/// Makes `Content-Length` describe the processed body, for the later stages and processors.
fn set_length(headers: &mut HeaderMap, length: Option<u64>) {
    match length {
        Some(length) => headers.insert(header::CONTENT_LENGTH, length.into()),
        None => headers.remove(header::CONTENT_LENGTH),
    };
}
