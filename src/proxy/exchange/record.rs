//! What is kept of a request until its end: then it is counted, and logged if the access log is on.
//!
//! Job: [`Record`] lives as long as the response's body; a request that opens a stream is counted when that begins.
//! Invariants: every request is counted once and logged at most
//! once, whatever becomes of it; without an access log nothing is kept for it, and each note costs one branch.
//! Neighbours: `exchange` begins it, `forward` notes the way to the endpoint in its [`LogFields`], `metrics` counts,
//! `telemetry::access_log` takes the line.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header, request::Parts};

use crate::{
    proxy::{
        exchange::{
            client::Client,
            trace::{self, PolicySpan, Trace},
        },
        head::{
            client_address::{TrustedProxies, client_address},
            grpc,
            headers::RequestId,
        },
        net::relay::Carried,
        policy::Credentials,
        routing::view::View,
        upstream::{SelectedEndpoint, endpoint::unix_ms, local_endpoint::LocalEndpoint},
        worker::{
            Worker,
            error::{ProxyError, Row},
            listener_state::ListenerState,
            metrics::{RouteMetrics, method_label},
        },
    },
    telemetry::{
        access_log::Entry,
        failures::{FailedRequest, UPSTREAM_STATUS},
    },
};

/// Characters of a failed request's path that are kept.
const PATH_MAX: usize = 256;

/// What a request is counted as when its client left before the response; nginx's number, for want of a standard.
const CLIENT_LEFT: u16 = 499;

/// How an exchange ended that no [`ProxyError`] ended. The first one holds until another is known.
pub(crate) const CLIENT_LEFT_REASON: &str = "client_left";
pub(crate) const COMPLETE: &str = "complete";
pub(crate) const UPSTREAM_CUT: &str = "upstream_cut";
/// It was still under way at the drain's deadline.
const DRAIN_CUT: &str = "drain_cut";
/// One side of a stream was gone without an end, which the other was told.
const RESET: &str = "reset";

/// A request being counted: what it has come to is counted when this is dropped.
#[derive(Debug)]
pub(crate) struct Record {
    client: Rc<Client>,
    pub(crate) metrics: Rc<RouteMetrics>,
    pub(crate) started: Instant,
    method: &'static str,
    /// 499 until there is a response: the client went away.
    status: u16,
    reason: &'static str,
    response_bytes: u64,
    /// It is a gRPC call.
    is_call: bool,
    /// It opened a stream, and is counted already.
    is_stream: bool,
    /// The status of a gRPC call, once the endpoint or the gateway has sent it.
    grpc_status: Option<u8>,
    /// Whose response it is, and since when the request was on its way there; none: the gateway's own.
    served: Option<(Rc<LocalEndpoint>, Instant)>,
    /// Whose request it is, once somebody asked.
    client_address: Option<IpAddr>,
    /// None: there is no access log, and the request is not sampled.
    log: Option<Rc<LogFields>>,
    /// The last endpoint that did not respond, or with 5xx.
    failed_at: RefCell<Option<Arc<str>>>,
    /// None: it has not failed, or nobody can look at more failures.
    failure: Option<Box<FailureNote>>,
}

/// What a request that failed was for.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
}

/// What is to be told of a request that failed.
#[derive(Debug)]
struct FailureNote {
    request_id: HeaderValue,
    host: Box<str>,
    path: Box<str>,
}

/// What only the access log and a trace want to know.
#[derive(Debug)]
pub(crate) struct LogFields {
    method: Method,
    /// Without keys, which nobody may read in a log.
    target: Uri,
    version: Version,
    host: Option<HeaderValue>,
    user: RefCell<Option<Box<[u8]>>>,
    user_agent: Option<HeaderValue>,
    request_id: HeaderValue,
    trace_id: Option<HeaderValue>,
    endpoint: RefCell<Option<Arc<str>>>,
    attempts: Cell<u32>,
    queue: Cell<Option<Duration>>,
    connect: Cell<Option<Duration>>,
    first_byte: Cell<Option<Instant>>,
    request_bytes: Cell<u64>,
    /// None: the request is not sampled.
    trace: Option<Rc<Trace>>,
}

/// A stream to be logged: when this is dropped.
#[derive(Debug)]
pub(crate) struct StreamRecord {
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    client: IpAddr,
    started: Instant,
    host: RefCell<Option<String>>,
    service: RefCell<Option<Arc<str>>>,
    endpoint: RefCell<Option<Arc<str>>>,
    attempts: Cell<u32>,
    connect: Cell<Option<Duration>>,
    reason: Cell<&'static str>,
    pub(crate) carried: Rc<Carried>,
}

// === impl Record ===

impl Record {
    /// A request whose head is here.
    pub(crate) fn begin(
        client: &Rc<Client>,
        view: &View,
        started: Instant,
        parts: &Parts,
        request_id: &RequestId,
        is_call: bool,
    ) -> Self {
        let mut record = Self {
            client: Rc::clone(client),
            metrics: Rc::clone(&client.worker.unrouted),
            started,
            method: method_label(&parts.method),
            status: CLIENT_LEFT,
            reason: CLIENT_LEFT_REASON,
            response_bytes: 0,
            is_call,
            is_stream: false,
            grpc_status: None,
            served: None,
            client_address: None,
            log: None,
            failed_at: RefCell::default(),
            failure: None,
        };
        let worker = &client.worker;
        let trace = worker.spans.as_ref().and_then(|spans| {
            // Whoever is not trusted cannot have more recorded than would be without him.
            let samples = |id| view.table.trusts(client.address) || spans.samples(id);
            Trace::begin(request_id, &parts.headers, worker.random(), samples)
        });
        if worker.access_log.is_some() || trace.is_some() {
            record.client_address(&parts.headers, &view.table.routing.trusted_proxies);
            let credentials = &view.table.routing.credentials;
            record.log = Some(Rc::new(LogFields::begin(parts, request_id, credentials, trace)));
        }
        record
    }

    /// Whose request it is.
    pub(crate) fn client(&self) -> &Rc<Client> {
        &self.client
    }

    /// The client's address, worked out once.
    pub(crate) fn client_address(&mut self, headers: &HeaderMap, trusted: &TrustedProxies) -> IpAddr {
        let peer = self.client.address;
        *self.client_address.get_or_insert_with(|| client_address(headers, peer, trusted))
    }

    /// A policy has verified who called; the first one's word counts.
    pub(crate) fn called_by(&self, user: &[u8]) {
        if let Some(log) = &self.log {
            log.user.borrow_mut().get_or_insert_with(|| user.into());
        }
    }

    /// The request goes by another id.
    pub(crate) fn renamed(&mut self, id: &HeaderValue) {
        if let Some(log) = self.log.as_mut().and_then(Rc::get_mut) {
            log.request_id = id.clone();
        }
    }

    /// None: the request is neither logged nor traced.
    pub(crate) fn log_fields(&self) -> Option<&Rc<LogFields>> {
        self.log.as_ref()
    }

    /// None: the request is not sampled.
    pub(crate) fn trace(&self) -> Option<&Rc<Trace>> {
        self.log.as_ref()?.trace.as_ref()
    }

    /// A policy asks somebody, until what this returns is dropped.
    pub(crate) fn begin_policy(&self, policy: &'static str) -> Option<PolicySpan> {
        self.trace().map(|trace| trace.begin_policy(self.client.worker.random(), policy))
    }

    /// The endpoint has responded: the request counts as one of its own.
    pub(crate) fn served_by(&mut self, selected: &SelectedEndpoint) {
        self.served = Some((Rc::clone(selected.endpoint()), selected.since()));
    }

    /// The endpoint's response has begun.
    pub(crate) fn responded(&mut self, status: StatusCode) {
        self.status = status.as_u16();
        if let Some(log) = &self.log {
            log.first_byte.set(Some(Instant::now()));
        }
    }

    /// The response is the beginning of a stream: how long that lasts says nothing of how long the client waited.
    pub(crate) fn begin_stream(&mut self) {
        self.count(Instant::now());
        self.is_stream = true;
    }

    fn count(&self, now: Instant) {
        self.metrics.count(self.method, self.status, now.saturating_duration_since(self.started));
        if let Some((endpoint, since)) = &self.served {
            endpoint.metrics().count(self.status, now.saturating_duration_since(*since));
        }
    }

    /// Whether a call's response has ended well, and without the status that it needs.
    pub(crate) fn lacks_status(&self) -> bool {
        self.is_call && self.grpc_status.is_none() && self.status == StatusCode::OK.as_u16()
    }

    /// It is a gRPC call, though its head did not say so at first.
    pub(crate) fn mark_grpc(&mut self) {
        self.is_call = true;
    }

    /// A response's head or its trailers may have the status of a gRPC call.
    pub(crate) fn grpc_said(&mut self, fields: &HeaderMap) {
        if self.is_call {
            self.grpc_status = grpc::status(fields).or(self.grpc_status);
        }
    }

    /// The route has a response of its own.
    pub(crate) fn responded_by_route(&mut self, status: StatusCode) {
        self.status = status.as_u16();
        self.reason = COMPLETE;
    }

    /// The gateway responds itself.
    pub(crate) fn failed(&mut self, row: &Row) {
        self.status = row.status.as_u16();
        self.reason = row.reason;
        // What the endpoint responded is counted already.
        self.served = None;
    }

    /// This endpoint did not respond, or with 5xx.
    pub(crate) fn failed_at(&self, endpoint: &Arc<str>) {
        *self.failed_at.borrow_mut() = Some(Arc::clone(endpoint));
    }

    /// The request will be among the worker's failures. The first path counts: it is the endpoint's, if one was asked.
    pub(crate) fn note_failure(&mut self, request_id: &HeaderValue, target: Target<'_>, status: StatusCode) {
        let worker = &self.client.worker;
        if self.failure.is_none() && worker.failures.wants(status, worker.deadlines.ticked()) {
            let (host, path) = (beginning(target.host).into(), beginning(target.path).into());
            self.failure = Some(Box::new(FailureNote { request_id: request_id.clone(), host, path }));
        }
    }

    /// So much more of the response's body went to the client.
    pub(crate) fn sent(&mut self, bytes: usize) {
        self.response_bytes += bytes as u64;
        if let Some((endpoint, _)) = &self.served {
            for counted in [&self.client.worker.metrics.bytes, &self.metrics.bytes, &endpoint.metrics().bytes]
            {
                counted.response.add(bytes as u64);
            }
        }
    }

    /// What became of the tunnel that was requested.
    pub(crate) fn carried(&mut self, carried: &Carried, ended: &Result<(), ProxyError>) {
        self.reason = reason_of(carried, ended);
        self.response_bytes += carried.down.get();
        if let Some(log) = &self.log {
            log.request_bytes.set(carried.up.get());
        }
    }

    /// What went wrong, where the client is not to blame.
    fn error(&self) -> Option<String> {
        let is_call_failed = self.is_call && self.grpc_status.is_some_and(grpc::is_server_error);
        match self.reason {
            COMPLETE if is_call_failed => self.grpc_status.map(|status| status.to_string()),
            COMPLETE => (self.status >= 500).then(|| self.status.to_string()),
            reason => {
                (self.status >= 500 || is_call_failed || reason == UPSTREAM_CUT).then(|| reason.to_owned())
            }
        }
    }

    /// How the endpoint's response ended. A refusal that is passed on keeps its reason.
    pub(crate) fn ended(&mut self, reason: &'static str) {
        if reason != COMPLETE || self.reason == CLIENT_LEFT_REASON {
            self.reason = reason;
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let now = Instant::now();
        let total = now.saturating_duration_since(self.started);
        if self.is_stream {
            self.metrics.count_stream(total);
        } else {
            self.count(now);
        }
        if self.is_call {
            let status = self.grpc_status.unwrap_or_else(|| match self.reason {
                CLIENT_LEFT_REASON => grpc::CANCELLED,
                _ => grpc::status_of_http(self.status),
            });
            self.metrics.count_grpc(status);
        }
        if let Some(failure) = self.failure.take() {
            self.client.worker.failures.add(failure.told(self, total));
        }
        if let Some(log) = self.log.take() {
            log.tell(self, total);
        }
    }
}

// === impl FailureNote ===

impl FailureNote {
    fn told(self, record: &Record, total: Duration) -> FailedRequest {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (route, service) = record.metrics.names();
        let client = match record.client_address {
            Some(address) => address.to_string(),
            None => text(record.client.peer.ip.as_bytes()),
        };
        FailedRequest {
            at_ms: unix_ms(),
            request_id: text(self.request_id.as_bytes()),
            client,
            method: record.method.to_owned(),
            host: self.host.into(),
            path: self.path.into(),
            status: record.status,
            reason: if record.reason == COMPLETE { UPSTREAM_STATUS } else { record.reason }.to_owned(),
            route: Arc::clone(route),
            service: Arc::clone(service),
            endpoint: record.failed_at.take().unwrap_or_default(),
            duration_ms: total.as_secs_f64() * 1e3,
        }
    }
}

/// As much of a path as is kept.
fn beginning(path: &str) -> &str {
    path.char_indices().nth(PATH_MAX).map_or(path, |(end, _)| &path[..end])
}

// === impl LogFields ===

impl LogFields {
    /// Nothing has looked at the request yet: however it ends, its keys are gone from here.
    fn begin(
        parts: &Parts,
        request_id: &RequestId,
        credentials: &Credentials,
        trace: Option<Rc<Trace>>,
    ) -> Self {
        let mut target = parts.uri.clone();
        credentials.leave_target(&mut target);
        Self {
            method: parts.method.clone(),
            target,
            version: parts.version,
            host: parts.headers.get(header::HOST).cloned(),
            user: RefCell::default(),
            user_agent: parts.headers.get(header::USER_AGENT).cloned(),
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

    /// An endpoint is tried.
    pub(crate) fn attempt(&self, endpoint: &Arc<str>) {
        self.attempts.set(self.attempts.get().saturating_add(1));
        *self.endpoint.borrow_mut() = Some(Arc::clone(endpoint));
    }

    /// It waited for a place in the pool since then.
    pub(crate) fn queued(&self, since: Instant) {
        add(&self.queue, since.elapsed());
    }

    /// A connection was opened, or not, since then.
    pub(crate) fn connected(&self, since: Instant) {
        add(&self.connect, since.elapsed());
    }

    /// So much more of the client's body was read.
    pub(crate) fn received(&self, bytes: usize) {
        self.request_bytes.set(self.request_bytes.get() + bytes as u64);
    }

    /// Says what has become of the request.
    fn tell(&self, record: &Record, total: Duration) {
        let client = &record.client;
        let vouched_for;
        let address = match record.client_address {
            Some(address) if address != client.address => {
                vouched_for = address.to_string();
                vouched_for.as_bytes()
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
        let (route, service) = record.metrics.names();
        let (listener, user, endpoint) =
            (client.listener.name.borrow(), self.user.borrow(), self.endpoint.borrow());
        let entry = Entry {
            client: address,
            listener: &listener,
            method: Some(self.method.as_str()),
            target: Some(target.as_bytes()),
            protocol: protocol(self.version),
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
                CLIENT_LEFT_REASON if client.worker.is_cut() => DRAIN_CUT,
                reason => reason,
            },
            request_id: Some(self.request_id.as_bytes()),
            trace_id: self.trace_id.as_ref().map(HeaderValue::as_bytes),
            user_agent: self.user_agent.as_ref().map(HeaderValue::as_bytes),
        };
        if let Some(lines) = &client.worker.access_log {
            lines.add(&entry);
        }
        if let (Some(trace), Some(spans)) = (&self.trace, &client.worker.spans) {
            spans.add(trace.spans(&trace::Ended {
                // As metrics name it: a client may invent methods.
                entry: &Entry { method: Some(record.method), ..entry },
                started: record.started,
                scheme: if client.peer.tls.is_some() { "https" } else { "http" },
                grpc_status: record.grpc_status.filter(|_| record.is_call),
                error: record.error(),
            }));
        }
    }
}

fn add(sum: &Cell<Option<Duration>>, more: Duration) {
    sum.set(Some(sum.get().unwrap_or_default() + more));
}

// === impl StreamRecord ===

impl StreamRecord {
    /// A stream that was accepted; none where there is no access log.
    pub(crate) fn begin(
        worker: &Rc<Worker>,
        listener: &Rc<ListenerState>,
        client: IpAddr,
    ) -> Option<Rc<Self>> {
        worker.access_log.as_ref()?;
        Some(Rc::new(Self {
            worker: Rc::clone(worker),
            listener: Rc::clone(listener),
            client,
            started: Instant::now(),
            host: RefCell::default(),
            service: RefCell::default(),
            endpoint: RefCell::default(),
            attempts: Cell::default(),
            connect: Cell::default(),
            reason: Cell::new(DRAIN_CUT),
            carried: Rc::default(),
        }))
    }

    /// The name that a TLS client requested.
    pub(crate) fn requested(&self, name: Option<String>) {
        *self.host.borrow_mut() = name;
    }

    /// Its service is known.
    pub(crate) fn goes_to(&self, service: &Arc<str>) {
        *self.service.borrow_mut() = Some(Arc::clone(service));
    }

    /// An endpoint is tried, now.
    pub(crate) fn attempt(&self, endpoint: &Arc<str>) -> Instant {
        self.attempts.set(self.attempts.get().saturating_add(1));
        *self.endpoint.borrow_mut() = Some(Arc::clone(endpoint));
        Instant::now()
    }

    /// A connection was opened, or not, since then.
    pub(crate) fn connected(&self, since: Instant) {
        add(&self.connect, since.elapsed());
    }

    /// What became of it.
    pub(crate) fn ended(&self, result: &Result<(), ProxyError>) {
        self.reason.set(match result {
            Ok(()) if self.endpoint.borrow().is_none() => CLIENT_LEFT_REASON,
            result => reason_of(&self.carried, result),
        });
    }
}

impl Drop for StreamRecord {
    fn drop(&mut self) {
        let Some(lines) = &self.worker.access_log else { return };
        lines.add(&Entry {
            client: self.client.to_string().as_bytes(),
            listener: &self.listener.name.borrow(),
            protocol: "TCP",
            host: self.host.borrow().as_deref().map(str::as_bytes),
            service: self.service.borrow().as_deref(),
            endpoint: self.endpoint.borrow().as_deref(),
            attempts: self.attempts.get(),
            connect: self.connect.get(),
            total: self.started.elapsed(),
            request_bytes: self.carried.up.get(),
            response_bytes: self.carried.down.get(),
            reason: self.reason.get(),
            ..Entry::default()
        });
    }
}

// === streams ===

/// How a stream ended.
fn reason_of(carried: &Carried, ended: &Result<(), ProxyError>) -> &'static str {
    match ended {
        Err(error) => error.row().reason,
        Ok(()) if carried.reset.get() => RESET,
        Ok(()) => COMPLETE,
    }
}

/// As the access log names it.
fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2.0",
        _ => "HTTP/1.1",
    }
}

// === refusals without a request ===

/// Counts and logs what was refused before there was a request to respond to; the id that its client is told.
pub(crate) fn refuse(
    worker: &Worker,
    listener: &ListenerState,
    client: &[u8],
    version: Version,
    refusal: &ProxyError,
) -> HeaderValue {
    let row = refusal.row();
    worker.metrics.reject(row.reason);
    let id = RequestId::of(&HeaderMap::new(), || worker.random(), |_| false).id;
    if worker.failures.wants(row.status, worker.deadlines.ticked()) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        worker.failures.add(FailedRequest {
            at_ms: unix_ms(),
            request_id: text(id.as_bytes()),
            client: text(client),
            method: String::new(),
            host: String::new(),
            path: String::new(),
            status: row.status.as_u16(),
            reason: row.reason.to_owned(),
            route: Arc::default(),
            service: Arc::default(),
            endpoint: Arc::default(),
            duration_ms: 0.0,
        });
    }
    if let Some(lines) = &worker.access_log {
        lines.add(&Entry {
            client,
            listener: &listener.name.borrow(),
            protocol: protocol(version),
            status: Some(row.status.as_u16()),
            reason: row.reason,
            request_id: Some(id.as_bytes()),
            ..Entry::default()
        });
    }
    id
}
