//! Finds the route of a request and the target that its service receives.
//!
//! Every way in which a service might interpret the path is routed, so that no spelling of a path bypasses
//! the policies of another route. This module needs no connection, so `explain` can use it too.

use std::borrow::Cow;

use gogate_config::header_text::utf8_header_value;
use gogate_http::{
    head::{
        headers::{ClientTls, TlsSelection, host_name, without_port},
        path::{self, PathInterpretations},
    },
    worker::error::ProxyError,
};
use http::{HeaderValue, Method, Uri, header, request::Parts};

use crate::{
    policy,
    routing::{
        action::Action,
        compiled_document::Routing,
        listener::CompiledListener,
        listener_routes::ListenerRoutes,
        route_match::{LookupResult, MatchRequest},
    },
};

/// The normalized host and target of a request.
#[derive(Debug, Clone)]
pub(in crate::exchange) struct Target<'a> {
    parts: &'a Parts,
    /// The host without its port or a trailing dot.
    host: &'a str,
    /// The normalized path and the query.
    uri: Uri,
    /// Whether the client's path was already normalized, so that all backend servers parse it in the same
    /// way.
    is_normalized: bool,
    encoded_slash: bool,
}

#[derive(Debug)]
pub(in crate::exchange) struct RouteMatch {
    /// The index of the route in the document.
    pub(in crate::exchange) index: usize,
    /// The target that the service receives, unless a policy rewrites it.
    pub(in crate::exchange) uri: Uri,
    /// The ways in which a service might interpret the path of `uri`.
    pub(in crate::exchange) readings: PathInterpretations,
    pub(in crate::exchange) ambiguity: Option<PreflightAmbiguity>,
}

/// A CORS preflight lists header names without values, so it may match a different route than the actual
/// request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::exchange) enum PreflightAmbiguity {
    /// The request is a CORS preflight whose route depends on header values that it does not carry, so the
    /// browser must not cache the response.
    Uncacheable,
    /// The request must be same-origin, because its route does not allow its `Origin`, and the CORS preflight
    /// may have been approved by a different route.
    RequiresSameOrigin,
}

const BAD_PATH_ERROR: ProxyError =
    ProxyError::Malformed("the path has a hidden dot segment, a NUL or a broken percent-encoding");
const AMBIGUOUS_PATH_ERROR: ProxyError = ProxyError::Malformed(
    "the path can be read in several ways that lead to different routes: it has an encoded slash, `//`, `/./` or `;`",
);

impl<'a> Target<'a> {
    pub(in crate::exchange) fn from_request(
        parts: &'a Parts,
        host: Option<&'a HeaderValue>,
    ) -> Result<Self, ProxyError> {
        let (uri, is_normalized, encoded_slash) = normalize_to_origin_form(&parts.method, &parts.uri)?;
        let host = host.and_then(|host| host.to_str().ok()).map_or("", without_port);
        // A trailing dot does not change a host name (RFC 1034, section 3.1), and endpoints ignore it.
        let host = host.strip_suffix('.').unwrap_or(host);
        Ok(Self { parts, host, uri, is_normalized, encoded_slash })
    }

    pub(in crate::exchange) fn route_query<'b>(&'b self, method: &'b Method) -> MatchRequest<'b> {
        self.route_query_for_path(self.uri.path(), method)
    }

    fn route_query_for_path<'b>(&'b self, path: &'b str, method: &'b Method) -> MatchRequest<'b> {
        MatchRequest { host: self.host, path, query: self.uri.query(), method, headers: &self.parts.headers }
    }

    /// Finds the matching route among the listener's `routes`. Rejects a path that is ambiguous.
    pub(in crate::exchange) fn route(
        self,
        routing: &Routing,
        routes: &ListenerRoutes,
    ) -> Result<RouteMatch, ProxyError> {
        let found = self.route_index_for_path(self.uri.path(), routing, routes);
        let ambiguity = found.as_ref().ok().and_then(|index| self.cors_preflight_ambiguity(*index, routes));
        if self.is_normalized {
            return Ok(RouteMatch {
                index: found?,
                uri: self.uri,
                readings: PathInterpretations::default(),
                ambiguity,
            });
        }
        let route = found.as_ref().ok().map(|index| &routing.routes[*index]);
        let splits_names = !route.is_some_and(|route| route.allow_encoded_slash);
        let readings = |path: &str| path::interpretations_of(path, splits_names).map_err(|_| BAD_PATH_ERROR);
        let (written, normal) = (self.parts.uri.path(), self.uri.path());
        let is_same = |reading: &str| {
            self.route_index_for_path(reading, routing, routes).ok().as_ref() == found.as_ref().ok()
        };
        let leads_nowhere = |reading: &str| self.route_index_for_path(reading, routing, routes).is_err();
        // Files and most services treat both spellings alike, so `/%40team` must not bypass a route for `/@team`.
        if let Some(route) = route
            && let Some(decoded) = path::replace_encoded_delimiters(normal, char::from)
            && !is_same(&decoded)
            && let Ok(other) = self.route_index_for_path(&decoded, routing, routes)
        {
            let is_guard =
                routes.policies(other).is_some() || matches!(routing.routes[other].action, Action::Local(_));
            // A route that asks for the encoded spelling keeps its requests.
            let ignores_spelling =
                path::replace_encoded_delimiters(normal, |_| '_').is_some_and(|masked| is_same(&masked));
            if matches!(route.action, Action::Files(..)) || (is_guard && ignores_spelling) {
                return Err(ProxyError::Malformed(
                    "the path selects another route if its punctuation is not percent-encoded",
                ));
            }
        }
        // Decide whether to replace the client's path with the normalized path. This is needed for redirects,
        // and for an authorization service, because the service must receive the same path that was authorized.
        let has_authorization_service = found.as_ref().is_ok_and(|index| {
            routes.policies(*index).is_some_and(|policies| policies.has_authorization_service())
        });
        if has_authorization_service && splits_names && self.encoded_slash {
            return Err(AMBIGUOUS_PATH_ERROR);
        }
        let is_rewritten = has_authorization_service
            || route.is_some_and(|route| matches!(route.action, Action::Local(_) | Action::Files(..)));
        let as_written = readings(written)?;
        if as_written.all_interpretations_satisfy(written, is_same) {
            let index = found?;
            if as_written.is_resolved || is_rewritten {
                return Ok(RouteMatch { index, readings: readings(normal)?, uri: self.uri, ambiguity });
            }
            let uri = self.parts.uri.path_and_query().cloned().map_or_else(|| self.uri.clone(), Uri::from);
            return Ok(RouteMatch { index, uri, readings: as_written, ambiguity });
        }
        // The raw path is ambiguous, for example because of a doubled slash. Forward the normalized path
        // instead, provided that no interpretation of the raw path matches a different route.
        let as_normal = readings(normal)?;
        if as_normal.all_interpretations_satisfy(normal, is_same)
            && as_written
                .all_interpretations_satisfy(written, |reading| is_same(reading) || leads_nowhere(reading))
        {
            return Ok(RouteMatch { index: found?, readings: as_normal, uri: self.uri, ambiguity });
        }
        Err(AMBIGUOUS_PATH_ERROR)
    }

    /// Returns the path as the client wrote it if every interpretation of it leads to the same route, and otherwise the normalized path.
    pub(in crate::exchange) fn unambiguous_path(&self, routing: &Routing, routes: &ListenerRoutes) -> &str {
        let (written, normal) = (self.parts.uri.path(), self.uri.path());
        let route_of = |path: &str| self.route_index_for_path(path, routing, routes).ok();
        let is_safe = |index: usize| {
            !routes.policies(index).is_some_and(|policies| policies.has_authorization_service())
                && path::interpretations_of(written, !routing.routes[index].allow_encoded_slash).is_ok_and(
                    |readings| {
                        !readings.is_resolved
                            && readings
                                .all_interpretations_satisfy(written, |own| route_of(own) == Some(index))
                    },
                )
        };
        if written == normal || route_of(normal).is_some_and(is_safe) { written } else { normal }
    }

    /// Returns the index of the route that matches the request with this path.
    fn route_index_for_path(
        &self,
        path: &str,
        routing: &Routing,
        routes: &ListenerRoutes,
    ) -> Result<usize, ProxyError> {
        let headers = &self.parts.headers;
        if let Some(method) = preflight_method(self.parts)
            && let Some(origin) = headers.get(header::ORIGIN)
            && let Some(index) = routes.route_for_preflight(&self.route_query_for_path(path, &method), origin)
        {
            return Ok(index);
        }
        match routes.index.find(&self.route_query_for_path(path, &self.parts.method)) {
            LookupResult::Route(index) => Ok(index),
            LookupResult::OtherMethods(methods) => Err(ProxyError::MethodNotAllowed(methods)),
            LookupResult::Nothing if routing.is_misdirected(&routes.index, self.host) => {
                Err(ProxyError::Misdirected)
            }
            LookupResult::Nothing => Err(ProxyError::NoRoute),
        }
    }

    fn cors_preflight_ambiguity(&self, index: usize, routes: &ListenerRoutes) -> Option<PreflightAmbiguity> {
        if !routes.has_uncertain_preflights {
            return None;
        }
        let origin = self.parts.headers.get(header::ORIGIN)?;
        match preflight_method(self.parts) {
            Some(method) => routes
                .preflight_depends_on_header_names(&self.route_query(&method), origin)
                .then_some(PreflightAmbiguity::Uncacheable),
            None => routes
                .preflight_may_have_matched_other_route(index, &self.route_query(&self.parts.method), origin)
                .then_some(PreflightAmbiguity::RequiresSameOrigin),
        }
    }
}

/// Returns the method that a CORS preflight requests, or `None` for other requests.
pub(in crate::exchange) fn preflight_method(parts: &Parts) -> Option<Method> {
    if !policy::is_preflight(&parts.method, &parts.headers) {
        return None;
    }
    let method = parts.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    Method::from_bytes(method.as_bytes()).ok()
}

/// Rejects a request that its connection's handshake does not permit under the current settings. Marks the connection as
/// outdated if the connection can serve no further request.
pub(in crate::exchange) fn check_handshake(
    listener: &CompiledListener,
    tls: &ClientTls,
    parts: &Parts,
) -> Result<(), ProxyError> {
    let server_name = tls.selection.server_name.as_deref();
    check_connection(listener, &tls.selection, parts).inspect_err(|_| {
        tls.is_outdated.set(!listener.serves_host(server_name.unwrap_or_default(), &tls.selection));
    })?;
    let (settings, _) = listener.select(server_name);
    if settings.is_some_and(|settings| !settings.accepts_client(tls.chain.as_deref())) {
        tls.is_outdated.set(true);
        return Err(ProxyError::WrongConnection);
    }
    Ok(())
}

/// Rejects a request whose host needs another entry of the listener's `server_names` than its connection has.
pub(in crate::exchange) fn check_connection(
    listener: &CompiledListener,
    connection: &TlsSelection,
    parts: &Parts,
) -> Result<(), ProxyError> {
    let host =
        parts.uri.authority().map_or_else(|| host_name(&parts.headers), |host| without_port(host.as_str()));
    if listener.selects_by_sni && !listener.serves_host(host, connection) {
        return Err(ProxyError::WrongConnection);
    }
    Ok(())
}

/// Returns the requested host with its port. The parser has verified that the target and `Host` agree.
pub(in crate::exchange) fn request_host(parts: &Parts) -> Option<HeaderValue> {
    match parts.uri.authority() {
        Some(authority) => utf8_header_value(authority.as_str()).ok(),
        None => parts.headers.get(header::HOST).cloned(),
    }
}

/// Returns the normalized target, whether the path was already normalized, and whether it has an encoded
/// slash. Does not allocate if the target is already normalized.
fn normalize_to_origin_form(method: &Method, uri: &Uri) -> Result<(Uri, bool, bool), ProxyError> {
    if uri.path() == "*" && method == Method::OPTIONS {
        return Ok((uri.clone(), true, false));
    }
    let path = path::normalize(uri.path()).map_err(|_| BAD_PATH_ERROR)?;
    let is_normalized = matches!(path.text, Cow::Borrowed(_));
    if is_normalized && uri.authority().is_none() {
        return Ok((uri.clone(), true, false));
    }
    let encoded_slash = path.encoded_slash;
    Ok((path.into_uri_with_query(uri.query()).map_err(|_| BAD_PATH_ERROR)?, is_normalized, encoded_slash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_port_strips_only_the_port() {
        for (host, expected) in
            [("a.example:80", "a.example"), ("a", "a"), ("[::1]:80", "[::1]"), ("[::1]", "[::1]"), ("", "")]
        {
            assert_eq!(without_port(host), expected);
        }
    }

    #[test]
    fn a_target_is_routed_in_origin_form() {
        for (target, expected) in [
            ("/a?b=%2F", "/a?b=%2F"),
            ("http://h.example/a//b?x", "/a/b?x"),
            ("http://h.example", "/"),
            ("/a/../b", "/b"),
        ] {
            let uri: Uri = target.parse().unwrap();
            assert_eq!(normalize_to_origin_form(&Method::GET, &uri).unwrap().0, expected, "{target}");
        }
        let uri: Uri = "/a%2fb".parse().unwrap();
        assert_eq!(
            normalize_to_origin_form(&Method::GET, &uri).unwrap(),
            (Uri::from_static("/a%2Fb"), false, true)
        );
    }
}
