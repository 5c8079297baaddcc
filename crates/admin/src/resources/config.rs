//! The gateway document, with its parts and versions.

pub(crate) mod activation;
mod change;
mod containers;
pub(crate) mod document;
mod generated_part;
pub(crate) mod named_parts;
mod openings;
mod review;
pub(crate) mod secret_use;
pub(crate) mod version_messages;
