//! A request's spans: its own, one for each attempt, and one for each policy that asks somebody.
//!
//! Job: [`Trace`] notes them while the request is under way and words them at its end, as OpenTelemetry's conventions for
//! HTTP and RPC have it. Invariants: only a request that is sampled has one; each attempt's endpoint is told that attempt's
//! span, so that a second gateway's spans hang where they belong; nothing of a query, a body or a credential is in a span.
//! Neighbours: `record` keeps it, `forward` and `admission` note, `telemetry::traces` sends.

use std::{
    borrow::Cow,
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use http::{HeaderMap, StatusCode};
use opentelemetry::{
    InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId, Value,
    trace::{SpanContext, SpanKind, Status, TraceState},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};

use crate::{
    proxy::head::{
        headers::{RequestId, without_port},
        trace_context::TraceContext,
    },
    telemetry::{access_log::Entry, metrics::OTHER},
};

/// Of what a client says so much is kept: spans wait for their collector in memory.
const TEXT_MAX: usize = 1 << 10;

/// The trace of a request under way.
#[derive(Debug)]
pub(crate) struct Trace {
    context: TraceContext,
    /// The client's span; none: the trace begins here.
    parent: Option<u64>,
    began: SystemTime,
    /// The span in which others begin now: the request's, or that of a policy.
    inside: Cell<u64>,
    children: RefCell<Vec<ChildSpan>>,
}

/// A request that has ended.
#[derive(Debug)]
pub(crate) struct Ended<'a> {
    /// As the access log has it.
    pub(crate) entry: &'a Entry<'a>,
    pub(crate) started: Instant,
    pub(crate) scheme: &'static str,
    /// None: it was no gRPC call.
    pub(crate) grpc_status: Option<u8>,
    /// What went wrong, where the client is not to blame.
    pub(crate) error: Option<String>,
}

/// A span inside the request's.
#[derive(Debug)]
struct ChildSpan {
    span: u64,
    parent: u64,
    work: Work,
    started: Instant,
    /// None: it is under way.
    ended: Option<Instant>,
}

#[derive(Debug)]
enum Work {
    /// An endpoint is asked. Without an outcome, it ended with the request.
    Attempt { endpoint: Arc<str>, outcome: Option<Result<StatusCode, &'static str>> },
    /// This policy asks somebody.
    Policy(&'static str),
}

/// A policy that asks somebody; dropped when it knows.
#[derive(Debug)]
pub(crate) struct PolicySpan(Rc<Trace>);

/// The parts of a span that differ.
struct SpanParts {
    span: u64,
    parent: Option<u64>,
    kind: SpanKind,
    name: Cow<'static, str>,
    /// Since the request began.
    from: Duration,
    until: Duration,
    attributes: Vec<KeyValue>,
    status: Status,
}

// === impl Trace ===

impl Trace {
    /// None: the request is not sampled. `span` is an id that nobody has; `samples` says of a client's trace whether this node
    /// records it, too, by the last half of its id.
    pub(crate) fn begin(
        request_id: &RequestId,
        headers: &HeaderMap,
        span: u64,
        samples: impl FnOnce(u64) -> bool,
    ) -> Option<Rc<Self>> {
        let (context, parent) = match request_id.begun_trace() {
            Some(begun) => (begun, None),
            None => {
                let theirs = TraceContext::of(headers).filter(|theirs| samples(theirs.last_half()))?;
                (TraceContext { span, ..theirs }, Some(theirs.span))
            }
        };
        context.is_sampled().then(|| {
            Rc::new(Self {
                context,
                parent,
                began: SystemTime::now(),
                inside: Cell::new(context.span),
                children: RefCell::default(),
            })
        })
    }

    /// An endpoint is tried; what it is to be told of the trace. `span` is an id that nobody has.
    pub(crate) fn begin_attempt(&self, span: u64, endpoint: &Arc<str>) -> TraceContext {
        self.begin_child(span, Work::Attempt { endpoint: Arc::clone(endpoint), outcome: None });
        TraceContext { span, ..self.context }
    }

    /// What the attempt has come to.
    pub(crate) fn end_attempt(&self, came_to: Result<StatusCode, &'static str>) {
        if let Some(ChildSpan { work: Work::Attempt { outcome, .. }, ended, .. }) =
            self.children.borrow_mut().last_mut()
        {
            (*outcome, *ended) = (Some(came_to), Some(Instant::now()));
        }
    }

    /// A policy asks somebody. `span` is an id that nobody has.
    pub(crate) fn begin_policy(self: &Rc<Self>, span: u64, policy: &'static str) -> PolicySpan {
        self.begin_child(span, Work::Policy(policy));
        self.inside.set(span);
        PolicySpan(Rc::clone(self))
    }

    fn begin_child(&self, span: u64, work: Work) {
        let (parent, started) = (self.inside.get(), Instant::now());
        self.children.borrow_mut().push(ChildSpan { span, parent, work, started, ended: None });
    }

    /// All spans of the request.
    pub(crate) fn spans(&self, request: &Ended<'_>) -> Vec<SpanData> {
        let children = self.children.take();
        let method = request.entry.method.unwrap_or_default();
        let mut spans = Vec::with_capacity(children.len() + 1);
        spans.push(self.data(self.own(request)));
        let is_sending = |child: &ChildSpan| {
            child.parent == self.context.span && matches!(child.work, Work::Attempt { .. })
        };
        let last = children.iter().rposition(is_sending);
        let mut sent = 0;
        for (place, child) in children.into_iter().enumerate() {
            let since = |at: Instant| at.saturating_duration_since(request.started);
            let mut until = child.ended.map_or(request.entry.total, since);
            let resent = is_sending(&child).then_some(sent).filter(|sent| *sent > 0);
            sent += i64::from(is_sending(&child));
            let (kind, name, attributes, status) = match child.work {
                Work::Policy(policy) => {
                    (SpanKind::Internal, Cow::Borrowed(policy), Vec::new(), Status::Unset)
                }
                Work::Attempt { endpoint, outcome } => {
                    let outcome = outcome.unwrap_or(Err("no_response"));
                    if outcome.is_ok() && Some(place) == last {
                        // The response is the request's own, with its body.
                        until = request.entry.total;
                    }
                    let is_error = outcome.map_or(true, |status| status.as_u16() >= 400);
                    let status = if is_error { Status::error("") } else { Status::Unset };
                    let attributes = of_attempt(method, &endpoint, resent, outcome);
                    (SpanKind::Client, Cow::Owned(in_name(method).to_owned()), attributes, status)
                }
            };
            let (span, parent, from) = (child.span, Some(child.parent), since(child.started));
            spans.push(self.data(SpanParts { span, parent, kind, name, from, until, attributes, status }));
        }
        spans
    }

    /// The request's own span.
    fn own(&self, request: &Ended<'_>) -> SpanParts {
        let Ended { entry, grpc_status, error, .. } = request;
        let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]).into_owned();
        let method = entry.method.unwrap_or_default();
        let target = text(entry.target.unwrap_or_default());
        let path = target.split('?').next().unwrap_or_default();
        let version =
            if entry.protocol == "HTTP/2.0" { "2" } else { entry.protocol.trim_start_matches("HTTP/") };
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
            Some(route) => format!("{} {route}", in_name(method)),
            None => in_name(method).to_owned(),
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
        SpanParts {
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

    fn data(&self, parts: SpanParts) -> SpanData {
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

// === impl PolicySpan ===

impl Drop for PolicySpan {
    fn drop(&mut self) {
        let policy = self.0.inside.replace(self.0.context.span);
        if let Some(child) = self.0.children.borrow_mut().iter_mut().find(|child| child.span == policy) {
            child.ended = Some(Instant::now());
        }
    }
}

// === words ===

/// A method in a span's name, which no client may invent.
fn in_name(method: &str) -> &str {
    if method == OTHER { "HTTP" } else { method }
}

fn of_attempt(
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
