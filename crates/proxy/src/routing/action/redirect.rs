//! The `redirect` action.

use gogate_config::document::Redirect;
use gogate_http::{
    framing::local_body::LocalResponse,
    head::location::{RequestUrl, render_location},
    worker::error::ProxyError,
};
use http::{StatusCode, header};

use super::local::{ActionRequest, LocalAction, empty_response};

impl LocalAction for Redirect {
    fn respond(&self, request: &ActionRequest<'_>) -> Result<LocalResponse, ProxyError> {
        let url = RequestUrl { scheme: request.scheme, headers: request.headers, uri: request.uri };
        let location = render_location(&self.to, &url, self.strip_prefix.as_deref())?;
        let mut response =
            empty_response(StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
        response.headers_mut().insert(header::LOCATION, location);
        Ok(response)
    }

    fn is_redirect(&self) -> bool {
        true
    }
}
