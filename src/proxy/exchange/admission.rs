//! Whether a request may pass, by all policies of its route.
//!
//! Job: run the policies that can tell by themselves, and ask others for those that cannot: the nodes that count small
//! budgets, and the service of `forward_auth`, with its own endpoints, pool and time. Invariant: nobody passes unasked:
//! where the service cannot be asked, or not in time, the request fails. Neighbours: `exchange` calls, `policy` judges,
//! `forward` asks.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{HeaderMap, Method, request::Parts, response};

use crate::proxy::{
    exchange::{
        client::Client,
        context::RequestContext,
        find_route::PreflightDoubt,
        forward::{ForwardOptions, UpstreamExchange, UpstreamResponse, forward},
        record::Record,
        response::{EndpointResponse, Outcome},
        routed::RoutedRequest,
    },
    framing::response::Part,
    policy::{Denied, ForwardAuth, PolicyInput, ResponsePolicies, RoutePolicies, Verifiers},
    routing::view::View,
    upstream::{body::RequestBody, outgoing::Outgoing, pool::PooledConnection},
    worker::{deadline::Limit, error::ProxyError},
};

/// How much is read of a body that nobody needs, and for how long, so that its connection can carry the next question.
const SKIPPED_BYTES_MAX: usize = 64 << 10;
const SKIPPED_WITHIN: Duration = Duration::from_secs(1);

/// The body of an authorization service's response. Nobody waits for it unless the client gets it: some services announce one
/// and never send it.
struct Unread {
    exchange: Option<UpstreamExchange>,
    /// How long it may stand still.
    idle: Duration,
}

/// Runs the policies of the request's route. An outcome: the request is not sent at all.
pub(super) async fn admit(
    policies: &Arc<RoutePolicies>,
    client: &Client,
    view: &View,
    parts: &mut Parts,
    request: &mut RoutedRequest<'_>,
    context: &mut RequestContext,
) -> Result<Option<Outcome>, ProxyError> {
    let RequestContext { request_id, record, policies: response_policies, .. } = context;
    let address = record.client_address(&parts.headers, &view.table.routing.trusted_proxies);
    let response_policies = response_policies.insert(ResponsePolicies::new(policies, parts, &request_id.id));
    let mut input = PolicyInput {
        parts,
        uri: &mut request.uri,
        readings: &request.readings,
        client: address,
        at: record.started,
        is_preflight: request.is_preflight,
        may_cache_preflight: request.doubt != Some(PreflightDoubt::NotToBeKept),
        is_upgrade: request.upgrade.is_some(),
        body_bytes_min: request.body_bytes_min,
        metrics: &client.worker.metrics,
        request_id: &request_id.id,
        claims: None,
        credentials: None,
        is_anonymous: false,
        consumer: None,
    };
    if let Some(response) = response_policies.run_before_auth(&mut input)? {
        return Ok(Some(Outcome::Local(response)));
    }
    // Boxed, both: requests that nobody is asked about have no room for it in their tasks.
    if policies.asks_owners() {
        let _span = record.begin_policy("rate_limit");
        Box::pin(policies.ask_owners(address, &client.worker.metrics, response_policies)).await?;
    }
    if policies.authenticates() {
        let authenticate =
            authenticate(policies, &mut input, response_policies, client, view, record, request.until);
        if let Err(denied) = Box::pin(authenticate).await {
            return refuse(denied, client, context, parts).map(Some);
        }
    }
    Ok(response_policies.run_after_auth(&mut input)?.map(Outcome::Local))
}

/// Asks who it is.
async fn authenticate(
    policies: &RoutePolicies,
    request: &mut PolicyInput<'_>,
    response_policies: &mut ResponsePolicies,
    client: &Client,
    view: &View,
    record: &Record,
    until: Option<Instant>,
) -> Result<(), Denied<Unread>> {
    let server = &client.server;
    let ask = async |policy: &ForwardAuth, question: HeaderMap| {
        ask_service(policy, &question, client, view, record, until).await
    };
    let verifiers = Verifiers { passwords: &server.node.passwords, verified: &server.verified, ask };
    let called_by = |user: &[u8]| record.called_by(user);
    policies.authenticate(request, response_policies, &verifiers, &called_by).await
}

/// Waits for the head of the service's response.
async fn ask_service(
    policy: &ForwardAuth,
    question: &HeaderMap,
    client: &Client,
    view: &View,
    record: &Record,
    until: Option<Instant>,
) -> Result<(response::Parts, Unread), ProxyError> {
    let _span = record.begin_policy("forward_auth");
    let upstream = &view.upstreams[policy.upstream];
    let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
    let mut question =
        Outgoing::new(Method::GET, &policy.target, question, None, RequestBody::None, scratch, transport);
    let end = Instant::now() + policy.timeout();
    let options = ForwardOptions {
        hash: None,
        pinned: None,
        retries: None,
        response_within: policy.timeout(),
        idle: upstream.plan.service.timeouts.idle,
        until: Some(until.map_or(end, |until| until.min(end))),
        call_until: None,
        is_grpc: false,
        upload: None,
    };
    let response = forward(client, upstream, &mut question, &options, record).await;
    let UpstreamResponse { head, exchange } = response.map_err(|error| {
        tracing::debug!(service = %policy.service(), ?error, "the authorization service cannot be reached");
        ProxyError::AuthUnavailable("the authorization service does not respond")
    })?;
    exchange.selected.count(head.status);
    Ok((head, Unread { exchange: Some(exchange), idle: options.idle }))
}

/// A service's refusal is the client's response, with a body of any length. A gRPC call is told in its own words.
fn refuse(
    Denied { error, response }: Denied<Unread>,
    client: &Client,
    context: &mut RequestContext,
    parts: &Parts,
) -> Result<Outcome, ProxyError> {
    let Some((head, mut body)) = response.filter(|_| !context.is_grpc) else { return Err(error) };
    let Some(exchange) = body.exchange.take() else { return Err(error) };
    context.count_failure(client, &error, parts);
    Ok(Outcome::Endpoint(EndpointResponse { head, exchange, limit: Limit::from(body.idle), upload: None }))
}

// === impl Unread ===

impl Drop for Unread {
    fn drop(&mut self) {
        let Some(UpstreamExchange { mut pooled, .. }) = self.exchange.take() else { return };
        let mut left = SKIPPED_BYTES_MAX;
        match poll_skip(&mut pooled, &mut left, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready(true) => pooled.give_back(),
            Poll::Ready(false) => {}
            // The task holds a place in the pool, and ends within its time or with the worker.
            Poll::Pending => drop(tokio::task::spawn_local(async move {
                let skipped = poll_fn(|cx| poll_skip(&mut pooled, &mut left, cx));
                if tokio::time::timeout(SKIPPED_WITHIN, skipped).await == Ok(true) {
                    pooled.give_back();
                }
            })),
        }
    }
}

/// Reads a body for nobody, at most `left` bytes of it; whether it has ended.
fn poll_skip(pooled: &mut PooledConnection, left: &mut usize, cx: &mut Context<'_>) -> Poll<bool> {
    while let Some(connection) = pooled.connection().filter(|connection| !connection.has_ended()) {
        match ready!(connection.poll_part(cx)) {
            Ok(Some(Part::Body(frame))) => match left.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
                Some(rest) => *left = rest,
                None => return Poll::Ready(false),
            },
            Ok(None) => break,
            Ok(Some(Part::Head(_) | Part::Hints(_))) | Err(_) => return Poll::Ready(false),
        }
    }
    Poll::Ready(true)
}
