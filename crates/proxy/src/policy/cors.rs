//! The `cors` policy, which answers preflights and sets CORS response headers (Fetch standard, section 3.2).
//!
//! The headers replace those of the endpoint, and are also set on errors so that a page can read them. This
//! is not access control: a request from a disallowed origin is served, but without CORS headers.

use std::sync::Arc;

use bytes::Bytes;
use gogate_config::{
    document::{Cors as Settings, Origin},
    header_text::utf8_header_value,
};
use gogate_http::framing::local_body::LocalBody;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};

use crate::policy::step::{RequestStep, ResponseStep};

#[derive(Debug)]
pub(super) struct Cors {
    any_origin: bool,
    origins: Vec<Origin>,
    credentials: bool,
    /// The value of `Access-Control-Allow-Methods`, or `None` to echo the preflight's request. A configured
    /// `*` is stored as `None`, here and in `headers`, because browsers do not treat `*` as a wildcard for
    /// credentialed requests or for `Authorization`.
    methods: Option<HeaderValue>,
    headers: Option<HeaderValue>,
    exposed: Option<HeaderValue>,
    /// Whether to list every response header in `Access-Control-Expose-Headers`, because browsers do not
    /// treat `*` as a wildcard for credentialed requests.
    exposes_all_headers: bool,
    max_age: Option<HeaderValue>,
}

const TRUE: HeaderValue = HeaderValue::from_static("true");
const WILDCARD: HeaderValue = HeaderValue::from_static("*");
const VARY_PREFLIGHT: HeaderValue =
    HeaderValue::from_static("Access-Control-Request-Method, Access-Control-Request-Headers");
const VARY_ORIGIN: HeaderValue = HeaderValue::from_static("Origin");

pub(crate) fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

impl Cors {
    pub(super) fn new(settings: &Settings) -> Self {
        let methods = settings.allowed_methods.iter().map(Method::as_str);
        let headers = settings.allowed_headers.iter().map(HeaderName::as_str);
        let exposed = settings.exposed_headers.iter().map(HeaderName::as_str);
        let is_star = |name: &str| name == "*";
        Self {
            any_origin: settings.any_origin,
            origins: settings.allowed_origins.clone(),
            credentials: settings.credentials,
            methods: comma_separated(methods.clone()).filter(|_| !methods.clone().any(is_star)),
            headers: comma_separated(headers.clone()).filter(|_| !headers.clone().any(is_star)),
            exposed: comma_separated(exposed.clone()),
            exposes_all_headers: settings.credentials && exposed.clone().any(is_star),
            max_age: settings.max_age.map(|age| HeaderValue::from(age.as_secs())),
        }
    }

    pub(super) fn preflight_step(self: Arc<Self>) -> RequestStep {
        Box::new(move |request, _| {
            if !request.is_preflight {
                return Ok(None);
            }
            let mut response = self.preflight_response(&request.parts.headers);
            if !request.may_cache_preflight {
                response.headers_mut().insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("0"));
            }
            Ok(Some(response.map(LocalBody::Full)))
        })
    }

    pub(super) fn response_step(self: Arc<Self>) -> ResponseStep {
        Box::new(move |state, headers| self.set_headers(state.origin.as_ref(), headers))
    }

    /// Builds the response to a preflight. [`Cors::set_headers`] adds the origin headers afterwards.
    pub(super) fn preflight_response(&self, request: &HeaderMap) -> Response<Bytes> {
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        if request.get(header::ORIGIN).is_some_and(|origin| self.allows(origin)) {
            let methods = self.methods.as_ref().or(request.get(header::ACCESS_CONTROL_REQUEST_METHOD));
            if let Some(methods) = methods {
                headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods.clone());
            }
            let names = self.headers.as_ref().or(request.get(header::ACCESS_CONTROL_REQUEST_HEADERS));
            if let Some(names) = names {
                headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
            }
            if let Some(max_age) = &self.max_age {
                headers.insert(header::ACCESS_CONTROL_MAX_AGE, max_age.clone());
            }
        }
        headers.insert(header::VARY, VARY_PREFLIGHT);
        response
    }

    /// Sets the CORS headers of a response for the request's origin.
    fn set_headers(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        headers.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
        headers.remove(header::ACCESS_CONTROL_EXPOSE_HEADERS);
        if !self.any_origin {
            headers.append(header::VARY, VARY_ORIGIN);
        }
        let Some(origin) = origin.filter(|origin| self.allows(origin)) else { return };
        let all = self.exposes_all_headers.then(|| comma_separated(headers.keys().map(HeaderName::as_str)));
        if let Some(exposed) = all.unwrap_or_else(|| self.exposed.clone()) {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        }
        let allowed = if self.any_origin { WILDCARD } else { origin.clone() };
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        if self.credentials {
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, TRUE);
        }
    }

    pub(super) fn allows(&self, origin: &HeaderValue) -> bool {
        self.any_origin || self.allows_origin_explicitly(origin)
    }

    /// Returns whether an origin is allowed explicitly, rather than by `*`.
    pub(super) fn allows_origin_explicitly(&self, origin: &HeaderValue) -> bool {
        self.origins.iter().any(|allowed| origin_matches(allowed, origin.as_bytes()))
    }
}

/// Compares origins bytewise, because browsers always send them in lower case and without a default port.
fn origin_matches(allowed: &Origin, origin: &[u8]) -> bool {
    match allowed {
        Origin::Exact(exact) => exact.as_bytes() == origin,
        Origin::Below { scheme, suffix } => origin
            .strip_prefix(scheme.as_bytes())
            .and_then(|rest| rest.strip_suffix(suffix.as_bytes()))
            .is_some_and(|labels| {
                let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
                !labels.is_empty() && labels.iter().all(is_name)
            }),
    }
}

fn comma_separated<'a>(items: impl Iterator<Item = &'a str>) -> Option<HeaderValue> {
    let text = items.collect::<Vec<_>>().join(", ");
    utf8_header_value(text).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_origin_matches_only_subdomains() {
        let below = Origin::Below { scheme: "https://".into(), suffix: ".example.com".into() };
        for (origin, allowed) in [
            ("https://a.example.com", true),
            ("https://a.b.example.com", true),
            ("https://example.com", false),
            ("https://.example.com", false),
            ("http://a.example.com", false),
            ("https://a.example.com:8443", false),
            ("https://evil.com/.example.com", false),
            ("https://evil.com#.example.com", false),
            ("https://aexample.com", false),
            ("null", false),
        ] {
            assert_eq!(origin_matches(&below, origin.as_bytes()), allowed, "{origin}");
        }
    }

    #[test]
    fn cors_headers_of_the_endpoint_are_replaced() {
        let settings = Settings {
            allowed_origins: vec![Origin::Exact("https://a.example".into())],
            any_origin: false,
            allowed_methods: Vec::new(),
            allowed_headers: Vec::new(),
            exposed_headers: Vec::new(),
            credentials: false,
            max_age: None,
        };
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, WILDCARD);
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, TRUE);
        Cors::new(&settings).set_headers(Some(&HeaderValue::from_static("https://b.example")), &mut headers);
        assert_eq!(headers.len(), 1, "{headers:?}");
        assert_eq!(headers[header::VARY], "Origin");
    }
}
