//! `forward_auth`: another service says whether the request may pass, as with Traefik's ForwardAuth.
//!
//! The service is one of the document's, with its own endpoints, pool and deadlines. 2xx lets the request pass; any
//! other response goes to the client. Invariants: nobody passes unasked: where it cannot be asked, or not in time, the
//! request fails; what the endpoint is told of the service's response no client may send. Neighbours: `guard`
//! calls, `admission` sends the question.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header, request::Parts, response};

use crate::{
    config::document::{self, CredentialPlace},
    proxy::{
        head::headers,
        policy::credential::{Grant, Proof, strip},
        worker::error::{Denial, ProxyError},
    },
};

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// Fields that say how a body comes, which the question has not, or that are about the requested resource: of the authorization
/// service's own one they would be wrong.
static LEFT_OUT: [HeaderName; 13] = [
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

/// What the service gets whatever `request_headers` says: all of it is the gateway's own word, and the host.
static ALWAYS: [HeaderName; 9] = [
    header::HOST,
    header::VIA,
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
    /// The fields that the service gets; none: all.
    asked_with: Option<Vec<HeaderName>>,
    /// The service's place in the table.
    pub(crate) upstream: usize,
}

// === impl ForwardAuth ===

impl ForwardAuth {
    pub(super) fn new(policy: &document::ForwardAuth, upstream: usize) -> ForwardAuth {
        // `config::check` has read it as one.
        let target = policy.path.parse().unwrap_or_else(|_| Uri::from_static("/"));
        let asked_with = policy.request_headers.as_ref().map(|names| {
            let own = names.iter().filter(|name| !ALWAYS.contains(name));
            ALWAYS.iter().chain(own).cloned().collect()
        });
        ForwardAuth { policy: policy.clone(), target, asked_with, upstream }
    }

    /// How long the service may take.
    pub(crate) fn timeout(&self) -> Duration {
        self.policy.timeout
    }

    /// The service's name.
    pub(crate) fn service(&self) -> &str {
        &self.policy.service
    }

    /// The fields that it replaces in a request, and that clients may have a word in until it has judged.
    pub(super) fn replaced_credentials(&self) -> impl Iterator<Item = CredentialPlace> {
        let replaced = [header::AUTHORIZATION, header::COOKIE].into_iter();
        replaced.filter(|name| self.policy.response_headers.contains(name)).map(CredentialPlace::Header)
    }

    /// Judges the head of the service's response: the request passes with some of its fields, or its client gets it.
    /// `cookies`: those that the client is to keep, a renewed session for one.
    pub(super) fn judge(
        &self,
        head: &response::Parts,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<Grant, ProxyError> {
        if head.status.is_informational() {
            // 101: nobody asked it to speak another protocol.
            return Err(ProxyError::AuthUnavailable("the authorization service gave no valid response"));
        }
        if !head.status.is_success() {
            let mut headers = head.headers.clone();
            headers::prepare_response(&mut headers, head.version);
            return Err(ProxyError::AuthDenied(Box::new(Denial { status: head.status, headers })));
        }
        let mut grant = Grant::by(Proof::Service);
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

    /// What the service is told of the request.
    pub(super) fn question(&self, parts: &Parts, uri: &Uri) -> HeaderMap {
        let mut headers = match &self.asked_with {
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
        for name in &LEFT_OUT {
            headers.remove(name);
        }
        strip(&mut headers, &[X_FORWARDED_METHOD, X_FORWARDED_URI]);
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        for (name, value) in [(X_FORWARDED_METHOD, parts.method.as_str()), (X_FORWARDED_URI, target)] {
            if let Ok(value) = HeaderValue::from_str(value) {
                headers.insert(name, value);
            }
        }
        headers
    }
}
