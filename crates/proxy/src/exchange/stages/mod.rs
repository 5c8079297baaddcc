//! The stages of the pipeline, each of which implements `Stage`. `pipeline` lists them in order.

pub(super) mod affinity;
pub(super) mod authentication;
pub(super) mod buffer;
pub(super) mod cache;
pub(super) mod compression;
pub(super) mod error_service;
mod ext_authz;
pub(super) mod ext_proc;
mod extension_call;
pub(super) mod file_or_service;
pub(super) mod mirrors;
pub(crate) mod models;
pub(super) mod policies;
pub(super) mod script_links;
pub(super) mod traffic_split;
