//! The responses of the admin API.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use gogate_config::header_text::utf8_header_value;
use http::{HeaderName, HeaderValue, StatusCode, header};
use http_body::{Frame, SizeHint};
use http_body_util::{Full, combinators::UnsyncBoxBody};
use serde::Serialize;

pub(crate) type Response = http::Response<Body>;

/// The body of a response.
pub(crate) enum Body {
    /// A body that is completely in memory.
    Whole(Full<Bytes>),
    /// A body that is produced incrementally and may never end.
    Stream(UnsyncBoxBody<Bytes, Infallible>),
}

/// The header with the index of the last change that a response reflects.
pub(crate) const CHANGE_INDEX_HEADER: HeaderName = HeaderName::from_static("x-gogate-index");

/// The header with the version of the gateway document.
pub(crate) const CONFIG_VERSION_HEADER: HeaderName = HeaderName::from_static("x-gogate-version");

/// The header with the names of the nodes that did not confirm a change.
const WARNING_HEADER: HeaderName = HeaderName::from_static("x-gogate-warning");
const UNREACHED_HEADER: HeaderName = HeaderName::from_static("x-gogate-unreached");

/// A response extension that marks a watch stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WatchMarker;

impl From<Full<Bytes>> for Body {
    fn from(body: Full<Bytes>) -> Self {
        Self::Whole(body)
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Self::Whole(body) => Pin::new(body).poll_frame(context),
            Self::Stream(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(body) => body.is_end_stream(),
            Self::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(body) => body.size_hint(),
            Self::Stream(body) => body.size_hint(),
        }
    }
}

/// Converts a response for a `HEAD` request, keeping its `Content-Length` (RFC 9110, section 9.3.2).
pub(crate) fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(length) = http_body::Body::size_hint(&body).exact() {
        head.headers.entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    Response::from_parts(head, Full::default().into())
}

/// Serializes a value as single-line JSON.
pub(crate) fn json_bytes(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the API's types always serialize to JSON")
}

pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let mut response = Response::new(Full::new(json_bytes(value).into()).into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Builds a response from already serialized JSON.
pub(crate) fn json_text(json: Bytes) -> Response {
    let mut response = Response::new(Full::new(json).into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) fn text(status: StatusCode, text: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(text.into()).into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(crate) fn no_content() -> Response {
    let mut response = Response::new(Full::default().into());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Adds the index of the last change that the response includes.
pub(crate) fn with_index_header(mut response: Response, index: u64) -> Response {
    response.headers_mut().insert(CHANGE_INDEX_HEADER, HeaderValue::from(index));
    response
}

/// Adds a warning about a change that has succeeded, and logs that warning.
pub(crate) fn with_warning(mut response: Response, warning: Option<String>) -> Response {
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
        if let Ok(value) = utf8_header_value(warning) {
            response.headers_mut().append(WARNING_HEADER, value);
        }
    }
    response
}

/// Adds the names of the nodes that did not confirm a change, if there are any.
pub(crate) fn with_unreached_header(mut response: Response, nodes: &[String]) -> Response {
    if !nodes.is_empty()
        && let Ok(names) = utf8_header_value(nodes.join(", "))
    {
        response.headers_mut().insert(UNREACHED_HEADER, names);
    }
    response
}

/// Adds the version of the document, which the audit log records too.
pub(crate) fn with_version_headers(mut response: Response, version: u64) -> Response {
    let etag =
        HeaderValue::try_from(format!("\"{version}\"")).expect("digits and quotes make a header value");
    response.headers_mut().insert(header::ETAG, etag);
    response.headers_mut().insert(CONFIG_VERSION_HEADER, HeaderValue::from(version));
    response
}
