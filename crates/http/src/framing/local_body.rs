//! The body of a response that the gateway generates itself.

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;

use crate::net::file_body::FileBody;

/// A response that the gateway generates itself, such as a redirect, without contacting a backend.
pub type LocalResponse = http::Response<LocalBody>;

/// The body of a response that the gateway generates, or serves from a file or from its cache.
#[derive(Debug)]
pub enum LocalBody {
    /// A body in memory.
    Full(Bytes),
    /// A range of an open file.
    File(Box<FileBody>),
    /// A streamed body, polled only as fast as the client reads. An exact size hint becomes `Content-Length`,
    /// and an error aborts the response. The gateway sets no timeout on the stream, so the stream must
    /// enforce its own.
    Stream(UnsyncBoxBody<Bytes, std::io::Error>),
}

impl LocalBody {
    /// Returns the remaining length in bytes, or `None` if it is unknown.
    pub fn length(&self) -> Option<u64> {
        match self {
            Self::Full(bytes) => Some(bytes.len() as u64),
            Self::File(file) => Some(file.bytes_left()),
            Self::Stream(stream) => http_body::Body::size_hint(stream).exact(),
        }
    }
}
