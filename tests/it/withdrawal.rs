//! Tests that access stays withdrawn, as the tables in docs/security.md promise.

mod client_certificates;
mod events;
mod rollbacks;
