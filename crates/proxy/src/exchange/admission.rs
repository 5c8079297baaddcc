//! Runs a route's policies on a request, including those that wait for another node or an authorization
//! service.
//!
//! If the `forward_auth` service is unreachable or times out, the request fails.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_http::{
    framing::response::ResponsePart,
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderMap, Method, request::Parts, response};

use crate::{
    exchange::{
        client::Client,
        context::RequestContext,
        find_route::PreflightAmbiguity,
        forward::{ForwardOptions, UpstreamExchange, UpstreamResponse, forward},
        record::Record,
        response::{EndpointResponse, Outcome},
        routed::RoutedRequest,
    },
    policy::{AuthFailure, ForwardAuth, PolicyInput, ResponsePolicies, RoutePolicies, Sender, Verifiers},
    routing::view::View,
    upstream::{body::RequestBody, outgoing::OutgoingRequest, pool::PooledConnection},
};

/// Limits on discarding an unneeded response body in order to reuse its connection.
const DISCARDED_BODY_BYTES_MAX: usize = 64 << 10;
const BODY_DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The unread body of a `forward_auth` service's response. The gateway waits for this body only when relaying
/// it to the client, because some services announce a body and never send it.
struct AuthResponseBody {
    exchange: Option<UpstreamExchange>,
    /// The idle timeout for reading the body.
    idle: Duration,
}

/// Runs the policies of the request's route. Returns `Some` if a policy has produced the response, in which
/// case the request is not forwarded.
pub(super) async fn run_request_policies(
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
        may_cache_preflight: request.ambiguity != Some(PreflightAmbiguity::Uncacheable),
        is_upgrade: request.upgrade.is_some(),
        body_bytes_min: request.body_bytes_min,
        metrics: &client.worker.metrics,
        request_id: &request_id.id,
        claims: None,
        credentials: None,
        is_anonymous: false,
        consumer: None,
        sender: Sender::new(&client.server.node.enforcer, &client.identity, record.started),
    };
    if let Some(response) = response_policies.run_before_auth(&mut input)? {
        return Ok(Some(Outcome::Local(response)));
    }
    // Box the futures for remote rate limits and authentication, so that they do not enlarge the tasks of
    // requests that need neither.
    if policies.has_remote_rate_limits() {
        let _span = record.begin_policy_span("rate_limit");
        Box::pin(policies.check_remote_rate_limits(address, &client.worker.metrics, response_policies))
            .await?;
    }
    if policies.has_authentication() {
        let authenticate =
            authenticate(policies, &mut input, response_policies, client, view, record, request.until);
        if let Err(denied) = Box::pin(authenticate).await {
            return relay_auth_rejection(denied, client, context, parts).map(Some);
        }
    }
    Ok(response_policies.run_after_auth(&mut input)?.map(Outcome::Local))
}

async fn authenticate(
    policies: &RoutePolicies,
    request: &mut PolicyInput<'_>,
    response_policies: &mut ResponsePolicies,
    client: &Client,
    view: &View,
    record: &Record,
    until: Option<Instant>,
) -> Result<(), AuthFailure<AuthResponseBody>> {
    let server = &client.server;
    let send_subrequest = async |policy: &ForwardAuth, subrequest: HeaderMap| {
        call_auth_service(policy, &subrequest, client, view, record, until).await
    };
    let verifiers = Verifiers {
        passwords: &server.node.passwords,
        verified: &server.verified,
        sessions: server.session_context(),
        send_subrequest,
    };
    let set_user = |user: &[u8]| record.set_user(user);
    policies.authenticate(request, response_policies, &verifiers, &set_user).await
}

/// Sends a subrequest to the authorization service and waits for the response head.
async fn call_auth_service(
    policy: &ForwardAuth,
    subrequest: &HeaderMap,
    client: &Client,
    view: &View,
    record: &Record,
    until: Option<Instant>,
) -> Result<(response::Parts, AuthResponseBody), ProxyError> {
    let _span = record.begin_policy_span("forward_auth");
    let upstream = &view.upstreams[policy.upstream];
    let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
    let mut subrequest = OutgoingRequest::new(
        Method::GET,
        &policy.target,
        subrequest,
        None,
        RequestBody::None,
        scratch,
        transport,
    );
    let end = Instant::now() + policy.timeout();
    let options = ForwardOptions {
        hash: None,
        pinned: None,
        retries: None,
        response_timeout: policy.timeout(),
        idle: upstream.plan.service.timeouts.idle,
        until: Some(until.map_or(end, |until| until.min(end))),
        grpc_deadline: None,
        is_grpc: false,
        upload: None,
    };
    let response = forward(client, upstream, &mut subrequest, &options, record).await;
    let UpstreamResponse { head, exchange } = response.map_err(|error| {
        tracing::debug!(service = %policy.service(), ?error, "the authorization service cannot be reached");
        ProxyError::AuthUnavailable("the authorization service does not respond")
    })?;
    exchange.selected.count(head.status);
    Ok((head, AuthResponseBody { exchange: Some(exchange), idle: options.idle }))
}

/// Passes the authorization service's rejection on to the client. A gRPC call gets a gRPC error instead.
fn relay_auth_rejection(
    AuthFailure { error, response }: AuthFailure<AuthResponseBody>,
    client: &Client,
    context: &mut RequestContext,
    parts: &Parts,
) -> Result<Outcome, ProxyError> {
    let Some((head, mut body)) = response.filter(|_| !context.is_grpc) else { return Err(error) };
    let Some(exchange) = body.exchange.take() else { return Err(error) };
    context.count_failure(client, &error, parts);
    Ok(Outcome::Endpoint(EndpointResponse {
        head,
        exchange,
        limit: TimeLimit::from(body.idle),
        upload: None,
    }))
}

impl Drop for AuthResponseBody {
    fn drop(&mut self) {
        let Some(UpstreamExchange { mut pooled, .. }) = self.exchange.take() else { return };
        let mut left = DISCARDED_BODY_BYTES_MAX;
        match poll_discard_body(&mut pooled, &mut left, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready(true) => pooled.give_back(),
            Poll::Ready(false) => {}
            // Discard the rest of the body in a background task. The number of these tasks is bounded,
            // because each holds a slot in the connection pool and has a timeout.
            Poll::Pending => drop(tokio::task::spawn_local(async move {
                let skipped = poll_fn(|cx| poll_discard_body(&mut pooled, &mut left, cx));
                if tokio::time::timeout(BODY_DISCARD_TIMEOUT, skipped).await == Ok(true) {
                    pooled.give_back();
                }
            })),
        }
    }
}

/// Discards up to `left` bytes of a response body. Returns whether the body has ended.
fn poll_discard_body(pooled: &mut PooledConnection, left: &mut usize, cx: &mut Context<'_>) -> Poll<bool> {
    while let Some(connection) = pooled.connection().filter(|connection| !connection.has_ended()) {
        match ready!(connection.poll_part(cx)) {
            Ok(Some(ResponsePart::Body(frame))) => {
                match left.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
                    Some(rest) => *left = rest,
                    None => return Poll::Ready(false),
                }
            }
            Ok(None) => break,
            Ok(Some(ResponsePart::Head(_) | ResponsePart::Hints(_))) | Err(_) => return Poll::Ready(false),
        }
    }
    Poll::Ready(true)
}
