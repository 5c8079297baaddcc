//! Serves the callback and logout URLs of `oidc` policies, and admits a recently verified session without running the
//! route's stages. Both happen before the stages start.

use std::{pin::Pin, rc::Rc};

use gogate_http::{framing::local_body::LocalBody, head::headers::without_port, worker::error::ProxyError};
use http::{HeaderValue, request::Parts};

use super::find_route::request_host;
use crate::{
    auth::oidc::{BrowserRequest, Identity, LoginCookies, LoginEndpoint, Site},
    exchange::{client::Client, context::RequestContext, reply::Reply, routed::RoutedRequest},
    policy::Sender,
    routing::{action::Action, view::View},
};

/// Returns the endpoint of a callback or a logout, or `None` if the request should be routed.
#[inline]
pub(in crate::exchange) fn find_endpoint<'a>(
    client: &Client,
    view: &'a View,
    parts: &Parts,
) -> Option<LoginEndpoint<'a>> {
    if !view.table.routing.has_oidc {
        return None;
    }
    let routes =
        view.table.routes(client.listener.id).filter(|routes| routes.login.has_path(parts.uri.path()))?;
    let host = host_name(&request_host(parts)?)?;
    routes.login.find(parts, &host, routes.index.has_host(&host))
}

/// Returns a host in the form in which login endpoints are looked up.
pub(in crate::exchange) fn host_name(host: &HeaderValue) -> Option<String> {
    Some(without_port(host.to_str().ok()?).trim_end_matches('.').to_ascii_lowercase())
}

/// Serves a callback or a logout. The future is boxed here, so that it does not enlarge the caller's stack frame.
#[inline(never)]
pub(in crate::exchange) fn serve_endpoint(
    endpoint: LoginEndpoint<'_>,
    client: &Client,
    view: &View,
    parts: &mut Parts,
    context: &mut RequestContext,
) -> Pin<Box<impl Future<Output = Result<Reply, ProxyError>>>> {
    context.record.settlement.login_route =
        endpoint.route.map(|index| Rc::clone(&view.metrics[view.table.routing.routes[index].counted]));
    Box::pin(async move {
        context.set_forwarding_headers(client, view, parts);
        let cookies = LoginCookies::take(&mut parts.headers);
        let site = Site::from_forwarding_headers(&parts.headers, &cookies);
        let request = BrowserRequest {
            parts,
            site,
            sessions: &client.server.node.sessions,
            request_id: context.request_id(),
        };
        endpoint.respond(request).await.map(|response| Reply::generated(response.map(LocalBody::Full)))
    })
}

/// Prepares the request's headers like [`RoutedRequest::prepare_request_headers`], and removes the login
/// cookies unless the route's authenticator still has to read them.
#[inline]
pub(in crate::exchange) fn prepare_request_headers(
    request: &mut RoutedRequest<'_>,
    client: &Client,
    view: &View,
    parts: &mut Parts,
    context: &mut RequestContext,
) -> Result<(), ProxyError> {
    if !view.table.routing.has_oidc {
        return request.prepare_request_headers(client, view, parts, context);
    }
    let identity = already_admitted_identity(request, client, view, parts);
    if identity.is_some() {
        request.policies = None;
    }
    if !request.policies.is_some_and(|policies| policies.has_oidc()) {
        LoginCookies::take(&mut parts.headers);
    }
    request.prepare_request_headers(client, view, parts, context)?;
    if let Some(identity) = identity {
        context.record.set_user(identity.subject.as_bytes(), None);
        Sender::new(&client.server.node.enforcer, &client.identity, context.record.started)
            .check_bans(Some(&identity.claims))?;
        for (name, value) in &identity.headers {
            parts.headers.insert(name, value.clone());
        }
    }
    Ok(())
}

/// Returns the user if `oidc` is the route's only policy, and has already admitted the same cookie on this
/// worker. The request is then forwarded as cheaply as on a route without policies. Requests that need a check
/// of their origin or of forwarding headers always take the ordinary path.
fn already_admitted_identity(
    request: &RoutedRequest<'_>,
    client: &Client,
    view: &View,
    parts: &Parts,
) -> Option<Rc<Identity>> {
    let policy = request.policies?.sole_oidc_policy()?;
    let is_simple = parts.method.is_safe()
        && request.upgrade.is_none()
        && matches!(request.route.action, Action::Send(_))
        && !view.table.is_trusted_proxy(client.address);
    let cookies = is_simple.then(|| LoginCookies::peek(&parts.headers))?;
    let site = Site::new(client.peer.tls.is_some(), request.host.as_ref(), &cookies);
    policy.cached_identity(site, client.server.session_context())
}
