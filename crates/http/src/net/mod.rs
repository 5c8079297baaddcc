//! Sockets, TLS streams and relays, for connections to both clients and endpoints.
//!
//! [`io::Io`] hides whether a connection is encrypted. Buffers, timers and counters are borrowed from the worker, so that
//! an idle connection holds little memory.

pub(super) mod file_body;
pub(super) mod io;
mod page_pipe;
pub(super) mod quic;
pub(super) mod relay;
pub(super) mod sending;
pub(super) mod socket;
pub(super) mod tls;
mod tls_records;
