//! The wire protocol of ACME (RFC 8555): messages, request signatures and HTTP exchanges.

pub(super) mod account_key;
pub(super) mod client;
pub(super) mod messages;
