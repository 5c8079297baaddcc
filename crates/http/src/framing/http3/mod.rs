//! The server side of HTTP/3 (RFC 9114), as parsers without I/O or timers.
//!
//! `frame` splits a QUIC stream into frames, `request` and `control` check their order, and `qpack` encodes
//! headers. A request's head is validated by the code of HTTP/2, so that both protocols accept the same requests.

pub mod control;
pub mod frame;
pub mod qpack;
pub mod request;
#[cfg(test)]
mod tests;
