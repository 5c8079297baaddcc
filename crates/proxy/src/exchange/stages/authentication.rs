//! The stage that authenticates a request, which may involve a call to an authorization service.
//!
//! If the `forward_auth` service is unreachable or times out, the request fails.

use std::{
    cell::RefCell,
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
use http::{HeaderMap, Method, response};

use crate::{
    exchange::{
        actions::forward::{ForwardOptions, UpstreamExchange, UpstreamResponse, forward},
        client::Client,
        lookup::login::host_name,
        record::Record,
        reply::Reply,
        stage::{Next, Stage},
        stages::ext_authz::{InspectedBody, RequestAuthorizer},
        state::Exchange,
    },
    extension::encoding,
    policy::{AuthFailure, ForwardAuth, RoutePolicies, Verifiers},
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

pub(in crate::exchange) struct Authentication<'a>(&'a Arc<RoutePolicies>);

impl<'a> Stage<'a> for Authentication<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        exchange.request.policies.filter(|policies| policies.has_authentication()).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        // Boxed, so that the state of authentication is freed before the request waits for its service.
        if let Err(failure) = Box::pin(self.authenticate(exchange)).await {
            count_missing_login(&failure, exchange);
            return relay_auth_rejection(failure, exchange);
        }
        next.run(exchange).await
    }
}

impl Authentication<'_> {
    #[expect(
        clippy::result_large_err,
        reason = "the future is boxed, and a boxed error would need another allocation"
    )]
    async fn authenticate(&self, exchange: &mut Exchange<'_>) -> Result<(), AuthFailure<AuthResponseBody>> {
        let (client, view, until) = (exchange.client, exchange.view, exchange.request.until);
        let reader = self
            .0
            .body_inspector()
            .and_then(|service| exchange.optional_body_reader(&view.upstreams[service]));
        let body = RefCell::new(match &exchange.body {
            // The route before an internal redirect has read the body.
            RequestBody::Whole(whole) => InspectedBody::Whole(whole.clone()),
            _ => reader.map(Box::new).map_or(InspectedBody::None, InspectedBody::Unread),
        });
        let decoded_body = RefCell::new(None);
        let upgrade = exchange.request.upgrade.as_ref().map(|upgrade| upgrade.protocols.clone());
        let (has_body, is_grpc) = (exchange.has_body(), exchange.context.is_grpc);
        let (mut input, state, record) = exchange.policy_input(self.0);
        let authorizer = RequestAuthorizer {
            client,
            view,
            record,
            upgrade,
            has_body,
            is_grpc,
            body: &body,
            decoded_body: &decoded_body,
        };
        let send_subrequest = async |policy: &ForwardAuth, subrequest: HeaderMap| {
            call_auth_service(policy, &subrequest, client, view, record, until).await
        };
        let verifiers = Verifiers {
            passwords: &client.server.node.passwords,
            verified: &client.server.verified,
            sessions: client.server.session_context(),
            authorizer: &authorizer,
            send_subrequest,
        };
        self.0
            .authenticate(&mut input, state, &verifiers, &|user, key_id| record.set_user(user, key_id))
            .await?;
        match body.take() {
            InspectedBody::Whole(whole) => {
                let decoded = decoded_body.take();
                if decoded.is_some() {
                    encoding::mark_decoded(&mut exchange.parts.headers);
                }
                exchange.replace_body(decoded.unwrap_or(whole));
            }
            InspectedBody::Broken(error) => return Err(error.into()),
            InspectedBody::None | InspectedBody::Unread(_) => {}
        }
        Ok(())
    }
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
    let options = ForwardOptions::for_subrequest(upstream, policy.timeout(), until);
    let response = forward(client, upstream, &mut subrequest, &options, record).await;
    let UpstreamResponse { head, exchange } = response.map_err(|error| {
        tracing::debug!(service = %policy.service(), ?error, "the authorization service cannot be reached");
        ProxyError::AuthUnavailable("the authorization service does not respond")
    })?;
    exchange.selected.count(head.status);
    Ok((head, AuthResponseBody { exchange: Some(exchange), idle: options.idle }))
}

/// Counts a request without a session, so that a watch can see whether its user manages to log in.
fn count_missing_login(
    failure: &AuthFailure<AuthResponseBody>,
    Exchange { client, view, context, request, .. }: &Exchange<'_>,
) {
    let Some(policy) = &failure.missing_login else { return };
    let counters = &client.worker.metrics;
    if matches!(failure.error, ProxyError::Unauthorized(_)) {
        counters.count_lost_session(&context.record.metrics);
    } else if failure.error.report_info().status.is_redirection()
        && let Some(host) = request.host.as_ref().and_then(host_name)
        && let Some(route) =
            view.table.routes(client.listener.id).and_then(|routes| routes.login.first_route(policy, &host))
    {
        counters.count_begun_login(&view.metrics[view.table.routing.routes[route].counted]);
    }
}

/// Passes the authorization service's rejection on to the client. A gRPC call gets a gRPC error instead.
fn relay_auth_rejection(
    AuthFailure { error, response, .. }: AuthFailure<AuthResponseBody>,
    exchange: &mut Exchange<'_>,
) -> Result<Reply, ProxyError> {
    let Some((head, mut body)) = response.filter(|_| !exchange.context.is_grpc) else { return Err(error) };
    let Some(connection) = body.exchange.take() else { return Err(error) };
    exchange.context.count_failure(exchange.client, &error, exchange.parts);
    Ok(Reply::from_subrequest(UpstreamResponse { head, exchange: connection }, TimeLimit::from(body.idle)))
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
