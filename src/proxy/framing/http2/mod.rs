//! HTTP/2 as a server speaks it (RFC 9113), without a socket or a clock.
//!
//! Job: [`session::Session`] takes a client's bytes, gives back requests and their bodies, and makes bytes of responses.
//! `frame`, `hpack` and `huffman` are the wire format, `head` has the rules of requests, `receive` acts on the client's frames, `output`
//! writes ours, and `credit` tells a flood from work. Neighbours: `downstream::http2` moves the bytes, `exchange::stream` is one request's side.

mod credit;
pub(crate) mod frame;
pub(crate) mod head;
mod hpack;
mod huffman;
mod output;
mod receive;
mod request_body;
pub(crate) mod session;
mod stream;
#[cfg(test)]
mod tests;
