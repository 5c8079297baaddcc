//! Renders a [`ProxyError`] as a JSON document, an HTML page or a gRPC status.

use std::fmt::Write;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};

use crate::worker::{
    error::{Denial, ProxyError},
    html,
};

/// The `type` and `title` of the problem+json body of a rate limit response, from
/// draft-ietf-httpapi-ratelimit-headers-10.
const QUOTA_EXCEEDED_PROBLEM_TYPE: (&str, &str) = (
    "https://iana.org/assignments/http-problem-types#quota-exceeded",
    "Request cannot be satisfied as assigned quota has been exceeded",
);

pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The default `Retry-After` value, in seconds.
const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");

impl Denial {
    fn response(&self) -> Response<Bytes> {
        let mut response = Response::new(self.body.clone());
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers.clone();
        response
    }
}

impl ProxyError {
    /// Renders the error as an `application/problem+json` response.
    pub fn response(&self, request_id: &HeaderValue) -> Response<Bytes> {
        let row = self.report_info();
        if let Self::AuthDenied(response) = self {
            return response.response();
        }
        let mut body = String::with_capacity(256);
        let exceeded = match self {
            Self::RateLimited(limit, seconds) | Self::QuotaExceeded(limit, seconds) => {
                Some((limit, *seconds))
            }
            Self::TokensExceeded(excess) => Some((&excess.limit, excess.retry_after_s)),
            _ => None,
        };
        let (kind, title) = match exceeded {
            Some(_) => QUOTA_EXCEEDED_PROBLEM_TYPE,
            None => ("about:blank", row.status.canonical_reason().unwrap_or("Error")),
        };
        let id = request_id.to_str().unwrap_or("");
        write!(
            body,
            r#"{{"type":"{kind}","title":"{title}","status":{},"detail":"{}","request_id":"{id}""#,
            row.status.as_u16(),
            row.detail,
        )
        .expect("writing to a String cannot fail");
        if let Some((budget, _)) = exceeded {
            write!(body, r#","violated-policies":["{budget}"]"#).expect("writing to a String cannot fail");
        }
        if let Self::Extension(policy, _) = self {
            write!(body, r#","extension":"{policy}""#).expect("writing to a String cannot fail");
        }
        body.push('}');
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = row.status;
        let length = response.body().len();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(header::VARY, HeaderValue::from_static("Accept"));
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
        headers.insert("x-request-id", request_id.clone());
        if let Ok(status) = HeaderValue::try_from(format!("gogate; error={}", row.token)) {
            headers.insert("proxy-status", status);
        }
        if let Some((_, seconds)) = exceeded {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        } else if row.retry_after {
            headers.insert(header::RETRY_AFTER, RETRY_AFTER);
        }
        if row.close {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Self::Unauthorized(challenge) = self {
            for challenge in &challenge.challenges {
                headers.append(header::WWW_AUTHENTICATE, challenge.clone());
            }
        }
        if let Self::InsufficientScope(challenge) = self {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::clone(challenge));
        }
        if let Self::Login(login) = self {
            headers.extend(login.headers.clone());
        }
        if let Self::MethodNotAllowed(methods) = self {
            let names: Vec<&str> = methods.iter().map(Method::as_str).collect();
            if let Ok(allow) = HeaderValue::try_from(names.join(", ")) {
                headers.insert(header::ALLOW, allow);
            }
        }
        response
    }

    /// Renders the error as an HTML page, for browsers.
    pub fn html_response(&self, request_id: &HeaderValue) -> Response<Bytes> {
        let mut response = self.response(request_id);
        let links = if let Self::Login(login) = self { &login.links[..] } else { &[] };
        let page = html::render_page(
            response.status(),
            self.report_info().detail,
            &links.iter().map(|(label, url)| html::link(label, url)).collect::<String>(),
            request_id.to_str().unwrap_or(""),
        );
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(page.len()));
        *response.body_mut() = Bytes::from(page);
        response
    }

    /// Renders the error as a trailers-only gRPC response.
    pub fn grpc_response(&self, request_id: &HeaderValue) -> Response<Bytes> {
        let mut response = self.response(request_id);
        *response.status_mut() = StatusCode::OK;
        *response.body_mut() = Bytes::new();
        let headers = response.headers_mut();
        headers.remove(header::CONTENT_LENGTH);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        // The denial of an extension has its own status and explanation.
        if !headers.contains_key(GRPC_STATUS) {
            headers.extend(self.grpc_trailers());
        }
        response
    }

    /// Renders the error as gRPC trailers, for a response that has already started.
    pub fn grpc_trailers(&self) -> HeaderMap {
        HeaderMap::from_iter([
            (GRPC_STATUS, HeaderValue::from(u16::from(self.grpc_status()))),
            (GRPC_MESSAGE, HeaderValue::from_static(self.report_info().detail)),
        ])
    }

    /// Returns the gRPC status code for this error.
    pub fn grpc_status(&self) -> u8 {
        match self.report_info().status.as_u16() {
            400 => 3,
            401 => 16,
            403 => 7,
            404 | 405 | 415 | 501 => 12,
            408 | 504 => 4,
            413 | 414 | 429 | 431 => 8,
            500 => 13,
            502 | 503 => 14,
            421 if matches!(self, Self::WrongConnection) => 14,
            _ => 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overload_response_has_the_request_id_and_retry_after() {
        let id = HeaderValue::from_static("r-1");
        let response = ProxyError::PoolOverload.response(&id);
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["retry-after"], "1");
        assert_eq!(response.headers()["proxy-status"], "gogate; error=connection_limit_reached");
        let problem: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(problem["status"], 503);
        assert_eq!(problem["request_id"], "r-1");
    }

    #[test]
    fn errors_map_to_grpc_status_codes() {
        for (error, expected) in [
            (ProxyError::NoRoute, "12"),
            (ProxyError::IpDenied, "7"),
            (ProxyError::RateLimited("free".into(), 7), "8"),
            (ProxyError::UpstreamTimeout, "4"),
            (ProxyError::NoEndpoint, "14"),
        ] {
            let response = error.grpc_response(&HeaderValue::from_static("r-1"));
            assert_eq!(
                (response.status().as_u16(), &response.headers()["grpc-status"]),
                (200, &expected.parse().unwrap())
            );
            assert!(response.body().is_empty() && !response.headers()["grpc-message"].is_empty());
        }
    }

    #[test]
    fn a_rate_limit_response_names_the_budget() {
        let response = ProxyError::RateLimited("free".into(), 7).response(&HeaderValue::from_static("r"));
        let problem: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
        assert_eq!(problem["type"], QUOTA_EXCEEDED_PROBLEM_TYPE.0);
        assert_eq!(problem["violated-policies"], serde_json::json!(["free"]));
        assert_eq!(response.headers()["retry-after"], "7");
    }

    #[test]
    fn a_405_response_lists_the_allowed_methods() {
        let error = ProxyError::MethodNotAllowed(vec![Method::GET, Method::PUT]);
        assert_eq!(error.response(&HeaderValue::from_static("r")).headers()["allow"], "GET, PUT");
    }
}
