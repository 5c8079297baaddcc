//! Tests the policies that authenticate clients, attempts to bypass them, and the withdrawal of access.

mod bypass;
pub(crate) mod jwt;
pub(crate) mod keys_and_passwords;
mod logins;
mod oidc;
mod withdrawal;
