//! Versions on trial and canaries.

pub(crate) mod canaries;
pub(crate) mod summary;
pub(crate) mod trials;
