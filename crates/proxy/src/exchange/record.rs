//! Collects the data of a request for metrics, the access log, traces and the list of recent failures.
//!
//! Every request is counted once and logged at most once, when its [`Record`] is dropped with the response
//! body. A request that opens a long-lived stream is counted when the stream begins. Log fields are allocated
//! only if the request is logged or traced.

pub(crate) mod early_rejection;
mod logged_headers;
pub(super) mod model_call;
pub(super) mod provenance;
pub(super) mod redirect_loops;
pub(super) mod request_summary;
mod settlement;
pub(crate) mod stream;
pub(super) mod trace;

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    head::{
        client_address::{TrustedProxies, client_address},
        grpc,
        headers::RequestId,
    },
    memory::{CLOSED_FOR_MEMORY_REASON, Reservation, is_closing_connection},
    net::{relay::RelayStats, websocket::WebSocketState},
    worker::{
        Worker,
        error::ProxyError,
        metrics::{RouteMetrics, method_label},
    },
};
use gogate_telemetry::{
    access_log::{Entry, Lines, LoggedHeaders},
    clock::wall_clock_ms,
    failures::{FailedRequest, UPSTREAM_STATUS},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header, request::Parts};

use self::{
    model_call::ModelCall,
    provenance::Responder,
    request_summary::{RequestSummary, Target},
    settlement::{OpenRequest, Settlement},
    trace::{PolicySpan, Trace},
};
use crate::{
    exchange::client::Client,
    policy::CredentialRedactor,
    routing::view::View,
    upstream::{SelectedEndpoint, local_endpoint::LocalEndpoint, outcome::Outcome},
};

/// The status recorded if the client disconnects before the response, as in nginx.
const CLIENT_DISCONNECTED_STATUS: u16 = 499;

/// Reason codes for requests that end without a [`ProxyError`]. `client_left` is the initial value.
pub(crate) const CLIENT_DISCONNECTED_REASON: &str = "client_left";
pub(crate) const COMPLETE_REASON: &str = "complete";
pub(crate) const UPSTREAM_ABORTED_REASON: &str = "upstream_cut";
/// The request was still in flight when the drain deadline passed.
pub(super) const DRAIN_TIMEOUT_REASON: &str = "drain_cut";
/// One side of a tunnel aborted its connection, and the reset was passed on to the other side.
const CONNECTION_RESET_REASON: &str = "reset";

/// The telemetry of one request, which is reported on drop.
#[derive(Debug)]
pub(crate) struct Record {
    client: Rc<Client>,
    pub(crate) metrics: Rc<RouteMetrics>,
    pub(crate) started: Instant,
    method: &'static str,
    /// The response status, or 499 while there is no response.
    status: u16,
    reason: &'static str,
    response_bytes: u64,
    is_grpc: bool,
    /// Whether the request opened a long-lived stream, such as a WebSocket. Such a request is added to the
    /// metrics when the stream opens.
    is_stream: bool,
    /// The status of a gRPC call, once the endpoint or the gateway has sent it.
    grpc_status: Option<u8>,
    responder: Responder,
    /// The status that the route's service has sent.
    service_status: Option<u16>,
    pub(super) settlement: Settlement,
    /// The endpoint whose response the client receives, and the start of that attempt.
    served: Option<(Rc<LocalEndpoint>, Instant)>,
    /// The client's IP address, resolved on first use from the forwarding headers of trusted proxies.
    client_address: Option<IpAddr>,
    /// The data for the access log and traces, or `None` if the request is neither logged nor traced.
    log: Option<Rc<LogFields>>,
    /// The last endpoint that failed to respond or responded with 5xx.
    failed_at: RefCell<Option<Arc<str>>>,
    /// Set if the request has failed, or may still fail after its head has been freed.
    summary: OnceCell<RequestSummary>,
    /// Whether the request joins the worker's list of recent failures because of its status.
    has_listed_status: bool,
    /// The tokens of a request that was admitted for a language model.
    pub(super) model_call: Option<Rc<ModelCall>>,
}

/// Request data that only the access log and traces need.
#[derive(Debug)]
pub(crate) struct LogFields {
    method: Method,
    /// The request target with credentials removed from its query.
    target: Uri,
    version: Version,
    host: Option<HeaderValue>,
    user: RefCell<Option<Box<[u8]>>>,
    key_id: Cell<Option<u32>>,
    user_agent: Option<HeaderValue>,
    headers: RefCell<LoggedHeaders>,
    request_id: HeaderValue,
    trace_id: Option<HeaderValue>,
    endpoint: RefCell<Option<Arc<str>>>,
    attempts: Cell<u32>,
    queue: Cell<Option<Duration>>,
    connect: Cell<Option<Duration>>,
    first_byte: Cell<Option<Instant>>,
    request_bytes: Cell<u64>,
    /// The request's trace, or `None` if it is not sampled.
    trace: Option<Rc<Trace>>,
    /// Counts unusually large values, which are retained until the response ends.
    _memory: Reservation,
}

impl Record {
    pub(crate) fn new(
        client: &Rc<Client>,
        view: &View,
        started: Instant,
        parts: &Parts,
        request_id: &RequestId,
        is_grpc: bool,
    ) -> Self {
        let mut record = Self::unlogged(Rc::clone(client), started, &parts.method, is_grpc);
        let worker = &client.worker;
        let trace = worker.spans.as_ref().and_then(|spans| {
            // Apply the local sampling rate to traces from untrusted clients, so that they cannot force
            // sampling with a `traceparent` header.
            let samples = |id| view.table.is_trusted_proxy(client.address) || spans.samples(id);
            Trace::start_if_sampled(request_id, &parts.headers, worker.random(), samples)
        });
        if worker.access_log.is_some() || trace.is_some() {
            record.client_address(&parts.headers, &view.table.routing.trusted_proxies);
            let credentials = &view.table.routing.credentials;
            let log = record.log.insert(Rc::new(LogFields::new(parts, request_id, credentials, trace)));
            if let Some(layout) = worker.access_log.as_ref().and_then(Lines::layout_with_headers) {
                log.headers.borrow_mut().request =
                    logged_headers::copy(&layout.request_headers, &parts.headers, credentials);
            }
        }
        record
    }

    #[inline]
    fn unlogged(client: Rc<Client>, started: Instant, method: &Method, is_grpc: bool) -> Self {
        Self {
            metrics: Rc::clone(&client.worker.unrouted),
            client,
            started,
            method: method_label(method),
            status: CLIENT_DISCONNECTED_STATUS,
            reason: CLIENT_DISCONNECTED_REASON,
            response_bytes: 0,
            is_grpc,
            is_stream: false,
            grpc_status: None,
            responder: Responder::default(),
            service_status: None,
            settlement: Settlement::new(),
            served: None,
            client_address: None,
            log: None,
            failed_at: RefCell::default(),
            summary: OnceCell::new(),
            has_listed_status: false,
            model_call: None,
        }
    }

    /// Returns a record for a request of the gateway itself, which is neither logged nor counted for a route, because
    /// its counters end with the record.
    pub(crate) fn for_background_request(client: Rc<Client>) -> Self {
        let mut record = Self::unlogged(client, Instant::now(), &Method::GET, false);
        record.metrics = Rc::new(RouteMetrics::new(&Arc::default(), &Arc::default()));
        record
    }

    pub(crate) fn client(&self) -> &Rc<Client> {
        &self.client
    }

    /// Resolves the client's IP address from the forwarding headers of trusted proxies, and caches it.
    pub(crate) fn client_address(&mut self, headers: &HeaderMap, trusted: &TrustedProxies) -> IpAddr {
        let peer = self.client.address;
        *self.client_address.get_or_insert_with(|| client_address(headers, peer, trusted))
    }

    /// Records the authenticated user, and the id of a consumer's key. If several policies report a user, the first is logged.
    pub(crate) fn set_user(&self, user: &[u8], key_id: Option<u32>) {
        if let Some(log) = &self.log {
            log.key_id.set(key_id);
            log.user.borrow_mut().get_or_insert_with(|| user.into());
        }
    }

    pub(crate) fn set_request_id(&mut self, id: &HeaderValue) {
        if let Some(log) = self.log.as_mut().and_then(Rc::get_mut) {
            log.request_id = id.clone();
        }
    }

    /// Returns `None` if the request is neither logged nor traced.
    pub(crate) fn log_fields(&self) -> Option<&Rc<LogFields>> {
        self.log.as_ref()
    }

    /// Returns `None` if the request is not sampled for tracing.
    pub(crate) fn trace(&self) -> Option<&Rc<Trace>> {
        self.log.as_ref()?.trace.as_ref()
    }

    /// Starts a span for a policy's remote call. The span ends when it is dropped.
    pub(crate) fn begin_policy_span(&self, policy: &'static str) -> Option<PolicySpan> {
        self.trace().map(|trace| trace.begin_policy_span(self.client.worker.random(), policy))
    }

    /// Records that an attempt may have delivered the request to the route's service.
    pub(crate) fn mark_sent(&self) {
        self.settlement.was_sent.set(true);
    }

    #[inline]
    pub(crate) fn count_as_open(&self) -> OpenRequest<'_> {
        OpenRequest::new(&self.client, &self.metrics)
    }

    /// Records that the route's service has responded.
    pub(crate) fn record_service_response(&mut self, selected: &SelectedEndpoint, status: StatusCode) {
        (self.responder, self.service_status) = (Responder::Service, Some(status.as_u16()));
        self.settlement.last_attempt = Some(Outcome::of_http_status(status));
        self.served = Some((Rc::clone(selected.endpoint()), selected.selected_at()));
    }

    /// Records that the route's service has not responded.
    pub(crate) fn record_service_failure(&mut self, error: &ProxyError) {
        (self.service_status, self.settlement.last_attempt) = (None, Some(Outcome::of_error(error)));
    }

    /// Records that the client receives another response than the service's, and counts the endpoint's response now.
    pub(crate) fn set_responder(&mut self, responder: Responder) {
        self.responder = responder;
        self.settlement.has_cache_responded |= matches!(responder, Responder::Cache | Responder::StaleCache);
        if self.served.is_some() {
            self.count_for_endpoint(Instant::now());
            self.served = None;
        }
    }

    /// Returns whether the client receives a response from the cache, even if the service had to revalidate it.
    pub(crate) fn is_from_cache(&self) -> bool {
        matches!(self.responder, Responder::Cache | Responder::StaleCache)
    }

    /// Returns whether the cache has produced the response without calling the service.
    pub(crate) fn is_cache_hit(&self) -> bool {
        self.settlement.has_cache_responded && self.settlement.last_attempt.is_none()
    }

    /// Records the response head. A free request is refunded before the client can react to it with another request.
    #[inline]
    fn record_status(&mut self, status: StatusCode, outcome: Outcome) {
        self.status = status.as_u16();
        self.settlement.set_outcome(outcome);
        self.settlement.refund_if_free(&self.client);
    }

    /// Records the status and arrival time of the endpoint's response head.
    pub(crate) fn record_endpoint_response(&mut self, status: StatusCode) {
        self.record_status(status, Outcome::of_http_status(status));
        if let Some(log) = &self.log {
            log.first_byte.set(Some(Instant::now()));
        }
    }

    /// Counts the request now, so that the duration of a long-lived stream does not distort latency metrics.
    pub(crate) fn count_as_long_lived_stream(&mut self) {
        let now = Instant::now();
        self.update_request_metrics(now, now.saturating_duration_since(self.started));
        self.is_stream = true;
        self.settlement.stream_version = self.client.server.view().table.version();
    }

    fn update_request_metrics(&self, now: Instant, duration: Duration) {
        self.metrics.count(self.method, self.status, duration);
        self.count_for_endpoint(now);
        self.settlement.count_for_rollouts(&self.client, &self.metrics, self.status, duration);
    }

    fn count_for_endpoint(&self, now: Instant) {
        if let Some(((endpoint, since), status)) = self.served.as_ref().zip(self.service_status) {
            endpoint.metrics().count(status, now.saturating_duration_since(*since));
        }
    }

    fn final_grpc_status(&self) -> u8 {
        self.grpc_status.unwrap_or_else(|| match self.reason {
            CLIENT_DISCONNECTED_REASON => grpc::CANCELLED,
            _ => grpc::status_from_http_status(self.status),
        })
    }

    /// Returns whether a gRPC call has HTTP status 200 but no `grpc-status` yet.
    pub(crate) fn lacks_grpc_status(&self) -> bool {
        self.is_grpc && self.grpc_status.is_none() && self.status == StatusCode::OK.as_u16()
    }

    /// Marks a translated gRPC-Web request as a gRPC call.
    pub(crate) fn mark_grpc(&mut self) {
        self.is_grpc = true;
    }

    /// Records the `grpc-status` from response headers or trailers, if there is one.
    pub(crate) fn record_grpc_status(&mut self, fields: &HeaderMap) {
        if self.is_grpc
            && let Some(status) = grpc::parse_status(fields)
        {
            self.grpc_status = Some(status);
            self.settlement.set_grpc_status(status);
        }
    }

    /// Records a response that a route action or a policy has generated.
    pub(crate) fn record_local_response(&mut self, status: StatusCode) {
        self.record_status(status, Outcome::of_http_status(status));
        self.reason = COMPLETE_REASON;
    }

    /// Records an error response of the gateway.
    pub(crate) fn record_error(&mut self, error: &ProxyError) {
        let row = error.report_info();
        self.record_status(row.status, Outcome::of_error(error));
        self.reason = row.reason;
        self.set_responder(Responder::Gateway);
    }

    /// Records an endpoint that failed to respond or responded with 5xx.
    pub(crate) fn record_failed_endpoint(&self, endpoint: &Arc<str>) {
        *self.failed_at.borrow_mut() = Some(Arc::clone(endpoint));
    }

    /// Marks the request for the list of recent failures. The first call wins, because a forwarded request has
    /// freed its head by the time of later calls.
    pub(crate) fn mark_for_failure_log(
        &mut self,
        request_id: &HeaderValue,
        target: Target<'_>,
        status: StatusCode,
    ) {
        let worker = &self.client.worker;
        if !self.has_listed_status
            && worker.failures.should_store_failure(status, worker.deadlines.last_tick_time())
        {
            self.has_listed_status = true;
            self.summarize(request_id, target);
        }
    }

    /// Retains what the list of recent failures needs, in case the request stays unfinished.
    pub(super) fn summarize(&self, request_id: &HeaderValue, target: Target<'_>) {
        self.summary.get_or_init(|| RequestSummary::new(request_id, target));
    }

    /// Omits the request from the list of recent failures, because the client receives a cached response instead.
    pub(crate) fn unmark_for_failure_log(&mut self) {
        self.has_listed_status = false;
    }

    /// Counts response body bytes that were sent to the client.
    pub(crate) fn add_sent_bytes(&mut self, bytes: usize) {
        self.response_bytes += bytes as u64;
        if let Some((endpoint, _)) = &self.served {
            for counted in [&self.client.worker.metrics.bytes, &self.metrics.bytes, &endpoint.metrics().bytes]
            {
                counted.response.add(bytes as u64);
            }
        }
    }

    /// Records the byte counts and the result of a finished tunnel.
    pub(crate) fn record_tunnel_result(&mut self, carried: &RelayStats, ended: &Result<(), ProxyError>) {
        self.reason = relay_end_reason(carried, ended);
        // The bill stands, because the service may have done its work without ever replying.
        self.settlement.bill = None;
        match carried.websocket.get() {
            WebSocketState::Broken => self.settlement.set_outcome(Outcome::FailedAfterOutput),
            WebSocketState::Unanswered if ended.is_ok() => self.settlement.set_outcome(Outcome::Abandoned),
            WebSocketState::Unanswered | WebSocketState::Ordinary => {}
        }
        self.response_bytes += carried.down.get();
        if let Some(log) = &self.log {
            log.request_bytes.set(carried.up.get());
        }
    }

    /// Returns the span's `error.type`, or `None` for a success or a client error.
    fn span_error_type(&self) -> Option<String> {
        let is_call_failed = self.is_grpc && self.grpc_status.is_some_and(grpc::is_server_error);
        match self.reason {
            COMPLETE_REASON if is_call_failed => self.grpc_status.map(|status| status.to_string()),
            COMPLETE_REASON => (self.status >= 500).then(|| self.status.to_string()),
            reason => (self.status >= 500 || is_call_failed || reason == UPSTREAM_ABORTED_REASON)
                .then(|| reason.to_owned()),
        }
    }

    /// Records that the source of the response body has failed. A long-lived stream that `has_timed_out` may simply have had
    /// nothing more to send.
    pub(crate) fn record_truncation(&mut self, has_timed_out: bool) {
        self.reason = UPSTREAM_ABORTED_REASON;
        let is_quiet_stream = self.is_stream && has_timed_out;
        if is_quiet_stream {
            self.settlement.count_silence(&self.client, &self.metrics);
        }
        if !is_quiet_stream || self.response_bytes == 0 {
            self.settlement.set_outcome(Outcome::FailedAfterOutput);
        }
    }

    /// Records that the response body has no data for the client yet.
    pub(super) fn begin_body_wait(&mut self, has_length: bool) {
        let may_be_endless = self.is_stream || (!has_length && self.response_bytes > 0);
        self.settlement.begin_body_wait(&self.client, &self.metrics, may_be_endless);
    }

    #[inline]
    pub(super) fn end_body_wait(&mut self) {
        self.settlement.end_body_wait(&self.client, &self.metrics);
    }

    /// Records how the response body ended. If the response is a rejection from an authorization service,
    /// sending it completely does not overwrite the rejection's reason code.
    pub(crate) fn record_end_reason(&mut self, reason: &'static str) {
        if reason != COMPLETE_REASON || self.reason == CLIENT_DISCONNECTED_REASON {
            self.reason = reason;
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let now = Instant::now();
        let total = now.saturating_duration_since(self.started);
        if let Some(call) = &self.model_call {
            if self.client.worker.is_past_drain_deadline() {
                call.waive_attempt();
            }
            call.tally().has_broken |= self.reason != CLIENT_DISCONNECTED_REASON;
            call.settle();
            // A provider can report its failure in the body of a successful response.
            if call.has_failed() && matches!(self.settlement.outcome(), Outcome::Completed(_)) {
                self.record_truncation(false);
            }
        }
        if self.is_stream {
            self.metrics.count_stream(total);
        } else {
            self.update_request_metrics(now, total);
        }
        if let Some(summary) = self.summary.get() {
            list_if_failed(self, summary, total);
        }
        self.settlement.finish(&self.client, &self.metrics, self.is_stream.then_some(total));
        if self.is_grpc {
            self.metrics.count_grpc(self.final_grpc_status());
        }
        if let Some(log) = self.log.take() {
            log.emit_log_and_spans(self, total);
        }
    }
}

fn list_if_failed(record: &Record, summary: &RequestSummary, total: Duration) {
    let worker = &record.client.worker;
    let is_listed = record.has_listed_status
        || (record.settlement.is_unfinished(
            &record.client,
            total,
            record.is_stream && record.response_bytes > 0,
        ) && worker
            .failures
            .should_store_failure(StatusCode::BAD_GATEWAY, worker.deadlines.last_tick_time()));
    if !is_listed {
        return;
    }
    let ((route, service), [request_id, host, path]) =
        (record.metrics.route_and_service_names(), summary.id_host_and_path());
    let served_by = record
        .served
        .as_ref()
        .and_then(|(endpoint, _)| endpoint.pool())
        .map(|pool| Arc::clone(&pool.target.address));
    worker.failures.add(FailedRequest {
        at_ms: wall_clock_ms(),
        request_id,
        client: record.client_address.unwrap_or(record.client.address).to_string(),
        method: record.method.to_owned(),
        host,
        path,
        status: record.status,
        reason: match record.reason {
            COMPLETE_REASON if record.has_listed_status || record.is_grpc => UPSTREAM_STATUS,
            COMPLETE_REASON if record.settlement.outcome() == Outcome::Abandoned => {
                CLIENT_DISCONNECTED_REASON
            }
            COMPLETE_REASON => UPSTREAM_ABORTED_REASON,
            reason => reason,
        }
        .to_owned(),
        route: Arc::clone(route),
        service: Arc::clone(service),
        endpoint: served_by.or_else(|| record.failed_at.take()).unwrap_or_default(),
        duration_ms: total.as_secs_f64() * 1e3,
    });
}

impl LogFields {
    /// Copies the request data for the access log before any policy runs. Credentials are removed now, so
    /// that they are never logged, even if the request fails.
    fn new(
        parts: &Parts,
        request_id: &RequestId,
        credentials: &CredentialRedactor,
        trace: Option<Rc<Trace>>,
    ) -> Self {
        let mut target = parts.uri.clone();
        credentials.redact_query(&mut target);
        let user_agent = parts.headers.get(header::USER_AGENT).cloned();
        let target_bytes = target.path_and_query().map_or(0, |target| target.as_str().len());
        let bytes = target_bytes + user_agent.as_ref().map_or(0, HeaderValue::len);
        Self {
            _memory: Reservation::for_head(bytes),
            method: parts.method.clone(),
            target,
            version: parts.version,
            host: parts.headers.get(header::HOST).cloned(),
            user: RefCell::default(),
            key_id: Cell::default(),
            headers: RefCell::default(),
            user_agent,
            request_id: request_id.id.clone(),
            trace_id: request_id.trace_id(&parts.headers),
            endpoint: RefCell::default(),
            attempts: Cell::default(),
            queue: Cell::default(),
            connect: Cell::default(),
            first_byte: Cell::default(),
            request_bytes: Cell::default(),
            trace,
        }
    }

    /// Copies the response headers that the access log includes.
    pub(super) fn record_response_headers(
        &self,
        client: &Client,
        headers: &HeaderMap,
        length: impl FnOnce() -> Option<u64>,
    ) {
        if let names @ [_, ..] = logged_response_headers(&client.worker) {
            let view = client.server.view();
            self.headers.borrow_mut().response =
                logged_headers::copy_response(names, headers, length(), &view.table.routing.credentials);
        }
    }

    /// Records an attempt to reach an endpoint.
    pub(crate) fn record_attempt(&self, endpoint: &Arc<str>) {
        self.attempts.set(self.attempts.get().saturating_add(1));
        *self.endpoint.borrow_mut() = Some(Arc::clone(endpoint));
    }

    /// Adds the time spent waiting for a pool slot.
    pub(crate) fn add_pool_wait_time(&self, since: Instant) {
        add_duration(&self.queue, since.elapsed());
    }

    /// Adds the time spent on a connection attempt, successful or not.
    pub(crate) fn add_connect_time(&self, since: Instant) {
        add_duration(&self.connect, since.elapsed());
    }

    /// Counts request body bytes that were read from the client.
    pub(crate) fn add_received_bytes(&self, bytes: usize) {
        self.request_bytes.set(self.request_bytes.get() + bytes as u64);
    }

    /// Writes the access log entry and exports the spans.
    fn emit_log_and_spans(&self, record: &Record, total: Duration) {
        let client = &record.client;
        let forwarded_address;
        let address = match record.client_address {
            Some(address) if address != client.address => {
                forwarded_address = address.to_string();
                forwarded_address.as_bytes()
            }
            Some(_) | None => client.peer.ip.as_bytes(),
        };
        let absolute;
        let target = match self.target.path_and_query() {
            Some(target) if self.target.authority().is_none() => target.as_str(),
            _ => {
                absolute = self.target.to_string();
                &absolute
            }
        };
        let (route, service) = record.metrics.route_and_service_names();
        let (listener, user, endpoint) =
            (client.listener.name.borrow(), self.user.borrow(), self.endpoint.borrow());
        let key_id = self.key_id.get().map(|id| format!("{id:08x}"));
        let entry = Entry {
            client: address,
            listener: &listener,
            method: Some(self.method.as_str()),
            target: Some(target.as_bytes()),
            protocol: http_version_name(self.version),
            host: self.host.as_ref().map(HeaderValue::as_bytes),
            user: user.as_deref(),
            status: Some(record.status),
            route: Some(&**route).filter(|name| !name.is_empty()),
            service: Some(&**service).filter(|name| !name.is_empty()),
            endpoint: endpoint.as_deref(),
            attempts: self.attempts.get(),
            queue: self.queue.get(),
            connect: self.connect.get(),
            first_byte: self.first_byte.get().map(|at| at.saturating_duration_since(record.started)),
            total,
            request_bytes: self.request_bytes.get(),
            response_bytes: record.response_bytes,
            reason: match record.reason {
                CLIENT_DISCONNECTED_REASON if is_closing_connection() => CLOSED_FOR_MEMORY_REASON,
                CLIENT_DISCONNECTED_REASON if client.worker.is_past_drain_deadline() => DRAIN_TIMEOUT_REASON,
                reason => reason,
            },
            request_id: Some(self.request_id.as_bytes()),
            trace_id: self.trace_id.as_ref().map(HeaderValue::as_bytes),
            user_agent: self.user_agent.as_ref().map(HeaderValue::as_bytes),
            responder: (record.status != CLIENT_DISCONNECTED_STATUS
                || record.responder != Responder::Gateway)
                .then(|| record.responder.name()),
            service_status: record.service_status,
            key_id: key_id.as_deref(),
            model: record.model_call.as_deref().map(ModelCall::log_fields),
        };
        if let Some(lines) = &client.worker.access_log {
            lines.add_with_headers(&entry, &self.headers.borrow());
        }
        if let (Some(trace), Some(spans)) = (&self.trace, &client.worker.spans) {
            spans.add(trace.spans(&trace::FinishedRequest {
                // Use the sanitized HTTP method from the metrics in the span, because a client can send
                // arbitrary method names.
                entry: &Entry { method: Some(record.method), ..entry },
                started: record.started,
                scheme: if client.peer.tls.is_some() { "https" } else { "http" },
                grpc_status: record.grpc_status.filter(|_| record.is_grpc),
                error: record.span_error_type(),
                model_attributes:
                    record.model_call.as_deref().map(ModelCall::response_attributes).unwrap_or_default(),
            }));
        }
    }
}

pub(super) fn logged_response_headers(worker: &Worker) -> &[http::HeaderName] {
    worker
        .access_log
        .as_ref()
        .and_then(Lines::layout_with_headers)
        .map_or(&[], |layout| &layout.response_headers)
}

pub(super) fn add_duration(sum: &Cell<Option<Duration>>, more: Duration) {
    sum.set(Some(sum.get().unwrap_or_default() + more));
}

/// Returns the reason code for a finished tunnel or TCP stream.
pub(super) fn relay_end_reason(carried: &RelayStats, ended: &Result<(), ProxyError>) -> &'static str {
    match ended {
        Err(error) => error.report_info().reason,
        Ok(()) if carried.reset.get() => CONNECTION_RESET_REASON,
        Ok(()) => COMPLETE_REASON,
    }
}

/// Returns the name of an HTTP version in the access log.
pub(super) fn http_version_name(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2.0",
        Version::HTTP_3 => "HTTP/3.0",
        _ => "HTTP/1.1",
    }
}
