//! Builds the spans of a sampled request: a server span, and a child for each attempt and remote policy call.
//!
//! Attributes follow OpenTelemetry's HTTP, RPC and GenAI conventions, and never include a query, a body or a
//! credential. Each endpoint receives the span id of its attempt as the parent for its own spans.

use std::{
    borrow::Cow,
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use gogate_http::head::{
    headers::{RequestId, without_port},
    trace_context::TraceContext,
};
use gogate_telemetry::{access_log::Entry, metrics::OTHER};
use http::{HeaderMap, StatusCode};
use opentelemetry::{
    InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId, Value,
    trace::{SpanContext, SpanKind, Status, TraceState},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};

/// Maximum size of a client-supplied attribute, because spans are buffered in memory until export.
const ATTRIBUTE_BYTES_MAX: usize = 1 << 10;

#[derive(Debug)]
pub(crate) struct Trace {
    context: TraceContext,
    /// The client's span id, or `None` if the trace starts at the gateway.
    parent: Option<u64>,
    began: SystemTime,
    /// The parent of new spans: the server span, or the span of a running policy.
    current_parent: Cell<u64>,
    children: RefCell<Vec<ChildSpan>>,
    /// The label of new attempts, while the request is sent to a language model.
    model_label: RefCell<Option<Rc<SpanLabel>>>,
}

/// A name and additional attributes for the spans of attempts.
#[derive(Debug)]
pub(crate) struct SpanLabel {
    pub(crate) name: String,
    pub(crate) attributes: Vec<KeyValue>,
}

#[derive(Debug)]
pub(crate) struct FinishedRequest<'a> {
    pub(crate) entry: &'a Entry<'a>,
    pub(crate) started: Instant,
    pub(crate) scheme: &'static str,
    /// The status, if the request was a gRPC call.
    pub(crate) grpc_status: Option<u8>,
    /// The `error.type` attribute, or `None` for a success or a client error.
    pub(crate) error: Option<String>,
    /// The attributes of a language model's response, which belong to the last attempt that has a label.
    pub(crate) model_attributes: Vec<KeyValue>,
}

#[derive(Debug)]
struct ChildSpan {
    span: u64,
    parent: u64,
    operation: SpanOperation,
    started: Instant,
    /// The end time, or `None` while the span is open.
    ended: Option<Instant>,
    label: Option<Rc<SpanLabel>>,
}

#[derive(Debug)]
enum SpanOperation {
    /// An attempt to reach an endpoint. It has no outcome if the request was cancelled first.
    Attempt { endpoint: Arc<str>, outcome: Option<Result<StatusCode, &'static str>> },
    /// A remote call made by a policy. The string is the policy's type.
    Policy(&'static str),
}

/// Ends a policy's span when dropped.
#[derive(Debug)]
pub(crate) struct PolicySpan(Rc<Trace>);

/// The fields that differ between the spans of one request.
struct SpanFields {
    span: u64,
    parent: Option<u64>,
    kind: SpanKind,
    name: Cow<'static, str>,
    /// The start of the span, relative to the start of the request.
    from: Duration,
    until: Duration,
    attributes: Vec<KeyValue>,
    status: Status,
}

impl Trace {
    /// Starts a trace whose server span has the id `span`, or returns `None` if the request is not sampled.
    /// The `samples` callback makes the sampling decision from the low 64 bits of the client's trace id.
    pub(crate) fn start_if_sampled(
        request_id: &RequestId,
        headers: &HeaderMap,
        span: u64,
        samples: impl FnOnce(u64) -> bool,
    ) -> Option<Rc<Self>> {
        let (context, parent) = match request_id.generated_trace_context() {
            Some(begun) => (begun, None),
            None => {
                let incoming = TraceContext::from_headers(headers)
                    .filter(|incoming| samples(incoming.trace_id_low_bits()))?;
                (TraceContext { span, ..incoming }, Some(incoming.span))
            }
        };
        context.is_sampled().then(|| {
            Rc::new(Self {
                context,
                parent,
                began: SystemTime::now(),
                current_parent: Cell::new(context.span),
                children: RefCell::default(),
                model_label: RefCell::default(),
            })
        })
    }

    /// Starts the span of an upstream attempt, with `span` as its id. Returns the trace context to send to
    /// the endpoint.
    pub(crate) fn begin_attempt(&self, span: u64, endpoint: &Arc<str>) -> TraceContext {
        self.begin_child_span(span, SpanOperation::Attempt { endpoint: Arc::clone(endpoint), outcome: None });
        TraceContext { span, ..self.context }
    }

    /// Sets the label of the attempts that begin from now on.
    pub(crate) fn label_attempts(&self, label: Option<SpanLabel>) {
        *self.model_label.borrow_mut() = label.map(Rc::new);
    }

    /// Removes the span of the last attempt if it has failed, so that the many attempts of a held request leave one span.
    pub(crate) fn discard_failed_attempt(&self) {
        self.children
            .borrow_mut()
            .pop_if(|last| matches!(last.operation, SpanOperation::Attempt { outcome: Some(Err(_)), .. }));
    }

    pub(crate) fn end_attempt_span(&self, result: Result<StatusCode, &'static str>) {
        if let Some(ChildSpan { operation: SpanOperation::Attempt { outcome, .. }, ended, .. }) =
            self.children.borrow_mut().last_mut()
        {
            (*outcome, *ended) = (Some(result), Some(Instant::now()));
        }
    }

    /// Starts the span of a policy's remote call, with `span` as its id.
    pub(crate) fn begin_policy_span(self: &Rc<Self>, span: u64, policy: &'static str) -> PolicySpan {
        self.begin_child_span(span, SpanOperation::Policy(policy));
        self.current_parent.set(span);
        PolicySpan(Rc::clone(self))
    }

    fn begin_child_span(&self, span: u64, operation: SpanOperation) {
        let (parent, started) = (self.current_parent.get(), Instant::now());
        let label = self.model_label.borrow().clone();
        self.children.borrow_mut().push(ChildSpan { span, parent, operation, started, ended: None, label });
    }

    /// Finishes the trace and returns all of its spans.
    pub(crate) fn spans(&self, request: &FinishedRequest<'_>) -> Vec<SpanData> {
        let children = self.children.take();
        let method = request.entry.method.unwrap_or_default();
        let mut spans = Vec::with_capacity(children.len() + 1);
        spans.push(self.span_data(self.server_span(request)));
        let is_sending = |child: &ChildSpan| {
            child.parent == self.context.span && matches!(child.operation, SpanOperation::Attempt { .. })
        };
        let last = children.iter().rposition(is_sending);
        let last_labelled = children.iter().rposition(|child| child.label.is_some());
        let mut sent = 0;
        for (index, child) in children.into_iter().enumerate() {
            let since = |at: Instant| at.saturating_duration_since(request.started);
            let mut until = child.ended.map_or(request.entry.total, since);
            let resent = is_sending(&child).then_some(sent).filter(|sent| *sent > 0);
            sent += i64::from(is_sending(&child));
            let (kind, mut name, mut attributes, status) = match child.operation {
                SpanOperation::Policy(policy) => {
                    (SpanKind::Internal, Cow::Borrowed(policy), Vec::new(), Status::Unset)
                }
                SpanOperation::Attempt { endpoint, outcome } => {
                    let outcome = outcome.unwrap_or(Err("no_response"));
                    if outcome.is_ok() && Some(index) == last {
                        // Extend the span of the last upstream attempt to the end of the request, so that it
                        // includes the transfer of the response body.
                        until = request.entry.total;
                    }
                    let is_error = outcome.map_or(true, |status| status.as_u16() >= 400);
                    let status = if is_error { Status::error("") } else { Status::Unset };
                    let attributes = attempt_attributes(method, &endpoint, resent, outcome);
                    (SpanKind::Client, Cow::Owned(method_in_span_name(method).to_owned()), attributes, status)
                }
            };
            if let Some(label) = &child.label {
                name = Cow::Owned(label.name.clone());
                attributes.extend_from_slice(&label.attributes);
            }
            if Some(index) == last_labelled {
                attributes.extend_from_slice(&request.model_attributes);
            }
            let (span, parent, from) = (child.span, Some(child.parent), since(child.started));
            spans.push(self.span_data(SpanFields {
                span,
                parent,
                kind,
                name,
                from,
                until,
                attributes,
                status,
            }));
        }
        spans
    }

    fn server_span(&self, request: &FinishedRequest<'_>) -> SpanFields {
        let FinishedRequest { entry, grpc_status, error, .. } = request;
        let text = |bytes: &[u8]| {
            String::from_utf8_lossy(&bytes[..bytes.len().min(ATTRIBUTE_BYTES_MAX)]).into_owned()
        };
        let method = entry.method.unwrap_or_default();
        let target = text(entry.target.unwrap_or_default());
        let path = target.split('?').next().unwrap_or_default();
        let version = match entry.protocol {
            "HTTP/2.0" => "2",
            "HTTP/3.0" => "3",
            other => other.trim_start_matches("HTTP/"),
        };
        let mut attributes = vec![
            KeyValue::new("http.request.method", method.to_owned()),
            KeyValue::new("http.response.status_code", i64::from(entry.status.unwrap_or_default())),
            KeyValue::new("url.scheme", request.scheme),
        ];
        let mut add = |key: &'static str, value: Option<String>| {
            attributes.extend(value.map(|value| KeyValue::new(key, Value::from(value))));
        };
        add("url.path", Some(path.to_owned()));
        add("network.protocol.version", Some(version.to_owned()));
        add("client.address", Some(text(entry.client)));
        add("server.address", entry.host.map(|host| without_port(&text(host)).to_owned()));
        add("user_agent.original", entry.user_agent.map(text));
        add("gogate.listener", Some(entry.listener.to_owned()));
        add("gogate.route", entry.route.map(str::to_owned));
        add("gogate.service", entry.service.map(str::to_owned));
        add("gogate.request_id", entry.request_id.map(text));
        add("error.type", error.clone());
        let mut name = match entry.route {
            Some(route) => format!("{} {route}", method_in_span_name(method)),
            None => method_in_span_name(method).to_owned(),
        };
        if let Some(status) = grpc_status {
            let call = path.trim_start_matches('/');
            let (service, method) = call.split_once('/').unwrap_or((call, ""));
            add("rpc.system", Some("grpc".to_owned()));
            add("rpc.service", Some(service.to_owned()));
            add("rpc.method", Some(method.to_owned()));
            attributes.push(KeyValue::new("rpc.grpc.status_code", i64::from(*status)));
            if entry.route.is_some() {
                name = call.to_owned();
            }
        }
        SpanFields {
            span: self.context.span,
            parent: self.parent,
            kind: SpanKind::Server,
            name: Cow::Owned(name),
            from: Duration::ZERO,
            until: entry.total,
            attributes,
            status: error.clone().map_or(Status::Unset, Status::error),
        }
    }

    fn span_data(&self, parts: SpanFields) -> SpanData {
        let id = |span: u64| SpanId::from_bytes(span.to_be_bytes());
        let trace = TraceId::from_bytes(self.context.trace.to_be_bytes());
        let flags = TraceFlags::new(self.context.flags);
        SpanData {
            span_context: SpanContext::new(trace, id(parts.span), flags, false, TraceState::default()),
            parent_span_id: parts.parent.map_or(SpanId::INVALID, id),
            parent_span_is_remote: parts.parent.is_some() && parts.parent == self.parent,
            span_kind: parts.kind,
            name: parts.name,
            start_time: self.began + parts.from,
            end_time: self.began + parts.until,
            attributes: parts.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: parts.status,
            instrumentation_scope: InstrumentationScope::builder("gogate").build(),
        }
    }
}

impl Drop for PolicySpan {
    fn drop(&mut self) {
        let policy = self.0.current_parent.replace(self.0.context.span);
        if let Some(child) = self.0.children.borrow_mut().iter_mut().find(|child| child.span == policy) {
            child.ended = Some(Instant::now());
        }
    }
}

/// Returns the method for a span name. Unknown methods become `HTTP`, to bound the number of names.
fn method_in_span_name(method: &str) -> &str {
    if method == OTHER { "HTTP" } else { method }
}

fn attempt_attributes(
    method: &str,
    endpoint: &str,
    resent: Option<i64>,
    outcome: Result<StatusCode, &'static str>,
) -> Vec<KeyValue> {
    let (host, port) = endpoint.rsplit_once(':').unwrap_or((endpoint, ""));
    let mut attributes = vec![
        KeyValue::new("http.request.method", method.to_owned()),
        KeyValue::new("server.address", host.trim_matches(['[', ']']).to_owned()),
        KeyValue::new("server.port", port.parse().unwrap_or(0_i64)),
    ];
    attributes.extend(resent.map(|times| KeyValue::new("http.request.resend_count", times)));
    attributes.push(match outcome {
        Ok(status) => KeyValue::new("http.response.status_code", i64::from(status.as_u16())),
        Err(reason) => KeyValue::new("error.type", reason),
    });
    attributes
}
