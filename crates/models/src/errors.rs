//! Adds the member `error` to the gateway's problem documents, because the providers' SDKs display only that.

use bytes::Bytes;
use gogate_http::worker::error::ProxyError;
use http::{HeaderValue, Response, header};
use serde_json::json;

/// Renders an error of a route with `models`.
pub fn error_response(error: &ProxyError, request_id: &HeaderValue, is_stream: bool) -> Response<Bytes> {
    let (mut response, info) = (error.response(request_id), error.report_info());
    // A whole response that has timed out is charged, and would probably take as long again.
    let is_too_slow = *error == ProxyError::UpstreamTimeout && !is_stream;
    if is_too_slow || matches!(error, ProxyError::TokensExceeded(excess) if excess.is_permanent) {
        super::headers::prevent_retry(response.headers_mut());
    }
    // The denial of an authorization service has no body.
    let Some(problem) = response.body().strip_suffix(b"}") else { return response };
    let message = match error {
        ProxyError::UnknownModel(name) => format!("the model `{name}` does not exist"),
        ProxyError::ModelNotAllowed(name) => {
            format!("the plan of this consumer does not include the model `{name}`")
        }
        _ => info.detail.to_owned(),
    };
    let kind = match info.status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        500.. => "api_error",
        _ => "invalid_request_error",
    };
    let member = json!({ "message": message, "type": kind, "code": info.reason }).to_string();
    let body = [problem, br#","error":"#, member.as_bytes(), b"}"].concat();
    response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
    *response.body_mut() = body.into();
    response
}
