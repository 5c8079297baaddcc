//! Send a request to one endpoint, and wait for the head of its response.
//!
//! Job: choose an endpoint, take a pooled connection or open one, send under deadlines, and decide whether a
//! failure may be met by sending again: always where the request never left; where a reused connection turned
//! out to be closed before any byte of a response, if the method is idempotent and nothing of a body is gone
//! (RFC 9110, section 9.2.2; RFC 9112, section 9.3.1). So a stale pooled connection never becomes a 502.
//! Beyond that a route's `retries` say what is tried again, and `retry` decides.
//! Neighbours: `exchange` calls it, `pool` lends, `upload` carries the body.

use std::{
    future::poll_fn,
    rc::Rc,
    task::Poll,
    time::{Duration, Instant},
};

use http::{StatusCode, response};

use crate::{
    config::document::Retries,
    proxy::{
        exchange::{
            client::Client,
            record::{LogFields, Record},
            upload::Upload,
        },
        framing::proxy_protocol,
        head::grpc,
        upstream::{
            EndpointQuery, LocalUpstream, SelectedEndpoint,
            outgoing::{Outgoing, ResponseError},
            pool::{Pool, PooledConnection},
            retry::{self, RetryReason},
        },
        worker::{
            deadline::{Limit, Wait},
            error::ProxyError,
        },
    },
};

/// How often a request that an endpoint has not processed is sent again, in addition to `retries`. Twice, because an endpoint may
/// refuse a stream and then close the connection.
const UNSENT_MAX: u32 = 2;

/// How many other endpoints get a request that one took no connection for, whatever `retries` say.
const OTHERS_MAX: u32 = 3;

/// Why such a request is sent again: a label.
const STALE: &str = "stale";

const GRPC_OVER_HTTP1: &str = "the endpoint ended a gRPC call over HTTP/1.1: if it speaks HTTP/2, write `protocol: h2c` for its service";

/// Between two tries of a request that an endpoint has no room for: at first, and at most.
const ROOM_PAUSE_MIN: Duration = Duration::from_millis(5);
const ROOM_PAUSE_MAX: Duration = Duration::from_millis(100);

/// How a request is to be sent.
#[derive(Debug)]
pub(crate) struct ForwardOptions<'a> {
    /// Of what `consistent_hash` looks at.
    pub(crate) hash: Option<u64>,
    /// The endpoint that the client's cookie names.
    pub(crate) pinned: Option<u64>,
    pub(crate) retries: Option<&'a Retries>,
    /// For one attempt, from its last byte to the head of the response.
    pub(crate) response_within: Duration,
    /// How long a body may stand still.
    pub(crate) idle: Duration,
    /// The end of the route's time.
    pub(crate) until: Option<Instant>,
    /// The end of the client's own patience, which says nothing of an endpoint.
    pub(crate) call_until: Option<Instant>,
    pub(crate) is_grpc: bool,
    /// The client's body, where it has one.
    pub(crate) upload: Option<&'a Upload>,
}

/// How one attempt ended.
enum Attempt {
    Responded(response::Parts),
    /// The request never left, or met a connection that the endpoint had closed: it may be sent again.
    Unsent,
    /// The endpoint had no room for the request, and has done nothing with it.
    Refused,
    Failed(ProxyError),
}

/// A request's attempts so far.
struct RetryState<'a> {
    client: &'a Client,
    upstream: &'a Rc<LocalUpstream>,
    options: &'a ForwardOptions<'a>,
    /// The endpoints that failed; nothing is allocated before one did.
    tried: Vec<u64>,
    retries: u32,
    /// Endpoints that took no connection for it.
    unreachable: u32,
    /// How long it waits before it asks for room again.
    room_pause: Duration,
    started: Instant,
    now: Instant,
    /// Why it is to be tried again, until it is.
    reason: Option<RetryReason>,
    error: Option<ProxyError>,
}

/// An endpoint's response, its body still to come.
#[derive(Debug)]
pub(crate) struct UpstreamResponse {
    pub(crate) head: response::Parts,
    /// What the body comes by.
    pub(crate) exchange: UpstreamExchange,
}

/// An endpoint and a connection to it.
#[derive(Debug)]
pub(crate) struct UpstreamExchange {
    pub(crate) pooled: PooledConnection,
    pub(crate) selected: SelectedEndpoint,
}

/// Sends the request and waits for the head of its response.
pub(crate) async fn forward(
    client: &Client,
    upstream: &Rc<LocalUpstream>,
    outgoing: &mut Outgoing,
    options: &ForwardOptions<'_>,
    record: &Record,
) -> Result<UpstreamResponse, ProxyError> {
    let log = record.log_fields().map(|log| &**log);
    let trace = record.trace();
    let mut retry = RetryState::new(client, upstream, options, record.started);
    let mut unsent = 0;
    loop {
        let own = retry.take_own_connection();
        let (selected, own) = match own {
            Some((selected, pooled)) => (selected, Some(pooled)),
            None => (retry.choose()?, None),
        };
        let address = &selected.pool().target.address;
        if let Some(log) = log {
            log.attempt(address);
        }
        if let Some(trace) = trace {
            outgoing.continue_trace(&trace.begin_attempt(client.worker.random(), address));
        }
        let service = &*upstream.plan.service;
        let idle = match own {
            None if unsent == 0 && service.send_proxy_protocol.is_none() => {
                selected.pool().take_idle(&service.pool, retry.now, outgoing.is_repeatable())
            }
            own => own,
        };
        let connected = match idle {
            Some(pooled) => Ok(pooled),
            // Boxed: most requests find a connection, and have no room in their tasks for opening one.
            None => Box::pin(open(client, upstream, selected.pool(), options.until, log)).await,
        };
        let (pooled, attempt) = match connected {
            Ok(mut pooled) => {
                if let Some(upload) = options.upload {
                    upload.goes_to(&selected);
                }
                let attempt = send(client, &mut pooled, outgoing, options).await;
                (Some(pooled), attempt)
            }
            Err(error) => (None, Attempt::Failed(error)),
        };
        if let Some(trace) = trace {
            trace.end_attempt(attempt.outcome());
        }
        let pause = match (attempt, pooled) {
            (Attempt::Responded(head), Some(pooled)) => {
                let status = if options.is_grpc { grpc::status(&head.headers) } else { None };
                let reason = status.map_or(RetryReason::Status(head.status), RetryReason::Grpc);
                judge(&selected, reason, client.worker.deadlines.ticked());
                if head.status.is_server_error() {
                    record.failed_at(address);
                }
                let pause =
                    if retry.may_repeat(reason, outgoing) { retry.again(&selected, reason) } else { None };
                let Some(pause) = pause else {
                    if let Some(upload) = options.upload {
                        upload.is_responded_to();
                    }
                    return Ok(UpstreamResponse { head, exchange: UpstreamExchange { pooled, selected } });
                };
                selected.count(head.status);
                // A connection whose response is not read to its end cannot carry another one.
                pooled.give_back();
                pause
            }
            (Attempt::Unsent, _) if unsent < UNSENT_MAX => {
                upstream.metrics.retry(STALE);
                unsent += 1;
                continue;
            }
            (Attempt::Refused, _) if retry.may_wait_for_room() => {
                upstream.metrics.retry(STALE);
                retry.next_room_pause()
            }
            (attempt, pooled) => {
                let error = attempt.error();
                let Some(reason) = retry.classify(&error) else { return Err(error) };
                if grpc::is_over(options.call_until) {
                    return Err(error);
                }
                record.failed_at(address);
                selected.gave_no_response(&error);
                if pooled.is_some() && !retry.may_repeat(reason, outgoing) {
                    return Err(error);
                }
                let pause =
                    retry.elsewhere(&selected, &error, reason).or_else(|| retry.again(&selected, reason));
                let Some(pause) = pause else { return Err(error) };
                retry.error = Some(error);
                pause
            }
        };
        drop(selected);
        retry.pause(pause).await;
    }
}

// === impl Attempt ===

impl Attempt {
    /// As a trace has it.
    fn outcome(&self) -> Result<StatusCode, &'static str> {
        match self {
            Self::Responded(head) => Ok(head.status),
            Self::Unsent | Self::Refused => Err(STALE),
            Self::Failed(error) => Err(error.row().reason),
        }
    }

    /// What it comes to where there is no further one.
    fn error(self) -> ProxyError {
        match self {
            Self::Failed(error) => error,
            Self::Refused => ProxyError::PoolOverload,
            Self::Responded(_) | Self::Unsent => ProxyError::UpstreamReset,
        }
    }
}

// === impl RetryState ===

impl<'a> RetryState<'a> {
    fn new(
        client: &'a Client,
        upstream: &'a Rc<LocalUpstream>,
        options: &'a ForwardOptions<'a>,
        now: Instant,
    ) -> Self {
        if options.retries.is_some() {
            upstream.budget.request(now);
        }
        Self {
            client,
            upstream,
            options,
            tried: Vec::new(),
            retries: 0,
            unreachable: 0,
            room_pause: Duration::ZERO,
            started: now,
            now,
            reason: None,
            error: None,
        }
    }

    /// The connection that the client has logged in on, with its endpoint.
    fn take_own_connection(&self) -> Option<(SelectedEndpoint, PooledConnection)> {
        let (endpoint, pooled) = self.client.own_connections()?.take(self.upstream)?;
        Some((self.upstream.select(endpoint, self.now), pooled))
    }

    /// The endpoint for the next attempt: one that was not tried, if there is one.
    fn choose(&mut self) -> Result<SelectedEndpoint, ProxyError> {
        let ForwardOptions { hash, pinned, retries, .. } = *self.options;
        let query = EndpointQuery { hash, pinned, tried: &self.tried, now: self.now };
        let selected = match self.upstream.choose(&query) {
            Err(_) if retries.is_some() && !self.tried.is_empty() => {
                self.upstream.choose(&EndpointQuery { tried: &[], ..query })
            }
            selected => selected,
        };
        // What went wrong before says more than that nobody else is left.
        let selected = selected.map_err(|error| self.error.take().unwrap_or(error))?;
        if let Some(reason) = self.reason.take() {
            self.upstream.metrics.retry(reason.label());
        }
        Ok(selected)
    }

    /// What kind of failure an error is; none if the endpoint is not to blame. A gRPC call fails with a status, if the route
    /// retries calls with that one.
    fn classify(&self, error: &ProxyError) -> Option<RetryReason> {
        let reason = RetryReason::of(error)?;
        let status = RetryReason::Grpc(error.grpc_status());
        let is_listed = self.options.retries.is_some_and(|retries| status.is_in(retries.on));
        Some(if self.options.is_grpc && is_listed { status } else { reason })
    }

    /// Whether a request that was sent may be sent again after this.
    fn may_repeat(&self, reason: RetryReason, outgoing: &Outgoing) -> bool {
        let replays = |retries: &Retries| self.retries < retries.attempts && retries.on.is_after_sending();
        self.options.retries.is_some_and(replays)
            && match reason {
                // A route that lists a status says that its calls may be made twice.
                RetryReason::Grpc(_) => outgoing.body.can_begin_again(),
                _ => outgoing.is_repeatable(),
            }
    }

    /// Whether there is another attempt after this failure, and after how long.
    fn again(&mut self, selected: &SelectedEndpoint, reason: RetryReason) -> Option<Duration> {
        let pause = match self.options.retries {
            None => return None,
            Some(retries) => {
                if self.retries >= retries.attempts || !reason.is_in(retries.on) {
                    return None;
                }
                let now = Instant::now();
                let pause = retry::pause(retries, self.retries, self.client.worker.random());
                let in_time = self.options.until.is_none_or(|until| now + pause < until);
                (in_time && self.upstream.budget.retry(retries.budget_percent, now)).then_some(pause)?
            }
        };
        self.retries += 1;
        self.tried.push(selected.id());
        self.reason = Some(reason);
        Some(pause)
    }

    /// The same for a request that never left: it goes to an endpoint that it was not sent to yet, whatever `retries` say.
    fn elsewhere(
        &mut self,
        selected: &SelectedEndpoint,
        error: &ProxyError,
        reason: RetryReason,
    ) -> Option<Duration> {
        let may_go = RetryReason::of(error) == Some(RetryReason::Connect)
            && self.unreachable < OTHERS_MAX
            && self.upstream.plan.endpoints.len() > self.tried.len() + 1
            && Instant::now() < self.ends();
        may_go.then(|| {
            self.unreachable += 1;
            self.tried.push(selected.id());
            self.reason = Some(reason);
            Duration::ZERO
        })
    }

    /// When nobody waits for its response any more.
    fn ends(&self) -> Instant {
        let end = self.started + self.options.response_within;
        self.options.until.map_or(end, |until| until.min(end))
    }

    /// Whether a request that was refused for want of room (RFC 9113, section 8.7) still has time.
    fn may_wait_for_room(&self) -> bool {
        Instant::now() + self.room_pause < self.ends()
    }

    /// How long it waits; each time longer.
    fn next_room_pause(&mut self) -> Duration {
        let next = (self.room_pause * 2).clamp(ROOM_PAUSE_MIN, ROOM_PAUSE_MAX);
        std::mem::replace(&mut self.room_pause, next)
    }

    async fn pause(&mut self, pause: Duration) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        self.now = Instant::now();
    }
}

/// What a response's status says of its endpoint: these are a gateway's own words for one that does not work.
fn judge(selected: &SelectedEndpoint, status: RetryReason, ticked: Instant) {
    match status {
        RetryReason::Status(StatusCode::BAD_GATEWAY) => selected.failed("it responded with 502"),
        RetryReason::Status(StatusCode::SERVICE_UNAVAILABLE) => selected.failed("it responded with 503"),
        RetryReason::Status(StatusCode::GATEWAY_TIMEOUT) => selected.failed("it responded with 504"),
        RetryReason::Grpc(grpc::UNAVAILABLE) => selected.failed("it responded with grpc-status 14"),
        _ => selected.succeeded(ticked),
    }
}

/// A connection that is new, or that another request just gave back.
async fn open(
    client: &Client,
    upstream: &LocalUpstream,
    pool: &Rc<Pool>,
    until: Option<Instant>,
    log: Option<&LogFields>,
) -> Result<PooledConnection, ProxyError> {
    let service = &*upstream.plan.service;
    // One time for all that it takes.
    let time = service.timeouts.connect;
    let end = client.worker.deadlines.coarse_now() + time;
    let limit = Limit { time, until: Some(until.map_or(end, |until| until.min(end))) };
    let now = || log.map(|log| (log, Instant::now()));
    let queued = now();
    let late = if pool.is_opening() { ProxyError::ConnectTimeout } else { ProxyError::PoolOverload };
    let pooled = client.deadline.within(limit, pool.take(&service.pool)).await;
    if let Some((log, since)) = queued {
        log.queued(since);
    }
    let mut pooled = pooled.ok_or(late)??;
    while pooled.connection().is_none() {
        let header = service.send_proxy_protocol.map(|version| proxy_protocol::write(version, &client.ends));
        let opened = now();
        let begun = client.worker.deadlines.coarse_now();
        let connect = pooled.connect(header.as_deref(), &client.worker, &client.server.node.forbidden);
        let connected = client.deadline.within(limit, connect).await;
        if let Some((log, since)) = opened {
            log.connected(since);
        }
        match connected.ok_or(ProxyError::ConnectTimeout)? {
            Err(error @ (ProxyError::TooManyConnections | ProxyError::NoLocalPort)) => {
                let replaced = pooled.replaced(&service.pool, error.clone());
                let replaced = client.deadline.within(limit, replaced).await;
                pooled = replaced.ok_or(error)??;
            }
            Ok(()) if client.server.may_be_anothers(upstream, &pool.target, begun) => {
                return Err(ProxyError::ConnectFailed);
            }
            connected => connected?,
        }
    }
    Ok(pooled)
}

/// Sends on a connection.
async fn send(
    client: &Client,
    pooled: &mut PooledConnection,
    outgoing: &Outgoing,
    options: &ForwardOptions<'_>,
) -> Attempt {
    let Some(connection) = pooled.connection() else { return Attempt::Failed(ProxyError::ConnectFailed) };
    connection.begin(outgoing);
    let (upload, mut wait) = (options.upload, Wait::default());
    let outcome = poll_fn(|cx| {
        if let Poll::Ready(outcome) = connection.poll_head(cx, |hints| client.hint(hints)) {
            return Poll::Ready(Some(outcome));
        }
        // Each piece of the body has a time of its own, and so has the response behind the last.
        if upload.is_some_and(Upload::take_moved) {
            wait.restart();
        }
        let time = upload.map_or(options.response_within, Upload::patience);
        if wait.is_over(&client.deadline, cx, Limit { time, until: options.until }) {
            return Poll::Ready(None);
        }
        Poll::Pending
    })
    .await;
    let error = match outcome {
        Some(Ok(head)) => return Attempt::Responded(head),
        None if upload.is_some_and(Upload::waits_for_client) => ProxyError::RequestTimeout,
        None => ProxyError::UpstreamTimeout,
        Some(Err(error)) => {
            if let Some(failure) = upload.and_then(Upload::failure) {
                return Attempt::Failed(failure);
            }
            if let ResponseError::OtherProtocol(hint) = error {
                return Attempt::Failed(ProxyError::UpstreamProtocol(hint));
            }
            let is_stale = connection.is_reused() && !connection.has_received() && outgoing.is_repeatable();
            // A body may have been read for a write that failed.
            let never_left = !connection.has_left() && outgoing.body.can_begin_again();
            if never_left && connection.is_refused() {
                return Attempt::Refused;
            }
            if is_stale || never_left {
                return Attempt::Unsent;
            }
            match error {
                ResponseError::TooLarge => ProxyError::UpstreamHeadTooLarge,
                ResponseError::Malformed => ProxyError::UpstreamMalformed,
                _ if grpc::is_over(options.call_until) => ProxyError::UpstreamTimeout,
                // What speaks HTTP/2 only may end the connection without a word.
                _ if options.is_grpc && outgoing.is_http1() && !connection.has_received() => {
                    ProxyError::UpstreamProtocol(GRPC_OVER_HTTP1)
                }
                _ => ProxyError::UpstreamReset,
            }
        }
    };
    Attempt::Failed(error)
}
