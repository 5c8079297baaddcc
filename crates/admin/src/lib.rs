//! The admin API, which every node serves to operators and services as JSON over HTTP and as gRPC.
//!
//! `server` accepts and authorizes requests, and `handlers` executes them. Both use the other modules here. The API runs
//! on the control plane's runtime, never on a worker of the proxy. Connections, heads, bodies and waits are all bounded.

pub(crate) mod body;
pub(crate) mod call;
pub mod context;
pub(crate) mod error;
pub(crate) mod grpc;
pub(crate) mod handlers;
pub(crate) mod invocation;
pub(crate) mod login;
pub(crate) mod once;
pub mod part_versions;
pub(crate) mod query;
pub mod redacted;
pub(crate) mod response;
pub(crate) mod server;
mod time;
mod trial_options;
pub mod views;
pub(crate) mod work;

pub use self::server::{auth, calls, connection, hosts, openapi};
