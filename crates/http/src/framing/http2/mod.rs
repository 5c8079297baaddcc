//! The server side of HTTP/2 (RFC 9113), as a state machine without I/O or timers.
//!
//! [`session::Session`] turns a client's bytes into requests and serializes responses. `frame`, `hpack` and
//! `huffman` implement the wire format, `head` validates requests, `receive` handles incoming frames,
//! `output` buffers outgoing frames, and `credit` detects floods.

mod credit;
pub mod frame;
pub mod head;
pub(super) mod hpack;
mod huffman;
mod output;
mod receive;
mod request_body;
pub mod session;
mod stream;
#[cfg(test)]
mod tests;
