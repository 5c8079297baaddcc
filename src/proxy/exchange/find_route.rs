//! Which route a request takes, as its head has it.
//!
//! Job: ask the listener's index for each reading of the path, and say what the service gets. Invariants: no spelling of a
//! path leads a service to what another route guards; nothing here knows a connection, so that `explain` finds the route of
//! a request that nobody sent by the same rules.
//! Neighbours: `exchange` asks for each request, `path` gives paths their form, `route_match` has the precedence.

use std::borrow::Cow;

use http::{HeaderValue, Method, Uri, header, request::Parts};

use crate::proxy::{
    head::{
        headers::without_port,
        path::{self, Readings},
    },
    policy,
    routing::{
        action::Action,
        listener_routes::ListenerRoutes,
        route_match::{Asked, Found},
        table::Routing,
    },
    worker::error::ProxyError,
};

/// What a request asks for.
#[derive(Debug, Clone)]
pub(super) struct Target<'a> {
    parts: &'a Parts,
    /// Without its port, and without the dot of the root.
    host: &'a str,
    /// The path in its normal form, and the query.
    uri: Uri,
    /// The client wrote the path in this form, and it has one meaning.
    is_plain: bool,
    encoded_slash: bool,
}

/// Where a request goes.
#[derive(Debug)]
pub(super) struct Routed {
    /// The route's place in the document.
    pub(super) place: usize,
    /// What its service gets, unless policies rewrite it.
    pub(super) uri: Uri,
    /// Of the path in `uri`.
    pub(super) readings: Readings,
    pub(super) doubt: Option<PreflightDoubt>,
}

/// A preflight names fields without their values, so it may be handled by another route than its request takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PreflightDoubt {
    /// This is such a preflight: its response holds for one request.
    NotToBeKept,
    /// This may be such a request, and its route does not allow its Origin.
    NeedsOwnOrigin,
}

const BAD_PATH: ProxyError =
    ProxyError::Malformed("the path has a hidden dot segment, a NUL or a broken percent-encoding");
const AMBIGUOUS_PATH: ProxyError = ProxyError::Malformed(
    "the path can be read in several ways that lead to different routes: it has an encoded slash, `//`, `/./` or `;`",
);

// === impl Target ===

impl<'a> Target<'a> {
    pub(super) fn of(parts: &'a Parts, host: Option<&'a HeaderValue>) -> Result<Self, ProxyError> {
        let (uri, is_plain, encoded_slash) = origin_form(&parts.method, &parts.uri)?;
        let host = host.and_then(|host| host.to_str().ok()).map_or("", without_port);
        // A name that ends with the root is the same name (RFC 1034, section 3.1), and endpoints take it so.
        let host = host.strip_suffix('.').unwrap_or(host);
        Ok(Self { parts, host, uri, is_plain, encoded_slash })
    }

    /// What routes are asked about a request of this method.
    pub(super) fn asked<'b>(&'b self, method: &'b Method) -> Asked<'b> {
        self.asked_for(self.uri.path(), method)
    }

    fn asked_for<'b>(&'b self, path: &'b str, method: &'b Method) -> Asked<'b> {
        Asked { host: self.host, path, query: self.uri.query(), method, headers: &self.parts.headers }
    }

    /// The route that takes the request, and what its service gets. `routes`: the listener's.
    pub(super) fn route(self, routing: &Routing, routes: &ListenerRoutes) -> Result<Routed, ProxyError> {
        let found = self.route_of(self.uri.path(), routing, routes);
        let doubt = found.as_ref().ok().and_then(|place| self.doubt(*place, routes));
        if self.is_plain {
            return Ok(Routed { place: found?, uri: self.uri, readings: Readings::default(), doubt });
        }
        let route = found.as_ref().ok().map(|place| &routing.routes[*place]);
        let splits_names = !route.is_some_and(|route| route.allow_encoded_slash);
        let readings = |path: &str| path::readings(path, splits_names).map_err(|_| BAD_PATH);
        let (written, normal) = (self.parts.uri.path(), self.uri.path());
        let is_same =
            |reading: &str| self.route_of(reading, routing, routes).ok().as_ref() == found.as_ref().ok();
        let leads_nowhere = |reading: &str| self.route_of(reading, routing, routes).is_err();
        // Whoever judges by the path is told the normal one, and that is then what the service gets. So is what clients are
        // redirected to.
        let is_judged = found
            .as_ref()
            .is_ok_and(|place| routes.policies(*place).is_some_and(|policies| policies.asks_service()));
        if is_judged && splits_names && self.encoded_slash {
            return Err(AMBIGUOUS_PATH);
        }
        let is_rewritten = is_judged || route.is_some_and(|route| matches!(route.action, Action::Local(_)));
        let as_written = readings(written)?;
        if as_written.all(written, is_same) {
            let place = found?;
            if as_written.is_resolved || is_rewritten {
                return Ok(Routed { place, readings: readings(normal)?, uri: self.uri, doubt });
            }
            let uri = self.parts.uri.path_and_query().cloned().map_or_else(|| self.uri.clone(), Uri::from);
            return Ok(Routed { place, uri, readings: as_written, doubt });
        }
        // Where a doubled slash leads nowhere, it is one too many.
        let as_normal = readings(normal)?;
        if as_normal.all(normal, is_same)
            && as_written.all(written, |reading| is_same(reading) || leads_nowhere(reading))
        {
            return Ok(Routed { place: found?, readings: as_normal, uri: self.uri, doubt });
        }
        Err(AMBIGUOUS_PATH)
    }

    /// The place of the route that takes a request for this path.
    fn route_of(&self, path: &str, routing: &Routing, routes: &ListenerRoutes) -> Result<usize, ProxyError> {
        let headers = &self.parts.headers;
        if let Some(method) = preflight_method(self.parts)
            && let Some(origin) = headers.get(header::ORIGIN)
            && let Some(place) = routes.of_preflight(&self.asked_for(path, &method), origin)
        {
            return Ok(place);
        }
        match routes.index.find(&self.asked_for(path, &self.parts.method)) {
            Found::Route(place) => Ok(place),
            Found::OtherMethods(methods) => Err(ProxyError::MethodNotAllowed(methods)),
            Found::Nothing if routing.is_elsewhere(&routes.index, self.host) => Err(ProxyError::Misdirected),
            Found::Nothing => Err(ProxyError::NoRoute),
        }
    }

    fn doubt(&self, place: usize, routes: &ListenerRoutes) -> Option<PreflightDoubt> {
        if !routes.has_uncertain_preflights {
            return None;
        }
        let origin = self.parts.headers.get(header::ORIGIN)?;
        match preflight_method(self.parts) {
            Some(method) => {
                routes.depends_on_names(&self.asked(&method), origin).then_some(PreflightDoubt::NotToBeKept)
            }
            None => routes
                .was_promised_in_error(place, &self.asked(&self.parts.method), origin)
                .then_some(PreflightDoubt::NeedsOwnOrigin),
        }
    }
}

/// The method that a preflight asks about; none: the request is no preflight.
pub(super) fn preflight_method(parts: &Parts) -> Option<Method> {
    if !policy::is_preflight(&parts.method, &parts.headers) {
        return None;
    }
    let method = parts.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    Method::from_bytes(method.as_bytes()).ok()
}

/// The requested host, with its port: `framing` has seen that target and Host name the same one.
pub(super) fn host_of(parts: &Parts) -> Option<HeaderValue> {
    match parts.uri.authority() {
        Some(authority) => HeaderValue::try_from(authority.as_str()).ok(),
        None => parts.headers.get(header::HOST).cloned(),
    }
}

/// The target with its path in the normal form; whether the client wrote the path so; and whether it has an encoded slash.
/// Nothing is allocated where the target is in this form.
fn origin_form(method: &Method, uri: &Uri) -> Result<(Uri, bool, bool), ProxyError> {
    if uri.path() == "*" && method == Method::OPTIONS {
        return Ok((uri.clone(), true, false));
    }
    let path = path::normalize(uri.path()).map_err(|_| BAD_PATH)?;
    let is_plain = matches!(path.text, Cow::Borrowed(_));
    if is_plain && uri.authority().is_none() {
        return Ok((uri.clone(), true, false));
    }
    let encoded_slash = path.encoded_slash;
    Ok((path.target(uri.query()).map_err(|_| BAD_PATH)?, is_plain, encoded_slash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_read_without_its_port() {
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
            assert_eq!(origin_form(&Method::GET, &uri).unwrap().0, expected, "{target}");
        }
        let uri: Uri = "/a%2fb".parse().unwrap();
        assert_eq!(origin_form(&Method::GET, &uri).unwrap(), (Uri::from_static("/a%2Fb"), false, true));
    }
}
