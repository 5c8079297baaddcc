//! Answers ACME http-01 challenges and redirects plaintext requests to HTTPS, before routing.
//!
//! A challenge with an unknown token is routed normally, so that another program can answer it. A host with
//! an ACME certificate is served in plaintext only by a route that explicitly names the listener.

use std::borrow::Cow;

use bytes::Bytes;
use gogate_http::head::headers::without_port;
use http::{HeaderValue, Method, Response, header, request::Parts};

use super::find_route::{Target, request_host};
use crate::{policy::redirect_to_https, routing::table::RoutingTable};

/// The path prefix of http-01 challenges (RFC 8555, section 8.3).
const ACME_CHALLENGE_PATH_PREFIX: &str = "/.well-known/acme-challenge/";

/// Returns a challenge response or a redirect, or `None` if the request should be routed.
pub(in crate::exchange) fn challenge_or_redirect(
    table: &RoutingTable,
    listener: u64,
    parts: &Parts,
) -> Option<Response<Bytes>> {
    challenge_response(table, parts).or_else(|| https_redirect(table, listener, parts))
}

/// Answers an ACME http-01 challenge, even over TLS, because a load balancer may have redirected the CA's
/// request to HTTPS.
fn challenge_response(table: &RoutingTable, parts: &Parts) -> Option<Response<Bytes>> {
    let token =
        parts.uri.path().strip_prefix(ACME_CHALLENGE_PATH_PREFIX).filter(|_| parts.method == Method::GET)?;
    let answer = table.routing.certificates.answers.load().http01_response(token)?;
    let length = answer.len();
    let mut response = Response::new(answer);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    Some(response)
}

fn https_redirect(table: &RoutingTable, listener: u64, parts: &Parts) -> Option<Response<Bytes>> {
    let routing = &*table.routing;
    if !routing.certificates.has_https_redirects() || table.listener(listener)?.tls.is_some() {
        return None;
    }
    let authority = request_host(parts)?;
    let authority_text = authority.to_str().ok()?;
    let name = without_port(authority_text);
    let mut host = Cow::Borrowed(name.strip_suffix('.').unwrap_or(name));
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    let secure = routing.certificates.https_listener_for_host(&host)?;
    let routes = table.routes(listener)?;
    let routed = Target::from_request(parts, Some(&authority)).and_then(|to| to.route(routing, routes));
    if routed.is_ok_and(|routed| !routing.routes[routed.index].listeners.is_empty()) {
        return None;
    }
    // Detect port mapping, as in a container: the client used port 80, but no listener is bound to it. The
    // redirect then uses the default HTTPS port instead of the TLS listener's port.
    let is_mapped = name == authority_text
        && routing.listeners.keys().all(|other| table.listener_port(other) != Some(80));
    let port = table.listener_port(secure).filter(|port| *port != 443 && !is_mapped);
    Some(redirect_to_https(&host, port, parts))
}
