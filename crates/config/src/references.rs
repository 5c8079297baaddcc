//! References to the secrets that the cluster stores, written as `${secret:NAME}`.
//!
//! The stored document contains only the references. Each node replaces them in the parsed tree before it
//! compiles the document, so that a value can neither add structure nor reach the text.

mod destinations;
pub(crate) mod resolve;
pub(crate) mod slots;
mod value;

pub use destinations::SecretDestinations;
pub use resolve::SecretLookup;
pub use value::{SECRET_BYTES_MAX, parse_secret_value};

pub use crate::reference_syntax::{escape, secret_name};
