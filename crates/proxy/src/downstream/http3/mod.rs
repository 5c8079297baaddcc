//! Serves HTTP/3 with quinn's state machines, which need neither locks nor a thread of their own.
//!
//! Each worker has its own sockets. On each worker, `accept` receives the datagrams of an
//! `endpoint`, and `steering` forwards those that belong to another worker. Each `connection` is one task,
//! which also runs the request of each `stream`.

pub(super) mod accept;
mod connection;
pub(super) mod endpoint;
pub(super) mod ports;
mod server_names;
pub(crate) mod steering;
mod stream;
