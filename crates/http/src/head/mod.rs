//! Protocol-independent parsing and sanitizing of request heads: client addresses, paths, queries, cookies
//! and forwarding headers.

pub mod alt_svc;
pub mod cache_control;
pub mod client_address;
pub mod connection_login;
pub mod content;
pub mod cookie;
pub mod grpc;
pub mod headers;
pub mod location;
pub mod loops;
pub mod networks;
pub mod origin;
pub mod path;
pub mod protocol;
pub mod query;
pub mod range;
pub mod trace_context;
