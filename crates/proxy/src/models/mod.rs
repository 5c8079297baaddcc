//! The APIs of language models: the model and token limits in a request, and the token counts and errors in a response.
//!
//! These modules only read and edit bytes. `exchange::stages::models` forwards the requests.

pub(crate) mod api;
pub(crate) mod background_slots;
mod counts;
pub(crate) mod errors;
pub(crate) mod fault;
pub(crate) mod headers;
mod json;
mod key;
pub(crate) mod listing;
pub(crate) mod path;
mod place;
pub(crate) mod reader;
pub(crate) mod replacer;
pub(crate) mod request;
pub(crate) mod retry_after;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
