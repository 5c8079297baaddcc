//! The body of a response that the gateway generates itself.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;

/// A response that the gateway generates itself, such as a redirect, without contacting a backend.
pub(crate) type LocalResponse = http::Response<LocalBody>;

#[derive(Debug)]
pub(crate) enum LocalBody {
    Full(Bytes),
    /// A streamed body, polled only as fast as the client reads. An exact size hint becomes `Content-Length`,
    /// and an error aborts the response. The gateway sets no timeout on the stream, so the stream must
    /// enforce its own.
    Stream(UnsyncBoxBody<Bytes, std::io::Error>),
}
