//! The `respond` action: a constant response, built when the document is compiled.

use bytes::Bytes;
use gogate_config::{document::Respond, header_text::utf8_header_value};
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use super::local::{ActionRequest, LocalAction};

#[derive(Debug)]
pub(super) struct FixedResponse(Response<Bytes>);

impl FixedResponse {
    pub(super) fn new(respond: &Respond) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in &respond.headers {
            // Document validation has already checked the name and the value.
            if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), utf8_header_value(value)) {
                headers.insert(name, value);
            }
        }
        let body = Bytes::from(respond.body.clone());
        if let Ok(content_type) = utf8_header_value(&respond.content_type)
            && !body.is_empty()
        {
            headers.insert(header::CONTENT_TYPE, content_type);
        }
        // `Content-Length` is forbidden with 204, and with 304 it would describe the cached body (RFC 9110,
        // section 8.6).
        if !matches!(respond.status, 204 | 304) {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        }
        let mut response = Response::new(body);
        *response.status_mut() =
            StatusCode::from_u16(respond.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        *response.headers_mut() = headers;
        Self(response)
    }
}

impl LocalAction for FixedResponse {
    fn respond(&self, _: &ActionRequest<'_>) -> Result<LocalResponse, ProxyError> {
        Ok(self.0.clone().map(LocalBody::Full))
    }
}
