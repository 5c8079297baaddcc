//! What a request's head says, and what it must not: addresses, paths, queries, cookies, the fields that proxies write.
//!
//! Rules about requests are here, whatever protocol carried them.

pub(super) mod client_address;
pub(super) mod connection_login;
pub(super) mod cookie;
pub(super) mod grpc;
pub(super) mod headers;
pub(super) mod networks;
pub(super) mod origin;
pub(super) mod path;
pub(super) mod protocol;
pub(super) mod query;
pub(super) mod trace_context;
