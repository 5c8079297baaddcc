//! The APIs of language models: the model and token limits in a request, and the token counts and errors in a response.
//!
//! The crate only reads and edits bytes. The module `exchange::stages::models` of `gogate-proxy` forwards the requests.
//!
//! A [`request::RequestScanner`] turns a body into a [`request::ModelRequest`], which has an estimate of its tokens and can be edited
//! for each target. A [`reader::ResponseReader`] passes the chunks of the response to a [`usage::UsageTally`], which returns the tokens
//! to charge and the [`fault::Fault`] of an error. The module [`api`] lists the differences between the providers.
//!
//! This crate is internal to gogate.

#![forbid(unsafe_code)]

pub mod api;
mod counts;
pub mod errors;
pub mod fault;
pub mod headers;
mod json;
mod key;
pub mod listing;
pub mod path;
mod place;
pub mod reader;
pub mod replacer;
pub mod request;
pub mod retry_after;
#[cfg(test)]
mod tests;
pub mod usage;
