//! The `https_only` policy, which redirects plaintext requests to HTTPS.

use bytes::Bytes;
use gogate_config::header_text::utf8_header_value;
use gogate_http::{
    framing::local_body::LocalBody,
    head::headers::{host_name, is_https},
};
use http::{HeaderValue, Response, StatusCode, header, request::Parts};

use super::step::RequestStep;

pub(super) fn redirect_step() -> RequestStep {
    Box::new(|request, _| {
        let headers = &request.parts.headers;
        Ok((!is_https(headers))
            .then(|| redirect_to_https(host_name(headers), None, request.parts).map(LocalBody::Full)))
    })
}

/// Builds a redirect to the request's target over HTTPS. The port defaults to 443.
pub(crate) fn redirect_to_https(host: &str, port: Option<u16>, parts: &Parts) -> Response<Bytes> {
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let target = parts.uri.path_and_query().map(|target| target.as_str()).filter(|to| to.starts_with('/'));
    let location = utf8_header_value(format!("https://{host}{port}{}", target.unwrap_or("/")));
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
    match location {
        Ok(location) if !host.is_empty() => drop(response.headers_mut().insert(header::LOCATION, location)),
        // A request that cannot be redirected is rejected, so that it is never served in plaintext.
        _ => *response.status_mut() = StatusCode::BAD_REQUEST,
    }
    response
}
