//! Sockets, TLS streams and relays, for connections to both clients and endpoints.
//!
//! [`io::Io`] hides whether a connection is encrypted. Buffers, timers and counters are borrowed from the worker, so that
//! an idle connection holds little memory.

pub mod body_pipe;
pub mod dual_stack;
pub mod file_body;
pub mod io;
mod page_pipe;
pub mod postgres;
pub mod quic;
pub mod quic_input;
pub mod relay;
pub mod sending;
pub mod socket;
pub mod tls;
mod tls_records;
pub mod websocket;
