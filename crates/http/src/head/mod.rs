//! Protocol-independent parsing and sanitizing of request heads: client addresses, paths, queries, cookies
//! and forwarding headers.

pub(super) mod alt_svc;
pub(super) mod cache_control;
pub(super) mod client_address;
pub(super) mod connection_login;
pub(super) mod cookie;
pub(super) mod grpc;
pub(super) mod headers;
pub(super) mod location;
pub(super) mod networks;
pub(super) mod origin;
pub(super) mod path;
pub(super) mod protocol;
pub(super) mod query;
pub(super) mod range;
pub(super) mod trace_context;
