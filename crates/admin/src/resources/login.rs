//! The calls below `/v1/login`, with which the console obtains, refreshes and ends a person's session.

use gogate_api::{self as api, internal as operations};
use gogate_proxy::oidc::{CallbackQuery, LoginError, PendingLogin, ProviderLogout, Session, SessionEvent};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;

use super::common::time::rfc3339;
use crate::{
    auth::login::{AdminLogin, session_ended_error},
    call::{
        Call, Request,
        audit::AuditSubject,
        body::{parse_request, read_body},
        empty_success, json_request_body, json_success,
    },
    context::Context,
    error::ApiError,
    response::{self, Response},
};

pub(crate) const PATH_PREFIX: &str = operations::login::OPTIONS.path;
const BODY_BYTES_MAX: usize = 32 << 10;

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::login::OPTIONS, None, |call| Box::pin(options(call)))
        .named("node", "getLoginOptions", "Whether this node offers single sign-on")
        .with_responses(&[json_success(200, "The settings.")])
        .with_error_statuses(&[503]),
    Call::new(operations::login::BEGIN, None, |call| Box::pin(begin(call)))
        .named("node", "beginLogin", "Begin a login with OpenID Connect")
        .with_responses(&[json_success(200, "The login continues at the provider.")])
        .with_error_statuses(&[404, 503]),
    Call::new(operations::login::FINISH, None, |call| Box::pin(finish(call)))
        .named("node", "finishLogin", "Exchange the provider's response for a session")
        .with_body(json_request_body::<api::LoginCallback>())
        .with_responses(&[json_success(200, "The new session.")])
        .with_error_statuses(&[403, 404, 503]),
    Call::new(operations::login::REFRESH, None, |call| Box::pin(refresh(call)))
        .named("node", "refreshLogin", "Replace the expired token of a session")
        .with_body(json_request_body::<api::SessionToken>())
        .with_responses(&[json_success(200, "The session with a valid token.")])
        .with_error_statuses(&[401, 404, 503]),
    Call::new(operations::login::END, None, |call| Box::pin(end(call)))
        .named("node", "endLogin", "End a session on all nodes")
        .with_body(json_request_body::<api::SessionToken>())
        .with_responses(&[empty_success(204, "The session has ended.")])
        .with_error_statuses(&[401, 404, 503]),
];

/// `GET /v1/login`
async fn options(request: Request<'_>) -> Result<Response, ApiError> {
    let console_url = request.context.login.as_ref().map(|login| login.settings.console_url.text.clone());
    Ok(uncached_json(&api::LoginOptions { console_url }))
}

/// `POST /v1/login`
async fn begin(request: Request<'_>) -> Result<Response, ApiError> {
    let login = configured_login(request.context)?;
    let fail = |error| report(login, &error);
    let key = login.sessions.require_key().await.map_err(fail)?;
    let (url, pending) =
        login.party.begin_login(login.settings.console_url.text.clone()).await.map_err(fail)?;
    Ok(uncached_json(&api::LoginRedirect { url, pending: key.encrypt(&login.purpose("login"), &pending) }))
}

/// `POST /v1/login/finish`
async fn finish(request: Request<'_>) -> Result<Response, ApiError> {
    let login = configured_login(request.context)?;
    let api::LoginCallback { pending, query } = read_request(request).await?;
    let fail = |error| report(login, &error);
    let key = login.sessions.require_key().await.map_err(fail)?;
    let pending = key.decrypt::<PendingLogin>(&login.purpose("login"), pending.as_bytes());
    let pending = pending.ok_or_else(|| fail(LoginError::invalid("`pending` is not from this cluster")))?;
    let completed = login.party.finish_login(&pending, &CallbackQuery::parse(&query)).await.map_err(fail)?;
    login.role(&completed.session).map_err(|cause| fail(LoginError::denied(cause)))?;
    let (hint, home) = (completed.logout_hint.as_deref(), Some(login.settings.console_url.text.as_str()));
    let logout_url =
        login.party.logout_request(hint, None, home).await.map_err(fail)?.map(ProviderLogout::into_url);
    login.sessions.count(SessionEvent::Login);
    Ok(audited(session_response(login, &completed.session, logout_url)?, login, &completed.session))
}

/// `POST /v1/login/refresh`
async fn refresh(request: Request<'_>) -> Result<Response, ApiError> {
    let (login, token) = read_token(request).await?;
    let mut session = login.open_session(token.as_bytes())?;
    if session.expires_ms() <= wall_clock_ms() {
        session = login.sessions.refresh(&login.party, session).await.ok_or_else(|| {
            if login.party.is_provider_unavailable() {
                ApiError::Unavailable("the single sign-on provider is unavailable; try again".into())
            } else {
                session_ended_error()
            }
        })?;
    }
    session_response(login, &session, None)
}

/// `POST /v1/login/end`
async fn end(request: Request<'_>) -> Result<Response, ApiError> {
    let (login, token) = read_token(request).await?;
    // A session that this node's settings refuse is ended too, because other nodes may still accept it.
    let session =
        login.decrypt_session(token.as_bytes()).filter(|session| !login.sessions.has_ended(&session.id));
    let session = session.ok_or_else(session_ended_error)?;
    login.sessions.end(session.id).await;
    Ok(audited(response::no_content(), login, &session))
}

fn configured_login(context: &Context) -> Result<&AdminLogin, ApiError> {
    context.login.as_deref().ok_or_else(|| {
        ApiError::NotFound("this node has no single sign-on: add `admin.oidc` to its node file".into())
    })
}

async fn read_token(request: Request<'_>) -> Result<(&AdminLogin, String), ApiError> {
    let login = configured_login(request.context)?;
    let api::SessionToken { token } = read_request(request).await?;
    Ok((login, token))
}

async fn read_request<R: api::request::Request>(request: Request<'_>) -> Result<R, ApiError> {
    parse_request(&read_body(request.body, BODY_BYTES_MAX, request.invocation.deadline).await?)
}

fn session_response(
    login: &AdminLogin,
    session: &Session,
    logout_url: Option<String>,
) -> Result<Response, ApiError> {
    let key = login.sessions.key().ok_or_else(session_ended_error)?;
    Ok(uncached_json(&api::LoginSession {
        token: login.issue_token(&key, session),
        expires_at: rfc3339(login.party.valid_until_ms(session)),
        logout_url,
    }))
}

fn uncached_json(value: &impl Serialize) -> Response {
    let mut response = response::json(StatusCode::OK, value);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn audited(mut response: Response, login: &AdminLogin, session: &Session) -> Response {
    response.extensions_mut().insert(AuditSubject(login.name(session)));
    response
}

/// Logs the cause of a failure. The caller is anonymous, so it receives only an id that leads to the log line.
fn report(login: &AdminLogin, error: &LoginError) -> ApiError {
    let request_id = format!("{:032x}", rand::random::<u128>());
    login.sessions.report_login_failure(&login.party, error, &request_id);
    let detail = format!("{} (request {request_id})", error.message);
    if error.is_client_error() { ApiError::NotAllowed { detail } } else { ApiError::Unavailable(detail) }
}
