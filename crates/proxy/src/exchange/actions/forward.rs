//! Sends a request to an endpoint, with retries, and waits for the response head.
//!
//! A request that never left the gateway can always be retried. If a reused connection closes before any
//! response byte, the request is retried if its method is idempotent and its body can be replayed (RFC 9110,
//! section 9.2.2; RFC 9112, section 9.3.1). All other retries follow the route's `retries` setting. If no
//! endpoint takes a request, it may wait for the service's `timeouts.queue` or `timeouts.hold`.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    rc::Rc,
    task::Poll,
    time::{Duration, Instant},
};

use gogate_backoff::Backoff;
use gogate_config::document::Retries;
use gogate_http::{
    framing::proxy_protocol,
    head::grpc,
    memory::pressure,
    worker::{
        deadline::{TICK, TimeLimit, WaitTimer},
        error::ProxyError,
    },
};
use http::{StatusCode, response};

use super::{
    abandoned::{PendingAttempt, watch_connect},
    waiting::{self, WaitingRequest},
    write_batching::yield_to_ready_tasks,
};
use crate::{
    exchange::{
        body::upload::Upload,
        client::Client,
        record::{LogFields, Record},
    },
    upstream::{
        EndpointQuery, LocalUpstream, Refusal, SelectedEndpoint,
        outcome::{Outcome, Status},
        outgoing::{OutgoingRequest, ResponseError},
        pool::PooledConnection,
        retry::{self, RetryReason},
    },
};

/// Maximum number of automatic retries of a request that the endpoint did not process, in addition to the
/// route's `retries`. Two are needed, because an endpoint may refuse a stream and then close the connection.
const UNPROCESSED_REQUEST_RETRIES_MAX: u32 = 2;

/// The metric label for retries of requests that the endpoint did not process.
const STALE_CONNECTION_RETRY_LABEL: &str = "stale";

const GRPC_OVER_HTTP1_MESSAGE: &str = "the endpoint ended a gRPC call over HTTP/1.1: if it speaks HTTP/2, write `protocol: h2c` for its service";

/// The backoff after an endpoint has refused an HTTP/2 stream.
const REFUSED_STREAM_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// An endpoint is not blamed for closing a connection on which the client has paused its body for this long.
const STALLED_UPLOAD_TIME: Duration = Duration::from_secs(1);

/// After this time without a response, the trial of a half-open circuit breaker lets another request pass, because the trial may be a long poll.
const EXCLUSIVE_TRIAL_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct ForwardOptions<'a> {
    /// The hash of the request's key, for `consistent_hash` balancing.
    pub(crate) hash: Option<u64>,
    /// The endpoint that the client's sticky cookie selects.
    pub(crate) pinned: Option<u64>,
    /// The addresses of the endpoints that an extension has picked, in its order of preference.
    pub(crate) picked: Option<&'a [Box<str>]>,
    /// The address of the endpoint that has the request's stored state, and that is therefore tried first whatever its health.
    pub(crate) storing_endpoint: Option<&'a str>,
    pub(crate) retries: Option<&'a Retries>,
    /// The timeout of one attempt, from the last request byte to the response head.
    pub(crate) response_timeout: Duration,
    /// The idle timeout for request and response bodies.
    pub(crate) idle: Duration,
    /// The deadline for the response head, including all retries.
    pub(crate) until: Option<Instant>,
    /// The deadline of a subrequest's wait in the queue, which is that of the client's request.
    pub(crate) queue_until: Option<Instant>,
    /// The deadline from `grpc-timeout`. Its expiry is not counted as an endpoint failure.
    pub(crate) grpc_deadline: Option<Instant>,
    pub(crate) is_grpc: bool,
    /// Whether the gateway sends the request for itself, so that it is not an attempt of the client's request.
    pub(crate) is_subrequest: bool,
    /// Whether the client's request may already occupy capacity at this service. The subrequest must not wait then, because
    /// requests that all hold capacity and wait for more would block each other.
    pub(crate) is_exempt_from_limit: bool,
    /// Whether the client receives a stale response after a failure, which is better than a wait for `timeouts.hold`.
    pub(crate) has_stale_response: bool,
    /// Whether the service is a language model. The request then gets the provider's `Host`, and the caller reports the outcome to
    /// the endpoint, because a successful head may be followed by an error.
    pub(crate) is_for_model: bool,
    /// Whether the request is the call of an `ext_authz` or `ext_proc` policy.
    pub(crate) is_for_extension: bool,
    pub(crate) upload: Option<&'a Upload>,
    /// The flag that a caller with a timeout of its own sets before it cancels the request, so that the attempt counts as unanswered.
    pub(crate) has_timed_out: Option<&'a Cell<bool>>,
}

impl ForwardOptions<'_> {
    fn may_hold(&self, upstream: &LocalUpstream) -> bool {
        upstream.plan.service.timeouts.hold.is_some() && !self.has_stale_response
    }

    /// Returns the options of a request that the gateway sends for itself, which ends after `timeout` or at `until`.
    pub(crate) fn for_subrequest(
        upstream: &LocalUpstream,
        timeout: Duration,
        until: Option<Instant>,
    ) -> Self {
        let end = Instant::now() + timeout;
        Self {
            hash: None,
            pinned: None,
            picked: None,
            storing_endpoint: None,
            retries: None,
            response_timeout: timeout,
            idle: upstream.plan.service.timeouts.idle,
            until: Some(until.map_or(end, |until| until.min(end))),
            queue_until: until,
            grpc_deadline: None,
            is_grpc: false,
            is_subrequest: true,
            is_exempt_from_limit: false,
            has_stale_response: false,
            is_for_model: false,
            is_for_extension: false,
            upload: None,
            has_timed_out: None,
        }
    }
}

/// The result of one attempt to send a request.
enum AttemptResult {
    Responded(response::Parts),
    /// The request was not sent, or the connection was stale, so a retry is safe.
    Unsent,
    /// The endpoint refused the stream without processing the request.
    Refused,
    /// The request's deadline has passed, and left the endpoint too little time to be blamed for that.
    OutOfTime(ProxyError),
    Failed(ProxyError),
}

struct RetryState<'a> {
    client: &'a Client,
    upstream: &'a Rc<LocalUpstream>,
    options: &'a ForwardOptions<'a>,
    /// The ids of the endpoints that have failed.
    tried: Vec<u64>,
    retries: u32,
    /// The number of failovers after a failed connection attempt.
    unreachable: u32,
    /// The next backoff after a refused stream.
    refused_backoff: Duration,
    started: Instant,
    /// The deadline of [`ForwardOptions::until`], extended by the time in the queue.
    until: Option<Instant>,
    now: Instant,
    /// The reason for the upcoming retry. It is added to the retry metrics once an endpoint has been
    /// selected.
    reason: Option<RetryReason>,
    error: Option<ProxyError>,
    /// Set while the request waits for an endpoint, including its attempts to connect.
    waiting: Option<Box<WaitingRequest<'a>>>,
}

/// An endpoint's response whose body has not been read yet.
#[derive(Debug)]
pub(crate) struct UpstreamResponse {
    pub(crate) head: response::Parts,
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
    outgoing: &mut OutgoingRequest,
    options: &ForwardOptions<'_>,
    record: &Record,
) -> Result<UpstreamResponse, ProxyError> {
    if client.batches_writes.get() {
        client.is_yielding.set(true);
        yield_to_ready_tasks().await;
        client.is_yielding.set(false);
    }
    let log = record.log_fields().filter(|_| !options.is_subrequest).map(|log| &**log);
    let trace = record.trace();
    // The stages may have taken a long time, for example to buffer an upload.
    let began = record.started.max(client.worker.deadlines.last_tick_time());
    let mut retry = RetryState::new(client, upstream, options, began);
    if options.is_for_model
        && let Some(call) = &record.model_call
    {
        retry.tried.clone_from(&call.tried_endpoints());
    }
    let mut unsent = 0;
    let _open = (!options.is_subrequest).then(|| record.count_as_open());
    loop {
        let (selected, private) = match retry.select_endpoint() {
            Ok(selected) => selected,
            Err(refusal) => {
                unsent = 0;
                let Some(selected) = Box::pin(retry.wait_for_endpoint(refusal, log)).await? else { continue };
                let private = retry.take_private_connection(&selected);
                (selected, private)
            }
        };
        if pressure::refuses_growth() {
            return Err(ProxyError::OutOfMemory);
        }
        let address = &selected.pool().target.address;
        if let Some(log) = log {
            log.record_attempt(address);
        }
        if let Some(trace) = trace {
            if retry.is_held() {
                trace.discard_failed_attempt();
            }
            outgoing.continue_trace(&trace.begin_attempt(client.worker.random(), address));
        }
        let service = &*upstream.plan.service;
        let idle = match private {
            None if unsent == 0 && service.send_proxy_protocol.is_none() => {
                // An upload usually cannot be replayed once it has begun.
                selected.pool().take_idle(
                    &service.pool,
                    retry.now,
                    options.upload.is_none() && outgoing.is_repeatable(),
                )
            }
            private => private,
        };
        let connected = match idle {
            Some(pooled) => Ok(pooled),
            // Boxed so that connecting does not enlarge the tasks of requests that reuse a connection.
            None => Box::pin(open_connection(client, upstream, &selected, retry.until, log)).await,
        };
        let (pooled, attempt) = match connected {
            Ok(mut pooled) => {
                retry.waiting = None;
                if let Some(upload) = options.upload {
                    upload.begin_attempt(&selected);
                }
                if options.is_for_model {
                    outgoing.set_provider_host(service, &selected.pool().target.host);
                    record.model_call.as_ref().inspect(|call| call.mark_sent(selected.id()));
                }
                if let Some(deadline) = options.grpc_deadline.filter(|_| retry.now != began) {
                    outgoing.set_grpc_timeout(deadline.saturating_duration_since(Instant::now()));
                }
                let attempt = PendingAttempt {
                    pooled: &mut pooled,
                    selected: &selected,
                    service,
                    limit: TimeLimit { time: options.response_timeout, until: retry.until },
                    record: (!options.is_subrequest).then_some(record),
                    upload: options.upload,
                    has_timed_out: options.has_timed_out,
                    has_ended: false,
                };
                let attempt = send_attempt(client, attempt, outgoing, options).await;
                if !options.is_subrequest
                    && !matches!(attempt, AttemptResult::Unsent | AttemptResult::Refused)
                {
                    record.mark_sent();
                }
                (Some(pooled), attempt)
            }
            Err(error @ ProxyError::ConnectTimeout)
                if is_cut_short(
                    selected.selected_at(),
                    service.timeouts.connect.min(options.response_timeout),
                    retry.until,
                ) =>
            {
                selected.record_abandoned_connect();
                (None, AttemptResult::OutOfTime(error))
            }
            Err(error) => (None, AttemptResult::Failed(error)),
        };
        if let Some(trace) = trace {
            trace.end_attempt_span(attempt.span_outcome());
        }
        let pause = match (attempt, pooled) {
            (AttemptResult::Responded(head), Some(pooled)) => {
                let status = if options.is_grpc { grpc::parse_status(&head.headers) } else { None };
                let status = status.map_or(Status::Http(head.status), Status::Grpc);
                if !options.is_for_model {
                    selected.record_response_head(status, client.worker.deadlines.last_tick_time());
                }
                let reason = status.retry_reason();
                if head.status.is_server_error() {
                    record.record_failed_endpoint(address);
                }
                let pause = if retry.may_replay_request(reason, outgoing) {
                    retry.schedule_retry(&selected, reason)
                } else {
                    None
                };
                let Some(pause) = pause else {
                    if let Some(upload) = options.upload {
                        upload.mark_responded();
                    }
                    return Ok(UpstreamResponse { head, exchange: UpstreamExchange { pooled, selected } });
                };
                selected.count(head.status);
                // Release the connection before retrying. The pool closes it if the response has not been
                // read completely.
                pooled.give_back();
                pause
            }
            (AttemptResult::Unsent, _) if unsent < UNPROCESSED_REQUEST_RETRIES_MAX => {
                upstream.metrics.count_retry(STALE_CONNECTION_RETRY_LABEL);
                unsent += 1;
                continue;
            }
            (AttemptResult::Refused, _) if retry.may_retry_refused_stream() => {
                upstream.metrics.count_retry(STALE_CONNECTION_RETRY_LABEL);
                retry.next_refused_stream_backoff()
            }
            (AttemptResult::OutOfTime(error), _) => {
                record.record_failed_endpoint(address);
                selected.count(error.report_info().status);
                return Err(error);
            }
            (attempt, pooled) => {
                let error = attempt.into_error();
                let Some(reason) = retry.retry_reason(&error) else { return Err(error) };
                if grpc::is_deadline_expired(options.grpc_deadline) {
                    return Err(error);
                }
                record.record_failed_endpoint(address);
                selected.log_cause(&error, outgoing.path());
                let may_be_restarting = service.timeouts.hold.is_some() && waiting::is_temporary(&error);
                let may_hold = may_be_restarting && options.may_hold(upstream);
                if may_be_restarting {
                    selected.record_outage(error.operator_detail());
                    // Only the first attempt of a held request is counted.
                    if !retry.is_held() {
                        selected.count(error.report_info().status);
                    }
                } else {
                    selected.settle_error(&error);
                    selected.count(error.report_info().status);
                }
                if pooled.is_some() && !retry.may_replay_request(reason, outgoing) {
                    return Err(error);
                }
                let pause = match retry.is_held() {
                    true => None,
                    false => retry
                        .fail_over(&selected, &error, reason)
                        .or_else(|| retry.schedule_retry(&selected, reason)),
                };
                let Some(pause) = pause else {
                    if !may_hold {
                        return Err(error);
                    }
                    drop(selected);
                    let refusal = Refusal::Unavailable(ProxyError::NoHealthyEndpoint);
                    Box::pin(retry.wait_for_endpoint(refusal, log)).await?;
                    unsent = 0;
                    continue;
                };
                retry.error = Some(error);
                pause
            }
        };
        drop(selected);
        retry.wait_before_retry(pause).await;
    }
}

impl AttemptResult {
    /// Returns the status or the error reason for the attempt's trace span.
    fn span_outcome(&self) -> Result<StatusCode, &'static str> {
        match self {
            Self::Responded(head) => Ok(head.status),
            Self::Unsent | Self::Refused => Err(STALE_CONNECTION_RETRY_LABEL),
            Self::Failed(error) | Self::OutOfTime(error) => Err(error.report_info().reason),
        }
    }

    /// Returns the error to report if this attempt is the last.
    fn into_error(self) -> ProxyError {
        match self {
            Self::Failed(error) | Self::OutOfTime(error) => error,
            Self::Refused => ProxyError::PoolOverload,
            Self::Responded(_) | Self::Unsent => ProxyError::UpstreamReset,
        }
    }
}

impl<'a> RetryState<'a> {
    fn new(
        client: &'a Client,
        upstream: &'a Rc<LocalUpstream>,
        options: &'a ForwardOptions<'a>,
        now: Instant,
    ) -> Self {
        if options.retries.is_some() {
            upstream.plan.traffic.retry_budget().count_request(now);
        }
        Self {
            client,
            upstream,
            options,
            tried: Vec::new(),
            retries: 0,
            unreachable: 0,
            refused_backoff: Duration::ZERO,
            started: now,
            until: options.until,
            now,
            reason: None,
            error: None,
            waiting: None,
        }
    }

    /// Returns whether the request has waited because no endpoint was available, and has not reached an endpoint since.
    fn is_held(&self) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.is_held())
    }

    /// Takes the connection to the selected endpoint on which this client has authenticated, if there is one.
    fn take_private_connection(&self, selected: &SelectedEndpoint) -> Option<PooledConnection> {
        self.client.private_connections()?.take(selected.endpoint())
    }

    /// Selects the endpoint for the next attempt, preferring endpoints that have not been tried. Also returns the connection on
    /// which this client has authenticated, if there is one.
    fn select_endpoint(&mut self) -> Result<(SelectedEndpoint, Option<PooledConnection>), Refusal> {
        if let Some(endpoint) =
            self.client.private_connections().and_then(|own| own.endpoint_of(self.upstream))
        {
            let selected = self.upstream.select(&endpoint, self.now)?;
            let private = self.take_private_connection(&selected);
            return Ok((selected, private));
        }
        if let Some(address) = self.options.storing_endpoint.filter(|_| self.tried.is_empty())
            && let Some(selected) = self.upstream.select_address(address, self.now)
        {
            return Ok((selected?, None));
        }
        let ForwardOptions { hash, pinned, picked, retries, is_exempt_from_limit, .. } = *self.options;
        let query = EndpointQuery {
            hash,
            pinned,
            tried: &self.tried,
            is_exempt_from_limit,
            is_held: self.is_held(),
            ..EndpointQuery::any(self.now)
        };
        let picked = picked.and_then(|addresses| self.upstream.choose_among(addresses, &query));
        let selected = match picked.unwrap_or_else(|| self.upstream.choose(&query)) {
            Err(Refusal::Unavailable(_)) if retries.is_some() && !self.tried.is_empty() => self
                .upstream
                .choose(&EndpointQuery { tried: &[], ..query })
                .inspect(SelectedEndpoint::mark_as_repetition),
            selected => selected,
        }?;
        self.count_retry();
        Ok((selected, None))
    }

    /// Adds the upcoming attempt to the retry metrics, if it is a retry.
    fn count_retry(&mut self) {
        if let Some(reason) = self.reason.take() {
            self.upstream.metrics.count_retry(reason.label());
        }
    }

    /// Waits because no endpoint takes the request now. Returns the endpoint that has become free, or `None` if the request must
    /// select an endpoint again.
    #[cold]
    async fn wait_for_endpoint(
        &mut self,
        refusal: Refusal,
        log: Option<&LogFields>,
    ) -> Result<Option<SelectedEndpoint>, ProxyError> {
        let (client, upstream, begun) = (self.client, self.upstream, Instant::now());
        let may_hold = self.options.may_hold(upstream)
            && (self.error.as_ref().is_none_or(waiting::is_temporary) || self.retries > 0);
        let is_full = matches!(refusal, Refusal::Full(_));
        let selected = match refusal {
            Refusal::Unavailable(error) if !may_hold => {
                // The previous attempt's error is more informative than the lack of endpoints.
                let Some(pause) = self.backoff_without_endpoint(&error) else {
                    return Err(self.error.take().unwrap_or(error));
                };
                tokio::time::sleep(pause).await;
                // A new view passes the service's new endpoints on to `upstream`.
                client.server.view();
                None
            }
            refusal => {
                let until =
                    if is_full && self.options.is_subrequest { self.options.queue_until } else { self.until };
                let waiting = self.waiting.get_or_insert_with(|| {
                    Box::new(WaitingRequest::new(
                        &client.server,
                        upstream,
                        client.queue_key(),
                        &client.is_waiting,
                    ))
                });
                let result = waiting.wait(refusal, until).await;
                log.inspect(|log| log.add_pool_wait_time(begun));
                self.started = Instant::now();
                if is_full && self.retries == 0 && self.tried.is_empty() {
                    // Otherwise, a request could be sent with too little time left, and would waste the capacity that it waited for.
                    let extended = self.until.map(|until| until + (self.started - begun));
                    self.until = extended.into_iter().chain(self.options.grpc_deadline).min();
                }
                result?
            }
        };
        if !is_full {
            self.tried.clear();
            self.error.take_if(|_| may_hold);
        }
        if selected.is_some() {
            self.count_retry();
        }
        self.now = Instant::now();
        Ok(selected)
    }

    /// Uses one of the route's retries for a service without available endpoints. The retry budget does not apply, because
    /// no endpoint receives anything. An open circuit breaker is meant to fail requests at once.
    fn backoff_without_endpoint(&mut self, error: &ProxyError) -> Option<Duration> {
        let retries =
            self.options.retries.filter(|retries| retries.on.connect && self.retries < retries.attempts)?;
        let pause = retry::backoff_delay(retries, self.retries, self.client.worker.random());
        let in_time = self.until.is_none_or(|until| Instant::now() + pause < until);
        (in_time && !matches!(error, ProxyError::BreakerOpen)).then(|| {
            (self.retries, self.reason) = (self.retries + 1, self.reason.or(Some(RetryReason::Connect)));
            pause
        })
    }

    /// Returns the retry reason for an error, or `None` if the endpoint is not at fault. For a gRPC call, the
    /// reason is the gRPC status if the route retries that status.
    fn retry_reason(&self, error: &ProxyError) -> Option<RetryReason> {
        let reason = Outcome::of_error(error).consequences().retry?;
        let status = RetryReason::Grpc(error.grpc_status());
        let is_listed = self.options.retries.is_some_and(|retries| status.is_in(retries.on));
        Some(if self.options.is_grpc && is_listed { status } else { reason })
    }

    /// Returns whether a request that has reached an endpoint may be replayed after this failure.
    fn may_replay_request(&self, reason: RetryReason, outgoing: &OutgoingRequest) -> bool {
        let replays = |retries: &Retries| self.retries < retries.attempts && retries.on.is_after_sending();
        self.options.retries.is_some_and(replays)
            && match reason {
                // Retry a gRPC call even though POST is not idempotent, because a route that retries on a
                // gRPC status declares its calls safe to repeat.
                RetryReason::Grpc(_) => outgoing.body.is_replayable(),
                _ => outgoing.is_repeatable(),
            }
    }

    /// Schedules a retry under the route's `retries` and returns the backoff, or `None` if no retry is
    /// allowed.
    fn schedule_retry(&mut self, selected: &SelectedEndpoint, reason: RetryReason) -> Option<Duration> {
        let retries = self.options.retries?;
        if self.retries >= retries.attempts || !reason.is_in(retries.on) {
            return None;
        }
        let now = Instant::now();
        let pause = retry::backoff_delay(retries, self.retries, self.client.worker.random());
        let in_time = self.until.is_none_or(|until| now + pause < until);
        let (budget, minimum) =
            (self.upstream.plan.traffic.retry_budget(), self.upstream.plan.service.pool.min_retries);
        if !in_time || !budget.try_spend_retry(retries.budget_percent, minimum, now) {
            return None;
        }
        self.retries += 1;
        self.tried.push(selected.id());
        self.reason = Some(reason);
        Some(pause)
    }

    /// Schedules an immediate attempt on an untried endpoint after a connection failure, regardless of
    /// `retries`.
    fn fail_over(
        &mut self,
        selected: &SelectedEndpoint,
        error: &ProxyError,
        reason: RetryReason,
    ) -> Option<Duration> {
        let may_go = Outcome::of_error(error) == Outcome::Unreachable
            && retry::may_fail_over(self.unreachable, selected.was_down())
            && self.upstream.plan.endpoints.len() > self.tried.len() + 1
            && Instant::now() < self.deadline();
        may_go.then(|| {
            self.unreachable += 1;
            self.tried.push(selected.id());
            self.reason = Some(reason);
            Duration::ZERO
        })
    }

    fn deadline(&self) -> Instant {
        let end = self.started + self.options.response_timeout;
        self.until.map_or(end, |until| until.min(end))
    }

    /// Returns whether there is time to retry a refused stream (RFC 9113, section 8.7).
    fn may_retry_refused_stream(&self) -> bool {
        Instant::now() + self.refused_backoff < self.deadline()
    }

    /// Returns the current backoff and doubles it for the next refusal.
    fn next_refused_stream_backoff(&mut self) -> Duration {
        let next = REFUSED_STREAM_BACKOFF.delay_after(self.refused_backoff);
        std::mem::replace(&mut self.refused_backoff, next)
    }

    async fn wait_before_retry(&mut self, pause: Duration) {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        self.now = Instant::now();
    }
}

/// Returns whether the deadline `until` has ended a wait that began at `since` long before its usual `timeout`. That happens
/// if the request has spent its time elsewhere, for example in an upload or behind a cache lock.
fn is_cut_short(since: Instant, timeout: Duration, until: Option<Instant>) -> bool {
    until.is_some_and(|until| {
        until <= Instant::now() + TICK && until.saturating_duration_since(since) < timeout / 4 * 3
    })
}

/// Opens a connection, or takes one that another request has just returned to the pool.
async fn open_connection(
    client: &Client,
    upstream: &LocalUpstream,
    selected: &SelectedEndpoint,
    until: Option<Instant>,
    log: Option<&LogFields>,
) -> Result<PooledConnection, ProxyError> {
    let (service, pool) = (&*upstream.plan.service, selected.pool());
    // One timeout covers both waiting for a pool slot and connecting.
    let time = service.timeouts.connect;
    let new_limit = || {
        let end = client.worker.deadlines.coarse_now() + time;
        TimeLimit { time, until: Some(until.map_or(end, |until| until.min(end))) }
    };
    let now = || log.map(|log| (log, Instant::now()));
    let queued = now();
    let late = if pool.is_opening() { ProxyError::ConnectTimeout } else { ProxyError::PoolOverload };
    let (mut limit, mut slot) = (new_limit(), pin!(pool.take(&service.pool)));
    // A burst can need dozens of HTTP/2 connections, which are opened one by one. The timeout starts again as long as that succeeds.
    let pooled = loop {
        let established = pool.last_established_at();
        let pooled = client.deadline.run_with_timeout(limit, slot.as_mut()).await;
        let is_growing = pool.is_opening() && pool.last_established_at() > established;
        if is_growing {
            limit = new_limit();
        }
        if pooled.is_some() || !is_growing {
            break pooled;
        }
    };
    if let Some((log, since)) = queued {
        log.add_pool_wait_time(since);
    }
    let mut pooled = pooled.ok_or(late)??;
    while pooled.connection().is_none() {
        let header = service.send_proxy_protocol.map(|version| proxy_protocol::write(version, &client.ends));
        let opened = now();
        let begun = client.worker.deadlines.coarse_now();
        let connect = pooled.connect(header.as_deref(), &client.worker, &client.server.node.forbidden);
        let connected = watch_connect(selected, client.deadline.run_with_timeout(limit, connect)).await;
        if let Some((log, since)) = opened {
            log.add_connect_time(since);
        }
        match connected.ok_or(ProxyError::ConnectTimeout)? {
            Err(error @ (ProxyError::TooManyConnections | ProxyError::NoLocalPort)) => {
                let replaced = pooled.wait_for_released_connection(&service.pool, error.clone());
                let replaced = client.deadline.run_with_timeout(limit, replaced).await;
                pooled = replaced.ok_or(error)??;
            }
            Ok(()) if client.server.address_may_have_been_reassigned(upstream, &pool.target, begun) => {
                return Err(ProxyError::ConnectFailed);
            }
            connected => connected?,
        }
    }
    Ok(pooled)
}

/// Sends the request once on an open upstream connection and waits for the response head.
async fn send_attempt(
    client: &Client,
    mut attempt: PendingAttempt<'_>,
    outgoing: &OutgoingRequest,
    options: &ForwardOptions<'_>,
) -> AttemptResult {
    let (selected, timeouts, until) = (attempt.selected, &attempt.service.timeouts, attempt.limit.until);
    let Some(connection) = attempt.pooled.connection() else {
        return AttemptResult::Failed(ProxyError::ConnectFailed);
    };
    connection.begin(outgoing);
    let (upload, mut wait) = (options.upload, WaitTimer::default());
    let mut waits_since = selected.selected_at();
    let mut trial = selected.is_breaker_trial().then(|| Box::pin(tokio::time::sleep(EXCLUSIVE_TRIAL_TIME)));
    let outcome = poll_fn(|cx| {
        if trial.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some() {
            selected.allow_another_breaker_trial();
        }
        if let Poll::Ready(outcome) = connection.poll_head(cx, |hints| client.queue_early_hints(hints)) {
            return Poll::Ready(Some(outcome));
        }
        // Restart the timeout whenever the request body makes progress, so that the wait for the response is
        // timed from the last chunk.
        if upload.is_some_and(Upload::take_progress_flag) {
            wait.restart();
            selected.record_upload_progress();
            waits_since = client.worker.deadlines.last_tick_time();
        }
        let time = upload.map_or(options.response_timeout, Upload::timeout);
        if wait.is_over(&client.deadline, cx, TimeLimit { time, until }) {
            return Poll::Ready(None);
        }
        Poll::Pending
    })
    .await;
    attempt.has_ended = true;
    // A gRPC library reports an expired deadline even if its handler hangs, so that status does not show that an extension works.
    let is_timeout = |head: &response::Parts| {
        options.is_for_extension && grpc::parse_status(&head.headers) == Some(grpc::DEADLINE_EXCEEDED)
    };
    let error = match outcome.filter(|result| !result.as_ref().is_ok_and(is_timeout)) {
        Some(Ok(head)) => return AttemptResult::Responded(head),
        None if upload.is_some_and(Upload::waits_for_client) => ProxyError::RequestTimeout,
        None => {
            if grpc::is_deadline_expired(options.grpc_deadline) {
                selected.record_abandoned_wait();
                return AttemptResult::Failed(ProxyError::UpstreamTimeout);
            }
            selected.record_timeout(timeouts.request);
            if is_cut_short(waits_since, options.response_timeout, until) {
                return AttemptResult::OutOfTime(ProxyError::UpstreamTimeout);
            }
            ProxyError::UpstreamTimeout
        }
        Some(Err(error)) => {
            if let Some(failure) = upload.and_then(Upload::failure) {
                return AttemptResult::Failed(failure);
            }
            if let ResponseError::OtherProtocol(hint) = error {
                return AttemptResult::Failed(ProxyError::UpstreamProtocol(hint));
            }
            // A process that stops resets the new connections that it has not accepted or read yet.
            let is_stale = (connection.is_reused() || (timeouts.hold.is_some() && connection.was_reset()))
                && !connection.has_received()
                && outgoing.is_repeatable();
            // An unsent request can be retried only if its body can be replayed, because the failed write may
            // already have consumed part of the body.
            let never_left = !connection.was_sent() && outgoing.body.is_replayable();
            if never_left && connection.is_refused() {
                return AttemptResult::Refused;
            }
            if is_stale || never_left {
                return AttemptResult::Unsent;
            }
            match error {
                // The endpoint has given up on a client that stopped sending its body.
                _ if upload.is_some_and(Upload::waits_for_client)
                    && waits_since.elapsed() >= STALLED_UPLOAD_TIME =>
                {
                    ProxyError::RequestTimeout
                }
                ResponseError::TooLarge => ProxyError::UpstreamHeadTooLarge,
                ResponseError::Malformed(cause) => ProxyError::UpstreamUnparsable(cause),
                _ if grpc::is_deadline_expired(options.grpc_deadline) => ProxyError::UpstreamTimeout,
                // A gRPC call over HTTP/1.1 was closed without a response. Report a protocol mismatch,
                // because the endpoint probably supports only HTTP/2.
                _ if options.is_grpc && outgoing.is_http1() && !connection.has_received() => {
                    ProxyError::UpstreamProtocol(GRPC_OVER_HTTP1_MESSAGE)
                }
                _ => ProxyError::UpstreamReset,
            }
        }
    };
    AttemptResult::Failed(error)
}
