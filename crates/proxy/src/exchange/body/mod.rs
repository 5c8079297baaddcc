//! Request and response bodies on their way through the pipeline.

pub(super) mod cache_fill;
pub(super) mod decoding;
pub(super) mod filter;
pub(super) mod grpc_web;
pub(super) mod reader;
pub(crate) mod response;
pub(super) mod upload;
