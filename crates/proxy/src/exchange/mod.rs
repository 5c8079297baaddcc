//! One request and its response, independent of the HTTP version.
//!
//! [`pipeline`] is the entry point, and lists the stages in order. A request uses one view of the routing table
//! throughout. Every failure is a `ProxyError`, and every request is counted exactly once.
//!
//! The files at this level hold the state that all steps share. A request passes through the directories in this order:
//! [`input`], [`admission`], [`lookup`], [`stages`], [`actions`] and [`record`]. [`reroute`] can send it to another route, and
//! [`body`] carries its bodies.

pub(super) mod actions;
pub(super) mod admission;
pub(super) mod body;
pub(super) mod client;
pub(super) mod context;
pub(super) mod input;
pub(super) mod lookup;
pub(super) mod pipeline;
pub(super) mod record;
mod reply;
mod reroute;
pub(super) mod response;
pub(super) mod routed;
pub(super) mod server;
mod stage;
pub(super) mod stages;
mod state;
