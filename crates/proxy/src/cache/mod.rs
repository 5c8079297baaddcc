//! The response cache of a node (RFC 9111), which all workers share.
//!
//! This layer decides which responses may be stored and reused, and stores them.
//! `exchange::stages::cache` connects it to requests and services.

pub(super) mod conditional;
pub(super) mod credential_headers;
pub(super) mod digest;
mod directives;
pub(super) mod fetches;
mod file_copy;
pub(super) mod freshness;
pub(super) mod memory;
pub(super) mod purge;
pub(super) mod query;
pub(super) mod request;
pub(super) mod response;
pub(super) mod status;
pub(super) mod store;
pub(super) mod variant;
