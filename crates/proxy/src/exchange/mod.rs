//! One request and its response, independent of the HTTP version.
//!
//! [`pipeline`] is the entry point, and lists the stages in order. A request uses one view of the routing table
//! throughout. Every failure is a `ProxyError`, and every request is counted exactly once.

pub(crate) mod actions;
pub(crate) mod admission;
pub(crate) mod body;
pub(super) mod client;
pub(super) mod context;
pub(crate) mod input;
pub(crate) mod lookup;
pub(super) mod pipeline;
pub(super) mod record;
mod reply;
pub(crate) mod reroute;
pub(super) mod response;
pub(super) mod routed;
pub(super) mod server;
mod stage;
pub(super) mod stages;
mod state;
