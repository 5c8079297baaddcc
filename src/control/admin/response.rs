//! The responses of the admin API.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode, header};
use http_body::{Frame, SizeHint};
use http_body_util::{Full, combinators::UnsyncBoxBody};
use serde::Serialize;

/// What the server sends.
pub(crate) type Response = http::Response<Body>;

/// The body of a response.
pub(crate) enum Body {
    /// It is all there.
    Whole(Full<Bytes>),
    /// It comes piece by piece, for as long as it takes.
    Stream(UnsyncBoxBody<Bytes, Infallible>),
}

/// The index of the last change that a response knows of.
pub(crate) const INDEX: HeaderName = HeaderName::from_static("x-gogate-index");

/// The document's version.
pub(crate) const VERSION: HeaderName = HeaderName::from_static("x-gogate-version");

/// In the extensions of the response to a watcher.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Watching;

// === impl Body ===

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

/// The response to a `HEAD` (RFC 9110, section 9.3.2).
pub(crate) fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(length) = http_body::Body::size_hint(&body).exact() {
        head.headers.entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    Response::from_parts(head, Full::default().into())
}

/// JSON in one line.
pub(crate) fn json_bytes(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the API's own types have string keys and no failing impl")
}

pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let mut response = Response::new(Full::new(json_bytes(value).into()).into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A response whose JSON is there already.
pub(crate) fn json_text(json: Bytes) -> Response {
    let mut response = Response::new(Full::new(json).into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A response in plain text.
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
pub(crate) fn with_index(mut response: Response, index: u64) -> Response {
    response.headers_mut().insert(INDEX, HeaderValue::from(index));
    response
}

/// Adds the version of the document, which the audit log records too.
pub(crate) fn with_version(mut response: Response, version: u64) -> Response {
    let etag =
        HeaderValue::try_from(format!("\"{version}\"")).expect("digits and quotes make a header value");
    response.headers_mut().insert(header::ETAG, etag);
    response.headers_mut().insert(VERSION, HeaderValue::from(version));
    response
}
