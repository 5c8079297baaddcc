//! Checks the repository's own rules, and the promises of earlier releases.

mod imports;
pub(crate) mod released;
mod released_client;
mod reservations;
mod scripts;
pub(crate) mod tidy;
