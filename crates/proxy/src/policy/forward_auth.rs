//! The `forward_auth` policy, which lets another service authorize each request, like Traefik's ForwardAuth.
//!
//! A 2xx response admits the request, and any other response is sent to the client. The request fails if the
//! service is unreachable. Clients cannot set the headers that are copied from the service's response.

use std::time::Duration;

use bytes::Bytes;
use gogate_config::{
    document::{self, CredentialPlace},
    header_text::utf8_header_value,
};
use gogate_http::{
    head::{
        headers,
        location::{RequestUrl, render_location},
    },
    worker::error::{Denial, ProxyError},
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header, request::Parts, response};

use crate::auth::credential::{AuthGrant, AuthGrantReason, remove_reserved_headers};

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// The headers in which ingress-nginx describes the request: its URL, target, method, and target again.
static ORIGINAL_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("x-original-url"),
    HeaderName::from_static("x-original-uri"),
    HeaderName::from_static("x-original-method"),
    HeaderName::from_static("x-auth-request-redirect"),
];

/// Headers omitted from the subrequest, because it has no body and addresses a different resource.
static OMITTED_HEADERS: [HeaderName; 13] = [
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::TE,
    header::TRAILER,
    header::EXPECT,
    header::CONTENT_ENCODING,
    header::CONTENT_TYPE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
    header::IF_RANGE,
    header::RANGE,
];

/// Headers that are always sent to the authorization service, even if `request_headers` does not list them.
static REQUIRED_HEADERS: [HeaderName; 10] = [
    header::HOST,
    header::VIA,
    headers::CDN_LOOP,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-request-id"),
    HeaderName::from_static("traceparent"),
];

#[derive(Debug)]
pub(crate) struct ForwardAuth {
    policy: document::ForwardAuth,
    pub(crate) target: Uri,
    /// The request headers to send to the service, or `None` to send all.
    sent_headers: Option<Vec<HeaderName>>,
    /// The index of the service in the table's upstreams.
    pub(crate) upstream: usize,
}

impl ForwardAuth {
    pub(super) fn new(policy: &document::ForwardAuth, upstream: usize) -> ForwardAuth {
        // The fallback is never used, because configuration validation has already parsed the path.
        let target = policy.path.parse().unwrap_or_else(|_| Uri::from_static("/"));
        let sent_headers = policy.request_headers.as_ref().map(|names| {
            let own = names.iter().filter(|name| !REQUIRED_HEADERS.contains(name));
            REQUIRED_HEADERS.iter().chain(own).cloned().collect()
        });
        ForwardAuth { policy: policy.clone(), target, sent_headers, upstream }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.policy.timeout
    }

    pub(crate) fn service(&self) -> &str {
        &self.policy.service
    }

    /// Returns the credential headers, such as `Authorization`, that are overwritten with values from the
    /// authorization service's response.
    pub(super) fn replaced_credential_headers(&self) -> impl Iterator<Item = CredentialPlace> {
        let replaced = [header::AUTHORIZATION, header::COOKIE].into_iter();
        replaced.filter(|name| self.policy.response_headers.contains(name)).map(CredentialPlace::Header)
    }

    /// Turns the service's response into a grant or a rejection. Cookies for the client, such as a renewed
    /// session, are appended to `cookies`.
    pub(super) fn evaluate_auth_response(
        &self,
        head: &response::Parts,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<AuthGrant, ProxyError> {
        if head.status.is_informational() {
            // A 101 response is invalid, because the subrequest did not request an upgrade.
            return Err(ProxyError::AuthUnavailable("the authorization service gave no valid response"));
        }
        if !head.status.is_success() {
            let mut headers = head.headers.clone();
            headers::prepare_response(&mut headers, head.version);
            return Err(ProxyError::AuthDenied(Box::new(Denial {
                status: head.status,
                headers,
                body: Bytes::new(),
            })));
        }
        let mut grant = AuthGrant::without_user(AuthGrantReason::Service);
        for name in &self.policy.response_headers {
            for value in head.headers.get_all(name) {
                if *name == header::SET_COOKIE {
                    cookies.push(value.clone());
                } else {
                    grant.fields.push((name.clone(), value.clone()));
                }
            }
        }
        Ok(grant)
    }

    /// Turns the service's 401 into a redirect if the policy has `sign_in`. The response keeps its cookies.
    pub(super) fn redirect_to_sign_in(&self, head: &mut response::Parts, parts: &Parts, uri: &Uri) {
        if head.status == StatusCode::UNAUTHORIZED
            && let Some(to) = &self.policy.sign_in
            && let Ok(location) =
                render_location(to, &RequestUrl { scheme: scheme(parts), headers: &parts.headers, uri }, None)
        {
            head.status = StatusCode::FOUND;
            head.headers.remove(header::WWW_AUTHENTICATE);
            head.headers.insert(header::LOCATION, location);
        }
    }

    pub(super) fn subrequest_headers(&self, parts: &Parts, uri: &Uri) -> HeaderMap {
        let mut headers = match &self.sent_headers {
            None => parts.headers.clone(),
            Some(names) => {
                let mut chosen = HeaderMap::with_capacity(names.len());
                for name in names {
                    for value in parts.headers.get_all(name) {
                        chosen.append(name.clone(), value.clone());
                    }
                }
                chosen
            }
        };
        for name in &OMITTED_HEADERS {
            headers.remove(name);
        }
        remove_reserved_headers(&mut headers, &[X_FORWARDED_METHOD, X_FORWARDED_URI]);
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        for (name, value) in [(X_FORWARDED_METHOD, parts.method.as_str()), (X_FORWARDED_URI, target)] {
            if let Ok(value) = utf8_header_value(value) {
                headers.insert(name, value);
            }
        }
        if self.sent_headers.is_none() {
            // Some services prefer these headers to `X-Forwarded-*`, so a client could choose the URL that is authorized.
            remove_reserved_headers(&mut headers, &ORIGINAL_HEADERS[..3]);
        }
        if self.policy.original_headers {
            remove_reserved_headers(&mut headers, &ORIGINAL_HEADERS);
            let host =
                parts.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
            let url = format!("{}://{host}{target}", scheme(parts));
            let values = ORIGINAL_HEADERS.iter().zip([&url, target, parts.method.as_str(), target]);
            headers.extend(
                values.filter_map(|(name, value)| Some((name.clone(), utf8_header_value(value).ok()?))),
            );
        }
        if let Some(host) = &self.policy.host {
            headers.insert(header::HOST, host.clone());
        }
        headers
    }
}

fn scheme(parts: &Parts) -> &'static str {
    if headers::is_https(&parts.headers) { "https" } else { "http" }
}
