//! The body of a response that the gateway generates itself.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;

/// A response that a route action or a policy generates, without an endpoint.
pub(crate) type LocalResponse = http::Response<LocalBody>;

#[derive(Debug)]
pub(crate) enum LocalBody {
    Full(Bytes),
    /// A body that is polled only as fast as the client reads. An exact size hint becomes `Content-Length`, and an error
    /// aborts the response. A stream that waits for its source must enforce its own timeout.
    Stream(UnsyncBoxBody<Bytes, std::io::Error>),
}
