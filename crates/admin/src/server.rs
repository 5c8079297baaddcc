//! The admin API's server: connections, routing and authorization, for HTTP and for gRPC.
//!
//! A request's body is not read until `auth` has identified the caller and checked the caller's role.

pub mod calls;
pub mod connection;
mod grpc_calls;
mod grpc_standard;
pub mod openapi;
mod slot;

use gogate_config::header_text::utf8_header_value;
use gogate_telemetry::metrics;
use http::{Method, Request, StatusCode, Version, header, request::Parts};
use hyper::body::Incoming;

use self::{grpc_calls::GrpcCall, grpc_standard::StandardCall};
use super::{
    call::Call,
    context::{Context, SharedStartupState},
    error::ApiError,
    response::{Response, text},
};
use crate::{
    auth::{Access, Caller, Origin},
    call::{
        audit::ReceivedCall,
        body, grpc,
        query::{Query, TIMEOUT_DEFAULT},
    },
    consul::api as consul,
    resources::{
        login,
        node::{READINESS_PARAMETERS, console, health},
    },
};

async fn handle_request(
    start: &SharedStartupState,
    access: &Access,
    origin: &Origin,
    request: Request<Incoming>,
) -> Response {
    let (mut head, body) = request.into_parts();
    if let Some(Ok(host)) = head.uri.authority().map(|host| utf8_header_value(host.as_str())) {
        // Use the URI's authority as the host. HTTP/2 sends the host there (RFC 9113, section 8.3.1), and in
        // HTTP/1.1 an absolute target overrides `Host` (RFC 9112, section 3.2.2).
        head.headers.insert(header::HOST, host);
    }
    console::route_browser_to_console(&mut head);
    let is_consul = consul::is_consul_api_path(head.uri.path());
    if is_consul {
        consul::move_token(&mut head);
    }
    let is_grpc = !is_consul && head.version == Version::HTTP_2 && grpc::is_grpc(&head);
    let mut received = ReceivedCall::new(access, origin, head);
    let is_alive = received.head.uri.path() == "/livez";
    let context = if is_alive { start.context.get() } else { start.context().await };
    let Some(context) = context else { return respond_during_startup(start, received, is_grpc) };
    // Box the large handler future, so that idle and streaming connections do not retain its memory.
    Box::pin(async {
        let result = respond(start, context, &mut received, body, is_grpc).await;
        let (outcome, response) = match result.map_err(|error| error.naming_node(&context.node)) {
            Ok(response) => (response.status(), response),
            Err(error) if is_grpc => (error.status(), grpc::error_response(&error)),
            Err(error) if is_consul => {
                let response = consul::refusal(&error);
                (response.status(), response)
            }
            Err(error) => (error.status(), error.response(context.cluster.leader())),
        };
        let method = received.call.map_or(metrics::OTHER, |call| call.method);
        context.responses.with_label_values(&[method, outcome.as_str()]).inc();
        received.log(outcome, &response);
        response
    })
    .await
}

/// Responds while this node has not joined its cluster yet. Only the probes and the console's files are
/// served.
fn respond_during_startup(
    start: &SharedStartupState,
    mut received: ReceivedCall<'_>,
    is_grpc: bool,
) -> Response {
    let starting = ApiError::Unavailable(
        "this node is starting: `/readyz?verbose` says what it waits for; nothing was done".into(),
    );
    match received.head.uri.path() {
        _ if is_grpc => grpc::error_response(&starting),
        "/livez" => text(StatusCode::OK, "ok\n"),
        "/readyz" | "/health" => {
            let query = Query::new(received.head.uri.query(), READINESS_PARAMETERS);
            let is_verbose = query.and_then(|query| query.flag("verbose")).unwrap_or(false);
            health::not_ready_during_startup(&start.waits_for.borrow(), is_verbose)
        }
        path if path.starts_with(console::PATH_PREFIX) => {
            let response = authorize(&mut received).and_then(|_| console::serve_file(&received.head));
            response.unwrap_or_else(|error| error.response(None))
        }
        _ => starting.response(None),
    }
}

/// Authorizes and executes a call, whether it arrived over HTTP or gRPC.
async fn respond(
    start: &SharedStartupState,
    context: &Context,
    received: &mut ReceivedCall<'_>,
    body: Incoming,
    is_grpc: bool,
) -> Result<Response, ApiError> {
    let standard = if is_grpc { StandardCall::find(&mut received.head) } else { None };
    let is_own = is_grpc && standard.is_none();
    let grpc_call = if is_own { Some(GrpcCall::find(&mut received.head)?) } else { None };
    let had_caught_up = context.catch_up.is_complete();
    let (call, caller) = authorize(received)?;
    let body = body::Incoming { body, revocation: caller.revocation().clone() };
    if let Some(standard) = standard {
        return standard.respond(start, body).await;
    }
    if !call.is_about_this_node() && context.cluster.is_removed() {
        return Err(ApiError::Unavailable(
            "this node was removed from its cluster: use another node; nothing was done".into(),
        ));
    }
    if call.needs_current_state()
        && let Some(problem) = context.cluster.stray_cluster_problem()
    {
        return Err(ApiError::Unavailable(format!("{problem}; nothing was done")));
    }
    if !had_caught_up {
        wait_for_catch_up(context, call, &caller, &received.head).await?;
    }
    let response = match grpc_call {
        Some(grpc_call) => grpc_call.handle(context, &caller, &mut received.head, body).await?,
        None => call.handle(context, &caller, &received.head, body).await?,
    };
    if call.method == "GET" {
        // Check the credential again, because it may have been revoked while a blocking query waited.
        caller.revocation().check()?;
        if call.needs_current_state() {
            check_caught_up(context)?;
        }
    }
    Ok(response)
}

/// Delays a call until this node has caught up with its cluster, or fails after the call's timeout. The delay hides
/// the first election of a new cluster from clients.
async fn wait_for_catch_up(
    context: &Context,
    call: &Call,
    caller: &Caller,
    head: &Parts,
) -> Result<(), ApiError> {
    if caller.has_session() && call.role.is_some() {
        return Err(ApiError::Unavailable(
            "this node has not caught up with its cluster, so it cannot know whether this session has ended; nothing was done".into(),
        ));
    }
    if !call.needs_current_state() {
        return Ok(());
    }
    let timeout = Query::new(head.uri.query(), call.parameters).and_then(|query| query.timeout());
    let _ = tokio::time::timeout(timeout.unwrap_or(TIMEOUT_DEFAULT), context.catch_up.wait_until_complete())
        .await;
    check_caught_up(context)
}

fn check_caught_up(context: &Context) -> Result<(), ApiError> {
    match context.catch_up.reason_to_wait() {
        None => Ok(()),
        Some(reason) => Err(ApiError::Unavailable(format!("{reason}; use another node; nothing was done"))),
    }
}

/// Routes the request, then authenticates and authorizes the caller. Only the request head is used.
fn authorize(received: &mut ReceivedCall<'_>) -> Result<(&'static Call, Caller), ApiError> {
    let ReceivedCall { access, origin, head, .. } = received;
    let find = if consul::is_consul_api_path(head.uri.path()) { consul::find } else { calls::find };
    let call = find(&head.method, head.uri.path())?;
    received.call = Some(call);
    // Skip the origin check for the console's files. They contain no data, and behind a reverse proxy the
    // console appears to have another origin. The calls of a login use no credential that a browser adds itself.
    if !call.path.starts_with(console::PATH_PREFIX) && !call.path.starts_with(login::PATH_PREFIX) {
        access.check_origin(call.role.is_some(), &head.headers)?;
    }
    check_content_type(head)?;
    let caller = if call.is_health_probe() {
        Caller::anonymous(origin)
    } else {
        let identified = access.identify(call.role.is_some(), head.version, &head.headers, origin);
        if let Err(ApiError::Unauthenticated { is_wrong: false, .. }) = identified
            && !head.headers.contains_key(header::AUTHORIZATION)
            && let Some(anonymous) = consul::anonymous_variant(call)
        {
            return Ok((anonymous, Caller::anonymous(origin)));
        }
        identified?
    };
    received.caller = Some(caller.clone());
    if !call.is_review(&caller, head) {
        call.check_role(&caller)?;
    }
    if call.is_rate_limited() {
        access.check_rate(&caller)?;
    }
    Ok((call, caller))
}

/// Rejects a POST with a content type that an HTML form can send, to prevent cross-site request forgery.
fn check_content_type(head: &Parts) -> Result<(), ApiError> {
    // Browsers send these content types without a CORS preflight. `x-www-form-urlencoded` stays allowed,
    // because `curl -d` uses it for JSON too.
    let kind = head.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let kind = kind.unwrap_or_default().to_ascii_lowercase();
    if head.method == Method::POST && (kind.starts_with("text/plain") || kind.starts_with("multipart/")) {
        return Err(ApiError::MediaType);
    }
    Ok(())
}
