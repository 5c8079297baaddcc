//! The building blocks of the data plane: protocols, sockets and the resources of a worker thread.
//!
//! This crate knows nothing about routes, policies or services, which `gogate-proxy` adds. Each of these modules uses only
//! those after it:
//! - [`head`] parses and rewrites the parts of a message that all HTTP versions share, such as the path and the headers.
//! - [`framing`] finds the boundaries of HTTP/1.1 messages, and implements the frames and streams of HTTP/2 and HTTP/3.
//! - [`net`] provides sockets, TLS streams and relays between two connections.
//! - [`worker`] holds the buffers, timers and counters of one thread, and the errors of the data plane.
//! - [`memory`] counts what traffic makes the node allocate, and frees memory before the kernel would kill the process.
//!
//! [`takeover`] passes the listening sockets to a new process.
//!
//! Most types are not `Send`, because a connection stays on the thread that accepted it.
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

pub mod framing;
pub mod head;
pub mod memory;
pub mod net;
pub mod takeover;
pub mod worker;
