//! Reads a request from a client's HTTP/1 connection, HTTP/2 stream or HTTP/3 stream.

pub(crate) mod http3_request;
pub(crate) mod reader;
pub(crate) mod stream;
