//! What the gateway responds before any route for the sake of certificates that it orders: the answer to a CA's challenge
//! http-01, and the redirect from clear text to HTTPS.
//!
//! Invariants: a token that is not ours takes its route, where another program may answer it; a host with a certificate of
//! a listener's `acme` is served in clear text only by a route that names the listener. Neighbours: `exchange` and
//! `explain` ask before they look for the route, `routing::managed` has the answers.

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderValue, Method, Response, header, request::Parts};

use crate::proxy::{
    exchange::find_route::{Target, host_of},
    head::headers::without_port,
    policy::to_https,
    routing::table::RoutingTable,
};

/// RFC 8555, section 8.3.
const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// None: the request is for the routes. `listener`: the number of the open one that it came to.
pub(super) fn response(table: &RoutingTable, listener: u64, parts: &Parts) -> Option<Response<Bytes>> {
    answer(table, parts).or_else(|| redirect(table, listener, parts))
}

/// Over TLS too, where a load balancer before the gateway may have redirected the CA.
fn answer(table: &RoutingTable, parts: &Parts) -> Option<Response<Bytes>> {
    let token = parts.uri.path().strip_prefix(CHALLENGES).filter(|_| parts.method == Method::GET)?;
    let answer = table.routing.certificates.answers.load().http(token)?;
    let length = answer.len();
    let mut response = Response::new(answer);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    Some(response)
}

fn redirect(table: &RoutingTable, listener: u64, parts: &Parts) -> Option<Response<Bytes>> {
    let routing = &*table.routing;
    if !routing.certificates.redirects() || table.listener(listener)?.tls.is_some() {
        return None;
    }
    let authority = host_of(parts)?;
    let written = authority.to_str().ok()?;
    let name = without_port(written);
    let mut host = Cow::Borrowed(name.strip_suffix('.').unwrap_or(name));
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    let secure = routing.certificates.listener_of(&host)?;
    let routes = table.routes(listener)?;
    let routed = Target::of(parts, Some(&authority)).and_then(|to| to.route(routing, routes));
    if routed.is_ok_and(|routed| routing.routes[routed.place].names_listeners) {
        return None;
    }
    // A client that came by port 80, which this node does not have, came through a mapping of ports, as into a container.
    let is_mapped = name == written && routing.listeners.keys().all(|other| table.port_of(other) != Some(80));
    let port = table.port_of(secure).filter(|port| *port != 443 && !is_mapped);
    Some(to_https(&host, port, parts))
}
