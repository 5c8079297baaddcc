//! The interfaces through which operators and services talk to a node: the admin API as JSON over HTTP and as gRPC,
//! Consul's API and DNS, and the web console.
//!
//! A call takes these steps:
//! 1. [`server::connection`] accepts the connection, and [`server::calls`] finds the call in the table of all calls.
//! 2. [`auth`] identifies the caller. The body is read only if the caller's role permits the call.
//! 3. An adapter decodes the HTTP request or the gRPC message, and passes typed values to a handler. Each resource has
//!    one module in `resources`, with its calls, adapters and handlers.
//! 4. The handler reads the replicated state or proposes a command, through the components in [`context::Context`].
//!
//! [`consul`] translates Consul's calls for the same handlers, and [`console`] embeds the files of the web console.
//! [`credentials`] reloads the tokens and certificates of the node.
//!
//! Everything here runs on the control plane's runtime, never on a worker of the proxy. Connections, heads, bodies and
//! waits are all bounded.
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

pub mod auth;
mod call;
mod compat;
pub mod console;
pub mod consul;
pub mod context;
pub mod credentials;
mod error;
mod node_certificate;
mod resources;
mod response;
pub mod server;
mod work;
