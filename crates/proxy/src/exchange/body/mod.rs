//! Request and response bodies on their way through the pipeline.

pub(crate) mod cache_fill;
pub(crate) mod decoding;
pub(crate) mod filter;
pub(crate) mod grpc_web;
pub(crate) mod reader;
pub(crate) mod response;
pub(crate) mod upload;
