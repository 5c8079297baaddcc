//! One request and its response, independent of the HTTP version.
//!
//! [`pipeline`] is the entry point, and lists the stages in order. A request uses one view of the routing table
//! throughout. Every failure is a `ProxyError`, and every request is counted exactly once.

mod abandoned;
mod accel_redirect;
mod action;
mod automatic_https;
pub(super) mod bans;
mod body_filter;
mod body_reader;
mod cache_fill;
pub(super) mod client;
mod client_target;
pub(super) mod context;
pub(super) mod early_rejection;
pub(super) mod explain;
mod extension_call;
mod extension_head;
pub(super) mod find_listener;
pub(super) mod find_route;
pub(super) mod forward;
pub(super) mod grpc_web;
pub(super) mod http3_request;
mod internal_redirect;
mod logged_headers;
mod login;
mod memory_admission;
pub(super) mod mirror;
mod model_call;
mod model_dispatch;
pub(super) mod pipeline;
pub(super) mod private_connections;
mod provenance;
pub(super) mod reader;
pub(super) mod record;
mod redirect_loops;
mod reply;
mod request_summary;
mod resource_protection;
pub(super) mod response;
pub(super) mod response_body;
pub(super) mod response_ids;
pub(super) mod routed;
pub(super) mod server;
mod settlement;
mod stage;
pub(super) mod stages;
mod state;
pub(super) mod stream;
pub(super) mod stream_loops;
pub(super) mod stream_record;
pub(super) mod stream_tunnel;
pub(super) mod trace;
pub(super) mod upgrade;
pub(super) mod upload;
pub(super) mod waiting;
pub(super) mod write_batching;
